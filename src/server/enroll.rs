//! Adds this member to a running cluster, through the client port of one of its members.
//!
//! The peer port cannot serve this purpose, because it admits only certificates of members.

use std::time::Duration;

use serde::Deserialize;
use serde_json::json;
use tokio::{sync::watch, time::sleep};

use super::{JoinError, StartError, State, join::Joined, security};
use crate::{
    centers::recovery::{RecoveryClient, RequestError},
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
    for (path, body) in [list, add] {
        let Membership { header, members } = client.post(path, &body, REQUEST_TIMEOUT).await?;
        let is_local = |it: &&Listed| it.peer_urls.iter().any(|url| peer_urls.contains(&&**url));
        if let Some(member) = members.iter().find(is_local)
            && let (Ok(cluster_id), Ok(member_id)) = (header.cluster_id.parse(), member.id.parse())
        {
            return Ok((Joined { cluster_id, member_id }, !member.name.is_empty()));
        }
    }
    Err(RequestError::Unreachable("the response does not list this member".to_owned()))
}
