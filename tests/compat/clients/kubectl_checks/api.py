"""Discovery, OpenAPI and content negotiation."""
import json

from .kube import assert_contains, config_map, deployment


def discovery_lists_resources(kube):
    """Discovery reports short names, groups, verbs and versions."""
    output = kube("api-resources")
    assert_contains(output, "deployments", "deploy", "apps/v1", "Deployment")
    assert "pods" in kube("api-resources", "--namespaced=true", "--verbs=list,create", "-o", "name").splitlines()
    assert_contains(kube("api-versions"), "apps/v1", "batch/v1", "rbac.authorization.k8s.io/v1")
    assert_contains(kube("cluster-info"), "Kubernetes control plane", "is running at")
    assert_contains(kube("version"), "Server Version: v1.")


def discovery_has_storage_version_hashes(kube):
    """Versions that share a storage version share its hash, which is the same as in Kubernetes."""
    for path in ("/api/v1", "/apis/events.k8s.io/v1"):
        hashes = {resource["name"]: resource.get("storageVersionHash") for resource in kube.http("GET", path)[1]["resources"]}
        assert hashes["events"] == "r2yiGXH7wu8=" and not hashes.get("bindings"), hashes


def explain_reads_the_schema(kube):
    """explain shows descriptions and types, including those of nested fields."""
    assert_contains(kube("explain", "deployment.spec.replicas"), "KIND:", "Deployment", "FIELD: replicas <integer>", "pods")
    assert_contains(kube("explain", "pods.spec.containers"), "image", "<string>", "-required-")
    assert_contains(kube("explain", "cronjob", "--recursive"), "jobTemplate", "successfulJobsHistoryLimit")
    assert_contains(kube.expect_error("explain", "pods.spec.none"), 'field "none" does not exist')


def get_raw_paths(kube):
    """get --raw serves health endpoints and lists, and fails for unknown paths."""
    assert kube("get", "--raw", "/readyz") == "ok" and kube("get", "--raw", "/livez") == "ok"
    output = json.loads(kube("get", "--raw", f"/api/v1/namespaces/{kube.namespace}/configmaps"))
    assert output["kind"] == "ConfigMapList" and output["metadata"]["resourceVersion"], output
    assert_contains(kube.expect_error("get", "--raw", "/apis/none/v1"), "the server could not find the requested resource")
    assert_contains(kube.expect_error("get", "widgets"), 'the server doesn\'t have a resource type "widgets"')


def top_handles_missing_metrics(kube):
    """top either succeeds or, with simulated nodes, reports that there are no metrics."""
    result = kube.run("top", "nodes")
    assert result.returncode == 0 or "metrics not available yet" in result.stderr, result


def describe_common_kinds(kube):
    """describe prints the expected fields for common kinds."""
    kube.create(deployment("web"), config_map("one"))
    kube("expose", "deployment", "web", "--port=80")
    kube("create", "job", "once", "--image=busybox")
    kube("create", "cronjob", "tick", "--image=busybox", "--schedule=@daily")
    kube("create", "quota", "small", "--hard=pods=9")
    kube("create", "pdb", "web", "--selector=app=web", "--max-unavailable=1")
    kube("rollout", "status", "deployment/web", "--timeout=60s")
    assert_contains(kube("describe", "deployment", "web"), "StrategyType:", "RollingUpdate", "1 desired", "NewReplicaSet:")
    assert_contains(kube("describe", "service", "web"), "Endpoints:", "Selector:", "app=web")
    assert_contains(kube("describe", "cm", "one"), "Data\n====", "value")
    assert_contains(kube("describe", "quota", "small"), "Resource", "Used", "Hard")
    assert_contains(kube("describe", "namespace", kube.namespace), "Status:", "Active", "Resource Quotas")
    for kind in ("job/once", "cronjob/tick", "pdb/web", "rs", "sa/default", "endpointslices", "endpoints/web"):
        assert kube("describe", kind), kind


def serves_partial_metadata_and_tables(kube):
    """The Accept header selects PartialObjectMetadata or Table responses."""
    kube.create(config_map("one"))
    accept = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"
    _, response = kube.http("GET", "/api/v1/$/configmaps/one", Accept=accept)
    assert response["kind"] == "PartialObjectMetadata" and "data" not in response, response
    accept = "application/json;as=Table;g=meta.k8s.io;v=v1"
    _, response = kube.http("GET", "/api/v1/$/configmaps", Accept=accept)
    names = [column["name"] for column in response["columnDefinitions"]]
    assert response["kind"] == "Table" and names == ["Name", "Data", "Age"], response
    assert response["rows"][0]["object"]["kind"] == "PartialObjectMetadata", response


def rejects_invalid_query_parameters(kube):
    """The error identifies the invalid parameter."""
    for method, query, expected in (
        ("GET", "resourceVersionMatch=Exact", "resourceVersionMatch is forbidden unless resourceVersion is provided"),
        ("POST", "dryRun=Some", 'supported values: "All"'),
        ("POST", "fieldValidation=Some", 'supported values: "", "Ignore", "Strict", "Warn"'),
    ):
        status, response = kube.http(method, f"/api/v1/$/configmaps?{query}", config_map("one") if method == "POST" else None)
        assert (status, response["reason"]) == (422, "Invalid"), response
        assert_contains(response["message"], "Options.meta.k8s.io", expected)
    status, response = kube.http("PUT", "/api/v1/$/configmaps", config_map("one"))
    assert (status, response["reason"]) == (405, "MethodNotAllowed"), response


def _message(*fields):
    """Encodes (field number, value) pairs as protobuf. Values are short strings or nested messages."""
    parts = [(number, part.encode() if isinstance(part, str) else part) for number, part in fields]
    return b"".join(bytes([number << 3 | 2, len(part)]) + part for number, part in parts)


def accepts_protobuf_bodies(kube):
    """Protobuf bodies, as sent by typed kubectl commands, are accepted unless they are corrupt."""
    encoded = _message((1, _message((1, "one"))), (2, _message((1, "colour"), (2, "blue"))))
    body = b"k8s\0" + _message((1, _message((1, "v1"), (2, "ConfigMap"))), (2, encoded))
    content_type = "application/vnd.kubernetes.protobuf"
    status, response = kube.http("POST", "/api/v1/$/configmaps", body, content_type)
    assert (status, response["data"]) == (201, {"colour": "blue"}), response
    status, response = kube.http("POST", "/api/v1/$/configmaps", body[:-3], content_type)
    assert (status, response["reason"]) == (400, "BadRequest"), response


def responds_in_protobuf(kube):
    """A client that accepts only protobuf gets objects, lists and watch events in it."""
    kube.http("POST", "/api/v1/$/configmaps", {**config_map("one"), "data": {"colour": "blue"}})
    entry = _message((2, _message((1, "colour"), (2, "blue")))).decode()
    for suffix, kind in (("/one", "ConfigMap"), ("", "ConfigMapList"), ("?watch=true&timeoutSeconds=1", "ConfigMap")):
        status, body = kube.http("GET", f"/api/v1/$/configmaps{suffix}", Accept="application/vnd.kubernetes.protobuf")
        assert status == 200, body
        assert_contains(body, "k8s\0" + _message((1, _message((1, "v1"), (2, kind)))).decode(), entry)


def openapi_is_revalidated_by_etag(kube):
    """A document is not sent to a client that has it already."""
    kube.http("GET", "/openapi/v3/apis/batch/v1")
    etag = kube.response_headers["ETag"]
    assert kube.http("GET", "/openapi/v3/apis/batch/v1", If_None_Match=etag)[0] == 304
    assert kube.http("GET", "/openapi/v3/apis/policy/v1", If_None_Match=etag)[0] == 200


def serves_openapi_v2_and_v3(kube):
    """OpenAPI v2 and v3 cover every kind."""
    status, output = kube.http("GET", "/openapi/v2")
    assert status == 200 and "io.k8s.api.apps.v1.Deployment" in output["definitions"], status
    assert_contains(kube("explain", "pod.spec.containers", "--output=plaintext-openapiv2"), "livenessProbe")
    _, output = kube.http("GET", "/openapi/v3")
    assert_contains(output["paths"]["apis/apps/v1"]["serverRelativeURL"], "/openapi/v3/apis/apps/v1?hash=")
