#!/usr/bin/env python3
"""Upgrades three machines from the previous release as docs/runbooks/upgrade.md says, and then restores them. Requires root.

Each machine runs a member and a node agent from rendered files. ssh, scp and systemctl are simulated. The checks depend on
each other. Run `scripts/build-commit.sh 7fea23ad` first.

  tests/system/nodes/upgrade.py --tripod target/debug/tripod --kubectl target/tools/kubectl/bin/kubectl
"""

import json
import os
import pathlib
import re
import subprocess
import sys

import runner
import workloads
from lab import Lab, wait_for
from networking import Tenant, pod, service
from tools import assert_contains, assert_equal

REPOSITORY = pathlib.Path(__file__).resolve().parents[3]
PREVIOUS = REPOSITORY / "target/tools/commits/7fea23ad/tripod"
# That of the previous release, and of this build.
FORMAT_VERSION, NEW_FORMAT_VERSION = 6, 7
MACHINES = {"a": "192.168.77.1", "b": "192.168.77.2", "c": "192.168.77.3"}
MANIFEST = f"""cluster: city
kubernetes: true
round-trip-ms: {{ within-center: 0.2, within-site: 1, between-sites: 30 }}
centers:
  - {{ name: north, site: city, role: production, members: [{{ name: a, address: {MACHINES['a']} }}] }}
  - {{ name: south, site: city, role: local-recovery, members: [{{ name: b, address: {MACHINES['b']} }}, {{ name: c, address: {MACHINES['c']} }}] }}
"""
TIMEOUT_S = 180
# Writes numbered keys through one member for at most 15 minutes, and prints those that were acknowledged.
WRITER = """
import http.client, ssl, sys, time
address, directory = sys.argv[1:]
tls = ssl.create_default_context(cafile=f"{directory}/ca.pem")
tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
tls.load_cert_chain(f"{directory}/member.pem", f"{directory}/member-key.pem")
connection, deadline = http.client.HTTPSConnection(address, 2379, context=tls, timeout=10), time.monotonic() + 900
for number in range(100_000):
    if time.monotonic() > deadline:
        break
    key = f"load/{address}/{number}"
    try:
        connection.request("PUT", f"/kv/{key}", key)
        response = connection.getresponse()
        response.read()
        if response.status < 300:
            print(key, flush=True)
    except (OSError, http.client.HTTPException):
        connection.close()
    time.sleep(0.02)
"""


def runbook(prefix):
    """Returns the runbook's first command that starts with `prefix`."""
    text = (REPOSITORY / "docs/runbooks/upgrade.md").read_text()
    lines = "".join(re.findall(r"```sh\n(.*?)```", text, re.DOTALL)).replace("\\\n", " ").splitlines()
    return prefix if prefix in lines else next(line for line in lines if line.startswith(prefix))


class UpgradeLab(Lab):
    """Machines with a private /usr/local/bin, /var/lib and /etc, and an operator's workstation."""

    def __init__(self, *args):
        super().__init__(*args, members={}, nodes=MACHINES)
        self.bin, self.writers = self.dir / "bin", {}

    def start_cluster(self):
        if not PREVIOUS.exists():
            sys.exit(f"{PREVIOUS} is missing: run scripts/build-commit.sh 7fea23ad")
        self.bin.mkdir()
        self.use(PREVIOUS)
        logins = ""
        for name in MACHINES:
            machine = self.machines[name]
            machine.logs += [machine.dir / "tripod.log", machine.dir / "tripod-node.log"]
            machine.sh(f"""cd {machine.dir}; mkdir home lib local-bin etc etc-work; touch tripod.log tripod-node.log
                mount --bind lib /var/lib; mount --bind local-bin /usr/local/bin
                mount -t overlay overlay -o lowerdir=/etc,upperdir=$PWD/etc,workdir=$PWD/etc-work /etc
                rm -rf /etc/tripod /etc/resolv.conf; cp resolv.conf /etc/
                printf '#!/bin/sh\\nMACHINE_DIR=%s exec /usr/bin/python3 %s "$@"\\n' $PWD {pathlib.Path(__file__).resolve().parent}/systemctl.py |
                    install /dev/stdin /usr/local/bin/systemctl""")
            logins += f"""{name}|{MACHINES[name]}) shift; exec {' '.join(machine.command())} sh -c "cd {machine.dir}/home; PATH=/usr/local/bin:/usr/sbin:/usr/bin; $*" ;;\n"""
        self.script("ssh", f"case $1 in\n{logins}*) exit 255 ;;\nesac")
        self.script("scp", """[ "$1" != -r ] || shift\nexec cp -rL "$1" "$(ssh "${2%%:*}" pwd)/${2#*:}" """)
        (self.dir / "city.yaml").write_text(MANIFEST)
        self.operate(runbook("tripod center render") + " --out tripod-centers")
        for name in MACHINES:
            self.operate(f"scp -r tripod-centers/{name} {name}:files && scp {PREVIOUS} {name}:files/tripod && ssh {name} sh files/install.sh")
        self.kubeconfig = self.dir / "a/lib/tripod/data/kubernetes/admin.kubeconfig"
        wait_for(lambda: self.kubectl("get", "namespace", "default"), "the Kubernetes API", TIMEOUT_S)

    def join(self, name):
        """Starts an agent that gave up before its member wrote the kubeconfig, as systemd would."""
        machine = self.machines[name]
        wait_for((machine.dir / "lib/tripod/data/kubernetes/admin.kubeconfig").exists, "the kubeconfig", TIMEOUT_S)
        self.operate(f"ssh {name} systemctl restart tripod-node")

    def script(self, name, text):
        (self.bin / name).write_text(f"#!/bin/sh\n{text}\n")
        (self.bin / name).chmod(0o755)

    def use(self, binary):
        """Installs a build on the workstation."""
        (self.bin / "tripod").unlink(missing_ok=True)
        (self.bin / "tripod").symlink_to(binary)

    def operate(self, script, check=True):
        """Runs a script on the workstation, which is in the network of `lan`, with the runbook's functions."""
        functions = [runbook(f"{name}()") for name in ("roll", "next", "roll_all")]
        command = ["timeout", str(2 * TIMEOUT_S), "nsenter", "-t", str(self.machines["lan"].pid), "-n", "sh", "-c", "\n".join([*functions, script])]
        result = subprocess.run(command, cwd=self.dir, env={"PATH": f"{self.bin}:{os.environ['PATH']}"}, capture_output=True, text=True)
        if check and result.returncode != 0:
            raise RuntimeError(f"{script}: {result.stdout}{result.stderr}")
        return result.stdout

    def down(self):
        for writer in self.writers.values():
            writer.kill()
        super().down()


def wait_for_status(lab, upgraded, version=FORMAT_VERSION):
    """Waits until all members are safe to restart and those in `upgraded` run the new build. Returns the status."""
    def matching():
        status = json.loads(lab.operate("tripod center status --json"))
        members, upgrade = status["members"], status["upgrade"]
        found = (upgrade["clusterVersion"], [member["formatVersion"] for member in members], sorted(upgrade["safeToRestart"]),
                 {member["name"] for member in members if not member["buildVersion"].startswith("0.0.0+")})
        if found != (version, [version] * 3, list(MACHINES), set(upgraded)):
            raise RuntimeError(json.dumps(status))
        return status
    return workloads.poll(matching, "the versions", TIMEOUT_S)


def acknowledged(lab, name):
    return (lab.dir / f"{name}.acknowledged").read_text().split("\n")[:-1]


def containers(lab):
    """Returns the ID and the host PID of each pod's container, and its restart count."""
    items = json.loads(lab.kubectl("get", "pods", "-o", "json"))["items"]
    statuses = [workloads.main_status(item) for item in items]
    return [(status["containerID"], workloads.container_pid(lab, item), status["restartCount"]) for item, status in zip(items, statuses)]


def check_service(lab, stage):
    """Checks that every member acknowledges writes, and that the pods work."""
    counts = {name: len(acknowledged(lab, name)) for name in MACHINES}
    wait_for(lambda: all(len(acknowledged(lab, name)) > count + 10 for name, count in counts.items()), "writes through every member", TIMEOUT_S)
    check_pods(lab, stage)


def check_pods(lab, stage):
    """Checks that each node's original container reaches DNS, a new Service and the API."""
    tenant = lab.tenant
    wait_for(lambda: tenant.apply(service(stage, "web")) or True, "a new Service")
    address = tenant.cluster_ip(stage)
    for name in MACHINES:
        # kubectl exec also shows that the node's agent runs.
        fetch = f"nslookup -type=a {stage}.default.svc.cluster.local | grep {address} && wget -qO- http://{address}/cgi-bin/who"
        wait_for(lambda: "pod=web-" in tenant.kubectl("exec", f"web-{name}", "--", "sh", "-c", fetch), f"the Service from {name}", TIMEOUT_S)
        files = tenant.kubectl("exec", f"web-{name}", "--", "sh", "-c", "cd /var/run/secrets/kubernetes.io/serviceaccount; cat ca.crt; echo; cat token")
        (bundle, token), authority = files.strip().rsplit("\n", 1), lab.dir / "pod-ca.crt"
        authority.write_text(bundle)
        curl = ["curl", "-s", "--noproxy", "*", "-m", "10", "--cacert", authority, "-H", f"Authorization: Bearer {token}"]
        url = "https://10.96.0.1/api/v1/namespaces/default/secrets/vault"
        wait_for(lambda: '"aHVudGVyMg=="' in tenant.output(f"web-{name}", *curl, url), f"the Secret from {name}", TIMEOUT_S)
    assert_equal(containers(lab), lab.containers)


def previous_release_runs(lab):
    """The previous release runs a pod on each machine, under write load."""
    workloads.Namespace(lab)
    lab.kubectl("create", "secret", "generic", "vault", "--from-literal=KEY=hunter2")
    lab.kubectl("create", "role", "reader", "--verb=get", "--resource=secrets")
    lab.kubectl("create", "rolebinding", "reader", "--role=reader", "--serviceaccount=default:default")
    lab.tenant = Tenant(lab, "default")
    lab.tenant.run(*(pod(f"web-{name}", name, "web") for name in MACHINES))
    lab.containers = containers(lab)
    for name, address in MACHINES.items():
        command = lab.machines["lan"].command(sys.executable, "-c", WRITER, address, lab.dir / "tripod-centers/application")
        lab.writers[name] = subprocess.Popen(command, stdout=open(lab.dir / f"{name}.acknowledged", "w"))
    check_service(lab, "before")
    lab.operate(runbook("set -a") + "\n" + runbook("tripod snapshot save").replace("10.81.1.1", MACHINES["a"]))
    lab.operate(runbook("cp -a tripod-centers"))


def follower_is_upgraded_and_rolled_back(lab):
    """The first member that `status` names is a follower, and returns to the previous release."""
    lab.use(lab.tripod)
    wait_for_status(lab, [])
    assert_contains(lab.operate(runbook("tripod center status")), f"cluster version {FORMAT_VERSION},", "Older build")
    lab.operate(runbook("echo 'cluster-version-max"))
    lab.operate(runbook("tripod center render"))
    workloads.poll(lambda: wait_for_status(lab, [])["leader"] == "a", "the preferred leader")
    assert_equal(lab.operate(runbook("name=$(next)") + ' && echo "$name"'), "b\n")
    wait_for_status(lab, ["b"])
    check_service(lab, "mixed")
    lab.operate("name=b\n" + runbook('roll "$name" tripod-centers-previous'))
    wait_for_status(lab, [])
    check_service(lab, "rolled-back")


def version_is_held(lab):
    """With every member upgraded, the cluster version stays, and even the last member can be rolled back."""
    lab.operate(runbook("roll_all"))
    wait_for_status(lab, MACHINES)
    check_service(lab, "held")
    lab.operate("name=a\n" + runbook('roll "$name" tripod-centers-previous'))
    wait_for_status(lab, ["b", "c"])


def upgrade_is_completed(lab):
    """Without the limit, all members are upgraded and the cluster version rises."""
    for prefix in ("sed -i", "tripod center render", "roll_all"):
        lab.operate(runbook(prefix))
    wait_for_status(lab, MACHINES, NEW_FORMAT_VERSION)
    check_service(lab, "after")


def no_write_is_lost(lab):
    """Every member has every acknowledged write."""
    keys = {key for name in MACHINES for key in acknowledged(lab, name)}
    for address in MACHINES.values():
        values = lab.operate(f"env $(cat tripod-centers/client/env) ETCDCTL_ENDPOINTS=https://{address}:2379 tripod ctl get --prefix load/ --print-value-only --command-timeout 60s")
        assert_equal(keys - set(values.split()), set())
    print(f"{len(keys)} writes were acknowledged")


def restore_keeps_containers(lab):
    """After a restore with the printed commands, the agents keep the backup's containers, and stop later ones."""
    for writer in lab.writers.values():
        writer.kill()
    lab.operate("tripod encryption status --wait 120")
    lab.operate("tripod backup create --target backups --reserve-bytes 0")
    lab.tenant.run(pod("later", "b", "later"))
    later = workloads.container_pid(lab, lab.tenant.pods["later"])
    lab.kubectl("delete", "secret", "vault")
    output = lab.operate("tripod backup restore --target backups --move-aside")
    lab.operate("\n".join(line for line in output.splitlines() if line.startswith("  ssh ")))
    for name in MACHINES:
        lab.join(name)
    wait_for_status(lab, MACHINES, NEW_FORMAT_VERSION)
    wait_for(lambda: lab.machines["b"].run("test", "-d", f"/proc/{later}", check=False).returncode, "the later pod to stop", TIMEOUT_S)
    check_pods(lab, "restored")


if __name__ == "__main__":
    runner.main(__doc__, [previous_release_runs, follower_is_upgraded_and_rolled_back, version_is_held, upgrade_is_completed,
                          no_write_is_lost, restore_keeps_containers], make_lab=UpgradeLab)
