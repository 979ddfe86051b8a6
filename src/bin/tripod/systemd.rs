//! Notifications to systemd: readiness, as etcd's unit needs it, the status line and the watchdog.
//!
//! Source: sd_notify(3).

use std::{
    convert::Infallible,
    ffi::{OsStr, OsString},
    io,
    os::{
        linux::net::SocketAddrExt as _,
        unix::{
            ffi::OsStrExt as _,
            net::{SocketAddr, UnixDatagram},
        },
    },
    time::Duration,
};

use tokio::sync::watch;
use tripod::server::State;

fn socket() -> Option<OsString> {
    std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty())
}

/// Returns whether systemd runs this process and listens to it.
pub(super) fn is_supervising() -> bool {
    socket().is_some()
}

/// Sends `state`, such as `READY=1`, if systemd listens.
pub(super) fn send(state: &str) {
    if let Some(Err(error)) = socket().map(|socket| notify(&socket, state.as_bytes())) {
        tracing::warn!(%error, state, "failed to notify systemd");
    }
}

/// Keeps the status line current, and feeds the watchdog for as long as this thread runs.
pub(super) async fn report(states: &watch::Sender<State>) -> Infallible {
    let timeout_us = std::env::var("WATCHDOG_USEC").ok().and_then(|text| text.parse().ok());
    let timeout = timeout_us.filter(|us| *us > 0).map_or(Duration::MAX, Duration::from_micros);
    let mut states = states.subscribe();
    loop {
        let status = states.borrow_and_update().to_string().replace('\n', " ");
        send(&format!("STATUS={status}\nWATCHDOG=1"));
        let _ = tokio::time::timeout(timeout / 4, states.changed()).await;
    }
}

fn notify(socket: &OsStr, state: &[u8]) -> io::Result<()> {
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(state, &address).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notifies_path_and_abstract_sockets() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let name = format!("@tripod-test-{}", std::process::id());
        let abstract_name = SocketAddr::from_abstract_name(name.trim_start_matches('@')).unwrap();
        let sockets = [
            (path.as_os_str().to_owned(), UnixDatagram::bind(&path).unwrap()),
            (name.into(), UnixDatagram::bind_addr(&abstract_name).unwrap()),
        ];
        for (name, socket) in sockets {
            notify(&name, b"READY=1").unwrap();
            let mut buffer = [0; 16];
            let length = socket.recv(&mut buffer).unwrap();
            assert_eq!(&buffer[..length], b"READY=1", "{}", name.display());
        }
    }
}
