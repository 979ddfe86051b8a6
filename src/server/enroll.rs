//! Adds this member to a running cluster, through the client port of one of its members.
//!
//! The peer port cannot serve this purpose, because it admits only certificates of members.

use std::time::Duration;

use serde::Deserialize;
use serde_json::json;
use tokio::{sync::watch, time::sleep};

use super::{JoinError, StartError, State, join::Joined, security};
use crate::{
    centers::protocol::{RecoveryClient, RequestError},
    config::{Config, Urls},
};

/// Timeout for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay after every endpoint has failed.
const RETRY_BACKOFF: Duration = Duration::from_millis(500);

/// The response to `MemberList` and `MemberAdd` in the JSON gateway, which quotes 64-bit integers.
#[derive(Deserialize)]
struct Membership {
    header: Header,
    members: Vec<Listed>,
}

#[derive(Deserialize)]
struct Header {
    cluster_id: String,
}

#[derive(Deserialize)]
struct Listed {
    #[serde(rename = "ID")]
    id: String,
    #[serde(default)]
    name: String,
    #[serde(default, rename = "peerURLs")]
    peer_urls: Vec<String>,
}

/// Returns this member's IDs once one of `endpoints` has added it. Retries while the cluster is
/// unavailable, and reports why in `state`.
pub(super) async fn enroll(
    config: &Config,
    endpoints: &Urls,
    state: &watch::Sender<State>,
) -> Result<Joined, StartError> {
    let tls = security::enrollment_connector(config, endpoints)?;
    let peer_urls: Vec<&str> = config.initial_advertise_peer_urls.iter_strs().collect();
    loop {
        let mut failures = Vec::new();
        for endpoint in endpoints {
            let mut client = RecoveryClient::new(endpoint.clone(), tls.clone());
            match add(&mut client, &peer_urls).await {
                Ok((joined, false)) => return Ok(joined),
                Ok((Joined { member_id: id, .. }, true)) => {
                    return Err(JoinError::AlreadyBootstrapped { id }.into());
                }
                Err(error @ RequestError::Rejected { status: ..500, .. }) => {
                    let (endpoint, reason) = (endpoint.to_string(), error.to_string());
                    return Err(JoinError::Refused { endpoint, reason }.into());
                }
                Err(error) => failures.push(format!("{endpoint}: {error}")),
            }
        }
        state.send_replace(State::WaitingToJoin { reason: failures.join("; ") });
        sleep(RETRY_BACKOFF).await;
    }
}

/// Adds the member with `peer_urls`, unless an earlier attempt or an administrator has. Returns its
/// IDs, and whether it has run before.
async fn add(
    client: &mut RecoveryClient,
    peer_urls: &[&str],
) -> Result<(Joined, bool), RequestError> {
    let list = ("/v3/cluster/member/list", json!({ "linearizable": true }));
    let add = ("/v3/cluster/member/add", json!({ "peerURLs": peer_urls }));
    let mut failure =
        RequestError::Unreachable("the response does not list this member".to_owned());
    // The addition is rejected if an earlier attempt commits after the first list.
    for (path, body) in [&list, &add, &list] {
        let Membership { header, members } = match client.post(path, body, REQUEST_TIMEOUT).await {
            Err(error @ RequestError::Rejected { .. }) if *path == add.0 => {
                failure = error;
                continue;
            }
            result => result?,
        };
        let is_local = |it: &&Listed| it.peer_urls.iter().any(|url| peer_urls.contains(&&**url));
        if let Some(member) = members.iter().find(is_local)
            && let (Ok(cluster_id), Ok(member_id)) = (header.cluster_id.parse(), member.id.parse())
        {
            return Ok((Joined { cluster_id, member_id }, !member.name.is_empty()));
        }
    }
    Err(failure)
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;

    /// Runs [`add`] against a server that sends these statuses and bodies in turn.
    async fn add_with(responses: [(u16, &str); 3]) -> Result<(Joined, bool), RequestError> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let mut client = RecoveryClient::new(url.parse().unwrap(), None);
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            for (status, body) in responses {
                while stream.read_u8().await.unwrap() != b'}' {}
                let head = format!("HTTP/1.1 {status} X\r\ncontent-length: {}", body.len());
                stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await.unwrap();
            }
            std::future::pending().await
        };
        tokio::select! {
            result = add(&mut client, &["http://new:2380"]) => result,
            result = serve => result,
        }
    }

    #[tokio::test]
    async fn rejected_addition_succeeds_only_if_an_earlier_one_has_committed() {
        let without = (200, r#"{"header":{"cluster_id":"7"},"members":[]}"#);
        let with = r#"{"header":{"cluster_id":"7"},"members":[{"ID":"9","peerURLs":["http://new:2380"]}]}"#;
        let joined = add_with([without, (400, "{}"), (200, with)]).await.unwrap();
        assert_eq!(joined, (Joined { cluster_id: 7, member_id: 9 }, false));
        let error = add_with([without, (403, "{}"), without]).await.unwrap_err();
        assert!(matches!(error, RequestError::Rejected { status: 403, .. }), "{error}");
    }
}
