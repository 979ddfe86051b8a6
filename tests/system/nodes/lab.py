"""Simulates machines on one host with network, mount and PID namespaces.

`lan` hosts three members, a registry and kubectl. `a` and `b` are nodes. All state lives in these namespaces and one
directory, and is removed with them.
"""

import contextlib
import gzip
import hashlib
import http.client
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

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "support"))
import harness  # noqa: E402

# A minimal init process that reaps orphans.
INIT_SCRIPT = "while :; do sleep 3600 & wait $!; done"
MEMBERS = {"m1": "192.168.77.11", "m2": "192.168.77.12", "m3": "192.168.77.13"}
NODES = {"a": "192.168.77.1", "b": "192.168.77.2"}
CENTERS = {"m1": "north", "m2": "north", "m3": "south", "a": "north", "b": "south"}
LAN_IP = "192.168.77.9"
REGISTRY = f"{LAN_IP}:5000"
# Serves the same images, but requires the user `reader` and the password `sesame`.
PRIVATE_REGISTRY = f"{LAN_IP}:5001"
HTPASSWD = "reader:$2b$04$aaaaaaaaaaaaaaaaaaaaaOKeZyGRqfo32qEoK50QvxJFyQKENnoQC"
# The upstream DNS server resolves every name to this address.
EXTERNAL_IP = "192.0.2.99"
DNS_SERVER = f"""
import socket, threading
def respond(question, is_udp):
    end = question.index(0, 12) + 5
    is_cut, is_broken = is_udp and b"truncated" in question, b"broken" in question
    is_a = question[end - 4:end] == bytes([0, 1, 0, 1]) and not is_cut and not is_broken
    record = bytes([192, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4]) + socket.inet_aton("{EXTERNAL_IP}")
    return question[:2] + bytes([129 + 2 * is_cut, 128 + 2 * is_broken, 0, 1, 0, is_a, 0, 0, 0, 0]) + question[12:end] + record * is_a
def serve_tcp(listener):
    while True:
        with listener.accept()[0] as client, client.makefile("rb") as stream:
            response = respond(stream.read(int.from_bytes(stream.read(2), "big")), False)
            client.sendall(len(response).to_bytes(2, "big") + response)
threading.Thread(target=serve_tcp, args=[socket.create_server(("{LAN_IP}", 53))]).start()
sock = socket.socket(type=socket.SOCK_DGRAM)
sock.bind(("{LAN_IP}", 53))
while True:
    question, peer = sock.recvfrom(512)
    sock.sendto(respond(question, True), peer)
"""


class Machine:
    """A set of namespaces. `kill` stops all of their processes at once to simulate power loss."""

    def __init__(self, lab, name):
        self.lab, self.name, self.dir = lab, name, lab.dir / name
        self.dir.mkdir(exist_ok=True)
        self.logs = []
        unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child", "bash", "-c", INIT_SCRIPT]
        self.outer = subprocess.Popen(unshare, stdin=subprocess.DEVNULL, start_new_session=True)
        self.pid = wait_for(lambda: self._init_pid(), "a namespace")
        self.sh("ip link set lo up; mount -t tmpfs tmpfs /run; mkdir -p /run/netns")

    def _init_pid(self):
        pids = subprocess.run(["pgrep", "-P", str(self.outer.pid)], capture_output=True, text=True).stdout.split()
        # The namespaces are ready once the child runs the init script.
        return pids and b"sleep 3600" in pathlib.Path(f"/proc/{pids[0]}/cmdline").read_bytes() and int(pids[0])

    def command(self, *args):
        return ["nsenter", "-t", str(self.pid), "-n", "-m", "-p", "--", *map(str, args)]

    def run(self, *args, check=True, **options):
        """Runs a command to completion."""
        options = {"capture_output": True, "text": True, "timeout": 120, **options}
        result = subprocess.run(self.command(*args), **options)
        if check and result.returncode != 0:
            raise RuntimeError(f"{self.name}: {' '.join(map(str, args))}: {result.stdout}{result.stderr}")
        return result

    def sh(self, script):
        return self.run("bash", "-euc", script).stdout

    def start(self, log, *args):
        """Starts a background process and appends its output to a log file."""
        path = self.dir / f"{log}.log"
        if not log.startswith("registry") and path not in self.logs:
            self.logs.append(path)
        return harness.start_detached(self.command(*args), path, "ab")

    def kill(self):
        # The cgroups of containers belong to the host, and would outlive the machine.
        listing = self.run("bash", "-c", "cat /proc/[0-9]*/cgroup", check=False).stdout if self.outer.poll() is None else ""
        self.outer.send_signal(signal.SIGKILL)
        self.outer.wait()
        wait_for(lambda: not pathlib.Path(f"/proc/{self.pid}").exists(), "the machine to stop")
        for group in set(re.findall(r":/((?:k8s\.io|tripod-pods/[0-9a-f-]+)/[0-9a-f]{64})$", listing, re.MULTILINE)):
            for directory in pathlib.Path("/sys/fs/cgroup").glob(f"*/{group}"):
                with contextlib.suppress(OSError):
                    directory.rmdir()
                    if group.startswith("tripod-pods"):
                        directory.parent.rmdir()


@contextlib.contextmanager
def paused(process):
    """Pauses a process from `Machine.start` for the duration of the block."""
    # nsenter stops itself when its child stops, and resumes the child when it is resumed. If both were signaled, it
    # could stop itself only afterward. It would then never reap the child, and the machine could not stop.
    os.kill(int(subprocess.check_output(["pgrep", "-P", str(process.pid)])), signal.SIGSTOP)
    wait_for(lambda: os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOHANG), "the process to pause")
    try:
        yield
    finally:
        process.send_signal(signal.SIGCONT)


def wait_for(ready, description, seconds=60):
    """Polls `ready` until it returns a truthy value, and returns that value."""
    # A poll with kubectl takes 0.1 CPU seconds, so a long wait would keep a core busy.
    pause = lambda waited: min(0.05 + waited / 4, seconds / 20, 1.5)
    tolerate = (OSError, RuntimeError, subprocess.SubprocessError)
    return harness.wait(ready, f"for {description}", seconds=seconds, pause=pause, tolerate=tolerate, failure=TimeoutError)


class Lab:
    """The test machines and their processes.

    `members` and `nodes` are names from `MEMBERS` and `NODES`, or {name: address}; the members include `m1`.
    `member_flags` and `agent_flags` are extra flags: a list for all, or {name: list}. They are read at every start.
    """

    def __init__(self, directory, tripod, kubectl, client=None, members=MEMBERS, nodes=NODES, member_flags=(), agent_flags=()):
        self.dir = pathlib.Path(directory).resolve()
        self.tripod, self.kubectl_path, self.client_path = (path and pathlib.Path(path).resolve() for path in (tripod, kubectl, client))
        self.member_ips = members if isinstance(members, dict) else {name: MEMBERS[name] for name in members}
        self.node_ips = nodes if isinstance(nodes, dict) else {name: NODES[name] for name in nodes}
        self.member_flags, self.agent_flags = member_flags, agent_flags
        self.machines, self.members, self.agents = {}, {}, {}

    def up(self):
        self.dir.mkdir(parents=True)
        lan = self.machines["lan"] = Machine(self, "lan")
        addresses = "".join(f"ip addr add {ip}/24 dev sw;" for ip in [LAN_IP, *self.member_ips.values()])
        # Pin the MAC address. By default a bridge inherits one from a port, so it changes as ports are added or
        # removed.
        lan.sh(f"ip link add sw address 02:00:00:00:01:00 type bridge; ip link set sw up; {addresses}")
        (self.dir / "readers").write_text(HTPASSWD)
        auth = {"auth": {"htpasswd": {"realm": "lab", "path": str(self.dir / "readers")}}}
        for name, address, extra in (("registry", REGISTRY, {}), ("registry-locked", PRIVATE_REGISTRY, auth)):
            storage = {"filesystem": {"rootdirectory": str(self.dir / "images")}}
            config = self.dir / f"{name}.json"
            config.write_text(json.dumps({"version": 0.1, "storage": storage, "http": {"addr": address}, **extra}))
            lan.start(name, "docker-registry", "serve", config)
        lan.start("dns", "python3", "-c", DNS_SERVER)
        for name in self.member_ips:
            self.start_member(name)
        for name in self.node_ips:
            self.boot(name)
        wait_for(lambda: self._push(), "the registry")
        self.start_cluster()
        for name in self.node_ips:
            self.join(name)
        self.wait_for_nodes()

    def start_cluster(self):
        """Sets `kubeconfig` once the machines have booted. A lab without `members` starts its own here."""
        self.kubeconfig = self.kubeconfig_for("m1")

    def join(self, name):
        """Starts a node's agent for the first time. `b` joins with a token and garbage-collects images aggressively."""
        if name != "b":
            return self.start_agent(name)
        self.start_agent(name, ["--server", f"{self.member_ips['m1']}:6443", "--token", self._token(), "--ca", self.dir / "m1.etcd/kubernetes/ca.crt",
                                "--image-gc-high-threshold", "0", "--minimum-image-ttl-duration", "3s"])

    def wait_for_nodes(self):
        wait_for(lambda: self.kubectl("get", "nodes", "--no-headers").count(" Ready ") == len(self.node_ips), "the nodes to be ready", 120)

    def start_member(self, name):
        ip = self.member_ips[name]
        peers = {member: f"http://{address}:2380" for member, address in self.member_ips.items()}
        keys = self.dir / "encryption.keys"
        if not keys.exists():
            subprocess.run([self.tripod, "encryption", "generate-key", keys], check=True, capture_output=True)
        self.members[name] = self.machines["lan"].start(
            name, self.tripod, "serve", "--encryption-key-file", keys, "--pod-security-level=privileged",
            *harness.member_flags(name, self.dir / f"{name}.etcd", f"http://{ip}:2379", peers),
            "--orchestrator-listen", f"{ip}:6443", "--center", CENTERS.get(name, "north"),
            *flags_for(self.member_flags, name))

    def _token(self):
        """Returns a token that is only authorized to add nodes, as described in docs/kubernetes/nodes.md."""
        wait_for(lambda: self.kubectl("get", "namespace", "kube-system"), "the kube-system namespace")
        self.kubectl("create", "serviceaccount", "adder", "--namespace=kube-system")
        requests = "certificatesigningrequests,certificatesigningrequests/nodeclient"
        self.kubectl("create", "clusterrole", "add-nodes", "--verb=create,get", f"--resource={requests}")
        self.kubectl("create", "clusterrolebinding", "add-nodes", "--clusterrole=add-nodes", "--serviceaccount=kube-system:adder")
        return self.kubectl("create", "token", "adder", "--namespace=kube-system").strip()

    def kubeconfig_for(self, member):
        """Writes the admin kubeconfig for a member and returns its path."""
        content = wait_for(lambda: self.machines["lan"].run(
            self.tripod, "kubeconfig", "--data-dir", self.dir / f"{member}.etcd").stdout, f"{member}'s kubeconfig")
        path = self.dir / f"{member}.kubeconfig"
        path.write_text(content)
        return path

    def _subnet(self, ip):
        """Returns the bridge and the gateway of the /24 of `ip`. `lan` routes between subnets, and knows no pod address."""
        prefix = ip.rsplit(".", 1)[0]
        gateway, number = f"{prefix}.9", int(prefix.rsplit(".", 1)[1])
        if gateway == LAN_IP:
            return "sw", gateway
        self.machines["lan"].sh(f"""ip link show sw{number} && exit
            ip link add sw{number} address 02:00:00:00:01:{number:02x} type bridge; ip link set sw{number} up
            ip addr add {gateway}/24 dev sw{number}; sysctl -qw net.ipv4.ip_forward=1""")
        return f"sw{number}", gateway

    def boot(self, name, ip=None):
        """Creates a node's machine and connects it to the /24 of its address, without starting the agent."""
        machine = self.machines[name] = Machine(self, name)
        lan, ip = self.machines["lan"], ip or self.node_ips[name]
        switch, gateway = self._subnet(ip)
        # Keep the MAC address stable across restarts, because peers cache it.
        subprocess.run(["ip", "link", "add", "name", f"to-{name}", "netns", str(lan.pid), "type", "veth", "peer", "name",
                        "eth0", "address", f"02:00:00:00:00:0{ip[-1]}", "netns", str(machine.pid)], check=True)
        lan.sh(f"ip link set dev to-{name} master {switch} up")
        for host, address in (("lab.test", REGISTRY), ("docker.io", REGISTRY), (PRIVATE_REGISTRY, PRIVATE_REGISTRY)):
            directory = machine.dir / "certs.d" / host
            directory.mkdir(parents=True, exist_ok=True)
            (directory / "hosts.toml").write_text(
                f'server = "http://{address}"\n[host."http://{address}"]\ncapabilities = ["pull", "resolve"]\n')
        (machine.dir / "resolv.conf").write_text(f"nameserver {LAN_IP}\n")
        for directory in ("cni", "log"):
            (machine.dir / directory).mkdir(exist_ok=True)
        machine.sh(f"""ip addr add {ip}/24 dev eth0; ip link set eth0 up; ip route add default via {gateway}
            mkdir -p /var/lib/cni; mount --bind {machine.dir}/cni /var/lib/cni
            mount --bind {machine.dir}/resolv.conf /etc/resolv.conf
            mount --bind {machine.dir}/log /var/log
            iptables -P FORWARD DROP; sysctl -qw net.bridge.bridge-nf-call-iptables=0""")

    def start_agent(self, name, join_args=None):
        """Runs `tripod node` as a user would on a new machine."""
        machine = self.machines[name]
        self.agents[name] = machine.start(
            "agent", self.tripod, "node", *(join_args or ["--kubeconfig", self.kubeconfig]), "--name", name, "--data-dir", machine.dir / "node",
            "--containerd", machine.dir / "c.sock", "--registries", machine.dir / "certs.d",
            # The nodes share the host's disk and memory, which must not get their pods evicted.
            "--eviction-hard=",
            "--label", f"topology.kubernetes.io/zone={CENTERS.get(name, 'north')}", *flags_for(self.agent_flags, name))

    def stop_agent(self, name, signal_name="KILL"):
        """Stops a node's agent, but not its containerd or containers."""
        # The machine's PID namespace limits the match to this node.
        self.machines[name].run("pkill", f"-{signal_name}", "-f", f"^{self.tripod} node ")
        self.agents[name].wait()

    def kubectl(self, *args, member=None, check=True, **options):
        """Runs kubectl on `lan`. Returns stdout, or the completed process if `check` is false."""
        config = self.kubeconfig if member is None else self.kubeconfig_for(member)
        environment = {"KUBECONFIG": str(config), "HOME": str(self.dir), "KUBERC": "off", "PATH": os.environ["PATH"]}
        environment.update(GOGC="off", GOMEMLIMIT="256MiB", GOMAXPROCS="1")  # A quarter less CPU time.
        result = self.machines["lan"].run(self.kubectl_path, *args, check=check, env=environment, **options)
        return result.stdout if check else result

    def down(self):
        # If one machine fails to stop, the others must not run on beside all later tests.
        with contextlib.ExitStack() as stack:
            for machine in reversed(self.machines.values()):
                stack.callback(machine.kill)
        shutil.rmtree(self.dir, ignore_errors=True)

    def _push(self):
        """Pushes the images to the registry from the `lan` network namespace."""
        script = "import sys; sys.path.insert(0, sys.argv[1]); import lab; lab.push_all()"
        return self.machines["lan"].run("python3", "-c", script, pathlib.Path(__file__).parent).returncode == 0


def flags_for(flags, name):
    return flags.get(name, ()) if isinstance(flags, dict) else flags


@contextlib.contextmanager
def single_node(tripod, kubectl, **options):
    """Runs a lab of one member and one node in a temporary directory, and removes it even after SIGTERM."""
    directory = tempfile.mkdtemp(prefix="tripod-nodes-")
    lab = Lab(directory + "/lab", tripod, kubectl, members=["m1"], nodes=["a"], **options)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    try:
        lab.up()
        yield lab
    finally:
        lab.down()
        shutil.rmtree(directory, ignore_errors=True)


IDENTITY_CGI = """#!/bin/sh
echo "Content-Type: text/plain"; echo
echo "pod=$(hostname) peer=$REMOTE_ADDR release=$RELEASE"
"""


def push_all():
    """Pushes two releases of a web server that reports its pod name, an image for the image GC check, and
    substitutes for Docker Hub's `busybox` and `perl`."""
    for release in "12":
        push("web", release, ["httpd", "-f", "-v", "-p", "80", "-h", "/www"], [f"RELEASE={release}"])
    push("once", "1", ["sleep", "1000"], ["ONCE=1"])
    push("library/busybox", "latest", ["sh"], [])
    libraries = [word for word in subprocess.check_output(["ldd", "/usr/bin/perl"], text=True).split() if word.startswith("/")]
    push("library/perl", "latest", ["perl"], [], {"bin/perl": "/usr/bin/perl", **{path[1:]: path for path in libraries}})


def push(name, tag, command, environment, files=None):
    """Builds a busybox OCI image and pushes it to the registry. `files` maps further paths to files of this machine."""
    archive = io.BytesIO()
    layer = tarfile.open(fileobj=archive, mode="w")

    def add(path, kind, data=b"", link=""):
        entry = tarfile.TarInfo(path)
        entry.type, entry.mode, entry.size, entry.linkname = kind, 0o755, len(data), link
        layer.addfile(entry, io.BytesIO(data))

    for directory in ("bin", "etc", "dev", "proc", "sys", "tmp", "www", "www/cgi-bin"):
        add(directory, tarfile.DIRTYPE)
    add("bin/busybox", tarfile.REGTYPE, pathlib.Path("/bin/busybox").read_bytes())
    add("www/cgi-bin/who", tarfile.REGTYPE, IDENTITY_CGI.encode())
    for path, source in (files or {}).items():
        add(path, tarfile.REGTYPE, pathlib.Path(source).read_bytes())
    for applet in subprocess.check_output(["busybox", "--list"], text=True).split():
        if applet != "busybox":
            add(f"bin/{applet}", tarfile.SYMTYPE, link="busybox")
    layer.close()
    digest = lambda data: "sha256:" + hashlib.sha256(data).hexdigest()
    raw = archive.getvalue()
    # With the time in its header, one layer has two digests, and containerd fetches only the first.
    compressed = gzip.compress(raw, 1, mtime=0)
    config = json.dumps({
        "architecture": "amd64", "os": "linux", "config": {"Env": ["PATH=/bin", *environment], "Cmd": command},
        "rootfs": {"type": "layers", "diff_ids": [digest(raw)]}}).encode()
    descriptor = lambda kind, data: {
        "mediaType": f"application/vnd.oci.image.{kind}", "digest": digest(data), "size": len(data)}
    manifest = json.dumps({
        "schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": descriptor("config.v1+json", config), "layers": [descriptor("layer.v1.tar+gzip", compressed)]}).encode()
    registry = http.client.HTTPConnection(REGISTRY)

    def call(verb, url, body=None, kind="application/octet-stream"):
        registry.request(verb, url, body, {"Content-Type": kind})
        response = registry.getresponse()
        response.read()
        if response.status >= 300:
            raise RuntimeError(f"{verb} {url}: {response.status}")
        return response

    for blob in (compressed, config):
        location = call("POST", f"/v2/{name}/blobs/uploads/").getheader("Location")
        call("PUT", f"{location[location.index('/v2/'):]}&digest={digest(blob)}", blob)
    call("PUT", f"/v2/{name}/manifests/{tag}", manifest, "application/vnd.oci.image.manifest.v1+json")
