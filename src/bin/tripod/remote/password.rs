//! Reads passwords from the terminal (without echo) or from stdin.

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

use super::error::{Error, ErrorKind};

/// Disables terminal echo until dropped.
struct NoEchoGuard(Option<Termios>);

impl NoEchoGuard {
    fn new() -> io::Result<Self> {
        let input = io::stdin();
        if !input.is_terminal() {
            return Ok(Self(None));
        }
        let original = tcgetattr(&input)?;
        let mut no_echo = original.clone();
        no_echo.local_modes.remove(LocalModes::ECHO);
        tcsetattr(&input, OptionalActions::Flush, &no_echo)?;
        Ok(Self(Some(original)))
    }
}

impl Drop for NoEchoGuard {
    fn drop(&mut self) {
        if let Some(original) = &self.0 {
            let _ = tcsetattr(io::stdin(), OptionalActions::Flush, original);
        }
    }
}

fn read_line() -> io::Result<String> {
    let mut line = String::new();
    io::stdin().lock().read_line(&mut line)?;
    Ok(line.trim_end_matches(['\n', '\r']).to_owned())
}

/// Prompts for a password.
///
/// # Errors
/// Fails on terminal I/O errors.
pub(super) fn prompt(text: &str) -> Result<String, Error> {
    let read = || {
        let mut out = io::stdout();
        out.write_all(text.as_bytes())?;
        out.flush()?;
        let no_echo = NoEchoGuard::new()?;
        let password = read_line();
        drop(no_echo);
        out.write_all(b"\n")?;
        password
    };
    read().map_err(|error| Error::usage(format!("failed to ask password: {error}")))
}

/// Reads a new password for `name`: with confirmation if `interactive`, otherwise as the first line
/// of stdin.
///
/// # Errors
/// Fails if a prompted password is empty or does not match its confirmation.
pub(crate) fn read_new(name: &str, interactive: bool) -> Result<String, Error> {
    if !interactive {
        let line = read_line().map_err(|error| Error::new(ErrorKind::Other, error.to_string()))?;
        return Ok(line.trim().to_owned());
    }
    let first = prompt(&format!("Password of {name}: "))?;
    if first.is_empty() {
        return Err(Error::usage("empty password"));
    }
    let second = prompt(&format!("Type password of {name} again for confirmation: "))?;
    if first != second {
        return Err(Error::usage("given passwords are different"));
    }
    Ok(first)
}
