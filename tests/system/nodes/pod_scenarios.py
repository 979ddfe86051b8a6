#!/usr/bin/env python3
"""Applies the manifests of `scenarios/` on two real nodes, and checks what their headers expect. Requires root.

They come from public bug reports. Those that take nodes away are in `node_outages.py`. With TRIPOD_LIMITS=full, the
token is left to age, which takes over five minutes.
"""

import json
import time

import runner
from tools import assert_contains, assert_equal
from workloads import IS_FULL, Namespace, PlainLab, condition, main_status, poll, wait_for_readiness

AGENT_DOWNTIME_S = 15


def claim(lab):
    """A StatefulSet's claim binds to a hostPath volume, which places the pod and outlives it."""
    space = Namespace(lab, "claim")
    space.apply_scenario("claim")
    first = space.running("store-0")
    assert_equal(first["spec"]["nodeName"], "b")
    space.sh("store-0", "echo precious > /data/note")
    space.kubectl("delete", "pod", "store-0", "--now", "--wait=false")
    space.wait("store-0", lambda item: item["metadata"]["uid"] != first["metadata"]["uid"], "the replacement")
    assert_equal(space.running("store-0")["spec"]["nodeName"], "b")
    assert_equal((space.sh("store-0", "cat /data/note"), lab.machines["b"].sh("cat /srv/disk/note")), ("precious\n", "precious\n"))


def fields_that_are_ignored(lab):
    """Each field takes effect or keeps its pod from running."""
    space = Namespace(lab)
    assert_contains(space.apply_scenario("fields-that-are-ignored"), "Warning: spec.resources: ")
    item = space.wait("fields", lambda item: main_status(item)["ready"], "the main container")
    assert_equal((item["status"]["phase"], condition(item, "Ready")["status"]), ("Running", "False"))
    hostname = "h.s.default.svc.cluster.local"
    poll(lambda: hostname in space.kubectl("logs", "fields"), "the hostname in the log")
    # `cat` complains about the file of the other cgroup version.
    group, limit, mount, name = (line for line in space.kubectl("logs", "fields").splitlines() if not line.startswith("cat:"))
    assert_equal((group, limit, mount.split()[2], name), ("3000", str(64 << 20), "tmpfs", hostname))
    space.kubectl("set", "image", "pod/fields", "main=lab.test/web:2")
    assert_equal(space.ended("sysctl")["status"]["reason"], "SysctlForbidden")
    # A node without AppArmor rejects the pod. On others, the runtime does not find the profile.
    space.wait("profile", lambda item: item["status"].get("reason") == "AppArmor" or "none-such" in json.dumps(item["status"]), "the refusal")
    item = space.wait("fields", lambda item: main_status(item)["restartCount"] == 1 and main_status(item)["ready"], "the new image")
    assert_equal((main_status(item)["image"], space.sh("fields", "echo $RELEASE")), ("lab.test/web:2", "2\n"))
    assert_equal([space.get(name)["status"]["phase"] == "Running" for name in ("profile", "sysctl")], [False, False])


def limits_on_disk(lab):
    """A pod that exceeds its storage limit is evicted."""
    space = Namespace(lab, "limits")
    space.apply_scenario("limits-on-disk")
    status = space.ended("hog", 180)["status"]
    assert_equal((status["phase"], status["reason"]), ("Failed", "Evicted"))


def peers_by_srv(lab):
    """The name of a headless Service has an SRV record for each pod."""
    space = Namespace(lab)
    space.apply_scenario("peers-by-srv")
    space.running("db-1")
    lookup = lambda: space.kubectl("exec", "db-0", "--", "nslookup", "-type=srv", "db.default.svc.cluster.local")
    poll(lambda: all(f" 80 db-{number}.db.default.svc.cluster.local" in lookup() for number in (0, 1)), "both records")


def privileged_init(lab):
    """A pod in which only an init container is privileged runs."""
    space = Namespace(lab, "privileged")
    space.apply_scenario("privileged-init")
    assert_equal(space.running("tuned")["status"]["phase"], "Running")


def sidecar_fails_once(lab):
    """A failed sidecar is restarted and does not fail its pod."""
    space = Namespace(lab, "sidecar")
    space.apply_scenario("sidecar-fails-once")
    item = space.ended("work")
    assert_equal((item["status"]["phase"], main_status(item)["state"]["terminated"]["exitCode"]), ("Succeeded", 0))
    assert_equal(item["status"]["initContainerStatuses"][0]["restartCount"], 1)


def token_beside_a_lost_volume(lab):
    """A token is renewed although the ConfigMap of an earlier volume was deleted."""
    space = Namespace(lab, "token")
    space.apply_scenario("token-beside-a-lost-volume")
    expiry = time.monotonic() + 600
    item = space.running("token")
    poll(lambda: space.kubectl("logs", "token"), "the first checksum")
    space.kubectl("delete", "configmap", "old")
    if not IS_FULL:
        # The next refresh replaces a token that it cannot parse, as it does an old one.
        machine = lab.machines[item["spec"]["nodeName"]]
        machine.sh(f"echo expired > {machine.dir}/node/pods/{item['metadata']['uid']}/volumes/token/token")
        poll(lambda: space.sh("token", "sleep 2; cat /t/token").count(".") == 2, "a new token", 180)
    else:
        poll(lambda: space.sh("token", "sleep 5") or len(set(space.kubectl("logs", "token").splitlines())) > 1, "a new token", expiry - time.monotonic())
    assert_equal((space.sh("token", "cat /c/a"), main_status(space.get("token"))["restartCount"]), ("b", 0))


def udp_after_pod_replaced(lab):
    """A UDP flow moves to the pod that replaces its endpoint."""
    space = Namespace(lab, "udp")
    space.apply_scenario("udp-after-pod-replaced")
    poll(lambda: "hello" in space.kubectl("logs", "deploy/sink"), "datagrams at the first pod")
    # This waits until the old pod is gone.
    space.kubectl("delete", "pod", "-l", "app=sink")
    poll(lambda: "hello" in space.kubectl("logs", "deploy/sink"), "datagrams at the new pod")
    assert_equal(main_status(space.get("sender"))["restartCount"], 0)


def agent_is_away(lab):
    """A pod keeps DNS and API access while its agent is stopped and started again."""
    space = Namespace(lab, "away")
    space.apply_scenario("agent-is-away")
    before = space.running("asker")
    node = before["spec"]["nodeName"]
    lab.stop_agent(node, "TERM")
    time.sleep(AGENT_DOWNTIME_S)
    lab.start_agent(node)
    # Let the pod's loop run a few times against the new agent.
    poll(lambda: space.sh("asker", "sleep 4; hostname"), "exec through the new agent")
    failures = space.kubectl("logs", "asker").splitlines()
    # The pod's own timeouts of 2 and 3 s can expire on an overloaded machine. An outage logs five or more lines.
    if len(failures) > (0 if IS_FULL else 2):
        raise AssertionError(failures)
    assert_equal(main_status(space.get("asker")), main_status(before))


def containerd_dies(lab):
    """The agent restarts the containerd that it started."""
    space = Namespace(lab, "containerd")
    lab.machines["a"].run("pkill", "-9", "-x", "containerd")
    space.apply_scenario("containerd-dies")
    space.running("afterwards")
    wait_for_readiness(lab, "a", "True")


if __name__ == "__main__":
    independent = [claim, fields_that_are_ignored, limits_on_disk, peers_by_srv, privileged_init, sidecar_fails_once,
                   token_beside_a_lost_volume, udp_after_pod_replaced]
    runner.main(__doc__, [independent, agent_is_away, containerd_dies], make_lab=PlainLab, members=["m1"])
