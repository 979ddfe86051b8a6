"""Deletion, finalizers and garbage collection."""
import json

from .kube import assert_contains, config_map, deployment


def _replica_set(kube):
    kube.create(deployment("web", 1))
    kube("rollout", "status", "deployment/web", "--timeout=60s")
    return kube("get", "rs", "-o", "name")


def background_deletion_removes_dependents(kube):
    """By default, the ReplicaSet and pods are garbage-collected after their owner."""
    _replica_set(kube)
    assert_contains(kube("delete", "deployment", "web"), 'deployment.apps "web" deleted')
    kube.wait_until("deletion of the dependents", lambda: kube("get", "rs,pods", "-o", "name") == "")


def orphan_deletion_keeps_dependents(kube):
    """--cascade=orphan keeps the ReplicaSet and removes its owner reference."""
    replica_set = _replica_set(kube)
    kube("delete", "deployment", "web", "--cascade=orphan")
    kube.wait_until("removal of the owner reference", lambda: kube.field(replica_set, ".metadata.ownerReferences") == "")
    assert kube("get", "pods", "-o", "name") != ""


def foreground_deletion_waits_for_dependents(kube):
    """All dependents are deleted by the time kubectl returns."""
    _replica_set(kube)
    kube("delete", "deployment", "web", "--cascade=foreground")
    assert kube("get", "deployments,rs,pods", "-o", "name") == ""


def finalizer_blocks_deletion(kube):
    """The object remains, with a deletionTimestamp, until the finalizer is removed."""
    kube.create(config_map("one", finalizers=["example.com/wait"]))
    kube("delete", "cm", "one", "--wait=false")
    assert kube.field("cm/one", ".metadata.deletionTimestamp") != ""
    assert_contains(kube.expect_error("delete", "cm", "one", "--timeout=1s"), "timed out waiting for the condition")
    kube("patch", "cm", "one", "--type=merge", "-p", '{"metadata": {"finalizers": null}}')
    kube.expect_error("get", "cm", "one")


def delete_checks_preconditions(kube):
    """A UID or resourceVersion mismatch returns 409."""
    kube.create(config_map("one"))
    for preconditions in ({"uid": "other"}, {"resourceVersion": "1"}):
        options = {"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": preconditions}
        status, response = kube.http("DELETE", "/api/v1/$/configmaps/one", options)
        assert (status, response["reason"]) == (409, "Conflict"), response
    status, response = kube.http("DELETE", "/api/v1/$/configmaps/one")
    assert (status, response["kind"], response["status"]) == (200, "Status", "Success"), response
    assert response["details"]["name"] == "one" and response["details"]["kind"] == "configmaps", response


def delete_collection_by_selector(kube):
    """DELETE on a collection and kubectl delete -l remove only matching objects."""
    for name, label in (("one", "a"), ("two", "a"), ("three", "b")):
        kube.create(config_map(name, labels={"set": label}))
    status, response = kube.http("DELETE", "/api/v1/$/configmaps?labelSelector=set%3Da")
    assert status == 200, response
    assert kube("get", "cm", "-l", "set", "-o", "name") == "configmap/three"
    assert_contains(kube("delete", "cm", "-l", "set=b"), 'configmap "three" deleted')
    assert kube("delete", "cm", "-l", "set=b") == "No resources found"


def namespace_deletion_removes_contents(kube):
    """A terminating namespace is emptied and rejects new objects."""
    other = f"{kube.namespace}-inner"
    kube("create", "namespace", other)
    held = config_map("held", finalizers=["example.com/wait"])
    kube("create", "-n", other, "-f", "-", stdin=held)
    kube("create", "-n", other, "-f", "-", stdin=deployment("web"))
    kube("delete", "namespace", other, "--wait=false")
    assert kube("get", "namespace", other, "--no-headers").split()[1] == "Terminating"
    output = kube.expect_error("create", "configmap", "late", "-n", other)
    assert_contains(output, "is forbidden: unable to create new content in namespace", "because it is being terminated")
    kube.wait_until("deletion of objects without finalizers", lambda: kube("get", "deploy,rs,pods,cm", "-n", other, "-o", "name") == "configmap/held")
    patch = json.dumps({"metadata": {"finalizers": None}})
    kube("patch", "cm", "held", "-n", other, "--type=merge", "-p", patch)
    kube("wait", "--for=delete", f"namespace/{other}", "--timeout=60s")


def system_namespaces_are_protected(kube):
    """default, kube-system and kube-public cannot be deleted."""
    assert_contains(kube.expect_error("delete", "namespace", "default"), 'namespaces "default" is forbidden: this namespace may not be deleted')
