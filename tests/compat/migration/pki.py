#!/usr/bin/env python3
"""Moves from an etcd with mutual TLS to a manifest with its PKI: pki.py TRIPOD

The client keeps its CA, its certificate and the name of its load balancer.
"""

import contextlib
import json
import shutil
import socket
import ssl
import subprocess
import sys
from pathlib import Path

from lab import ETCD, Cluster, Process, port, until, workspace

TRIPOD = Path(sys.argv[1]).resolve()
BALANCER = "etcd.example.test"


def run(*command):
    result = subprocess.run(command, capture_output=True, text=True, timeout=60)
    if result.returncode:
        raise ValueError(result.stderr)
    return result.stdout


def issue(name, subject, names):
    flags = f"""-key key.pem -CA ca.pem -CAkey ca-key.pem -subj {subject} -out {name}.pem
        -addext subjectAltName={names} -addext basicConstraints=CA:FALSE
        -addext extendedKeyUsage=serverAuth,clientAuth"""
    run("openssl", "req", "-x509", *flags.split())


def etcdctl(endpoint, *arguments):
    files = "--cacert=ca.pem", "--cert=app.pem", "--key=key.pem"
    return run(ETCD / "etcdctl", f"--endpoints={endpoint}", *files, *arguments)


def is_served(context, address, name):
    """Returns whether the port keeps the connection open after the handshake."""
    with (
        socket.create_connection(address, 2) as plain,
        contextlib.suppress(ssl.SSLError, ConnectionError),
        context.wrap_socket(plain, server_hostname=name) as connection,
    ):
        try:
            return bool(connection.recv(1))
        except TimeoutError:
            return True
    return False


def move(name, server_files):
    subnet = "127.{}.{}".format(*port().to_bytes(2, "big"))
    hosts = [f"{subnet}.{host}" for host in (1, 2, 3)]
    issue("server", "/O=server", "IP:127.0.0.1")
    # kubespray's client certificates also name the members' hosts.
    issue("app", "/O=Example/CN=patroni", f"IP:{hosts[0]}")
    for index, host in enumerate(hosts):
        issue(f"m{index}", f"/CN=m{index}", f"IP:{host},DNS:{BALANCER}")
    issue("nameless", "/O=Example", "IP:127.0.0.1")
    context = ssl.create_default_context(cafile="ca.pem")
    context.load_cert_chain("nameless.pem", "key.pem")
    etcd = Cluster(f"{name}-etcd", [ETCD / "etcd"], 1, context)
    etcdctl(etcd.endpoints, "put", "leader", "pg1")

    files = {key: str(Path(file).resolve()) for key, file in server_files.items()}
    pki = {"ca-file": str(Path("ca.pem").resolve()), "names": [BALANCER], **files}
    members = [{"name": f"m{index}", "address": host} for index, host in enumerate(hosts)]
    manifest = {"cluster": name, "centers": [{"name": "only", "members": members}]}
    manifest["pki"] = {**pki, "default-role": "application"}
    Path("city.yaml").write_text(json.dumps(manifest))
    run(TRIPOD, "center", "render", "city.yaml")
    serve = TRIPOD, "serve", "--config-file=tripod.yaml"
    running = [Process(name, "env", "-C", f"tripod-centers/m{it}", *serve) for it in range(3)]
    until("the cluster is healthy", lambda: run(TRIPOD, "center", "status"))

    operator = Path("tripod-centers/client/env").read_text().split()
    source = f"--from={etcd.endpoints} --from-cacert=ca.pem --from-cert=app.pem --from-key=key.pem"
    cutover = Process("migrate", "env", *operator, TRIPOD, "migrate", "cutover", *source.split())
    cutover.finish(0, "Cut over")
    for host in hosts:
        assert etcdctl(f"https://{host}:2379", "get", "leader") == "leader\npg1\n"
        etcdctl(f"https://{host}:2379", "put", host, "written")
        assert is_served(context, (host, 2379), BALANCER)
    try:
        raise AssertionError(etcdctl(f"https://{hosts[0]}:2379", "user", "add", "eve:pw"))
    except ValueError as error:
        assert "requires the operator role" in str(error), error

    for certificate, key, is_peer in (
        ("tripod-centers/m0/member.pem", "tripod-centers/m0/member-key.pem", True),
        ("app.pem", "key.pem", False),
    ):
        peer = ssl.create_default_context(cafile="tripod-centers/m0/ca.pem")
        peer.load_cert_chain(certificate, key)
        assert is_served(peer, (hosts[1], 2380), hosts[1]) == is_peer, certificate

    for process in *running, *etcd.members:
        process.kill()
    shutil.rmtree("tripod-centers")


with workspace():
    run("openssl", "genrsa", "-traditional", "-out", "ca-key.pem")
    run("openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", "key.pem")
    run("openssl", "req", "-x509", "-key", "ca-key.pem", "-subj", "/CN=company", "-out", "ca.pem")
    move("signed", {"ca-key-file": "ca-key.pem"})
    move("given", {"cert-file": "{member}.pem", "key-file": "key.pem"})
