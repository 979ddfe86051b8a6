#!/usr/bin/env python3
"""Runs every command of the runbooks on machines that `tripod center apply` has installed, with real systemd. Requires root.

It fails if a runbook has a command that it has not run. deploy.py follows lost-directory.md, on the same layout.

  tests/system/nodes/runbooks.py --tripod target/debug/tripod --kubectl target/tools/kubectl/bin/kubectl
"""

import json
import os
import pathlib
import re
import subprocess

import deploy
from deploy import APPLY, REPOSITORY, sh
from lab import wait_for
from tools import assert_contains, assert_equal

M1, M2, M3 = MACHINES = [f"10.81.1.{number}" for number in (1, 2, 3)]
ENDPOINTS = ",".join(f"https://{address}:2379" for address in MACHINES)
S3 = "http://10.81.0.1:8333"
SETTINGS = f"""kubernetes: true
quota-backend-bytes: 20000000
settings:
  bcrypt-cost: 4
  auth-token: jwt,sign-method=HS256,priv-key=/etc/tripod/jwt.key,trusted-keys=/etc/tripod/jwt.d
backup: {{ target: "s3://backups/city", s3-endpoint: "{S3}", s3-credentials-file: CREDENTIALS, reserve-bytes: 0 }}
"""


def run(lab, *prefixes, on=None, **examples):
    """Runs commands of the open runbook in one shell. `examples` has the values for the runbook's placeholders."""
    script = "\n".join(map(lab.guide, prefixes))
    for name, value in examples.items():
        script = script.replace(EXAMPLES[name], str(value))
    output = lab.on(on, f"cd /root; {script}") if on else sh(script)
    print(f"$ {script}\n{output[-600:]}", flush=True)
    return output


EXAMPLES = {"held": "cluster-version-max: 6", "retire": " retire", "revision": "1234", "s3": "https://s3.example.com", "etc": "/etc/tripod/", "key": '"$OLD_KEY"', "certs": "--dir certs",
            "voter": "http://10.0.0.1:2379", "package": "scripts/package.sh", "endpoints": "https://10.0.0.1:2379,https://10.0.0.2:2379"}


def healthy():
    return json.loads(wait_for(lambda: sh("tripod status --json"), "a healthy cluster", 120))


def revision():
    return json.loads(sh("tripod ctl get x -w json"))["header"]["revision"]


def start_s3(lab):
    pathlib.Path("s3").mkdir()
    user = {"name": "test", "credentials": [{"accessKey": "access", "secretKey": "secret"}], "actions": ["Admin"]}
    pathlib.Path("s3/s3.json").write_text(json.dumps({"identities": [user]}))
    flags = """server -dir=. -ip=10.81.0.1 -master.telemetry=false -filer -s3 -s3.config=s3.json -s3.port.iceberg=0 -volume.max=16
        -filer.localSocket=filer.sock -s3.localSocket=s3.sock -master.volumeSizeLimitMB=512 -volume.minFreeSpace=0"""
    lab.s3 = subprocess.Popen([REPOSITORY / "target/tools/seaweedfs/bin/weed", *flags.split()], cwd="s3", stderr=open("s3/log", "w"))
    sh("printf '[default]\\naws_access_key_id = access\\naws_secret_access_key = secret\\n' | install -m 600 /dev/stdin s3-credentials")
    put = f"curl -sSf -X PUT --aws-sigv4 aws:amz:us-east-1:s3 -H x-amz-content-sha256:UNSIGNED-PAYLOAD -u access:secret {S3}/backups"
    wait_for(lambda: sh(f"{put}; echo created"), "the bucket")


def backup(lab):
    """A cluster in one center is installed with backups to S3."""
    lab.unused.clear()
    lab.open("runbooks/backup.md")
    start_s3(lab)
    lab.boot(*MACHINES)
    for address in MACHINES:
        lab.on(address, """useradd --system --user-group tripod; mkdir -p /etc/tripod/jwt.d
            echo old | install -m 600 -o tripod /dev/stdin /etc/tripod/jwt.key""")
    example = (REPOSITORY / "examples/three-center/one-center.yaml").read_text()
    pathlib.Path("city.yaml").write_text(example + SETTINGS.replace("CREDENTIALS", os.path.abspath("s3-credentials")))
    run(lab, APPLY)
    os.environ.update(line.split("=", 1) for line in pathlib.Path("tripod-centers/client/env").read_text().split())
    os.environ.update(KUBECONFIG=os.path.abspath("tripod-centers/client/kubeconfig"))
    for address in MACHINES:
        deploy.load_image(lab, address)
    wait_for(lambda: run(lab, "tripod backup list"), "a scheduled backup", 120)
    run(lab, "tripod backup create", "tripod backup verify", "tripod backup verify --all")
    assert_contains(run(lab, "tripod backup list --target", s3=S3, etc=""), "shop-")
    sh(deploy.ctl("snapshot save saved.db", M1))
    run(lab, "tripod backup verify --backup", "tripod center status", "tripod ctl alarm list")


def undo(lab):
    """Keys, a namespace and a Deployment return."""
    lab.open("runbooks/undo.md")

    def apply(prefix, **examples):
        sh(next(line for line in run(lab, prefix, **examples).splitlines() if "--apply" in line))

    sh(f"""tripod ctl put config/a 1; {deploy.ctl("snapshot save backup.db", M1)}; kubectl create namespace shop
        kubectl -n shop create deployment web --image busybox:stable -- sh -c 'trap exit TERM; sleep 7777 & wait'""")
    run(lab, "kubectl --namespace shop rollout")
    before = revision()
    sh("tripod ctl del config/a")
    assert_contains(run(lab, "tripod diff", revision=before), "deleted")
    apply("tripod undo config/ --revision", revision=before)
    sh("tripod ctl put config/a 2")
    apply("tripod undo config/ --backup")
    assert_equal(sh("tripod ctl get config/a --print-value-only"), "1\n")
    sh("kubectl delete namespace shop --wait=false")
    run(lab, "kubectl wait")
    apply("tripod undo --namespace", revision=before)
    sh("kubectl -n shop delete deployment web")
    apply("tripod undo /registry/", revision=before)
    run(lab, "kubectl --namespace shop rollout")


def quotas_and_limits(lab):
    """A tenant gets quotas, and a full store recovers."""
    lab.open("runbooks/quotas.md")
    sh("tripod ctl user add alice:password; tripod ctl put /team-a/logs/1 x; tripod ctl put /logs/1 x")
    assert_contains(run(lab, "tripod ctl quota set prefix", "tripod ctl quota set user", "tripod ctl quota list"), "alice")
    run(lab, "tripod ctl del", "revision=", "tripod ctl compaction", "tripod ctl quota delete prefix", "tripod ctl quota delete user")
    lab.open("runbooks/limits.md")
    sh("for _ in $(seq 30); do yes | head -c 1000000 | tripod ctl put /logs/large; done", fails=True)
    assert_contains(run(lab, "tripod ctl alarm list", "tripod ctl endpoint status"), "NOSPACE")
    assert_contains(sh(f"tripod status --endpoints {ENDPOINTS}", fails=True), "A limit is nearly reached: m1 (quota at")
    run(lab, "tripod ctl del", "revision=", "tripod ctl compaction", "tripod ctl defrag", "tripod ctl alarm disarm", "tripod ctl put")


def audit(lab):
    """Each question has an answer on some machine."""
    lab.open("runbooks/audit.md")
    sh("kubectl --as nobody get secrets", fails=True)
    for command, answer in zip(lab.commands, ["namespaces/shop", "secrets", "alice"], strict=True):
        wait_for(lambda: any(answer in run(lab, command, on=address) for address in MACHINES), answer)


def encryption(lab):
    """The key is rotated without a restart."""
    lab.open("runbooks/encryption.md")
    starts, old = lab.starts(*MACHINES), re.search("^[0-9a-f]{16}", pathlib.Path("tripod-centers/encryption.keys").read_text(), re.M)[0]
    sh("kubectl create secret generic kept --from-literal=a=b; kubectl create secret generic broken")
    run(lab, "tripod encryption generate-key", etc="")
    run(lab, "tripod encryption status --wait", "tripod ctl compaction", "tripod ctl del")
    sh(f"ETCDCTL_ENDPOINTS=https://{M1}:2379 {lab.guide('tripod snapshot save')}")
    run(lab, "tripod rotate encryption-key trust", APPLY)
    run(lab, "tripod encryption status --key-file", "tripod rotate encryption-key retire", APPLY, key=old)
    run(lab, "(umask")
    lab.on(M1, f"! grep ^{old} /etc/tripod/encryption.keys")
    assert_contains(sh("kubectl get secret kept -o yaml"), "a: Yg==")
    assert_equal(lab.starts(*MACHINES), starts)


def certificates(lab):
    """The store's certificates, its CA and its token key are replaced without a restart."""
    lab.open("runbooks/certificates.md")
    starts = lab.starts(*MACHINES)
    run(lab, "tripod center status", "tripod center render", "tripod certs renew")
    run(lab, "tripod certs revoke", certs="--out crl.pem")
    run(lab, "tripod rotate ca trust", APPLY)
    assert_contains(run(lab, "tripod rotate ca"), "issue")
    wait_for(lambda: run(lab, "tripod rotate ca issue"), "the members to trust the new CA")
    run(lab, "tripod rotate ca issue --dir", certs="", endpoints=ENDPOINTS)
    for number, address in enumerate(MACHINES, 1):
        sh(f"scp -F ssh_config -qOr tripod-centers/m{number} {address}:/tmp/new-certs")
        run(lab, "tripod certs install /tmp", on=address)
    lab.on(M1, "cd /tmp/new-certs; cp member.pem member-m1.pem; cp member-key.pem member-m1-key.pem")
    run(lab, "tripod certs install --name", on=M1)
    wait_for(lambda: run(lab, "tripod rotate ca retire"), "the members to load their certificates")
    run(lab, APPLY)
    wait_for(lambda: run(lab, "tripod rotate ca finish"), "the members to drop the old CA")
    run(lab, "(umask")
    for address in MACHINES:
        sh(f"scp -F ssh_config -qO new.key {address}:")
        run(lab, "chown", "cp -p /etc/tripod/jwt.key", on=address)
        metrics = f"curl -sf --cacert $ETCDCTL_CACERT --cert $ETCDCTL_CERT --key $ETCDCTL_KEY https://{address}:2379/metrics"
        wait_for(lambda: 'tripod_auth_token_trusted_key{file="new.key"}' in sh(metrics), "the new key")
    for address in MACHINES:
        run(lab, "cp -p new.key", "rm", on=address)
        lab.on(address, "setpriv --reuid tripod test -r /etc/tripod/jwt.key")
    assert_equal((healthy()["certificateWarnings"], lab.starts(*MACHINES)), ([], starts))


def kubernetes_certificates(lab):
    """Kubernetes' CAs and its token key are replaced."""
    lab.open("runbooks/kubernetes-certificates.md")
    sh(f"ssh {M1} install /dev/stdin /usr/local/bin/kubectl < bin/kubectl")

    def rotate(*steps):
        for step in steps:
            # No pod here needs time to reread its files.
            run(lab, "export", f"tripod rotate {step}", on=M1, retire=" retire --grace-period 1s")

    rotate("status", "kubernetes-ca trust", "kubernetes-ca abort", "kubernetes-ca trust", "kubernetes-ca issue", "kubernetes-ca retire")
    rotate("kubernetes-ca retire --force", "token-key trust", "token-key issue", "token-key retire")
    assert_contains(run(lab, "export", "kubectl get --raw", on=M1), '"keys"')
    run(lab, "tripod kubeconfig", on=M1)
    sh(f"cp {M1}/root/root/admin.kubeconfig $KUBECONFIG; kubectl -n shop exec deployment/web -- true")


def diverged_member(lab):
    """A copy of a member's data can be read. Outdated members wait, until the operator accepts their data."""
    lab.open("runbooks/diverged-member.md")
    for address in (M1, M2):
        lab.on(address, "systemctl stop tripod; cp -a /var/lib/tripod/data/member /root/yesterday")
    script = f"cd /root; {lab.guide('cp -a')}; timeout 60 {lab.guide('tripod serve')} >log 2>&1 &"
    lab.on(M1, script)
    wait_for(lambda: lab.on(M1, lab.guide("tripod ctl") + " --keys-only | grep config/a"), "the copy")
    lab.on(M1, "pkill -f force-new-cluste[r]")
    for address in (M1, M2):
        lab.on(address, "systemctl start tripod")
    healthy()
    # Every member has then recorded that the others serve.
    sh("sleep 10")
    for address in (M1, M2):
        lab.on(address, "systemctl stop tripod; rm -r /var/lib/tripod/data/member; mv /root/yesterday /var/lib/tripod/data/member")
    for address in (M1, M2):
        lab.on(address, "systemctl start tripod")
    wait_for(lambda: "Too few voters have their data" in sh("tripod status", fails=True), "the status")
    wait_for(lambda: re.search("data/outdated-.*have a quorum", lab.on(M2, "systemctl show -P StatusText tripod")), "the status line")
    lab.on(M3, "systemctl stop tripod")
    for address in (M1, M2):
        run(lab, "systemctl stop", "cd ", "systemctl start", on=address)
    wait_for(lambda: sh("tripod ctl put after 1"), "a quorum")
    lab.on(M3, "rm -r /var/lib/tripod/data/member; systemctl start tripod")
    healthy()


def restore(lab):
    """Two lost disks cost no write, and `apply` then upgrades its binary."""
    lab.open("runbooks/restore.md")
    for address in (M1, M2):
        lab.on(address, "systemctl stop tripod; rm -r /var/lib/tripod/data; systemctl start tripod")
    wait_for(lambda: "tripod backup restore" in sh("tripod status", fails=True), "the advice")
    sh(f"unset ETCDCTL_ENDPOINTS; {lab.guide('tripod snapshot save')}")
    sh("""printf '#!/bin/sh\\nexec /usr/bin/scp -O -F %s/ssh_config "$@"\\n' $PWD | install /dev/stdin bin/scp""")
    sh("\n".join(line for line in run(lab, "tripod backup restore").splitlines() if line.startswith("  ssh ")))
    wait_for(lambda: run(lab, "tripod center status"), "a healthy cluster", 120)
    assert_equal(sh("tripod ctl get after --print-value-only"), "1\n")
    assert_contains(sh(f"rm -r tripod-centers/*/data; echo >> bin/tripod; {APPLY}"), "done: restart m1 (the binary)")
    assert_contains(sh(APPLY), "Nothing to do")
    sh("kubectl -n shop rollout status deployment/web --timeout=120s")


def upgrade(lab):
    """A user with sudo installs an older build. It is upgraded, rolled back and upgraded, and the cluster version rises last."""
    lab.open("runbooks/upgrade.md")
    lab.power_off(*MACHINES)
    sh(f"rm -r {' '.join(MACHINES)} tripod-centers; mv bin/tripod new")
    lab.boot(*MACHINES)
    for number, address in enumerate(MACHINES, 1):
        sh(f"printf 'Host m{number}\\nHostName {address}\\n' >> ssh_config; cp /var/lib/dpkg/status {address}/root/opt")
        lab.on(address, """mkdir -p /var/lib/dpkg; cp /opt/status /var/lib/dpkg; dpkg --install /opt/sshd/sudo_*.deb
            useradd --password '*' deployer; chmod 644 /opt/key.pub
            echo 'deployer ALL=NOPASSWD: ALL' > /etc/sudoers.d/deployer""")
    # This build plays a release with a lower format version. upgrade.py runs the real one.
    # Only a debug build has its version in one piece.
    version = sh("./new --version").split()[1].encode()
    pathlib.Path("bin/tripod").write_bytes(pathlib.Path("new").read_bytes().replace(version, re.sub(rb"\d", b"0", version)))
    sh(f"""chmod +x bin/tripod; sed 's/User root/User deployer/' ssh_config > deployer_config
        cp {REPOSITORY}/examples/three-center/one-center.yaml city.yaml; echo 'cluster-version-max: 2' >> city.yaml
        {APPLY} --ssh-config deployer_config; sed -i '$d' city.yaml; tripod ctl put kept 1""")

    def step(*commands, outdated, version=2):
        run(lab, "roll()", "next()", "roll_all()", *commands, held="cluster-version-max: 2")
        state = wait_for(lambda: (it := healthy()["upgrade"])["clusterVersion"] == version and it, "the cluster version")
        assert_equal(len(state["outdated"]), outdated)

    run(lab, "set -a", "tripod snapshot save", "cp -a")
    sh("mv new bin/tripod")
    step("tripod center status", "echo", "tripod center render", outdated=3)
    step("name=", outdated=2)
    step("name=", 'roll "$name" tripod-centers-previous', outdated=2)
    step("roll_all", outdated=0)
    step("sed", "tripod center render", "roll_all", outdated=0, version=int(re.search(r"format version (\d+)", sh("tripod --version"))[1]))
    assert_contains(run(lab, "tripod center status --endpoints", voter=f"https://{M1}:2379"), "All members are up")
    run(lab, "scripts/package.sh", "cd dist", package=f"{REPOSITORY}/scripts/package.sh --binary bin/tripod --compression 0")
    sh(f"cp -r dist {M3}/root/root/")
    run(lab, "dpkg", "tar", on=M3)
    healthy()
    assert_equal((sh("tripod ctl get kept --print-value-only"), lab.unused), ("1\n", set()))


CHECKS = [backup, undo, quotas_and_limits, audit, encryption, certificates, kubernetes_certificates, diverged_member, restore, upgrade]

if __name__ == "__main__":
    pages = {path.stem for path in (REPOSITORY / "docs/runbooks").iterdir()} - {"lost-directory", "migration"}
    assert_equal(pages, set(re.findall(r'lab.open\("runbooks/(.*).md"\)', pathlib.Path(__file__).read_text())))
    deploy.main(CHECKS, CHECKS[:1], __doc__)
