#!/usr/bin/env python3
"""Compares what generated ValidatingAdmissionPolicies do to a set of requests. Run by probes.sh.

Each case takes one variant of every part of a policy and its binding, and applies to a namespace of its own.
"""

import functools
import json
import os
import random
import re

from probes import SERVERS, Report
from server import TYPES, wait_for

CASES = int(os.environ.get("SAMPLE", 300)) // 5
GROUP = "admissionregistration.k8s.io/v1"
RULE = {"apiGroups": ["apps"], "apiVersions": ["v1"], "operations": ["CREATE", "UPDATE"], "resources": ["deployments"]}
SMALL = "object.spec.replicas < 3"
PARAMS = {"paramKind": {"apiVersion": "v1", "kind": "ConfigMap"}}
LIMITED = {**PARAMS, "validations": [{"expression": "params == null || object.spec.replicas < int(params.data.max)"}]}
# Each variant has fields of the policy, and fields of the binding.
PARTS = [
    [({"validations": validations}, {}) for validations in [
        [{"expression": SMALL}],
        [{"expression": "true"}, {"expression": SMALL, "message": "too many", "reason": "Forbidden"}, {"expression": SMALL, "message": "second"}],
        [{"expression": SMALL, "messageExpression": "string(object.spec.replicas) + ' in ' + object.kind", "reason": "RequestEntityTooLarge"}],
        [{"expression": SMALL, "messageExpression": "string(object.spec.missing)", "message": "fallback"}],
        [{"expression": SMALL, "messageExpression": "' '"}],
        [{"expression": "object.spec.missing == 1"}],
        [{"expression": "oldObject == null || object == null || object.spec.replicas <= oldObject.spec.replicas"}],
        [{"expression": "request.operation == 'CREATE' && request.userInfo.username == 'kubernetes-admin' && request.dryRun"}],
        [{"expression": "namespaceObject.metadata.labels.tier == 'gold' && object.metadata.?labels.tier.orValue('') == 'web'"}],
    ]] + [
        ({"variables": [{"name": "count", "expression": "object.spec.replicas"}, {"name": "broken", "expression": "object.missing"},
                        {"name": "small", "expression": "variables.count < 3"}], "validations": [{"expression": expression}]}, {})
        for expression in ["variables.small", "variables.small || variables.broken == 1"]
    ] + [(LIMITED, {"paramRef": {**reference, "parameterNotFoundAction": action}} if reference else {}) for reference, action in [
        ({}, ""), ({"name": "low"}, "Deny"), ({"name": "missing"}, "Deny"), ({"name": "missing"}, "Allow"),
        ({"selector": {"matchLabels": {"limit": "yes"}}}, "Deny"), ({"name": "low", "namespace": "default"}, "Deny"),
    ]],
    [({"failurePolicy": policy}, {}) for policy in ["Fail", "Fail", "Ignore"]],
    [({}, {"validationActions": actions}) for actions in [["Deny"], ["Deny"], ["Deny", "Audit"], ["Warn"], ["Audit"]]],
    [({}, {})] * 4 + [({"matchConditions": [{"name": f"c{index}", "expression": it} for index, it in enumerate(conditions)]}, {})
                      for conditions in [["request.name != 'big'"], ["object.missing == 1"], ["object.missing == 1", "false"]]],
    [({"matchConstraints": {"resourceRules": [{**RULE, **change}]}}, {}) for change in [
        {}, {}, {}, {"operations": ["*"]}, {"resources": ["deployments", "deployments/scale"]}, {"resourceNames": ["stored"]}, {"scope": "Cluster"},
    ]] + [({"matchConstraints": {"resourceRules": [RULE], "excludeResourceRules": [{**RULE, "resourceNames": ["big"]}]}}, {})],
    [({}, {"matchResources": match}) for match in [
        {}, {}, {}, {"objectSelector": {"matchLabels": {"tier": "web"}}}, {"resourceRules": [{**RULE, "operations": ["UPDATE"]}]},
    ]],
]


def named(api_version, kind, name, labels={}, **rest):
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name, "labels": labels}, **rest}


def deployment(name, replicas, labels={}):
    template = {"metadata": {"labels": {"a": name}}, "spec": {"containers": [{"name": "c", "image": "i"}]}}
    return named("apps/v1", "Deployment", name, labels, spec={"replicas": replicas, "selector": {"matchLabels": {"a": name}}, "template": template})


def install(server, name, policy, binding):
    for obj in [named("v1", "Namespace", name, {"case": name, "tier": "gold"}), deployment("stored", 0, {"tier": "web"}),
                *(named("v1", "ConfigMap", param, {"limit": "yes"}, data={"max": limit}) for param, limit in [("high", "9"), ("low", "3")])]:
        server.create(obj, name)
    match = {**binding.get("matchResources", {}), "namespaceSelector": {"matchLabels": {"case": name}}}
    server.create(named(GROUP, "ValidatingAdmissionPolicy", name, spec=policy))
    server.create(named(GROUP, "ValidatingAdmissionPolicyBinding", name, spec={**binding, "policyName": name, "matchResources": match}))


def outcome(server, method, path, body):
    status, headers, response = server.fetch(f"{path}?dryRun=All", {"Content-Type": TYPES["merge"]} if method == "PATCH" else {}, method, body)
    # The two evaluators word their own errors differently.
    cut = lambda text: re.sub(r"(?<=resulted in error).*", "", text)
    return {"status": status, "message": cut(json.loads(response)["message"]) if status >= 400 else None,
            "warnings": sorted({cut(warning) for warning in headers.get_all("Warning", [])})}


def requests(name, server):
    path = f"/apis/apps/v1/namespaces/{name}/deployments"
    return {
        "small": outcome(server, "POST", path, deployment("small", 1, {"tier": "web"})),
        "big": outcome(server, "POST", path, deployment("big", 5)),
        "update": outcome(server, "PATCH", f"{path}/stored", {"spec": {"replicas": 5}}),
        "scale": outcome(server, "PATCH", f"{path}/stored/scale", {"spec": {"replicas": 5}}),
        "delete": outcome(server, "DELETE", f"{path}/stored", None),
    }


generator, probes = random.Random(os.environ.get("TRIPOD_TEST_SEED", "1")), {}
for number in range(CASES):
    variants = [PARTS[0][number % len(PARTS[0])], *map(generator.choice, PARTS[1:])]
    policy, binding = ({key: value for fields in side for key, value in fields.items()} for side in zip(*variants))
    for each in SERVERS:
        install(each, f"case-{number}", policy, binding)
    probes[f"{number} {json.dumps([policy, binding])}"] = functools.partial(requests, f"case-{number}")
# Once the last policy is in force, so are the others.
for each in SERVERS:
    install(each, "last", {**LIMITED, "matchConstraints": {"resourceRules": [RULE]}},
            {"validationActions": ["Deny"], "paramRef": {"name": "low", "parameterNotFoundAction": "Allow"}})
    wait_for("the policies", lambda: requests("last", each)["big"]["status"] == 422)
# Agreement proves nothing unless the cases have different outcomes.
assert len({probe(SERVERS[0])["big"]["status"] for probe in probes.values()}) >= 2
# kube-apiserver has one budget for each parameter. Here, large ones must not hide the others.
tripod = SERVERS[1]
install(tripod, "crowded", {**LIMITED, "failurePolicy": "Ignore", "matchConstraints": {"resourceRules": [RULE]}},
        {"validationActions": ["Deny"], "paramRef": {"selector": {}, "parameterNotFoundAction": "Allow"}})
for number in range(3):
    tripod.create(named("v1", "ConfigMap", f"a{number}", data={"max": "9", "padding": "x" * 1_000_000}), "crowded")
wait_for("the budget", lambda: "exceed its cost budget" in (requests("crowded", tripod)["big"]["message"] or ""))
# As parameters are added, the budget runs out at some point while the last one is evaluated.
costly = "".join(f"{list(range(20))}.all({name}, " for name in "abcd") + "true)))) && object.spec.replicas <= int(params.data.max)"
install(tripod, "costly", {"paramKind": LIMITED["paramKind"], "validations": [{"expression": costly}], "failurePolicy": "Ignore",
                           "matchConstraints": {"resourceRules": [RULE]}},
        {"validationActions": ["Deny"], "paramRef": {"selector": {"matchLabels": {"limit": "yes"}}, "parameterNotFoundAction": "Allow"}})
create_big = lambda: outcome(tripod, "POST", "/apis/apps/v1/namespaces/costly/deployments", deployment("big", 5))
wait_for("the policy", lambda: create_big()["status"] == 422)
for number in range(40):
    tripod.create(named("v1", "ConfigMap", f"a{number}", {"limit": "yes"}, data={"max": "9"}), "costly")
    denial = create_big()
    assert denial["status"] == 422, f"admitted with {number + 1} more parameters"
    if "cost budget" in denial["message"]:
        break
assert "cost budget" in denial["message"], denial
report = Report("policy")
report.run(probes)
report.finish()
