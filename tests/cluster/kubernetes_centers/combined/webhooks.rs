//! The webhooks of the kind `Widget`, whose `size` in `v1` is called `length` in `v2`.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{Request, Response, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use rustls::{
    ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};
use serde_json::{Value, json};
use tokio::{net::TcpListener, task::JoinSet};
use tokio_rustls::TlsAcceptor;
use tripod_control_plane::ca::{ClusterCa, Subject};

/// The largest `length` that is admitted.
pub(super) const LENGTH_MAX: i64 = 10;

/// Serves both webhooks on loopback until the tasks are dropped. Returns their `clientConfig`.
pub(super) async fn start() -> Result<(JoinSet<()>, Value)> {
    let now = std::time::UNIX_EPOCH.elapsed()?.as_secs().try_into()?;
    let (ca, hosts) = (ClusterCa::generate(now)?, vec!["127.0.0.1".to_owned()]);
    let issued =
        ca.issue(&Subject { name: "webhook".to_owned(), groups: Vec::new(), hosts }, now)?;
    let config = ServerConfig::builder_with_provider(tripod_test_support::tls::provider())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(
            vec![CertificateDer::from_pem_slice(issued.certificate.as_bytes())?],
            PrivateKeyDer::from_pem_slice(issued.key.as_bytes())?,
        )?;
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("https://{}", listener.local_addr()?);
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let handshake = acceptor.accept(socket);
            tokio::spawn(async move {
                let stream = TokioIo::new(handshake.await?);
                let connection =
                    http1::Builder::new().serve_connection(stream, service_fn(respond));
                anyhow::Ok(connection.await?)
            });
        }
    });
    Ok((tasks, json!({ "url": url, "caBundle": STANDARD.encode(&ca.certificate) })))
}

async fn respond(request: Request<Incoming>) -> Result<Response<Full<Bytes>>> {
    let mut review: Value = serde_json::from_slice(&request.collect().await?.to_bytes())?;
    let mut request = review["request"].take();
    review["response"] = if review["kind"] == "ConversionReview" {
        let (mut objects, version) = (request["objects"].take(), &request["desiredAPIVersion"]);
        let [from, to] =
            if version == "example.com/v2" { ["size", "length"] } else { ["length", "size"] };
        for object in objects.as_array_mut().context("no objects")? {
            let value = object.as_object_mut().and_then(|fields| fields.remove(from));
            object[to] = value.context("the object has the wrong version")?;
            object["apiVersion"] = version.clone();
        }
        let result = json!({ "status": "Success" });
        json!({ "uid": request["uid"], "convertedObjects": objects, "result": result })
    } else {
        let length = request["object"]["length"].as_i64().context("the object is not in v2")?;
        let status = json!({ "code": 403, "message": "too long" });
        json!({ "uid": request["uid"], "allowed": length <= LENGTH_MAX, "status": status })
    };
    Ok(Response::new(Full::from(review.to_string())))
}
