"""Small changes to an object, each as one operation of a JSON patch."""

import copy
import re

# Changing these makes another request, not another object.
FIXED = {("apiVersion",), ("kind",), ("status",)} | {("metadata", name) for name in (
    "name", "namespace", "uid", "resourceVersion", "creationTimestamp", "generation", "managedFields")}
ENUM_PAIRS = [
    "Always Never", "OnFailure Never", "IfNotPresent Always", "TCP UDP", "HTTP HTTPS", "ClusterIP NodePort", "LoadBalancer ClusterIP",
    "Cluster Local", "Retain Delete", "Parallel OrderedReady", "Indexed NonIndexed", "Filesystem Block", "In NotIn",
    "ReadWriteOnce ReadWriteMany", "Immediate WaitForFirstConsumer", "Role ClusterRole", "NoSchedule NoExecute", "Prefix Exact",
]


def fields(value, path=()):
    """Yields every path into a value, with the value at that path."""
    inner = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    for key, one in inner:
        if path + (key,) not in FIXED:
            if path + (key,) != ("metadata",):
                yield path + (key,), one
            yield from fields(one, path + (key,))


def other(value):
    """Another value that is likely to be valid too."""
    if isinstance(value, bool):
        return not value
    if isinstance(value, (int, float)):
        return value + 1
    for pair in map(str.split, ENUM_PAIRS):
        if value in pair:
            return pair[value == pair[0]]
    counted = re.sub(r"\d+", lambda number: str(int(number[0]) + 1), value, count=1)
    return counted if counted != value else value + "x"


def bad(value):
    """Values of the same type that are likely to be invalid."""
    if isinstance(value, bool):
        return [not value]
    if isinstance(value, (int, float)):
        return [-1, 0, 2_000_000]
    if isinstance(value, str):
        return ["", "Not valid!", "../up", "x" * 300] + ["-" + value] * value[:1].isdigit()
    if isinstance(value, list):
        return [[], value + value[:1]]
    return [{}]


def is_leaf(value):
    return isinstance(value, (str, int, float))


def changed(one, path, value):
    """A copy with the value at that path; None removes the field."""
    holder = one = copy.deepcopy(one)
    for key in path[:-1]:
        holder = holder[key]
    if value is None:
        del holder[path[-1]]
    else:
        holder[path[-1]] = value
    return one


def operation(path, value):
    pointer = "".join("/" + str(key).replace("~", "~0").replace("/", "~1") for key in path)
    return {"op": "remove", "path": pointer} if value is None else {"op": "replace", "path": pointer, "value": value}


def variant(one, random):
    """Returns a copy with a few fields removed or changed, as another field manager might apply it."""
    for _ in range(random.randint(1, 3)):
        if found := list(fields(one)):
            path, value = random.choice(found)
            one = changed(one, path, other(value) if is_leaf(value) and random.random() < 0.6 else None)
    return one
