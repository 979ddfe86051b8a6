//! The format of an encrypted value:
//!
//! ```text
//! "tripod:enc:v1:" | key ID (16 hex digits) | ":" | salt (32 bytes) | ciphertext | tag (16 bytes)
//! ```
//!
//! Each value has its own AES-256-GCM key, derived with HKDF-SHA256 from the named key and the
//! random salt, so the nonce can be constant and a key has no usage limit. The associated data is
//! the header and the store key, so a value cannot be moved to another object. It includes neither
//! the cluster ID nor a revision, because a restore changes both.

use std::fmt;

use bytes::Bytes;
use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce},
    hkdf,
    rand::{SecureRandom as _, SystemRandom},
};

use super::keys::{ID_DIGITS, Key, KeyId};

const MAGIC: &str = "tripod:enc:v1:";
const SALT_BYTES: usize = 32;
const HEADER_BYTES: usize = MAGIC.len() + ID_DIGITS + 1 + SALT_BYTES;

/// How a value is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stored {
    Plaintext,
    Encrypted(KeyId),
    Corrupt,
}

/// Returns the ID of the key that a stored value is encrypted with.
#[must_use]
pub fn key_id(value: &[u8]) -> Option<KeyId> {
    let digits = value.strip_prefix(MAGIC.as_bytes())?.get(..ID_DIGITS)?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

impl Stored {
    /// Classifies a value by its header. Plaintext is a JSON object, or empty in a keys-only read.
    pub(crate) fn of(value: &[u8]) -> Self {
        match value.first() {
            None | Some(b'{') => Self::Plaintext,
            Some(_) => key_id(value).map_or(Self::Corrupt, Self::Encrypted),
        }
    }
}

impl fmt::Display for Stored {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Plaintext => f.write_str("plaintext"),
            Self::Encrypted(id) => id.fmt(f),
            Self::Corrupt => f.write_str("corrupt"),
        }
    }
}

/// Why a value cannot be encrypted or decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ValueError {
    #[error("encryption key {0} is missing; add it to this member's --encryption-key-file")]
    MissingKey(KeyId),
    #[error("the stored value is corrupt; restore it from a backup, or delete its key")]
    Corrupt,
    #[error("the random number generator failed")]
    Random,
}

fn value_key(key: &Key, header: &[u8]) -> LessSafeKey {
    let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, &header[HEADER_BYTES - SALT_BYTES..]);
    let (extracted, info) = (salt.extract(&key.secret), [MAGIC.as_bytes()]);
    let expanded = extracted.expand(&info, &AES_256_GCM).expect("32 bytes are within HKDF's limit");
    LessSafeKey::new(expanded.into())
}

fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

/// Encrypts the value of `store_key`. The result is 79 bytes longer.
pub(crate) fn encrypt(key: &Key, store_key: &[u8], value: &[u8]) -> Result<Bytes, ValueError> {
    let mut salt = [0; SALT_BYTES];
    SystemRandom::new().fill(&mut salt).map_err(|_| ValueError::Random)?;
    let mut out = [format!("{MAGIC}{}:", key.id()).as_bytes(), &salt, value].concat();
    let (header, body) = out.split_at_mut(HEADER_BYTES);
    let aad = Aad::from([&*header, store_key].concat());
    let tag = value_key(key, header).seal_in_place_separate_tag(nonce(), aad, body);
    out.extend_from_slice(tag.expect("a value is below GCM's limit of 64 GiB").as_ref());
    Ok(out.into())
}

/// Decrypts the value of `store_key`. Plaintext from before encryption was enabled is returned as
/// it is.
pub(crate) fn decrypt(keys: &[Key], store_key: &[u8], value: &Bytes) -> Result<Bytes, ValueError> {
    let id = match Stored::of(value) {
        Stored::Plaintext => return Ok(value.clone()),
        Stored::Encrypted(id) => id,
        Stored::Corrupt => return Err(ValueError::Corrupt),
    };
    let key = keys.iter().find(|key| key.id() == id).ok_or(ValueError::MissingKey(id))?;
    let (header, body) = value.split_at_checked(HEADER_BYTES).ok_or(ValueError::Corrupt)?;
    let (aad, mut body) = (Aad::from([header, store_key].concat()), body.to_vec());
    let opened = value_key(key, header).open_in_place(nonce(), aad, &mut body);
    let length = opened.map_err(|_| ValueError::Corrupt)?.len();
    body.truncate(length);
    Ok(body.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_unchanged_value_decrypts_at_its_own_key() {
        let keys = [Key::new([1; 32]), Key::new([2; 32])];
        let value = encrypt(&keys[1], b"a", b"{}").unwrap();
        assert_eq!(value.len(), 2 + 79);
        assert_ne!(value, encrypt(&keys[1], b"a", b"{}").unwrap(), "the salt is random");
        assert_eq!(decrypt(&keys, b"a", &value).unwrap(), "{}");
        assert_eq!(decrypt(&keys, b"b", &value), Err(ValueError::Corrupt));
        assert_eq!(decrypt(&keys[..1], b"a", &value), Err(ValueError::MissingKey(keys[1].id())));
        for index in 0..value.len() {
            let mut flipped = value.to_vec();
            flipped[index] ^= 0x20;
            assert!(decrypt(&keys, b"a", &flipped.into()).is_err(), "byte {index}");
            assert!(index == 0 || decrypt(&keys, b"a", &value.slice(..index)).is_err(), "{index}");
        }
    }
}
