#!/usr/bin/env python3
"""Generates a matrix of certificates, and compares what Tripod and etcd accept: certificates.py TRIPOD [ETCD_DIRECTORY]

Each is presented by a client, and by a server to the command-line client, whose verifier the peers use too. Tripod must reject
what etcd rejects. It must accept the rest, or else give the reason that is expected here.
"""

import contextlib
import http.client
import os
import socket
import ssl
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent / "migration"))
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "support"))
from harness import member_flags, port
from lab import ETCD, Process, until, workspace

TRIPOD = Path(sys.argv[1]).resolve()
ETCD = Path(sys.argv[2]).resolve() if sys.argv[2:] else ETCD
KEYS = {
    **{curve: f"EC -pkeyopt ec_paramgen_curve:{curve}" for curve in ("P-224", "P-256", "P-384", "P-521")},
    **{f"RSA-{bits}": f"RSA -pkeyopt rsa_keygen_bits:{bits}" for bits in (1024, 2048, 2560, 3072)},
    "Ed25519": "ED25519",
}
# Keys that Tripod rejects in any certificate, and those that it only cannot sign with.
WEAK_KEYS = {"RSA-1024": "1024 bits", "P-224": "elliptic curve"}
NO_SIGNING = ("RSA-1024", "RSA-2560", "P-224")
CA = "basicConstraints=critical,CA:TRUE"
SAN = "subjectAltName=IP:127.0.0.1"
PERMITTED = f"{CA}\nnameConstraints=critical,permitted;IP:127.0.0.0/255.0.0.0"
EXCLUDED = f"{CA}\nnameConstraints=critical,excluded;IP:127.0.0.0/255.0.0.0"


@dataclass
class Case:
    name: str
    key: str = "P-256"
    ca_key: str = "P-256"
    options: str = "-sha256"
    extensions: str = SAN
    # The extensions of each intermediate, from the root down.
    intermediates: tuple = ()
    root: str = CA
    reason: str = ""
    is_trusted: bool = True


def cases():
    yield from (Case(f"key {key}", key=key, reason=WEAK_KEYS.get(key, "")) for key in KEYS)
    for key in KEYS:
        hashes = ("sha1", "sha224", "sha256", "sha384", "sha512") if key in ("P-256", "P-384", "P-521", "RSA-2048") else ("sha256",)
        for digest in hashes:
            reason = {"sha1": "SHA-1", "sha224": "SHA-224"}.get(digest, WEAK_KEYS.get(key, ""))
            yield Case(f"CA {key} {digest}", ca_key=key, options="" if key == "Ed25519" else f"-{digest}", reason=reason)
    yield Case("RSA-PSS", ca_key="RSA-2048", options="-sha256 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest")
    yield Case("long serial", options="-set_serial 0x7f" + "ff" * 24)
    leaves = {
        "plain": SAN,
        "version 1": "",
        "CA:TRUE": f"{SAN}\n{CA}",
        "any usage": f"{SAN}\nextendedKeyUsage=anyExtendedKeyUsage",
    }
    contexts = {
        "direct": {},
        "untrusted": {"is_trusted": False},
        "expired": {"options": "-days -1"},
        "SHA-1": {"options": "-sha1", "reason": "SHA-1"},
        "intermediate": {"intermediates": (CA,)},
        "two intermediates": {"intermediates": (CA, CA)},
        "path too long": {"intermediates": (f"{CA},pathlen:0", CA)},
        "issued by a leaf": {"intermediates": ("basicConstraints=CA:FALSE",)},
        "issued by a version 1 leaf": {"intermediates": ("",)},
        "issuer for e-mail": {"intermediates": (f"{CA}\nextendedKeyUsage=emailProtection",)},
        "excluded name": {"root": EXCLUDED, "reason": "not supported"},
    }
    for leaf, extensions in leaves.items():
        yield from (Case(f"{leaf}, {context}", extensions=extensions, **settings) for context, settings in contexts.items())
    yield Case("permitted name", root=PERMITTED)
    yield Case("CA:TRUE, permitted name", root=PERMITTED, extensions=leaves["CA:TRUE"], reason="not supported")
    yield Case("CA:TRUE, other host", extensions=f"subjectAltName=IP:127.0.0.9\n{CA}")
    yield Case("CA:TRUE, for e-mail", extensions=f"{SAN}\n{CA}\nextendedKeyUsage=emailProtection")
    yield Case("issuer with any usage", intermediates=(f"{CA}\nextendedKeyUsage=anyExtendedKeyUsage",))
    for name, extension in {
        "server only": "extendedKeyUsage=serverAuth",
        "client only": "extendedKeyUsage=clientAuth",
        "critical usage": "extendedKeyUsage=critical,serverAuth,clientAuth",
        "critical policies": "certificatePolicies=critical,1.2.3.4",
        "unknown extension": "1.2.3.4=ASN1:NULL",
        "unknown critical extension": "1.2.3.4=critical,ASN1:NULL",
    }.items():
        yield Case(name, extensions=f"{SAN}\n{extension}")
    yield Case("many names", extensions=f"{SAN},DNS:*.a.test,DNS:under_score,URI:spiffe://a/b,email:a@a.test")


def openssl(line, data=None):
    return subprocess.run(["openssl", *line.split()], input=data, check=True, capture_output=True).stdout


def issue(name, key, issuer, extensions, options=""):
    """Writes NAME.pem. `issuer` is the name and key of a certificate, or None."""
    Path(f"{name}.ext").write_text(extensions)
    signer = f"-CA {issuer[0]}.pem -CAkey {issuer[1]}.key" if issuer else f"-signkey {key}.key"
    request = openssl(f"req -new -key {key}.key -subj /CN={name}")
    openssl(f"x509 -req {signer} {options} -out {name}.pem" + f" -extfile {name}.ext" * bool(extensions), request)
    return name, key


def generate(index, case):
    issuer, chain = issue(f"root{index}", case.ca_key, None, case.root), ""
    for level, extensions in enumerate(case.intermediates):
        issuer = issue(f"issuer{index}-{level}", f"issuer{level}", issuer, extensions)
        chain = Path(f"{issuer[0]}.pem").read_text() + chain
    issue(f"leaf{index}", f"leaf-{case.key}", issuer, case.extensions, case.options)
    with open(f"leaf{index}.pem", "a") as file:
        file.write(chain)
    if not case.is_trusted:
        issue(f"root{index}", "issuer0", None, case.root)


class Server:
    def __init__(self, command, certificate, key, *flags):
        self.port, peer = port(), f"http://127.0.0.1:{port()}"
        self.url = f"https://127.0.0.1:{self.port}"
        self.process = Process(
            "server", *command, *member_flags("default", f"data{self.port}", self.url, {"default": peer}),
            "--heartbeat-interval=20", "--election-timeout=100", f"--cert-file={certificate}", f"--key-file={key}", *flags)
        is_ready = lambda: "serving client traffic" in self.process.log() or "ready to serve" in self.process.log()
        until("the server is ready or has failed", lambda: self.process.child.poll() is not None or is_ready())

    def responds(self, version, *certificate):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode, context.maximum_version = False, ssl.CERT_NONE, version
        context.set_ciphers("DEFAULT:@SECLEVEL=0")
        if certificate:
            context.load_cert_chain(*certificate)
        with contextlib.suppress(OSError, http.client.HTTPException):
            connection = http.client.HTTPSConnection("127.0.0.1", self.port, timeout=30, context=context)
            connection.request("GET", "/version")
            return connection.getresponse().status == 200
        return False


class Impostor:
    """Presents a certificate, and notes whether a client completes the handshake."""

    def __init__(self, index, case):
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.set_ciphers("DEFAULT:@SECLEVEL=0")
        self.context.set_alpn_protocols(["h2"])
        self.context.load_cert_chain(f"leaf{index}.pem", f"leaf-{case.key}.key")

    def is_trusted_by(self, command, reason=""):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            listener.settimeout(60)
            timeout = "--command-timeout=2s" if reason else "--command-timeout=60s"
            client = Process("client", *command, f"--endpoints=https://127.0.0.1:{listener.getsockname()[1]}", "--cacert=roots.pem", timeout, "get", "a")
            try:
                while True:
                    with contextlib.suppress(OSError), self.context.wrap_socket(listener.accept()[0], server_side=True) as connection:
                        return connection.recv(3) == b"PRI"
                    if not reason:
                        return False
                    # The client reports its last error when it gives up.
                    listener.settimeout(0.5)
                    if client.child.poll() is not None:
                        assert reason in client.log() and 'certificate "CN=' in client.log(), client.log()
                        return False
            finally:
                client.kill()


failures, counts = [], {"accepted by both": 0, "rejected by both": 0, "rejected with a reason": 0}


def compare(name, reference, candidate, reason):
    if candidate and not reference or reference and candidate == bool(reason) and not (candidate and reason == "not supported"):
        failures.append(f"{name}: etcd accepts: {reference}, Tripod accepts: {candidate}")
    else:
        counts["accepted by both" if candidate else "rejected with a reason" if reference else "rejected by both"] += 1


with workspace(), ThreadPoolExecutor(2) as pool:
    for name, key in [*KEYS.items(), *((f"leaf-{name}", key) for name, key in KEYS.items()), ("issuer0", KEYS["P-256"]), ("issuer1", KEYS["P-256"])]:
        openssl(f"genpkey -algorithm {key} -out {name}.key")
    matrix = list(enumerate(cases()))
    list(pool.map(lambda item: generate(*item), matrix))
    Path("roots.pem").write_text("".join(Path(f"root{index}.pem").read_text() for index, _ in matrix))
    commands, versions = ([ETCD / "etcd"], [TRIPOD, "serve"]), (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3)
    own = "leaf1.pem", "leaf-P-256.key"
    servers = [Server(command, *own, "--client-cert-auth", "--trusted-ca-file=roots.pem", "--enable-grpc-gateway=false") for command in commands]
    explained = set()
    for index, case in matrix:
        for version in versions:
            present = lambda server: server.responds(version, f"leaf{index}.pem", f"leaf-{case.key}.key")
            reference, candidate = map(present, servers)
            compare(f"client, {version.name}, {case.name}", reference, candidate, case.reason)
        is_new = case.reason not in explained
        if reference and not candidate and is_new and case.reason:
            # The log has one rejection per second.
            has_line = lambda: any(case.reason in line and f'{index}\\" is rejected' in line for line in servers[1].process.log().splitlines())
            until(f"the log explains '{case.name}'", lambda: not present(servers[1]) and has_line(), 20)
        impostor = Impostor(index, case)
        reference = impostor.is_trusted_by([ETCD / "etcdctl"])
        candidate = impostor.is_trusted_by([TRIPOD, "ctl"], case.reason if reference and is_new else "")
        compare(f"server, {case.name}", reference, candidate, case.reason)
        explained |= {case.reason} if reference else set()

    for index, key in enumerate(KEYS):
        # The traditional format is the one of cfssl and kubeadm.
        for form in ("", "-traditional") if key in ("P-521", "RSA-2048") else ("",):
            openssl(f"pkey -in leaf-{key}.key {form} -out own.key")
            pair = [Server(command, f"leaf{index}.pem", "own.key", "--enable-grpc-gateway=false") for command in commands]
            reason = f"leaf{index}.pem is not supported" if key in NO_SIGNING else ""
            for version in versions:
                compare(f"own key {key}{form}, {version.name}", *(server.responds(version) for server in pair), reason)
            assert reason in pair[1].process.log(), pair[1].process.log()
            for server in pair:
                server.process.kill()
print(*failures, f"{len(matrix)} certificates: {counts}", sep="\n")
sys.exit(bool(failures))
