//! Feeds arbitrary client bytes to a connection after the HTTP/2 preface.

pub(crate) fn run(bytes: &[u8]) {
    let _ = tripod::net::transport::h2::fuzz_connection(bytes);
}
