use anyhow::{Context as _, Result, ensure};
use tripod_storage::{
    command::{Command, Put},
    v2 as tree,
};

use super::*;
use crate::server::Member;

fn hash(hash: u32, revision: Revision, compact_revision: Revision) -> KvHash {
    KvHash { hash, revision, compact_revision }
}

#[test]
fn flags_minority_but_not_slow_members() {
    let local = hash(1, 10, 5);
    type Case<'a> = (&'a str, &'a [(NodeId, KvHash)], &'a [NodeId]);
    let cases: [Case; 7] = [
        ("all equal", &[(2, hash(1, 10, 5)), (3, hash(1, 10, 5))], &[]),
        ("one differs", &[(2, hash(1, 10, 5)), (3, hash(9, 10, 5))], &[3]),
        ("the leader differs", &[(2, hash(9, 10, 5)), (3, hash(9, 10, 5))], &[1]),
        ("two differ among themselves", &[(2, hash(8, 10, 5)), (3, hash(9, 10, 5))], &[2, 3]),
        ("tie: the leader wins", &[(2, hash(9, 10, 5))], &[2]),
        ("another revision", &[(2, hash(9, 11, 5))], &[]),
        ("another compaction", &[(2, hash(9, 10, 4))], &[]),
    ];
    for (name, peers, want) in cases {
        let peers = peers.iter().copied().collect();
        assert_eq!(mismatched_members(1, local, &peers), want, "{name}");
    }
}

/// Starts three in-process members with data directories under `dir`.
async fn cluster(dir: &std::path::Path, configure: impl Fn(&mut Config)) -> Result<Vec<Member>> {
    let configs = configs(dir, configure)?;
    let starts = configs.into_iter().map(Member::start);
    Ok(futures::future::try_join_all(starts).await?)
}

fn configs(dir: &std::path::Path, configure: impl Fn(&mut Config)) -> Result<Vec<Config>> {
    let ports: Vec<std::net::TcpListener> =
        (0..3).map(|_| std::net::TcpListener::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
    let urls: Vec<String> = ports
        .iter()
        .map(|port| Ok(format!("http://{}", port.local_addr()?)))
        .collect::<std::io::Result<_>>()?;
    let named: Vec<String> =
        urls.iter().enumerate().map(|(index, url)| format!("m{index}={url}")).collect();
    let config = |(index, url): (usize, &String)| {
        let mut config = Config {
            name: format!("m{index}"),
            data_dir: dir.join(format!("m{index}")),
            listen_client_urls: crate::config::Urls::default(),
            listen_peer_urls: url.parse()?,
            initial_advertise_peer_urls: url.parse()?,
            initial_cluster: named.join(",").parse()?,
            ..Config::default()
        };
        configure(&mut config);
        config.complete();
        Ok(config)
    };
    urls.iter().enumerate().map(config).collect()
}

/// Corrupts a value on one member, bypassing Raft.
fn corrupt(member: &Member) -> Result<()> {
    write(member, "flipped")
}

/// Writes a value directly to a member's state, bypassing Raft.
fn write(member: &Member, value: &'static str) -> Result<()> {
    let mut state = member.client().node().state().write();
    let last_applied = state.last_applied().cloned().context("no entry has been applied")?;
    let put = Put { key: "k".into(), value: value.into(), ..Put::default() };
    state.apply(last_applied, vec![Command::Put(put)])?;
    Ok(())
}

async fn leader(members: &[Member]) -> Result<usize> {
    for _ in 0..500 {
        if let Some(index) = members.iter().position(|member| member.client().node().is_leader()) {
            return Ok(index);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    anyhow::bail!("no leader")
}

async fn wait_for_alarms(members: &[Member]) -> Result<Vec<(u64, AlarmKind)>> {
    for _ in 0..1000 {
        let (_, alarms) = members[0].client().alarms(None).unwrap();
        if !alarms.is_empty() {
            return Ok(alarms);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    anyhow::bail!("no alarm")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_value_raises_alarm_and_blocks_writes() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let members =
        cluster(dir.path(), |config| config.corrupt_check_time = Duration::from_millis(300))
            .await?;
    members[0].client().set("k", "v").await?;
    let leader = leader(&members).await?;
    let victim = (leader + 1) % 3;
    corrupt(&members[victim])?;
    // Bring the others up to the corrupt member's revision.
    members[leader].client().set("k", "w").await?;
    let alarms = wait_for_alarms(&members).await?;
    assert_eq!(alarms, [(members[victim].client().identity().member_id, AlarmKind::Corrupt)]);
    let rejected = members[leader].client().set("k", "x").await;
    assert_eq!(rejected.map_err(|e| e.to_string()), Err("etcdserver: corrupt cluster".to_owned()));
    assert!(members[leader].client().get("k").await?.is_some(), "reads still work");
    for member in members {
        member.shutdown().await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn differing_v2_keys_raise_the_alarm() -> Result<()> {
    assert_eq!(Config::default().corrupt_check_time, Duration::from_secs(3600));
    let dir = tempfile::tempdir()?;
    let members =
        cluster(dir.path(), |config| config.corrupt_check_time = Duration::from_millis(300))
            .await?;
    let victim = (leader(&members).await? + 1) % 3;
    for (index, member) in members.iter().enumerate() {
        member.client().get("k").await?;
        let mut state = member.client().node().state().write();
        let last_applied = state.last_applied().cloned().context("no entry has been applied")?;
        let op =
            tree::Op::Set { dir: false, value: if index == victim { "a" } else { "b" }.into() };
        let write =
            tree::Write { key: "/k".into(), op, expires_ns: None, refresh: false, now_ns: 0 };
        state.apply(last_applied, vec![Command::V2(Box::new(tree::Change::Write(write)))])?;
    }
    let id = members[victim].client().identity().member_id;
    assert_eq!(wait_for_alarms(&members).await?, [(id, AlarmKind::Corrupt)]);
    futures::future::join_all(members.into_iter().map(Member::shutdown)).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consistent_members_pass_checks_under_load() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let configure = |config: &mut Config| {
        config.corrupt_check_time = Duration::from_millis(50);
        config.compact_hash_check = true;
        config.compact_hash_check_time = Duration::from_millis(50);
        config.initial_corrupt_check = true;
    };
    let members = cluster(dir.path(), configure).await?;
    for index in 0..300 {
        let client = members[index % 3].client();
        let revision = client.set(format!("k{}", index % 7), format!("{index}")).await?;
        if index % 50 == 49 {
            client.compact(revision - 5, false).await?;
        }
    }
    let (_, alarms) = members[0].client().alarms(None).unwrap();
    assert_eq!(alarms, []);
    for member in members {
        member.shutdown().await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inconsistent_member_fails_to_start() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let configs = configs(dir.path(), |config| config.initial_corrupt_check = true)?;
    let starts = configs.clone().into_iter();
    let starts = starts.map(Member::start);
    let mut members = futures::future::try_join_all(starts).await?;
    members[0].client().set("k", "v").await?;
    // Keep all members at the same revision, so that their hashes stay comparable.
    write(&members[0], "right")?;
    write(&members[1], "right")?;
    corrupt(&members[2])?;
    // Flush the corrupt value to the engine.
    members[2].client().defragment().await?;
    members.pop().context("cluster has no members")?.shutdown().await;
    let restarted = Member::start(configs[2].clone()).await;
    let error = restarted.map(drop).expect_err("data is inconsistent");
    ensure!(error.to_string().contains("found data inconsistency with peers"), "{error}");
    for member in members {
        member.shutdown().await;
    }
    Ok(())
}
