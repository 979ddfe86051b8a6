"""Validation and admission errors."""
import json

from .kube import assert_contains, config_map, deployment, pod


def unknown_field_validation_modes(kube):
    """Unknown fields cause an error, a warning or nothing, depending on --validate."""
    invalid = deployment("web", 0)
    invalid["spec"]["replica"] = 3
    assert_contains(kube.expect_error("create", "-f", "-", stdin=invalid), 'strict decoding error: unknown field "spec.replica"')
    result = kube.run("create", "--validate=warn", "-f", "-", stdin=invalid)
    assert result.returncode == 0, result
    assert_contains(result.stderr, 'Warning: unknown field "spec.replica"')
    kube("delete", "deployment", "web")
    result = kube.run("create", "--validate=ignore", "-f", "-", stdin=invalid)
    assert (result.returncode, result.stderr) == (0, ""), result


def rejects_duplicate_field(kube):
    """Strict field validation rejects a duplicate key."""
    text = '{"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"one"},"data":{"a":"1","a":"2"}}'
    status, response = kube.http("POST", "/api/v1/$/configmaps?fieldValidation=Strict", text)
    assert status == 400, response
    assert_contains(response["message"], 'strict decoding error: duplicate field "data.a"')
    status, _ = kube.http("POST", "/api/v1/$/configmaps?fieldValidation=Ignore", text)
    assert status == 201


def reports_fields_in_order(kube):
    """Unknown and duplicate fields are named in the order of the body."""
    text = '{"apiVersion":"apps/v1","kind":"Deployment","spec":{"unknownField":1,"replicas":2,"replicas":3,"a":1}}'
    _, response = kube.http("POST", "/apis/apps/v1/$/deployments?fieldValidation=Strict", text)
    expected = 'unknown field "spec.unknownField", duplicate field "spec.replicas", unknown field "spec.a"'
    assert_contains(response["message"], f"strict decoding error: {expected}")


def rejects_wrong_type(kube):
    """The message matches that of Go's JSON decoder."""
    invalid = deployment("web")
    invalid["spec"]["replicas"] = "three"
    status, response = kube.http("POST", "/apis/apps/v1/$/deployments", invalid)
    assert (status, response["reason"]) == (400, "BadRequest"), response
    assert_contains(response["message"], 'Deployment in version "v1" cannot be handled as a Deployment: ',
             "json: cannot unmarshal string into Go struct field DeploymentSpec.spec.replicas of type int32")


def reports_all_validation_errors(kube):
    """kubectl lists every invalid field with its error."""
    invalid = deployment("web", -1)
    del invalid["spec"]["template"]["spec"]["containers"][0]["image"]
    invalid["spec"]["template"]["metadata"]["labels"] = {"app": "other"}
    output = kube.expect_error("create", "-f", "-", stdin=invalid)
    assert_contains(
        output, 'The Deployment "web" is invalid: ',
        "* spec.replicas: Invalid value: -1: must be greater than or equal to 0",
        "* spec.template.spec.containers[0].image: Required value",
        '* spec.template.metadata.labels: Invalid value: {"app":"other"}: `selector` does not match template `labels`',
    )
    status, response = kube.http("POST", "/apis/apps/v1/$/deployments", invalid)
    assert (status, response["reason"], response["status"]) == (422, "Invalid", "Failure"), response
    assert response["details"]["kind"] == "Deployment" and response["details"]["group"] == "apps", response
    causes = {cause["field"]: cause["reason"] for cause in response["details"]["causes"]}
    assert causes["spec.template.spec.containers[0].image"] == "FieldValueRequired", causes


def rejects_invalid_names(kube):
    """RFC 1123 for most objects, RFC 1035 for services."""
    assert_contains(
        kube.expect_error("create", "configmap", "Wrong_Name"),
        'ConfigMap "Wrong_Name" is invalid: metadata.name: Invalid value: "Wrong_Name": a lowercase RFC 1123 subdomain',
    )
    assert_contains(kube.expect_error("create", "-f", "-", stdin=config_map("")), "Required value: name or generateName is required")
    assert_contains(kube.expect_error("create", "namespace", "a.b"), "must not contain dots")
    assert_contains(kube.expect_error("create", "namespace", "A"), "a lowercase RFC 1123 label must consist of")


def pod_spec_is_mostly_immutable(kube):
    """The image can be updated, but the hostname cannot."""
    kube.create(pod("one", schedulerName="nobody"))
    kube("set", "image", "pod/one", "main=busybox:2")
    assert kube.field("pod/one", ".spec.containers[0].image") == "busybox:2"
    output = kube.expect_error("patch", "pod", "one", "-p", '{"spec": {"hostname": "other"}}')
    assert_contains(output, 'The Pod "one" is invalid: spec: Forbidden: pod updates may not change fields other than')


def rejects_immutable_field_changes(kube):
    """Deployment selectors, cluster IPs and Secret types are immutable."""
    kube.create(deployment("web", 0))
    change = {"spec": {"selector": {"matchLabels": {"b": "1"}}, "template": {"metadata": {"labels": {"b": "1"}}}}}
    output = kube.expect_error("patch", "deployment", "web", "-p", json.dumps(change))
    assert_contains(output, 'The Deployment "web" is invalid: spec.selector: Invalid value:', "field is immutable")
    kube("create", "service", "clusterip", "one", "--tcp=80")
    output = kube.expect_error("patch", "service", "one", "-p", '{"spec": {"clusterIP": "None"}}')
    assert_contains(output, "spec.clusterIPs[0]: Invalid value:", "may not change once set")
    kube("create", "secret", "generic", "two")
    assert_contains(kube.expect_error("patch", "secret", "two", "-p", '{"type": "other"}'), "field is immutable")


def immutable_configmap_rejects_updates(kube):
    """Once `immutable` is set, neither it nor the data can change."""
    kube.create({**config_map("one"), "immutable": True})
    assert_contains(kube.expect_error("patch", "cm", "one", "-p", '{"data": {"key": "b"}}'),
             "data: Forbidden: field is immutable when `immutable` is set")
    assert_contains(kube.expect_error("patch", "cm", "one", "-p", '{"immutable": false}'),
             "immutable: Forbidden: field is immutable when `immutable` is set")


def body_must_match_path(kube):
    """The namespace, name and kind in the body must match the path; unknown media types are rejected."""
    other = config_map("one", namespace="default")
    assert_contains(kube.expect_error("create", "-f", "-", stdin=other), "does not match the namespace")
    status, response = kube.http("PUT", "/api/v1/$/configmaps/two", config_map("one"))
    assert status == 400, response
    assert_contains(response["message"], "the name of the object (one) does not match the name on the URL (two)")
    status, response = kube.http("POST", "/api/v1/$/configmaps", deployment("web"))
    assert (status, response["reason"]) == (400, "BadRequest"), response
    status, response = kube.http("PATCH", "/api/v1/$/configmaps/one", "{}", "application/json")
    assert (status, response["reason"]) == (415, "UnsupportedMediaType"), response
    status, response = kube.http("GET", "/api/v1/$/nothing")
    assert (status, response["reason"]) == (404, "NotFound") or status == 404, response


def enforces_resource_quota(kube):
    """Exceeding a quota returns Forbidden with the requested amount, usage and limit."""
    kube("create", "quota", "small", "--hard=configmaps=2")
    kube("wait", "quota/small", "--for=jsonpath={.status.used.configmaps}=1", "--timeout=60s")
    kube.create(config_map("one"))
    output = kube.wait_until("a quota error", lambda: kube.run("create", "configmap", "two").stderr)
    assert_contains(output, "exceeded quota: small, requested: configmaps=1, used: configmaps=2, limited: configmaps=2")
    kube("delete", "cm", "one")
    kube.wait_until("quota to be released", lambda: kube.run("create", "configmap", "two").returncode == 0)


def limit_range_sets_defaults_and_maximum(kube):
    """A LimitRange defaults missing resources and rejects limits above its maximum."""
    limits = [{"type": "Container", "default": {"cpu": "200m"}, "defaultRequest": {"cpu": "100m"}, "max": {"cpu": "1"}}]
    kube.create({"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "one"}, "spec": {"limits": limits}})

    def defaulted_resources():
        kube.run("delete", "pod", "one", "--ignore-not-found", "--grace-period=0", "--force")
        kube.create(pod("one"))
        return kube.json("get", "pod", "one")["spec"]["containers"][0]["resources"]
    output = kube.wait_until("defaults", defaulted_resources)
    assert output == {"limits": {"cpu": "200m"}, "requests": {"cpu": "100m"}}, output
    oversized = pod("two")
    oversized["spec"]["containers"][0]["resources"] = {"limits": {"cpu": "2"}}
    assert_contains(kube.expect_error("create", "-f", "-", stdin=oversized), "maximum cpu usage per Container is 1, but limit is 2")


def rejects_malformed_csr(kube):
    """A request that can never be signed is rejected on creation."""
    name = f"{kube.namespace}-odd"
    request = {
        "apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest", "metadata": {"name": name},
        "spec": {"request": "bm90aGluZw==", "signerName": "kubernetes.io/kube-apiserver-client", "usages": ["client auth"]},
    }
    assert_contains(kube.expect_error("create", "-f", "-", stdin=request), "spec.request: Invalid value", "PEM block type must be CERTIFICATE REQUEST")
    kube.expect_error("get", "csr", name)
