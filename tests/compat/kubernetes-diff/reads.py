#!/usr/bin/env python3
"""Compares every way to read and watch: paths, pairs of options, formats and transports. Run by probes.sh."""

import collections
import functools
import gzip
import io
import itertools
import json
import os
import random
import urllib.parse

import yaml

from probes import SERVERS, Report

NAMESPACE = "reads"
# The root, kind and plural of a built-in and of a custom resource. No controller touches either.
KINDS = [("/api/v1", "Secret", "secrets"), ("/apis/reads.example/v1", "Dial", "dials")]
# OLD is the revision after the second of five objects, and TOKEN continues after that object.
OPTIONS = {
    "limit": ["2", "-1", "x"],
    "continue": ["TOKEN", "x"],
    "resourceVersion": ["0", "OLD", "x", "-1"],
    "resourceVersionMatch": ["Exact", "NotOlderThan", "x"],
    "labelSelector": ["odd=true", "odd in ("],
    "fieldSelector": ["metadata.name=o1", "metadata.name!=o1", "spec.x=1"],
    "watch": ["true", "false"],
    "sendInitialEvents": ["true", "false"],
    "allowWatchBookmarks": ["true"],
    "includeObject": ["None"],
    "pretty": ["true"],
}
ACCEPTS = [
    "", "*/*", "application/*", "application/json", "application/json;stream=watch", "application/yaml", "text/html",
    "application/vnd.kubernetes.protobuf", "application/cbor", "text/html, application/yaml",
    "application/json;q=0.5, application/yaml", "application/yaml;q=0.5, application/json", "application/json;pretty=1",
    "application/json;as=Unknown;g=meta.k8s.io;v=v1", "application/json;as=Unknown;g=meta.k8s.io;v=v1, application/json",
    "application/json;as=Table", "application/json;as=Table;g=meta.k8s.io;v=v9",
    *(f"application/{syntax};as={kind};g=meta.k8s.io;v={version}" for syntax in ["json", "yaml", "vnd.kubernetes.protobuf"]
      for version in ["v1", "v1beta1"] for kind in ["Table", "PartialObjectMetadata", "PartialObjectMetadataList"]),
]
# Strings that YAML must quote.
TEXTS = {f"t{index}": text for index, text in enumerate(["no", "0644", "1e3", "~", "1:30", "2026-01-01", "", " a: b\n# c ", "\u00e9\t"])}
# The number of requests with two options, of about 4,000.
SAMPLE = int(os.environ.get("SAMPLE", 300))
# A watch with options that are valid ends after this time.
TIMEOUT = {"timeoutSeconds": "2"}


def prepare(server):
    server.create({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}})
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": {"type": "object"}}}
    server.create({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": "dials.reads.example"},
        "spec": {"group": "reads.example", "scope": "Namespaced", "names": {"kind": "Dial", "plural": "dials"}, "versions": [version]},
    })
    server.words = {}
    for root, kind, plural in KINDS:
        metadata = ({"name": f"o{number}", "labels": {"odd": str(number % 2 == 1).lower()}, "annotations": TEXTS} for number in range(5))
        created = [server.create({"apiVersion": root.split("/", 2)[2], "kind": kind, "metadata": it}, NAMESPACE) for it in metadata]
        page = server.call("GET", f"{root}/namespaces/{NAMESPACE}/{plural}", limit=2)[1]
        server.words[plural] = {"OLD": created[1]["metadata"]["resourceVersion"], "TOKEN": page["metadata"]["continue"]}


def summary(obj):
    """Returns what two servers must agree on. Error texts, revisions and ages are not compared."""
    if obj.get("kind") == "Status":
        return {"code": obj["code"], "reason": obj.get("reason")}
    if "object" in obj and "type" in obj:
        return {"event": obj["type"], **summary(obj["object"])}
    meta = obj.get("metadata", {})
    found = {"type": [obj.get("apiVersion"), obj.get("kind")], "name": meta.get("name"), "annotations": meta.get("annotations"),
             "continues": bool(meta.get("continue")), "remaining": meta.get("remainingItemCount")}
    if "items" in obj:
        found["items"] = [item["metadata"]["name"] for item in obj["items"] or []]
    if "rows" in obj:
        found["columns"] = [column["name"] for column in obj["columnDefinitions"] or []]
        found["rows"] = [[row["cells"][:1], row.get("object") and summary(row["object"])] for row in obj["rows"] or []]
    return found


def fields(message):
    """Returns the values of a protobuf message's length-delimited fields, by number."""
    stream, found = io.BytesIO(message), collections.defaultdict(list)

    def varint():
        byte = stream.read(1)[0]
        return byte if byte < 128 else byte - 128 + (varint() << 7)

    while stream.tell() < len(message):
        key, value = varint(), varint()
        if key & 7 == 2:
            found[key >> 3].append(stream.read(value))
    return found


def protobuf_summary(body):
    """Returns the type of an object or list, and the names in it."""
    envelope = fields(body.removeprefix(b"k8s\0"))
    version, kind = (fields(envelope[1][0])[number][0].decode() for number in [1, 2])
    objects = fields(envelope[2][0])[1 if version.endswith("v1beta1") else 2] if kind.endswith("List") else envelope[2]
    return {"type": [version, kind], "names": [b"".join(fields(fields(it)[1][0])[1]).decode() for it in objects]}


def decode(media_type, body):
    if "protobuf" in media_type:
        if body.startswith(b"k8s"):
            return [protobuf_summary(body)]
        stream, events = io.BytesIO(body), []
        while length := stream.read(4):
            event = fields(stream.read(int.from_bytes(length, "big")))
            events.append({"event": event[1][0].decode(), **protobuf_summary(fields(event[2][0])[1][0])})
        return events
    if "yaml" in media_type:
        return [summary(yaml.safe_load(body))]
    decoder, text, found = json.JSONDecoder(), body.decode(), []
    while text := text.lstrip():
        obj, end = decoder.raw_decode(text)
        found.append(summary(obj))
        text = text[end:]
    return found


def url(server, path, plural, options):
    options = {name: server.words[plural].get(value, value) for name, value in options.items()}
    return f"{path}?{urllib.parse.urlencode({**TIMEOUT, **options})}"


def get(path, plural, options, headers, server):
    status, headers, body = server.fetch(url(server, path, plural, options), headers)
    if status >= 400:
        return {"status": status}
    media_type = headers["Content-Type"].split(";")[0]
    body = gzip.decompress(body) if headers["Content-Encoding"] == "gzip" else body
    is_indented = "json" in media_type and body.startswith(b"{\n")
    return {"status": status, "response": {"media": media_type, "indented": is_indented, "body": decode(media_type, body)}}


def over_websocket(path, plural, options, accept, server):
    status, _, messages = server.websocket(url(server, path, plural, options), {"Accept": accept})
    return {"status": status, "messages": [summary(json.loads(it)) if isinstance(it, str) else "binary" for it in messages]}


def probes(seed):
    found, pairs = {}, {}
    single = [{}] + [{name: value} for name, values in OPTIONS.items() for value in values]
    double = [{**a, **b} for a, b in itertools.combinations(single[1:], 2) if a.keys() != b.keys()]
    for root, _, plural in KINDS:
        collection, legacy = (f"{root}/{prefix}namespaces/{NAMESPACE}/{plural}" for prefix in ["", "watch/"])

        def add(probes, path, options, headers={}):
            name = f"GET {path}?{urllib.parse.urlencode(options)} {' '.join(headers.values())}"
            probes[name] = functools.partial(get, path, plural, options, headers)

        # The options of a watch are combined with `watch` too.
        for path, fixed in [(collection, {}), (collection, {"watch": "true"}), (f"{collection}/o1", {}), (legacy, {}), (f"{legacy}/o1", {})]:
            for options in single:
                add(found, path, {**fixed, **options})
            for options in double:
                add(pairs, path, {**fixed, **options})
        for path, options in [(collection, {}), (f"{collection}/o1", {}), (collection, {"watch": "true"})]:
            for accept in ACCEPTS:
                add(found, path, options, {"Accept": accept})
            for include in ["None", "Metadata", "Object", "x"]:
                add(found, path, {**options, "includeObject": include}, {"Accept": "application/json;as=Table;g=meta.k8s.io;v=v1"})
            for headers in [{"User-Agent": "curl/8"}, {"Accept-Encoding": "gzip"}]:
                add(found, path, options, headers)
        for path in [f"{collection}/", f"{collection}/missing", f"{legacy}/missing", f"{root}/{plural}", f"{root}/watch/{plural}", f"{root}/watch"]:
            add(found, path, {"labelSelector": "odd"})
        for (path, fixed), options, accept in itertools.product(
            [(collection, {"watch": "true"}), (legacy, {}), (f"{legacy}/o1", {}), (collection, {})],
            [{}, {"resourceVersion": "OLD"}, {"labelSelector": "odd in ("}],
            ["*/*", "application/vnd.kubernetes.protobuf", "application/json;as=Table;g=meta.k8s.io;v=v1"],
        ):
            name = f"WEBSOCKET {path}?{urllib.parse.urlencode({**fixed, **options})} {accept}"
            found[name] = functools.partial(over_websocket, path, plural, {**fixed, **options}, accept)
    return found | dict(random.Random(seed).sample(sorted(pairs.items()), min(SAMPLE, len(pairs))))


for each in SERVERS:
    prepare(each)
report = Report("read")
report.run(probes(os.environ.get("TRIPOD_TEST_SEED", "1")))
report.finish()
