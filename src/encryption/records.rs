//! The replicated state of encryption, and the rules for switching and retiring keys.
//!
//! The records are ordinary keys that hold key IDs but no key material, so snapshots, promotions and
//! restores carry them with the values that they describe.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::KeyId;

/// Prefix of all records. The dot keeps it apart from the keys of custom resources.
pub const PREFIX: &str = "/registry/tripod.io/encryption.v1/";
/// Holds the ID of the key that every write must use. Absent while encryption is off.
pub const WRITE_KEY: &str = "/registry/tripod.io/encryption.v1/write-key";
/// Holds the leader's [`Usage`].
pub const USAGE: &str = "/registry/tripod.io/encryption.v1/usage";
const MEMBERS: &str = "/registry/tripod.io/encryption.v1/members/";

/// Returns the store key of a member's [`MemberKeys`].
#[must_use]
pub fn member_key(member_id: u64) -> String {
    format!("{MEMBERS}{member_id:x}")
}

/// What a member last found in its key file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberKeys {
    /// The keys in the file, oldest first.
    pub keys: Vec<KeyId>,
    /// Why the file is unusable or incomplete.
    pub error: Option<String>,
}

/// The number of current values per key, at a revision at which `write_key` was in effect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Usage {
    /// The write key at that revision.
    pub write_key: Option<KeyId>,
    /// Nonzero counts by key ID, `plaintext` or `corrupt`.
    pub values: BTreeMap<String, u64>,
}

/// All records at one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Records {
    /// See [`WRITE_KEY`].
    pub write_key: Option<KeyId>,
    /// The last count, which may precede the last switch of keys.
    pub usage: Option<Usage>,
    /// The reports by member ID, possibly including former members.
    pub members: BTreeMap<u64, MemberKeys>,
}

/// Parses the value of [`WRITE_KEY`].
pub(crate) fn parse_write_key(value: &[u8]) -> Option<KeyId> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

impl Records {
    /// Parses the key-value pairs under [`PREFIX`]. An invalid record counts as absent, so that
    /// its owner writes it again.
    pub fn parse<'a>(pairs: impl IntoIterator<Item = (&'a [u8], &'a [u8])>) -> Self {
        let mut records = Self::default();
        for (key, value) in pairs {
            let key = std::str::from_utf8(key).unwrap_or_default();
            let member = key.strip_prefix(MEMBERS).and_then(|id| u64::from_str_radix(id, 16).ok());
            match key {
                WRITE_KEY => records.write_key = parse_write_key(value),
                USAGE => records.usage = serde_json::from_slice(value).ok(),
                _ => records.members.extend(member.zip(serde_json::from_slice(value).ok())),
            }
        }
        records
    }

    /// Returns the key that is the newest in the file of each of `members`. Only such a key may
    /// become the write key, because any member may have to read a value, or be promoted.
    #[must_use]
    pub fn agreed_key(&self, members: &[u64]) -> Option<KeyId> {
        let newest = |id: &u64| {
            self.members.get(id).filter(|report| report.error.is_none())?.keys.last().copied()
        };
        let first = newest(members.first()?)?;
        members.iter().all(|id| newest(id) == Some(first)).then_some(first)
    }

    /// Returns the counts if they were taken under the current write key. No value is written
    /// with another key after that, so a count of zero is final.
    #[must_use]
    pub fn current_usage(&self) -> Option<&Usage> {
        self.usage.as_ref().filter(|usage| usage.write_key == self.write_key)
    }

    /// Checks that no current or future value needs key `id`.
    ///
    /// # Errors
    /// Returns why the key must be kept.
    pub fn check_retire(&self, id: KeyId, members: &[u64]) -> Result<(), String> {
        if self.write_key == Some(id) {
            return Err("it is the write key".to_owned());
        }
        if self.agreed_key(members) == Some(id) {
            return Err("it is about to become the write key".to_owned());
        }
        let usage = self.current_usage().ok_or("the leader has not counted the values yet")?;
        match usage.values.get(&id.to_string()) {
            Some(count) => Err(format!("{count} values are still encrypted with it")),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encryption::Key;

    #[test]
    fn old_key_is_kept_until_it_is_counted_as_unused_under_the_new_one() {
        let [old, new] = [1, 2].map(|byte| Key::new([byte; 32]).id());
        let report = |keys: &[KeyId]| MemberKeys { keys: keys.to_vec(), error: None };
        let members = [(1, report(&[old, new])), (2, report(&[old]))].into();
        let mut records = Records { write_key: Some(old), usage: None, members };
        assert_eq!(records.agreed_key(&[1, 2]), None, "one member lacks the new key");
        assert_eq!(records.agreed_key(&[1, 3]), None, "one member has not reported");
        assert_eq!(records.agreed_key(&[1]), Some(new), "a former member does not count");
        assert!(records.check_retire(old, &[1]).is_err());
        records.write_key = Some(new);
        for (counted_under, used, is_safe) in
            [(old, new, false), (new, old, false), (new, new, true)]
        {
            let values = [(used.to_string(), 1)].into();
            records.usage = Some(Usage { write_key: Some(counted_under), values });
            assert_eq!(records.check_retire(old, &[1]).is_ok(), is_safe);
        }
    }
}
