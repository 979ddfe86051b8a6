//! Replays the log, then starts Raft and the background services.

use std::{fs, path::PathBuf, sync::Arc, time::Duration};

use futures::future::LocalBoxFuture;
use tokio::sync::watch;
use tripod_raft::{
    Bootstrap, Config as RaftConfig, Failure, FatalHook, config::REQUEST_BYTES_LIMIT,
};
use tripod_storage::{apply::StateMachine, engine::Engine};

use super::{
    Dependencies, MEMBER_DIR, Member, StartError,
    certificates::Certificates,
    cluster_version, corruption, dirs,
    guard::RaftGuard,
    housekeeping, identity,
    identity::LoadedIdentity,
    initial_cluster::{initial_peers, named_peers},
    join::Joined,
    leadership, observe, peers, store,
};
use crate::{
    auth::{self, AuthService},
    backup::Scheduler,
    centers::{
        self,
        member::{
            durability,
            history::{self, History},
            layout::SharedLayout,
            tiebreaker::Tiebreaker,
        },
    },
    config::{Config, member_id},
    server::peer_transport::{self, PeerSecurity, TcpTransport},
    service::{
        Identity, LeaseService, Limits, Service, overview, v2::V2Service,
        watch::dispatcher::Dispatcher,
    },
};

/// A member whose Raft node is running but that does not serve clients yet.
pub(super) struct StartingMember {
    pub(super) node: RaftGuard,
    pub(super) engine: Arc<dyn Engine>,
    identity: Arc<Identity>,
    failed: watch::Receiver<Option<Failure>>,
}

impl StartingMember {
    /// Opens storage and starts Raft. Blocks while the log is replayed.
    pub(super) fn open(
        config: &Config,
        Dependencies { engine: kind, platform, state, .. }: Dependencies,
        joined: Option<Joined>,
        loaded: Option<StateMachine>,
        transport: Arc<TcpTransport>,
        tls: Option<&Arc<dyn PeerSecurity>>,
        dir_lock: fs::File,
    ) -> Result<Self, StartError> {
        let member_dir = config.data_dir.join(MEMBER_DIR);
        let io = |source| StartError::Io { action: "create the log directory".into(), source };
        config.separate_wal_dir().map_or(Ok(()), dirs::create_private).map_err(io)?;
        let is_restart = identity::exists(&member_dir);
        let action = format!("open {}", member_dir.display());
        let disk =
            platform.disk(&member_dir).map_err(|source| StartError::Io { action, source })?;
        let LoadedIdentity { identity, joined } = identity::load_or_create(config, &*disk, joined)?;
        let identity = Arc::new(identity);
        let mut raft = raft_config(config, &identity, member_dir);
        raft.platform = platform;
        let (failed_tx, failed) = watch::channel(None);
        let fatal: FatalHook = Arc::new(move |failure| {
            failed_tx.send_replace(Some(failure.clone()));
        });
        // Bind before starting Raft, to fail fast if the port is in use.
        let listeners = peers::bind(config, tls)?;
        let bootstrap = if config.force_new_cluster && is_restart {
            Bootstrap::ForceNewCluster
        } else if joined {
            Bootstrap::Join
        } else {
            Bootstrap::New { members: initial_peers(config) }
        };
        let initial_members = initial_peers(config);
        let options = config.store_options;
        let starter =
            store::RaftStarter { raft, options, bootstrap, initial_members, transport, fatal };
        let (node, engine) = starter.run(kind, loaded, &state)?;
        let node = RaftGuard { node, dir_lock: Some(dir_lock) };
        super::unchecked::register(&node);
        for listener in listeners {
            peer_transport::serve(&node, listener, peers::timeouts(config))?;
        }
        Ok(Self { node, engine, identity, failed })
    }

    /// Starts the background services.
    pub(super) async fn start_services(
        self,
        config: &Config,
        certificates: Certificates,
        layout: SharedLayout,
        tiebreaker: Option<Arc<Tiebreaker>>,
    ) -> Result<Member, StartError> {
        let Self { node, engine, identity, failed } = self;
        let auth = match AuthService::new(node.clone(), &auth::Options::from_config(config)) {
            Ok(auth) => auth,
            Err(error) => {
                node.shutdown().await;
                return Err(error.into());
            }
        };
        let election_timeout = Duration::from_millis(config.election_timeout_ms);
        let leases = LeaseService::new(
            node.clone(),
            node.submitter(),
            election_timeout,
            config.lease_checkpoint,
        );
        let v2 = V2Service::new(node.clone(), node.submitter());
        let limits = Limits {
            quota_bytes: config.quota_bytes().map_or(0, |bytes| i64::try_from(bytes).unwrap_or(0)),
            max_request_bytes: request_bytes_max(config),
            max_txn_ops: config.max_txn_ops as usize,
            max_delete_keys: config.max_delete_keys as usize,
            response_bytes_max: Limits::default().response_bytes_max.min(config.memory_share(8)),
            leases_max: config.memory_share(16) / LEASE_BYTES,
            connections_max: super::clients::connections_max(config),
        };
        let submitter = node.submitter();
        let dispatcher = Dispatcher::new(node.clone(), config.memory_share(16));
        let client = Service::new(
            node.clone(),
            submitter,
            identity,
            limits,
            dispatcher,
            leases.clone(),
            engine,
            auth.clone(),
        );
        let site_policy = Arc::new(durability::SitePolicy::new(config, layout.clone()));
        // Clients get the endpoints of these learners, because they are there to stay.
        let forwards = !config.leader_preference.is_empty() || config.is_initial_learner();
        let client = client.with_site_policy(site_policy).forwarding_as_learner(forwards);
        let client = client.with_certificates(certificates.inventory.clone());
        let compaction = config.effective_auto_compaction();
        corruption::register_handler(&node);
        super::scrub::register_handler(&node);
        let checks = corruption::Checks::from_config(config);
        let learners = named_peers(config, &config.initial_learners);
        let centers = centers::member::run(
            &node,
            client.identity().member_id,
            config,
            learners,
            layout.clone(),
            tiebreaker,
        );
        let task_client = client.clone();
        durability::register_handlers(&node, config.policy());
        overview::register_handler(&node);
        history::register_handler(&node);
        let history = History::default();
        let has_ui = config.enable_ui && !config.listen_client_urls.is_empty();
        let sampler = has_ui.then(|| history.clone().record(node.clone()));
        let backups = Scheduler::new(&node, config, layout.clone(), client.identity().cluster_id);
        let backup_monitor = backups.monitor();
        let handover = leadership::hand_over_if_slow(node.clone(), layout.clone());
        let task_v2 = Arc::clone(&v2);
        let tasks = move || -> LocalBoxFuture<'static, ()> {
            Box::pin(async move {
                tokio::task::spawn_local(task_client.submitter().drive());
                tokio::task::spawn_local(task_client.dispatcher().clone().run());
                tokio::task::spawn_local(leases.submitter().drive());
                tokio::task::spawn_local(leases.run(task_client.with_default_durability()));
                tokio::task::spawn_local(corruption::run(task_client.clone(), checks));
                tokio::task::spawn_local(cluster_version::run(task_client.node().clone()));
                tokio::task::spawn_local(auth.run());
                tokio::task::spawn_local(task_v2.submitter().drive());
                tokio::task::spawn_local(task_v2.run());
                tokio::task::spawn_local(centers);
                tokio::task::spawn_local(handover);
                tokio::task::spawn_local(backups.run());
                if let Some(sampler) = sampler {
                    tokio::task::spawn_local(sampler);
                }
                if task_client.is_multi_center() {
                    tokio::task::spawn_local(housekeeping::release_history(task_client.clone()));
                }
                if let Some(retention) = compaction {
                    tokio::task::spawn_local(task_client.clone().compact_early());
                    tokio::task::spawn_local(housekeeping::compact(task_client, retention));
                }
            })
        };
        if node.spawn_on_consensus(tasks).is_err() {
            tracing::debug!("the member has stopped already");
        }
        let mut source = observe::source(client.clone(), config);
        source.backups = backup_monitor;
        let diagnostics = observe::Diagnostics {
            reads: Default::default(),
            source,
            has_profiles: config.enable_pprof,
            history,
            recovery: None,
        };
        Ok(Member {
            node,
            client,
            v2,
            diagnostics,
            _certificates: certificates,
            frontends: Vec::new(),
            client_addrs: Vec::new(),
            metrics_addrs: Vec::new(),
            #[cfg(feature = "kubernetes")]
            orchestrator: None,
            layout,
            failed,
        })
    }
}

/// The default advertised peer URL, as in etcd.
const DEFAULT_PEER_URL: &str = "http://localhost:2380";
/// Memory of a lease in the store and the expiry queue, with room for their growth.
const LEASE_BYTES: usize = 1 << 10;

/// Returns `--max-request-bytes`, capped at what members can replicate. etcd accepts any value.
fn request_bytes_max(config: &Config) -> usize {
    REQUEST_BYTES_LIMIT.min(config.max_request_bytes as usize)
}

pub(super) fn raft_config(config: &Config, identity: &Identity, dir: PathBuf) -> RaftConfig {
    let mut raft = RaftConfig::new(identity.member_id, identity.cluster_id, dir);
    raft.heartbeat_interval_ms = config.heartbeat_interval_ms;
    raft.election_timeout_ms = config.election_timeout_ms;
    raft.pre_vote = config.pre_vote;
    raft.format_version_max = config.format_version_max;
    raft.wal_segment_bytes = config.wal_segment_bytes;
    raft.snapshot_count = config.snapshot_count;
    raft.snapshot_catchup_entries = config.snapshot_catch_up_entries;
    raft.compact_keys = config.compaction_batch_limit as usize;
    raft.compact_interval = config.compaction_sleep_interval;
    raft.state.holds_history = !config.leader_preference.is_empty();
    raft.state.cache_bytes = raft.state.cache_bytes.min(config.memory_limit() / 8);
    raft.slow_apply = config.warning_apply_duration;
    // A failback, a switchover or a reload can make nearly all members of a manifest learners.
    let learners = match config.center_members.is_empty() {
        true => config.initial_learners.len(),
        false => crate::config::CENTER_MEMBERS_MAX,
    };
    raft.learners_max = learners.max(config.max_learners as usize);
    raft.strict_reconfiguration = config.strict_reconfig_check;
    raft.join_token =
        config.auto_join.then(|| member_id::token_digest(&config.initial_cluster_token));
    let listed = config.initial_cluster.members().filter(|_| config.auto_join);
    raft.join_urls = listed.flat_map(|(_, urls)| urls.iter_strs().map(str::to_owned)).collect();
    raft.wal_dir = config.separate_wal_dir().map(PathBuf::from);
    // Do not advertise the default URL, which peers cannot use to reach this member.
    let advertised = config.initial_advertise_peer_urls.iter_strs().map(str::to_owned);
    raft.peer_urls = advertised.filter(|url| url != DEFAULT_PEER_URL).collect();
    let center_members = config.center_members.iter();
    raft.expected_urls = center_members.map(|member| member.client_url.to_string()).collect();
    raft.allow_request_bytes(request_bytes_max(config));
    if config.max_request_bytes as usize > REQUEST_BYTES_LIMIT {
        tracing::warn!("--max-request-bytes is too high; requests are limited to 10 MiB");
    }
    raft.state.quota_bytes =
        config.quota_bytes().map_or(0, |bytes| i64::try_from(bytes).unwrap_or(i64::MAX));
    raft
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_and_peer_settings_are_propagated() {
        let config = Config {
            heartbeat_interval_ms: 20,
            election_timeout_ms: 300,
            compaction_batch_limit: 3,
            compaction_sleep_interval: Duration::from_secs(4),
            warning_apply_duration: Duration::from_secs(5),
            max_learners: 6,
            raft_read_timeout: Duration::from_secs(7),
            raft_write_timeout: Duration::from_secs(8),
            ..Config::default()
        };
        let identity = Identity { cluster_id: 1, member_id: 2, name: "a".to_owned() };
        let raft = raft_config(&config, &identity, PathBuf::new());
        assert_eq!((raft.heartbeat_interval_ms, raft.election_timeout_ms), (20, 300));
        assert_eq!((raft.compact_keys, raft.compact_interval), (3, Duration::from_secs(4)));
        assert_eq!((raft.slow_apply, raft.learners_max), (Duration::from_secs(5), 6));
        let timeouts = peers::timeouts(&config);
        assert_eq!((timeouts.read.as_secs(), timeouts.write.as_secs()), (7, 8));
    }
}
