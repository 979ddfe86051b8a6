#!/usr/bin/env python3
"""Sends the same requests to kube-apiserver (A) and Tripod (B), and compares the responses. See README.md."""

import argparse
import collections
import json
import os
import pathlib
import random
import re
import sys
import time
import urllib.parse
import uuid

import yaml

import compare
import mutate
from server import Server

DRY = {"dryRun": "All"}
MODES = ("create", "apply", "drop", "bad", "update", "status", "upgrade", "managers")
# Seeds that both servers must reject. All other seeds must be valid.
INVALID_PREFIX = "invalid-"
ESTABLISH_TIMEOUT_S = 60
EXCEPTIONS = [re.compile(line) for line in pathlib.Path(__file__).with_name("exceptions.txt").read_text().splitlines()
              if line and not line.startswith("#")]


class Loader(getattr(yaml, "CSafeLoader", yaml.SafeLoader)):
    """Dates and a lone `=` stay strings, as they do for kubectl."""


for tag in ("timestamp", "value"):
    Loader.add_constructor(f"tag:yaml.org,2002:{tag}", Loader.construct_yaml_str)


def read_objects(root):
    """Yields each named object in a file or directory, with its file."""
    for file in sorted(root.rglob("*.y*ml")) if root.is_dir() else [root]:
        try:
            documents = [obj for obj in yaml.load_all(file.read_bytes(), Loader) if isinstance(obj, dict)]
        except yaml.YAMLError:
            print(f"skipped, not YAML: {file}", file=sys.stderr)
            continue
        for obj in (item for document in documents for item in document.get("items") or [document]):
            if "apiVersion" in obj and "kind" in obj and isinstance((obj.get("metadata") or {}).get("name"), str):
                yield file, obj


def load_manifests(roots):
    """Returns the distinct objects in these files and directories, CustomResourceDefinitions first."""
    found = {}
    for file, obj in (pair for root in roots for pair in read_objects(root)):
        obj["metadata"].pop("namespace", None)
        found.setdefault(json.dumps(obj), file)
    objects = [(file, json.loads(text)) for text, file in found.items()]
    return sorted(objects, key=lambda pair: pair[1]["kind"] != "CustomResourceDefinition")


def is_excepted(verdict, group, detail):
    """Returns whether exceptions.txt explains a difference."""
    return any(pattern.match(f"{verdict} {group}: {detail}") for pattern in EXCEPTIONS)


def in_namespace(obj, namespace):
    """Replaces the value NAMESPACE, which a seed uses to refer to its own namespace."""
    return json.loads(json.dumps(obj).replace('"NAMESPACE"', json.dumps(namespace)))


class Run:
    def __init__(self, options):
        self.options, self.servers = options, (Server(options.a), Server(options.b))
        self.counts = collections.defaultdict(collections.Counter)
        self.groups = collections.defaultdict(list)
        self.shared = self.create_namespace()

    def both(self, *request, **query):
        return [server.call(*request, **query) for server in self.servers]

    def create_namespace(self):
        name = f"diff-n{uuid.uuid4().hex[:8]}"
        for code, body in self.both("POST", "/api/v1/namespaces", {"metadata": {"name": name}}):
            if code != 201:
                print(f"failed to create a namespace: {code} {body}", file=sys.stderr)
                sys.exit(2)
        self.both("POST", f"/api/v1/namespaces/{name}/serviceaccounts", {"metadata": {"name": "default"}})
        return name

    def record(self, mode, what, differences, **context):
        """Counts a case under its worst verdict, and returns the verdict."""
        found = {(verdict, compare.group(self.kind, field)): detail for verdict, field, detail in differences}
        if mode in ("create", "apply"):
            self.inherited |= found.keys()
        else:
            # A mutant is not blamed for a difference that its original showed.
            found = {key: detail for key, detail in found.items() if key not in self.inherited}
        worst = "excepted" if found else "equal"
        found = {key: detail for key, detail in found.items() if not is_excepted(*key, detail)}
        worst = next((verdict for verdict, _ in found), worst)
        self.counts[mode][worst] += 1
        case = f"{self.title}: {mode} {what:.200}"
        for key, detail in found.items():
            self.groups[key].append(f"{case}\n        {detail}")
        if found and self.options.log:
            entry = {"case": case, "mode": mode, "differences": [[*key, detail] for key, detail in found.items()], **context}
            print(json.dumps(entry), file=self.options.log, flush=True)
        return worst

    def case(self, mode, what, *request, **query):
        """Sends one request to both servers."""
        if mode not in self.options.modes:
            return None
        query = {"fieldManager": "one", "fieldValidation": "Strict", **query}
        responses = self.both(*request, **query)
        if responses[0][0] == 0:
            return print(f"skipped, no response from A: {self.title}: {mode} {what}", file=sys.stderr)
        self.counts[mode]["A rejects"] += responses[0][0] >= 400
        differences = compare.judge(*responses, with_status=mode == "status")
        return self.record(mode, what, differences, request=request, query=query, responses=responses)

    def check(self, file, seed):
        """Runs all modes on one object."""
        self.kind, name = seed["kind"], seed["metadata"]["name"]
        self.title, self.inherited = f"{file.name} {self.kind}/{name}", set()
        status = seed.pop("status", None) if self.options.seed is not None else None
        obj = in_namespace(seed, self.shared)
        path, path_b = (server.collection(obj, self.shared) for server in self.servers)
        if not path:
            return print(f"skipped, A does not serve {obj['apiVersion']}: {self.title}", file=sys.stderr)
        if not path_b:
            return self.record("create", "", [("unserved", "", obj["apiVersion"])])
        self.case("create", "", "POST", path, obj, **DRY)
        self.case("apply", "", "apply", f"{path}/{urllib.parse.quote(name, safe='')}", obj, **DRY)
        self.random = random.Random(f"{self.options.seed} {self.title}")
        if self.kind == "CustomResourceDefinition":
            if self.options.seed is not None:
                self.create_mutants(path, obj)
            return self.establish(path, obj)
        if self.options.seed is None:
            return None
        (code_a, body_a), (code_b, _) = self.both("POST", path, obj, **DRY)
        if (code_a == 201) == name.startswith(INVALID_PREFIX):
            print(f"the seed is misnamed or invalid: {self.title}: {code_a} {body_a.get('message', '')}", file=sys.stderr)
        if code_a != 201 or code_b != 201:
            return None
        self.create_mutants(path, obj)
        self.with_stored("update", seed, self.update)
        if status:
            self.with_stored("status", seed, lambda path, *_: self.update_status(path, status))
        self.with_stored("upgrade", seed, self.upgrade)
        for _ in range(self.options.sequences):
            self.with_stored("managers", seed, self.share)
        return None

    def establish(self, path, definition):
        """Creates a CustomResourceDefinition, and waits until discovery lists its kind."""
        spec, deadline = definition["spec"], time.monotonic() + ESTABLISH_TIMEOUT_S
        for server, (code, _) in zip(self.servers, self.both("POST", path, definition)):
            for version in (version for version in spec["versions"] if code == 201 and version["served"]):
                obj = {"apiVersion": f"{spec['group']}/{version['name']}", "kind": spec["names"]["kind"]}
                while not server.collection(obj, self.shared) and time.monotonic() < deadline:
                    time.sleep(0.05)

    def sample(self, changes):
        return self.random.sample(changes, min(len(changes), self.options.each))

    def create_mutants(self, path, obj):
        """Creates the object with one field dropped or set to a bad value."""
        changes = [(field, new) for field, old in mutate.fields(obj) for new in [None, *mutate.bad(old)]]
        changes += [(("metadata", "name"), name) for name in ("Upper", "with.dot", "x" * 60, "x" * 64, "x" * 254)]
        for field, new in self.sample(changes):
            what = json.dumps(mutate.operation(field, new))
            self.case("drop" if new is None else "bad", what, "POST", path, mutate.changed(obj, field, new), **DRY)

    def with_stored(self, mode, seed, then):
        """Calls `then` while the object is stored on both servers, in a namespace of its own."""
        if mode not in self.options.modes:
            return
        namespace = self.create_namespace()
        obj = in_namespace(seed, namespace)
        path = self.servers[0].collection(obj, namespace)
        # The names of these kinds are derived from their content.
        if namespace not in path and self.kind not in ("APIService", "IPAddress"):
            obj = mutate.changed(obj, ("metadata", "name"), namespace)
        path += "/" + obj["metadata"]["name"]
        responses = self.both("apply", path, obj, fieldManager="one")
        if all(code == 201 for code, _ in responses):
            then(path, obj, [body for _, body in responses])
        self.both("DELETE", path)
        self.both("DELETE", f"/api/v1/namespaces/{namespace}")

    def update(self, path, _, bodies):
        """Changes or drops each field of the stored object, including defaults, to show what is immutable."""
        a, b = (dict(mutate.fields(body)) for body in bodies)
        changes = [(field, None) for field in a if field in b]
        changes += [(field, mutate.other(old)) for field, old in a.items() if mutate.is_leaf(old) and b.get(field) == old]
        for change in self.sample(sorted(changes, key=str)):
            patch = mutate.operation(*change)
            self.case("update", json.dumps(patch), "json", path, [patch], fieldManager="editor", **DRY)

    def update_status(self, path, status):
        """Writes mutants of the seed's status, before and after the status itself is stored."""
        def write(what, value, **query):
            patch = [{"op": "add", "path": "/status", "value": value}]
            self.case("status", what, "json", f"{path}/status", patch, fieldManager="editor", **query)

        changes = [(field, new) for field, old in mutate.fields(status) for new in [None, *mutate.bad(old)]]
        for phase in ("initial", "stored"):
            if phase == "stored":
                write("as it is", status)
            for change in self.sample(changes):
                write(f"{phase} {json.dumps(mutate.operation(*change))}", mutate.changed(status, *change), **DRY)

    def upgrade(self, path, obj, _):
        """Applies the object again with one part removed or one list reversed, as a Helm 4 upgrade does."""
        parts = list(mutate.fields(obj))
        changes = [(field, None) for field, _ in parts]
        changes += [(field, old[::-1]) for field, old in parts if isinstance(old, list) and len(old) > 1]
        for change in self.sample(changes):
            self.case("upgrade", json.dumps(mutate.operation(*change)), "apply", path, mutate.changed(obj, *change), **DRY)

    def share(self, path, obj, _):
        """Two managers apply their own variants and a third patches, until the stored objects diverge."""
        steps = []
        for _ in range(8):
            manager = self.random.choice(["one", "one", "two", "two", "editor"])
            verb = self.random.choice(["merge", "strategic"]) if manager == "editor" else "apply"
            force = {"force": "true"} if verb == "apply" and self.random.random() < 0.5 else {}
            steps.append(f"{manager}:{verb}{'!' * bool(force)}")
            verdict = self.case("managers", " ".join(steps), verb, path, mutate.variant(obj, self.random), fieldManager=manager, **force)
            if verdict not in ("equal", "managed", "code", "causes"):
                return

    def report(self):
        for verdict, meaning in compare.VERDICTS.items():
            groups = sorted((group, cases) for (its, group), cases in self.groups.items() if its == verdict)
            print(f"== {verdict} ({meaning}): {len(groups)} fields")
            for group, cases in [] if self.options.quiet else groups:
                print(f"{len(cases):5} {group}\n        {cases[0]}")
        total = sum(self.counts.values(), collections.Counter())
        columns = ["A rejects", "equal", "excepted", *compare.VERDICTS]
        print(" " * 9, *(f"{column:>9}" for column in columns))
        for mode, counts in [*sorted(self.counts.items()), ("all", total)]:
            print(f"{mode:9}", *(f"{counts[column]:9}" for column in columns))
        differ = sum(total[verdict] for verdict in compare.VERDICTS)
        print(f"{total['equal']} equal, {differ} differ")
        return 1 if differ else 0 if total["equal"] else 2


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("paths", nargs="+", type=pathlib.Path, help="YAML files and directories")
    for side in "AB":
        parser.add_argument(f"--{side.lower()}", default=os.environ.get(side), required=side not in os.environ, help=f"kubeconfig (${side})")
    parser.add_argument("--seed", type=int, help="also mutate every object that both servers accept")
    parser.add_argument("--each", type=int, default=40, help="maximum number of mutants per object and mode")
    parser.add_argument("--sequences", type=int, default=2, help="number of multi-manager sequences per object")
    parser.add_argument("--modes", type=lambda text: text.split(","), default=MODES, help=f"subset of {','.join(MODES)}")
    parser.add_argument("--only", default="", help="regular expression for Kind/name")
    parser.add_argument("--log", type=argparse.FileType("w"), help="write each difference with request and responses, as JSON lines")
    parser.add_argument("--quiet", action="store_true", help="print only the totals")
    options = parser.parse_args()
    objects = load_manifests(options.paths)
    run = Run(options)
    for file, obj in objects:
        if re.search(options.only, f"{obj['kind']}/{obj['metadata']['name']}"):
            run.check(file, obj)
    return run.report()


if __name__ == "__main__":
    sys.exit(main())
