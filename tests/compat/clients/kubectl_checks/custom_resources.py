"""CustomResourceDefinitions and their objects. The expected values are those of kube-apiserver 1.34."""
import base64
import contextlib
import http.server
import json
import ssl
import subprocess
import threading
import zlib

from .kube import assert_contains, config_map

DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
MERGE = "application/merge-patch+json"
TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io"


def _version(name, storage=True, spec=None, **fields):
    spec = {"type": "object", "properties": spec} if spec else {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    status = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    schema = {"type": "object", "properties": {"spec": spec, "status": status}}
    return {"name": name, "served": True, "storage": storage, "schema": {"openAPIV3Schema": schema}, **fields}


def _definition(kube, kind, *versions, names=None, **spec):
    # Each check has its own group, which is short enough for a quota's `count/` name.
    group, plural = f"check-{zlib.crc32(kube.namespace.encode())}.example.com", kind.lower() + "s"
    return {
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": f"{plural}.{group}"},
        "spec": {
            "group": group, "scope": "Namespaced", "names": {"plural": plural, "kind": kind, **(names or {})},
            "versions": list(versions) or [_version("v1")], **spec,
        },
    }


def _ok(response):
    status, body = response
    assert status in (200, 201), response
    return body


def _fails(response, code, *parts):
    status, body = response
    assert status == code, response
    assert_contains(body["message"], *parts)


class _Api:
    """A definition that exists for the duration of a `with` block."""

    def __init__(self, kube, definition):
        self.kube, self.definition = kube, definition
        self.group, self.names = definition["spec"]["group"], definition["spec"]["names"]
        self.name = definition["metadata"]["name"]
        self.url = f"{DEFINITIONS}/{self.name}"

    def __enter__(self):
        _ok(self.kube.http("POST", DEFINITIONS, self.definition))
        self.kube.wait_until("conditions", lambda: self.conditions().get("Established") in ("InitialNamesAccepted", "NotAccepted"))
        return self

    def __exit__(self, *_):
        self.kube.http("DELETE", self.url)
        self.kube.wait_until("the definition is gone", lambda: self.kube.http("GET", self.url)[0] == 404)

    def conditions(self):
        status = _ok(self.kube.http("GET", self.url))["status"]
        return {condition["type"]: condition["reason"] for condition in status["conditions"] or []}

    def path(self, suffix="", version="v1"):
        return f"/apis/{self.group}/{version}/$/{self.names['plural']}{suffix}"

    def object(self, name, version="v1", metadata=None, **fields):
        metadata = {"name": name, **(metadata or {})}
        return {"apiVersion": f"{self.group}/{version}", "kind": self.names["kind"], "metadata": metadata, **fields}

    def create(self, name, version="v1", **fields):
        return self.kube.http("POST", self.path(version=version), self.object(name, version, **fields))

    def get(self, suffix="", version="v1", **headers):
        return _ok(self.kube.http("GET", self.path(suffix, version), **headers))

    def patch(self, suffix, patch, version="v1"):
        return self.kube.http("PATCH", self.path(suffix, version), patch, MERGE)


def custom_objects_follow_their_definition(kube):
    """Schemas, status, scale, columns and field selectors apply, and a kind called Service is not a Service."""
    spec = {
        "replicas": {"type": "integer", "default": 1, "maximum": 9, "description": "How many copies run."},
        "color": {"type": "string"},
    }
    scale = {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas", "labelSelectorPath": ".status.selector"}
    columns = [
        {"name": "Replicas", "type": "integer", "jsonPath": ".spec.replicas"},
        {"name": "Ready", "type": "string", "jsonPath": '.status.conditions[?(@.type=="Ready")].status'},
    ]
    version = _version(
        "v1", spec=spec, subresources={"status": {}, "scale": scale}, additionalPrinterColumns=columns,
        selectableFields=[{"jsonPath": ".spec.color"}],
    )
    names = {"shortNames": ["checksvc"], "categories": ["checked"]}
    with _Api(kube, _definition(kube, "Service", version, names=names)) as api:
        created = _ok(api.create("1a", spec={"color": "red", "unknown": 1}, status={"replicas": 5}))
        assert created["spec"] == {"color": "red", "replicas": 1} and "status" not in created, created
        _ok(api.create("b", spec={}))
        _fails(api.create("c", spec={"replicas": 10}), 422, "spec.replicas", "less than or equal to 9")
        _fails(api.create("c", spec={"replicas": -1}), 422, ".spec.replicas", "should be a non-negative integer")
        _fails(kube.http("POST", api.path(), {"metadata": {"name": "c"}}), 400, "Object 'Kind' is missing")
        _fails(kube.http("POST", api.path(), api.object("c", "v2")), 400, "does not match the expected API version")
        _fails(kube.http("POST", api.path(), api.object("c", kind="Other")), 422, "must be Service")
        _fails(kube.http("PUT", api.path("/b"), api.object("b")), 422, "metadata.resourceVersion", "must be specified for an update")
        _fails(kube.http("PATCH", api.path("/b"), {}, "application/strategic-merge-patch+json"), 415, MERGE)

        status = {"replicas": 2, "selector": "a=b", "conditions": [{"type": "Ready", "status": "True"}]}
        patched = _ok(api.patch("/1a/status", {"spec": {"color": "blue"}, "status": status}))
        assert (patched["spec"]["color"], patched["status"], patched["metadata"]["generation"]) == ("red", status, 1), patched
        kube("scale", f"{api.name}/1a", "--replicas=3")
        scaled = api.get("/1a/scale")
        assert (scaled["spec"], scaled["status"]) == ({"replicas": 3}, {"replicas": 2, "selector": "a=b"}), scaled
        assert api.get("/1a")["metadata"]["generation"] == 2
        _fails(api.patch("/1a/scale", {"spec": {"replicas": 10}}), 422, "less than or equal to 9")

        assert [row["cells"] for row in api.get(Accept=TABLE)["rows"]] == [["1a", 3, "True"], ["b", 1, None]]
        listed = api.get("?fieldSelector=spec.color%3Dred")
        assert (listed["kind"], [item["metadata"]["name"] for item in listed["items"]]) == ("ServiceList", ["1a"]), listed
        _fails(kube.http("GET", api.path("?fieldSelector=spec.replicas%3D1")), 400, "field label not supported")
        assert_contains(kube("get", "checksvc"), "REPLICAS", "1a")
        assert_contains(kube("api-resources", "--categories=checked"), api.group)
        for output in ("plaintext", "plaintext-openapiv2"):
            explain = ("explain", "services.spec.replicas", f"--api-version={api.group}/v1", f"--output={output}")
            kube.wait_until(output, lambda: "How many copies run." in kube.run(*explain).stdout)

        kube("apply", "--server-side", "-f", "-", stdin=api.object("d", spec={"color": "red"}))
        conflict = kube.expect_error("apply", "--server-side", "--field-manager=other", "-f", "-", stdin=api.object("d", spec={"color": "blue"}))
        assert_contains(conflict, ".spec.color")
        assert_contains(kube.expect_error("apply", "-f", "-", stdin=api.object("e", spec={"colour": "red"})), 'unknown field "spec.colour"')

        # A new default shows on objects that were stored before it.
        new_default = [{"op": "add", "path": "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/color/default", "value": "grey"}]
        _ok(kube.http("PATCH", api.url, new_default, "application/json-patch+json"))
        kube.wait_until("the default", lambda: api.get("/b")["spec"].get("color") == "grey")
        assert [item["metadata"]["name"] for item in api.get("?fieldSelector=spec.color%3Dgrey")["items"]] == ["b"]


def custom_definitions_are_validated_and_named(kube):
    """Invalid definitions are rejected, and a name goes to one definition at a time."""
    for change, message in [
        ({"versions": [_version("v1"), _version("v2")]}, "must have exactly one version marked as storage version"),
        ({"versions": [_version("V1")]}, "spec.versions[0].name"),
        ({"versions": [{"name": "v1", "served": True, "storage": True}]}, "spec.versions[0].schema.openAPIV3Schema: Required value"),
        ({"versions": [_version("v1", spec={"a": {}})]}, "spec.validation.openAPIV3Schema.properties[spec].properties[a].type: Required value"),
        ({"versions": [_version("v1", selectableFields=[{"jsonPath": ".spec"}])]}, "must point to a field of type string, boolean or integer"),
        ({"versions": [_version("v1", subresources={"scale": {"specReplicasPath": ".a"}})]}, "should be a json path under .spec"),
        ({"scope": "Both"}, 'spec.scope: Unsupported value: "Both"'),
        ({"group": "nodot"}, "should be a domain with at least one dot"),
        ({"group": "x.k8s.io"}, "protected groups must have approval annotation"),
        ({"conversion": {"strategy": "Webhook"}}, "spec.conversion.webhookClientConfig: Required value"),
    ]:
        definition = _definition(kube, "Invalid")
        definition["spec"].update(change)
        _fails(kube.http("POST", DEFINITIONS, definition), 422, message)
    with contextlib.ExitStack() as stack:
        with _Api(kube, _definition(kube, "First", names={"shortNames": ["contested"]})) as first:
            _fails(kube.http("PATCH", first.url, {"spec": {"scope": "Cluster"}}, MERGE), 422, "spec.scope", "field is immutable")
            second = stack.enter_context(_Api(kube, _definition(kube, "Second", names={"shortNames": ["contested"]})))
            assert second.conditions() == {"NamesAccepted": "ShortNamesConflict", "Established": "NotAccepted"}
            assert second.create("a")[0] == 404
        kube.wait_until("the name is free", lambda: second.conditions()["Established"] == "InitialNamesAccepted")
        _ok(second.create("a"))


def custom_definition_deletion_removes_objects(kube):
    """Deleting a definition deletes its objects, waits for their finalizers and ends its watches."""
    with _Api(kube, _definition(kube, "Widget")) as api:
        _ok(api.create("a"))
        revision = _ok(api.create("b", metadata={"finalizers": ["example.com/hold"]}))["metadata"]["resourceVersion"]
        events = kube.watch(api.path(), f"resourceVersion={revision}")
        _ok(kube.http("DELETE", api.url))
        first = sorted((event["type"], event["object"]["metadata"]["name"]) for event in (next(events), next(events)))
        assert first == [("DELETED", "a"), ("MODIFIED", "b")], first
        assert api.get("/b")["metadata"]["generation"] == 2
        _fails(api.create("c"), 403, "create not allowed while custom resource definition is terminating")
        kube.wait_until("the condition", lambda: api.conditions()["Terminating"] == "InstanceDeletionInProgress")
        _ok(api.patch("/b", {"metadata": {"finalizers": None}}))
        assert [event["type"] for event in events] == ["DELETED"]
        kube.wait_until("discovery", lambda: kube.http("GET", f"/apis/{api.group}/v1")[0] == 404)
    with _Api(kube, _definition(kube, "Widget")) as api:
        assert api.patch("/b", {})[0] == 404


def custom_objects_are_collected_and_counted(kube):
    """Garbage collection, quota and namespace deletion cover custom resources. Needs controllers."""
    with _Api(kube, _definition(kube, "Widget")) as api:
        def owned_by(owner):
            reference = {"apiVersion": owner["apiVersion"], "kind": owner["kind"]}
            return {"ownerReferences": [{**reference, "name": owner["metadata"]["name"], "uid": owner["metadata"]["uid"]}]}

        count = f"count/{api.name}"
        kube("create", "quota", "widgets", f"--hard={count}=2")

        def used():
            return _ok(kube.http("GET", "/api/v1/$/resourcequotas/widgets"))["status"].get("used", {}).get(count)

        kube.wait_until("the quota", lambda: used() == "0")
        child = _ok(api.create("child", metadata=owned_by(_ok(api.create("parent")))))
        _ok(kube.http("POST", "/api/v1/$/configmaps", config_map("grandchild", **owned_by(child))))
        _fails(api.create("third"), 403, "exceeded quota", count)
        _ok(kube.http("DELETE", api.path("/parent")))
        kube.wait_until("collection", lambda: kube.http("GET", "/api/v1/$/configmaps/grandchild")[0] == 404 and used() == "0")
        _ok(api.create("last"))
        kube("delete", "namespace", kube.namespace)
        assert api.get()["items"] == []


class _Converter(http.server.BaseHTTPRequestHandler):
    """Converts between `spec.size` in v1 and `spec.length` in v2."""

    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        request = review.pop("request")
        self.server.batches.append(len(request["objects"]))
        for obj in request["objects"]:
            field = "size" if request["desiredAPIVersion"].endswith("/v1") else "length"
            obj.update(apiVersion=request["desiredAPIVersion"], spec={field: obj["spec"].popitem()[1], "pruned": True})
            obj["metadata"]["finalizers"] = ["example.com/ignored"]
        result = {"status": "Failed", "message": "out of order"} if self.server.is_broken else {"status": "Success"}
        review["response"] = {"uid": request["uid"], "result": result, "convertedObjects": request["objects"]}
        body = json.dumps(review).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def _conversion_webhook(directory):
    """Serves `_Converter` on loopback. Yields the server and its `clientConfig`."""
    def certificate(name, *options):
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", f"{name}.key"]
        command = ["openssl", "req", "-x509", *key, "-subj", f"/CN={name}", "-out", f"{name}.crt", *options]
        subprocess.run(command, cwd=directory, check=True, capture_output=True)

    certificate("ca")
    extensions = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    certificate("webhook", "-CA", "ca.crt", "-CAkey", "ca.key", *extensions)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "webhook.crt", directory / "webhook.key")
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), _Converter) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        server.batches, server.is_broken = [], False
        threading.Thread(target=server.serve_forever, daemon=True).start()
        bundle = base64.b64encode((directory / "ca.crt").read_bytes()).decode()
        try:
            yield server, {"url": f"https://127.0.0.1:{server.server_port}/convert", "caBundle": bundle}
        finally:
            server.shutdown()


def custom_versions_are_converted(kube):
    """Versions are converted by renaming or by a webhook, on reads, watches and writes."""
    size, length = {"size": {"type": "integer"}}, {"length": {"type": "integer", "maximum": 9}}
    versions = [_version("v1beta1", False, {**size, **length}, deprecated=True), _version("v1", True, size)]
    with _Api(kube, _definition(kube, "Plain", *versions)) as api:
        assert _ok(api.create("a", "v1beta1", spec={"size": 1, "length": 2}))["spec"] == {"size": 1}
        assert api.get()["items"][0]["apiVersion"] == f"{api.group}/v1"
        warning = f"{api.group}/v1beta1 Plain is deprecated; use {api.group}/v1 Plain"
        assert_contains(kube.run("get", "--raw", api.path(version="v1beta1").replace("$", f"namespaces/{kube.namespace}")).stderr, warning)
        assert _ok(kube.http("GET", f"/apis/{api.group}"))["preferredVersion"]["version"] == "v1"
        versions[0]["storage"], versions[1]["storage"] = True, False
        assert _ok(kube.http("PATCH", api.url, {"spec": {"versions": versions}}, MERGE))["status"]["storedVersions"] == ["v1", "v1beta1"]
        _fails(kube.http("PATCH", api.url, {"spec": {"versions": versions[:1]}}, MERGE), 422, "v1 was previously a storage version")
        # A storage migration rewrites each object without changing it.
        before = api.get("/a")["metadata"]["resourceVersion"]
        kube.wait_until("the rewrite", lambda: _ok(api.patch("/a", {}))["metadata"]["resourceVersion"] != before)
        assert api.get("/a")["metadata"]["generation"] == 1

    with _conversion_webhook(kube.home) as (server, config):
        conversion = {"strategy": "Webhook", "webhook": {"clientConfig": config, "conversionReviewVersions": ["v1"]}}
        versions = [_version("v1", True, size), _version("v2", False, length)]
        with _Api(kube, _definition(kube, "Hooked", *versions, conversion=conversion)) as api:
            revision = _ok(api.create("a", spec={"size": 1}))["metadata"]["resourceVersion"]
            created = _ok(api.create("b", "v2", spec={"length": 2}))
            assert created["spec"] == {"length": 2} and "finalizers" not in created["metadata"], created
            assert api.get("/b")["spec"] == {"size": 2}
            _fails(api.patch("/a", {"spec": {"length": 10}}, "v2"), 422, "spec.length")
            assert _ok(api.patch("/a", {"spec": {"length": 3}}, "v2"))["metadata"]["generation"] == 2
            server.batches.clear()
            assert [item["spec"] for item in api.get(version="v2")["items"]] == [{"length": 3}, {"length": 2}]
            # Unlike kube-apiserver, which converts each object for its watch cache.
            assert server.batches == [2], server.batches
            events = kube.watch(api.path(version="v2"), f"resourceVersion={revision}")
            assert [next(events)["object"]["spec"] for _ in range(2)] == [{"length": 2}, {"length": 3}]
            server.is_broken = True
            _fails(kube.http("GET", api.path("/a", "v2")), 500, "conversion webhook for", "out of order")
            assert api.get("/a")["spec"] == {"size": 3}
            server.is_broken = False
