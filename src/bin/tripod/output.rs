//! Lines and tables on standard output.

use std::io::Write as _;

pub(crate) use tripod::table::table;

/// Prints a line to stdout, ignoring errors such as a closed pipe.
pub(crate) fn print_line(text: &str) {
    let _ = writeln!(std::io::stdout(), "{text}");
}
