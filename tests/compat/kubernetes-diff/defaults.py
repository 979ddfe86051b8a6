#!/usr/bin/env python3
"""Compares the objects of a new cluster, and what its default roles allow. Run by probes.sh."""

import itertools

from probes import SERVERS, Report
from server import wait_for

RBAC = "/apis/rbac.authorization.k8s.io/v1"
# Only a controller fills these, which kube-apiserver lacks here. Their sources are compared.
AGGREGATED = ["admin", "edit", "view"]
# The collections in which kube-apiserver creates objects, and the fields to compare.
COLLECTIONS = {
    **{f"{RBAC}/{plural}": ["rules", "aggregationRule", "labels"] for plural in ["clusterroles", "roles"]},
    **{f"{RBAC}/{plural}": ["roleRef", "subjects", "labels"] for plural in ["clusterrolebindings", "rolebindings"]},
    "/api/v1/namespaces": ["labels"],
    "/api/v1/services": ["labels"],
    "/apis/apiregistration.k8s.io/v1/apiservices": ["conditions"],
    "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas": ["spec"],
    "/apis/flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations": ["spec"],
    "/apis/networking.k8s.io/v1/ipaddresses": ["spec", "labels"],
    "/apis/networking.k8s.io/v1/servicecidrs": ["spec", "conditions"],
    "/apis/scheduling.k8s.io/v1/priorityclasses": ["value", "preemptionPolicy"],
}


def permissions(rule):
    fields = ["verbs", "apiGroups", "resources", "nonResourceURLs", "resourceNames"]
    return (" ".join(parts) for parts in itertools.product(*(rule[field] for field in fields if field in rule)))


def summary(obj, fields):
    rules = obj.get("rules") or []
    derived = {
        "rules": {it: "allowed" for rule in rules for it in permissions(rule) if obj["metadata"]["name"] not in AGGREGATED},
        "labels": obj["metadata"].get("labels"),
        "conditions": {it["type"]: it["status"] for it in obj.get("status", {}).get("conditions", [])},
    }
    return {field: derived.get(field, obj.get(field)) for field in fields}


def objects(server, path):
    name = lambda meta: f"{meta.get('namespace', '')}/{meta['name']}"
    return {name(obj["metadata"]): summary(obj, COLLECTIONS[path]) for obj in server.call("GET", path)[1]["items"]}


def has_settled(server):
    before = {path: objects(server, path) for path in COLLECTIONS}
    has_conditions = all(it.get("conditions", True) for found in before.values() for it in found.values())
    return has_conditions and "/admin" in before[f"{RBAC}/clusterroles"] and before == {path: objects(server, path) for path in COLLECTIONS}


for each in SERVERS:
    wait_for("the default objects", lambda: has_settled(each))
report = Report("default")
for collection in COLLECTIONS:
    a, b = (objects(each, collection) for each in SERVERS)
    for key in sorted({*a, *b}):
        report.compare(f"{collection.rsplit('/', 1)[1]} {key}", *({"object": found.get(key)} for found in (a, b)))
report.finish()
