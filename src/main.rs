//! The `tripod` program: parses, runs, maps errors to an exit code.

/// Allocator of the whole process; measured 10-15 % below the system's on the write path.
#[global_allocator]
static ALLOCATOR: tripod_allocator::Allocator = tripod_allocator::Allocator;

fn main() -> std::process::ExitCode {
    tripod_allocator::return_late();
    tripod::program::run(std::env::args_os())
}
