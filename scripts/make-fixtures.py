#!/usr/bin/env python3
"""Stores data with the build of COMMIT, and archives it with that build's answers.

Usage: scripts/make-fixtures.py COMMIT
       scripts/make-fixtures.py --binary PATH    with an existing build of that commit

Writes tests/fixtures/format-N, as the README in tests/fixtures describes. Needs git, openssl and
GNU tar.
"""

import base64
import contextlib
import http.client
import json
import re
import resource
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).resolve().parent.parent
CENTURY_S = 100 * 365 * 86_400
TIMEOUT_S = 120
MEMORY_BYTES_MAX = 3 << 30
TXN_OPS_MAX = 128
ROOT = ("root", "root-password")
LEASES = [101, 102, 103]
# Values that show whether a write has reached the store's files.
FLUSHED, UNFLUSHED = b"this-is-in-the-store", b"this-is-only-in-the-log"
# The keys that `write_history` and `write_tail` use, and all keys of Kubernetes.
APPLICATION, REGISTRY = (b"0", b"\0"), (b"/registry/", b"/registry0")
NAMESPACE = "namespaces/shop"

Json = dict[str, Any]
Span = tuple[bytes, bytes]


def b64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def span(keys: Span) -> Json:
    return {"key": b64(keys[0]), "range_end": b64(keys[1])}


def run(cwd: Path, *command: str | Path) -> str:
    return subprocess.check_output(command, cwd=cwd, text=True)


def wait(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        try:
            if condition():
                return
            cause = "not yet"
        except (OSError, RuntimeError, http.client.HTTPException) as error:
            cause = str(error)
        if time.monotonic() > deadline:
            raise RuntimeError(f"timed out waiting for {what}: {cause}")
        time.sleep(0.05)


@dataclass
class Api:
    """A member's client port or Kubernetes API."""

    host: str
    port: int
    # The CA, certificate and key.
    tls: Sequence[Path] = ()
    login: tuple[str, str] | None = None

    def send(self, method: str, path: str, body: Json | None = None) -> tuple[int, bytes]:
        headers = {"Content-Type": "application/json"}
        if self.login:
            login = {"name": self.login[0], "password": self.login[1]}
            anonymous = Api(self.host, self.port, self.tls)
            headers["Authorization"] = anonymous.post("/v3/auth/authenticate", login)["token"]
        connection = http.client.HTTPConnection(self.host, self.port, TIMEOUT_S)
        if self.tls:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.load_verify_locations(self.tls[0])
            context.load_cert_chain(self.tls[1], self.tls[2])
            connection = http.client.HTTPSConnection(
                self.host, self.port, timeout=TIMEOUT_S, context=context
            )
        with contextlib.closing(connection):
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            return response.status, response.read()

    def call(self, method: str, path: str, body: Json | None = None) -> Any:
        status, answer = self.send(method, path, body)
        if status >= 300:
            raise RuntimeError(f"{method} {path}: {status} {answer!r}")
        return json.loads(answer)

    def post(self, path: str, body: Json) -> Any:
        return self.call("POST", path, body)

    def put(self, key: bytes, value: bytes, lease: int = 0) -> int:
        answer = self.post("/v3/kv/put", {"key": b64(key), "value": b64(value), "lease": lease})
        return int(answer["header"]["revision"])

    def revision(self) -> int:
        return int(self.post("/v3/kv/range", {"key": b64(b"none")})["header"]["revision"])


def write_history(store: Api) -> int:
    """Writes every kind of change around a compaction, and returns the compact revision."""
    for lease in LEASES[:2]:
        store.post("/v3/lease/grant", {"ID": lease, "TTL": CENTURY_S + lease})
    store.put(b"app/old", b"written before the compaction")
    store.put(b"app/gone", b"deleted before the compaction")
    store.post("/v3/kv/deleterange", {"key": b64(b"app/gone")})
    revisions = [store.put(b"app/counter", b"%d" % count) for count in range(20)]
    store.put(b"binary/\0\xff\n", bytes(range(256)))
    store.put(b"\xff\xfe", b"")
    store.put(b"leased/a", b"a", LEASES[0])
    store.put(b"leased/moved", b"first", LEASES[0])
    store.put(b"leased/moved", b"second", LEASES[1])
    store.post("/v3/lease/grant", {"ID": 999, "TTL": CENTURY_S})
    store.put(b"leased/revoked", b"revoked", 999)
    store.post("/v3/lease/revoke", {"ID": 999})
    puts = [{"request_put": {"key": b64(b"txn/%d" % n), "value": b64(b"t")}} for n in range(4)]
    store.post("/v3/kv/txn", {"success": puts})
    store.post("/v3/kv/deleterange", span((b"txn/1", b"txn/3")))
    store.put(b"txn/1", b"created again")
    store.post("/v3/kv/compaction", {"revision": revisions[-4], "physical": True})
    for method, path in [
        ("PUT", "dir/a?value=1"),
        ("PUT", "dir/a?value=2"),
        ("PUT", "dir/gone?value=3"),
        ("DELETE", "dir/gone"),
        ("PUT", "dir/_hidden?value=4"),
        ("PUT", "empty?dir=true"),
        ("PUT", f"expiring?value=5&ttl={CENTURY_S}"),
        ("POST", "queue?value=6"),
    ]:
        store.call(method, f"/v2/keys/{path}")
    return revisions[-4]


def write_tail(store: Api) -> None:
    """Changes what `write_history` wrote."""
    store.post("/v3/lease/grant", {"ID": LEASES[2], "TTL": CENTURY_S})
    store.put(b"leased/tail", UNFLUSHED, LEASES[2])
    store.put(b"app/counter", b"last")
    stale = {"key": b64(b"app/counter"), "target": "VERSION", "result": "EQUAL", "version": 1}
    failure = [
        {"request_delete_range": {"key": b64(b"txn/0")}},
        {"request_put": {"key": b64(b"txn/\x80"), "value": b64(b"\0")}},
    ]
    store.post("/v3/kv/txn", {"compare": [stale], "failure": failure})
    store.call("PUT", "/v2/keys/dir/a?value=tail&prevValue=2")


def add_user(store: Api, name: str, *permissions: Json) -> None:
    """Adds a user, and a role of the same name."""
    store.post("/v3/auth/role/add", {"name": name})
    for permission in permissions:
        store.post("/v3/auth/role/grant", {"name": name, "perm": permission})
    store.post("/v3/auth/user/add", {"name": name, "password": f"{name}-password"})
    store.post("/v3/auth/user/grant", {"user": name, "role": name})


def write_objects(kube: Api, has_custom_resources: bool) -> list[str]:
    """Creates Kubernetes objects, and returns the paths of those that no controller changes."""
    paths = []

    def create(version: str, plural: str, kind: str, name: str, **fields: Any) -> None:
        path = f"/{'apis' if '/' in version else 'api'}/{version}/{plural}"
        body = {"apiVersion": version, "kind": kind, "metadata": {"name": name}, **fields}
        wait(path, lambda: kube.post(path, body))
        if kind != "Deployment":
            paths.append(f"{path}/{name}")

    create("v1", "namespaces", "Namespace", "shop")
    create("v1", f"{NAMESPACE}/configmaps", "ConfigMap", "settings", data={"city": "上海"})
    create("v1", f"{NAMESPACE}/secrets", "Secret", "password", data={"key": b64(b"\0throwaway")})
    labels = {"app": "web"}
    service = {"selector": labels, "ports": [{"port": 80}]}
    create("v1", f"{NAMESPACE}/services", "Service", "web", spec=service)
    pod = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "a", "image": "web"}]}}
    spec: Json = {"replicas": 2, "selector": {"matchLabels": labels}, "template": pod}
    create("apps/v1", f"{NAMESPACE}/deployments", "Deployment", "web", spec=spec)
    if has_custom_resources:
        schema = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
        version = {"name": "v1", "served": True, "storage": True}
        spec = {
            "group": "example.com",
            "scope": "Namespaced",
            "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [{**version, "schema": {"openAPIV3Schema": schema}}],
        }
        kind, name = "CustomResourceDefinition", "widgets.example.com"
        create("apiextensions.k8s.io/v1", f"{kind.lower()}s", kind, name, spec=spec)
        create("example.com/v1", f"{NAMESPACE}/widgets", "Widget", "one", spec={"size": 3})
    wait("pods", lambda: len(kube.call("GET", f"/api/v1/{NAMESPACE}/pods")["items"]) == 2)
    # Lets the controllers finish.
    time.sleep(3)
    return [*paths, f"/api/v1/{NAMESPACE}/configmaps/kube-root-ca.crt"]


class Fixture:
    """A directory of one build's data, and the requests and answers that describe it."""

    def __init__(self, binary: Path, version: int, directory: Path) -> None:
        self.binary, self.version, self.dir = binary, version, directory
        self.checks: list[Json] = []
        self.revision = 0
        directory.mkdir()

    @contextlib.contextmanager
    def running(self, cwd: Path, stop: signal.Signals, *args: str) -> Iterator[None]:
        with tempfile.TemporaryFile("w+") as log:
            process = subprocess.Popen([self.binary, *args], cwd=cwd, stdout=log, stderr=log)
            deadline = threading.Timer(5 * TIMEOUT_S, process.kill)
            deadline.start()
            try:
                resource.prlimit(process.pid, resource.RLIMIT_DATA, (MEMORY_BYTES_MAX,) * 2)
                yield
            except Exception:
                log.seek(0)
                print(log.read()[-4000:], file=sys.stderr)
                raise
            finally:
                process.send_signal(stop)
                process.wait()
                deadline.cancel()

    def serving(self, cwd: Path) -> contextlib.AbstractContextManager[None]:
        return self.running(cwd, signal.SIGKILL, "serve", "--config-file", "tripod.yaml")

    def wait_for(self, store: Api) -> None:
        wait("the store", store.revision)
        if self.version > 1:
            metric = b"\ntripod_cluster_version %d\n" % self.version
            wait("the cluster version", lambda: metric in store.send("GET", "/metrics")[1])

    def record(
        self,
        api: Api,
        path: str,
        body: Json | None = None,
        ignore: Sequence[str] = ("header",),
        status: int = 200,
        until: str | None = None,
    ) -> None:
        """Records a GET, or a POST of `body`. The test's `Check` describes the other arguments."""
        got, answer = api.send("GET" if body is None else "POST", path, body)
        if got != status:
            raise RuntimeError(f"{path}: {got} {answer!r}")
        check = {"path": path, "body": body, "login": api.login, "ignore": ignore, "until": until}
        self.checks.append({**check, "status": status, "answer": json.loads(answer)})

    def record_store(self, store: Api, compacted: int, registry: Sequence[Span] = ()) -> None:
        self.revision = store.revision()
        reads = []
        for revision in range(compacted, self.revision + 1):
            # All keys of Kubernetes at each revision would be megabytes. So between the first and
            # the last, these ranges have the keys that changed, and the count of all.
            since = revision if compacted < revision < self.revision else 0
            ranges = [{**span(keys), "min_mod_revision": since} for keys in registry]
            for keys in [span(APPLICATION), *ranges]:
                reads.append({"request_range": {**keys, "revision": revision}})
        for start in range(0, len(reads), TXN_OPS_MAX):
            self.record(store, "/v3/kv/txn", {"success": reads[start : start + TXN_OPS_MAX]})
        everything = {**span((b"\0", b"\0")), "count_only": True}
        self.record(store, "/v3/kv/range", {**everything, "revision": self.revision})
        self.record(store, "/v3/kv/range", {**everything, "revision": compacted - 1}, status=400)
        self.record(store, "/v3/kv/range", span(APPLICATION))
        self.record(store, "/v3/maintenance/hashkv", {"revision": self.revision})
        for lease in [*LEASES, 999]:
            self.record(
                store, "/v3/lease/timetolive", {"ID": lease, "keys": True}, ["header", "TTL"]
            )
        # The header has the cluster ID.
        ignore = ["member_id", "raft_term", "revision"]
        self.record(store, "/v3/cluster/member/list", {}, ignore, until="restored")

    def record_v2(self, store: Api) -> None:
        # A snapshot of format 1 has no v2 keys.
        until = "restored" if self.version == 1 else None
        for path in ["?recursive=true&sorted=true", "dir/_hidden"]:
            self.record(store, f"/v2/keys/{path}", ignore=["ttl"], until=until)

    def fill_cluster(self, store: Api, port: int, data: Path, *registry: Span) -> None:
        """Writes and records keys and objects. `port` and `data` are those of the same member."""
        kubeconfig = data / "kubernetes/admin.kubeconfig"
        wait("the kubeconfig", kubeconfig.exists)
        kube = Api(
            store.host, port, [data / "kubernetes/ca.crt", *(self.dir.parent / it for it in "ck")]
        )
        for field, path in zip(["certificate", "key"], kube.tls[1:], strict=True):
            text = re.findall(f"client-{field}-data: (.*)", kubeconfig.read_text())[0]
            path.write_bytes(base64.b64decode(text))
        wait("Kubernetes", lambda: kube.call("GET", "/api/v1/namespaces/default"))
        compacted = write_history(store)
        paths = write_objects(kube, has_custom_resources=self.version > 1)
        write_tail(store)
        self.record_store(store, compacted, registry)
        self.record_v2(store)
        for name in paths:
            self.record(kube, name, ignore=[])
        for group, plural in [
            ("apis/apps", "deployments"),
            ("apis/apps", "replicasets"),
            ("api", "pods"),
        ]:
            # Controllers keep writing the status. The store's ranges have the recorded one.
            ignore = ["status", "resourceVersion", "managedFields"]
            self.record(kube, f"/{group}/v1/{NAMESPACE}/{plural}", ignore=ignore)

    def archive(self, out: Path) -> None:
        expected = {"revision": self.revision, "checks": self.checks}
        (self.dir / "expected.json").write_text(json.dumps(expected, separators=(",", ":")))
        for path in list(self.dir.rglob("*")):
            if path.name == "tripod.log":
                path.unlink()
            elif path.is_file():
                data = path.read_bytes()
                if any(bytes(it) in data for it in [self.dir.parent, REPOSITORY]):
                    raise RuntimeError(f"{path} names a directory of this machine")
        # Preallocated zeros become holes, which take no room in the archive.
        sparse = self.dir.with_suffix(".sparse")
        run(REPOSITORY, "cp", "-a", "--sparse=always", self.dir, sparse)
        options = ["--sparse", "--sort=name", "--owner=0", "--group=0", "--numeric-owner"]
        run(sparse, "tar", *options, "-I", "gzip -9n", "-cf", out / f"{self.dir.name}.tar.gz", ".")


def make_member(fixture: Fixture) -> None:
    host = f"127.74.{fixture.version}.10"
    store, root = Api(host, 2379), Api(host, 2379, login=ROOT)
    client, peer = f"http://{host}:2379", f"http://{host}:2380"
    config = {
        "name": "m",
        "data-dir": "data",
        "listen-client-urls": client,
        "advertise-client-urls": client,
        "listen-peer-urls": peer,
        "initial-advertise-peer-urls": peer,
        "initial-cluster": f"m={peer}",
        "bcrypt-cost": 4,
    }
    (fixture.dir / "tripod.yaml").write_text("".join(f"{k}: {v}\n" for k, v in config.items()))

    def is_stored(value: bytes) -> bool:
        files = (it for it in (fixture.dir / "data").rglob("*") if it.is_file())
        return any(value in it.read_bytes() for it in files if it.parent.name != "wal")

    # The first run purges the start of its log.
    flags = [f"--{name}={value}" for name, value in config.items()]
    purge = ["--snapshot-count=20", "--snapshot-catchup-entries=5"]
    with fixture.running(fixture.dir, signal.SIGTERM, "serve", *flags, *purge):
        fixture.wait_for(store)
        compacted = write_history(store)
        add_user(store, "root")
        read = {"permType": "READ", **span((b"app/", b"app0"))}
        add_user(store, "reader", read, {"permType": "WRITE", "key": b64(b"\xff\xfe")})
        if fixture.version >= 4:
            store.post(
                "/v3/maintenance/quota/set", {"quota": {"prefix": b64(b"app/"), "maxKeys": 9}}
            )
    with fixture.serving(fixture.dir):
        fixture.wait_for(store)
        store.put(b"app/flushed", FLUSHED)
        # The next flush is a second after this one.
        wait("a flush", lambda: is_stored(FLUSHED))
        write_tail(store)
        add_user(store, "writer", {"permType": "READWRITE", **span((b"txn/", b"txn0"))})
        store.post("/v3/auth/user/changepw", {"name": "reader", "password": "changed"})
        store.post("/v3/auth/enable", {})
        revision = root.revision()
    if is_stored(UNFLUSHED):
        raise RuntimeError("the member flushed before it was killed; try again on an idle machine")

    # Answers come from a copy, because there is no time for them between the writes and the kill.
    with fixture.serving(shutil.copytree(fixture.dir, fixture.dir.with_suffix(".copy"))):
        wait("the acknowledged revision", lambda: root.revision() == revision)
        save = ["snapshot", "save", "snapshot.db", "--endpoints", client, "--user", ":".join(ROOT)]
        run(fixture.dir, fixture.binary, *save)
        # The header has the current revision.
        ignore = ["cluster_id", "member_id", "raft_term"]
        fixture.record(root, "/v3/auth/status", {}, ignore, until="checked")
        fixture.record_store(root, compacted)
        for path in ["lease/leases", "auth/user/list", "auth/role/list"]:
            fixture.record(root, f"/v3/{path}", {})
        if fixture.version >= 4:
            fixture.record(root, "/v3/maintenance/quota/list", {})
        for name in ["root", "reader", "writer"]:
            fixture.record(root, "/v3/auth/user/get", {"name": name})
            fixture.record(root, "/v3/auth/role/get", {"role": name})
        replaced = {"name": "reader", "password": "reader-password"}
        fixture.record(store, "/v3/auth/authenticate", replaced, status=400)
        reader = Api(host, 2379, login=("reader", "changed"))
        writer = Api(host, 2379, login=("writer", "writer-password"))
        for user, allowed, denied in [
            (reader, b"app/old", b"txn/1"),
            (writer, b"txn/1", b"app/old"),
        ]:
            fixture.record(user, "/v3/kv/range", {"key": b64(allowed)})
            fixture.record(user, "/v3/kv/range", {"key": b64(denied)}, status=403)
        # The v2 API is closed while authentication is enabled.
        fixture.record(root, "/v3/auth/disable", {})
        fixture.record_v2(store)
        fixture.record(store, "/v3/auth/enable", {})


def make_dev(fixture: Fixture) -> None:
    port, data = 2740 + 2 * fixture.version, fixture.dir / "tripod-data"
    with fixture.running(fixture.dir, signal.SIGINT, "dev", "--base-port", str(port)):
        store = Api("127.0.0.1", port)
        fixture.wait_for(store)
        registry = [REGISTRY]
        if (data / "dev-certs").exists():
            store.tls = [data / "dev-certs" / it for it in ["ca.crt", "root.crt", "root.key"]]
        else:
            # No client of this build may read the stored Secrets or the CA. The hash covers them.
            ends = ["", "secrets/", "secrets0", "tripod.io/", "tripod.io0", "~"]
            keys = [f"/registry/{it}".encode() for it in ends]
            registry = list(zip(keys[::2], keys[1::2], strict=True))
        fixture.fill_cluster(store, port - 2379 + 6443, data / "tripod1", *registry)


def make_deployment(fixture: Fixture) -> None:
    out, subnet = fixture.dir / "tripod-centers", f"127.74.{fixture.version}"
    roles = [("production", "east"), ("local-recovery", "east"), ("remote-recovery", "west")]
    # A member of format 1 rejects the Kubernetes settings that its build renders.
    kubernetes = fixture.version > 1
    manifest = f"cluster: city\nkubernetes: {json.dumps(kubernetes)}\ndurability: site\ncenters:\n"
    for n, (role, site) in enumerate(roles, 1):
        member = f"{{ name: m{n}, address: {subnet}.{n} }}"
        manifest += f"  - {{ name: {role}, site: {site}, role: {role}, members: [{member}] }}\n"
    manifest += "round-trip-ms: { within-center: 0.2, within-site: 1, between-sites: 30 }\n"
    (fixture.dir / "city.yaml").write_text(manifest)
    run(fixture.dir, fixture.binary, "center", "render", "city.yaml", "--out", out.name)
    for env in out.glob("*/env"):
        env.write_text(env.read_text().replace(f"{fixture.dir}/", ""))

    # The same certificates, valid for a century. No build has an option for the CA's lifetime.
    ca, key = out / "authority/ca.pem", out / "authority/ca-key.pem"
    sign = ["openssl", "x509", "-days", "36500"]
    renewed = run(out, *sign, "-in", ca, "-key", key)
    for path in out.glob("*/ca.pem"):
        path.write_text(renewed)
    for path in out.glob("*/member.pem"):
        copy = ["-in", str(path), "-copy_extensions", "copy"]
        own_key = path.with_name("member-key.pem")
        path.write_text(run(out, "openssl", "x509", "-x509toreq", *copy, "-key", own_key))
        path.write_text(run(out, *sign, "-req", *copy, "-CA", ca, "-CAkey", key))

    with contextlib.ExitStack() as members:
        for n in [1, 2]:
            members.enter_context(fixture.serving(out / f"m{n}"))
        remote = members.enter_context(contextlib.ExitStack())
        remote.enter_context(fixture.serving(out / "m3"))
        tls = [out / "client" / it for it in ["ca.pem", "member.pem", "member-key.pem"]]
        store = Api(f"{subnet}.1", 2379, tls)
        fixture.wait_for(store)
        wait("the remote site", lambda: store.put(b"app/first", b"in both sites"))
        if kubernetes:
            fixture.fill_cluster(store, 6443, out / "m1/data", REGISTRY)
        else:
            compacted = write_history(store)
            write_tail(store)
            fixture.record_store(store, compacted)
            fixture.record_v2(store)
        if fixture.version > 1:
            target = ["--target", "backups", "--reserve-bytes", "0"]
            run(fixture.dir, fixture.binary, "backup", "create", "--dir", out.name, *target)
        if fixture.version >= 7:
            remote.close()
            wait("refused writes", lambda: b"REMOTE" in store.send("GET", "/health")[1])
            run(fixture.dir, fixture.binary, "center", "go-alone", "--dir", out.name)
            # The alarm reaches the stores with their next flush. m3 will get it from the log.
            time.sleep(2)


def main() -> None:
    if len(sys.argv) == 3 and sys.argv[1] == "--binary":
        binary = Path(sys.argv[2]).resolve()
    elif len(sys.argv) == 2 and not sys.argv[1].startswith("-"):
        commit = run(REPOSITORY, "git", "rev-parse", "--short=8", sys.argv[1]).strip()
        binary = REPOSITORY / run(REPOSITORY, "scripts/build-commit.sh", commit).strip()
    else:
        sys.exit(__doc__)
    # Builds of format 1 do not print it.
    printed = re.search(r"format version (\d+)", run(REPOSITORY, binary, "--version"))
    version = int(printed[1]) if printed else 1
    out = REPOSITORY / f"tests/fixtures/format-{version}"
    out.mkdir(exist_ok=True)
    for make in [make_member, make_dev, make_deployment]:
        with tempfile.TemporaryDirectory() as scratch:
            name = make.__name__.removeprefix("make_")
            fixture = Fixture(binary, version, Path(scratch).resolve() / name)
            make(fixture)
            fixture.archive(out)
            print(f"{out.name}/{name}: {len(fixture.checks)} answers, revision {fixture.revision}")


if __name__ == "__main__":
    main()
