//! An HTTP/1.1 client: one connection, one request at a time.
//!
//! Callers apply timeouts and decide on retries, because only they know what is safe to repeat.

use std::{io, sync::Arc};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::{Response, body::Incoming, client::conn::http1, header, http::request};
use hyper_util::rt::TokioIo;
use tokio::task::JoinSet;

use super::{stream::Stream, tls::Connector};

/// A connection to one server. Dropping it closes the socket and ends any unread response body.
#[derive(Debug)]
pub struct Connection {
    authority: String,
    sender: http1::SendRequest<Full<Bytes>>,
    /// The task that performs the I/O.
    _driver: JoinSet<()>,
}

impl Connection {
    /// Connects to `authority` (`host:port`). With `tls`, verifies the server against that host.
    pub async fn open(authority: &str, tls: Option<&Arc<Connector>>) -> io::Result<Self> {
        // Boxed because the TLS handshake would make every caller's future large.
        let stream = Box::pin(Stream::connect(authority, tls)).await?;
        let handshake = http1::handshake(TokioIo::new(stream)).await;
        let (sender, connection) = handshake.map_err(io::Error::other)?;
        let mut driver = JoinSet::new();
        // The sender reports connection errors.
        driver.spawn(async move { drop(connection.await) });
        Ok(Self { authority: authority.to_owned(), sender, _driver: driver })
    }

    /// Returns whether the connection has ended, so that no request can succeed.
    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Sends a request, and returns the response once its head has arrived, whatever its status.
    /// The `Host` header defaults to the authority that was dialed.
    pub async fn send(
        &mut self,
        mut head: request::Builder,
        body: Bytes,
    ) -> io::Result<Response<Incoming>> {
        if !head.headers_ref().is_some_and(|headers| headers.contains_key(header::HOST)) {
            head = head.header(header::HOST, self.authority.as_str());
        }
        let request = head.body(Full::new(body)).map_err(io::Error::other)?;
        self.sender.ready().await.map_err(io::Error::other)?;
        self.sender.send_request(request).await.map_err(io::Error::other)
    }
}

/// Reads a whole response body. Fails if it is longer than `bytes_max`.
pub async fn read_body(body: Incoming, bytes_max: usize) -> io::Result<Bytes> {
    let collected = Limited::new(body, bytes_max).collect().await;
    Ok(collected.map_err(io::Error::other)?.to_bytes())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use hyper::Request;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
        time::timeout,
    };

    use super::*;

    #[tokio::test]
    async fn sends_one_host_header_and_bounds_the_body() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let authority = listener.local_addr().unwrap().to_string();
        let server = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            for host in [authority.as_str(), "example.test"] {
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") {
                    head.push(char::from(socket.read_u8().await.unwrap()));
                }
                assert_eq!(head, format!("GET / HTTP/1.1\r\nhost: {host}\r\n\r\n"));
                let response = b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nbody";
                socket.write_all(response).await.unwrap();
            }
        };
        let client = async {
            let mut connection = Connection::open(&authority, None).await.unwrap();
            let response = connection.send(Request::get("/"), Bytes::new()).await.unwrap();
            assert_eq!(read_body(response.into_body(), 4).await.unwrap(), "body");
            let head = Request::get("/").header(header::HOST, "example.test");
            let response = connection.send(head, Bytes::new()).await.unwrap();
            assert!(read_body(response.into_body(), 3).await.is_err());
        };
        let both = futures::future::join(server, client);
        timeout(Duration::from_secs(30), both).await.unwrap();
    }
}
