//! The output of `tripod diff` and `tripod undo`: one line per key, then a summary.

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    io::{self, BufWriter, Stdout, Write as _, stdout},
    os::unix::ffi::OsStrExt as _,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use tripod::operations::undo::{Change, Decision, Versions};
use tripod_storage::Revision;

use crate::{ctl::go, output::shell_quote};

/// Prints and counts the lines.
pub(super) struct Report {
    out: BufWriter<Stdout>,
    is_json: bool,
    has_values: bool,
    has_secrets: bool,
    counts: BTreeMap<&'static str, u64>,
}

impl Report {
    pub(super) fn new(is_json: bool, has_values: bool, has_secrets: bool) -> Self {
        let (out, counts) = (BufWriter::new(stdout()), BTreeMap::new());
        Self { out, is_json, has_values, has_secrets, counts }
    }

    pub(super) fn add(&mut self, label: &'static str, count: u64) {
        *self.counts.entry(label).or_default() += count;
    }

    fn count(&self, label: &str) -> u64 {
        self.counts.get(label).copied().unwrap_or_default()
    }

    /// Returns whether no key has been counted.
    pub(super) fn is_empty(&self) -> bool {
        self.counts.is_empty()
    }

    /// Prints what has happened to a key, if anything.
    pub(super) fn change(&mut self, versions: &Versions) -> io::Result<()> {
        match versions.change() {
            None => Ok(()),
            Some(Change::Added) => self.line("added", versions, None),
            Some(Change::Changed) => self.line("changed", versions, None),
            Some(Change::Deleted) => self.line("deleted", versions, None),
        }
    }

    pub(super) fn decision(&mut self, versions: &Versions, decision: &Decision) -> io::Result<()> {
        match (decision, versions.change()) {
            (Decision::Managed, _) => {
                self.add("managed", 1);
                Ok(())
            }
            (Decision::Skip(reason), _) => self.line("skip", versions, Some(reason)),
            (Decision::Undo(_), Some(Change::Added)) => self.line("delete", versions, None),
            (Decision::Undo(_), Some(Change::Deleted)) => self.line("restore", versions, None),
            (Decision::Undo(_), _) => self.line("revert", versions, None),
        }
    }

    /// Prints that a key is not undone because `changed` has changed.
    pub(super) fn conflict(&mut self, versions: &Versions, changed: &[u8]) -> io::Result<()> {
        let subject = if versions.key == changed { "it".to_owned() } else { display(changed) };
        self.line("conflict", versions, Some(&format!("{subject} changed since the preview")))
    }

    fn line(
        &mut self,
        label: &'static str,
        versions: &Versions,
        reason: Option<&str>,
    ) -> io::Result<()> {
        self.add(label, 1);
        let is_shown = self.has_values && (self.has_secrets || !versions.is_secret());
        let states = [("then", &versions.then), ("now", &versions.now)];
        let states = states.into_iter().filter_map(|(name, pair)| Some((name, pair.as_ref()?)));
        if self.is_json {
            let mut line = json!({ "type": label });
            set_bytes(&mut line, "key", &versions.key);
            if let Some(reason) = reason {
                line["reason"] = reason.into();
            }
            for (name, pair) in states {
                line[name] = json!({ "modRevision": pair.mod_revision });
                if pair.lease != 0 {
                    line[name]["lease"] = format!("{:x}", pair.lease).into();
                }
                if is_shown {
                    set_bytes(&mut line[name], "value", &pair.value);
                }
            }
            return writeln!(self.out, "{line}");
        }
        let reason = reason.map(|reason| format!("  ({reason})")).unwrap_or_default();
        writeln!(self.out, "{label:8} {}{reason}", display(&versions.key))?;
        for (name, pair) in states.filter(|_| self.has_values) {
            let value = if is_shown { display(&pair.value) } else { "(hidden)".to_owned() };
            writeln!(self.out, "  {name:>4}:  {value}")?;
        }
        Ok(())
    }

    /// Prints the counts of `labels`, and the `command` that applies a preview.
    pub(super) fn summarize(
        mut self,
        labels: &[&'static str],
        (then, now): (Revision, Revision),
        command: Option<String>,
    ) -> io::Result<()> {
        let managed = self.count("managed");
        if self.is_json {
            let mut line = json!({ "type": "summary", "thenRevision": then, "revision": now });
            for label in labels.iter().chain((managed > 0).then_some(&"managed")) {
                line[*label] = self.count(label).into();
            }
            if let Some(command) = command {
                line["command"] = command.into();
            }
            writeln!(self.out, "{line}")?;
            return self.out.flush();
        }
        let counts = labels.iter().map(|label| format!("{label} {}", self.count(label)));
        let counts = counts.collect::<Vec<_>>().join(", ");
        writeln!(self.out, "Revision {then} against {now}: {counts}")?;
        if managed > 0 {
            writeln!(self.out, "{managed} other keys are left to the Kubernetes controllers.")?;
        }
        if let Some(command) = command {
            writeln!(self.out, "Nothing was written. To apply this, run:\n\n  {command}")?;
        }
        self.out.flush()
    }
}

/// Sets the field `name` to text, or `nameBase64` to bytes that are not UTF-8.
fn set_bytes(object: &mut Value, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object[name] = text.into(),
        Err(_) => object[format!("{name}Base64")] = STANDARD.encode(bytes).into(),
    }
}

/// Returns plain text as it is, and anything else quoted, so that it cannot control a terminal.
fn display(bytes: &[u8]) -> String {
    let is_plain = bytes.iter().all(|byte| matches!(byte, b' '..=b'~'))
        && bytes.first().is_some_and(|first| *first != b'"');
    if is_plain { String::from_utf8_lossy(bytes).into_owned() } else { go::quote(bytes) }
}

/// Returns the shell command that applies a preview that was made with the arguments `words`.
/// It has no password, and names the `backup` in place of the newest one.
pub(super) fn apply_command(words: &[OsString], backup: Option<&str>, token: &str) -> String {
    let mut command = vec![format!("tripod undo --apply {token}")];
    let (mut words, mut backup) = (words.iter().map(|word| word.as_bytes()), backup);
    let mut rest = Vec::new();
    while let Some(word) = words.next() {
        let mut parts = word.splitn(2, |byte| *byte == b'=');
        let (flag, attached) = (parts.next().unwrap_or_default(), parts.next());
        if !matches!(flag, b"--password" | b"--user" | b"--backup") {
            rest.push(shell_quote(OsStr::from_bytes(word)));
            continue;
        }
        let value = attached.or_else(|| words.next()).unwrap_or_default();
        if flag == b"--user" {
            let name = value.split(|byte| *byte == b':').next().unwrap_or_default();
            command.push(format!("--user {}", shell_quote(OsStr::from_bytes(name))));
        } else if flag == b"--backup" && value != b"latest" {
            command.push(format!("--backup {}", shell_quote(OsStr::from_bytes(value))));
            backup = None;
        }
    }
    command.extend(backup.map(|name| format!("--backup {}", shell_quote(name))));
    command.extend(rest);
    command.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn apply_command_pins_the_backup_and_has_no_password() {
        let words = ["it's", "--user=root:pw", "--password", "pw", "--backup", "latest"];
        assert_eq!(
            apply_command(&words.map(OsString::from), Some("a.db"), "7-c1"),
            r"tripod undo --apply 7-c1 --user root --backup a.db 'it'\''s'"
        );
    }
}
