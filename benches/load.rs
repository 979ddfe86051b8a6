//! `cargo bench --bench load -- FLAGS`: the same as `tripod bench FLAGS`.
//!
//! Workload and seed are printed; the defaults are 256 clients, 10 s of puts, seed 1, against
//! `http://127.0.0.1:2379`.

use std::{os::unix::process::CommandExt as _, process::Command};

fn main() -> std::io::Result<()> {
    // Cargo appends `--bench` to the arguments.
    let args = std::env::args_os().skip(1).filter(|arg| arg != "--bench");
    Err(Command::new(env!("CARGO_BIN_EXE_tripod")).arg("bench").args(args).exec())
}
