//! Reads S3 keys from a file in the format of `~/.aws/credentials`.

use std::{fs::File, io, os::unix::fs::PermissionsExt as _, path::Path};

use rusty_s3::Credentials;

const FILE_BYTES_MAX: u64 = 64 << 10;

/// Returns the keys of profile `default`. Errors never quote the file.
pub(super) fn read(path: &Path) -> io::Result<Credentials> {
    let file = File::open(path)?;
    if file.metadata()?.permissions().mode() & 0o007 != 0 {
        return Err(io::Error::other("every user can access the file; run chmod 600 on it"));
    }
    let text = tripod_common::text::read_from(file, FILE_BYTES_MAX)?;
    let message = "profile [default] needs aws_access_key_id and aws_secret_access_key";
    parse(&text).ok_or_else(|| io::Error::other(message))
}

fn parse(text: &str) -> Option<Credentials> {
    let value = |name: &str| {
        let lines = text.lines().map(str::trim).skip_while(|line| *line != "[default]").skip(1);
        let profile = lines.take_while(|line| !line.starts_with('['));
        let mut pairs = profile.filter_map(|line| line.split_once('='));
        let value = pairs
            .find(|(key, _)| key.trim().eq_ignore_ascii_case(name))
            .map(|(_, value)| value.trim());
        value.filter(|value| !value.is_empty())
    };
    let (key, secret) = (value("aws_access_key_id")?, value("aws_secret_access_key")?);
    Some(match value("aws_session_token") {
        Some(token) => Credentials::new_with_token(key, secret, token),
        None => Credentials::new(key, secret),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_only_the_default_profile() {
        let other = "[other]\naws_access_key_id = x\naws_secret_access_key = y\n";
        let default = "[default]\n# a comment\naws_access_key_id=id\naws_secret_access_key = a=\n";
        assert_eq!(parse(&format!("{other}{default}")), Some(Credentials::new("id", "a=")));
        assert_eq!(parse(&format!("[default]\naws_access_key_id = id\n{other}")), None);
    }
}
