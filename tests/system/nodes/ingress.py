"""Checks of the built-in Ingress controller."""

import contextlib
import json
import re
import time

from lab import NODES, wait_for
from tools import assert_contains, assert_equal, check, pods

HOST = "web.lab.test"
NO_INGRESS_LABEL = "node-restriction.kubernetes.io/no-ingress"


def create_ingress(lab, name, host, *args, service="web", **options):
    return lab.kubectl("create", "ingress", name, f"--rule={host}/*={service}:80", *args, **options)


def curl(lab, node, url, *args):
    """Requests a URL through a node. Returns the body, the status and the HTTP version, or curl's error."""
    result = lab.machines["lan"].run("curl", "-sS", "--noproxy", "*", "--max-time", "20", "--connect-to", f"::{NODES[node]}:",
                                     "-w", "status=%{http_code} http=%{http_version}", *args, url, check=False)
    return result.stdout + result.stderr


def wait_for_response(lab, node, url, part, *args):
    wait_for(lambda: assert_response(curl(lab, node, url, *args), part), f"{part!r} from {url} through {node}")


def assert_response(response, part):
    if part not in response:
        raise RuntimeError(response)
    return True


def wait_for_addresses(lab, name, *nodes):
    addresses = lambda: lab.kubectl("get", "ingress", name, "-o", "jsonpath={.status.loadBalancer.ingress[*].ip}").split()
    wait_for(lambda: addresses() == [NODES[node] for node in nodes], f"the addresses of {nodes} in the status")


def wait_for_event(lab, reason, part):
    wait_for(lambda: part in lab.kubectl("get", "events", "-A", f"--field-selector=reason={reason}"), f"a {reason} Event")


def listeners(lab, node):
    return lab.machines[node].sh("ss -Htln '( sport = :80 or sport = :443 )'")


@contextlib.contextmanager
def ingresses(lab):
    """Deletes all Ingresses afterwards, and waits until the nodes have closed their ports."""
    wait_for(lambda: lab.kubectl("get", "ingressclass", "tripod"), "the IngressClass")
    try:
        yield
    finally:
        lab.kubectl("delete", "ingress", "--all", "--all-namespaces")
    wait_for(lambda: not any(listeners(lab, node) for node in NODES), "the ports to close")


def put_certificate(lab, secret, host, key=None):
    """Creates or replaces a TLS Secret with a new self-signed certificate, and returns the certificate's path."""
    certificate, own_key = lab.dir / f"{secret}.crt", lab.dir / f"{secret}.key"
    lab.machines["lan"].run("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "2",
                            "-subj", f"/CN={host}", "-addext", f"subjectAltName=DNS:{host}", "-out", certificate, "-keyout", own_key)
    data = {"tls.crt": certificate.read_text(), "tls.key": key or own_key.read_text()}
    lab.kubectl("apply", "-f", "-", input=json.dumps(
        {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": secret}, "type": "kubernetes.io/tls", "stringData": data}))
    return certificate


@check
def ingress_routes(lab):
    """An Ingress of the default class is served by every node that can open its ports, and balances across pods."""
    url = f"http://{HOST}/cgi-bin/who"
    with ingresses(lab):
        assert_equal([listeners(lab, node) for node in NODES], ["", ""])
        script = "import socket, time; held = [socket.create_server(('', port)) for port in (80, 443)]; time.sleep(300)"
        pid_file = lab.dir / "squatter.pid"
        lab.machines["b"].start("squatter", "sh", "-c", f'echo $$ > {pid_file}; exec python3 -c "$0"', script)
        wait_for(lambda: listeners(lab, "b").count("LISTEN") == 2, "another program to take the ports")
        try:
            create_ingress(lab, "web", HOST)
            wait_for_event(lab, "FailedIngressPort", "port 80")
            wait_for_addresses(lab, "web", "a")
        finally:
            lab.machines["b"].sh(f"kill $(cat {pid_file})")
        wait_for_addresses(lab, "web", "a", "b")
        for node in NODES:
            responding = lambda: set(re.findall(r"pod=(\S+)", curl(lab, node, url, *[url] * 7)))
            wait_for(lambda: responding() == {pod["metadata"]["name"] for pod in pods(lab)}, "a response from every pod")
        assert_contains(curl(lab, "a", "http://other.lab.test/"), "status=404")
        create_ingress(lab, "canary", HOST, "--annotation=ingress.tripod.io/match-headers=X-Canary=yes", service="absent")
        wait_for_response(lab, "a", url, "status=503", "-H", "x-canary: yes")
        wait_for_event(lab, "InvalidBackend", "Service absent not found")
        assert_contains(curl(lab, "a", url, "-H", "x-canary: no"), "status=200")
        misspelled = create_ingress(lab, "typo", HOST, "--annotation=ingress.tripod.io/match-header=a=b", check=False)
        assert_contains(misspelled.stderr, "ingress.tripod.io/match-header is unknown")


@check
def ingress_tls(lab):
    """HTTPS uses the current certificate of each host, and nodes can read no other Secret for it."""
    hosts = {"first": HOST, "second": "second.lab.test"}
    can_read = lambda secret: lab.kubectl(
        "get", "secret", secret, "--as=system:node:b", "--as-group=system:nodes", check=False).returncode == 0
    url = f"https://{HOST}/cgi-bin/who"
    with ingresses(lab):
        certificates = {secret: put_certificate(lab, secret, host) for secret, host in hosts.items()}
        lab.kubectl("create", "secret", "generic", "password", "--from-literal=a=b")
        assert_equal(can_read("first"), False)
        rules = [f"--rule={host}/*=web:80,tls={secret}" for secret, host in {**hosts, "password": "third.lab.test"}.items()]
        lab.kubectl("create", "ingress", "web", *rules)
        for secret, host in hosts.items():
            for node, version in (("a", "2"), ("b", "1.1")):
                wait_for_response(lab, node, f"https://{host}/cgi-bin/who", f"status=200 http={version}",
                                  "--cacert", certificates[secret], f"--http{version}")
        wait_for_event(lab, "MissingCertificate", "Secret password")
        assert_contains(curl(lab, "a", "https://third.lab.test/", "--insecure"), "curl: (35)")
        assert_equal([can_read("first"), can_read("password")], [True, False])
        wait_for_response(lab, "a", url, "status=200", "--cacert", put_certificate(lab, "first", HOST))
        put_certificate(lab, "first", HOST, key="not a key")
        wait_for_event(lab, "InvalidCertificate", "tls.key has no PEM private key")
        assert_contains(curl(lab, "a", url, "--insecure"), "status=200")
        lab.kubectl("label", "node", "b", f"{NO_INGRESS_LABEL}=true")
        try:
            wait_for_addresses(lab, "web", "a")
            wait_for(lambda: not can_read("first"), "the node to lose access to the Secret")
        finally:
            lab.kubectl("label", "node", "b", f"{NO_INGRESS_LABEL}-")
        lab.kubectl("delete", "secret", *hosts, "password")
        wait_for_response(lab, "a", url, "curl: (35)", "--insecure")


@check
def ingress_host_ownership(lab):
    """Another namespace cannot take over a host, neither with a new Ingress nor by editing an older one."""
    url, other = f"http://{HOST}/cgi-bin/who", "--namespace=kube-public"
    with ingresses(lab):
        create_ingress(lab, "older", "older.lab.test", other)
        second = int(time.time())
        wait_for(lambda: int(time.time()) > second, "a later creation timestamp")
        create_ingress(lab, "web", HOST)
        wait_for_addresses(lab, "web", "a", "b")
        for host in (HOST, "*.lab.test"):
            patch = json.dumps([{"op": "replace", "path": "/spec/rules/0/host", "value": host}])
            result = lab.kubectl("patch", "ingress", "older", other, "--type=json", "--dry-run=server", "-p", patch, check=False)
            assert_contains(result.stderr, f'host "{HOST}" belongs to another namespace')
        lab.kubectl("create", "ingress", "newer", other, f"--rule={HOST}/cgi-bin/who=web:80", "--rule=newer.lab.test/*=web:80")
        wait_for_event(lab, "HostConflict", f"Host {HOST} is not served")
        wait_for_response(lab, "a", "http://newer.lab.test/", "status=503")
        assert_contains(curl(lab, "a", url), "status=200")
        lab.kubectl("delete", "ingress", "web")
        wait_for_response(lab, "a", url, "status=503")
