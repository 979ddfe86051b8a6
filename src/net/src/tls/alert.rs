//! Formats received TLS alerts like Go, because operators and scripts search etcd's logs for those
//! messages.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use rustls::AlertDescription as Alert;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A client stream that also translates alerts on read. In TLS 1.3, the server verifies the client
/// certificate after the client has finished its handshake.
#[derive(Debug)]
pub struct ClientStream<IO>(pub IO);

impl<IO: AsyncRead + Unpin> AsyncRead for ClientStream<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer).map_err(translate)
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for ClientStream<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(context, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

/// Rewrites a received alert as Go's error message, and unwraps the explanation of a rejected
/// certificate, which rustls would print as debug output. Other errors are unchanged.
pub(super) fn translate(error: io::Error) -> io::Error {
    let tls = error.get_ref().and_then(|inner| inner.downcast_ref());
    if let Some(rustls::Error::InvalidCertificate(rustls::CertificateError::Other(other))) = tls
        && other.0.is::<super::legacy::Unsupported>()
    {
        return io::Error::new(error.kind(), other.0.to_string());
    }
    let Some(rustls::Error::AlertReceived(alert)) = tls else { return error };
    io::Error::new(error.kind(), format!("remote error: tls: {}", alert_text(*alert)))
}

/// Source: `alertText` in Go's `crypto/tls/alert.go`.
fn alert_text(alert: Alert) -> String {
    let text = match alert {
        Alert::HandshakeFailure => "handshake failure",
        Alert::BadCertificate => "bad certificate",
        Alert::UnsupportedCertificate => "unsupported certificate",
        Alert::CertificateRevoked => "revoked certificate",
        Alert::CertificateExpired => "expired certificate",
        Alert::CertificateUnknown => "unknown certificate",
        Alert::UnknownCA => "unknown certificate authority",
        Alert::AccessDenied => "access denied",
        Alert::IllegalParameter => "illegal parameter",
        Alert::DecodeError => "error decoding message",
        Alert::DecryptError => "error decrypting message",
        Alert::ProtocolVersion => "protocol version not supported",
        Alert::CertificateRequired => "certificate required",
        Alert::NoApplicationProtocol => "no application protocol",
        other => return format!("{other:?}"),
    };
    text.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn translates_only_alerts() {
        let io_error = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        for (error, want) in [
            (
                io_error(rustls::Error::AlertReceived(Alert::BadCertificate)),
                "remote error: tls: bad certificate",
            ),
            (
                io_error(rustls::Error::AlertReceived(Alert::ExportRestriction)),
                "remote error: tls: ExportRestriction",
            ),
            (io_error(rustls::Error::DecryptError), "cannot decrypt peer's message"),
            (io::ErrorKind::UnexpectedEof.into(), "unexpected end of file"),
        ] {
            assert_eq!(translate(error).to_string(), want);
        }
    }
}
