//! Tests discovery against a minimal DNS server on loopback.

use std::net::Ipv4Addr;

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, UdpSocket},
    task::JoinHandle,
};

use super::*;

const SRV: u16 = 33;
const A: u16 = 1;

/// A DNS server for a fixed zone. It stops when dropped.
struct Server {
    address: SocketAddr,
    task: JoinHandle<()>,
}

impl Drop for Server {
    fn drop(&mut self) {
        self.task.abort();
    }
}

type Zone = Vec<(String, u16, Vec<u8>)>;

fn encode_name(name: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    for label in name.trim_end_matches('.').split('.') {
        bytes.push(u8::try_from(label.len()).unwrap());
        bytes.extend_from_slice(label.as_bytes());
    }
    bytes.push(0);
    bytes
}

fn srv(name: &str, port: u16, target: &str) -> (String, u16, Vec<u8>) {
    let mut data = vec![0, 0, 0, 10];
    data.extend_from_slice(&port.to_be_bytes());
    data.extend(encode_name(target));
    (name.to_owned(), SRV, data)
}

fn a_record(name: &str, address: [u8; 4]) -> (String, u16, Vec<u8>) {
    (name.to_owned(), A, Ipv4Addr::from(address).octets().to_vec())
}

/// Builds the response to a query. Returns NXDOMAIN for names outside the zone.
fn respond(zone: &Zone, query: &[u8]) -> Option<Vec<u8>> {
    let mut offset = 12;
    let mut labels = Vec::new();
    loop {
        let length = usize::from(*query.get(offset)?);
        offset += 1;
        if length == 0 {
            break;
        }
        labels.push(String::from_utf8_lossy(query.get(offset..offset + length)?).to_lowercase());
        offset += length;
    }
    let name = labels.join(".");
    let kind = u16::from_be_bytes([*query.get(offset)?, *query.get(offset + 1)?]);
    let is_known = zone.iter().any(|(record_name, ..)| *record_name == name);
    let records = zone
        .iter()
        .filter(|(record_name, record_type, _)| *record_name == name && *record_type == kind);
    let records: Vec<&Vec<u8>> = records.map(|(.., data)| data).collect();
    let mut bytes = query.get(..2)?.to_vec();
    bytes.extend([0x85, if is_known { 0x80 } else { 0x83 }, 0, 1]);
    bytes.extend(u16::try_from(records.len()).unwrap().to_be_bytes());
    bytes.extend([0; 4]);
    bytes.extend_from_slice(query.get(12..offset + 4)?);
    for data in records {
        bytes.extend([0xc0, 12]);
        bytes.extend(kind.to_be_bytes());
        bytes.extend([0, 1, 0, 0, 0, 60]);
        bytes.extend(u16::try_from(data.len()).unwrap().to_be_bytes());
        bytes.extend(data);
    }
    Some(bytes)
}

async fn serve(zone: Zone) -> Server {
    let socket = UdpSocket::bind(("127.0.0.1", 0)).await.unwrap();
    let address = socket.local_addr().unwrap();
    let task = tokio::spawn(async move {
        let mut query = [0; 1500];
        while let Ok((length, from)) = socket.recv_from(&mut query).await {
            if let Some(bytes) = respond(&zone, &query[..length]) {
                let _ = socket.send_to(&bytes, from).await;
            }
        }
    });
    Server { address, task }
}

fn config(server: &Server, name: &str, advertised: &str) -> Config {
    Config {
        name: name.to_owned(),
        discovery_srv: "example.test".to_owned(),
        dns_resolver: Some(server.address),
        initial_advertise_peer_urls: advertised.parse().unwrap(),
        ..Config::default()
    }
}

#[tokio::test]
async fn discovers_initial_cluster_and_local_member() {
    let server = serve(vec![
        srv("_etcd-server-ssl._tcp.example.test", 2380, "m1.example.test"),
        srv("_etcd-server-ssl._tcp.example.test", 2380, "m2.example.test"),
        srv("_etcd-server._tcp.example.test", 2381, "m3.example.test"),
        srv("_etcd-server-blue._tcp.example.test", 7, "m1.example.test"),
        a_record("m1.example.test", [10, 0, 0, 1]),
        a_record("m2.example.test", [10, 0, 0, 2]),
        a_record("m3.example.test", [10, 0, 0, 3]),
    ])
    .await;
    let cluster = |first: &str, second: &str, third: &str| {
        format!(
            "{first}=https://m1.example.test:2380,{second}=https://m2.example.test:2380,\
             {third}=http://m3.example.test:2381"
        )
    };
    let cases = [
        // Match by host name, by address, and without TLS.
        ("https://m2.example.test:2380", cluster("0", "own", "1")),
        ("https://10.0.0.1:2380", cluster("own", "0", "1")),
        ("http://10.0.0.3:2381", cluster("0", "1", "own")),
    ];
    for (advertised, want) in cases {
        let got = initial_cluster(&config(&server, "own", advertised)).await.unwrap();
        let want: InitialCluster = want.parse().unwrap();
        assert_eq!(got, want, "{advertised}");
    }
    let mut blue = config(&server, "own", "http://10.0.0.1:7");
    blue.discovery_srv_name = "blue".to_owned();
    let got = initial_cluster(&blue).await.unwrap();
    assert_eq!(got.to_string(), "own=http://m1.example.test:7");
    // A different scheme, port or address does not match.
    for advertised in ["http://10.0.0.1:2380", "https://10.0.0.1:2379", "https://10.0.0.9:2380"] {
        let error = initial_cluster(&config(&server, "own", advertised)).await.unwrap_err();
        let text = error.to_string();
        assert!(text.starts_with("cannot find local etcd member \"own\" in SRV records"), "{text}");
    }
}

#[tokio::test]
async fn missing_records_error_lists_services() {
    let server = serve(vec![a_record("m1.example.test", [10, 0, 0, 1])]).await;
    let error = initial_cluster(&config(&server, "own", "http://10.0.0.1:1")).await.unwrap_err();
    let text = error.to_string();
    for name in ["_etcd-server-ssl._tcp.example.test", "_etcd-server._tcp.example.test"] {
        assert!(text.contains(name), "{text}");
    }
}

#[tokio::test]
async fn discovers_tls_and_plaintext_endpoints() {
    let server = serve(vec![
        srv("_etcd-client-ssl._tcp.example.test", 2379, "s1.example.test"),
        srv("_etcd-client._tcp.example.test", 2379, "s2.example.test"),
        srv("_etcd-client-blue._tcp.example.test", 9, "s3.example.test"),
    ])
    .await;
    let resolver = Some(server.address);
    let got = client_endpoints("example.test", "", resolver).await.unwrap();
    assert_eq!(got, ["https://s1.example.test:2379", "http://s2.example.test:2379"]);
    let got = client_endpoints("example.test.", "blue", resolver).await.unwrap();
    assert_eq!(got, ["http://s3.example.test:9"]);
}

/// The response exceeds one datagram, so the server sets the truncation bit.
#[tokio::test]
async fn retries_truncated_response_over_tcp() {
    const COUNT: u16 = 40;
    let zone: Zone = (0..COUNT)
        .map(|n| {
            srv("_etcd-client._tcp.example.test", 1000 + n, "a-long-name-of-a-host.example.test")
        })
        .collect();
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let udp = UdpSocket::bind(address).await.unwrap();
    let task = tokio::spawn(async move {
        let mut query = [0; 1500];
        loop {
            tokio::select! {
                received = udp.recv_from(&mut query) => {
                    let (length, from) = received.unwrap();
                    let mut reply = respond(&zone, &query[..length]).unwrap();
                    reply[2] |= 0x02;
                    reply.truncate(512);
                    udp.send_to(&reply, from).await.unwrap();
                }
                accepted = listener.accept() => {
                    let mut stream = accepted.unwrap().0;
                    let length = usize::from(stream.read_u16().await.unwrap());
                    stream.read_exact(&mut query[..length]).await.unwrap();
                    let reply = respond(&zone, &query[..length]).unwrap();
                    stream.write_u16(u16::try_from(reply.len()).unwrap()).await.unwrap();
                    stream.write_all(&reply).await.unwrap();
                }
            }
        }
    });
    let server = Server { address, task };
    let got = client_endpoints("example.test", "", Some(server.address)).await.unwrap();
    assert_eq!(got.len(), usize::from(COUNT));
}

#[tokio::test]
async fn falls_back_to_system_resolver() {
    let server = serve(vec![srv("_etcd-server._tcp.example.test", 1, "localhost")]).await;
    let got = initial_cluster(&config(&server, "own", "http://127.0.0.1:1")).await.unwrap();
    assert_eq!(got.to_string(), "own=http://localhost:1");
}
