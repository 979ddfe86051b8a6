"""One Kubernetes API server, addressed by a kubeconfig file."""

import base64
import contextlib
import http.client
import json
import pathlib
import ssl
import sys
import tempfile
import urllib.parse

import websocket
import yaml

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2] / "support"))
import harness  # noqa: E402

TYPES = {
    "apply": "application/apply-patch+yaml",
    "json": "application/json-patch+json",
    "merge": "application/merge-patch+json",
    "strategic": "application/strategic-merge-patch+json",
}
WAIT_S = 60


def wait_for(what, probe):
    """Returns the first true result of `probe`."""
    return harness.wait(probe, f"for {what}", seconds=WAIT_S, pause=0.1, late_try=True)


class Server:
    def __init__(self, kubeconfig):
        config = yaml.safe_load(pathlib.Path(kubeconfig).read_text())
        cluster, user = config["clusters"][0]["cluster"], config["users"][0]["user"]
        address = urllib.parse.urlsplit(cluster["server"])
        if address.hostname != "127.0.0.1":
            raise SystemExit(f"{address.hostname}: only for throw-away servers on loopback")
        authority = base64.b64decode(cluster["certificate-authority-data"]).decode()
        tls, self.anonymous_tls = (ssl.create_default_context(cadata=authority) for _ in range(2))
        self.address, self.tls = address.netloc, tls
        self.headers = {"Authorization": f"Bearer {user['token']}"} if "token" in user else {}
        if "client-key-data" in user:
            with tempfile.NamedTemporaryFile(buffering=0) as file:
                for part in ("client-certificate-data", "client-key-data"):
                    file.write(base64.b64decode(user[part]) + b"\n")
                tls.load_cert_chain(file.name)
        self.connection = http.client.HTTPSConnection(address.netloc, context=tls, timeout=120)
        self.kinds = {}

    def call(self, verb, path, body=None, **query):
        """Sends a request. `verb` is an HTTP method or a patch type. Returns the status (0 without a response) and the body."""
        headers = {**self.headers, "Content-Type": TYPES.get(verb, "application/json")}
        try:
            self.connection.request("PATCH" if verb in TYPES else verb, f"{path}?{urllib.parse.urlencode(query)}",
                                    None if body is None else json.dumps(body).encode(), headers)
            response = self.connection.getresponse()
            text = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            self.connection.close()
            return 0, {"message": repr(error)}
        return response.status, json.loads(text) if text.startswith("{") else {"message": text}

    def fetch(self, path, headers=None, method="GET", body=None, as_admin=True):
        """Sends a request on a connection of its own. Returns the status, the headers and the bytes of the body."""
        tls, credentials = (self.tls, self.headers) if as_admin else (self.anonymous_tls, {})
        with contextlib.closing(http.client.HTTPSConnection(self.address, context=tls, timeout=120)) as connection:
            headers = {**credentials, **({"Content-Type": "application/json"} if body else {}), **(headers or {})}
            connection.request(method, path, body and json.dumps(body).encode(), headers)
            response = connection.getresponse()
            return response.status, response.headers, response.read()

    def websocket(self, path, headers=None, protocols=None, as_admin=True):
        """Returns the status, the chosen subprotocol, and the messages until the server closes the connection."""
        tls, credentials = (self.tls, self.headers) if as_admin else (self.anonymous_tls, {})
        try:
            socket = websocket.create_connection(f"wss://{self.address}{path}", 120, sslopt={"context": tls},
                                                 header={**credentials, **(headers or {})}, subprotocols=protocols)
        except websocket.WebSocketBadStatusException as error:
            return error.status_code, None, []
        with contextlib.closing(socket):
            return 101, socket.getsubprotocol(), list(iter(socket.recv, ""))

    def create(self, obj, namespace=""):
        """Creates an object that the test depends on, once its kind is served."""
        path = wait_for(f"the kind {obj['kind']}", lambda: self.collection(obj, namespace))
        status, created = self.call("POST", path, obj)
        assert status == 201, created
        return created

    def collection(self, obj, namespace):
        """Returns the collection path for an object, or None if its kind is not served."""
        version, kind = obj["apiVersion"], obj["kind"]
        root = urllib.parse.quote(f"/apis/{version}" if "/" in version else f"/api/{version}")
        if (version, kind) not in self.kinds:
            for found in self.call("GET", root)[1].get("resources", []):
                if "/" not in found["name"]:
                    self.kinds[version, found["kind"]] = found
        found = self.kinds.get((version, kind))
        return found and f"{root}{f'/namespaces/{namespace}' * found['namespaced']}/{found['name']}"
