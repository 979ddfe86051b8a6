//! Lines and tables on standard output.

use std::io::{self, IsTerminal, Write};

use tripod_common::text::printable;
pub(crate) use tripod_common::{table::table, text::shell_quote};

/// Writes and flushes `bytes`. They may come from other users, so a terminal gets them as plain text.
pub(crate) fn write(mut out: impl Write + IsTerminal, bytes: &[u8]) -> io::Result<()> {
    if out.is_terminal() {
        out.write_all(printable(&String::from_utf8_lossy(bytes)).as_bytes())?;
    } else {
        out.write_all(bytes)?;
    }
    out.flush()
}

/// Prints a line to stdout, ignoring errors such as a closed pipe.
pub(crate) fn print_line(text: &str) {
    let _ = write(io::stdout(), format!("{text}\n").as_bytes());
}

/// Prints progress, a warning or an error. It does not panic if the terminal is gone.
pub(crate) fn print_progress(line: &str) {
    let _ = write(io::stderr(), format!("{line}\n").as_bytes());
}

/// Like `eprintln!`, through [`print_progress`].
macro_rules! note {
    ($($format:tt)*) => { $crate::output::print_progress(&format!($($format)*)) };
}
pub(crate) use note;
