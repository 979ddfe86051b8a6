//! The errors of backup operations.

use std::{fmt::Display, io};

/// A failed backup operation. Messages never contain credentials.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The settings cannot work.
    #[error("invalid backup settings: {0}")]
    Settings(String),
    /// The disk, the S3 service or the store failed an operation.
    #[error("cannot {action}")]
    Io {
        /// The operation and its object.
        action: String,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The target has a backup of this cluster with a later revision than the store.
    #[error(
        "the store is at revision {revision}, behind its backup {name}, and may have lost its \
         data; restore that backup, or set another backup name to start a new series"
    )]
    Behind {
        /// The newest such backup.
        name: String,
        /// The store's revision.
        revision: tripod_storage::Revision,
    },
    /// A file is not an intact snapshot.
    #[error("backup {name} is corrupt: {reason}")]
    Corrupt {
        /// The file's name or path.
        name: String,
        /// The check that failed.
        reason: String,
    },
}

impl Error {
    /// Returns a function that adds `action` to an I/O error.
    pub fn io(action: impl Display) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io { action: action.to_string(), source }
    }

    /// Formats the error with its cause, for logging.
    pub(super) fn display_chain(&self) -> String {
        match std::error::Error::source(self) {
            Some(cause) => format!("{self}: {cause}"),
            None => self.to_string(),
        }
    }
}

/// Tolerates a missing file, which another member may have renamed or deleted.
pub(super) fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
