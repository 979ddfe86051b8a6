#!/usr/bin/env python3
"""Turns the built-ins off on a cluster that has been using them, and on again. Requires root."""

import json

import runner
from lab import EXTERNAL_IP, LAN_IP
from tools import assert_contains, assert_equal
from workloads import Namespace, PlainLab, pod, poll

AGENT_FLAGS = ["--disable-service-proxy", "--disable-network-policy", "--disable-ingress", "--cluster-dns", LAN_IP]
MEMBER_FLAGS = ["--default-storage-class=false", "--enable-metrics-api=false"]
CLUSTER_IP, NODE_PORT = "10.96.0.77", 30080


def claim(name):
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}
    return {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec}


def claim_user(name):
    return pod(name, container={"volumeMounts": [{"name": "data", "mountPath": "/data"}]},
               volumes=[{"name": "data", "persistentVolumeClaim": {"claimName": name}}])


def restart(lab, agent_flags, member_flags):
    lab.agent_flags, lab.member_flags = agent_flags, member_flags
    for node in lab.node_ips:
        lab.stop_agent(node, "TERM")
    lab.machines["lan"].run("pkill", "-f", f"^{lab.tripod} serve ")
    lab.members["m1"].wait()
    lab.start_member("m1")
    poll(lambda: lab.kubectl("get", "--raw", "/readyz"), "the member")
    for node in lab.node_ips:
        lab.start_agent(node)


def observe(lab, space):
    """Returns, for each effect of a built-in, whether it is present."""
    node, address = lab.machines["a"], lab.node_ips["a"]
    connects = lambda host, port: space.sh("client", f"nc -w 2 {host} {port} -e true 2>/dev/null && echo open; true") != ""
    serves = lambda port: "pod=web" in lab.machines["lan"].run("curl", "-s", "--noproxy", "*", "-m", "2", f"http://{address}:{port}/cgi-bin/who", check=False).stdout
    rules = node.sh("nft list ruleset")
    return {
        "cluster IP": connects(CLUSTER_IP, 80),
        "node port": serves(NODE_PORT),
        "Service rules": any(part in rules for part in (CLUSTER_IP, str(NODE_PORT))),
        "isolation": not connects(space.get("locked")["status"]["podIP"], 80),
        "policy rules": "tripod-policy" in rules or "tripod-sources" in rules,
        "DNS port": node.sh("ss -Hltun 'sport = :53'") != "",
        "DNS rules": "dport 53" in rules,
        "Ingress": serves(80),
        "Ingress ports": node.sh("ss -Hltn '( sport = :80 or sport = :443 )'") != "",
        "Ingress status": address in space.kubectl("get", "ingress", "web", "-o", "jsonpath={.status}"),
        "metrics": lab.kubectl("top", "node", "a", check=False).returncode == 0,
        "metrics discovery": "metrics.k8s.io" in lab.kubectl("get", "--raw", "/apis"),
    }


def wait_until_all(lab, space, is_on):
    def matches():
        wrong = [name for name, is_present in observe(lab, space).items() if is_present != is_on]
        if wrong:
            raise RuntimeError(f"not yet: {wrong}")
        return True
    poll(matches, f"all built-ins to be {'on' if is_on else 'off'}")


def resolve(space, name):
    """Starts a pod, and returns how it resolves the Service's name."""
    space.create(pod(name, nodeName="a"))
    space.running(name)
    return poll(lambda: space.sh(name, "nslookup -type=a web.default.svc.cluster.local"), "a DNS response")


def on_by_default(lab):
    """Without flags, every built-in takes effect."""
    space = Namespace(lab)
    serve = "exec httpd -f -p 80 -h /www"
    service = {"type": "NodePort", "clusterIP": CLUSTER_IP, "selector": {"app": "web"}, "ports": [{"port": 80, "nodePort": NODE_PORT}]}
    space.create(pod("web", serve, {"app": "web"}, nodeName="b"), pod("locked", serve, {"app": "locked"}, nodeName="a"), pod("client", nodeName="a"),
                 {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": service}, claim("old"), claim_user("old"),
                 {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "locked"},
                  "spec": {"podSelector": {"matchLabels": {"app": "locked"}}}})
    space.kubectl("create", "ingress", "web", "--default-backend=web:80")
    for name in ("web", "locked", "client", "old"):
        space.running(name)
    space.sh("old", "echo precious > /data/note")
    wait_until_all(lab, space, True)
    assert_contains(resolve(space, "before"), CLUSTER_IP)


def turned_off(lab):
    """With the flags, no built-in takes effect or leaves rules behind, and the pod network and old volumes still work."""
    space = Namespace(lab)
    restart(lab, AGENT_FLAGS, MEMBER_FLAGS)
    wait_until_all(lab, space, False)
    lab.kubectl("delete", "storageclass/tripod-local", "ingressclass/tripod")
    space.create(claim("new"), claim_user("new"))
    assert_contains(resolve(space, "during"), EXTERNAL_IP)
    assert_contains(space.unschedulable("new"), "unbound")
    # A rule of another proxy is not shadowed by one that rejects unknown Service addresses.
    web = space.get("web")["status"]["podIP"]
    lab.machines["a"].sh(f"iptables -t nat -A PREROUTING -d {CLUSTER_IP} -j DNAT --to-destination {web}")
    try:
        for address in (web, CLUSTER_IP):
            assert_contains(space.sh("client", f"wget -qO- http://{address}/cgi-bin/who"), "pod=web")
    finally:
        lab.machines["a"].sh(f"iptables -t nat -D PREROUTING -d {CLUSTER_IP} -j DNAT --to-destination {web}")
    assert_equal(space.sh("old", "cat /data/note"), "precious\n")
    assert_equal(json.loads(lab.kubectl("get", "storageclasses,ingressclasses", "-o", "json"))["items"], [])


def turned_on_again(lab):
    """Without the flags again, every built-in returns."""
    space = Namespace(lab)
    restart(lab, [], [])
    wait_until_all(lab, space, True)
    assert_contains(resolve(space, "after"), CLUSTER_IP)
    space.running("new")


if __name__ == "__main__":
    runner.main(__doc__, [turned_off, turned_on_again], always=[on_by_default], make_lab=PlainLab, members=["m1"])
