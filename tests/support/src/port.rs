//! Reserves ports for a whole test, even while the member that uses them is down.
//!
//! Servers listen only on TCP, so binding the UDP port of the same number acts as a lock across
//! test processes. The ports are below the ephemeral range, so outgoing connections never use them.

use std::net::UdpSocket;

use anyhow::{Context as _, Result};
use tokio::net::TcpSocket;

/// First candidate port, above those of well-known services.
const FIRST: u16 = 24_000;
/// Number of candidate ports. Linux's ephemeral range starts at 32768.
const COUNT: u16 = 8_000;

/// A claimed TCP port on 127.0.0.1.
#[derive(Debug)]
pub struct Port {
    /// The port number.
    pub number: u16,
    _claim: UdpSocket,
}

impl Port {
    /// Claims a free port.
    pub fn claim() -> Result<Self> {
        let start = std::process::id().wrapping_mul(37);
        (0..COUNT)
            .map(|step| {
                let offset = (start + u32::from(step)) % u32::from(COUNT);
                FIRST + u16::try_from(offset).expect("below COUNT")
            })
            .find_map(|number| {
                let claim = UdpSocket::bind(("127.0.0.1", number)).ok()?;
                // Do not listen: a concurrently forked process could keep the listener open.
                let probe = TcpSocket::new_v4().ok()?;
                probe.set_reuseaddr(true).ok()?;
                probe.bind(([127, 0, 0, 1], number).into()).ok()?;
                Some(Self { number, _claim: claim })
            })
            .context("no free port on 127.0.0.1")
    }
}
