#!/usr/bin/env python3
"""Follows docs/deploy.md on machines with real systemd and sshd, under write load. Requires root.

The checks depend on each other. The script must be PID 1 of its own network and PID namespaces, and enters them itself.

  tests/system/nodes/deploy.py --tripod target/debug/tripod --kubectl target/tools/kubectl/bin/kubectl
"""

import argparse
import contextlib
import json
import os
import pathlib
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import time

from lab import wait_for
from tools import CHECKS, assert_contains, assert_equal, check

HERE = pathlib.Path(__file__).resolve().parent
REPOSITORY = HERE.parents[2]
TIMEOUT_S = 300
P1, P2, D1, R1, R2, R3, NEW_D1, NEW_R3 = (f"10.81.{end}" for end in ("1.1", "1.2", "2.1", "3.1", "3.2", "3.3", "2.9", "3.9"))
TIEBREAKER, NEW_TIEBREAKER = "10.81.4.1", "10.81.4.9"
# Writes numbered keys through any member for at most 20 minutes, and prints the time of each that was acknowledged.
WRITER = """
import http.client, itertools, ssl, sys, time
def connect(address):
    tls = ssl.create_default_context(cafile="application.ca")
    tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
    tls.load_cert_chain("application.pem")
    return http.client.HTTPSConnection(address, 2379, context=tls, timeout=2)
members = map(connect, itertools.cycle(sys.argv[1:]))
member, deadline = next(members), time.monotonic() + 1200
for number in itertools.takewhile(lambda _: time.monotonic() < deadline, range(100_000)):
    try:
        member.request("PUT", f"/kv/load/{number}", str(number))
        response = member.getresponse()
        if response.read() and response.status >= 300:
            raise OSError
        print(number, time.monotonic(), flush=True)
    except (OSError, http.client.HTTPException):
        member.close()
        member = next(members)
    time.sleep(0.05)
"""


def sh(script, fails=False):
    """Runs a script on the operator's machine, and answers any question with yes."""
    result = subprocess.run(["bash", "-ec", script], input="y\n", stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=TIMEOUT_S)
    if bool(result.returncode) != fails:
        raise RuntimeError(f"{script}: exit status {result.returncode}: {result.stdout}")
    return result.stdout


class Lab:
    """Machines on one bridge, by address."""

    def __init__(self):
        self.machines, self.cgroups, self.boots, self.unused = {}, [], 0, set()
        self.open("deploy.md")
        sh("""ip link set lo up; ip link add sw address 02:00:00:00:01:00 type bridge; ip addr add 10.81.0.1/16 dev sw; ip link set sw up
            ssh-keygen -qt ed25519 -N '' -f key; echo "* $(cat key.pub)" > known_hosts
            printf '127.0.0.1 localhost\\n10.81.3.1 r1.lab.test\\n' > hosts; mount --bind hosts /etc/hosts
            printf 'User root\\nIdentityFile %s/key\\nUserKnownHostsFile %s/known_hosts\\n' $PWD $PWD > ssh_config
            printf '#!/bin/sh\\necho "$@" >> %s/logins\\nexec /usr/bin/ssh -F %s/ssh_config "$@"\\n' $PWD $PWD | install /dev/stdin bin/ssh""")

    def open(self, page):
        """Makes a page under docs the guide. Its commands count as unused until `guide` returns them."""
        text = "".join(re.findall(r"```sh\n(.*?)```", (REPOSITORY / "docs" / page).read_text(), re.DOTALL))
        lines = [" ".join(f" {line}".split(" #")[0].split()) for line in text.replace("\\\n", "").splitlines()]
        self.commands = [line.removeprefix("sudo ") for line in lines if line and not line.startswith("$EDITOR")]
        self.unused |= set(self.commands)

    def guide(self, prefix):
        """Returns the guide's command that equals `prefix`, or else the first that starts with it."""
        command = prefix if prefix in self.commands else next(line for line in self.commands if line.startswith(prefix))
        self.unused.discard(command)
        return command

    def operate(self, prefix):
        """Runs that command, and prints its output and the longest pause of the writes."""
        started = time.monotonic()
        output = sh(self.guide(prefix))
        times = [started, *(at for at in acknowledged().values() if at > started), time.monotonic()]
        print(f"$ {prefix}\n{output}longest pause: {max(b - a for a, b in zip(times, times[1:])):.2f} s", flush=True)
        return output

    def new_cgroups(self):
        """Returns a new cgroup below this process's in each hierarchy."""
        mounts = [line.split() for line in open("/proc/mounts") if line.split()[2] in ("cgroup", "cgroup2")]
        for _, controllers, path in (line.strip().split(":", 2) for line in open("/proc/self/cgroup")):
            for _, target, kind, options, *_ in mounts:
                if controllers.split(",")[0] in options.split(",") if controllers else kind == "cgroup2":
                    group = pathlib.Path(f"{target}{path}/{pathlib.Path.cwd().name}-{self.boots}")
                    group.mkdir()
                    self.cgroups.append(group)
                    for name in ("cpuset.cpus", "cpuset.mems") if "cpuset" in controllers else ():
                        (group / name).write_text((group.parent / name).read_text())
                    yield group

    def boot(self, *addresses):
        for address in addresses:
            self.boots += 1
            os.makedirs(address, exist_ok=True)
            join = "".join(f"echo $$ > {group}/cgroup.procs; " for group in self.new_cgroups())
            mac = "02:00:" + ":".join(f"{int(part):02x}" for part in address.split("."))
            self.machines[address] = subprocess.Popen(["unshare", "--net", "bash", "-ec", f"""{join}
                ip link add eth0 address {mac} type veth peer name to{self.boots} netns 1
                nsenter -t 1 -n ip link set to{self.boots} master sw up
                ip addr add {address}/16 dev eth0; ip link set eth0 up; ip route add default via 10.81.0.1
                exec unshare --mount --pid --fork --kill-child --uts --ipc --cgroup \\
                    bash {HERE}/boot.sh $PWD/{address} {REPOSITORY}/target/tools/sshd $PWD/key"""], stdin=subprocess.DEVNULL)
        for address in addresses:
            wait_for(lambda: sh(f"ssh -oConnectTimeout=5 {address} echo up"), f"sshd on {address}")

    def on(self, address, script):
        init = sh(f"pgrep -P {self.machines[address].pid}").strip()
        return sh(f"nsenter -t {init} -a env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin sh -ec {shlex.quote(script)}").strip()

    def power_off(self, *addresses):
        for address in addresses:
            machine = self.machines.pop(address)
            subprocess.run(["pkill", "-KILL", "-P", str(machine.pid)])
            machine.wait()

    def starts(self, *addresses):
        """Returns what identifies each member's current process."""
        return [self.on(address, "systemctl show -P InvocationID tripod") for address in addresses]

    def down(self):
        self.power_off(*self.machines)
        for path, _, _ in (entry for group in self.cgroups for entry in os.walk(group, topdown=False)):
            with contextlib.suppress(OSError):
                os.rmdir(path)


def acknowledged():
    return {line.split()[0]: float(line.split()[1]) for line in pathlib.Path("acknowledged").read_text().split("\n")[:-1]}


def edit(old, new):
    path = pathlib.Path("city.yaml")
    assert_contains(path.read_text(), old)
    path.write_text(path.read_text().replace(old, new))


def ctl(arguments, member=P1):
    return f"env $(cat tripod-centers/client/env) ETCDCTL_ENDPOINTS=https://{member}:2379 tripod ctl {arguments}"


def container(lab):
    """Returns the process of the pod's container."""
    return lab.on(P1, "pgrep -fx 'sleep 7777'")


def load_image(lab, address):
    sh(f"{REPOSITORY}/examples/three-center/busybox-image.sh > {address}/root/opt/busybox.tar")
    # The lab has no registry, and shares the host's disk.
    lab.on(address, """cd /etc/systemd/system; mkdir tripod-node.service.d
        sed -n 's|^ExecStart=.*|[Service]\\nExecStart=\\n& --image-archive /opt/busybox.tar --eviction-hard= --image-gc-high-threshold 100|p' \\
            tripod-node.service > tripod-node.service.d/lab.conf
        systemctl daemon-reload; systemctl restart tripod-node""")


COPY_CERTIFICATE = "cat tripod-centers/application/member{,-key}.pem > part; mv part application.pem"
APPLY = "tripod center apply city.yaml"


@check
def installs_on_empty_machines(lab):
    """A dry run and a refusal change nothing. Then one command installs a cluster, and a second one does nothing."""
    example = (REPOSITORY / "examples/three-center/city.yaml").read_text()
    pathlib.Path("city.yaml").write_text(re.sub(r".*name: [pd]2,.*\n", "", example) + "kubernetes: true\n")
    edit(R1, "r1.lab.test")
    lab.boot(P1, D1, R1, R2)
    assert_contains(sh(APPLY, fails=True), f"r3 at {R3}: ssh:", "Nothing was changed")
    lab.boot(R3)
    assert_contains(sh(APPLY, fails=True), f"the tiebreaker at {TIEBREAKER}: ssh:", "Nothing was changed")
    lab.boot(TIEBREAKER)
    assert_contains(lab.operate(f"{APPLY} --dry-run"), f"1. install and start tiebreaker on {TIEBREAKER}", f"install p1 on {P1}, for a new cluster")
    assert_contains(sh(f"{APPLY} </dev/null", fails=True), "not confirmed")
    sh(f"test ! -e tripod-centers; test ! -e {P1}/root/var/lib/tripod")
    assert_contains(lab.operate(APPLY), "is healthy")
    assert_contains(sh(APPLY), "Nothing to do")
    sh(f"cp tripod-centers/application/ca.pem application.ca; {COPY_CERTIFICATE}")
    lab.writer = subprocess.Popen([sys.executable, "-c", WRITER, P1, R1, R2], stdout=open("acknowledged", "w"))
    logins = pathlib.Path("logins").read_text()
    assert_equal((logins.count("r1.lab.test") > 1, logins.count(R1) == logins.count(f"{R1} echo up")), (True, True))
    sh(ctl("get hello", "r1.lab.test"))
    # Only `apply` needs DNS.
    sh("\n".join(["cp hosts hosts.saved; : > hosts", *map(lab.guide, ["set -a", "tripod ctl put", "tripod status"])]))
    assert_contains(sh(APPLY, fails=True), "member r1: cannot resolve r1.lab.test")
    sh("cat hosts.saved > hosts")
    wait_for(lambda: lab.on(P1, "find /run /tmp /root /var -name 'member-key*'") == "/var/lib/tripod/member-key.pem", "one copy of the key")
    assert_contains(sh(f"{APPLY} --dir other", fails=True), "trusts another CA")


@check
def units_confine_the_member_and_run_a_pod(lab):
    """The member runs as its own user, with a status line and a watchdog, and the agent runs a real container."""
    assert_equal(lab.on(P1, "stat -c %U /proc/$(systemctl show -P MainPID tripod)"), "tripod")
    assert_contains(lab.on(P1, lab.guide("systemctl status")), 'Status: "serving"')
    lab.watchdog = lab.on(P1, "systemctl show -P WatchdogTimestampMonotonic tripod")
    print(lab.on(P1, "systemd-analyze security --offline=true --threshold=29 /etc/systemd/system/tripod.service >/tmp/out; tail -n 1 /tmp/out"))
    load_image(lab, P1)
    sh(lab.guide("export KUBECONFIG") + """; kubectl run web --image busybox:stable --overrides '{"spec": {"nodeName": "p1"}}' -- sleep 7777""")
    lab.container = wait_for(lambda: container(lab), "the container", 120)


@check
def tiebreaker_admits_only_members(lab):
    """The tiebreaker has the record and no key of the cluster, and neither the cluster nor it admits the other's clients."""
    assert_equal(lab.on(TIEBREAKER, "ls /var/lib/tripod; test ! -e /etc/tripod").split(), ["ca.pem", "data", "member-key.pem", "member.pem", "tripod.yaml"])
    def get(holder, address):
        files = f"tripod-centers/{holder}"
        return f"curl -sSf -m 10 --cacert {files}/ca.pem --cert {files}/member.pem --key {files}/member-key.pem https://{address}"
    assert_contains(sh(get("r2", f"{TIEBREAKER}:2379/kv/tripod/tiebreaker/city")), "inSync")
    for holder in ("application", "browser", "client"):
        assert_contains(sh(get(holder, f"{TIEBREAKER}:2379/version"), fails=True), "alert")
    for port in (2379, 2380):
        assert_contains(sh(get("tiebreaker", f"{P1}:{port}/version"), fails=True), "alert")


@check
def rotates_the_ca_and_moves_the_tiebreaker(lab):
    """A rotation of the CA waits for the tiebreaker and restarts nothing. A lost one blocks no change, and another machine replaces it."""
    starts = lab.starts(*lab.machines)
    sh("tripod rotate ca trust")
    assert_contains(sh("tripod rotate ca issue", fails=True), "tiebreaker does not trust the new CA")
    for step in ("issue", "retire", "finish"):
        assert_contains(sh(APPLY), "done: reload tiebreaker")
        wait_for(lambda: sh(f"tripod rotate ca {step}"), f"the step {step}")
    assert_equal(lab.starts(*lab.machines), starts)
    sh(f"cp tripod-centers/application/ca.pem application.ca; {COPY_CERTIFICATE}")
    lab.power_off(TIEBREAKER)
    assert_contains(sh(f"{APPLY} --dry-run"), "Nothing to do", f"the tiebreaker at {TIEBREAKER} is left as it is")
    lab.boot(TIEBREAKER, NEW_TIEBREAKER)
    edit(TIEBREAKER, NEW_TIEBREAKER)
    assert_contains(lab.operate(APPLY), "done: restart p1 (tiebreaker)", f"done: uninstall tiebreaker from {TIEBREAKER}", "is healthy")
    assert_equal(lab.on(TIEBREAKER, "find /var/lib/tripod -name '*.pem'; ! pgrep -x tripod"), "")
    lab.power_off(TIEBREAKER)


@check
def changes_members_without_restarts(lab):
    """A member is added, a machine replaced and an address changed, although the command is killed halfway."""
    lab.boot(P2, NEW_D1)
    lab.on(R3, f"ip addr add {NEW_R3}/16 dev eth0")
    edit(f"{P1} }}\n", f"{P1} }}\n      - {{ name: p2, address: {P2} }}\n")
    edit(D1, NEW_D1)
    edit(R3, NEW_R3)
    starts = lab.starts(P1, R1, R2, NEW_TIEBREAKER)
    first = subprocess.Popen(APPLY.split(), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    next(line for line in first.stdout if "move r3" in line)
    assert_contains(sh(APPLY, fails=True), "another apply has been running")
    print("y", file=first.stdin, flush=True)
    next(line for line in first.stdout if "done: remove d1" in line)
    first.kill()
    assert_contains(lab.operate(APPLY), "done: make d1 a voter", "done: move r3")
    assert_equal(lab.starts(P1, R1, R2, NEW_TIEBREAKER), starts)
    assert_equal(lab.on(D1, "find /etc/tripod /var/lib/tripod -name '*key*' -o -name '*kubeconfig'; ! pgrep -x tripod"), "")
    lab.on(D1, "ls /var/lib/tripod/data/removed-*/member")
    lab.power_off(D1)
    assert lab.on(P1, "systemctl show -P WatchdogTimestampMonotonic tripod") != lab.watchdog


@check
def changes_a_setting(lab):
    """A setting with which members cannot start reaches only one. A valid one restarts all, but no container."""
    starts = lab.starts(P1, P2, NEW_D1, R1, R3)
    edit("kubernetes: true\n", "kubernetes: true\nsettings: { listen-metrics-urls: 'http://192.0.2.1:2381' }\n")
    assert_contains(sh(APPLY, fails=True), "r2", "192.0.2.1")
    assert_equal(lab.starts(P1, P2, NEW_D1, R1, R3), starts)
    warnings = lab.on(R2, lab.guide("journalctl"))
    assert "member stopped" in warnings and "starting member" not in warnings, warnings
    edit("192.0.2.1", "0.0.0.0")
    assert_contains(lab.operate(APPLY), "done: restart p1 (listen-metrics-urls)", f"Warning: {R2} has a manifest")
    sh(f"curl -sf --noproxy '*' -m 30 http://{P1}:2381/health")


@check
def switches_over_and_back(lab):
    """The quorum moves to the other site and back, in one epoch, while a watch and a lease continue."""
    lease = sh(ctl("lease grant 15")).split()[1]
    revision = json.loads(sh(ctl(f"put leased value --lease {lease} -w json")))["header"]["revision"]
    # Through p1, which loses its vote.
    renewal = subprocess.Popen(f"exec {ctl(f'lease keep-alive {lease}')} > renewed", shell=True)
    watch = subprocess.Popen(f"exec {ctl(f'watch site --rev {revision}')} > watched", shell=True)
    assert_contains(lab.operate("tripod center plan"), "beijing")
    for site, leader in (("beijing", "r"), ("shanghai", "p")):
        output = lab.operate(f"tripod center switchover {site}")
        sh(f"{lab.guide('export KUBECONFIG')}; {output.splitlines()[-1]}; kubectl exec web -- true")
        status = json.loads(wait_for(lambda: sh("tripod center status --json"), "a healthy cluster"))
        assert_equal((status["primarySite"], status["leader"][0], status["epoch"]), (site, leader, 0))
        assert status["revision"] < revision + 100_000, status
        assert_contains(sh(APPLY), "Nothing to do")
        sh(ctl(f"put site {site}", R1))
        wait_for(lambda: site in pathlib.Path("watched").read_text(), "the watch event")
        size = os.path.getsize("renewed")
        wait_for(lambda: os.path.getsize("renewed") > size, "a renewal")
    watch.kill()
    assert_contains(sh(ctl(f"lease timetolive --keys {lease}")), "leased")
    renewal.kill()
    assert_equal(container(lab), lab.container)


@check
def members_repair_themselves(lab):
    """A voter with an empty directory, and then a learner with a damaged one, rejoin without a command."""
    for address, damage in ((NEW_D1, "rm -r data"), (R2, "find data -type f -exec truncate -s 3 {} +")):
        started = time.monotonic()
        lab.on(address, f"cd /var/lib/tripod; systemctl stop tripod; {damage}; systemctl start tripod")
        wait_for(lambda: sh("tripod status"), "a healthy cluster")
        print(f"{address} has rejoined after {time.monotonic() - started:.1f} s")
    assert_contains(sh(APPLY), "Nothing to do")


@check
def repairs_from_a_moved_directory(lab):
    """A moved directory renews the certificates without a restart, and brings back a member that has lost its disk."""
    # The last check needs it to start at boot.
    lab.on(R1, "systemctl disable tripod")
    lab.on(P2, "systemctl stop tripod; rm -r /var/lib/tripod/data")
    edit("kubernetes: true\n", "kubernetes: true\ncertificate-lifetime: 3000d\n")
    starts = lab.starts(P1, R1)
    sh("mv tripod-centers moved")
    wait_for(lambda: "Unreachable: p2." in sh("tripod center status --dir moved", fails=True), "the status")
    assert_contains(sh(f"{APPLY} --dir moved"), "done: install and start p2", "member.pem")
    wait_for(lambda: sh("tripod center status --dir moved"), "a healthy cluster")
    wait_for(lambda: sh(f"openssl s_client -connect {P1}:2379 </dev/null | openssl x509 -noout -checkend {2900 * 86400}"), "the new certificate")
    assert_equal(lab.starts(P1, R1), starts)


@check
def replaces_a_lost_directory(lab):
    """The runbook gives the cluster a new CA without a restart, and a client writes after each of its steps."""
    starts, setup = lab.starts(*lab.machines), f"host={P1} hosts='{P1} {P2} {NEW_D1} {R1} {R2} {NEW_R3} {NEW_TIEBREAKER}'"
    sh("mv city.yaml lost.yaml")
    steps = re.findall(r"```sh\n(.*?)```", (REPOSITORY / "docs/runbooks/lost-directory.md").read_text(), re.DOTALL)
    for step, then in zip(steps, ["diff --ignore-blank-lines city.yaml lost.yaml", "cat new-ca.pem >> application.ca", COPY_CERTIFICATE, ""], strict=True):
        sh(f"{setup}\n{step}\n{then}")
        count = len(acknowledged())
        wait_for(lambda: len(acknowledged()) > count + 10, "writes")
    sh("cp tripod-centers/client/ca.pem moved/client/")
    wait_for(lambda: "No reachable member" in sh("tripod status --dir moved", fails=True), "the old certificate to be rejected")
    assert_equal(lab.starts(*lab.machines), starts)


@check
def boots_without_a_quorum(lab):
    """After all machines have stopped, one alone finishes booting and says what it waits for. No write is lost."""
    lab.power_off(*lab.machines)
    lab.writer.kill()
    lab.boot(R1)
    assert_equal(lab.on(R1, "systemctl is-system-running --wait"), "running")
    wait_for(lambda: "waiting for a quorum" in lab.on(R1, "systemctl show -P StatusText tripod"), "the status line")
    lab.boot(P1, P2, R2)
    values = wait_for(lambda: sh(ctl("get --prefix load/ --print-value-only")), "a quorum", 120)
    assert len(acknowledged()) > 100
    assert_equal(set(acknowledged()) - set(values.split()), set())
    assert_equal(lab.unused, set())
    print(f"{len(acknowledged())} writes were acknowledged")


def main(checks, short_checks, description):
    if os.getpid() != 1:
        os.execvp("unshare", ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", sys.executable, "-B", *sys.argv])
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--tripod", required=True, type=os.path.abspath)
    parser.add_argument("--kubectl", required=True, type=os.path.abspath)
    parser.add_argument("--short", action="store_true", help="only run the first checks, as CI does")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with tempfile.TemporaryDirectory(prefix="tripod-deploy-") as directory:
        os.chdir(directory)
        for tool in "cargo", "rustup":  # scripts/package.sh needs them, and HOME changes
            os.environ.setdefault(f"{tool.upper()}_HOME", str(pathlib.Path.home() / f".{tool}"))
        os.environ.update(PATH=f"{directory}/bin:{os.environ['PATH']}", HOME=directory, KUBERC="off", NO_PROXY="*")
        # Every machine receives and digests the binary, so it should be small.
        sh(f"mkdir bin; touch acknowledged; strip -o bin/tripod {args.tripod}; ln -s {args.kubectl} bin/kubectl")
        lab = Lab()
        try:
            for function in short_checks if args.short else checks:
                started = time.monotonic()
                function(lab)
                print(f"ok - {function.__doc__} [{time.monotonic() - started:.1f} s]", flush=True)
        except Exception:
            for address in lab.machines:
                print(f"--- {address}", lab.on(address, "journalctl -n 20 -o cat | cut -c -400"), sep="\n", flush=True)
            raise
        finally:
            lab.down()


if __name__ == "__main__":
    main(CHECKS, [*CHECKS[:3], switches_over_and_back], __doc__)
