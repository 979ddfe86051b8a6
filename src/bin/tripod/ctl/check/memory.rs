//! Reads a server's memory usage from `/metrics`.

use std::time::Duration;

use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

use super::super::{
    args::GlobalFlags,
    dial::{self, Address},
    exit::Exit,
};

const METRIC: &str = "process_resident_memory_bytes";
/// Maximum response size. A typical response is a few hundred kilobytes.
const RESPONSE_BYTES_MAX: u64 = 16 << 20;
/// Timeout for the whole request.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the resident memory of the server at `endpoint`, or `None` if it is unavailable.
///
/// # Errors
/// Fails if the TLS flags are invalid.
pub(super) async fn resident_bytes(
    global: &GlobalFlags,
    endpoint: &str,
) -> Result<Option<f64>, Exit> {
    let Address { secure, authority } = &Address::parse(endpoint, global);
    let connector = if *secure { Some(dial::connector(global, &[b"http/1.1"])?) } else { None };
    let host = authority.rsplit_once(':').map_or(authority.as_str(), |(host, _)| host);
    let request = async {
        let socket = TcpStream::connect(authority).await?;
        match connector {
            Some(connector) => {
                fetch_metrics(connector.connect(socket, host).await?, authority).await
            }
            None => fetch_metrics(socket, authority).await,
        }
    };
    let response = timeout(TIMEOUT, request).await.ok().and_then(Result::ok);
    Ok(response.and_then(|text| parse_metric(&text)))
}

async fn fetch_metrics(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    authority: &str,
) -> std::io::Result<String> {
    let request =
        format!("GET /metrics HTTP/1.1\r\nhost: {authority}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut bytes = Vec::new();
    // Accept a response that ends without a TLS `close_notify`.
    let _ = stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut bytes).await;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Extracts the metric's value from the Prometheus text format.
fn parse_metric(text: &str) -> Option<f64> {
    let line = text.lines().find(|line| line.split(' ').next() == Some(METRIC))?;
    line.split(' ').nth(1)?.trim().parse().ok().filter(|bytes| *bytes > 0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_metric_from_prometheus_text() {
        let text = "HTTP/1.1 200 OK\r\n\r\n# TYPE process_resident_memory_bytes gauge\n\
                    process_resident_memory_bytes 2.3339008e+07\nother 1\n";
        assert_eq!(parse_metric(text), Some(23_339_008.0));
        assert_eq!(parse_metric("process_resident_memory_bytes 0\n"), None);
        assert_eq!(parse_metric("process_resident_memory_bytes_x 1\n"), None);
    }
}
