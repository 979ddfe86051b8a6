//! Clients without credentials open HTTP/2 streams and accept no response data.

use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tripod_test_support::{
    cluster::START_TIMEOUT,
    frames::{
        END_HEADERS, HEADERS, PING, PREFACE, PUT, SETTINGS, WATCH, call, frame, header, on_streams,
    },
    target::mib,
    tenants::Fixture,
};

const STREAMS: u32 = 65_000;
/// `SETTINGS_INITIAL_WINDOW_SIZE = 0`.
const NO_WINDOW: [u8; 6] = [0, 4, 0, 0, 0, 0];

fn request(method: &str, path: &str) -> Vec<u8> {
    let fields = [(":method", method), (":scheme", "http"), (":path", path), (":authority", "x")];
    fields.iter().flat_map(|(name, value)| header(name, value)).collect()
}

/// Opens `count` streams with the header `block`, and waits until the member has seen them all or
/// has closed the connection.
async fn flood(
    connection: &mut (impl AsyncRead + AsyncWrite + Unpin),
    count: u32,
    block: &[u8],
) -> Result<()> {
    let streams = on_streams(count, |id| frame(HEADERS, END_HEADERS, id, block));
    let (settings, ping) = (frame(SETTINGS, 0, 0, &NO_WINDOW), frame(PING, 0, 0, &[0; 8]));
    let input = [PREFACE, &settings, &streams, &ping].concat();
    let (reader, mut writer) = tokio::io::split(connection);
    let send = async {
        writer.write_all(&input).await?;
        writer.flush().await
    };
    let receive_ping = async {
        let (mut reader, mut head) = (tokio::io::BufReader::new(reader), [0; 9]);
        while head[3] != PING {
            reader.read_exact(&mut head).await?;
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
            reader.read_exact(&mut vec![0; length as usize]).await?;
        }
        Ok(())
    };
    // An error means that the member has closed the connection.
    let _ = timeout(START_TIMEOUT * 3, async { tokio::try_join!(send, receive_ping) }).await?;
    Ok(())
}

#[tokio::test]
async fn streams_on_the_client_port_share_a_budget() -> Result<()> {
    let fixture = Fixture::start(&[]).await?;
    let address = (Ipv4Addr::LOCALHOST, fixture.cluster.members[0].client_port());
    let (before, mut connections) = (fixture.resident_bytes()?, Vec::new());
    for (name, block) in [
        ("gRPC watches", call(WATCH)),
        ("JSON watches", request("POST", "/v3/watch")),
        ("JSON puts", request("POST", "/v3/kv/put")),
        ("gRPC puts", call(PUT)),
    ] {
        // The first connections leave a part of the budget to the other kinds.
        let count = if connections.len() < 2 { STREAMS / 3 } else { STREAMS };
        let mut connection = TcpStream::connect(address).await?;
        flood(&mut connection, count, &block).await?;
        connections.push(connection);
        let growth = fixture.resident_bytes()?.saturating_sub(before);
        eprintln!("after {name}: {} MiB", mib(growth));
        ensure!(growth < 560 << 20, "{name}: grew by {} MiB", mib(growth));
    }
    fixture.cluster.members[0].client().put("other", "served").await?;
    drop(connections);
    fixture.cluster.close()
}
