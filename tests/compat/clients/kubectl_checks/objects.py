"""Get, patch and replace operations on a single object."""
import json

from .kube import assert_contains, config_map, deployment, pod


def missing_object_returns_not_found(kube):
    """NotFound names resource and group; --ignore-not-found is silent."""
    assert kube.expect_error("get", "deployment", "none") == (
        'Error from server (NotFound): deployments.apps "none" not found'
    )
    assert kube.expect_error("get", "cm", "none") == 'Error from server (NotFound): configmaps "none" not found'
    assert kube("get", "deployment", "none", "--ignore-not-found") == ""


def rejects_duplicate_name(kube):
    """A second create returns AlreadyExists and leaves the existing object unchanged."""
    kube.create(config_map("one", {"a": "1"}))
    output = kube.expect_error("create", "configmap", "one", "--from-literal=a=2")
    assert_contains(output, "failed to create configmap", 'configmaps "one" already exists')
    assert kube.field("cm/one", ".data.a") == "1"
    status, response = kube.http("POST", "/api/v1/$/configmaps", config_map("one"))
    assert (status, response["reason"], response["code"]) == (409, "AlreadyExists", 409)
    assert response["details"] == {"name": "one", "kind": "configmaps"}


def generated_names_differ(kube):
    """generateName appends five random characters."""
    names = set()
    for _ in range(3):
        manifest = config_map("")
        manifest["metadata"] = {"generateName": "gen-"}
        names.add(kube("create", "-f", "-", "-o", "name", stdin=manifest))
    assert len(names) == 3 and all(name.startswith("configmap/gen-") and len(name) == 19 for name in names), names


def labels_are_added_and_removed(kube):
    """Changing an existing label requires --overwrite."""
    kube.create(config_map("one"))
    assert kube("label", "cm", "one", "a=1", "b=2") == "configmap/one labeled"
    assert kube("label", "cm", "one", "a=1") == "configmap/one not labeled"
    assert_contains(kube.expect_error("label", "cm", "one", "a=2"), "'a' already has a value (1), and --overwrite is false")
    assert kube("label", "cm", "one", "a=2", "--overwrite") == "configmap/one labeled"
    assert kube("label", "cm", "one", "b-") == "configmap/one unlabeled"
    assert json.loads(kube.field("cm/one", ".metadata.labels")) == {"a": "2"}
    assert_contains(kube.expect_error("label", "cm", "one", "a=no good"), "a valid label must be an empty string or consist of")


def annotations_are_added_and_removed(kube):
    """annotate works on named objects and with --all."""
    kube.create(config_map("one"), config_map("two"))
    kube("annotate", "cm", "one", "two", "note=a text with spaces")
    assert kube.field("cm/two", ".metadata.annotations.note") == "a text with spaces"
    kube("annotate", "cm", "--all", "note-")
    assert kube.field("cm/two", ".metadata.annotations") == ""


def strategic_patch_merges_containers_by_name(kube):
    """A strategic merge patch adds or deletes one container; a merge patch replaces the list."""
    kube.create(deployment("web", 0))
    path = "{.spec.template.spec.containers[*].name}"
    change = {"spec": {"template": {"spec": {"containers": [{"name": "side", "image": "busybox"}]}}}}
    assert kube("patch", "deployment", "web", "-p", json.dumps(change)) == "deployment.apps/web patched"
    assert kube("get", "deployment", "web", "-o", f"jsonpath={path}") == "side main"
    removal = {"spec": {"template": {"spec": {"containers": [{"name": "side", "$patch": "delete"}]}}}}
    kube("patch", "deployment", "web", "-p", json.dumps(removal))
    assert kube("get", "deployment", "web", "-o", f"jsonpath={path}") == "main"
    kube("patch", "deployment", "web", "--type=merge", "-p", json.dumps(change))
    assert kube("get", "deployment", "web", "-o", f"jsonpath={path}") == "side"
    assert kube("patch", "deployment", "web", "--type=merge", "-p", json.dumps(change)) == (
        "deployment.apps/web patched (no change)"
    )


def json_patch_honors_test_operation(kube):
    """A failed test operation leaves the object unchanged."""
    kube.create(config_map("one", {"a": "1"}))
    operations = [{"op": "test", "path": "/data/a", "value": "1"}, {"op": "replace", "path": "/data/a", "value": "2"}]
    kube("patch", "cm", "one", "--type=json", "-p", json.dumps(operations))
    assert kube.field("cm/one", ".data.a") == "2"
    assert_contains(kube.expect_error("patch", "cm", "one", "--type=json", "-p", json.dumps(operations)), "the server rejected our request")
    status, response = kube.http(
        "PATCH", "/api/v1/$/configmaps/one", json.dumps(operations), "application/json-patch+json"
    )
    assert (status, response["reason"]) == (422, "Invalid"), response
    assert kube.field("cm/one", ".data.a") == "2"


def rejects_stale_update(kube):
    """A stale resourceVersion returns Conflict; without one, the last writer wins."""
    kube.create(config_map("one"))
    old = kube.json("get", "cm", "one")
    kube("label", "cm", "one", "a=1")
    old["data"]["key"] = "late"
    message = (
        'Operation cannot be fulfilled on configmaps "one": the object has been modified; please apply your changes '
        "to the latest version and try again"
    )
    assert_contains(kube.expect_error("replace", "-f", "-", stdin=old), "(Conflict)", message)
    status, response = kube.http("PUT", "/api/v1/$/configmaps/one", old)
    assert (status, response["reason"], response["message"]) == (409, "Conflict", message), response
    del old["metadata"]["resourceVersion"]
    kube("replace", "-f", "-", stdin=old)
    assert kube.field("cm/one", ".data.key") == "late"


def force_replace_recreates_object(kube):
    """The object gets a new UID, so immutable fields can change."""
    kube.create(pod("one"))
    before = kube.field("pod/one", ".metadata.uid")
    assert_contains(kube("replace", "--force", "-f", "-", stdin=pod("one", hostname="other")), "pod/one replaced")
    assert kube.field("pod/one", ".metadata.uid") != before


def edit_applies_changes(kube):
    """edit saves the editor's changes, or reports that there were none."""
    kube.create(config_map("one", {"color": "red"}))
    assert kube("edit", "cm", "one", KUBE_EDITOR="sed -i s/red/blue/") == "configmap/one edited"
    assert kube.field("cm/one", ".data.color") == "blue"
    result = kube.run("edit", "cm", "one", KUBE_EDITOR="true")
    assert_contains(result.stdout + result.stderr, "Edit cancelled, no changes made.")


def generation_tracks_spec_changes(kube):
    """Only spec changes increment generation; a no-op update keeps the resourceVersion."""
    kube.create(deployment("web", 0, paused=True))
    kube("wait", "deployment/web", "--for=jsonpath={.status.observedGeneration}=1", "--timeout=60s")
    kube("label", "deployment", "web", "a=1")
    assert kube.field("deployment/web", ".metadata.generation") == "1"
    kube("patch", "deployment", "web", "-p", '{"spec": {"minReadySeconds": 1}}')
    assert kube.field("deployment/web", ".metadata.generation") == "2"
    kube("wait", "deployment/web", "--for=jsonpath={.status.observedGeneration}=2", "--timeout=60s")
    before = kube.json("get", "deployment", "web")
    _, after = kube.http("PUT", "/apis/apps/v1/$/deployments/web", before)
    assert after["metadata"]["resourceVersion"] == before["metadata"]["resourceVersion"]


def status_subresource_is_isolated(kube):
    """The main resource ignores status, /status ignores everything else."""
    kube.create(pod("one", schedulerName="nobody"))
    kube("patch", "pod", "one", "--type=merge", "-p", '{"status": {"message": "a"}}')
    assert kube.field("pod/one", ".status.message") == ""
    change = {"status": {"message": "b"}, "spec": {"hostname": "other"}}
    kube("patch", "pod", "one", "--subresource=status", "--type=merge", "-p", json.dumps(change))
    assert kube.field("pod/one", ".status.message") == "b" and kube.field("pod/one", ".spec.hostname") == ""
