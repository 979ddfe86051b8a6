//! A reader and writer for bbolt databases, etcd's file format.
//!
//! ```text
//! page: id u64 | flags u16 | count u16 | overflow u32 | body      (little endian, 16 bytes of
//! header) meta (pages 0 and 1): magic u32 | version u32 | page size u32 | flags u32 | root page
//! u64 |
//!     sequence u64 | freelist page u64 | pages u64 | transaction u64 | FNV-1a checksum u64
//! leaf element: flags u32 | offset u32 | key length u32 | value length u32
//! branch element: offset u32 | key length u32 | page u64        (offsets count from the element)
//! bucket (a value of a leaf element with flag 1): root page u64 | sequence u64 | if the root
//!     is 0, an inline leaf page
//! ```
//! A page with an overflow of N spans N more pages. The newer valid meta page is used.
//!
//! Invariants:
//! - the reader never panics: any input yields pairs or an error, in bounded memory and in time
//!   linear in the file size;
//! - the writer streams: it buffers one page per tree level, regardless of database size;
//! - keys in a bucket are strictly ascending.
//!
//! Not supported: modifying a file, nested buckets, and reading the freelist (free pages are
//! unreachable anyway).
//!
//! Source: the file format as documented and as etcd 3.4 to 3.6 write it.

mod page;
mod reader;
mod writer;

use std::io;

pub use self::{
    reader::{Item, Reader, Source},
    writer::Writer,
};

/// An error reading or writing a bbolt database.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An I/O operation failed.
    #[error("failed to read or write the database file")]
    Io(#[from] io::Error),
    /// The file is not a bbolt database.
    #[error(
        "not an etcd database: {0}; use a file created by `snapshot save`, or \
         member/snap/db of a stopped etcd"
    )]
    NotADatabase(&'static str),
    /// The file is truncated.
    #[error("file is truncated: found {actual} of {expected} bytes; copy or save it again")]
    Truncated {
        /// Actual size in bytes.
        actual: u64,
        /// Expected size in bytes.
        expected: u64,
    },
    /// The page structure is inconsistent.
    #[error("page {page} is corrupt: {detail}; copy or save the file again")]
    Corrupt {
        /// Page ID.
        page: u64,
        /// The check that failed.
        detail: &'static str,
    },
    /// A required bucket is missing, or its contents are not in etcd's format.
    #[error("invalid etcd data: {0}; save the file again from a running etcd")]
    NotEtcd(String),
    /// A newer release wrote the file.
    #[error("the file is from a cluster of version {version}; use a release that supports it")]
    Unsupported {
        /// The cluster version in the file.
        version: u64,
    },
}

#[cfg(test)]
mod tests;
