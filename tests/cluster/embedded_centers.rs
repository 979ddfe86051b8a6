//! Three centers inside one application: members from the rendered files, with TLS, Kubernetes,
//! backups and a custom controller, through a promotion and a failback.

use std::{fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use tokio::time::timeout;
use tripod::{
    Builder, Durability, ErrorKind, ListUpdate, Lost, Put, State, Tripod, Unavailable, Watch,
    deployment::{Cause, Coordinator, DataLoss, Health, LostWrite, Proof, Values},
    orchestrator::{
        Registry,
        controller::{Controller, Key, Now, Plan, Snapshot, Watches},
        k8s_openapi::api::core::v1::ConfigMap,
        resources::config_maps,
    },
};
use tripod_test_support::{
    deployment::{Deployment, center},
    wait::eventually,
};

const TIMEOUT: Duration = Duration::from_secs(120);

/// Writes the name of its member into each ConfigMap that asks for it.
struct Sign(&'static str);

impl Controller for Sign {
    fn name(&self) -> &'static str {
        "sign"
    }

    fn watches(&self) -> Watches {
        Watches::of::<ConfigMap>()
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _: Now) -> Plan {
        let mut plan = Plan::default();
        let sign = |object: &mut ConfigMap| {
            let signer = object.data.as_mut().and_then(|data| data.get_mut("signer"));
            signer.into_iter().filter(|it| it.is_empty()).for_each(|it| it.push_str(self.0));
        };
        plan.push(snapshot.lister::<ConfigMap>().get(key).and_then(|object| object.update(sign)));
        plan
    }
}

/// Checks that the controller runs on `leader`.
async fn check_controller(registry: &Registry, name: &str, leader: &str) -> Result<()> {
    let object = json!({ "metadata": { "name": name }, "data": { "signer": "" } });
    registry.create(config_maps(), "default", object).await?;
    let signer = eventually("a signature", TIMEOUT, || async {
        let signer = registry.get(config_maps(), "default", name).await?["data"]["signer"].take();
        ensure!(signer != "");
        Ok(signer)
    });
    let signer = signer.await?;
    ensure!(signer == leader, "signed by {signer}, not by {leader}");
    Ok(())
}

async fn wait_healthy(coordinator: &Coordinator) -> Result<()> {
    eventually("p1 leads a healthy cluster", TIMEOUT, || async {
        let status = coordinator.status().await;
        ensure!(
            status.health == Health::Healthy && status.leader.as_deref() == Some("p1"),
            "{status:?}"
        );
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handles_and_controllers_survive_promotion_and_failback() -> Result<()> {
    let deployment = Deployment::render(json!({
        "cluster": "shop", "kubernetes": true, "durability": "site",
        "backup": { "target": "backups", "interval": "2s" },
        // Long timeouts, so that a busy machine causes no elections.
        "round-trip-ms": { "within-center": 0.2, "within-site": 1, "between-sites": 200 },
        "centers": [
            center("production", "east", "production", &["p1"]),
            center("recovery", "east", "local-recovery", &["d1"]),
            center("remote", "west", "remote-recovery", &["r1"]),
        ],
    }))?;
    let start = async |name: &'static str| -> Result<Tripod> {
        let builder = Builder::from_config_file(deployment.path(name).join("tripod.yaml"))?;
        Ok(builder.controller(move || Sign(name)).start().await?)
    };
    let coordinator = Coordinator::open(deployment.path(""))?;
    let p1 = start("p1").await?;
    ensure!(p1.state() == State::WaitingForRemoteSite, "{}", p1.state());
    let (d1, r1) = (start("d1").await?, start("r1").await?);
    for member in [&p1, &d1, &r1] {
        member.wait_ready(TIMEOUT).await?;
    }
    wait_healthy(&coordinator).await?;
    deployment.wait_for_healthy_status()?;
    let (client, registry) = (r1.client().clone(), r1.registry().context("no registry")?.clone());
    // Site writes are rejected until each member knows that the remote one has caught up.
    let put = || async { anyhow::Ok(client.put(Put::new("orders/1", "paid")).await?) };
    let written = eventually("a site write", TIMEOUT, put).await?;
    ensure!(written.header().durability == Durability::Site);
    check_controller(&registry, "first", "p1").await?;
    let refusal = coordinator.plan_promotion("west", DataLoss::Refuse).await.err();
    ensure!(refusal.is_some_and(|error| matches!(error.reason(), Cause::HasLeader(_))));
    eventually("a backup", TIMEOUT, || async {
        let files = |name: &str| fs::read_dir(deployment.path(name).join("backups"));
        ensure!(["p1", "d1", "r1"].into_iter().flat_map(files).flatten().count() > 0);
        Ok(())
    })
    .await?;

    // None of these is polled while the member is fenced, and they must not keep it open.
    let (mut watcher, mut lister) =
        (client.watch(Watch::key("quiet")), client.list_watch("orders/"));
    ensure!(matches!(lister.next().await, Some(Ok(ListUpdate::Listing { .. }))));
    let mut changes = registry.watch(config_maps())?;
    let session = client.session(Duration::from_secs(600)).await?;
    let lock = session.lock("lock").await?;
    p1.shutdown().await?;
    d1.shutdown().await?;

    let plan = coordinator.plan_promotion("west", DataLoss::Refuse).await?;
    ensure!(plan.proof() == Ok(Proof::NeverAlone), "{:?}", plan.proof());
    let promoted = plan.run().await?;
    r1.wait_ready(TIMEOUT).await?;
    ensure!((promoted.epoch, &*promoted.leader) == (1, "r1"), "{promoted:?}");
    let error = watcher.next().await.context("no error")?.err().context("an event")?;
    ensure!(
        error.needs_relist() && error.kind() == ErrorKind::WatchInterrupted(Unavailable::Fenced)
    );
    ensure!(matches!(timeout(TIMEOUT, lister.next()).await?, Some(Ok(ListUpdate::Listing { .. }))));
    ensure!(matches!(changes.next().await, Some(Err(status)) if status.code == 410));
    ensure!(lock.lost().await == Lost::Unavailable(Unavailable::Fenced));
    ensure!(client.get("orders/1").await?.is_some());
    client.set("orders/2", "paid").await?;
    check_controller(&registry, "second", "r1").await?;

    let (p1, d1) = (start("p1").await?, start("d1").await?);
    let (client, registry) = (p1.client().clone(), p1.registry().context("no registry")?.clone());
    eventually("p1 is fenced", TIMEOUT, || async {
        ensure!(p1.state() == State::Fenced { epoch: 1 }, "{}", p1.state());
        let error = client.get("orders/1").await.err().context("a fenced member served")?;
        ensure!(error.kind() == ErrorKind::Unavailable(Unavailable::Fenced), "{error}");
        Ok(())
    })
    .await?;
    ensure!(registry.list(config_maps(), "").is_err_and(|status| status.code == 503));
    let (plan, mut lost) = (coordinator.plan_failback(&[]).await?, Vec::new());
    ensure!(plan.rejoining() == ["p1", "d1"]);
    let collect = |write: LostWrite| {
        lost.push(write.key);
        Ok(())
    };
    let summary = plan.lost_writes(Values::Omit, collect).await?;
    ensure!(summary.incomplete.is_empty(), "{summary:?}");
    ensure!(!lost.iter().any(|key| key.starts_with("orders/")), "{lost:?}");
    plan.run().await?;

    p1.wait_ready(TIMEOUT).await?;
    wait_healthy(&coordinator).await?;
    ensure!(client.list("orders/").await?.count() == 2);
    let written = client.put(Put::new("orders/3", "paid")).await?;
    ensure!(written.header().durability == Durability::Site);
    check_controller(&registry, "third", "p1").await?;

    // Without the remote site, the holder of a lock must still be able to let go of it.
    let session = client.session(Duration::from_secs(600)).await?;
    let lock = session.lock("last").await?;
    r1.shutdown().await?;
    lock.unlock().await?;
    session.close().await?;
    for member in [d1, p1] {
        member.shutdown().await?;
    }
    Ok(())
}
