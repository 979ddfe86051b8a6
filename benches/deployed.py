#!/usr/bin/env python3
"""Compares puts on Tripod and etcd as deployed: five voters in three centers, with client certificates.

Requires root. Prints the results as Markdown, and progress on stderr. Fails if a request fails, a write is missing or
the leader changes. See docs/performance.md.
"""

import argparse
import contextlib
import http.client
import json
import os
import pathlib
import shutil
import signal
import ssl
import statistics
import subprocess
import sys
import tempfile
import time

import deployed_report

ROOT = pathlib.Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT / "tests/support"))
import harness  # noqa: E402

# The voters of examples/three-center/city.yaml. Its learners are left out: etcd 3.5 allows only one by default.
MEMBERS = {"p1": "10.81.1.1", "p2": "10.81.1.2", "d1": "10.81.2.1", "d2": "10.81.2.2", "r1": "10.81.3.1"}
PRIMARY_SITE = ["p1", "p2", "d1", "d2"]
SECOND_CENTER = ["d1", "d2"]
LEADER = "p1"
MANIFEST = """\
cluster: bench
centers:
  - name: production
    site: primary
    role: production
    members: [{{ name: p1, address: {p1} }}, {{ name: p2, address: {p2} }}]
  - name: recovery
    site: primary
    role: local-recovery
    members: [{{ name: d1, address: {d1} }}, {{ name: d2, address: {d2} }}]
  - name: remote
    site: distant
    role: remote-recovery
    members: [{{ name: r1, address: {r1} }}]
round-trip-ms: {{ within-center: 0.2, within-site: {within_site_ms}, between-sites: {between_sites_ms} }}
durability: {durability}
"""
# etcd shares the namespaces of Tripod's paused members, which keep their ports. Peers use the next port.
TRIPOD_PORT, ETCD_PORT = 2379, 3379
WAIT_TIMEOUT_S, PROBE_INTERVAL_S = 120, 3
IN_NAMESPACES = "TRIPOD_BENCH_IN_NAMESPACE"


class Failure(Exception):
    """The benchmark cannot run, or its result is invalid."""


def run(*command):
    done = subprocess.run([str(word) for word in command], capture_output=True, text=True)
    if done.returncode != 0:
        raise Failure(f"{' '.join(done.args)} exited with {done.returncode}: {done.stderr.strip()}")
    return done.stdout


def wait_for(condition, what, interval_s=0.1):
    tolerate = (OSError, http.client.HTTPException)
    return harness.wait(condition, f"for {what}", seconds=WAIT_TIMEOUT_S, pause=interval_s, tolerate=tolerate, failure=Failure)


def cpu_s(pids):
    """Returns the CPU time of processes. Unlike /proc/PID/stat, their clocks resolve nanoseconds."""
    # The clock ID that clock_getcpuclockid(3) returns on Linux.
    return sum(time.clock_gettime((~pid << 3) | 2) for pid in pids)


def machine_cpu_s():
    """Returns the time that the machine's cores have spent on anything, including other guests of its host."""
    ticks = [int(field) for field in pathlib.Path("/proc/stat").read_text().split()[1:9]]
    idle, iowait = ticks[3:5]
    return (sum(ticks) - idle - iowait) / os.sysconf("SC_CLK_TCK")


class Cluster:
    """The running members of either server, called through the JSON gateway."""

    def __init__(self, rendered, port, pids, network_pid):
        self.port, self.pids, self.network_pid = port, pids, network_pid
        # This certificate has no common name, which the gateway of either server may reject.
        self.certificates = rendered / "application"
        self.tls = ssl.create_default_context(cafile=rendered / "client/ca.pem")
        self.tls.load_cert_chain(rendered / "client/member.pem", rendered / "client/member-key.pem")
        self.connections = {}

    def call(self, member, path, **request):
        connection = self.connections.pop(member, None) or http.client.HTTPSConnection(
            MEMBERS[member], self.port, context=self.tls, timeout=10
        )
        connection.request("POST", f"/v3/{path}", json.dumps(request).encode())
        response = connection.getresponse()
        body = response.read()
        if response.status != 200:
            raise http.client.HTTPException(f"{member}: {path}: {response.status} {body.decode()}")
        self.connections[member] = connection
        return json.loads(body)

    def header(self, member):
        """Returns the member's own revision and term."""
        return self.call(member, "kv/range", key="AA==", serializable=True)["header"]

    def revision(self, member=LEADER):
        return int(self.header(member)["revision"])

    def place_leader(self):
        """Requests a transfer to LEADER if necessary. Returns whether all members follow it."""
        statuses = {name: self.call(name, "maintenance/status") for name in MEMBERS}
        target = statuses[LEADER]["header"]["member_id"]
        for name, status in statuses.items():
            if name != LEADER and status.get("leader") == status["header"]["member_id"]:
                self.call(name, "maintenance/transfer-leadership", targetID=target)
        return all(status.get("leader") == target for status in statuses.values())


@contextlib.contextmanager
def start(server, work, args):
    """Starts a fresh cluster of `server`: etcd, or Tripod with the default durability `quorum` or `site`."""
    rendered, manifest, log = work / "centers", work / "manifest.yaml", work / "up.log"
    for name in MEMBERS:
        for data in ("data", "etcd"):
            shutil.rmtree(rendered / name / data, ignore_errors=True)
    durability = "site" if server == "site" else "quorum"
    manifest.write_text(MANIFEST.format(**MEMBERS, **vars(args), durability=durability))
    with contextlib.ExitStack() as stack:
        # The members die with this process.
        stack.callback(reap_orphans)
        up = stack.enter_context(harness.running([args.tripod, "center", "up", manifest, "--dir", rendered], log))
        wait_for(lambda: up.poll() is not None or "All members are ready" in log.read_text(), "Tripod to start")
        if up.poll() is not None:
            raise Failure(f"tripod center up failed: {log.read_text()}")
        if server == "etcd":
            for site in ("primary", "distant"):
                run(args.tripod, "center", "fail", site, "--fault", "pause", "--dir", rendered)
            members = [harness.running(etcd_command(args.etcd, name), rendered / name / "etcd.log", cwd=rendered / name) for name in MEMBERS]
            cluster = Cluster(rendered, ETCD_PORT, [stack.enter_context(member).pid for member in members], up.pid)
        else:
            pids = [int(pid) for pid in run("pgrep", "--parent", up.pid).split()]
            cluster = Cluster(rendered, TRIPOD_PORT, pids, up.pid)
        if len(cluster.pids) != len(MEMBERS):
            raise Failure(f"found {len(cluster.pids)} processes for {len(MEMBERS)} members")
        wait_for(cluster.place_leader, f"{LEADER} to lead")
        header = wait_for(lambda: cluster.call(LEADER, "kv/put", key="AA=="), "the first write")["header"]
        if (header.get("durability") == "SITE") != (server == "site"):
            raise Failure(f"{server}: a write has the wrong durability: {header}")
        if args.center_down:
            # Until then, the members of a new cluster have not measured their round trips.
            time.sleep(PROBE_INTERVAL_S + 0.5)
            for name, pid in zip(MEMBERS, cluster.pids):
                if server == "etcd" and name in SECOND_CENTER:
                    os.kill(pid, signal.SIGSTOP)
            if server != "etcd":
                run(args.tripod, "center", "fail", "recovery", "--fault", "pause", "--dir", rendered)
        yield cluster


def reap_orphans():
    """Waits for the processes that this one has inherited as the init process of its namespace."""
    with contextlib.suppress(ChildProcessError):
        while True:
            os.wait()


def etcd_command(etcd, name):
    """Runs etcd on a member's machine, with its certificates. The Raft timing that `render` chooses is etcd's default."""
    peer_urls = {member: f"https://{address}:{ETCD_PORT + 1}" for member, address in MEMBERS.items()}
    client_url = f"https://{MEMBERS[name]}:{ETCD_PORT}"
    tls = ["cert-file=member.pem", "key-file=member-key.pem", "trusted-ca-file=ca.pem", "client-cert-auth"]
    return [
        *("ip", "netns", "exec", f"tripod-bench-{name}", etcd),
        *harness.member_flags(name, "etcd", client_url, peer_urls),
        "--log-level=error",
        *(f"--{prefix}{flag}" for prefix in ("", "peer-") for flag in tls),
    ]


def measure(cluster, protocol, clients, args):
    """Runs `tripod bench` once, checks its writes, and returns the figures."""
    before = cluster.header(LEADER)
    running = [name for name in MEMBERS if not (args.center_down and name in SECOND_CENTER)]
    first_revision = int(before["revision"])
    command = [
        *(args.tripod, "bench", "--json", f"--protocol={protocol}", f"--clients={clients}"),
        *(f"--duration={args.duration}", f"--warmup={args.warmup}"),
        "--endpoints=" + ",".join(f"https://{MEMBERS[name]}:{cluster.port}" for name in PRIMARY_SITE if name in running),
        f"--cacert={cluster.certificates}/ca.pem",
        *(f"--cert={cluster.certificates}/member.pem", f"--key={cluster.certificates}/member-key.pem"),
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as load:
        # The load starts once all clients have connected, so the CPU time excludes their handshakes.
        wait_for(lambda: load.poll() is not None or cluster.revision() > first_revision, "the load to start", 0.02)
        time.sleep(args.warmup)
        clocks = lambda: (time.monotonic(), cpu_s(cluster.pids), cpu_s([cluster.network_pid]))
        opened = clocks()
        time.sleep(args.duration)
        seconds, members_s, network_s = (end - begin for begin, end in zip(opened, clocks()))
        output, errors = load.communicate()
    # It fails on any failed request, and on any write in its sample that does not read back.
    if load.returncode != 0:
        raise Failure(f"tripod bench failed: {errors.strip()}")
    summary = json.loads(output)
    last_revision = int(cluster.call(LEADER, "kv/range", key="AA==")["header"]["revision"])
    if not 0 < summary["requests"] <= last_revision - first_revision:
        raise Failure(f"{summary['requests']} puts were acknowledged, and {last_revision - first_revision} were stored")
    wait_for(lambda: all(cluster.revision(name) >= last_revision for name in running), "all members to apply the puts")
    if cluster.header(LEADER)["raft_term"] != before["raft_term"]:
        raise Failure("there was an election during the measurement; the machine may be overloaded")
    puts = summary["per_second"] * seconds
    return {
        "per_second": summary["per_second"],
        "p50_ms": summary["latency_us"]["p50"] / 1e3,
        "p99_ms": summary["latency_us"]["p99"] / 1e3,
        "members_us": members_s / puts * 1e6,
        "network_us": network_s / puts * 1e6,
        "client_us": summary["client_cpu_us_per_request"],
    }


def compare(work, args):
    """Returns the figures of each round, by protocol, client count and server."""
    samples = {}
    for number in range(args.rounds):
        # Each server takes each position in turn.
        first = number % len(deployed_report.SERVERS)
        for server in deployed_report.SERVERS[first:] + deployed_report.SERVERS[:first]:
            with start(server, work, args) as cluster:
                for clients in args.clients:
                    for protocol in deployed_report.PROTOCOLS:
                        sample = measure(cluster, protocol, clients, args)
                        samples.setdefault((protocol, clients, server), []).append(sample)
                        print(
                            f"round {number + 1}/{args.rounds}, {server}, {protocol}, {clients} clients:",
                            f"{sample['per_second']:,.0f} puts/s, {sample['members_us']:.0f} µs each",
                            file=sys.stderr,
                        )
    return samples


def describe(work, args):
    """Returns one line with the versions, the machine and the length of the run."""
    syncs = []
    with open(work / "probe", "wb", buffering=0) as file:
        for _ in range(100):
            os.pwrite(file.fileno(), bytes(4096), 0)
            started = time.monotonic()
            os.fdatasync(file.fileno())
            syncs.append(time.monotonic() - started)
    file_system = run("findmnt", "--noheadings", "--output=FSTYPE", "--target", work).split()[-1]
    return (
        f"etcd {run(args.etcd, '--version').split()[2]}, {len(os.sched_getaffinity(0))} cores, {file_system} with "
        f"{statistics.median(syncs) * 1e6:.0f} µs fdatasync, medians of {args.rounds} rounds of {args.duration:g} s, "
        f"{time.strftime('%Y-%m-%d')}"
    )


def parse_arguments():
    def positive(kind):
        def number(text):
            if kind(text) <= 0:
                raise argparse.ArgumentTypeError("must be positive")
            return kind(text)

        return number

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("tripod", nargs="?", type=os.path.abspath, default=ROOT / "target/release/tripod", help="default: the release build")
    add("--etcd", type=os.path.abspath, help="default: Debian's newest, from scripts/install-debian-etcd.sh")
    add("--clients", type=positive(int), nargs="+", default=[1, 16, 64, 256, 1000], help="default: %(default)s")
    add("--rounds", type=positive(int), default=3, help="default: %(default)s")
    add("--duration", type=positive(float), default=2, help="seconds per measurement; default: %(default)s")
    add("--warmup", type=positive(float), default=0.5, help="seconds before each; default: %(default)s")
    add("--within-site-ms", type=positive(float), default=1, help="round trip to the second center; default: %(default)s")
    add("--between-sites-ms", type=positive(float), default=30, help="round trip to the third; default: %(default)s")
    add("--center-down", action="store_true", help="suspend the second center, so that the quorum needs the third")
    add("--dir", type=pathlib.Path, default=ROOT / "target/bench-data", help="on the disk to measure; default: in target")
    add("--chart", type=pathlib.Path, help="write an SVG chart of latency over throughput to this file")
    args = parser.parse_args()
    args.clients = sorted(set(args.clients))
    return args


def main():
    args = parse_arguments()
    if os.geteuid() != 0:
        raise Failure("must be run as root, to create network namespaces")
    if os.getpid() != 1 or IN_NAMESPACES not in os.environ:
        etcd = args.etcd or run(ROOT / "scripts/install-debian-etcd.sh").strip()
        # No traffic can leave these namespaces, and no process outlives them.
        unshare = ["unshare", "--net", "--pid", "--kill-child", "--mount-proc"]
        os.execvpe("unshare", [*unshare, sys.executable, *sys.argv, f"--etcd={etcd}"], os.environ | {IN_NAMESPACES: "1"})
    # `center up` keeps its lock and the names of its namespaces here.
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    args.dir.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=args.dir.resolve()) as work:
        conditions = describe(pathlib.Path(work), args)
        started, machine_s, own_s = time.monotonic(), machine_cpu_s(), sum(os.times()[:4])
        samples = compare(pathlib.Path(work), args)
        seconds = time.monotonic() - started
        other_s = max(0, machine_cpu_s() - machine_s - (sum(os.times()[:4]) - own_s))
    print(f"{deployed_report.summary(samples)}\n")
    print(f"{conditions}.\nThe run took {seconds:.0f} s, and other work used {other_s / seconds / os.cpu_count():.0%} of the CPU.\n")
    print(deployed_report.table(samples))
    if args.chart:
        title = f"Puts with client certificates, five voters, centers {args.within_site_ms:g} and {args.between_sites_ms:g} ms away"
        args.chart.write_text(deployed_report.chart(samples, title, conditions))


if __name__ == "__main__":
    try:
        main()
    except (Failure, OSError, http.client.HTTPException) as error:
        sys.exit(f"deployed: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
