//! The commands of `docs/runbooks/quotas.md`, on three members with authentication.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tripod_test_support::{
    auth,
    binary::tripod,
    cluster::{Cluster, Options, START_TIMEOUT},
    runbook::Runbook,
    wait,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenant_is_limited_and_others_are_not() -> Result<()> {
    let options = Options::candidate(3)?.flag("--quota-backend-bytes=8388608");
    let mut cluster = Cluster::start(options).await?;
    let dir = tempfile::tempdir()?;
    let mut book = Runbook::open("quotas", tripod(), dir.path())?;
    book.set("ETCDCTL_ENDPOINTS", cluster.endpoints());
    book.sh("tripod ctl user add root:root && tripod ctl user grant-role root root &&
        tripod ctl user add alice:alice && tripod ctl role add a &&
        tripod ctl role grant-permission a --prefix readwrite /team-a/ &&
        tripod ctl user grant-role alice a && tripod ctl auth enable")?;
    book.set("ETCDCTL_USER", "root:root");
    let fails = |book: &Runbook, script: &str, message: &str| {
        book.sh(&format!("! {script} 2>error && grep -F '{message}' error || ! cat error"))
            .map(drop)
    };
    book.run("tripod ctl quota set prefix")?;
    book.sh("tripod ctl quota set prefix /team-b/ --max-keys 1000")?;
    book.sh("head -c 400000 /dev/zero | tr '\\0' x >value")?;
    let alice = "ETCDCTL_USER=alice:alice tripod ctl";
    book.sh(&format!("{alice} put /team-a/logs/1 <value && {alice} put /team-a/logs/1 <value"))?;
    let put = format!("{alice} put /team-a/logs/1 <value");
    fails(&book, &put, r#"prefix "/team-a/" is limited to 1048576 bytes"#)?;
    fails(&book, &format!("{alice} quota delete prefix /team-a/"), "permission denied")?;
    fails(&book, "tripod ctl quota set prefix /team --max-keys 1", "overlaps")?;
    fails(&book, "tripod ctl quota delete prefix /team-a", "no such quota")?;
    let visible = book.sh(&format!("{alice} quota list"))?;
    ensure!(visible.contains(" 800540 ") && !visible.contains("team-b"), "{visible}");

    // A misspelled limit does not remove the quota, and a lock is refused like any other write.
    book.sh("tripod ctl quota set prefix /locks/ --max-bytes 1")?;
    let root = auth::login(&cluster.members[0].client(), "root", "root").await?;
    let post = |path: &str, body: &str| {
        let url = cluster.members[0].client_url();
        book.sh(&format!("curl -si -H 'Authorization: {root}' {url}/v3/{path} -d '{body}'"))
    };
    let typo = post("maintenance/quota/set", r#"{"quota":{"prefix":"L2xvY2tzLw==","maxByte":9}}"#)?;
    ensure!(typo.contains(" 400 ") && typo.contains("maxByte"), "{typo}");
    let lock = post("lock/lock", r#"{"name":"L2xvY2tzL2E="}"#)?;
    ensure!(lock.contains(" 429 ") && lock.contains("quota exceeded"), "{lock}");
    book.sh("tripod ctl quota delete prefix /locks/")?;

    // Usage survives a restart, and the limits a restore.
    let listed = book.run("tripod ctl quota list")?;
    cluster.members.iter_mut().try_for_each(|member| member.kill())?;
    cluster.start_stopped().await?;
    ensure!(book.run("tripod ctl quota list")? == listed);
    let metrics = book.sh(&format!("curl -sf {}/metrics", cluster.members[0].client_url()))?;
    ensure!(metrics.contains(r#"tripod_quota_used{prefix="/team-a/",resource="bytes"} 800540"#));
    let first = format!("ETCDCTL_ENDPOINTS={}", cluster.members[0].client_url());
    book.sh(&format!("{first} tripod ctl snapshot save backup.db"))?;
    book.sh("tripod snapshot restore backup.db --data-dir restored --bump-revision 0")?;
    let restored = tripod::Tripod::builder().data_dir(dir.path().join("restored")).start().await?;
    ensure!(restored.client().quotas().await?[0].used_bytes == 800_540);
    restored.shutdown().await?;

    book.run("tripod ctl del")?;
    fails(&book, &put, "quota exceeded")?;
    book.sh(&format!("{}; {}", book.find("revision=")?, book.find("tripod ctl compaction")?))?;
    book.sh(&put)?;

    // A prefix without a byte limit fills the store only up to the reserve.
    book.sh("for i in $(seq 21); do tripod ctl put /team-b/$i <value || break; done")?;
    fails(&book, "tripod ctl put /team-b/1 <value", "reserved for writers without a quota")?;
    book.sh("tripod ctl put /other <value && test -z \"$(tripod ctl alarm list)\"")?;
    // Alice may write only below a quota, so her lease grants are refused in the reserve. Root's are not.
    book.sh("tripod ctl put /other <value && head -c 100000 value | tripod ctl put /other")?;
    fails(&book, &format!("{alice} lease grant 60"), "reserved for writers without a quota")?;
    book.sh("tripod ctl lease grant 600")?;
    book.sh("tripod ctl quota delete prefix /team-b/ && tripod ctl del --prefix /team-b/")?;
    book.sh(&format!("{}; tripod ctl compaction --physical $revision", book.find("revision=")?))?;
    // The leader decides, and `--physical` waits only for the member that was asked.
    wait::eventually("free space", START_TIMEOUT, || async {
        book.sh(&format!("{alice} put /team-a/k v"))
    })
    .await?;

    book.run("tripod ctl quota set user")?;
    let client = cluster.members[1].client();
    let (token, root) = (
        auth::login(&client, "alice", "alice").await?,
        auth::login(&client, "root", "root").await?,
    );
    let started = Instant::now();
    let flood = (0..200).map(|_| auth::put(&client, &token, "/team-a/k"));
    let results = futures::future::join_all(flood).await;
    let rejected: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    let admitted = 200 - rejected.len() as u64;
    ensure!((5..=10 + 5 * started.elapsed().as_secs()).contains(&admitted), "{admitted}");
    ensure!(rejected.iter().all(|it| it.message().contains("limited to 5 per")), "{rejected:?}");
    futures::future::try_join_all((0..200).map(|_| auth::put(&client, &root, "/other"))).await?;
    let (url, labels) =
        (cluster.members[1].client_url(), r#"{user="alice",resource="requests_per_second"}"#);
    let metrics = format!("curl -sf {url}/metrics | grep 'tripod_quota_");
    let scripts = [
        format!("{metrics}limit{labels} 5$'"),
        format!("{metrics}used{labels} [1-9]'"),
        format!(
            "ETCDCTL_ENDPOINTS={url} tripod ctl quota list | grep -E 'second[ |]+[1-9][0-9]*[ |]+5'"
        ),
    ];
    // The usage covers one second, so the requests must go on while it is read.
    let (busy, busy_token) = (cluster.members[1].client(), token.clone());
    let requests = tokio::spawn(async move {
        loop {
            let _ = auth::put(&busy, &busy_token, "/team-a/k").await;
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    });
    for script in scripts {
        wait::eventually("the user's usage", START_TIMEOUT, || async { book.sh(&script) }).await?;
    }
    requests.abort();
    book.sh("tripod ctl quota set user root --max-requests-per-second 1")?;
    book.sh("tripod ctl quota delete user root")?;
    book.run("tripod ctl quota delete prefix")?;
    book.run("tripod ctl quota delete user")?;
    // A member answers a write once it has applied it, and so the deletion.
    auth::put(&client, &root, "/other").await?;
    futures::future::try_join_all((0..200).map(|_| auth::put(&client, &token, "/team-a/k")))
        .await?;
    cluster.close()
}
