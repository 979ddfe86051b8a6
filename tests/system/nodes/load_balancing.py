"""Checks LoadBalancer Services from a client behind a router.

Both nodes are in the center `north`, whose pool is in mode L2, until the last check moves them to `south` in mode L3.
"""

import contextlib
import json
import os
import subprocess
import time

import runner
from lab import LAN_IP, NODES, paused, wait_for
from tools import assert_contains, assert_equal, http_get

CLIENT_IP = "192.168.79.5"
POOLS = "north=l2:192.168.77.200-192.168.77.201,south=l3:203.0.113.0/28"
FIRST, SECOND = "192.168.77.200", "192.168.77.201"
EXCLUDE = "node.kubernetes.io/exclude-from-external-load-balancers"
# Prints the last byte of the MAC address of each host that replies to ARP requests, or of the first that announces.
ARP_SCRIPT = """
import socket, sys, time
address, is_probe = socket.inet_aton(sys.argv[1]), sys.argv[2] == "probe"
sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
sock.bind(("sw", 0x0806))
sock.settimeout(0.1)
mac, deadline = sock.getsockname()[4], time.monotonic() + 60
if is_probe:
    sock.send(b"\\xff" * 6 + mac + bytes.fromhex("08060001080006040001") + mac + bytes(10) + address)
while time.monotonic() < deadline:
    try:
        frame = sock.recv(64)
    except TimeoutError:
        if is_probe:
            break
        continue
    if frame[28:32] == address and (frame[21] == 2 if is_probe else frame[38:42] == address):
        print(frame[27])
        if not is_probe:
            break
"""
# Prints one line for each request, on a new connection, until stdin is closed.
REQUESTS_SCRIPT = """
import select, sys, urllib.request
for _ in range(5000):
    try:
        print(urllib.request.urlopen(sys.argv[1], timeout=30).read().decode().strip(), flush=True)
    except OSError as error:
        print("error", error, flush=True)
    if select.select([sys.stdin], [], [], 0.1)[0]:
        break
"""


def arp(lab, address, mode="probe"):
    """Returns the nodes that answer ARP for `address`, or with `mode` "listen" the next one that announces it."""
    bytes_ = lab.machines["lan"].run("python3", "-c", ARP_SCRIPT, address, mode).stdout.split()
    return sorted({name for name, ip in NODES.items() if ip[-1] in bytes_})


def wait_for_holder(lab, address, node=None):
    """Waits until exactly one node, or `node`, answers ARP, and returns it."""
    is_settled = lambda nodes: len(nodes) == 1 and node in (None, nodes[0]) and nodes[0]
    return wait_for(lambda: is_settled(arp(lab, address)), f"{node or 'one node'} to answer ARP for {address}")


def lifetime(lab, node):
    """Returns the seconds for which a node's kernel will keep the address."""
    entries = json.loads(lab.machines[node].sh("ip -json address show eth0"))[0]["addr_info"]
    return next(entry["valid_life_time"] for entry in entries if entry["local"] == FIRST)


def other(node):
    return "b" if node == "a" else "a"


def url(address, port=80):
    return f"http://{address}:{port}/cgi-bin/who"


def wait_for_response(lab, address, *parts, machine="client"):
    fetch = lambda: lab.machines[machine].run("wget", "-T", "1", "-t", "1", "-qO-", url(address)).stdout
    wait_for(lambda: (response := fetch()) and all(part in response for part in parts), f"{parts} from {address}")


def is_open(machine, address, port):
    script = f"import socket; socket.create_connection(('{address}', {port}), 1)"
    return machine.run("python3", "-c", script, check=False).returncode == 0


def apply(lab, *objects):
    lab.kubectl("apply", "-f", "-", input=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


def service(name, **spec):
    spec = {"type": "LoadBalancer", "selector": {"app": "web"}, "ports": [{"port": 80}], **spec}
    return {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}


def get(lab, name):
    return json.loads(lab.kubectl("get", "service", name, "-o", "json"))


def addresses(lab, name):
    return [entry["ip"] for entry in get(lab, name)["status"]["loadBalancer"].get("ingress", [])]


def patch(lab, name, **spec):
    lab.kubectl("patch", "service", name, "--type=merge", "-p", json.dumps({"spec": spec}))


def serve_from(lab, node, **spec):
    """Leaves `web` only the pod on `node`."""
    patch(lab, "web", selector={"node": node}, **spec)
    endpoints = lambda: lab.kubectl("get", "endpoints", "web", "-o", "jsonpath={.subsets[*].addresses[*].nodeName}")
    wait_for(lambda: endpoints() == node, f"one endpoint on {node}")


@contextlib.contextmanager
def failover(lab, cause, node):
    """Expects the address to move from `node` after the block, and prints how long the client had to wait."""
    wait_for_response(lab, FIRST, f"pod=on-{other(node)}")
    started = time.monotonic()
    yield
    wait_for_response(lab, FIRST, f"pod=on-{other(node)}")
    print(f"failover after {cause}: {time.monotonic() - started:.1f} s", flush=True)
    assert_equal(arp(lab, FIRST), [other(node)])


def allocation(lab):
    """A Service gets an address of each center, and exactly one node answers ARP for the one in mode L2."""
    lab.boot("client", CLIENT_IP)
    container = {"name": "web", "image": "lab.test/web:1", "ports": [{"containerPort": 80, "hostPort": 8080}]}
    pod = lambda node: {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": f"on-{node}", "labels": {"app": "web", "node": node}},
                        "spec": {"nodeName": node, "containers": [container]}}
    wait_for(lambda: lab.kubectl("get", "serviceaccount", "default"), "the default service account")
    apply(lab, pod("a"), pod("b"), service("foreign", loadBalancerClass="example.test/other"), service("web"))
    assert_equal(wait_for(lambda: addresses(lab, "web"), "addresses"), [FIRST, "203.0.113.1"])
    lab.kubectl("wait", "--for=condition=Ready", "pod", "--all", "--timeout=110s")
    holder = wait_for_holder(lab, FIRST)
    for machine in ("client", "a", "b"):
        wait_for_response(lab, FIRST, "pod=on-", machine=machine)
    assert_contains(lab.kubectl("exec", f"on-{holder}", "--", "wget", "-qO-", url(FIRST)), "pod=on-")
    assert_equal(addresses(lab, "foreign"), [])


def node_ports_are_hidden(lab):
    """The holder's sockets, node ports and host ports are not reachable on the address."""
    holder, client = wait_for_holder(lab, FIRST), lab.machines["client"]
    # The Service also has port 22, but for another protocol.
    patch(lab, "web", ports=[{"name": "http", "port": 80}, {"name": "udp", "port": 22, "protocol": "UDP"}])
    lab.machines[holder].start("sshd", "busybox", "httpd", "-f", "-p", "22")
    for port in (22, 8080, get(lab, "web")["spec"]["ports"][0]["nodePort"]):
        wait_for(lambda: is_open(client, NODES[holder], port), f"port {port} on the node's own address")
        assert not is_open(client, FIRST, port), f"port {port} is open on {FIRST}"
    # A port that the Service has, but that no rule translates, is closed too.
    lab.kubectl("label", "service", "web", "service.kubernetes.io/service-proxy-name=other")
    patch(lab, "web", ports=[{"port": 22, "targetPort": 80}])
    wait_for(lambda: "tcp . 22" in lab.machines[holder].sh("nft list set ip tripod-lb ports"), "the filter to pass port 22")
    wait_for(lambda: FIRST not in lab.machines[holder].sh("nft list table ip tripod"), "the Service's rules to go")
    assert not is_open(client, FIRST, 22), f"port 22 is open on {FIRST}"
    patch(lab, "web", ports=[{"port": 80}])
    lab.kubectl("label", "service", "web", "service.kubernetes.io/service-proxy-name-")
    wait_for_response(lab, FIRST, "pod=on-")


def exhaustion_and_source_ranges(lab):
    """An exhausted pool is reported, a freed address is reused, and source ranges apply."""
    apply(lab, service("second", loadBalancerIP=SECOND, loadBalancerSourceRanges=[f"{LAN_IP}/32"]))
    assert_equal(wait_for(lambda: addresses(lab, "second"), "addresses"), [SECOND, "203.0.113.2"])
    wait_for_response(lab, SECOND, "pod=on-", machine="lan")
    assert not is_open(lab.machines["client"], SECOND, 80), "the client is outside the source range"
    apply(lab, service("third"))
    wait_for(lambda: "the pool of north is exhausted" in lab.kubectl("events", "--for", "service/third"), "the Event")
    patch(lab, "second", type="ClusterIP", loadBalancerIP=None, loadBalancerSourceRanges=None)
    wait_for(lambda: addresses(lab, "third") == [SECOND, "203.0.113.3"], "the freed address")
    wait_for_response(lab, SECOND, "pod=on-")
    lab.kubectl("delete", "service", "second", "third")
    wait_for(lambda: not arp(lab, SECOND), "the address to be released")


def local_policy(lab):
    """With the policy Local, the node with the endpoint announces, passes its health check and sees the client."""
    node = other(wait_for_holder(lab, FIRST))
    serve_from(lab, node, externalTrafficPolicy="Local")
    wait_for_holder(lab, FIRST, node)
    wait_for_response(lab, FIRST, f"pod=on-{node}", CLIENT_IP)
    port = get(lab, "web")["spec"]["healthCheckNodePort"]
    for name, status, count in ((node, "200", 1), (other(node), "503", 0)):
        check = lambda: lab.machines["lan"].run("wget", "-qSO-", "--content-on-error", f"http://{NODES[name]}:{port}/healthz", check=False)
        result = wait_for(lambda: (result := check()) and f"HTTP/1.1 {status}" in result.stderr and result, f"status {status} from {name}")
        expected = {"service": {"namespace": "default", "name": "web"}, "localEndpoints": count, "serviceProxyHealthy": True}
        assert_equal(json.loads(result.stdout), expected)
    patch(lab, "web", externalTrafficPolicy="Cluster")
    wait_for(lambda: not is_open(lab.machines["lan"], NODES[node], port), "the health check port to close")
    lab.kubectl("label", "node", node, f"{EXCLUDE}=")
    wait_for_holder(lab, FIRST, other(node))
    lab.kubectl("label", "node", node, f"{EXCLUDE}-")


def agent_restart(lab):
    """No request fails and the address stays while the holder's agent is stopped and started."""
    holder = wait_for_holder(lab, FIRST)
    wait_for_response(lab, FIRST, "pod=on-")
    command = lab.machines["client"].command("python3", "-c", REQUESTS_SCRIPT, url(FIRST))
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as requests:
        lab.stop_agent(holder)
        # These take longer than a failover would.
        responses = [requests.stdout.readline() for _ in range(40)]
        lab.machines["lan"].sh(f"ip neigh flush to {FIRST}")
        assert_equal(arp(lab, FIRST), [holder])
        remaining = lifetime(lab, holder)
        lab.start_agent(holder)
        wait_for(lambda: remaining < lifetime(lab, holder) <= 60, "the address to be renewed")
        assert_equal(arp(lab, FIRST, "listen"), [holder])
        responses += [requests.stdout.readline() for _ in range(5)]
        requests.stdin.close()
        responses += requests.stdout.readlines()
    assert_equal([response for response in responses if not response.startswith("pod=")], [])
    assert_equal(arp(lab, FIRST), [holder])


def agent_loss(lab):
    """The address expires on a node whose agent stays down, and moves."""
    holder = wait_for_holder(lab, FIRST)
    lab.stop_agent(holder)
    wait_for(lambda: arp(lab, FIRST) == [other(holder)], "the address to move", 180)
    lab.start_agent(holder)
    lab.wait_for_nodes()


def network_faults(lab):
    """Without the control plane, the address moves when a link fails, and a partition leaves no duplicate."""
    lan, holder = lab.machines["lan"], wait_for_holder(lab, FIRST)
    has_address = lambda node: FIRST in lab.machines[node].sh("ip -brief address")
    serve_from(lab, other(holder))
    # Both nodes must know the endpoint before the control plane stops.
    pod_ip = lab.kubectl("get", "pod", f"on-{other(holder)}", "-o", "jsonpath={.status.podIP}")
    for node in NODES:
        wait_for(lambda: f"{pod_ip}:80" in lab.machines[node].sh("nft list table ip tripod"), f"the endpoint on {node}")
    with paused(lab.members["m1"]), contextlib.ExitStack() as cleanup:
        cleanup.callback(lan.sh, f"ip link set to-{holder} master sw up")
        with failover(lab, "link loss", holder):
            lan.sh(f"ip link set to-{holder} down")
        wait_for(lambda: not has_address(holder), "the node without a link to release the address")
        lan.sh(f"ip link set to-{holder} nomaster up")
        wait_for(lambda: has_address(holder), "the partitioned node to take the address")
        lan.sh(f"ip link set to-{holder} master sw")
        wait_for(lambda: has_address("a") != has_address("b"), "one node to give up the address")
        wait_for_response(lab, FIRST, f"pod=on-{other(holder)}")
    wait_for(lambda: lab.wait_for_nodes() or True, "the control plane")


def power_loss(lab):
    """The address moves when its node loses power, and stays there when the node returns."""
    holder = wait_for_holder(lab, FIRST)
    serve_from(lab, other(holder))
    with failover(lab, "power loss", holder):
        lab.machines[holder].kill()
    wait_for(lambda: f"to-{holder}" not in lab.machines["lan"].sh("ip link"), "the node's link to disappear")
    lab.boot(holder)
    lab.start_agent(holder)
    wait_for(lambda: FIRST in lab.machines[holder].sh("nft list table ip tripod-lb"), "the node to join the election")
    wait_for_response(lab, FIRST, "pod=on-", machine=holder)
    assert_equal(arp(lab, FIRST), [other(holder)])
    wait_for(lambda: http_get(lab.machines["lan"], url(NODES[holder], 8080)), "the node's pod", 120)


def ecmp(lab):
    """In mode L3, the router spreads connections over both nodes, and no node answers ARP."""
    lan, address = lab.machines["lan"], "203.0.113.1"
    lab.kubectl("label", "nodes", "--all", "--overwrite", "topology.kubernetes.io/zone=south")
    # Each node then uses only its own pod, which shows the path of a connection.
    patch(lab, "web", selector={"node": None}, externalTrafficPolicy="Local")
    hops = " ".join(f"nexthop via {ip}" for ip in NODES.values())
    lan.sh(f"sysctl -qw net.ipv4.fib_multipath_hash_policy=1; ip route add 203.0.113.0/28 {hops}")
    for node in NODES:
        wait_for_response(lab, address, f"pod=on-{node}", CLIENT_IP)
        wait_for(lambda: "203.0.113.0" in lab.machines[node].sh("nft list table ip tripod-lb"), f"{node} to use the other pool")
    assert_equal(arp(lab, address) + arp(lab, FIRST), [])
    # A packet for an unassigned address passes the router only once.
    lan.sh("nft 'add table ip count; add chain ip count loop { type filter hook forward priority 0; };"
           " add rule ip count loop iifname sw ip daddr 203.0.113.9 counter'")
    for node in NODES:
        lab.machines[node].sh("iptables -P FORWARD ACCEPT")
    assert not is_open(lab.machines["client"], "203.0.113.9", 80)
    assert_contains(lan.sh("nft list table ip count"), "packets 0 ")


if __name__ == "__main__":
    checks = [node_ports_are_hidden, exhaustion_and_source_ranges, local_policy, agent_restart, network_faults, power_loss, ecmp]
    if os.environ.get("TRIPOD_LIMITS") == "full":
        checks.insert(-1, agent_loss)
    runner.main(__doc__, checks, always=[allocation], members=["m1"], member_flags=["--load-balancer-pools", POOLS],
                agent_flags=["--label", "topology.kubernetes.io/zone=north"])
