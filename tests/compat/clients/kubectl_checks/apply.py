"""Client-side and server-side apply."""
import json

from .kube import assert_contains, config_map, deployment


def apply_is_idempotent(kube):
    """apply reports created, unchanged or configured, and does not write an unchanged object."""
    web = deployment("web", 0)
    assert kube("apply", "-f", "-", stdin=web) == "deployment.apps/web created"
    kube("wait", "deployment/web", "--for=jsonpath={.status.observedGeneration}=1", "--timeout=60s")
    before = kube.field("deployment/web", ".metadata.generation")
    assert kube("apply", "-f", "-", stdin=web) == "deployment.apps/web unchanged"
    assert kube.field("deployment/web", ".metadata.generation") == before
    web["spec"]["minReadySeconds"] = 3
    assert kube("apply", "-f", "-", stdin=web) == "deployment.apps/web configured"


def apply_removes_dropped_fields(kube):
    """Fields dropped from the manifest are removed; fields set by other clients are preserved."""
    kube("apply", "-f", "-", stdin=config_map("one", {"a": "1", "b": "2"}))
    kube("patch", "cm", "one", "-p", '{"data": {"c": "3"}}')
    kube("apply", "-f", "-", stdin=config_map("one", {"a": "1"}))
    assert json.loads(kube.field("cm/one", ".data")) == {"a": "1", "c": "3"}


def apply_preserves_replica_count(kube):
    """A manifest that omits replicas does not undo a scale operation."""
    web = deployment("web")
    del web["spec"]["replicas"]
    kube("apply", "-f", "-", stdin=web)
    kube("scale", "deployment", "web", "--replicas=0")
    web["spec"]["minReadySeconds"] = 1
    kube("apply", "-f", "-", stdin=web)
    assert kube.field("deployment/web", ".spec.replicas") == "0"


def apply_accepts_lists_and_prunes(kube):
    """apply accepts a List, and --prune deletes objects that are no longer in it."""
    def config_map_list(*names):
        items = [config_map(name, labels={"set": "all"}) for name in names]
        return {"apiVersion": "v1", "kind": "List", "items": items}

    assert kube("apply", "-f", "-", stdin=config_map_list("one", "two")) == "configmap/one created\nconfigmap/two created"
    pruned = kube("apply", "-f", "-", "--prune", "-l", "set=all", "--prune-allowlist=core/v1/ConfigMap", stdin=config_map_list("one"))
    assert_contains(pruned, "configmap/one unchanged", "configmap/two pruned")
    kube.expect_error("get", "cm", "two")


def diff_reports_changes(kube):
    """diff prints the changes and exits with 1, or with 0 if there are none. Nothing is persisted."""
    web = deployment("web", 0)
    kube("apply", "-f", "-", stdin=web)
    assert kube("diff", "-f", "-", stdin=web) == ""
    web["spec"]["replicas"] = 2
    result = kube.run("diff", "-f", "-", stdin=web)
    assert result.returncode == 1, result
    assert_contains(result.stdout, "-  replicas: 0", "+  replicas: 2")
    assert kube.field("deployment/web", ".spec.replicas") == "0"


def dry_run_does_not_persist(kube):
    """A server dry run returns the resulting object; a client dry run sends no write."""
    web = kube.json("create", "--dry-run=server", "-f", "-", stdin=deployment("web"))
    assert web["spec"]["strategy"]["type"] == "RollingUpdate" and web["metadata"]["uid"]
    assert_contains(kube("create", "deployment", "web", "--image=x", "--dry-run=client"), "created (dry run)")
    assert_contains(kube("apply", "-f", "-", "--dry-run=server", stdin=deployment("web")), "created (server dry run)")
    kube.expect_error("get", "deployment", "web")
    kube.create(config_map("one"))
    kube("delete", "cm", "one", "--dry-run=server")
    kube("label", "cm", "one", "a=b", "--dry-run=server")
    assert kube.field("cm/one", ".metadata.labels") == ""


def server_side_apply_tracks_ownership(kube):
    """Changing a field that another manager owns is a conflict unless forced."""
    assert kube("apply", "--server-side", "-f", "-", stdin=config_map("one", {"a": "1", "b": "2"})) == (
        "configmap/one serverside-applied"
    )
    other = config_map("one", {"a": "9"})
    output = kube.expect_error("apply", "--server-side", "--field-manager=other", "-f", "-", stdin=other)
    assert_contains(output, 'Apply failed with 1 conflict: conflict with "kubectl": .data.a')
    kube("apply", "--server-side", "--field-manager=other", "--force-conflicts", "-f", "-", stdin=other)
    assert json.loads(kube.field("cm/one", ".data")) == {"a": "9", "b": "2"}
    managers = kube.json("get", "cm", "one", "--show-managed-fields")["metadata"]["managedFields"]
    assert {entry["manager"]: entry["operation"] for entry in managers} == {"kubectl": "Apply", "other": "Apply"}, managers


def server_side_apply_removes_dropped_fields(kube):
    """A field is removed when its only manager stops applying it."""
    kube("apply", "--server-side", "-f", "-", stdin=config_map("one", {"a": "1", "b": "2"}))
    kube("patch", "cm", "one", "-p", '{"data": {"c": "3"}}')
    kube("apply", "--server-side", "-f", "-", stdin=config_map("one", {"a": "1"}))
    assert json.loads(kube.field("cm/one", ".data")) == {"a": "1", "c": "3"}


def server_side_apply_merges_lists_by_key(kube):
    """Two managers can each own a different container."""
    web = deployment("web", 0)
    kube("apply", "--server-side", "-f", "-", stdin=web)
    sidecar = {"spec": {"template": {"spec": {"containers": [{"name": "side", "image": "busybox"}]}}}}
    sidecar = {**{key: web[key] for key in ("apiVersion", "kind", "metadata")}, **sidecar}
    kube("apply", "--server-side", "--field-manager=other", "-f", "-", stdin=sidecar)
    path = "{.spec.template.spec.containers[*].name}"
    assert kube("get", "deployment", "web", "-o", f"jsonpath={path}") == "main side"
    kube("apply", "--server-side", "-f", "-", stdin=web)
    assert kube("get", "deployment", "web", "-o", f"jsonpath={path}") == "main side"


def apply_migrates_to_server_side(kube):
    """An object moves from client-side to server-side apply without conflicts."""
    kube("apply", "-f", "-", stdin=config_map("one", {"a": "1"}))
    kube("apply", "--server-side", "-f", "-", stdin=config_map("one", {"a": "2"}))
    assert kube.field("cm/one", ".data.a") == "2"


def kustomize_applies_directory(kube):
    """apply -k with a generated ConfigMap and a common prefix."""
    directory = kube.home / "kustomize"
    directory.mkdir()
    (directory / "web.json").write_text(json.dumps(deployment("web", 0)))
    (directory / "kustomization.yaml").write_text(
        "namePrefix: my-\nresources: [web.json]\nconfigMapGenerator: [{name: one, literals: [a=b]}]\n"
    )
    assert_contains(kube("apply", "-k", str(directory)), "configmap/my-one-", "deployment.apps/my-web created")
