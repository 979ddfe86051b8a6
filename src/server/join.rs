//! First-start checks against an existing cluster.
//!
//! A joining member (`initial-cluster-state: existing`) gets its IDs from the running members,
//! provided that they list it and it has never started. A bootstrapping member verifies that the
//! cluster has not seen it run, because a member that lost its log and vote must not return with
//! the same ID.
//!
//! The decisions are in [`match_cluster`] and [`check_not_bootstrapped`]; the rest is I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use tokio::{
    net::lookup_host,
    sync::watch,
    time::{Instant, sleep, timeout},
};
use tripod_raft::{ClusterInfo, PeerTransport};

use super::{Dependencies, StartError, State, auto_join, enroll::enroll, founding, identity};
use crate::{
    config::{ClusterState, Config, InitialCluster, Url, Urls},
    server::peer_transport::PeerSecurity,
};

/// How long to retry, since a newly added member may not be known to all peers yet.
const JOIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay between attempts.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// Delay between attempts for a learner that waits for the leader to add it.
const LEARNER_RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// Timeout for resolving a host name.
const DNS_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of host names resolved.
const HOSTS_MAX: usize = 64;

/// How a member without data finds its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Join {
    /// As `initial-cluster-state` says.
    #[default]
    Configured,
    /// Like [`Join::Configured`], but joins instead of bootstrapping if a running cluster in
    /// `initial-cluster` has added it.
    IfAdded,
    /// It adds itself through one of these client URLs.
    Through(Urls),
}

/// The IDs assigned to a joining member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Joined {
    pub(super) cluster_id: u64,
    pub(super) member_id: u64,
}

/// The reason a first start was rejected. The messages start with the same text as etcd's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// No member responded.
    #[error(
        "could not retrieve cluster information from the given URLs: no member responded \
         at {urls} ({reason}); list running members in --initial-cluster, or bootstrap a \
         cluster with --initial-cluster-state=new"
    )]
    Unreachable {
        /// The peer URLs that were queried.
        urls: String,
        /// The error from each peer.
        reason: String,
    },
    /// The cluster does not list this member.
    #[error(
        "unmatched member while checking PeerURLs: {name} at {urls} is not in the cluster, \
         which has {cluster}; add it with 'member add {name} --peer-urls={urls}' before it starts"
    )]
    NotMember {
        /// Name of this member.
        name: String,
        /// Its peer URLs.
        urls: String,
        /// The cluster's members.
        cluster: String,
    },
    /// `--initial-cluster` does not match the cluster's membership.
    #[error(
        "member count is unequal: --initial-cluster has {configured}, the cluster has {cluster}; \
         start with the list that 'member add' printed"
    )]
    MembershipMismatch {
        /// The value of `--initial-cluster`.
        configured: String,
        /// The cluster's members.
        cluster: String,
    },
    /// The running members report different cluster IDs.
    #[error(
        "the members at {urls} belong to different clusters ({first:x} and {second:x}); \
         list members of one cluster in --initial-cluster"
    )]
    ClusterIdMismatch {
        /// The peer URLs that were queried.
        urls: String,
        /// The first cluster ID.
        first: u64,
        /// The conflicting cluster ID.
        second: u64,
    },
    /// This member has started before, but its data is missing.
    #[error(
        "member {id:x} has already been bootstrapped but its data is missing: restore the \
         data directory, or remove the member with 'member remove {id:x}' and add it again"
    )]
    AlreadyBootstrapped {
        /// The member ID.
        id: u64,
    },
    /// A member refused to add this one.
    #[error(
        "{endpoint} refused to add this member: {reason}; check this member's certificate, or add \
         it with 'member add' before it starts"
    )]
    Refused {
        /// The client URL that was asked.
        endpoint: String,
        /// Its response.
        reason: String,
    },
    /// This member was removed.
    #[error(
        "member {id:x} was removed from the cluster: add it again, and start it with \
         --initial-cluster-state=existing"
    )]
    Removed {
        /// The member ID.
        id: u64,
    },
}

/// Runs the first-start checks. Returns the assigned IDs if the member joins an existing cluster.
///
/// # Errors
/// Fails with a [`JoinError`], or if the configuration is inconsistent.
pub(super) async fn first_start(
    config: &Config,
    transport: &dyn PeerTransport,
    tls: Option<&Arc<dyn PeerSecurity>>,
    dependencies: &Dependencies,
) -> Result<Option<Joined>, StartError> {
    if let Join::Through(endpoints) = &dependencies.join {
        return Ok(Some(enroll(config, endpoints, &dependencies.state).await?));
    }
    config.validate_bootstrap()?;
    if config.auto_join {
        let attempt = async || auto_join::attempt(config, transport, dependencies).await;
        return founding::wait(config, tls, &dependencies.state, attempt).await;
    }
    if config.initial_cluster_state == ClusterState::Existing {
        return Ok(Some(join(config, transport, &dependencies.state).await?));
    }
    let attempt = async || {
        let responses = query_peers(config, transport).await;
        check_first_start(config, &dependencies.join, responses)
    };
    Ok(founding::wait(config, tls, &dependencies.state, attempt).await??)
}

/// Returns how a member with `initial-cluster-state: new` starts, or the reason to ask again.
fn check_first_start(
    config: &Config,
    join: &Join,
    PeerResponses { mut infos, mut failures, empty }: PeerResponses,
) -> Result<Result<Option<Joined>, JoinError>, String> {
    let (cluster_id, member_id) = identity::initial_ids(config);
    // A follower may not know yet that the addition of this member is committed.
    let (urls, addresses) = (&config.initial_advertise_peer_urls, Addresses::default());
    infos.sort_by_key(|(_, info)| find_member_id(urls, info, &addresses).is_none());
    for (_, info) in &infos {
        if *join == Join::IfAdded {
            match match_member(&config.name, &config.initial_cluster, info, &addresses) {
                Ok(joined) if joined != (Joined { cluster_id, member_id }) => {
                    return Ok(Ok(Some(joined)));
                }
                Err(error) if info.cluster_id != cluster_id => return Ok(Err(error)),
                _ => {}
            }
        }
        if let Err(error) = check_not_bootstrapped(member_id, info) {
            return Ok(Err(error));
        }
    }
    // The cluster has been founded, and this member has not run in it.
    let is_founded = infos
        .iter()
        .any(|(_, it)| it.cluster_id == cluster_id && !founding::is_new(it, cluster_id));
    let strangers = infos.iter().chain(&empty).filter(|(_, info)| info.cluster_id != cluster_id);
    failures.extend(strangers.map(|(name, _)| {
        format!("{name}: it belongs to another cluster; compare --initial-cluster and its token")
    }));
    // With a manifest, the supervisor has asked all members already.
    if failures.is_empty()
        || is_founded
        || config.allow_partial_bootstrap
        || !config.center_members.is_empty()
    {
        return Ok(Ok(None));
    }
    Err(format!(
        "a new cluster needs an answer from every initial member ({}); start them, or pass \
         --allow-partial-bootstrap if none of them has ever had data",
        failures.join("; ")
    ))
}

async fn join(
    config: &Config,
    transport: &dyn PeerTransport,
    state: &watch::Sender<State>,
) -> Result<Joined, JoinError> {
    let deadline = Instant::now() + JOIN_TIMEOUT;
    loop {
        let responses = query_peers(config, transport).await;
        let mut result = match_any_response(config, &responses, &Addresses::default());
        if let Err(JoinError::NotMember { .. } | JoinError::MembershipMismatch { .. }) = result {
            // The URLs differ textually but may resolve to the same address.
            let addresses = Addresses::resolve(config, responses.infos()).await;
            result = match_any_response(config, &responses, &addresses);
        }
        let own_id = identity::derive_member_id(config, &config.initial_advertise_peer_urls);
        let was_removed = responses.infos().any(|info| info.removed.contains(&own_id));
        match result {
            Err(JoinError::AlreadyBootstrapped { .. } | JoinError::ClusterIdMismatch { .. }) => {
                return result;
            }
            Err(_) if Instant::now() < deadline => sleep(RETRY_BACKOFF).await,
            // A configured learner often starts before the leader has added it, which it does once.
            Err(error) if config.is_initial_learner() && !was_removed => {
                tracing::info!(%error, "waiting to be added by the leader");
                state.send_replace(State::WaitingToJoin { reason: error.to_string() });
                sleep(LEARNER_RETRY_BACKOFF).await;
            }
            _ => return result,
        }
    }
}

/// The results of querying the peers.
#[derive(Debug, Default)]
struct PeerResponses {
    /// The name and answer of each peer that knows a membership, and of each that does not.
    infos: Vec<(String, ClusterInfo)>,
    empty: Vec<(String, ClusterInfo)>,
    /// Errors from the peers that did not answer.
    failures: Vec<String>,
}

impl PeerResponses {
    fn infos(&self) -> impl Iterator<Item = &ClusterInfo> {
        self.infos.iter().map(|(_, info)| info)
    }
}

/// Queries all other members of the initial cluster concurrently.
async fn query_peers(config: &Config, transport: &dyn PeerTransport) -> PeerResponses {
    let others = config.initial_cluster.members().filter(|(name, _)| *name != config.name);
    let query = |(name, urls): (&str, &Urls)| {
        let (name, urls) =
            (name.to_owned(), urls.iter_strs().map(str::to_owned).collect::<Vec<_>>());
        async move { (name, ClusterInfo::fetch_as(transport, &urls, config.format_version_max).await) }
    };
    let mut responses = PeerResponses::default();
    for (name, result) in futures::future::join_all(others.map(query)).await {
        match result {
            Ok(info) if info.members.is_empty() => responses.empty.push((name, info)),
            Ok(info) => responses.infos.push((name, info)),
            Err(error) => {
                tracing::debug!(name, %error, "failed to fetch cluster information from peer");
                responses.failures.push(format!("{name}: {error}"));
            }
        }
    }
    responses
}

/// Returns the IDs from the first response that matches, or else the last error.
fn match_any_response(
    config: &Config,
    responses: &PeerResponses,
    addresses: &Addresses,
) -> Result<Joined, JoinError> {
    let urls = || other_urls(config);
    let unreachable = || {
        let empty =
            responses.empty.iter().map(|(name, _)| format!("{name}: membership is not known yet"));
        let reason = match Vec::from_iter(empty.chain(responses.failures.clone())).join("; ") {
            none if none.is_empty() => "no other members are listed".to_owned(),
            failures => failures,
        };
        Err(JoinError::Unreachable { urls: urls(), reason })
    };
    let Some(first) = responses.infos().next() else { return unreachable() };
    if let Some(other) = responses.infos().find(|info| info.cluster_id != first.cluster_id) {
        let (first, second) = (first.cluster_id, other.cluster_id);
        return Err(JoinError::ClusterIdMismatch { urls: urls(), first, second });
    }
    let mut result = unreachable();
    for info in responses.infos() {
        result = match_cluster(&config.name, &config.initial_cluster, info, addresses);
        // A learner may start after the membership has changed, and the initial cluster lists only
        // voters when learners are configured. So do not require an exact match.
        if let Err(JoinError::MembershipMismatch { .. }) = result
            && !config.initial_learners.is_empty()
        {
            result = match_member(&config.name, &config.initial_cluster, info, addresses);
        }
        // A peer that is replaying the log lists members of the past, some of them not yet started.
        result = result.and_then(|joined| {
            responses
                .infos()
                .try_for_each(|info| check_not_bootstrapped(joined.member_id, info))
                .map(|()| joined)
        });
        if result.is_ok() {
            break;
        }
    }
    result
}

/// Resolved host names. As in etcd, URLs that resolve to the same address are equal.
#[derive(Debug, Default)]
struct Addresses(BTreeMap<String, IpAddr>);

impl Addresses {
    /// Resolves all hosts in the initial cluster and in the responses.
    async fn resolve(config: &Config, infos: impl Iterator<Item = &ClusterInfo>) -> Self {
        let configured =
            config.initial_cluster.members().flat_map(|(_, urls)| urls.iter().cloned());
        let listed = infos.flat_map(|info| info.members.values());
        let listed = listed.flat_map(|member| &member.peer_urls).filter_map(|url| url.parse().ok());
        let hosts: BTreeSet<String> =
            configured.chain(listed).map(|url: Url| url.host().to_owned()).collect();
        let names = hosts.into_iter().filter(|host| host.parse::<IpAddr>().is_err());
        let resolved = names.take(HOSTS_MAX).map(|host| async move {
            let resolved = timeout(DNS_TIMEOUT, lookup_host((host.as_str(), 0))).await;
            let mut resolved: Vec<IpAddr> =
                resolved.ok()?.ok()?.map(|address| address.ip()).collect();
            resolved.sort_unstable();
            let first = resolved.first().copied()?;
            Some((host, first))
        });
        Self(futures::future::join_all(resolved).await.into_iter().flatten().collect())
    }

    /// Returns whether two peer URLs refer to the same endpoint.
    fn same_endpoint(&self, a: &str, b: &str) -> bool {
        let endpoint = |text: &str| {
            let url: Url = text.parse().ok()?;
            let ip = url.host().parse().ok().or_else(|| self.0.get(url.host()).copied())?;
            Some((url.scheme(), ip, url.port()))
        };
        a == b || endpoint(a).is_some_and(|a| endpoint(b) == Some(a))
    }
}

fn other_urls(config: &Config) -> String {
    let others = config.initial_cluster.members().filter(|(name, _)| *name != config.name);
    let urls: Vec<&str> = others.flat_map(|(_, urls)| urls.iter_strs()).collect();
    urls.join(",")
}

/// Returns the ID of the member with these peer URLs.
fn find_member_id(urls: &Urls, info: &ClusterInfo, addresses: &Addresses) -> Option<u64> {
    let same = |member_urls: &[String]| {
        member_urls.len() == urls.iter_strs().count()
            && urls
                .iter_strs()
                .all(|url| member_urls.iter().any(|other| addresses.same_endpoint(other, url)))
    };
    info.members.iter().find(|(_, member)| same(&member.peer_urls)).map(|(id, _)| *id)
}

/// Finds the member `name` of `initial` in the cluster of `info`, if both have the same members.
fn match_cluster(
    name: &str,
    initial: &InitialCluster,
    info: &ClusterInfo,
    addresses: &Addresses,
) -> Result<Joined, JoinError> {
    let is_known = |urls: &Urls| find_member_id(urls, info, addresses).is_some();
    let is_same =
        info.members.len() == initial.len() && initial.members().all(|(_, urls)| is_known(urls));
    if is_same || !initial.peer_urls(name).is_some_and(is_known) {
        return match_member(name, initial, info, addresses);
    }
    let configured = initial.to_string();
    Err(JoinError::MembershipMismatch { configured, cluster: format_members(info) })
}

/// Finds the member `name` of `initial` in the cluster of `info`, by peer URLs.
fn match_member(
    name: &str,
    initial: &InitialCluster,
    info: &ClusterInfo,
    addresses: &Addresses,
) -> Result<Joined, JoinError> {
    let local_urls = initial.peer_urls(name).cloned().unwrap_or_default();
    let Some(id) = find_member_id(&local_urls, info, addresses) else {
        let (name, urls) = (name.to_owned(), local_urls.to_string());
        return Err(JoinError::NotMember { name, urls, cluster: format_members(info) });
    };
    match info.members.get(&id) {
        Some(member) if !member.name.is_empty() => Err(JoinError::AlreadyBootstrapped { id }),
        _ => Ok(Joined { cluster_id: info.cluster_id, member_id: id }),
    }
}

/// Rejects bootstrapping if the cluster has already seen this member run, or has removed it. Only
/// the member ID is compared: it is derived from the peer URLs and token, whereas a restored
/// cluster has a different cluster ID.
fn check_not_bootstrapped(member_id: u64, info: &ClusterInfo) -> Result<(), JoinError> {
    if info.removed.contains(&member_id) {
        return Err(JoinError::Removed { id: member_id });
    }
    match info.members.get(&member_id) {
        Some(member) if !member.name.is_empty() => {
            Err(JoinError::AlreadyBootstrapped { id: member_id })
        }
        _ => Ok(()),
    }
}

/// Formats the members in `--initial-cluster` syntax.
fn format_members(info: &ClusterInfo) -> String {
    let members = info.members.values().flat_map(|member| {
        let name = if member.name.is_empty() { "(not started)" } else { &member.name };
        member.peer_urls.iter().map(move |url| format!("{name}={url}"))
    });
    members.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use tripod_raft::ClusterMember;

    use super::*;

    fn info(members: &[(u64, &str, &str)]) -> ClusterInfo {
        let member = |&(id, name, url): &(u64, &str, &str)| {
            let member = ClusterMember {
                name: name.to_owned(),
                peer_urls: url.split(',').map(str::to_owned).collect(),
                is_learner: false,
            };
            (id, member)
        };
        ClusterInfo {
            cluster_id: 7,
            members: members.iter().map(member).collect(),
            removed: [9].into(),
        }
    }

    #[test]
    fn joins_only_if_listed_and_never_started() {
        let running = info(&[(1, "a", "http://a:1"), (2, "", "http://b:1,http://b:2")]);
        let cases = [
            ("b", "a=http://a:1,b=http://b:2,b=http://b:1", ""),
            ("b", "a=http://a:1,b=http://b:1", "unmatched member while checking PeerURLs: b"),
            ("c", "a=http://a:1,c=http://c:1", "unmatched member while checking PeerURLs: c"),
            ("b", "b=http://b:2,b=http://b:1", "member count is unequal"),
            ("b", "x=http://x:1,b=http://b:2,b=http://b:1", "member count is unequal"),
            ("a", "a=http://a:1,b=http://b:2,b=http://b:1", "member 1 has already been boot"),
        ];
        for (name, initial, want) in cases {
            let initial = initial.parse().unwrap();
            let result = match_cluster(name, &initial, &running, &Addresses::default());
            match result {
                Ok(joined) => {
                    assert_eq!(
                        (joined.cluster_id, joined.member_id, want),
                        (7, 2, ""),
                        "{initial}"
                    );
                }
                Err(error) => {
                    let text = error.to_string();
                    assert!(!want.is_empty() && text.starts_with(want), "{initial}: {text}");
                }
            }
        }
    }

    #[test]
    fn takes_no_id_that_any_peer_knows_to_be_used() {
        let initial_cluster = "a=http://a:1,b=http://b:1".parse().unwrap();
        let config = Config { name: "b".into(), initial_cluster, ..Config::default() };
        let view = |id, name| info(&[(1, "a", "http://a:1"), (id, name, "http://b:1")]);
        let join = |replayed_id, current| {
            let replaying = ClusterInfo { removed: BTreeSet::new(), ..view(replayed_id, "") };
            let responses = PeerResponses {
                infos: [replaying, current].map(|it| (String::new(), it)).into(),
                ..Default::default()
            };
            match_any_response(&config, &responses, &Addresses::default()).map(|it| it.member_id)
        };
        assert_eq!(join(9, view(2, "")), Ok(2));
        assert_eq!(join(2, view(2, "b")), Err(JoinError::AlreadyBootstrapped { id: 2 }));
    }

    #[tokio::test]
    async fn urls_resolving_to_same_address_are_equal() {
        let running = info(&[(1, "a", "http://127.0.0.1:1"), (2, "", "http://localhost:2")]);
        let initial: InitialCluster = "a=http://localhost:1,b=http://127.0.0.1:2".parse().unwrap();
        let try_join = |addresses: &Addresses| match_cluster("b", &initial, &running, addresses);
        assert!(matches!(try_join(&Addresses::default()), Err(JoinError::NotMember { .. })));
        let config = Config { initial_cluster: initial.clone(), ..Config::default() };
        let addresses = Addresses::resolve(&config, [&running].into_iter()).await;
        assert_eq!(try_join(&addresses), Ok(Joined { cluster_id: 7, member_id: 2 }));
        for other in ["http://127.0.0.1:3", "https://127.0.0.1:2", "http://127.0.0.2:2"] {
            assert!(!addresses.same_endpoint("http://localhost:2", other), "{other}");
        }
    }

    #[test]
    fn rejects_bootstrap_of_started_or_removed_member() {
        let running = info(&[(1, "a", "http://a:1"), (2, "", "http://b:1")]);
        assert_eq!(
            check_not_bootstrapped(1, &running),
            Err(JoinError::AlreadyBootstrapped { id: 1 })
        );
        assert_eq!(check_not_bootstrapped(9, &running), Err(JoinError::Removed { id: 9 }));
        assert_eq!(check_not_bootstrapped(2, &running), Ok(()), "not started yet");
        assert_eq!(
            check_not_bootstrapped(3, &running),
            Ok(()),
            "another cluster at an old address"
        );
    }

    #[test]
    fn founds_a_cluster_only_if_every_member_has_answered() {
        let initial_cluster = "a=http://a:1,b=http://b:1,c=http://c:1".parse().unwrap();
        let mut config = Config { name: "a".into(), initial_cluster, ..Config::default() };
        let (cluster_id, own) = identity::initial_ids(&config);
        let decide = |config: &Config, b: ClusterInfo, c: Option<ClusterInfo>| {
            let failures =
                c.is_none().then(|| "c: connection refused".to_owned()).into_iter().collect();
            let answers = [("b".to_owned(), b)].into_iter().chain(c.map(|it| ("c".to_owned(), it)));
            let (empty, infos) = answers.partition(|(_, it)| it.members.is_empty());
            check_first_start(config, &Join::Configured, PeerResponses { infos, empty, failures })
        };
        let empty = || ClusterInfo { cluster_id, ..ClusterInfo::default() };
        let running = |name| ClusterInfo {
            cluster_id,
            ..info(&[(own, name, "http://a:1"), (2, "b", "http://b:1")])
        };
        assert_eq!(decide(&config, empty(), Some(empty())), Ok(Ok(None)));
        assert_eq!(decide(&config, running(""), None), Ok(Ok(None)));
        assert_eq!(
            decide(&config, running("a"), None),
            Ok(Err(JoinError::AlreadyBootstrapped { id: own }))
        );
        assert!(decide(&config, empty(), None).unwrap_err().contains("(c: connection refused)"));
        let restored = ClusterInfo { cluster_id: 7, ..running("") };
        assert!(
            decide(&config, empty(), Some(restored))
                .unwrap_err()
                .contains("c: it belongs to another")
        );
        config.allow_partial_bootstrap = true;
        assert_eq!(decide(&config, empty(), None), Ok(Ok(None)));
    }
}
