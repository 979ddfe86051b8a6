#!/usr/bin/env python3
"""Compares the OpenAPI documents: the shape of every type and field, and every operation. Run by probes.sh.

Tripod implements a later version, so its documents may have more.
"""

from probes import SERVERS, Report

KEYWORDS = ["type", "format", "x-kubernetes-patch-strategy", "x-kubernetes-patch-merge-key", "x-kubernetes-list-map-keys"]


def target(schema):
    return (schema.get("allOf") or [schema])[0].get("$ref", "").rsplit("/", 1)[-1]


def shape(schema):
    found = {keyword: schema[keyword] for keyword in KEYWORDS if keyword in schema}
    found |= {keyword: shape(schema[keyword]) for keyword in ["items", "additionalProperties"] if isinstance(schema.get(keyword), dict)}
    return found | {"target": target(schema), "oneOf": [it["type"] for it in schema.get("oneOf", [])]}


def facts(document):
    """Returns what a client generator or a validating client would read, by name."""
    found = {}
    for name, schema in (document.get("definitions") or document["components"]["schemas"]).items():
        kinds = schema.get("x-kubernetes-group-version-kind", [])
        found[f"type {name}"] = shape(schema) | {"kind": kinds if len(kinds) == 1 and "meta.v1" not in name else None}
        for field, child in schema.get("properties", {}).items():
            found[f"field {name}.{field}"] = shape(child) | {"required": field in schema.get("required", [])}
    for path, item in document["paths"].items():
        for method, operation in item.items():
            if method == "parameters":
                continue
            name, response = f"{method} {path}", operation["responses"].get("200", {})
            response = next(iter(response.get("content", {}).values()), response).get("schema", {})
            keys = ["operationId", "tags", "x-kubernetes-action", "x-kubernetes-group-version-kind"]
            found[f"operation {name}"] = {key: operation.get(key) for key in keys} | {"response": shape(response)}
            for parameter in item.get("parameters", []) + operation.get("parameters", []):
                parameter = document["parameters"][target(parameter)] if "$ref" in parameter else parameter
                found[f"parameter {parameter['name']} of {name}"] = shape(parameter.get("schema", parameter))
    return found


report = Report("openapi")
indexes = [server.call("GET", "/openapi/v3")[1]["paths"] for server in SERVERS]
report.compare("v3 index", *({path: path in index for path in indexes[0]} for index in indexes))
for path in ["v2", *(f"v3/{root}" for root in indexes[0] if root in indexes[1])]:
    a, b = (facts(server.call("GET", f"/openapi/{path}")[1]) for server in SERVERS)
    for name, fact in a.items():
        # A missing type or operation is reported once.
        kind, _, rest = name.partition(" ")
        owner = {"field": f"type {rest.rpartition('.')[0]}", "parameter": f"operation {rest.partition(' of ')[2]}"}.get(kind)
        if owner is None or owner in b:
            report.compare(f"{path[:2]} {name}", {"it": fact}, {"it": b.get(name)})
report.finish()
