//! Encryption at rest of Kubernetes Secrets and the cluster's private keys.
//!
//! | module | responsibility |
//! |---|---|
//! | `keys` | the key file |
//! | `envelope` | the format of an encrypted value |
//! | `records` | the replicated state, and the rules for switching and retiring keys |
//! | `state` | one member's keys, and which key each stored value uses |
//!
//! `server::encryption` applies them to the store. Source: `docs/design.md#encryption`.

// Without the Kubernetes API there is nothing to encrypt, and only the metrics remain.
#![cfg_attr(not(feature = "kubernetes"), allow(dead_code, unused_imports))]

mod envelope;
mod keys;
pub mod records;
mod state;

pub use envelope::key_id;
pub(crate) use envelope::{Stored, ValueError, decrypt, encrypt};
pub use keys::{Key, KeyFile, KeyFileError, KeyId};
pub(crate) use state::{Encryption, WriteKey};
