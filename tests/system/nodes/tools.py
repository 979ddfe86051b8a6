"""Helpers shared by the node checks."""

import json

from lab import wait_for

CHECKS = []


def check(function):
    """Registers a check. Its docstring is printed with the result."""
    CHECKS.append(function)
    return function


def assert_equal(actual, expected):
    """Asserts that two values are equal."""
    if actual != expected:
        raise AssertionError(f"expected {expected!r}, got {actual!r}")


def assert_contains(text, *parts):
    """Asserts that `text` contains every part."""
    for part in parts:
        if part not in text:
            raise AssertionError(f"{part!r} is not in {text!r}")


def pods(lab, selector="app=web"):
    return json.loads(lab.kubectl("get", "pods", "-l", selector, "-o", "json"))["items"]


def exec_in(lab, pod, *command, container=None):
    """Runs a command in a container and returns its stdout."""
    return lab.kubectl("exec", pod, *(["-c", container] if container else []), "--", *command)


def http_get(machine, url):
    return machine.run("wget", "-T", "5", "-t", "1", "-qO-", url, timeout=10).stdout


def wait_for_events(lab, resource, *parts):
    """Waits until the Events of an object contain every part."""
    wait_for(lambda: all(part in lab.kubectl("events", "--for", resource) for part in parts), f"{parts} in the events of {resource}", 10)
