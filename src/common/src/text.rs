//! Text that people supply or read: files, shell commands and terminals.

use std::{
    borrow::Cow,
    ffi::OsStr,
    fs::File,
    io::{self, Read},
    path::Path,
};

/// Maximum size of a file with settings or credentials. A typical one is a few kilobytes.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Reads a file with settings or credentials. See [`read_from`].
///
/// # Errors
/// Fails if the file is unreadable, larger than 1 MiB, or not text.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    read_from(File::open(path)?, FILE_BYTES_MAX)
}

/// Reads UTF-8, or the encoding that a byte-order mark names.
///
/// # Errors
/// Fails if the input is unreadable, longer than `bytes_max`, or not text.
pub fn read_from(input: impl Read, bytes_max: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    if input.take(bytes_max + 1).read_to_end(&mut bytes)? as u64 > bytes_max {
        return Err(io::Error::other(format!("it exceeds the limit of {bytes_max} bytes")));
    }
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
    if is_malformed {
        let line = text.lines().take_while(|line| !line.contains('\u{fffd}')).count() + 1;
        return Err(io::Error::other(format!("line {line} is not UTF-8; save it as UTF-8")));
    }
    Ok(text.into_owned())
}

/// Returns PEM in the form that parsers expect. They skip, in silence, a block that is indented or
/// follows a byte-order mark, as it does in a bundle of concatenated files.
#[must_use]
pub fn pem(bytes: &[u8]) -> String {
    let text = encoding_rs::UTF_8.decode(bytes).0;
    text.lines().flat_map(|line| [line.trim_start_matches('\u{feff}').trim(), "\n"]).collect()
}

/// Quotes `word` for a POSIX shell, if necessary.
pub fn shell_quote(word: impl AsRef<OsStr>) -> String {
    let bytes = word.as_ref().as_encoded_bytes();
    let is_safe = |byte: &u8| byte.is_ascii_alphanumeric() || b"/_-.,:=@+".contains(byte);
    match word.as_ref().to_str() {
        Some(text) if !text.is_empty() && bytes.iter().all(is_safe) => text.to_owned(),
        // A terminal would act on other control characters before they can be copied.
        Some(text) if !text.contains(is_command) => format!("'{}'", text.replace('\'', r"'\''")),
        _ => {
            let octal: Vec<String> = bytes.iter().map(|byte| format!("\\{byte:03o}")).collect();
            format!("\"$(printf '{}')\"", octal.concat())
        }
    }
}

fn is_command(c: char) -> bool {
    c.is_control() && !matches!(c, '\n' | '\t')
}

/// Escapes the control characters with which `text` could command a terminal.
#[must_use]
pub fn printable(text: &str) -> Cow<'_, str> {
    if !text.contains(is_command) {
        return text.into();
    }
    let escape =
        |c: char| if is_command(c) { c.escape_default().collect() } else { String::from(c) };
    text.replace("\r\n", "\n").chars().map(escape).collect::<String>().into()
}

#[cfg(test)]
mod tests {
    use std::{os::unix::ffi::OsStrExt as _, process::Command};

    use super::*;

    #[test]
    fn reads_text_as_editors_save_it() {
        let utf16 = "\u{feff}é: 1".encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
        for bytes in ["é: 1".as_bytes(), "\u{feff}é: 1".as_bytes(), &utf16] {
            assert_eq!(read_from(bytes, 10).unwrap(), "é: 1");
        }
        assert!(read_from(&b"a\n\xe9"[..], 10).unwrap_err().to_string().starts_with("line 2 "));
        assert!(read_from(io::repeat(b'a'), 10).unwrap_err().to_string().contains("10 bytes"));
    }

    #[test]
    fn pem_blocks_start_their_lines() {
        assert_eq!(pem("\u{feff}-a\r\n  b \n\u{feff}-c".as_bytes()), "-a\nb\n-c\n");
    }

    #[test]
    fn shell_reads_a_quoted_word_back() {
        assert_eq!(shell_quote("/srv/deploy-1"), "/srv/deploy-1");
        for word in
            [&b""[..], b"My Clusters", b"Bob's", b"a$(false)`b`\\", b"~*\n", b"\x1b[2J", b"\xff%s"]
        {
            let quoted = shell_quote(OsStr::from_bytes(word));
            assert_eq!(printable(&quoted), quoted);
            let output = Command::new("sh").arg("-c").arg(format!("printf %s {quoted}")).output();
            assert_eq!(output.unwrap().stdout, word, "{quoted}");
        }
    }

    #[test]
    fn terminal_gets_no_commands() {
        assert_eq!(printable("é\t\x1b]52;\x07\u{9b}\ra\r\n"), "é\t\\u{1b}]52;\\u{7}\\u{9b}\\ra\n");
    }
}
