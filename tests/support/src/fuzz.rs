//! Fuzz harnesses, shared by `tests/fuzz` and `tests/api/fuzz.rs`.

pub mod etcd_file;
pub mod http2;
pub mod json;
pub mod peer_frames;
pub mod snapshot;
pub mod wal;
