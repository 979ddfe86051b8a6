"""Selectors, output formats, pagination and watches."""
import json
import subprocess
import threading

from .kube import TIMEOUT_SECONDS, assert_contains, config_map, deployment, pod


def _create_config_maps(kube, count=5):
    items = [config_map(f"c{number}", {"rank": str(9 - number)}, labels={"n": str(number)}) for number in range(count)]
    kube("create", "-f", "-", stdin={"apiVersion": "v1", "kind": "List", "items": items})


def label_selectors(kube):
    """Covers equality, set-based, existence and combined requirements."""
    _create_config_maps(kube)

    def select(selector):
        return kube("get", "cm", "-l", selector, "-o", "jsonpath={.items[*].metadata.name}")
    assert select("n=1") == "c1" and select("n!=1,n") == "c0 c2 c3 c4"
    assert select("n in (1,3)") == "c1 c3" and select("n notin (1,3),n") == "c0 c2 c4"
    assert select("!n") == "kube-root-ca.crt"
    assert_contains(kube.expect_error("get", "cm", "-l", "n in 1"), "unable to parse requirement")


def field_selectors(kube):
    """Pods can be selected by name, phase and node; unsupported fields are rejected."""
    kube.create(pod("one"), pod("two", schedulerName="nobody"))
    kube("wait", "pod/one", "--for=condition=Ready", "--timeout=60s")
    assert kube("get", "pods", "--field-selector", "status.phase=Running", "-o", "name") == "pod/one"
    assert kube("get", "pods", "--field-selector", "spec.nodeName=", "-o", "name") == "pod/two"
    assert kube("get", "pods", "--field-selector", "metadata.name!=one", "-o", "name") == "pod/two"
    assert_contains(kube.expect_error("get", "pods", "--field-selector", "spec.none=a"), "field label not supported: spec.none")


def table_columns(kube):
    """Covers default, wide, label and all-namespaces columns."""
    kube.create(pod("one", {"team": "a"}))
    kube("wait", "pod/one", "--for=condition=Ready", "--timeout=60s")
    header, line = kube("get", "pods").splitlines()
    assert header.split() == ["NAME", "READY", "STATUS", "RESTARTS", "AGE"], header
    assert line.split()[:4] == ["one", "1/1", "Running", "0"], line
    header = kube("get", "pods", "-o", "wide").splitlines()[0]
    assert_contains(header, "IP", "NODE", "NOMINATED NODE", "READINESS GATES")
    header, line = kube("get", "pods", "-L", "team", "--show-labels").splitlines()
    assert header.split()[-2:] == ["TEAM", "LABELS"] and line.split()[-2:] == ["a", "team=a"], line
    assert_contains(kube("get", "pods", "-A").splitlines()[0], "NAMESPACE")
    assert kube.run("get", "pods", "-l", "none").stderr.strip() == f"No resources found in {kube.namespace} namespace."


def output_formats(kube):
    """Covers name, YAML, custom columns, JSONPath filters and Go templates."""
    _create_config_maps(kube, 2)
    assert kube("get", "cm/c0", "cm/c1", "-o", "name") == "configmap/c0\nconfigmap/c1"
    assert_contains(kube("get", "cm", "c0", "-o", "yaml"), "apiVersion: v1\n", "kind: ConfigMap\n", '  rank: "9"\n')
    columns = "WHO:.metadata.name,WHAT:.data.rank,NONE:.data.none"
    lines = [line.split() for line in kube("get", "cm", "-l", "n", "-o", f"custom-columns={columns}").splitlines()]
    assert lines == [["WHO", "WHAT", "NONE"], ["c0", "9", "<none>"], ["c1", "8", "<none>"]], lines
    path = '{.items[?(@.data.rank=="8")].metadata.name}'
    assert kube("get", "cm", "-o", f"jsonpath={path}") == "c1"
    assert kube("get", "cm", "c0", "-o", "go-template={{.data.rank}}") == "9"
    output = kube.json("get", "cm", "-l", "n")
    assert (output["kind"], output["apiVersion"], len(output["items"])) == ("List", "v1", 2)


def sort_by_field(kube):
    """--sort-by accepts an arbitrary field."""
    _create_config_maps(kube, 3)
    lines = kube("get", "cm", "-l", "n", "--sort-by=.data.rank", "--no-headers").splitlines()
    assert [line.split()[0] for line in lines] == ["c2", "c1", "c0"], lines


def pagination_is_consistent(kube):
    """All pages are served at the same revision despite concurrent writes."""
    _create_config_maps(kube)
    path = "/api/v1/$/configmaps?labelSelector=n&limit=2"
    _, first = kube.http("GET", path)
    kube("delete", "cm", "c4")
    names, page = [], first
    while True:
        names += [item["metadata"]["name"] for item in page["items"]]
        assert page["metadata"]["resourceVersion"] == first["metadata"]["resourceVersion"]
        if not page["metadata"].get("continue"):
            break
        _, page = kube.http("GET", f"{path}&continue={page['metadata']['continue']}")
    assert names == ["c0", "c1", "c2", "c3", "c4"], names
    assert len(kube("get", "cm", "-l", "n", "--chunk-size=1", "--no-headers").splitlines()) == 4
    status, response = kube.http("GET", "/api/v1/$/configmaps?continue=nonsense")
    assert (status, response["reason"]) == (400, "BadRequest"), response


def list_at_resource_version(kube):
    """Covers Exact, NotOlderThan and a future resourceVersion."""
    kube.create(config_map("one"))
    _, current = kube.http("GET", "/api/v1/$/configmaps")
    revision = current["metadata"]["resourceVersion"]
    kube("delete", "cm", "one")
    path = f"/api/v1/$/configmaps?resourceVersion={revision}&resourceVersionMatch="
    _, exact = kube.http("GET", path + "Exact")
    assert [item["metadata"]["name"] for item in exact["items"]] == ["kube-root-ca.crt", "one"], exact
    _, latest = kube.http("GET", path + "NotOlderThan")
    assert [item["metadata"]["name"] for item in latest["items"]] == ["kube-root-ca.crt"], latest
    status, response = kube.http("GET", f"/api/v1/$/configmaps?resourceVersion={int(revision) + 10_000_000}")
    assert (status, response["reason"]) == (504, "Timeout"), response
    assert_contains(response["message"], "Too large resource version")


def watch_reports_every_change(kube):
    """A watch resumes from a list; objects entering or leaving a selector are ADDED or DELETED."""
    _, listed = kube.http("GET", "/api/v1/$/configmaps")
    revision = listed["metadata"]["resourceVersion"]
    kube.create(config_map("one", labels={"a": "1"}), config_map("other"))
    kube("patch", "cm", "one", "-p", '{"data": {"key": "2"}}')
    kube("label", "cm", "one", "a-")
    kube("delete", "cm", "one")

    def watch_events(query):
        events = kube.watch("/api/v1/$/configmaps", f"resourceVersion={revision}&timeoutSeconds=2{query}")
        return [(event["type"], event["object"]["metadata"]["name"]) for event in events]
    assert watch_events("&fieldSelector=metadata.name%3Done") == [
        ("ADDED", "one"), ("MODIFIED", "one"), ("MODIFIED", "one"), ("DELETED", "one"),
    ]
    assert watch_events("&labelSelector=a") == [("ADDED", "one"), ("MODIFIED", "one"), ("DELETED", "one")]


def expired_watch_returns_gone(kube):
    """A watch from an expired resourceVersion receives a 410 error event and is closed."""
    event, = kube.watch("/api/v1/$/configmaps", "resourceVersion=1&timeoutSeconds=5")
    assert event["type"] == "ERROR" and event["object"]["code"] == 410, event
    assert event["object"]["reason"] == "Expired", event
    assert_contains(event["object"]["message"], "too old resource version: 1 (")


def watch_sends_initial_events(kube):
    """sendInitialEvents sends the existing objects, a bookmark, and then changes."""
    kube.create(config_map("one"))
    query = "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true&timeoutSeconds=5"
    events = kube.watch("/api/v1/$/configmaps", query)
    first = [next(events) for _ in range(3)]
    assert [event["type"] for event in first] == ["ADDED", "ADDED", "BOOKMARK"], first
    bookmark = first[-1]["object"]
    assert bookmark["kind"] == "ConfigMap" and bookmark["metadata"]["annotations"] == {"k8s.io/initial-events-end": "true"}
    # On a busy machine, kubectl can take longer to start than the watch lasts.
    assert kube.http("POST", "/api/v1/$/configmaps", config_map("two"))[0] == 201
    event = next(events)
    assert (event["type"], event["object"]["metadata"]["name"]) == ("ADDED", "two"), event
    events.close()


def get_watch_prints_changes(kube):
    """kubectl get -w prints the type of each event."""
    kube.create(config_map("one"))
    process = subprocess.Popen(
        [*kube._command, "get", "cm", "one", "--watch", "--output-watch-events", "--no-headers"],
        env=kube._environment, stdout=subprocess.PIPE, text=True,
    )
    watchdog = threading.Timer(TIMEOUT_SECONDS, process.kill)
    watchdog.start()
    try:
        assert process.stdout.readline().split()[:2] == ["ADDED", "one"]
        kube("label", "cm", "one", "a=b")
        assert process.stdout.readline().split()[:2] == ["MODIFIED", "one"]
        kube("delete", "cm", "one")
        assert process.stdout.readline().split()[:2] == ["DELETED", "one"]
    finally:
        watchdog.cancel()
        process.kill()
        process.wait()


def wait_for_conditions(kube):
    """wait supports conditions, JSONPath values and deletion, and honors its timeout."""
    kube.create(pod("one"), pod("two", schedulerName="nobody"))
    assert kube("wait", "pod/one", "--for=condition=Ready", "--timeout=60s") == "pod/one condition met"
    assert kube("wait", "pod/one", "--for=jsonpath={.status.phase}=Running", "--timeout=60s") == "pod/one condition met"
    output = kube.expect_error("wait", "pod/two", "--for=condition=Ready", "--timeout=1s")
    assert output == "error: timed out waiting for the condition on pods/two"
    kube("delete", "pod", "one", "--wait=false")
    kube("wait", "pod/one", "--for=delete", "--timeout=60s")
    kube.expect_error("get", "pod", "one")


def get_all_shows_workloads(kube):
    """get all lists workloads with their API groups and omits ConfigMaps."""
    kube.create(deployment("web"))
    kube("rollout", "status", "deployment/web", "--timeout=60s")
    output = kube("get", "all", "-o", "name")
    assert_contains(output, "pod/web-", "deployment.apps/web", "replicaset.apps/web-")
    assert "configmap" not in output


def get_multiple_kinds(kube):
    """get accepts multiple kinds and -f; a missing object does not hide the others."""
    kube.create(config_map("one"), pod("two", schedulerName="nobody"))
    result = kube.run("get", "cm/one", "pod/two", "pod/none", "-o", "name")
    assert result.returncode == 1 and result.stdout == "configmap/one\npod/two\n", result
    assert_contains(result.stderr, 'pods "none" not found')
    assert kube("get", "-f", "-", "-o", "name", stdin=json.dumps(config_map("one"))) == "configmap/one"
