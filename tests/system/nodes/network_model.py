#!/usr/bin/env python3
"""Checks the nine network principles of tests/system/nodes/cni.md on the default network, across two centers. Requires root.

The nodes n1 and n2 share a subnet. s1 is in another center, behind a router that has no route to pods.
"""

import ipaddress
import itertools
import json
import re
import subprocess
import time

import runner
from cni import refusal
from lab import CENTERS, Lab, wait_for
from networking import Tenant, pod, responder, service
from tools import assert_contains, assert_equal

NODES = {"n1": "192.168.77.1", "n2": "192.168.77.2", "s1": "192.168.78.3"}
CENTERS["s1"] = "south"
# `one` and `two` share a node, `near` shares their subnet, and `far` is in the other center.
PODS = {"one": "n1", "two": "n1", "near": "n2", "far": "s1"}
PAIRS = list(itertools.permutations(PODS, 2))
# Tells each of three clients the address and port at which it sees their connection arrive.
REPORTER = """
import socket
server = socket.create_server(("", 90))
server.settimeout(60)
print(flush=True)
for _ in range(3):
    with server.accept()[0] as client:
        client.sendall(b"%a" % (client.getsockname(),))
"""


class RoutedLab(Lab):
    def boot(self, name, ip=None):
        super().boot(name, ip)
        # The agent must not need iproute2.
        self.machines[name].sh("for program in ip bridge; do mount --bind /bin/false $(command -v $program); done")

    def join(self, name):
        if name == "n1":
            # Takes the first pod CIDR, so that deleting it leaves a gap below those of the real nodes.
            wait_for(lambda: add_node(self, "placeholder"), "the API")
            wait_for(lambda: pod_cidr(self, "placeholder"), "a pod CIDR")
        super().join(name)


def add_node(lab, name, address=None):
    status = {"addresses": [{"type": "InternalIP", "address": address}]} if address else {}
    return lab.kubectl("apply", "-f", "-", input=json.dumps({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "status": status}))


def pod_cidr(lab, name):
    return lab.kubectl("get", "node", name, "-o", "jsonpath={.spec.podCIDR}")


def in_network(lab, name, command):
    """Runs one of the host's programs in a machine's network namespace."""
    return subprocess.run(["nsenter", "-n", "-t", str(lab.machines[name].pid), *command.split()], capture_output=True, text=True, timeout=60).stdout


def source_seen(t, client, address):
    """Returns the source address that the web server at `address` sees."""
    return re.search(r"peer=\D*([\d.]+)", t.get(client, address).replace("::ffff:", ""))[1]


def addresses(t, name):
    """Returns the IPv4 addresses in a pod's network namespace, other than those of loopback."""
    return [match[1] for match in re.finditer(r"^\d+: (?!lo\b).* inet ([\d.]+)", t.output(name, "busybox", "ip", "-o", "address"), re.M)]


def start_pods(lab):
    """Pods run in both centers, and only the tunnel connects them."""
    t = lab.tenant = Tenant(lab, "default")
    wait_for(lambda: lab.kubectl("get", "serviceaccount", "default"), "the service account")
    pods = [pod(name, node, "web", hostname=name, subdomain="peers") for name, node in PODS.items()]
    for item in pods:
        item["metadata"]["labels"]["name"] = item["metadata"]["name"]
        own_ip = {"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}
        item["spec"]["containers"][0]["env"].append(own_ip)
    pods[0]["spec"]["containers"].append({"name": "second", "image": "lab.test/web:1", "command": ["httpd", "-f", "-p", "127.0.0.1:9000", "-h", "/www"]})
    hosts = [pod(node, node, "host", "exec httpd -f -p 8080 -h /www", hostNetwork=True) for node in NODES]
    t.run(service("web", "web", type="NodePort", ports=[{"port": 80, "nodePort": 30080}]), service("peers", "web", clusterIP="None"),
          service("only-far", "web", selector={"name": "far"}), *pods, *hosts)
    t.kubectl("wait", "pod/one", "--for=condition=Ready", "--timeout=60s")
    for client, server in PAIRS:
        wait_for(lambda: t.get(client, t.ip(server), 2), f"a connection from {client} to {server}")
    assert_contains(in_network(lab, "n1", f"ip route get {t.ip('far')}"), "dev tripod-vxlan")
    assert_contains(in_network(lab, "n1", f"ip route get {t.ip('near')}"), f"via {NODES['n2']} dev eth0")
    assert_equal(in_network(lab, "lan", "ip route show root 10.0.0.0/8"), "")


def principle_1_one_address_per_pod_in_a_flat_network(lab):
    """Every pod has one address of its own, at which every other pod reaches it."""
    t = lab.tenant
    assert_equal([len(addresses(t, name)) for name in PODS], [1] * len(PODS))
    assert_equal(len({t.ip(name) for name in PODS}), len(PODS))
    assert_equal([(client, responder(t.get(client, t.ip(server)))) for client, server in PAIRS], PAIRS)


def principle_2_the_pod_is_the_unit(lab):
    """The containers of a pod share its address and ports, and pods on one node use the same port."""
    t = lab.tenant
    assert_equal([responder(t.get("far", f"{t.ip(name)}:81")) for name in ("one", "two")], ["one", "two"])
    in_second = lambda *command: t.kubectl("exec", "one", "-c", "second", "--", *command, check=False)
    assert_contains(in_second("ip", "address").stdout, f"inet {t.ip('one')}/")
    assert_contains(in_second("httpd", "-f", "-p", "81").stderr, "Address already in use")


def principle_3_inside_and_outside_agree(lab):
    """A pod sees the address and port that its clients dial. Its containers meet on localhost, and nobody else does."""
    t = lab.tenant
    with subprocess.Popen([*t.enter("one"), "python3", "-c", REPORTER], stdout=subprocess.PIPE) as server:
        server.stdout.readline()
        for client in ("two", "near", "far"):
            assert_equal(t.output(client, "bash", "-c", f"cat < /dev/tcp/{t.ip('one')}/90"), repr((t.ip("one"), 90)))
    assert_equal(responder(wait_for(lambda: t.get("one", "127.0.0.1:9000"), "the second container")), "one")
    for client, address in itertools.product(("two", "far", "n1"), ("127.0.0.1", t.ip("one"))):
        assert_equal(t.get(client, f"{address}:9000"), "")


def principle_4_a_pod_is_like_a_machine(lab):
    """A pod has a host name, and pods in another center find it and its Service by name."""
    t = lab.tenant
    for client, name, server in (("one", "far.peers", "far"), ("far", "near.peers", "near"), ("near", "only-far", "far")):
        fetch = lambda: t.kubectl("exec", client, "-c", "main", "--", "timeout", "10", "wget", "-qO-", f"http://{name}/cgi-bin/who")
        assert_equal(responder(wait_for(fetch, name)), server)


def principle_5_pods_reach_pods_without_nat(lab):
    """Every pod sees the address of every other pod as its source."""
    t = lab.tenant
    assert_equal([source_seen(t, client, t.ip(server)) for client, server in PAIRS], [t.ip(client) for client, _ in PAIRS])


def principle_6_nodes_and_pods_reach_each_other_without_nat(lab):
    """Every node reaches every pod from an address of its own, and every pod reaches every node with its own."""
    t = lab.tenant
    for node, name in itertools.product(NODES, PODS):
        assert_contains(addresses(t, node), source_seen(t, node, t.ip(name)))
        gateway = ipaddress.ip_network(pod_cidr(lab, node))[1]
        assert_equal(source_seen(t, name, f"{gateway}:8080"), t.ip(name))
        # The documented exception: traffic that leaves both the node and the pod network is masqueraded.
        assert_equal(source_seen(t, name, f"{NODES[node]}:8080"), t.ip(name) if PODS[name] == node else NODES[PODS[name]])


def principle_7_a_pod_knows_the_address_that_others_use(lab):
    """A pod's interface, the downward API, its status and DNS agree on its address."""
    t = lab.tenant
    for name in PODS:
        told = t.kubectl("exec", name, "-c", "main", "--", "sh", "-c", "echo $POD_IP")
        resolved = wait_for(lambda: re.match(r"[\d.]+", t.dig("far", f"{name}.peers.default.svc.cluster.local")), "the DNS record")[0]
        assert_equal([*addresses(t, name), told.strip(), resolved], [t.ip(name)] * 3)


def principle_8_services_are_layered_on_the_pod_network(lab):
    """A Service spreads over both centers, leads a pod back to itself, and is reachable from outside on every node."""
    t = lab.tenant
    def reaches_all(fetch):
        seen = set()
        wait_for(lambda: seen.add(responder(fetch())) or seen >= set(PODS), "a response from every pod")
    address = t.cluster_ip("web")
    for client in ("one", "far"):
        reaches_all(lambda: t.get(client, address, 2))
    for ip in NODES.values():
        reaches_all(lambda: in_network(lab, "lan", f"curl -s --noproxy * -m 2 http://{ip}:30080/cgi-bin/who"))


def principle_9_address_ranges_are_disjoint(lab):
    """Nodes get disjoint pod CIDRs, and overlapping pod, Service and node ranges are refused."""
    ranges = [*(pod_cidr(lab, name) for name in NODES), "10.96.0.0/16", "192.168.77.0/24", "192.168.78.0/24"]
    assert_equal([pair for pair in itertools.combinations(map(ipaddress.ip_network, ranges), 2) if pair[0].overlaps(pair[1])], [])
    flags = ["--data-dir", lab.dir / "refused", "--orchestrator-listen=127.0.0.1:6443", "--pod-network=10.0.0.0/8", "--service-network=10.96.0.0/16"]
    result = lab.machines["lan"].run(lab.tripod, "serve", *flags, check=False)
    assert_equal(result.returncode != 0, True)
    assert_contains(result.stderr, "--pod-network 10.0.0.0/8 and --service-network 10.96.0.0/16 overlap")
    for address, flag in (("10.244.200.1/24", "--pod-network"), ("10.96.200.1/24", "--service-network"), ("10.1.0.1/8", "--pod-network")):
        in_network(lab, "s1", f"ip address add {address} dev eth0")
        assert_contains(refusal(lab, "s1"), f"host network {address} (eth0) overlaps", flag)
        in_network(lab, "s1", f"ip address delete {address} dev eth0")


def unreachable_endpoints(lab):
    """While the centers cannot reach each other but both reach the API, Services use the endpoints that answer."""
    t, lan = lab.tenant, lab.machines["lan"]
    address = t.cluster_ip("web")
    uses = lambda node, name: t.ip(name) in in_network(lab, node, f"nft list chain ip tripod cluster-{address}-tcp-80")
    uses_all = lambda: uses("n1", "far") and uses("s1", "near") and uses("s1", "one")
    wait_for(uses_all, "the endpoints")
    # A node that has never answered is not avoided.
    replies = lambda node: int(re.search(r"IcmpInEchoReps +(\d+)", in_network(lab, node, "nstat -asz IcmpInEchoReps"))[1])
    before = {node: replies(node) for node in NODES}
    wait_for(lambda: all(replies(node) > before[node] + 4 for node in NODES), "two rounds of probes")
    started = time.monotonic()
    lan.sh("iptables -A FORWARD -i sw -o sw78 -j DROP")
    try:
        wait_for(lambda: not uses("n1", "far") and not uses("s1", "near") and not uses("s1", "one"), "the removal of the endpoints", 30)
        print(f"the nodes avoided the other center after {time.monotonic() - started:.1f} s", flush=True)
        assert_equal({responder(t.get("one", address)) for _ in range(20)} - {"one", "two", "near"}, set())
        assert_equal({responder(t.get("far", address)) for _ in range(5)}, {"far"})
        assert_equal((uses("n1", "near"), lab.kubectl("get", "nodes", "--no-headers").count(" Ready ")), (True, len(NODES)))
        assert_contains((lab.machines["n1"].dir / "agent.log").read_text(), "nodes do not answer probes", NODES["s1"])
    finally:
        lan.sh("iptables -F FORWARD")
    wait_for(uses_all, "the return of the endpoints")


def overlay(lab):
    """The tunnel carries full-size packets and is repaired. A bad peer blocks no other, and a deleted one leaves nothing."""
    t = lab.tenant
    assert_contains(t.output("one", "busybox", "ip", "link", "show", "eth0"), "mtu 1450")
    fragments = lambda: re.search(r"IpFragCreates +(\d+)", in_network(lab, "n1", "nstat -asz IpFragCreates"))[1]
    wait_for(lambda: "1430 bytes from" in t.output("one", "busybox", "ping", "-c", "1", "-W", "2", "-s", "1422", t.ip("far")), "a large packet")
    assert_equal(fragments(), "0")
    in_network(lab, "n1", "ip link delete tripod-vxlan")
    # The kernel refuses a broadcast address as a gateway.
    peers = {"a-bad": "192.168.77.255", "direct": "192.168.77.7", "tunneled": "192.168.79.7"}
    for name, address in peers.items():
        add_node(lab, name, address)
    state = lambda: "".join(in_network(lab, "n1", command) for command in ("ip route show proto 116", "ip neighbor show dev tripod-vxlan", "bridge fdb show dev tripod-vxlan"))
    network = wait_for(lambda: pod_cidr(lab, "tunneled"), "a pod CIDR").split("/")[0]
    entries = ["via 192.168.77.7 ", f"via {network} ", f"{network} lladdr", "dst 192.168.79.7 "]
    wait_for(lambda: all(entry in state() for entry in entries), "the routes")
    wait_for(lambda: "failed to add a route to" in (lab.machines["n1"].dir / "agent.log").read_text(), "the warning")
    wait_for(lambda: t.get("one", t.ip("far"), 2), "the repaired tunnel")
    lab.kubectl("delete", "node", *peers)
    wait_for(lambda: not any(entry in state() for entry in entries), "the removal of the routes")


def deleted_nodes(lab):
    """A deleted node that still runs gets its pod CIDR back. The tunnel goes away with the last node that needs it."""
    before = pod_cidr(lab, "n2")
    if lab.agents["s1"].poll() is None:
        lab.stop_agent("s1")
    lab.kubectl("delete", "node", "placeholder", "s1", "n2")
    wait_for(lambda: "tripod-vxlan" not in in_network(lab, "n1", "ip link show"), "the removal of the tunnel")
    assert_equal(wait_for(lambda: pod_cidr(lab, "n2"), "the node to register again"), before)


if __name__ == "__main__":
    principles = [check for name, check in sorted(globals().items()) if name.startswith("principle_")]
    runner.main(__doc__, [unreachable_endpoints, overlay, *principles, deleted_nodes], always=[start_pods], make_lab=RoutedLab, members=["m1"], nodes=NODES)
