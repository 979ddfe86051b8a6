//! A cluster of members in one process.

#![allow(dead_code)]

use std::{
    collections::BTreeMap,
    ops::Bound,
    path::Path,
    sync::{
        Arc, Mutex, Once,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use tempfile::TempDir;
use tripod_raft::{Bootstrap, Config, Failure, NodeId, RaftNode, testing::TestNetwork};
use tripod_storage::{
    Error,
    command::{Command, Put, Range},
    engine::{Engine, MemoryEngine, Replacement, WriteBatch},
};

/// Members and their data directories. IDs start at 1.
pub struct Cluster {
    pub network: Arc<TestNetwork>,
    dir: TempDir,
    nodes: BTreeMap<NodeId, RaftNode>,
    engines: BTreeMap<NodeId, Arc<StallableEngine>>,
    failures: Arc<Mutex<BTreeMap<NodeId, Failure>>>,
    voters: u64,
    configure: Box<dyn Fn(&mut Config)>,
}

static LOGS: Once = Once::new();

impl Cluster {
    pub async fn new(voters: u64, seed: u64) -> Self {
        Self::with_config(voters, seed, |_| {}).await
    }

    /// Starts a cluster and applies `configure` to each member's configuration.
    pub async fn with_config(
        voters: u64,
        seed: u64,
        configure: impl Fn(&mut Config) + 'static,
    ) -> Self {
        LOGS.call_once(|| {
            let level = std::env::var("TEST_LOG").ok();
            if let Some(level) = level.and_then(|level| level.parse::<tracing::Level>().ok()) {
                tracing_subscriber::fmt().with_max_level(level).with_test_writer().init();
            }
        });
        eprintln!("seed {seed}");
        let mut cluster = Self {
            network: TestNetwork::new(seed),
            dir: tempfile::tempdir().unwrap(),
            nodes: BTreeMap::new(),
            engines: BTreeMap::new(),
            failures: Arc::default(),
            voters,
            configure: Box::new(configure),
        };
        for id in 1..=voters {
            cluster.start(id);
        }
        cluster
    }

    pub fn start(&mut self, id: NodeId) {
        let members = (1..=self.voters).map(|id| (id, TestNetwork::peer(id))).collect();
        let bootstrap =
            if id <= self.voters { Bootstrap::New { members } } else { Bootstrap::Join };
        self.start_as(id, bootstrap);
    }

    pub fn start_as(&mut self, id: NodeId, bootstrap: Bootstrap) {
        self.try_start_as(id, bootstrap).unwrap();
    }

    pub fn try_start_as(
        &mut self,
        id: NodeId,
        bootstrap: Bootstrap,
    ) -> Result<(), tripod_raft::Error> {
        let mut config = Config::new(id, 77, self.dir.path().join(id.to_string()));
        config.wal_segment_bytes = 1 << 20;
        // Generous timeouts, so that a loaded machine does not cause elections.
        config.heartbeat_interval_ms = 100;
        config.election_timeout_ms = 1_000;
        // The strict check identifies started members by their published names, which these members
        // lack.
        config.strict_reconfiguration = false;
        (self.configure)(&mut config);
        let engine = self.engines.entry(id).or_default().clone();
        let failures = self.failures.clone();
        failures.lock().unwrap().remove(&id);
        let node = RaftNode::start(
            config,
            bootstrap,
            engine as Arc<dyn Engine>,
            self.network.transport(id),
            Arc::new(move |failure| {
                eprintln!("member {id} failed: {failure}");
                failures.lock().unwrap().insert(id, failure.clone());
            }),
        )?;
        self.network.attach(id, node.clone());
        self.nodes.insert(id, node);
        Ok(())
    }

    /// Returns why the member has stopped itself since its last start.
    pub fn failure(&self, id: NodeId) -> Option<Failure> {
        self.failures.lock().unwrap().get(&id).cloned()
    }

    pub fn node(&self, id: NodeId) -> RaftNode {
        self.nodes[&id].clone()
    }

    pub fn nodes(&self) -> impl Iterator<Item = (&NodeId, &RaftNode)> {
        self.nodes.iter()
    }

    /// Simulates a process crash. Unsynced engine writes are lost.
    pub async fn kill(&mut self, id: NodeId) {
        self.network.detach(id);
        self.nodes.remove(&id).unwrap().kill().await;
        self.engines[&id].0.crash();
    }

    /// Blocks a member's engine writes, like a hung disk, until [`StallableEngine::resume`].
    pub fn stall_store(&self, id: NodeId) -> Arc<StallableEngine> {
        let engine = self.engines[&id].clone();
        engine.1.store(true, Ordering::SeqCst);
        engine
    }

    /// Stops a member that was removed from the cluster.
    pub async fn remove(&mut self, id: NodeId) {
        self.network.detach(id);
        self.nodes.remove(&id).unwrap().shutdown().await;
    }

    pub async fn restart(&mut self, id: NodeId) {
        self.network.detach(id);
        self.nodes.remove(&id).unwrap().shutdown().await;
        self.start(id);
    }

    /// Copies the log of a stopped member, for [`Cluster::restore_log`].
    pub fn copy_log(&self, id: NodeId) -> TempDir {
        let copy = tempfile::tempdir().unwrap();
        copy_dir(&self.dir.path().join(id.to_string()), copy.path());
        copy
    }

    /// Replaces all data of a stopped member with an older copy of its log.
    pub fn restore_log(&mut self, id: NodeId, copy: &TempDir) {
        self.wipe(id);
        copy_dir(copy.path(), &self.dir.path().join(id.to_string()));
    }

    /// Stages a peer's snapshot for a stopped member, as if its store were corrupt.
    pub async fn repair_store(&mut self, config: &Config) -> Result<(), tripod_raft::Error> {
        let (id, config) = (config.node_id, config.clone());
        let transport = self.network.transport(id);
        let repair = move || tripod_raft::fetch_snapshot(&config, &[].into(), transport);
        tokio::task::spawn_blocking(repair).await.unwrap()?;
        self.engines.remove(&id);
        Ok(())
    }

    /// Deletes all data of a member.
    pub fn wipe(&mut self, id: NodeId) {
        self.engines.remove(&id);
        let _ = std::fs::remove_dir_all(self.dir.path().join(id.to_string()));
    }

    /// Waits until all running members agree on a leader, and returns it.
    pub async fn leader(&self) -> NodeId {
        eventually("all members agree on a leader", || {
            let mut leaders = self.nodes.values().map(RaftNode::leader);
            let first = leaders.next()??;
            (self.nodes.contains_key(&first) && leaders.all(|other| other == Some(first)))
                .then_some(first)
        })
        .await
    }

    pub async fn shutdown(self) {
        for (id, node) in &self.nodes {
            self.network.detach(*id);
            node.shutdown().await;
            assert!(!node.has_failed(), "member {id} failed");
        }
    }
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().flatten() {
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// An in-memory engine whose writes block while its flag is set.
#[derive(Debug, Default)]
pub struct StallableEngine(MemoryEngine, AtomicBool);

impl StallableEngine {
    fn wait(&self) {
        while self.1.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    pub fn resume(&self) {
        self.1.store(false, Ordering::SeqCst);
    }
}

impl Engine for StallableEngine {
    fn write(&self, batch: WriteBatch) -> Result<(), Error> {
        self.wait();
        self.0.write(batch)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.0.get(key)
    }

    fn scan(
        &self,
        range: (Bound<&[u8]>, Bound<&[u8]>),
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, Error> {
        self.0.scan(range, limit)
    }

    fn last_at_or_below(&self, key: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error> {
        self.0.last_at_or_below(key)
    }

    fn sync(&self) -> Result<(), Error> {
        self.0.sync()
    }

    fn size_bytes(&self) -> Result<u64, Error> {
        self.0.size_bytes()
    }

    fn clear(&self) -> Result<(), Error> {
        self.0.clear()
    }

    fn stage_replacement(&self) -> Result<Box<dyn Replacement + '_>, Error> {
        self.wait();
        self.0.stage_replacement()
    }
}

/// Polls `check` until it returns `Some`.
pub async fn eventually<T>(description: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(30);
    loop {
        if let Some(value) = check() {
            return value;
        }
        assert!(tokio::time::Instant::now() < deadline, "timed out waiting for: {description}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

pub fn put(key: &str, value: &str) -> Command {
    Command::Put(Put {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        ..Put::default()
    })
}

/// Reads `key` from the member's local state.
pub fn get(node: &RaftNode, key: &str) -> Option<String> {
    let range = Range { key: Bytes::copy_from_slice(key.as_bytes()), ..Range::default() };
    let response = node.state().read().range(&range).unwrap().unwrap();
    response.kvs.first().map(|kv| String::from_utf8(kv.value.to_vec()).unwrap())
}

/// Parses a numeric environment variable, or returns `default`.
pub fn env_u64(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}
