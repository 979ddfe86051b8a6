"""Normalizes two responses and classifies their differences."""

import json
import re

VERDICTS = {
    "lax": "A rejects, B accepts",
    "strict": "A accepts, B rejects",
    "unserved": "B does not know the kind",
    "conflict": "only one of them returns 409",
    "object": "both accept, the objects differ",
    "managed": "managedFields differ",
    "code": "another status code",
    "causes": "both reject, and blame other fields",
}
MANAGERS = ("one", "two", "editor")
# Values that a server generates or reads from its clock.
GENERATED = [
    (r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "UID"),
    (r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ", "TIME"),
    (r"kube-api-access-\w{5}", "kube-api-access"),
    (r"10\.9[6-8]\.\d+\.\d+(?![\d/])", "ADDRESS"),
    (r'(?<=[nN]odePort": )3\d{4}', "30000"),
]
# Written by controllers, which only B has.
CONTROLLER_ANNOTATIONS = ("deployment.kubernetes.io/revision", "autoscaling.alpha.kubernetes.io/conditions")
ABSENT = "(absent)"


def normalize(body, with_status):
    """Returns the object and its managed fields. Status is compared only where no controller can have written it."""
    text = json.dumps(body)
    for pattern, word in GENERATED:
        text = re.sub(pattern, word, text)
    one = json.loads(text)
    meta = one["metadata"]
    meta.pop("resourceVersion", None)
    if not with_status:
        one.pop("status", None)
    meta["annotations"] = {key: value for key, value in meta.get("annotations", {}).items() if key not in CONTROLLER_ANNOTATIONS}
    entries = [entry for entry in meta.pop("managedFields", []) if entry.get("manager") in MANAGERS]
    return one, {f"{entry['manager']}/{entry['operation']}": entry.get("fieldsV1") for entry in entries}


def differences(a, b, path=""):
    if isinstance(a, dict) and isinstance(b, dict):
        for key in sorted({*a, *b}):
            yield from differences(a.get(key, ABSENT), b.get(key, ABSENT), f"{path}.{key}")
    elif isinstance(a, list) and isinstance(b, list) and len(a) == len(b):
        for index, pair in enumerate(zip(a, b)):
            yield from differences(*pair, f"{path}[{index}]")
    elif a != b:
        yield path[1:], f"A {json.dumps(a):.150}, B {json.dumps(b):.150}"


def blamed(status):
    return {cause.get("field", "") for cause in (status.get("details") or {}).get("causes", [])}


def judge(response_a, response_b, with_status=False):
    """The differences, each as verdict, field and detail; the worst first."""
    (code_a, a), (code_b, b) = response_a, response_b
    accepts_a, accepts_b = 200 <= code_a < 300, 200 <= code_b < 300
    both = f"A {code_a} {a.get('message', ''):.250} | B {code_b} {b.get('message', ''):.250}"
    if code_a != code_b and 409 in (code_a, code_b):
        return [("conflict", f"{code_a} is {code_b}", both)]
    if accepts_a != accepts_b:
        return [("lax" if accepts_b else "strict", min(blamed(a if accepts_b else b), default=""), both)]
    if code_a != code_b:
        return [("code", f"{code_a} is {code_b}", both)]
    if not accepts_a:
        return [("causes", field, both) for field in sorted(blamed(a) ^ blamed(b))[:1]]
    parts = zip(("object", "managed"), *(normalize(body, with_status or code_a == 201) for body in (a, b)))
    return [(verdict, *difference) for verdict, *pair in parts for difference in differences(*pair)]


def group(kind, field):
    """One name for the same field in every list item, and in the pod of every workload."""
    if field.endswith(".."):
        return f"the mark '.' of a manager by {'Apply' if '/Apply' in field else 'Update'}"
    field = re.sub(r"\[[^]]*\]|k:\{[^}]*\}", "[]", re.sub(r"^\w+/(Apply|Update)\.|f:", "", field))
    inner = re.sub(r"^(spec\.jobTemplate\.)?(spec\.)?template\.(?=spec\.)", "", field)
    return f"{kind if inner == field else 'Pod'} {inner.replace('initContainers', 'containers')}"
