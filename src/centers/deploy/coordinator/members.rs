//! How the coordinator reaches members.

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use futures::{
    StreamExt as _,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use parking_lot::Mutex;
use tripod_net::tls::{Connector, Settings, Trust};

use super::OpenError;
use crate::{
    centers::{
        deploy::{
            manifest::{CLIENT_DIR, Manifest},
            rendered,
        },
        protocol::{
            Action, ActionResult, DivergenceLine, DivergenceRequest, MemberReport, RecoveryClient,
            RequestError,
        },
    },
    config::{CenterMember, Tls, TlsFiles},
};

/// Maximum size of a line of a divergence report: a key and a value, encoded.
const LINE_BYTES_MAX: usize = 64 << 20;

/// The lines of a divergence report. A complete report ends with its summary.
pub type DivergenceLines = BoxStream<'static, Result<DivergenceLine, RequestError>>;

/// The transport to the recovery API of a deployment's members. [`HttpMembers`] is the real one;
/// wrap it to inject faults, or to reach members through a tunnel.
///
/// Implementations do not retry. Every request may be lost, delayed or repeated safely.
pub trait Members: Send + Sync {
    /// Fetches the state of `member`. Must resolve within `timeout`.
    fn report<'a>(
        &'a self,
        member: &'a CenterMember,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<MemberReport, RequestError>>;

    /// Performs `action` on `member`. Must resolve within `timeout`.
    fn act<'a>(
        &'a self,
        member: &'a CenterMember,
        action: &'a Action,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<ActionResult, RequestError>>;

    /// Starts reading the lost writes in the old data of `member`. The caller applies a timeout.
    fn divergence<'a>(
        &'a self,
        member: &'a CenterMember,
        request: &'a DivergenceRequest,
    ) -> BoxFuture<'a, Result<DivergenceLines, RequestError>>;
}

/// Reaches members over HTTP on their client ports.
#[derive(Debug)]
pub struct HttpMembers {
    tls: Option<Arc<Connector>>,
    /// One idle connection per URL, which saves a handshake across the WAN for each poll.
    idle: Mutex<BTreeMap<String, RecoveryClient>>,
}

impl HttpMembers {
    /// Reaches the members of a manifest with `tls: false`.
    #[must_use]
    pub fn plaintext() -> Self {
        Self::with_connector(None)
    }

    pub(super) fn with_connector(tls: Option<Arc<Connector>>) -> Self {
        Self { tls, idle: Mutex::default() }
    }

    /// Uses the operator's certificate in `dir`, the output of `tripod center render`.
    ///
    /// # Errors
    /// Fails if the manifest enables TLS and the certificate cannot be loaded.
    pub fn rendered(manifest: &Manifest, dir: &Path) -> Result<Self, OpenError> {
        if !manifest.tls {
            return Ok(Self::plaintext());
        }
        let dir = dir.join(CLIENT_DIR);
        let tls = Tls::from_files(dir.join(rendered::CERT_FILE), dir.join(rendered::KEY_FILE));
        Self::with_tls(tls.trust_file(dir.join(rendered::CA_FILE)))
    }

    /// Presents the operator's certificate in `tls`, and verifies the members against its CA.
    ///
    /// # Errors
    /// Fails if the certificate, its key or the CA cannot be loaded.
    pub fn with_tls(tls: Tls) -> Result<Self, OpenError> {
        let TlsFiles { cert_file, key_file, trusted_ca_file, in_memory: files, .. } = tls.into();
        let settings = Settings { cert_file, key_file, files, ..Settings::default() };
        let connector = Connector::new(settings, Trust::File(trusted_ca_file));
        let connector = connector.map_err(|error| OpenError::Tls(error.into()))?;
        Ok(Self::with_connector(Some(Arc::new(connector))))
    }

    fn take(&self, member: &CenterMember) -> RecoveryClient {
        let idle = self.idle.lock().remove(&member.client_url.to_string());
        idle.unwrap_or_else(|| RecoveryClient::new(member.client_url.clone(), self.tls.clone()))
    }
}

impl Members for HttpMembers {
    fn report<'a>(
        &'a self,
        member: &'a CenterMember,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<MemberReport, RequestError>> {
        Box::pin(async move {
            let mut client = self.take(member);
            let report = client.report(timeout).await?;
            self.idle.lock().insert(member.client_url.to_string(), client);
            Ok(report)
        })
    }

    fn act<'a>(
        &'a self,
        member: &'a CenterMember,
        action: &'a Action,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<ActionResult, RequestError>> {
        // The connection is not kept, because most actions make the member reopen its port.
        Box::pin(async move { self.take(member).act(action, timeout).await })
    }

    fn divergence<'a>(
        &'a self,
        member: &'a CenterMember,
        request: &'a DivergenceRequest,
    ) -> BoxFuture<'a, Result<DivergenceLines, RequestError>> {
        Box::pin(async move {
            let mut client = self.take(member);
            let body = client.divergence(request).await?;
            let reader = LineReader { _client: client, body, buffer: Vec::new(), searched: 0 };
            Ok(stream::try_unfold(reader, LineReader::next).boxed())
        })
    }
}

struct LineReader {
    /// Drives the connection.
    _client: RecoveryClient,
    body: Incoming,
    buffer: Vec<u8>,
    /// Length of the prefix of `buffer` that has no newline.
    searched: usize,
}

impl LineReader {
    async fn next(mut self) -> Result<Option<(DivergenceLine, Self)>, RequestError> {
        let failed = |error: &dyn std::fmt::Display| RequestError::Unreachable(error.to_string());
        loop {
            if let Some(at) = self.buffer[self.searched..].iter().position(|byte| *byte == b'\n') {
                let end = std::mem::take(&mut self.searched) + at;
                let line = serde_json::from_slice(&self.buffer[..end]);
                self.buffer.drain(..=end);
                return Ok(Some((line.map_err(|error| failed(&error))?, self)));
            }
            self.searched = self.buffer.len();
            if self.searched > LINE_BYTES_MAX {
                return Err(failed(&"a line of the report is too long"));
            }
            let Some(frame) = self.body.frame().await else { return Ok(None) };
            let data = frame.map_err(|error| failed(&error))?.into_data().unwrap_or_default();
            self.buffer.extend_from_slice(&data);
        }
    }
}
