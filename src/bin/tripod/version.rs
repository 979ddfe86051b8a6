//! Version strings.

pub(crate) use tripod::version::ETCD as ETCD_VERSION;
use tripod::version::TRIPOD;
use tripod_storage::version::FORMAT_VERSION_MAX;

/// What an unoptimized build tells those who might judge its speed.
pub(crate) const UNOPTIMIZED_NOTICE: Option<&str> = match env!("TRIPOD_OPT_LEVEL").as_bytes() {
    b"0" => Some(
        "This build is unoptimized, and many times slower than a release build. For real work\n\
         and for measurements, use 'cargo run --release' or 'cargo build --release'.",
    ),
    _ => None,
};

/// Returns the output of `etcd --version`. Test suites parse the first line.
pub(crate) fn etcd_text() -> String {
    let (os, arch) = (std::env::consts::OS, go_arch(std::env::consts::ARCH));
    format!(
        "etcd Version: {ETCD_VERSION}\nGit SHA: tripod-{}\nGo Version: none, written in Rust\n\
         Go OS/Arch: {os}/{arch}\n",
        env!("CARGO_PKG_VERSION")
    )
}

/// Returns the text that follows the binary name in `tripod --version`.
pub(crate) fn tripod_text() -> String {
    format!("{TRIPOD} (format version {FORMAT_VERSION_MAX}, etcd {ETCD_VERSION} interface)")
}

/// Maps a Rust architecture name to its `GOARCH` equivalent.
fn go_arch(rust: &str) -> &str {
    match rust {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        other => other,
    }
}
