//! Lease scalability: many leases, many keys per lease and many renewals.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use tripod_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest,
};
use tripod_test_support::{
    auth,
    client::Client,
    cluster::Options,
    target::{PeakMemory, Target, mib, size, with_stable_leader},
    wait,
};

/// Number of leases that expire together, as (CI, full).
const LEASES: (usize, usize) = (8_000, 100_000);
/// Lease TTL in seconds, as (CI, full). Granting takes longer at full scale.
const TTL_S: (usize, usize) = (8, 60);
/// The server's lease expiry rate, which matches etcd's.
const EXPIRED_PER_S: usize = 1_000;
/// Extra time for the spread of the grants and for a busy machine.
const GRACE: Duration = Duration::from_secs(20);
/// Memory budget per lease and key, on top of `BASE_BYTES_MAX`.
const LEASE_BYTES_MAX: u64 = 4_096;
const BASE_BYTES_MAX: u64 = 256 << 20;
/// Connections and in-flight calls used for granting.
const CONNECTIONS: usize = 4;
const CONCURRENCY: usize = 256;

/// All leases must expire within their TTL plus the rate-limited expiry time, without a leader
/// change. Every second lease has a key, which must be deleted with it.
#[test]
fn mass_lease_expiry_keeps_cluster_stable() -> Result<()> {
    with_stable_leader(run_mass_expiry)
}

fn run_mass_expiry() -> Result<bool> {
    let target = Target::start(Options::candidate(3)?)?;
    let (count, ttl) = (size(LEASES.0, LEASES.1), size(TTL_S.0, TTL_S.1));
    let pids: Vec<u32> =
        target.cluster.members.iter().map(|member| member.pid()).collect::<Result<_>>()?;
    let peaks: Vec<_> = pids.iter().map(|pid| PeakMemory::watch(*pid)).collect();
    let term =
        |target: &Target| target.run(async { Ok(target.client().status().await?.raft_term) });
    let term_before = term(&target)?;
    let probe = target.start_probe();
    let start = Instant::now();
    target.run(async {
        let clients: Vec<Client> = (0..CONNECTIONS).map(|_| target.client()).collect();
        let grants = (0..count).map(|number| {
            let client = clients[number % CONNECTIONS].clone();
            async move {
                let request = LeaseGrantRequest { ttl: i64::try_from(ttl)?, id: 0 };
                let id = client.lease().lease_grant(request).await?.into_inner().id;
                if number % 2 == 0 {
                    let request = tripod_proto::etcdserverpb::PutRequest {
                        key: format!("leased/{number:09}").into(),
                        value: "v".into(),
                        lease: id,
                        ..Default::default()
                    };
                    client.kv().put(request).await?;
                }
                anyhow::Ok(())
            }
        });
        futures::stream::iter(grants).buffer_unordered(CONCURRENCY).try_collect::<Vec<()>>().await
    })?;
    let grant_time = start.elapsed();
    let expiry_time = Duration::from_secs((ttl + count / EXPIRED_PER_S) as u64);
    target.run(wait::eventually("all leases are gone", expiry_time + GRACE, || async {
        let response = target.client().lease().lease_leases(LeaseLeasesRequest {}).await?;
        let remaining = response.into_inner().leases.len();
        ensure!(remaining == 0, "{remaining} left");
        Ok(())
    }))?;
    eprintln!(
        "{count} leases granted in {grant_time:.1?}, gone {:.1?} after the first",
        start.elapsed()
    );
    ensure!(target.count("leased")? == 0, "keys outlived their leases");
    if term(&target)? != term_before {
        return Ok(false);
    }
    target.check_probe(probe, "mass lease expiry")?;
    let bound = BASE_BYTES_MAX + LEASE_BYTES_MAX * count as u64;
    for peak in peaks {
        let peak = peak.bytes();
        eprintln!("a member held at most {} MiB", mib(peak));
        ensure!(peak < bound, "{} MiB, bound {}", mib(peak), mib(bound));
    }
    target.finish()?;
    Ok(true)
}

/// Number of keys attached to one lease. CI also uses the full size.
const ATTACHED_KEYS: usize = 50_000;
/// Number of pipelined renewals, as (CI, full).
const RENEWALS: (usize, usize) = (20_000, 500_000);
/// Maximum memory retained after a flood.
const RETAINED_BYTES_MAX: u64 = 192 << 20;

/// Revokes a lease with 50,000 keys in one revision. Then floods one stream with renewals, each of
/// which must get a response in order.
#[test]
fn handles_large_revoke_and_renewal_flood() -> Result<()> {
    let target = Target::single(&[])?;
    let probe = target.start_probe();
    let client = target.client();
    let grant = LeaseGrantRequest { ttl: 600, id: 77 };
    target.run(async {
        client.lease().lease_grant(grant).await?;
        Ok(())
    })?;
    target.fill("attached", ATTACHED_KEYS, b"value", 77)?;
    ensure!(target.count("attached")? == ATTACHED_KEYS as i64, "not all attached");
    let start = Instant::now();
    let revoke = LeaseRevokeRequest { id: 77 };
    target.run(async {
        client.lease().lease_revoke(revoke).await?;
        Ok(())
    })?;
    eprintln!("lease with {ATTACHED_KEYS} keys revoked in {:.1?}", start.elapsed());
    ensure!(target.count("attached")? == 0, "keys outlived the lease");

    let before = target.resident()?;
    let grant = LeaseGrantRequest { ttl: 600, id: 78 };
    target.run(async {
        client.lease().lease_grant(grant).await?;
        Ok(())
    })?;
    let renewals = size(RENEWALS.0, RENEWALS.1);
    let start = Instant::now();
    target.run(async {
        let requests =
            futures::stream::iter((0..renewals).map(|_| LeaseKeepAliveRequest { id: 78 }));
        let mut responses = client.lease().lease_keep_alive(requests).await?.into_inner();
        for number in 0..renewals {
            let response =
                responses.message().await?.with_context(|| format!("response {number}"))?;
            ensure!(response.id == 78 && response.ttl == 600, "{response:?}");
        }
        Ok(())
    })?;
    let growth = target.resident()?.saturating_sub(before);
    eprintln!("{renewals} renewals in {:.1?}, {} MiB more", start.elapsed(), mib(growth));
    ensure!(growth < RETAINED_BYTES_MAX, "{} MiB retained", mib(growth));
    target.check_probe(probe, "large revoke and renewal flood")?;
    target.finish()
}

#[test]
fn only_administrators_get_leases_beyond_the_memory_limit() -> Result<()> {
    const LEASES_MAX: usize = 16_384;
    let target = Target::single(&["--memory-limit-bytes=268435456", auth::MIN_BCRYPT_COST])?;
    target.run(async {
        let client = target.client();
        auth::enable(&client).await?;
        let root = auth::login(&client, "root", auth::ROOT_PASSWORD).await?;
        let user = auth::login(&client, "user", auth::USER_PASSWORD).await?;
        let grant = async |token: &str| {
            let request = LeaseGrantRequest { ttl: 600, id: 0 };
            client.lease().lease_grant(auth::with_token(token, request)).await
        };
        let (last, before) = (grant(&user).await?.into_inner().id, target.resident()?);
        let grants = futures::stream::iter(1..LEASES_MAX).map(|_| grant(&user));
        grants.buffer_unordered(CONCURRENCY).try_for_each(async |_| Ok(())).await?;
        eprintln!("{} bytes per lease", (target.resident()? - before) / LEASES_MAX as u64);
        let refused = grant(&user).await.err().context("a lease beyond the limit")?;
        ensure!(refused.message().contains("raise --memory-limit-bytes"), "{refused}");
        for id in [grant(&root).await?.into_inner().id, last] {
            client.lease().lease_revoke(auth::with_token(&user, LeaseRevokeRequest { id })).await?;
        }
        Ok(grant(&user).await.map(drop)?)
    })?;
    let metrics = target.http().get("/metrics")?.text();
    ensure!(metrics.contains(r#"tripod_limit_rejections_total{limit="lease_count"} 1"#));
    ensure!(metrics.contains(r#"tripod_limit_used_percent{limit="lease_count"} 100"#));
    target.cluster.close()
}
