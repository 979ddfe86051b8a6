//! Lines and tables on standard output.

use std::io::Write as _;

pub(crate) use tripod::table::table;

/// Quotes `word` for a POSIX shell, if necessary.
pub(crate) fn shell_quote(word: &[u8]) -> String {
    let is_safe = |byte: &u8| byte.is_ascii_alphanumeric() || b"/_-.,:=@+".contains(byte);
    match std::str::from_utf8(word) {
        Ok(text) if !text.is_empty() && word.iter().all(is_safe) => text.to_owned(),
        Ok(text) => format!("'{}'", text.replace('\'', r"'\''")),
        Err(_) => {
            let octal: Vec<String> = word.iter().map(|byte| format!("\\{byte:03o}")).collect();
            format!("\"$(printf '{}')\"", octal.concat())
        }
    }
}

/// Prints a line to stdout, ignoring errors such as a closed pipe.
pub(crate) fn print_line(text: &str) {
    let _ = writeln!(std::io::stdout(), "{text}");
}

/// Prints progress or a warning. Unlike `eprintln!`, it does not panic if the terminal is gone.
pub(crate) fn print_progress(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_words_for_the_shell() {
        assert_eq!(shell_quote(b"/srv/deploy-1"), "/srv/deploy-1");
        assert_eq!(shell_quote(b"it's here"), r"'it'\''s here'");
    }
}
