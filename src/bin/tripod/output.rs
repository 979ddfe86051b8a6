//! Lines and tables on standard output.

use std::io::Write as _;

pub(crate) use tripod::table::table;

/// Prints a line to stdout, ignoring errors such as a closed pipe.
pub(crate) fn print_line(text: &str) {
    let _ = writeln!(std::io::stdout(), "{text}");
}

/// Prints progress or a warning. Unlike `eprintln!`, it does not panic if the terminal is gone.
pub(crate) fn print_progress(line: &str) {
    let _ = writeln!(std::io::stderr(), "{line}");
}
