//! The three-center walkthrough of examples/shop: Helm, Ingress, load balancer addresses,
//! NetworkPolicy, autoscaling and a volume, on rendered machines that lose their primary site.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use tripod_test_support::{binary::tool_path, namespaces, wait::eventually_blocking};

use super::{
    WALKTHROUGH, centers,
    guide::{Guide, Pod, TIMEOUT},
};

/// `web.minReplicas` in the walkthrough.
const REPLICAS: usize = 3;
/// The first address of each center's pool: two announced by ARP, and one routed.
const ADDRESSES: [&str; 3] = ["10.81.1.200", "10.81.2.200", "10.81.30.1"];
const CURL: &str = "curl -sS --cacert shop.crt --connect-to";
const REDIS_CLI: &str = "kubectl -n shop exec shop-redis-0 -- redis-cli";

#[test]
fn shop_survives_the_loss_of_a_site_and_keeps_its_data() -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    let guide = Guide::new(&["examples/shop/README.md", WALKTHROUGH])?;
    // scripts/setup.sh has run images.sh, which needs the network.
    guide.sh(&format!("ln -s {} images", tool_path("shop-images")?.display()))?;
    let mut up = guide.up("tripod center up").inspect_err(|_| guide.print_logs())?;
    walk_through(&guide).inspect_err(|_| guide.print_logs())?;
    up.stop()
}

fn walk_through(guide: &Guide) -> Result<()> {
    install(guide)?;
    check_policy_across_centers(guide)?;
    check_load_balancer(guide)?;
    lose_site(guide)?;
    fail_back(guide)
}

/// Runs a command of the walkthrough until its output contains `expected`.
fn wait_for_output(guide: &Guide, prefix: &str, expected: &str) -> Result<()> {
    let command = guide.find(prefix)?;
    eventually_blocking(command, TIMEOUT, || {
        let output = guide.sh(command)?;
        ensure!(output.contains(expected), "{output}");
        Ok(())
    })
}

/// Waits until the web pods are ready, in the centers with these initials.
fn web_pods(guide: &Guide, center: &str, initials: &str) -> Result<Vec<Pod>> {
    eventually_blocking("the web pods are ready", TIMEOUT, || {
        let pods = guide.pods_matching(center, "-n shop -l app.kubernetes.io/component=web")?;
        ensure!(pods.len() >= REPLICAS && centers(&pods) == initials, "{pods:?}");
        Ok(pods)
    })
}

/// Checks that repeating a `curl` command reaches all of `pods` without a failure.
fn check_responders(guide: &Guide, curl: &str, pods: &[Pod]) -> Result<()> {
    let script = format!("for i in $(seq 20); do {curl} --fail -m 5 --head || exit 1; done");
    eventually_blocking("all web pods answer", TIMEOUT, || {
        let output = guide.sh(&script)?.to_lowercase();
        let names: BTreeSet<_> =
            output.lines().filter_map(|it| it.strip_prefix("x-pod: ")).collect();
        ensure!(pods.iter().all(|pod| names.contains(&*pod.name)), "{curl}: {names:?}");
        Ok(())
    })
}

/// Waits until the pods have metrics, from which the autoscaler computes a replica count.
fn check_autoscaler(guide: &Guide, center: &str, pods: &[Pod]) -> Result<()> {
    let kubectl = format!("kubectl --context {center} -n shop");
    eventually_blocking("the autoscaler has metrics", TIMEOUT, || {
        let usage = guide.sh(&format!("{kubectl} top pods"))?;
        ensure!(pods.iter().all(|pod| usage.contains(&pod.name)), "{usage}");
        guide.sh(&format!("{kubectl} wait hpa/shop-web --for=condition=ScalingActive --timeout=5s"))
    })
    .map(drop)
}

fn install(guide: &Guide) -> Result<()> {
    // Site durability is available once the remote members have caught up.
    eventually_blocking("a site-durable write", TIMEOUT, || guide.sh("tripod ctl put probe 1"))?;
    guide.run("helm upgrade --install")?;
    guide.run("kubectl -n shop get secret")?;
    let pods = web_pods(guide, "production", "dpr")?;
    wait_for_output(guide, &format!("{CURL} ::10.81.1.1:"), "Welcome to the shop")?;
    for center in 1..=3 {
        let curl = format!("{CURL} ::10.81.{center}.2: https://shop.example.com/");
        check_responders(guide, &curl, &pods)?;
    }
    wait_for_output(guide, &format!("{REDIS_CLI} set"), "OK")?;
    eventually_blocking("the web pods of all centers reach Redis", TIMEOUT, || {
        let registered = guide.sh(&format!("{REDIS_CLI} smembers web-pods"))?;
        ensure!(pods.iter().all(|pod| registered.contains(&pod.name)), "{registered}");
        Ok(())
    })?;
    check_autoscaler(guide, "production", &pods)
}

/// A pod at the other site reaches the web tier, but not Redis.
fn check_policy_across_centers(guide: &Guide) -> Result<()> {
    guide.sh(
        r#"kubectl run stranger --image=redis:7.0 --overrides='{"spec": {"nodeName": "r2"}}' \
           --command -- sleep 3600"#,
    )?;
    let exec = |script| guide.sh(&format!("kubectl exec stranger -- sh -c '{script}'"));
    eventually_blocking("the stranger reaches the web tier", TIMEOUT, || {
        exec("timeout 10 wget -qO- shop-web.shop && nslookup shop-redis.shop.svc.cluster.local")
    })?;
    let output = exec("timeout 3 redis-cli -h shop-redis.shop ping; echo tried")?;
    ensure!(output == "tried\n", "the stranger reached Redis: {output}");
    Ok(())
}

/// The address of each center leads to the pods of all centers.
fn check_load_balancer(guide: &Guide) -> Result<()> {
    guide.run("kubectl -n shop expose")?;
    wait_for_output(guide, "kubectl -n shop get service", &ADDRESSES.join(","))?;
    let pods = web_pods(guide, "production", "dpr")?;
    ADDRESSES.iter().try_for_each(|ip| check_responders(guide, &format!("curl -sS {ip}"), &pods))
}

fn lose_site(guide: &Guide) -> Result<()> {
    eventually_blocking("a healthy cluster", TIMEOUT, || guide.sh("tripod center status"))?;
    guide.run("tripod center fail")?;
    let pods = web_pods(guide, "remote", "r")?;
    check_responders(guide, guide.find(&format!("{CURL} ::10.81.3.1:"))?, &pods)?;
    check_responders(guide, &format!("curl -sS {}", ADDRESSES[2]), &pods)?;
    wait_for_output(guide, "kubectl --context remote -n shop describe", "node affinity")?;
    let redis = "kubectl --context remote -n shop get pod shop-redis-0";
    let state = guide.sh(&format!("{redis} -o jsonpath={{.status.phase}}{{.spec.nodeName}}"))?;
    ensure!(state == "Pending", "Redis was scheduled without its data: {state}");
    check_autoscaler(guide, "remote", &pods)
}

fn fail_back(guide: &Guide) -> Result<()> {
    guide.run("tripod center heal")?;
    eventually_blocking("the primary site is fenced", TIMEOUT, || {
        let status = guide.sh("tripod center status --json || true")?;
        ensure!(status.matches(r#""state": "fenced""#).count() == 4, "{status}");
        Ok(())
    })?;
    guide.run("tripod center failback")?;
    wait_for_output(guide, &format!("{REDIS_CLI} get"), "teapot")?;
    check_responders(guide, &format!("curl -sS {}", ADDRESSES[0]), &[])?;
    wait_for_output(guide, &format!("{CURL} ::10.81.1.1:"), "Welcome to the shop")
}
