//! The walkthrough of docs/three-center.md, with real containers: an application runs in three
//! centers and survives the loss of a center, and then of the primary site.

mod guide;
mod shop;

use std::{
    collections::BTreeSet,
    fs,
    net::{TcpStream, UdpSocket},
    path::Path,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use guide::{Guide, Pod, TIMEOUT, running_containers};
use serde_json::Value;
use tripod_test_support::{latency, namespaces, wait::eventually_blocking};

const WALKTHROUGH: &str = "docs/three-center.md";
/// Replicas in shop.yaml.
const REPLICAS: usize = 6;
/// The underlay's 1,500 bytes, less the VXLAN headers.
const POD_MTU: usize = 1_450;
/// Size of the IPv4 and ICMP headers.
const PING_HEADER_BYTES: usize = 28;
/// Pause between the background client's writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(250);

#[test]
fn application_survives_the_loss_of_a_center_and_of_a_site() -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    let guide = Guide::new(&[WALKTHROUGH])?;
    guide.run("tripod center plan")?;
    guide.run("tripod center plan examples/three-center/city.yaml --html")?;
    guide.run("examples/three-center/busybox-image.sh")?;
    let up = guide.up("tripod center up examples/three-center/city-kubernetes.yaml");
    let mut up = up.inspect_err(|_| guide.print_logs())?;
    walk_through(&guide).inspect_err(|_| guide.print_logs())?;
    let pid = running_containers()?.into_values().next().context("no container is running")?;
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
    pause_everything(&guide, &pid)?;
    up.stop()?;
    check_cleanup(&guide, &groups)
}

fn walk_through(guide: &Guide) -> Result<()> {
    check_overlay_ignores_outsiders(guide)?;
    let pods = deploy(guide)?;
    check_pod_network(guide, &pods)?;
    check_service_from_everywhere(guide, &pods)?;
    drill(guide)?;
    with_writer(guide, |wait_for_write| {
        wait_for_write()?;
        lose_site(guide)?;
        wait_for_write()?;
        return_and_fail_back(guide)?;
        wait_for_write()
    })
}

/// Returns the first letters of the nodes of `pods`, which identify their centers.
fn centers(pods: &[Pod]) -> String {
    BTreeSet::from_iter(pods.iter().filter_map(|pod| pod.node.chars().next())).into_iter().collect()
}

/// Waits until exactly the desired pods exist and are ready, as seen through `center`.
fn wait_for_pods(guide: &Guide, center: &str) -> Result<Vec<Pod>> {
    eventually_blocking("all replicas are ready", TIMEOUT, || {
        let pods = guide.pods(center)?;
        ensure!(pods.len() == REPLICAS, "{pods:?}");
        Ok(pods)
    })
}

fn deploy(guide: &Guide) -> Result<Vec<Pod>> {
    // Site durability is available once the remote members have caught up.
    eventually_blocking("kubectl apply", TIMEOUT, || guide.run("kubectl apply"))?;
    let pods = wait_for_pods(guide, "production")?;
    for command in ["tripod ctl put", "kubectl rollout status", "kubectl get pods"] {
        guide.run(command)?;
    }
    ensure!(centers(&pods) == "dpr", "pods are not in all centers: {pods:?}");
    Ok(pods)
}

/// Sends a VXLAN packet from the host, which is not a node. Its frame has an unknown protocol, so the
/// device counts it as dropped, unlike the probes that the nodes send each other all the time.
fn check_overlay_ignores_outsiders(guide: &Guide) -> Result<()> {
    let received = || -> Result<Value> {
        let links = guide.sh("ip -n tripod-city-p1 -json -stats link show tripod-vxlan up")?;
        Ok(serde_json::from_str::<Value>(&links)?[0]["stats64"]["rx"]["dropped"].clone())
    };
    let before = eventually_blocking("the VXLAN device", TIMEOUT, received)?;
    let send = || -> Result<Value> {
        let packet = [&[0x08, 0, 0, 0, 0x00, 0x74, 0x73, 0][..], &[0x88; 64]].concat();
        UdpSocket::bind("0.0.0.0:0")?.send_to(&packet, "10.81.1.1:4789")?;
        // The link keeps packets in order, so the datagram has arrived once this is answered.
        TcpStream::connect("10.81.1.1:2379")?;
        received()
    };
    ensure!(send()? == before, "the overlay accepted a packet from outside the cluster");
    // The agent restores the filter at every resync.
    eventually_blocking("the packet is accepted without the filter", TIMEOUT, || {
        guide.sh("ip netns exec tripod-city-p1 nft flush chain ip tripod overlay_in")?;
        ensure!(send()? != before, "it was not counted");
        Ok(())
    })
}

/// Every pod reaches every other with its own address, and with full-sized packets that no node has
/// to fragment. Only the nodes of other centers are reached through the overlay.
fn check_pod_network(guide: &Guide, pods: &[Pod]) -> Result<()> {
    let addresses = pods.iter().map(|pod| pod.ip.as_str()).collect::<Vec<_>>().join(" ");
    let script = format!(
        "set -e; cat /sys/class/net/eth0/mtu; for ip in {addresses}; do \
         ping -c 1 -W 5 -s {} $ip > /dev/null; timeout 10 wget -qO- $ip:8080; done",
        POD_MTU - PING_HEADER_BYTES
    );
    for Pod { name, node, ip } in pods {
        let output = eventually_blocking("a pod reaches all pods", TIMEOUT, || {
            guide.sh(&format!("kubectl exec {name} -- sh -c '{script}'"))
        })?;
        let responses =
            pods.iter().map(|to| format!("pod={} node={} caller={ip}\n", to.name, to.node));
        ensure!(
            output == format!("{POD_MTU}\n{}", String::from_iter(responses)),
            "{name}: {output}"
        );
        let nstat =
            format!("ip netns exec tripod-city-{node} nstat --ignore --noupdate IpFragCreates");
        let counters = guide.sh(&nstat)?;
        ensure!(!counters.contains("IpFragCreates"), "{node} fragmented packets: {counters}");
    }
    let routes = guide.sh("ip -n tripod-city-p1 route show root 10.244.0.0/16")?;
    let count = |part: &str| routes.matches(part).count();
    ensure!(count("via 10.81.1.2 dev wan") == 1 && count("dev tripod-vxlan") == 5, "{routes}");
    Ok(())
}

/// The Service reaches the pods of all centers from a pod, from a node and from outside.
fn check_service_from_everywhere(guide: &Guide, pods: &[Pod]) -> Result<()> {
    check_service(guide, guide.find("curl -s 10.81.1.1:30080")?, pods)?;
    // The load balancer addresses of a center in mode l2 and of one in mode l3.
    check_service(guide, guide.find("curl -s 10.81.2.200")?, pods)?;
    check_service(guide, "curl -s 10.81.30.1", pods)?;
    let ip = guide.sh("kubectl get service shop -o jsonpath={.spec.clusterIP}")?;
    check_service(guide, &format!("ip netns exec tripod-city-r1 curl -s {ip}"), pods)?;
    let calls = "for i in $(seq 30); do timeout 10 wget -qO- shop || exit 1; done";
    check_responders(pods, || {
        guide.sh(&format!("kubectl exec {} -- sh -c '{calls}'", pods[0].name))
    })
}

/// Checks that repeating the command `call` reaches all of `pods`, and only them.
fn check_service(guide: &Guide, call: &str, pods: &[Pod]) -> Result<()> {
    check_responders(pods, || {
        guide.sh(&format!("for i in $(seq 30); do timeout 5 {call} || exit 1; done"))
    })
}

/// Waits for a series of calls that all succeed and that all of `pods` take part in answering.
fn check_responders(pods: &[Pod], calls: impl Fn() -> Result<String>) -> Result<()> {
    let expected: BTreeSet<String> = pods.iter().map(|pod| format!("pod={}", pod.name)).collect();
    eventually_blocking("all pods answer for the Service", TIMEOUT, || {
        let output = calls()?;
        let responders =
            output.lines().filter_map(|line| line.split(' ').next()).map(str::to_owned);
        ensure!(responders.collect::<BTreeSet<_>>() == expected, "{output}");
        Ok(())
    })
}

fn drill(guide: &Guide) -> Result<()> {
    // A drill counts a member as down unless it responds and has a leader.
    eventually_blocking("every member has a leader", TIMEOUT, || {
        let status: Value =
            serde_json::from_str(&guide.sh("tripod center status --json || true")?)?;
        let has_leader = |member: &Value| {
            matches!(member["state"].as_str(), Some("leader" | "follower" | "learner"))
        };
        let members = status["members"].as_array().context("no members")?;
        ensure!(members.iter().all(has_leader), "{status:#}");
        Ok(())
    })?;
    let table = guide.run("tripod center drill production")?;
    for row in ["store RTO", "store RPO", "application RTO (default/shop)", "application RPO"] {
        ensure!(table.contains(row), "{table}");
    }
    let report = eventually_blocking("the drill's report", TIMEOUT, || {
        guide.sh("tripod ctl get --prefix tripod/drills/ --print-value-only")
    })?;
    let report: Value = serde_json::from_str(&report)?;
    let (application, service) = (&report["application"], &report["application"]["services"][0]);
    ensure!(
        report["lost"] == 0 && application["lost"] == 0 && application["written"] != 0,
        "{report}"
    );
    // Calls to the production center's pods fail until they are removed from the Service.
    let (calls, failed) = (service["calls"].as_u64(), service["failed"].as_u64());
    ensure!(Some(0) < failed && failed < calls, "{report}");
    ensure!(application["podsLost"] != 0, "{report}");
    Ok(())
}

/// Pauses both sites, which must reach the container with this PID.
fn pause_everything(guide: &Guide, pid: &str) -> Result<()> {
    guide.sh("for site in shanghai beijing; do tripod center fail $site --fault pause; done")?;
    eventually_blocking("the container is paused", TIMEOUT, || {
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        ensure!(status.contains("T (stopped)"), "{status}");
        Ok(())
    })
}

/// Checks that nothing is left of the nodes. `groups` is a container's `/proc/PID/cgroup`.
fn check_cleanup(guide: &Guide, groups: &str) -> Result<()> {
    let names = guide.sh("cat /proc/[0-9]*/comm 2> /dev/null; ip netns")?;
    let is_left = |name: &str| {
        ["httpd", "pause", "containerd", "tripod"].iter().any(|part| name.contains(part))
    };
    ensure!(!names.lines().any(is_left), "processes or namespaces are left: {names}");
    for line in groups.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (controller, path) = fields.next().zip(fields.next()).context("invalid cgroup line")?;
        let group = format!("/sys/fs/cgroup/{controller}{path}");
        ensure!(!path.contains("k8s.io") || !Path::new(&group).exists(), "{group} is left");
    }
    Ok(())
}

/// Runs `steps` while a client writes through the remote center, then checks that every
/// acknowledged write exists. `steps` gets a function that waits for one more acknowledgment.
fn with_writer(
    guide: &Guide,
    steps: impl FnOnce(&dyn Fn() -> Result<()>) -> Result<()>,
) -> Result<()> {
    let (is_done, count) = (AtomicBool::new(false), AtomicU64::new(0));
    let write = || {
        // Bounded, in case `steps` panics.
        let deadline = Instant::now() + 4 * TIMEOUT;
        while !is_done.load(Ordering::Relaxed) && Instant::now() < deadline {
            let number = count.load(Ordering::Relaxed);
            let put = format!(
                "ETCDCTL_ENDPOINTS=https://10.81.3.1:2379 tripod ctl put orders/{number:06} paid"
            );
            count.fetch_add(u64::from(guide.sh(&put).is_ok()), Ordering::Relaxed);
            std::thread::sleep(WRITE_INTERVAL);
        }
    };
    let wait_for_write = || {
        let before = count.load(Ordering::Relaxed);
        eventually_blocking("a write", TIMEOUT, || {
            ensure!(count.load(Ordering::Relaxed) > before, "no write was acknowledged");
            Ok(())
        })
    };
    std::thread::scope(|scope| {
        scope.spawn(write);
        let result = steps(&wait_for_write);
        is_done.store(true, Ordering::Relaxed);
        result
    })?;
    let keys = eventually_blocking("a read", TIMEOUT, || {
        guide.sh(
            "ETCDCTL_ENDPOINTS=https://10.81.1.1:2379 tripod ctl get --prefix orders/ --keys-only",
        )
    })?;
    let lost =
        (0..count.into_inner()).find(|number| !keys.contains(&format!("orders/{number:06}")));
    ensure!(lost.is_none(), "acknowledged write {lost:?} was lost");
    Ok(())
}

/// Partitions the primary site, which keeps its quorum and its containers. One of its machines also
/// loses power, so that its agent later boots next to a fenced member.
fn lose_site(guide: &Guide) -> Result<()> {
    let before = wait_for_pods(guide, "remote")?;
    let containers = running_containers()?;
    eventually_blocking("a healthy cluster", TIMEOUT, || guide.sh("tripod center status"))?;
    let started = Instant::now();
    guide.run("tripod center fail shanghai")?;
    // Cut the operator off too, as a real partition would.
    guide.sh("for net in 1 2; do ip rule add to 10.81.$net.0/24 unreachable; done")?;
    let rebooted =
        before.iter().find(|pod| pod.node.starts_with('d')).context("no pod in recovery")?;
    guide.sh(&format!("tripod center fail {} --fault kill", rebooted.node))?;
    eventually_blocking("the power cut stops the container", TIMEOUT, || {
        ensure!(!running_containers()?.contains_key(&rebooted.name), "still running");
        Ok(())
    })?;
    let pods = eventually_blocking("the application runs in the remote center", TIMEOUT, || {
        let pods = guide.pods("remote")?;
        ensure!(pods.len() == REPLICAS && centers(&pods) == "r", "{pods:?}");
        Ok(pods)
    })?;
    check_service(guide, guide.find("curl -s 10.81.3.1:30080")?, &pods)?;
    latency::report("all replicas answer after a site loss", started.elapsed());
    guide.run("kubectl --context remote get pods")?;
    let running = running_containers()?;
    for Pod { name, .. } in before.iter().filter(|pod| pod.node.starts_with('r')) {
        ensure!(running.get(name) == containers.get(name), "{name} was restarted");
    }
    ensure!(running.len() > REPLICAS, "the partitioned site's containers stopped: {running:?}");
    eventually_blocking("the tunnels reconnect", TIMEOUT, || {
        guide.sh(&format!("kubectl --context remote exec {} -- true", pods[0].name)).map(drop)
    })
}

fn return_and_fail_back(guide: &Guide) -> Result<()> {
    let pods = wait_for_pods(guide, "remote")?;
    guide.sh("for net in 1 2; do ip rule delete to 10.81.$net.0/24 unreachable; done")?;
    guide.run("tripod center heal")?;
    eventually_blocking("the primary site is fenced", TIMEOUT, || {
        let reports = guide.sh(
            "for host in 1.1 1.2 2.1 2.2; do curl -sS --cacert $ETCDCTL_CACERT --cert $ETCDCTL_CERT \
             --key $ETCDCTL_KEY https://10.81.$host:2379/tripod/member; done",
        )?;
        ensure!(reports.matches(r#""phase":"fenced""#).count() == 4, "{reports}");
        Ok(())
    })?;
    // The agents of the fenced members have to find the promoted ones.
    eventually_blocking("the replaced containers stop", TIMEOUT, || {
        let running = running_containers()?;
        ensure!(running.keys().eq(pods.iter().map(|pod| &pod.name)), "{running:?}");
        let nodes = guide.sh("kubectl --context remote get nodes")?;
        ensure!(nodes.matches(" Ready ").count() == 7, "{nodes}");
        Ok(())
    })?;
    guide.run("tripod center failback")?;
    eventually_blocking("the original layout", TIMEOUT, || {
        let status = guide.run("tripod center status")?;
        let is_preferred = |line: &str| line.contains("production") && line.contains("leader");
        ensure!(status.lines().any(is_preferred), "{status}");
        Ok(())
    })?;
    ensure!(wait_for_pods(guide, "production")? == pods, "failback disturbed the application");
    guide.run("kubectl rollout restart")?;
    let pods = eventually_blocking("pods return to the primary site", TIMEOUT, || {
        let replaced = guide.pods("production")?;
        let is_new = |pod: &Pod| pods.iter().all(|old| old.name != pod.name);
        ensure!(replaced.len() == REPLICAS && replaced.iter().all(is_new), "{replaced:?}");
        Ok(replaced)
    })?;
    ensure!(centers(&pods).starts_with("dp"), "{pods:?}");
    check_service(guide, guide.find("curl -s 10.81.1.1:30080")?, &pods)
}
