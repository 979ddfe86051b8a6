"""Checks examples/chart against the kube-apiserver of kubernetes-diff/pair.sh: chart.py HELM KUBECTL"""

import json
import os
import pathlib
import subprocess
import sys
import tempfile

import yaml

HELM, KUBECTL = sys.argv[1:]
CHART = pathlib.Path(__file__).resolve().parents[2] / "examples/chart"
HOME = tempfile.TemporaryDirectory()
IMAGE = {"image": {"repository": "localhost/tripod"}}
S3 = {"target": "s3://bucket/prefix", "endpoint": "https://s3.test", "secret": "s3-keys"}
# Each of these values is distinct, so that it can be found in the manifests.
EVERYTHING = {
    "image": {"repository": "registry.test:5000/team/tripod", "tag": "v9", "pullPolicy": "Always", "pullSecrets": ["puller"]},
    "replicas": 7, "clusterDomain": "corp.test", "storage": {"size": "20Gi", "className": "fast"},
    "resources": {"requests": {"cpu": "250m", "memory": "2Gi"}, "limits": {"memory": "3Gi"}},
    "nodeSelector": {"disk": "nvme"}, "tolerations": [{"key": "dedicated", "operator": "Exists"}],
    "priorityClassName": "system-cluster-critical", "podAnnotations": {"team": "storage-team"},
    "tls": {"memberSecret": "own-member", "rootSecret": "own-root"}, "compactionRetention": "77m",
    "extraArgs": ["--quota-backend-bytes=4294967296"], "backup": {"interval": "13m", "keep": 4321, "s3": {**S3, "region": "moon-1"}},
    "monitoring": {"enabled": True, "interval": "17s", "labels": {"release": "my-prometheus"}},
}
SMALL = {"replicas": 1, "spread": {"zones": "ScheduleAnyway", "nodes": "DoNotSchedule"}, "tls": {"clients": ["app"]},
         "backup": {"claim": "shared"}, "compactionRetention": 0}
REJECTED = [
    ({"image": {"repository": ""}}, "/image/repository"),
    ({"replicas": 4}, "/replicas"),
    ({"replicas": 0}, "/replicas"),
    ({"replica": 3}, "'replica' not allowed"),
    ({"backup": {"interval": "5"}}, "/backup/interval"),
    ({"backup": {"claim": "shared", "s3": S3}}, "cannot configure backups"),
    ({"backup": {"s3": {"target": "s3://bucket"}}}, "cannot configure backups"),
    ({"tls": {"memberSecret": "own"}}, "set both"),
    ({"tls": {"memberSecret": "own", "rootSecret": "own", "clients": ["app"]}}, "leave tls.clients empty"),
    ({"extraArgs": ["--force-new-cluster"]}, "the chart controls this flag"),
    ({"extraArgs": ["--peer-client-cert-auth=false"]}, "the chart controls this flag"),
]


def run(*args, data=None, error=None):
    """Returns the output of a command, which must succeed, or else fail with `error`."""
    environment = {"KUBECONFIG": os.environ["A"], "HOME": HOME.name}
    result = subprocess.run([*args, "--namespace=db"], input=json.dumps(data), env=environment, capture_output=True, text=True, timeout=120)
    is_expected = result.returncode != 0 and error in result.stderr if error else result.returncode == 0
    assert is_expected, f"{args}: expected {error or 'success'}, got status {result.returncode}: {result.stdout}{result.stderr}"
    return result.stdout


def helm(command, values, *flags, name="db", **options):
    return run(HELM, command, *([] if command == "lint" else [name]), CHART, "--values=-", *flags, data={**IMAGE, **values}, **options)


def validate(*objects, **options):
    run(KUBECTL, "create", "--dry-run=server", "--validate=strict", "--warnings-as-errors", "-f-",
        data={"apiVersion": "v1", "kind": "List", "items": objects}, **options)


def pod_of(workload):
    """Pod Security is enforced on pods, and no controller runs here to create them."""
    template = json.loads(json.dumps(workload["spec"]["template"]))
    claims = [it["metadata"]["name"] for it in workload["spec"].get("volumeClaimTemplates", [])]
    template["spec"]["volumes"] += [{"name": name, "persistentVolumeClaim": {"claimName": name}} for name in claims]
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {**template["metadata"], "name": workload["metadata"]["name"]}, "spec": template["spec"]}


def leaves(value):
    children = value.values() if isinstance(value, dict) else value if isinstance(value, list) else None
    return [value] if children is None else [leaf for child in children for leaf in leaves(child)]


def check_manifests(values, name="db"):
    """Returns the objects by kind."""
    helm("lint", values, "--strict")
    objects = [it for it in yaml.safe_load_all(helm("template", values, name=name)) if it]
    kinds = {it["kind"]: it for it in objects}
    pods = [pod_of(kinds["StatefulSet"]), pod_of(kinds["Job"])]
    # kube-apiserver lacks the definition of a PodMonitor.
    validate(*(it for it in objects if it["kind"] != "PodMonitor"), *pods)
    for selector in (it["spec"]["selector"] for it in objects if "selector" in it.get("spec", {})):
        matches = [selector.get("matchLabels", selector).items() <= pod["metadata"]["labels"].items() for pod in pods]
        assert matches == [True, False], selector
    assert not any("command" in it for pod in pods for it in pod["spec"]["containers"]), "only the entrypoint may run"
    return kinds


run(KUBECTL, "create", "namespace", "db")
run(KUBECTL, "label", "namespace", "db", "pod-security.kubernetes.io/enforce=restricted", "pod-security.kubernetes.io/warn=restricted")
run(KUBECTL, "create", "serviceaccount", "default")

kinds = check_manifests({}, name="n" * 45)
assert "PodMonitor" not in kinds and kinds["PodDisruptionBudget"]["spec"]["maxUnavailable"] == 1
# The server does reject what this test is meant to find.
pod = pod_of(kinds["StatefulSet"])
validate({**pod, "spec": {**pod["spec"], "unknown": 1}}, error="unknown field")
validate({**pod, "spec": {**pod["spec"], "securityContext": {}}}, error="violates PodSecurity")

kinds = check_manifests(EVERYTHING)
assert not [it for it in leaves(EVERYTHING) if it is not True and str(it) not in json.dumps(kinds)] and "Secret" not in kinds
assert "--peer-cert-allowed-cn=tripod:member" in leaves(kinds["StatefulSet"]), "a client's certificate must not pass as a member's"
ports = [it["name"] for it in pod_of(kinds["StatefulSet"])["spec"]["containers"][0]["ports"]]
assert kinds["PodMonitor"]["spec"]["podMetricsEndpoints"][0]["port"] in ports and kinds["StatefulSet"]["spec"]["replicas"] == 7

kinds = check_manifests(SMALL)
spread = {it["topologyKey"]: it["whenUnsatisfiable"] for it in pod_of(kinds["StatefulSet"])["spec"]["topologySpreadConstraints"]}
assert spread == {"topology.kubernetes.io/zone": "ScheduleAnyway", "kubernetes.io/hostname": "DoNotSchedule"}
assert "PodDisruptionBudget" not in kinds

for values, error in REJECTED:
    helm("template", values, error=error)
helm("template", {}, name="n" * 46, error="cannot name objects")

# Scaling keeps the certificates and the pod template.
state = lambda: (json.loads(run(KUBECTL, "get", "statefulset/db-tripod", "-ojson"))["spec"]["template"],
                 run(KUBECTL, "get", "secrets", "db-tripod-ca", "db-tripod-member", "db-tripod-client-root", "-ojsonpath={..data}"))
helm("install", {})
before = state()
helm("upgrade", {"replicas": 5, "tls": {"clients": ["app"]}}, "--no-hooks")
assert state() == before
helm("upgrade", {"clusterDomain": "other.test"}, "--no-hooks", error="cannot change clusterDomain")
helm("upgrade", {"storage": {"size": "9Gi"}}, "--no-hooks", error="Forbidden")
run(KUBECTL, "delete", "secret", "db-tripod-ca")
helm("upgrade", {}, "--no-hooks", error="db-tripod-ca is missing")
print("the chart is valid")
