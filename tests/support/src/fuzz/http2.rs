//! Feeds arbitrary client bytes to a connection after the HTTP/2 preface.

/// Runs the harness on one input.
pub fn run(bytes: &[u8]) {
    let _ = tripod_net::transport::h2::fuzz_connection(bytes);
}
