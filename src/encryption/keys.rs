//! The key file: one `ID KEY` pair per line, oldest first, and comments that start with `#`.
//!
//! A key is 32 bytes in base64. Its ID is derived from it, so two different keys never share an ID
//! and a damaged line is detected.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    str::FromStr,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use ring::{
    hmac,
    rand::{SecureRandom as _, SystemRandom},
};
use serde::{Deserialize, Serialize};
use tripod_common::fs::replace_file;

/// Maximum size of a key file, which is enough for a thousand keys.
const FILE_BYTES_MAX: u64 = 64 << 10;
/// Length of a key ID in hexadecimal digits.
pub(super) const ID_DIGITS: usize = 16;
const HEADER: &str =
    "# Tripod encryption keys, oldest first. Keep a copy: they cannot be recovered.\n";

/// The public name of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct KeyId(u64);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for KeyId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let id = u64::from_str_radix(text, 16).ok().map(Self);
        id.filter(|id| id.to_string() == text).ok_or("a key ID is 16 lowercase hexadecimal digits")
    }
}

impl From<KeyId> for String {
    fn from(id: KeyId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for KeyId {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

/// A key from which the keys of individual values are derived.
#[derive(Clone, PartialEq, Eq)]
pub struct Key {
    id: KeyId,
    pub(super) secret: [u8; 32],
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.id)
    }
}

impl Key {
    pub(super) fn new(secret: [u8; 32]) -> Self {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &secret), b"tripod key id");
        let id = tag.as_ref().first_chunk().expect("SHA-256 has 32 bytes");
        Self { id: KeyId(u64::from_be_bytes(*id)), secret }
    }

    /// Generates a random key.
    ///
    /// # Errors
    /// Fails if the system's random number generator does.
    pub fn generate() -> io::Result<Self> {
        let mut secret = [0; 32];
        let filled = SystemRandom::new().fill(&mut secret);
        filled.map_err(|_| io::Error::other("the random number generator failed"))?;
        Ok(Self::new(secret))
    }

    /// Returns the key's ID.
    #[must_use]
    pub fn id(&self) -> KeyId {
        self.id
    }

    fn parse(line: &str) -> Option<Self> {
        let (id, secret) = line.split_once(char::is_whitespace)?;
        let key = Self::new(STANDARD.decode(secret.trim()).ok()?.try_into().ok()?);
        (id.parse() == Ok(key.id)).then_some(key)
    }
}

/// A key file cannot be read or written. The message never contains key material.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot {action} encryption key file {}: {cause}", path.display())]
pub struct KeyFileError {
    action: &'static str,
    path: PathBuf,
    cause: String,
}

/// The contents of a key file. Edits preserve its comments.
#[derive(Clone, PartialEq, Eq)]
pub struct KeyFile {
    text: String,
    keys: Vec<Key>,
}

impl fmt::Debug for KeyFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("KeyFile").field(&self.keys).finish()
    }
}

impl KeyFile {
    /// Returns a file that holds only `key`.
    #[must_use]
    pub fn new(key: Key) -> Self {
        let mut file = Self { text: HEADER.to_owned(), keys: Vec::new() };
        file.add(key);
        file
    }

    /// Writes a file with a new key, for a cluster whose operator has supplied none.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn generate(path: &Path) -> Result<(), KeyFileError> {
        let error = |cause: io::Error| KeyFileError {
            action: "generate",
            path: path.to_owned(),
            cause: cause.to_string(),
        };
        Self::new(Key::generate().map_err(error)?).write(path)?;
        tracing::warn!(path = %path.display(), "generated the key that encrypts Secrets; keep a copy, because a snapshot is of no use to Kubernetes without it");
        Ok(())
    }

    /// Reads a file that holds at least one key.
    ///
    /// # Errors
    /// Fails if the file cannot be read or any line is invalid.
    pub fn read(path: &Path) -> Result<Self, KeyFileError> {
        let error = |cause| KeyFileError { action: "read", path: path.to_owned(), cause };
        let text = std::fs::File::open(path)
            .and_then(|file| tripod_common::text::read_from(file, FILE_BYTES_MAX))
            .map_err(|cause| error(cause.to_string()))?;
        Self::parse(text).map_err(error)
    }

    fn parse(mut text: String) -> Result<Self, String> {
        let lines = (1..).zip(text.lines().map(str::trim));
        let parse = |(number, line): (u32, &str)| {
            Key::parse(line).ok_or_else(|| format!("line {number} is not a key, or it is damaged"))
        };
        let keys = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')).map(parse);
        let keys = keys.collect::<Result<Vec<_>, _>>()?;
        if keys.is_empty() {
            return Err("it holds no key".to_owned());
        }
        if !text.ends_with('\n') {
            text.push('\n');
        }
        Ok(Self { text, keys })
    }

    /// Returns the keys, oldest first.
    #[must_use]
    pub fn keys(&self) -> &[Key] {
        &self.keys
    }

    /// Returns the key with this ID.
    #[must_use]
    pub fn get(&self, id: KeyId) -> Option<&Key> {
        self.keys.iter().find(|key| key.id == id)
    }

    /// Returns whether the file holds the key or records its retirement.
    #[must_use]
    pub fn mentions(&self, id: KeyId) -> bool {
        self.text.contains(&id.to_string())
    }

    /// Adds `key` as the newest.
    pub fn add(&mut self, key: Key) {
        self.text += &format!("{} {}\n", key.id, STANDARD.encode(key.secret));
        self.keys.push(key);
    }

    /// Replaces a key with a comment, which tells a deliberate removal from an outdated file.
    pub fn retire(&mut self, id: KeyId) {
        let (prefix, comment) = (id.to_string(), format!("# {id} is retired"));
        let edit = |line: &str| {
            format!("{}\n", if line.trim().starts_with(&prefix) { &comment } else { line })
        };
        self.text = self.text.lines().map(edit).collect();
        self.keys.retain(|key| key.id != id);
    }

    /// Durably and atomically replaces the file at `path`, or the target of a link, with mode 0600.
    /// The file keeps its owner.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn write(&self, path: &Path) -> Result<(), KeyFileError> {
        // Replaces the target of a symbolic link, not the link.
        let target = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        replace_file(&target, self.text.as_bytes(), 0o600).map_err(|error| KeyFileError {
            action: "write",
            path: path.to_owned(),
            cause: error.source.to_string(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edits_survive_a_round_trip() {
        let (old, new) = (Key::new([1; 32]), Key::new([2; 32]));
        let mut file = KeyFile::new(old.clone());
        file.add(new.clone());
        file.retire(old.id);
        let parsed = KeyFile::parse(file.text.clone()).unwrap();
        assert_eq!(parsed, file);
        assert_eq!(parsed.keys, [new]);
        assert!(parsed.mentions(old.id) && !parsed.text.contains(&STANDARD.encode(old.secret)));
    }

    #[test]
    fn rejects_damaged_and_empty_files() {
        let text = KeyFile::new(Key::new([1; 32])).text;
        for (text, want) in [
            (text.replace("AQEBAQE=", "AQEBAgE="), "line 2 is not a key, or it is damaged"),
            (text[..text.len() - 9].to_owned(), "line 2 is not a key, or it is damaged"),
            (HEADER.to_owned(), "it holds no key"),
        ] {
            assert_eq!(KeyFile::parse(text).unwrap_err(), want);
        }
    }
}
