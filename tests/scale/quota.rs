//! The space quota, and compaction concurrent with reads and watches.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tonic::{Code, Status};
use tripod_proto::{
    etcdserverpb as pb,
    etcdserverpb::{RequestOp, TxnRequest, request_op::Request as Operation},
};
use tripod_test_support::{
    cluster::Options,
    target::{Target, put_op, size},
    wait,
};

/// Backend quota of each member.
const QUOTA_BYTES: usize = 4 << 20;
/// Size of each value written to fill the quota.
const VALUE_BYTES: usize = 64 << 10;
/// Error message for writes that exceed the quota.
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";
/// Timeout for an alarm to reach all members.
const ALARM_TIMEOUT: Duration = Duration::from_secs(10);

fn ensure_no_space<T: std::fmt::Debug>(response: Result<T, Status>) -> Result<()> {
    let status = response.err().context("write succeeded")?;
    let matches = status.code() == Code::ResourceExhausted && status.message() == NO_SPACE;
    ensure!(matches, "{status}");
    Ok(())
}

/// Exceeding the quota raises a cluster-wide NOSPACE alarm. All members reject writes but allow
/// reads and deletes, until compaction, defragmentation and disarm.
#[test]
fn full_quota_rejects_writes_until_recovery() -> Result<()> {
    let options = Options::candidate(3)?.flag(format!("--quota-backend-bytes={QUOTA_BYTES}"));
    let target = Target::start(options)?;
    let clients: Vec<_> = (0..3).map(|index| target.client_for(index, ALARM_TIMEOUT)).collect();
    target.run(async {
        let first = &clients[0];
        let mut puts = 0;
        let error = loop {
            match first.put("filling", vec![b'x'; VALUE_BYTES]).await {
                Ok(_) => puts += 1,
                Err(status) => break status,
            }
            ensure!(puts < 4 * QUOTA_BYTES / VALUE_BYTES, "the quota never fills");
        };
        ensure_no_space::<()>(Err(error))?;
        eprintln!("quota of {QUOTA_BYTES} bytes full after {puts} puts of {VALUE_BYTES}");
        for client in &clients {
            wait::eventually("every member rejects writes", ALARM_TIMEOUT, || async {
                ensure_no_space(client.put("small", "v").await)
            })
            .await?;
            // Nested puts count too (etcd 3.6.14: they were overlooked).
            let inner = TxnRequest { success: vec![put_op("n", "v", 0)], ..Default::default() };
            let op = RequestOp { request: Some(Operation::RequestTxn(inner)) };
            let nested = TxnRequest { success: vec![op], ..Default::default() };
            ensure_no_space(client.kv().txn(nested).await)?;
            let grant = pb::LeaseGrantRequest { ttl: 60, id: 0 };
            ensure_no_space(client.lease().lease_grant(grant).await)?;
            ensure!(client.get("filling").await?.kvs.len() == 1, "reads should still work");
            client.delete("nothing").await?;
            let alarms =
                client.maintenance().alarm(pb::AlarmRequest::default()).await?.into_inner();
            ensure!(alarms.alarms.iter().any(|alarm| alarm.alarm == 1), "{alarms:?}");
        }
        ensure!(first.delete("filling").await?.deleted == 1, "deletes should still work");
        let revision = first.revision().await?;
        let compact = pb::CompactionRequest { revision, physical: true };
        first.kv().compact(compact).await?;
        for client in &clients {
            wait::eventually("space is free again", ALARM_TIMEOUT, || async {
                client.maintenance().defragment(pb::DefragmentRequest {}).await?;
                let status = client.status().await?;
                let half = i64::try_from(QUOTA_BYTES / 2)?;
                ensure!(status.db_size_in_use < half, "{} in use", status.db_size_in_use);
                Ok(())
            })
            .await?;
        }
        let alarms = first.maintenance().alarm(pb::AlarmRequest::default()).await?.into_inner();
        for alarm in alarms.alarms {
            let (member_id, alarm) = (alarm.member_id, alarm.alarm);
            let disarm = pb::AlarmRequest { action: 2, member_id, alarm };
            first.maintenance().alarm(disarm).await?;
        }
        for client in &clients {
            wait::eventually("every member accepts writes again", ALARM_TIMEOUT, || async {
                client.put("after", "v").await?;
                Ok(())
            })
            .await?;
        }
        Ok(())
    })?;
    target.finish()
}

/// Source: etcd 3.5.1, where the quota does not apply to v2 keys. The separate v2 limit is specific
/// to Tripod.
#[test]
fn v2_keys_have_separate_quota() -> Result<()> {
    const VALUES: usize = QUOTA_BYTES / VALUE_BYTES;
    let options = Options::candidate(1)?.flag(format!("--quota-backend-bytes={QUOTA_BYTES}"));
    let target = Target::start(options)?;
    let (client, value) = (target.client_for(0, ALARM_TIMEOUT), "x".repeat(VALUE_BYTES));
    target.run(async {
        for _ in 0..VALUES {
            // The last puts are rejected.
            let _ = client.put("filling", value.clone()).await;
        }
        ensure_no_space(client.put("small", "v").await)
    })?;
    let mut http = target.http();
    let mut send = |method, key: usize| {
        http.form(method, &format!("/v2/keys/{key}"), &format!("value={value}"))
    };
    for key in 1..VALUES {
        assert_eq!(send("PUT", key)?.status, 201, "key {key}");
    }
    assert_eq!(send("PUT", VALUES)?.json()?["cause"], NO_SPACE);
    assert_eq!(send("DELETE", 1)?.status, 200);
    assert_eq!(send("PUT", VALUES)?.status, 201);
    target.run(async { ensure_no_space(client.put("small", "v").await) })?;
    target.cluster.close()
}

/// Number of writes in the compaction storm, as (CI, full).
const STORM_WRITES: (usize, usize) = (1_500, 20_000);
/// Number of revisions that each compaction retains.
const RETAINED_REVISIONS: i64 = 20;

/// Compacts after every fifth write. A reader must see each write immediately, and an up-to-date
/// watcher must get each event exactly once, in order.
#[test]
fn compaction_storm_does_not_affect_readers_or_watchers() -> Result<()> {
    let target = Target::single(&[])?;
    let probe = target.start_probe();
    let client = target.client();
    let writes = size(STORM_WRITES.0, STORM_WRITES.1);
    target.run(async {
        let create = pb::WatchCreateRequest { key: "storm".into(), ..Default::default() };
        let request = pb::WatchRequest {
            request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
        };
        let requests = tripod_test_support::client::open_ended(vec![request]);
        let mut stream = client.watch_service().watch(requests).await?.into_inner();
        let created = stream.message().await?.context("created")?;
        ensure!(created.created, "{created:?}");
        let watcher = tokio::spawn(async move {
            let mut next = 0;
            while next < writes {
                let message = stream.message().await?.context("the watch ended")?;
                ensure!(!message.canceled, "after {next}: {message:?}");
                for event in message.events {
                    let value = event.kv.context("event has no key")?.value;
                    ensure!(value == next.to_string(), "got {value:?}, expected {next}");
                    next += 1;
                }
            }
            Ok(())
        });
        let mut compactions = 0;
        for number in 0..writes {
            let response = client.put("storm", number.to_string()).await?;
            let revision = response.header.context("header")?.revision;
            if number % 5 == 4 && revision > RETAINED_REVISIONS + 2 {
                let compact = pb::CompactionRequest {
                    revision: revision - RETAINED_REVISIONS,
                    physical: false,
                };
                client.kv().compact(compact).await?;
                compactions += 1;
                let read = client.get("storm").await?;
                ensure!(read.kvs[0].value == number.to_string(), "{read:?} after {number}");
            }
        }
        tokio::time::timeout(Duration::from_secs(30), watcher)
            .await
            .context("events missing")???;
        eprintln!("{compactions} compactions between {writes} writes");
        Ok(())
    })?;
    target.check_probe(probe, "compaction storm")?;
    target.finish()
}
