"""Helpers for scripts that run their checks concurrently, each in a namespace of its own."""

import json
import os
import pathlib
import time

from lab import Lab, wait_for

# Whether scenarios take the full time that their manifests state.
IS_FULL = os.environ.get("TRIPOD_LIMITS") == "full"
# Generous, because CI runs several labs at once.
TIMEOUT_S = 120


class PlainLab(Lab):
    """A lab whose nodes all keep their images and have a private /srv."""

    def join(self, name):
        self.machines[name].sh("mount -t tmpfs tmpfs /srv")
        self.start_agent(name)


class Namespace:
    """Creates a namespace, and runs kubectl in it."""

    def __init__(self, lab, name="default"):
        self.lab, self.name = lab, name
        if name != "default":
            lab.kubectl("create", "namespace", name)
        wait_for(lambda: self.kubectl("get", "serviceaccount", "default"), "the service account")

    def kubectl(self, *args, **options):
        return self.lab.kubectl("--namespace", self.name, *args, **options)

    def apply_scenario(self, name):
        """Applies a manifest of `scenarios/` and returns kubectl's warnings."""
        result = self.kubectl("apply", "-f", pathlib.Path(__file__).resolve().parent / "scenarios" / f"{name}.yaml", check=False)
        if result.returncode != 0:
            raise AssertionError(result.stderr)
        return result.stderr

    def create(self, *objects):
        self.kubectl("create", "-f", "-", input="\n".join(map(json.dumps, objects)))

    def refusal(self, *args, **options):
        """Returns the error message of a kubectl command that must fail."""
        result = self.kubectl(*args, check=False, **options)
        if result.returncode == 0:
            raise AssertionError(f"kubectl {args} succeeded: {result.stdout}")
        return result.stderr

    def get(self, name):
        return json.loads(self.kubectl("get", "pod", name, "-o", "json"))

    def wait(self, name, predicate, description, seconds=TIMEOUT_S):
        """Returns a pod once `predicate` holds for it. A missing field counts as not yet."""
        def matching():
            item = self.get(name)
            try:
                if predicate(item):
                    return item
            except KeyError:
                pass
            raise RuntimeError(json.dumps(item["status"]))
        return poll(matching, f"{description} of {name}", seconds)

    def running(self, name):
        return self.wait(name, lambda item: "running" in main_status(item)["state"], "the start")

    def ended(self, name, seconds=TIMEOUT_S):
        return self.wait(name, lambda item: item["status"]["phase"] in ("Succeeded", "Failed"), "the end", seconds)

    def unschedulable(self, name):
        """Waits until the scheduler has refused a pod, and returns its message."""
        item = self.wait(name, lambda item: condition(item, "PodScheduled")["reason"] == "Unschedulable", "the refusal")
        return condition(item, "PodScheduled")["message"]

    def sh(self, name, script):
        return self.kubectl("exec", name, "-c", "main", "--", "sh", "-c", script)


def poll(ready, description, seconds=TIMEOUT_S):
    """Like `wait_for`, but pauses for longer, because many checks poll at once."""
    def paused():
        time.sleep(0.7)
        return ready()
    return wait_for(paused, description, seconds)


def pod(name, script="exec sleep 3000", labels=None, container=None, **spec):
    """Returns a pod with one container, `main`, which has the further fields of `container`."""
    main = {"name": "main", "image": "lab.test/web:1", "command": ["sh", "-c", script], **(container or {})}
    spec = {"terminationGracePeriodSeconds": 1, "containers": [main], **spec}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": labels or {}}, "spec": spec}


def main_status(item):
    return item["status"]["containerStatuses"][0]


def condition(item, kind):
    return {entry["type"]: entry for entry in item["status"]["conditions"]}[kind]


def wait_for_readiness(lab, node, status):
    """Waits until the Ready condition of a node is "True", "False" or "Unknown"."""
    poll(lambda: condition(json.loads(lab.kubectl("get", "node", node, "-o", "json")), "Ready")["status"] == status, f"Ready={status} on {node}")


def container_pid(lab, item):
    """Returns the PID, on its node, of the main process of a pod's first container."""
    machine, container_id = lab.machines[item["spec"]["nodeName"]], main_status(item)["containerID"].split("//")[1]
    tasks = machine.run("ctr", "--address", machine.dir / "c.sock", "--namespace", "k8s.io", "tasks", "list").stdout
    return next(line.split()[1] for line in tasks.splitlines() if line.startswith(container_id))
