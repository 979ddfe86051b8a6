"""Cluster access for the checks: kubectl, or raw HTTP where the exact response matters."""
import base64
import functools
import http.client
import json
import os
import pathlib
import ssl
import subprocess
import sys
import urllib.parse

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[3] / "support"))
import harness  # noqa: E402

# Timeout for commands and for the cluster to converge.
TIMEOUT_SECONDS = 60
IMAGE = "registry.k8s.io/pause:3.10"


class Kube:
    """Runs kubectl in one namespace."""

    def __init__(self, kubectl, kubeconfig, namespace, home, cache):
        self.namespace = namespace
        self.home = home
        self._command = [kubectl, f"--namespace={namespace}", f"--cache-dir={cache}"]
        self._environment = {**os.environ, "KUBECONFIG": str(kubeconfig), "HOME": str(home), "KUBERC": "off"}
        # kubectl is short-lived and would spend a quarter of its run time on garbage collection.
        self._environment.update(GOGC="off", GOMEMLIMIT="256MiB", GOMAXPROCS="1")

    def run(self, *arguments, stdin=None, timeout=TIMEOUT_SECONDS, **environment):
        """Runs kubectl without checking the exit code. Objects passed as stdin are encoded as JSON."""
        if stdin is not None and not isinstance(stdin, str):
            stdin = json.dumps(stdin)
        return subprocess.run(
            [*self._command, *arguments], input=stdin or "", timeout=timeout, text=True, capture_output=True,
            env={**self._environment, **environment}, check=False,
        )

    def __call__(self, *arguments, **options):
        """Runs kubectl, asserts that it succeeds and returns stdout."""
        result = self.run(*arguments, **options)
        if result.returncode:
            raise AssertionError(f"kubectl {' '.join(arguments)}: exit {result.returncode}: {result.stderr.strip()}")
        return result.stdout.strip()

    def expect_error(self, *arguments, code=1, **options):
        """Runs kubectl, asserts that it exits with `code` and returns stderr."""
        result = self.run(*arguments, **options)
        if result.returncode != code:
            raise AssertionError(f"kubectl {' '.join(arguments)}: exit {result.returncode}, not {code}: {result.stdout}")
        return result.stderr.strip()

    def json(self, *arguments, **options):
        return json.loads(self(*arguments, "-o", "json", **options))

    def create(self, *objects):
        for obj in objects:
            self("create", "-f", "-", stdin=obj)

    def field(self, resource, path):
        """Returns the field selected by a kubectl JSONPath expression."""
        return self("get", resource, "-o", "jsonpath={%s}" % path)

    def wait_until(self, description, condition, timeout=TIMEOUT_SECONDS):
        """Polls `condition` until it returns a truthy value, and returns that value."""
        return harness.wait(condition, f"for {description}", seconds=timeout, pause=0.5, late_try=True)

    @functools.cached_property
    def _endpoint(self):
        config = self.json("config", "view", "--raw", "--minify")
        cluster, user = config["clusters"][0]["cluster"], config["users"][0]["user"]

        def path(section, name):
            if name in section:
                return section[name]
            file = pathlib.Path(self.home, name)
            file.write_bytes(base64.b64decode(section[f"{name}-data"]))
            return file

        context = ssl.create_default_context(cafile=path(cluster, "certificate-authority"))
        context.load_cert_chain(path(user, "client-certificate"), path(user, "client-key"))
        return urllib.parse.urlsplit(cluster["server"]), context

    def _connection(self):
        server, context = self._endpoint
        return http.client.HTTPSConnection(server.hostname, server.port or 443, context=context, timeout=TIMEOUT_SECONDS)

    def http(self, method, path, body=None, content_type="application/json", **headers):
        """Sends a request and returns the status and body. `$` in the path expands to the check's namespace.

        The headers are kept in `response_headers`.
        """
        connection = self._connection()
        if body is not None and not isinstance(body, (str, bytes)):
            body = json.dumps(body)
        headers = {"Content-Type": content_type, **{name.replace("_", "-"): value for name, value in headers.items()}}
        try:
            connection.request(method, path.replace("$", f"namespaces/{self.namespace}"), body, headers)
            response = connection.getresponse()
            text = response.read().decode(errors="replace")
        finally:
            connection.close()
        self.response_headers = response.headers
        is_json = response.getheader("Content-Type", "").startswith("application/json")
        return response.status, json.loads(text) if is_json and text else text

    def watch(self, path, query):
        """Yields watch events until the server closes the stream."""
        connection = self._connection()
        try:
            connection.request("GET", path.replace("$", f"namespaces/{self.namespace}") + "?watch=true&" + query)
            response = connection.getresponse()
            assert response.status == 200, response.read()
            while line := response.readline():
                yield json.loads(line)
        finally:
            connection.close()


def label_selector(name):
    return {"matchLabels": {"app": name}}


def template(name, **spec):
    containers = [{"name": "main", "image": IMAGE}]
    return {"metadata": {"labels": {"app": name}}, "spec": {"containers": containers, **spec}}


def pod(name, labels=None, **spec):
    containers = [{"name": "main", "image": IMAGE}]
    return {
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": labels or {"app": name}},
        "spec": {"containers": containers, "terminationGracePeriodSeconds": 1, **spec},
    }


def deployment(name, replicas=1, **spec):
    return {
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"replicas": replicas, "selector": label_selector(name), "template": template(name), **spec},
    }


def config_map(name, data=None, **metadata):
    return {
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, **metadata}, "data": data or {"key": "value"},
    }


def assert_contains(text, *parts):
    """Asserts that `text` contains every part."""
    for part in parts:
        assert part in text, f"{part!r} is not in {text!r}"
