"""Network checks: NetworkPolicy, DNS, Service options, and what keeps working without the agent."""

import contextlib
import json
import os
import re
import signal
import socket
import struct
import subprocess
from concurrent.futures import ThreadPoolExecutor

from lab import LAN_IP, MEMBERS, NODES, wait_for
from tools import assert_contains, assert_equal, check

SERVE = "httpd -p 81 -h /www; httpd -p 82 -h /www; exec httpd -f -p 80 -h /www"
# Sends numbered datagrams from one socket for at most two minutes.
UDP_SENDER = """
import socket, sys, time
sock = socket.socket(type=socket.SOCK_DGRAM)
for number in range(1200):
    sock.sendto(b"%d" % number, (sys.argv[1], 8125))
    time.sleep(0.1)
"""
UDP_RECEIVER = """
import socket
sock = socket.socket(type=socket.SOCK_DGRAM)
sock.bind(("", 8125))
sock.settimeout(30)
sock.recv(99)
"""
# Sends the frames that are given in hex, which needs only NET_RAW.
FRAME_SENDER = """
import socket, sys
sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
sock.bind(("eth0", 0))
for frame in sys.argv[1:]:
    sock.send(bytes.fromhex(frame))
"""
# Prints an empty line when it listens, and then each datagram up to the one that says "genuine".
DATAGRAM_PRINTER = """
import socket
sock = socket.socket(type=socket.SOCK_DGRAM)
sock.bind(("", 8126))
sock.settimeout(60)
text = ""
while print(text, flush=True) or text != "genuine":
    text = sock.recv(99).decode()
"""
# Opens as many connections as the DNS server has slots, and holds them until its input ends.
CONNECTION_HOG = """
import socket, sys
held = [socket.create_connection(("10.96.0.10", 53), 30) for _ in range(256)]
print(flush=True)
sys.stdin.read()
"""


class Tenant:
    """A namespace, and access to the network namespaces of its pods."""

    def __init__(self, lab, name):
        self.lab, self.name, self.pods = lab, name, {}

    def kubectl(self, *args, **options):
        return self.lab.kubectl("--namespace", self.name, *args, **options)

    def apply(self, *objects):
        self.kubectl("apply", "-f", "-", input=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))

    def run(self, *objects):
        """Applies the objects and waits until all pods are ready."""
        self.apply(*objects)
        def are_ready():
            self.pods = {item["metadata"]["name"]: item for item in json.loads(self.kubectl("get", "pods", "-o", "json"))["items"]}
            return all(item["status"].get("containerStatuses", [{}])[0].get("ready") for item in self.pods.values())
        wait_for(are_ready, "the pods")

    def ip(self, name):
        return self.pods[name]["status"]["podIP"]

    def cluster_ip(self, name):
        return self.kubectl("get", "service", name, "-o", "jsonpath={.spec.clusterIP}")

    def enter(self, name):
        """Returns the prefix of a command that runs in a pod's network namespace. It needs no agent."""
        item = self.pods[name]
        if "enter" not in item:
            machine = self.lab.machines[item["spec"]["nodeName"]]
            find = f"grep -ls 'POD_UID={item['metadata']['uid']}' /proc/[0-9]*/environ | head -1 | cut -d/ -f3"
            item["enter"] = machine.command("nsenter", "-n", "-t", wait_for(lambda: machine.sh(find).strip(), "the container"))
        return item["enter"]

    def output(self, name, *command):
        return subprocess.run([*self.enter(name), *command], capture_output=True, text=True, timeout=60).stdout

    def get(self, name, address, seconds=10):
        """Returns the response of a web server to a pod, or an empty string."""
        return self.output(name, "curl", "-s", "--noproxy", "*", "--connect-timeout", str(seconds), f"http://{address}/cgi-bin/who")

    def dig(self, name, *query):
        return self.output(name, "dig", "@10.96.0.10", "+short", "+tries=1", "+time=2", *query)

    def expect(self, allowed, denied):
        """Waits until exactly the `allowed` ones of these connections from a pod to an address succeed."""
        def is_enforced():
            with ThreadPoolExecutor(16) as pool:
                attempts = [*allowed, *denied]
                responses = pool.map(lambda attempt: self.get(*attempt, seconds=1), attempts)
                wrong = [attempt for attempt, response in zip(attempts, responses) if bool(response) != (attempt in allowed)]
            if wrong:
                raise RuntimeError(f"wrong outcome for {wrong}")
            return True
        wait_for(is_enforced, "the policies", 40)


@contextlib.contextmanager
def tenant(lab, name):
    lab.kubectl("create", "namespace", name)
    try:
        wait_for(lambda: lab.kubectl("get", "serviceaccount", "default", "--namespace", name), "the service account")
        yield Tenant(lab, name)
    finally:
        lab.kubectl("delete", "namespace", name, "--wait=false")


def pod(name, node, role, script=SERVE, **spec):
    container = {
        "name": "main", "image": "lab.test/web:1", "command": ["sh", "-c", script], "ports": [{"name": "http", "containerPort": 80}],
        "env": [{"name": "POD_UID", "valueFrom": {"fieldRef": {"fieldPath": "metadata.uid"}}}]}
    spec = {"nodeName": node, "terminationGracePeriodSeconds": 1, "containers": [container], **spec}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"role": role}}, "spec": spec}


def service(name, role, **spec):
    spec = {"selector": {"role": role}, "ports": [{"port": 80}], **spec}
    return {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}


def selecting(role):
    return {"podSelector": {"matchLabels": {"role": role}}}


def policy(name, role, **rules):
    spec = {**selecting(role), "policyTypes": [direction.title() for direction in rules], **rules}
    return {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": name}, "spec": spec}


def responder(response):
    return "".join(re.findall(r"pod=(\S+)", response))


@check
def network_policy(lab):
    """NetworkPolicies filter ingress and egress within a node, between nodes and through Services, from a pod's first packet."""
    with tenant(lab, "policies") as t:
        t.run(pod("db", "a", "db"), pod("near", "a", "client"), pod("far", "b", "client"), pod("stranger", "a", "stranger"), service("db", "db"))
        db, virtual, far = t.ip("db"), t.cluster_ip("db"), t.ip("far")
        paths = [(client, address) for client in ("near", "far", "stranger") for address in (db, virtual)]
        t.expect(paths, [])
        t.apply(policy("db", "db", ingress=[
            {"from": [selecting("client")], "ports": [{"port": "http"}]},
            {"from": [{"ipBlock": {"cidr": "10.244.0.0/16", "except": [f"{far}/32"]}}], "ports": [{"port": 82, "endPort": 90}]}]))
        t.expect([*paths[:4], ("stranger", f"{db}:82"), ("db", virtual), ("db", far)], [*paths[4:], ("near", f"{db}:81"), ("far", f"{db}:82")])
        # The pod's node reaches it for probes.
        assert_contains(lab.machines["a"].sh(f"curl -s --noproxy '*' -m 10 http://{db}:81/cgi-bin/who"), "pod=db")
        t.kubectl("label", "pod", "far", "role=former", "--overwrite")
        to_dns = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}}, "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}}
        t.apply(policy("client", "client", egress=[{"to": [selecting("db")]}, {"to": [to_dns], "ports": [{"port": 53, "protocol": "UDP"}]}]))
        t.expect(paths[:2], [("far", db), ("near", far), ("near", t.ip("stranger"))])
        wait_for(lambda: virtual in t.dig("near", "db.policies.svc.cluster.local"), "DNS over UDP", 20)
        # Whatever is not listed is denied, also on the pod's own node and outside the cluster.
        connects = lambda client, address, port: t.output(client, "sh", "-c", f"busybox nc -w 1 {address} {port} -e true && echo open") != ""
        for address, port in (("10.96.0.10", 53), (LAN_IP, 5000)):
            wait_for(lambda: connects("stranger", address, port), f"a connection to {address}", 20)
            assert_equal(connects("near", address, port), False)
        # The policy is created just before its pods, whose first action is to connect.
        first = lambda role: pod(role, "b", role, f"nc -w {2 if role == 'locked' else 20} {LAN_IP} 5000 -e true 2>/dev/null && echo open || echo closed; sleep 1000")
        t.apply(policy("locked", "locked", egress=[]), first("locked"), first("free"))
        assert_equal([wait_for(lambda: t.kubectl("logs", name), "the first attempt") for name in ("locked", "free")], ["closed\n", "open\n"])
        t.kubectl("delete", "networkpolicy", "--all")
        t.expect(paths, [])
        wait_for(lambda: all("tripod-policy" not in lab.machines[name].sh("nft list tables") for name in NODES), "removal of the tables", 20)


def udp_packet(source, destination, text):
    """Returns the EtherType and the IPv4 packet of a datagram for `DATAGRAM_PRINTER`."""
    header = struct.pack("!BBHIBBH4s4s", 0x45, 0, 28 + len(text), 0, 64, 17, 0, socket.inet_aton(source), socket.inet_aton(destination))
    checksum = struct.pack("!H", -sum(struct.unpack("!10H", header)) % 0xFFFF)
    return b"\x08\x00" + header[:10] + checksum + header[12:] + struct.pack("!4H", 8126, 8126, 8 + len(text), 0) + text.encode()


def arp_request(sender_mac, sender, target):
    """Returns the EtherType and an ARP request, from which the target learns the sender's address."""
    return struct.pack("!3H2BH6s4s6x4s", 0x806, 1, 0x800, 6, 4, 1, sender_mac, socket.inet_aton(sender), socket.inet_aton(target))


@check
def hostile_neighbor(lab):
    """A pod cannot forge another's IP or MAC address, poison ARP caches, or take all DNS connections."""
    with tenant(lab, "hostile") as t:
        t.run(policy("db", "db", ingress=[{"from": [selecting("client")]}]), *(pod(name, "a", name) for name in ("db", "client", "forger")))
        machine, db, client, forger = lab.machines["a"], t.ip("db"), t.ip("client"), t.ip("forger")
        t.expect([("client", db)], [("forger", db)])
        mac_of = lambda output: bytes.fromhex(json.loads(output)[0]["address"].replace(":", ""))
        mac = {name: mac_of(t.output(name, "ip", "-j", "link", "show", "eth0")) for name in t.pods}
        mac["gateway"], gateway = mac_of(machine.sh("ip -j link show tripod0")), db.rsplit(".", 1)[0] + ".1"
        send = lambda name, *frames: subprocess.run([*t.enter(name), "python3", "-c", FRAME_SENDER, *(frame.hex() for frame in frames)], check=True, timeout=60)
        port_of_client = lambda: [entry["ifname"] for entry in json.loads(machine.sh("bridge -j fdb show br tripod0")) if entry["mac"] == mac["client"].hex(":")]
        port, vlan_zero = port_of_client(), bytes.fromhex("81000000")
        link_local = [bytes.fromhex(f"0180c200000{group:x}") for group in range(16)]
        with subprocess.Popen([*t.enter("db"), "python3", "-c", DATAGRAM_PRINTER], stdout=subprocess.PIPE, text=True) as receiver:
            receiver.stdout.readline()
            send("forger",
                 mac["db"] + mac["forger"] + udp_packet(client, db, "bridged"),
                 mac["gateway"] + mac["forger"] + udp_packet(client, db, "routed"),
                 mac["db"] + mac["forger"] + vlan_zero + udp_packet(client, db, "tagged"),
                 mac["db"] + mac["forger"] + vlan_zero * 2 + udp_packet(client, db, "tagged-twice"),
                 mac["db"] + mac["forger"] + vlan_zero + udp_packet(forger, db, "tagged-own-source"),
                 mac["db"] + mac["forger"] + arp_request(mac["forger"], client, db),
                 mac["gateway"] + mac["forger"] + arp_request(mac["forger"], client, gateway),
                 mac["db"] + mac["client"] + udp_packet(client, db, "stolen-mac"),
                 *(group + mac["client"] + udp_packet(forger, db, "link-local") for group in link_local))
            caches = t.output("db", "ip", "neighbor", "show", client) + machine.sh(f"ip neighbor show {client}")
            outcome = {"poisoned": caches.count(mac["forger"].hex(":")), "port": port_of_client()}
            send("client", mac["db"] + mac["client"] + udp_packet(client, db, "genuine"))
            outcome["received"] = receiver.stdout.read().split()
        assert_equal((len(port), outcome), (1, {"poisoned": 0, "port": port, "received": ["genuine"]}))
        with subprocess.Popen([*t.enter("forger"), "python3", "-c", CONNECTION_HOG], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as hog:
            assert_equal(hog.stdout.readline(), b"\n")
            assert_equal(t.dig("client", "+tcp", "+time=30", "kubernetes.default.svc.cluster.local"), "10.96.0.1\n")


@check
def node_view_of_pods(lab):
    """A node reads only the labels, addresses and named ports of other nodes' pods."""
    directory = next(lab.machines["a"].dir.rglob("node.key")).parent
    def get(path, accept="application/json"):
        credentials = ["--cert", directory / "node.key", "--key", directory / "node.key", "--cacert", lab.dir / "m1.etcd/kubernetes/ca.crt"]
        return lab.machines["lan"].run("curl", "-sS", "--noproxy", "*", *credentials, "-H", f"Accept: {accept}", f"https://{MEMBERS['m1']}:6443/api/v1/{path}", errors="replace").stdout
    remote = next(item for item in json.loads(get("pods?view=network"))["items"] if item["spec"].get("nodeName") == "b" and item["metadata"].get("labels", {}).get("app") == "web")
    assert_equal(remote["spec"]["containers"], [{"name": "web", "ports": [{"name": "http", "containerPort": 80, "protocol": "TCP"}]}])
    name = remote["metadata"]["name"]
    for path, accept in (("includeObject=Object", "application/json;as=Table;g=meta.k8s.io;v=v1"), ("", "application/vnd.kubernetes.protobuf"),
                         ("watch=1&timeoutSeconds=1", "application/json")):
        response = get(f"pods?view=network&{path}", accept)
        # Protobuf has no field names, so look for values too.
        hidden = re.findall('"image"|"envFrom"|"annotations"|"managedFields"|lab.test/|shop|FieldsV1', response)
        assert_equal((name in response, hidden), (True, []))
    for path in ("pods", "secrets?view=network", f"namespaces/default/pods/{name}?view=network", f"namespaces/default/pods/{name}/log?view=network"):
        assert_equal(json.loads(get(path))["code"], 403)


@check
def service_options(lab):
    """Services honor affinity, traffic policies, source ranges and size limits, UDP flows follow endpoints, and DNS lists peers."""
    with tenant(lab, "balancing") as t:
        affinity = lambda seconds: {"sessionAffinity": "ClientIP", "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": seconds}}}
        ports = [{"name": f"p{port}", "port": port} for port in range(1, 501)]
        ranges = [f"203.0.113.{host}/32" for host in range(50)]
        t.run(*(pod(f"on-{node}", node, "server", hostname=f"on-{node}", subdomain="peers") for node in NODES), pod("client", "a", "client"),
              service("huge", "none", type="LoadBalancer", allocateLoadBalancerNodePorts=False, ports=ports, loadBalancerSourceRanges=ranges),
              service("any", "server"), service("sticky", "server", **affinity(600)), service("brief", "server", **affinity(1)),
              service("local", "server", internalTrafficPolicy="Local"), service("close", "server", trafficDistribution="PreferSameZone"),
              service("peers", "server", clusterIP="None", ports=[{"name": "main", "port": 8080, "targetPort": 80}]),
              service("outer", "server", type="LoadBalancer", externalTrafficPolicy="Local", loadBalancerSourceRanges=[f"{LAN_IP}/32"]))
        def responders(name, count=12):
            address = t.cluster_ip(name)
            return {responder(t.get("client", address)) for _ in range(count)}
        wait_for(lambda: responders("any") == {"on-a", "on-b"}, "both endpoints")
        for name in ("local", "close"):
            wait_for(lambda: responders(name) == {"on-a"}, f"only the near endpoint of {name}", 20)
        wait_for(lambda: "ServiceTooLarge" in t.kubectl("events", "--for", "service/huge"), "the Event", 20)
        wait_for(lambda: responders("sticky", 1) != {""} and responders("brief", 1) != {""}, "the Services with affinity", 20)
        chosen = responders("sticky")
        assert_equal(len(chosen), 1)
        def remembers_client(name):
            address = t.cluster_ip(name)
            sets = [item["set"] for item in json.loads(lab.machines["a"].sh("nft -j list table ip tripod"))["nftables"] if "set" in item]
            return any(item.get("elem") for item in sets if item["name"].startswith(f"clients-{address}-"))
        wait_for(lambda: not remembers_client("brief"), "the affinity to expire", 20)

        # A cluster IP leads to another node also from a host address to which that node has no route,
        # and from a client that routes the Service CIDR to a node.
        t.kubectl("label", "pod", "on-b", "far=yes")
        t.apply(service("far", "server", selector={"far": "yes"}))
        far, hidden = t.cluster_ip("far"), "203.0.113.77"
        curl = f"curl -s --noproxy '*' --connect-timeout 1 http://{far}/cgi-bin/who"
        for machine, kind, entry, options in (("a", "addr", f"{hidden}/32 dev lo", f"--interface {hidden}"), ("lan", "route", f"{far}/32 via {NODES['a']}", "")):
            run = lab.machines[machine].sh
            run(f"ip {kind} add {entry}")
            try:
                wait_for(lambda: "pod=on-b" in run(f"{curl} {options}"), f"the cluster IP on {machine}", 20)
            finally:
                run(f"ip {kind} delete {entry}")

        # A load balancer's address keeps the client's address and admits only the source ranges.
        lan, address = lab.machines["lan"], "198.51.100.8"
        t.kubectl("patch", "service", "outer", "--subresource=status", "--type=merge", "-p", json.dumps({"status": {"loadBalancer": {"ingress": [{"ip": address}]}}}))
        fetch = lambda source: lan.run("curl", "-s", "--noproxy", "*", "--connect-timeout", "1", "--interface", source, f"http://{address}/cgi-bin/who", check=False).stdout
        lan.sh(f"ip route add {address}/32 via {NODES['b']}")
        try:
            assert_contains(wait_for(lambda: fetch(LAN_IP), "the load balancer's address", 20), "pod=on-b", LAN_IP)
            assert_equal(fetch(MEMBERS["m1"]), "")
        finally:
            lan.sh(f"ip route delete {address}/32")

        name = "peers.balancing.svc.cluster.local"
        peers = {f"0 100 80 on-{node}.{name}." for node in NODES}
        for query in (name, f"_main._tcp.{name}"):
            wait_for(lambda: set(t.dig("client", query, "SRV").splitlines()) == peers, f"the SRV records of {query}", 20)
        for query, *parts in ((["-x", t.ip("on-b")], f"on-b.{name}."), (["dns-version.cluster.local", "TXT", "+tcp"], '"1.1.0"'),
                              ([name, "SRV", "+noshort", "+all"], "ADDITIONAL SECTION", t.ip("on-b")), ([f"none.{name}", "+noshort", "+all"], "NXDOMAIN", "SOA")):
            wait_for(lambda: all(part in t.dig("client", *query) for part in parts), f"{parts} for {query}", 20)

        # One socket keeps sending while the endpoint is replaced.
        sink = lambda node: service("sink", "server", selector={"sink": node}, ports=[{"port": 8125, "protocol": "UDP"}])
        t.apply(sink("none"))
        sender = subprocess.Popen([*t.enter("client"), "python3", "-c", UDP_SENDER, t.cluster_ip("sink")], start_new_session=True)
        try:
            for node in NODES:
                t.kubectl("label", "pod", f"on-{node}", f"sink={node}")
                t.apply(sink(node))
                subprocess.run([*t.enter(f"on-{node}"), "python3", "-c", UDP_RECEIVER], check=True, timeout=60)
        finally:
            os.killpg(sender.pid, signal.SIGKILL)
            sender.wait()
        # Affinity has survived those updates of the table.
        assert_equal((remembers_client("sticky"), responders("sticky", 3)), (True, chosen))


@check
def agent_is_away(lab):
    """Pods keep DNS, API access and their NetworkPolicies while their node's agent is not running, and afterwards."""
    with tenant(lab, "away") as t:
        t.run(policy("db", "db", ingress=[{"from": [selecting("client")]}]), pod("db", "a", "db"), pod("client", "a", "client"), pod("stranger", "a", "stranger"))
        def everything_works():
            t.expect([("client", t.ip("db"))], [("stranger", t.ip("db"))])
            for transport in ("+notcp", "+tcp"):
                wait_for(lambda: t.dig("client", transport, "kubernetes.default.svc.cluster.local") == "10.96.0.1\n", "DNS", 20)
            assert_equal(t.output("client", "curl", "-sk", "--noproxy", "*", "-m", "20", "https://10.96.0.1/livez"), "ok")
        everything_works()
        machine = lab.machines["a"]
        is_listening = lambda: "10.96.0.10:53" in machine.sh("ss -Hlun")
        machine.run("pkill", "-9", "-f", "tripod node")
        try:
            wait_for(lambda: not is_listening(), "the agent to stop")
            everything_works()
        finally:
            lab.start_agent("a")
        wait_for(is_listening, "the agent's DNS server")
        wait_for(lambda: t.kubectl("exec", "db", "--", "hostname"), "exec through the new agent")
        everything_works()
