"""Runs Kubernetes' end-to-end tests in the lab, one process per test. Start it with scripts/kubernetes-e2e.sh."""

import argparse
import collections
import concurrent.futures
import ctypes
import hashlib
import io
import json
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
import urllib.request
import xml.etree.ElementTree

import lab

SOURCE_TREE = "go/src/k8s.io/kubernetes"
ETCD = pathlib.Path(__file__).parents[3] / "target/etcd-older/usr/bin/etcd"
# These tests wait for minutes to confirm that nothing happens.
SLOW = re.compile(r"\[Slow\]|Probing container|CronJob|NoExecuteTaintManager|SchedulerPreemption|affinity timeout|exists conflict")
# Each OpenAPI test changes the document, which takes every other one seconds of CPU time to parse again.
SERIAL = re.compile(r"\[Serial\]|\[Disruptive\]|CustomResourcePublishOpenAPI")


def layer(entries):
    """Builds a tar archive from {path: a file to copy | contents | a symlink's target | None for a directory}."""
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for path, source in entries.items():
            entry, data = tarfile.TarInfo(path.lstrip("/")), b""
            entry.mode = {"tmp": 0o1777, "bin/nnp": 0o6755}.get(path, 0o755)
            if source is None:
                entry.type = tarfile.DIRTYPE
            elif isinstance(source, str):
                entry.type, entry.linkname = tarfile.SYMTYPE, source
            else:
                data = source if isinstance(source, bytes) else source.read_bytes()
            entry.size = len(data)
            tar.addfile(entry, io.BytesIO(data))
    return archive.getvalue()


def with_libraries(path, program):
    """Returns the layer entries of a dynamically linked program."""
    libraries = re.findall(r"/\S+", subprocess.check_output(["ldd", program], text=True))
    return {path: program} | {library: pathlib.Path(library) for library in libraries}


def images(tools):
    """Returns substitutes for the tests' images, as {base name: (layers, configuration)}."""
    sources = tools / SOURCE_TREE / "test/images"
    applets = subprocess.check_output(["busybox", "--list"], text=True).split()
    base = layer({
        **dict.fromkeys(["bin", "etc", "tmp", "root", "home", "var", "usr", "usr/sbin", "uploads"]),
        **{f"bin/{applet}": "busybox" for applet in applets}, "bin/busybox": pathlib.Path("/bin/busybox"),
        "etc/passwd": b"root:x:0:0::/:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n",
        "etc/group": b"root:x:0:\nnogroup:x:65534:\n", "etc/nsswitch.conf": b"hosts: files dns\n"})
    # The shell is bash, because busybox's would run its own nc and nslookup instead of these.
    files = {"bin/sh": "bash", "bin/nc": "nc.openbsd", "agnhost": tools / "agnhost", "agnhost-2": "agnhost"}
    for name in ("bash", "curl", "wget", "dig", "nslookup", "getent", "nc.openbsd", "ss", "ip"):
        files |= with_libraries(f"bin/{name}", pathlib.Path(shutil.which(name, path="/usr/bin:/usr/sbin")))
    agnhost = layer(files | {path.name: path for path in sources.glob("agnhost/porter/localhost.*")})
    pages = "/usr/local/apache2/htdocs"
    web = [base, layer({f"{pages}/index.html": b"It works!\n"})], {
        "Cmd": ["sh", "-c", f"trap 'exit 0' TERM; httpd -f -p 80 -h {pages} & wait"]}
    return {
        "busybox": ([base], {"Cmd": ["sh"]}),
        "nonroot": ([base], {"Cmd": ["sh"], "User": "1234"}),
        "nonewprivs": ([base, layer({"bin/nnp": tools / "nnp"})], {"Cmd": ["nnp"]}),
        "pause": ([layer({"pause": tools / "pause"})], {"Entrypoint": ["/pause"]}),
        "etcd": ([base, layer(with_libraries("usr/local/bin/etcd", ETCD))], {"Cmd": ["/usr/local/bin/etcd"]}),
        # Its flow control would need a beta API that Kubernetes has removed.
        "sample-apiserver": ([base, layer({"sample-apiserver": tools / "sample-apiserver"})],
                             {"Entrypoint": ["/sample-apiserver", "--feature-gates=APIPriorityAndFairness=false"]}),
        "httpd": web,
        "nginx": web,
        "agnhost": ([base, agnhost], {"Entrypoint": ["/agnhost"], "Cmd": ["pause"]}),
        "jessie-dnsutils": ([base, agnhost], {"Cmd": ["sh"]}),
        "nautilus": ([base, agnhost, layer({path.name: path for path in sources.glob("nautilus/html/*")})],
                     {"Entrypoint": ["/agnhost"], "Cmd": ["test-webserver"]}),
    }


def push(name, tag, layers, settings):
    """Pushes an OCI image to the lab's registry."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def call(method, url, body=None, media_type="application/octet-stream"):
        return opener.open(urllib.request.Request(url, body, {"Content-Type": media_type}, method=method), timeout=120)

    def upload(kind, data):
        digest = "sha256:" + hashlib.sha256(data).hexdigest()
        location = call("POST", f"http://{lab.REGISTRY}/v2/{name}/blobs/uploads/").headers["Location"]
        call("PUT", f"{location}&digest={digest}", data)
        return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": digest, "size": len(data)}

    descriptors = [upload("layer.v1.tar", data) for data in layers]
    config = {"architecture": "amd64", "os": "linux", "config": {"Env": ["PATH=/bin"], "Labels": {name: tag}, **settings},
              "rootfs": {"type": "layers", "diff_ids": [descriptor["digest"] for descriptor in descriptors]}}
    media_type = "application/vnd.oci.image.manifest.v1+json"
    manifest = {"schemaVersion": 2, "mediaType": media_type, "layers": descriptors,
                "config": upload("config.v1+json", json.dumps(config).encode())}
    call("PUT", f"http://{lab.REGISTRY}/v2/{name}/manifests/{tag}", json.dumps(manifest).encode(), media_type)


def enter_network(machine):
    """Moves this process into a machine's network namespace."""
    with open(f"/proc/{machine.pid}/ns/net") as namespace:
        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
            raise OSError(ctypes.get_errno(), "failed to enter the lab's network namespace")


def serve_images(tools, cluster):
    """Makes the lab's registry the mirror of every registry that the tests use, and pushes the images."""
    available = images(tools)
    for image in subprocess.check_output([tools / "e2e.test", "--list-images"], text=True).split():
        host, name, tag = re.fullmatch(r"([^/]+)/(.+):(.+)", image).groups()
        for node in lab.NODES:
            mirrors = cluster.machines[node].dir / "certs.d"
            shutil.copytree(mirrors / "lab.test", mirrors / host, dirs_exist_ok=True)
        if os.path.basename(name) in available and "authenticated" not in name:
            push(name, tag, *available[os.path.basename(name)])


class Cluster(lab.Lab):
    def start_agent(self, name, join_args=None):
        """Drops the lab's aggressive image garbage collection, so that both nodes keep their images."""
        super().start_agent(name)


def select_tests(options):
    """Returns the names of the tests to run, slow ones first."""
    subprocess.run([options.tools / "e2e.test", "--ginkgo.dryRun", "--ginkgo.focus=.", "--kubeconfig=/dev/null",
                    f"--report-dir={options.logs}"], check=True, capture_output=True)
    names = {case.get("name") for case in xml.etree.ElementTree.parse(options.logs / "junit_01.xml").iter("testcase")}
    selected = [name for name in names if re.search(options.focus, name) and not re.search(options.skip, name)]
    return sorted(selected, key=lambda name: (not SLOW.search(name), name))


def run_test(options, kubeconfig, name):
    """Runs one test and returns its outcome. A test that times out gets SIGINT, so that it deletes its namespace."""
    log = options.logs / f"{hashlib.sha256(name.encode()).hexdigest()[:8]}.log"
    timeout, started = options.timeout * (3 if SLOW.search(name) else 1), time.monotonic()
    with open(log, "w") as output:
        code = subprocess.call(
            ["timeout", "--foreground", "-s", "INT", "-k", "20", str(timeout), options.tools / "e2e.test", "--provider=skeleton",
             f"--kubeconfig={kubeconfig}", f"--kubectl-path={options.kubectl}", f"--repo-root={options.tools / SOURCE_TREE}",
             "--dump-logs-on-failure=false", "--ginkgo.noColor", "--ginkgo.v", f"--ginkgo.focus={re.escape(name)}$"],
            stdin=subprocess.DEVNULL, stdout=output, stderr=output,
            env={"HOME": str(options.logs), "KUBERC": "off", "GOGC": "400", "PATH": f"{options.kubectl.parent}:/usr/bin:/bin"})
    outcome = "failed" if code else "skipped" if b"-- 0 Passed" in log.read_bytes() else "passed"
    line = f"{outcome}\t{time.monotonic() - started:.0f}\t{log.name}\t{name}\n"
    with open(options.logs / "results.tsv", "a") as results:
        results.write(line)
    print(line, end="", flush=True)
    return outcome


def run_tests(options, names):
    """Starts the cluster, runs the parallel tests and then the serial ones, and returns {name: outcome}."""
    # The path of containerd's socket is limited to about 100 bytes, so the lab cannot be next to the logs.
    cluster = Cluster(f"{tempfile.gettempdir()}/tripod-e2e-{os.getpid()}", options.tripod, options.kubectl, options.kubectl)
    outcomes = {}
    try:
        cluster.up()
        enter_network(cluster.machines["lan"])
        serve_images(options.tools, cluster)
        for jobs, is_serial in ((options.jobs, False), (1, True)):
            batch = [name for name in names if bool(SERIAL.search(name)) == is_serial]
            with concurrent.futures.ThreadPoolExecutor(jobs) as pool:
                outcomes.update(zip(batch, pool.map(lambda name: run_test(options, cluster.kubeconfig, name), batch)))
    finally:
        for machine in cluster.machines.values():
            for log in machine.logs:
                shutil.copy(log, options.logs / f"{machine.name}-{log.name}")
        cluster.down()
    return outcomes


def report(outcomes, reasons):
    """Prints a summary, and returns the number of failures that `reasons` does not list."""
    unexpected = 0
    for name, outcome in sorted(outcomes.items()):
        if outcome == "failed" and name in reasons:
            print(f"expected failure: {name}: {reasons[name]}")
        elif outcome == "failed":
            unexpected += 1
            print(f"FAILED: {name}")
        elif outcome == "passed" and name in reasons:
            print(f"passed but is listed as an expected failure: {name}")
    counts = collections.Counter(outcomes.values())
    print(f"Kubernetes 1.20 end-to-end tests: {counts['passed']} passed, {counts['failed']} failed "
          f"({unexpected} unexpected), {counts['skipped']} skipped")
    return unexpected


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    for path in ("--tools", "--tripod", "--kubectl", "--expected-failures"):
        parser.add_argument(path, required=True, type=lambda given: pathlib.Path(given).absolute(), help=argparse.SUPPRESS)
    parser.add_argument("--focus", default=r"\[Conformance\]", help="regular expression for the names of the tests to run")
    parser.add_argument("--skip", default="^$", help="regular expression for the names of the tests to omit")
    parser.add_argument("--jobs", type=int, default=10, help="number of tests that run at once")
    parser.add_argument("--timeout", type=int, default=150, help="seconds per test; slow tests get three times as long")
    options = parser.parse_args()
    reasons = dict(line.split("\t") for line in options.expected_failures.read_text().splitlines())
    options.logs = options.tools / time.strftime("run-%m%d-%H%M%S")
    options.logs.mkdir()
    names = select_tests(options)
    if not names:
        parser.error("no test matches --focus and --skip")
    print(f"running {len(names)} tests, with logs in {options.logs}", flush=True)
    # The lab's helper processes import from the repository too.
    os.environ["PYTHONDONTWRITEBYTECODE"] = "1"
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    return int(report(run_tests(options, names), reasons) > 0)


if __name__ == "__main__":
    sys.exit(main())
