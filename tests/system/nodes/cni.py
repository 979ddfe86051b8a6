#!/usr/bin/env python3
"""Runs pods with each CNI plugin chain, and compares what works with the table in tests/system/nodes/cni.md. Requires root."""

import json
import pathlib
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor

import runner
from lab import LAN_IP, NODES, wait_for
from networking import pod, policy, responder, selecting, service, tenant
from tools import assert_contains, assert_equal

DOCUMENT = (pathlib.Path(__file__).parents[3] / "tests/system/nodes/cni.md").read_text()
# The document's example: `bridge` with `portmap` and `bandwidth`.
BRIDGE = re.search(r"```json\n(.*?)```", DOCUMENT, re.S)[1]
PTP = BRIDGE.replace('"type": "bridge"', '"type": "ptp"').replace('"type": "host-local"', '"type": "host-local", "routes": [{"dst": "0.0.0.0/0"}]')
UNENFORCED = "--disable-network-policy"
LIMITS = {"kubernetes.io/ingress-bandwidth": "1M", "kubernetes.io/egress-bandwidth": "1M"}
# Sends 42 MB, which is more than the largest burst that the kernel allows at 1 Mbit/s.
FLOOD = """
import contextlib, socket, sys
sock = socket.socket(type=socket.SOCK_DGRAM)
sock.setblocking(False)
for _ in range(700):
    with contextlib.suppress(OSError):
        sock.sendto(bytes(60000), (sys.argv[1], 9))
"""
# Sends a datagram to port 9 of the first address, with the second as its source.
SPOOF = """
import socket, sys
sock = socket.socket(type=socket.SOCK_DGRAM)
sock.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
sock.bind((sys.argv[2], 0))
sock.sendto(b"", (sys.argv[1], 9))
"""


def documented(column):
    """Returns {row: first word of the cell} for a column of the table under "What works"."""
    section = DOCUMENT.split("## What works")[1].split("\n## ")[0]
    header, _, *rows = ([cell.strip(" `") for cell in line.split("|")[1:-1]] for line in section.splitlines() if line.startswith("|"))
    return {row[0]: re.match(r"\w+", row[header.index(column)])[0] for row in rows}


def restart(lab, flags):
    """Restarts the agents with {node: flags}, and waits until they have installed their configuration."""
    lab.agent_flags = flags
    starts = lambda name: (lab.machines[name].dir / "agent.log").read_text().count("node registered")
    before = {name: starts(name) for name in flags}
    for name in flags:
        if lab.agents[name].poll() is None:
            lab.stop_agent(name)
        lab.start_agent(name)
    wait_for(lambda: all(starts(name) > before[name] for name in flags), "the agents")


def refusal(lab, name, *flags):
    """Returns the output of an agent that must exit with an error when it is started with `flags`."""
    if lab.agents[name].poll() is None:
        lab.stop_agent(name)
    lab.agent_flags, log = flags, lab.machines[name].dir / "agent.log"
    start = len(log.read_text())
    lab.start_agent(name)
    assert_equal(lab.agents[name].wait(timeout=60), 1)
    return log.read_text()[start:]


def config_flag(lab, name, text):
    path = lab.machines[name].dir / "chain.conflist"
    path.write_text(text)
    return f"--cni-config={path}"


def is_limited(t):
    """Returns whether the node holds back traffic to and from the pod `server`, at the rate of its annotations."""
    node = t.lab.machines["a"]
    queues = lambda: [queue for queue in json.loads(node.sh("tc -s -j qdisc show")) if queue["kind"] == "tbf"]
    if not queues():
        return False
    assert_equal([queue["options"]["rate"] for queue in queues()], [125_000, 125_000])
    def are_both_full():
        node.run("python3", "-c", FLOOD, t.ip("server"))
        t.output("server", "python3", "-c", FLOOD, LAN_IP)
        return all(queue["overlimits"] > 0 for queue in queues())
    return wait_for(are_both_full, "traffic beyond the limits", 20)


def check_policy(t):
    """A policy lets only `near` reach `server`, and no other pod can pose as `near`."""
    server, far, node = t.ip("server"), t.ip("far"), t.lab.machines["a"]
    t.apply(policy("server", "server", ingress=[{"from": [selecting("near")]}], egress=[]), policy("near", "near", ingress=[]))
    t.expect([("near", server)], [("far", server), ("server", far), ("server", t.ip("near"))])
    node.sh("nft 'add table ip probe; add chain ip probe in { type filter hook prerouting priority 10; }; add rule ip probe in udp dport 9 counter'")
    arrived = lambda: int(re.search(r"packets (\d+)", node.sh("nft list table ip probe"))[1])
    for sender in ("server", "far", "near"):
        subprocess.run([*t.enter(sender), "python3", "-c", SPOOF, server, t.ip("near")], check=True, timeout=60)
    assert_equal(wait_for(arrived, "the datagram with its true source"), 1)
    node.sh("nft delete table ip probe")
    t.kubectl("delete", "networkpolicy", "--all")
    t.expect([("server", far)], [])


def compare(lab, column, is_refused=False):
    """Runs pods, and checks every cell of a column. `is_refused` says that the agent was seen to refuse NetworkPolicy."""
    expected = documented(column)
    with tenant(lab, "with-" + column.lower().replace(" ", "-")) as t:
        server = pod("server", "a", "server")
        server["metadata"]["annotations"] = LIMITS
        server["spec"]["containers"][0]["ports"][0]["hostPort"] = 8080
        server["spec"]["containers"][0]["readinessProbe"] = {"httpGet": {"path": "/cgi-bin/who", "port": 80}, "periodSeconds": 1, "timeoutSeconds": 2}
        def start(*objects):
            t.apply(*objects)
            def are_running():
                t.pods = {item["metadata"]["name"]: item for item in json.loads(t.kubectl("get", "pods", "-o", "json"))["items"]}
                return all(item["status"]["phase"] == "Running" for item in t.pods.values())
            wait_for(are_running, "the pods")
        events = lambda name: t.kubectl("events", "--for", f"pod/{name}")
        has_near = expected["Pod to pod on one node"] == "Yes"
        start(server, pod("far", "b", "far"), service("far", "far"), *[pod("near", "a", "near")] * has_near)
        if not has_near:
            t.apply(pod("near", "a", "near"))
            wait_for(lambda: "failed to find host device" in events("near"), "the second pod to fail")
        virtual = t.cluster_ip("far")
        fetch = lambda machine, address: lab.machines[machine].run("curl", "-s", "--noproxy", "*", "-m", "2", f"http://{address}/cgi-bin/who", check=False).stdout
        probes = {
            "Pod to pod on one node": lambda: has_near and t.ip("near") in t.get("near", t.ip("server"), 2),
            "Pod to pod across nodes": lambda: t.ip("far") in t.get("far", t.ip("server"), 2),
            "Pod to other hosts": lambda: t.output("server", "sh", "-c", f"busybox nc -w 2 {LAN_IP} 5000 -e true && echo open"),
            "Node to its own pods": lambda: responder(fetch("a", t.ip("server"))) == "server",
            "Node to pods of other nodes": lambda: responder(fetch("b", t.ip("server"))) == "server",
            "HTTP probes": lambda: t.kubectl("get", "pod", "server", "-o", "jsonpath={.status.containerStatuses[0].ready}") == "true",
            "Pod to Services": lambda: responder(t.get("server", virtual, 2)) == "far",
            "Cluster DNS": lambda: virtual in t.dig("server", f"far.{t.name}.svc.cluster.local"),
            "hostPort": lambda: responder(fetch("lan", f"{NODES['a']}:8080")) == "server",
        }
        # What must not work is tried last, when the rest has shown that the network is up.
        for row in probes:
            if expected[row] == "Yes":
                wait_for(probes[row], row, 40)
        if expected["HTTP probes"] != "Yes":
            wait_for(lambda: "Readiness probe failed" in events("server"), "a failed probe")
        with ThreadPoolExecutor(len(probes)) as pool:
            works = dict(zip(probes, pool.map(lambda row: expected[row] == "Yes" or probes[row](), probes)))
        if not is_refused:
            check_policy(t)
        works["Bandwidth limits"] = is_limited(t)
        actual = {row: "Yes" if result else "No" for row, result in works.items()}
        assert_equal({**actual, "NetworkPolicy": "Refused" if is_refused else "Yes"}, expected)
        reasons = {reason for row, reason in (("hostPort", "HostPortNotMapped"), ("Bandwidth limits", "BandwidthNotLimited")) if actual[row] == "No"}
        wait_for(lambda: set(re.findall("HostPortNotMapped|BandwidthNotLimited", events("server"))) == reasons, f"the Events {reasons}")
        t.kubectl("delete", "pods", "--all")


def default_chain(lab):
    """The default chain does what is documented."""
    compare(lab, "Default")


def bridge_portmap_bandwidth(lab):
    """The documented example with bridge, portmap and bandwidth does what is documented."""
    restart(lab, {name: [config_flag(lab, name, BRIDGE)] for name in NODES})
    compare(lab, "bridge")


def remove_bridges(lab):
    for name in NODES:
        lab.machines[name].run("ip", "link", "delete", "tripod0", check=False)


def ptp(lab):
    """ptp does what is documented."""
    remove_bridges(lab)
    restart(lab, {name: [config_flag(lab, name, PTP)] for name in NODES})
    compare(lab, "ptp")


def on_the_lan(lab, plugin):
    """Checks a plugin that attaches pods to the nodes' subnet, of which each node hands out a part."""
    def flag(name):
        first = 100 + 10 * int(NODES[name][-1])
        addresses = {"subnet": "192.168.77.0/24", "rangeStart": f"192.168.77.{first}", "rangeEnd": f"192.168.77.{first + 9}", "gateway": LAN_IP}
        ipam = {"type": "host-local", "ranges": [[addresses]], "routes": [{"dst": "0.0.0.0/0"}], "dataDir": "{{dataDir}}"}
        return config_flag(lab, name, json.dumps({"cniVersion": "1.0.0", "name": "lan", "plugins": [{**plugin, "ipam": ipam}]}))
    assert_contains(refusal(lab, "a", flag("a")), "cannot enforce NetworkPolicies", plugin["type"], UNENFORCED)
    restart(lab, {name: [flag(name), UNENFORCED] for name in NODES})
    compare(lab, plugin["type"], is_refused=True)


def macvlan(lab):
    """macvlan does what is documented."""
    on_the_lan(lab, {"type": "macvlan", "master": "{{nodeInterface}}"})


def host_device(lab):
    """host-device does what is documented."""
    for name in NODES:
        ends = ["eth1", "netns", lab.machines[name].pid, "type", "veth", "peer", "name", f"second-{name}", "netns", lab.machines["lan"].pid]
        subprocess.run(["ip", "link", "add", *map(str, ends)], check=True)
        lab.machines["lan"].sh(f"ip link set second-{name} master sw up")
    on_the_lan(lab, {"type": "host-device", "device": "eth1"})


def bad_configuration(lab):
    """An agent does not start with an invalid chain, a missing plugin or a chain that another one hides, and changes nothing."""
    installed = lab.machines["a"].dir / "node/cni/10-tripod.conflist"
    before = installed.read_text()
    assert_contains(refusal(lab, "a", "--cni-config=/absent"), "--cni-config /absent", "No such file")
    for old, new, message in (("{{mtu}}", "{{size}}", 'unknown placeholder "size"'), ('"portmap"', '"absent"', 'CNI plugin "absent" is not in'),
                              ('"1.0.0"', '"9.0.0"', 'not "9.0.0"')):
        assert_contains(refusal(lab, "a", config_flag(lab, "a", BRIDGE.replace(old, new))), "chain.conflist", message)
    other = installed.with_name("05-other.conflist")
    other.write_text(before)
    try:
        assert_contains(refusal(lab, "a"), "05-other.conflist takes precedence")
    finally:
        other.unlink()
    assert_equal(installed.read_text(), before)


def third_party(lab):
    """With --disable-cni, a node runs only host-network pods until another program provides the network."""
    flags = ["--disable-cni", "--cni-bin-dir=/usr/lib/cni"]
    assert_contains(refusal(lab, "a", *flags, UNENFORCED), "stop containerd")
    remove_bridges(lab)
    for name in NODES:
        machine = lab.machines[name]
        if lab.agents[name].poll() is None:
            lab.stop_agent(name)
        # The machine's PID namespace limits the match to this node. Its /etc/cni must not be the host's.
        machine.sh(f"""pkill -x containerd; while pgrep -x containerd; do sleep 0.1; done; iptables -F FORWARD
            mkdir /run/etc /run/work; mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work /etc
            rm -rf /etc/cni; mount --bind {machine.dir}/resolv.conf /etc/resolv.conf""")
    assert_contains(refusal(lab, "a", *flags), "cannot enforce NetworkPolicies", UNENFORCED)
    restart(lab, {name: [*flags, UNENFORCED] for name in NODES})
    ready = lambda name: lab.kubectl("get", "node", name, "-o", "jsonpath={.status.conditions[?(@.type=='Ready')]}")
    wait_for(lambda: all('"False"' in ready(name) and "cni plugin not initialized" in ready(name) for name in NODES), "NotReady nodes")
    with tenant(lab, "installer") as t:
        t.run(pod("host", "a", "host", "sleep 1000", hostNetwork=True))
        t.apply(pod("early", "b", "early"))
        wait_for(lambda: "network is not ready" in t.kubectl("events", "--for", "pod/early"), "the reason for waiting")
        cidrs = {name: lab.kubectl("get", "node", name, "-o", "jsonpath={.spec.podCIDR}") for name in NODES}
        for name, other in (("a", "b"), ("b", "a")):
            machine = lab.machines[name]
            wait_for(lambda: machine.sh("ip route show proto 116") == "", "the removal of the agent's routes")
            assert_equal(machine.sh("ls -A /etc/cni/net.d; iptables -S FORWARD"), "-P FORWARD DROP\n")
            # This does what the agent of a network provider would.
            text = BRIDGE.replace("tripod0", "cni0").replace('"hairpinMode"', '"ipMasq": true, "hairpinMode"').replace("{{mtu}}", "1500")
            text = text.replace("{{podCIDR}}", cidrs[name]).replace("{{dataDir}}", "/run/addresses")
            machine.run("sh", "-c", "cd /etc/cni/net.d && cat > new && mv new 10-other.conflist", input=text)
            machine.sh(f"""ip route add {cidrs[other]} via {NODES[other]}; iptables -P FORWARD ACCEPT
                iptables -t nat -A POSTROUTING -s 10.244.0.0/16 -d 10.244.0.0/16 -m conntrack ! --ctstate DNAT -j ACCEPT""")
        compare(lab, "Third party", is_refused=True)
        t.run(pod("early", "b", "early"))
    lab.wait_for_nodes()
    # The third party's bridge has an address in the pod CIDR, which is no conflict.
    restart(lab, {"a": [*flags, UNENFORCED]})


if __name__ == "__main__":
    runner.main(__doc__, [default_chain, bridge_portmap_bandwidth, ptp, macvlan, host_device, bad_configuration, third_party], members=["m1"])
