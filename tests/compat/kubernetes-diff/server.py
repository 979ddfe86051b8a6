"""One Kubernetes API server, addressed by a kubeconfig file."""

import base64
import http.client
import json
import pathlib
import ssl
import tempfile
import urllib.parse

import yaml

TYPES = {
    "apply": "application/apply-patch+yaml",
    "json": "application/json-patch+json",
    "merge": "application/merge-patch+json",
    "strategic": "application/strategic-merge-patch+json",
}


class Server:
    def __init__(self, kubeconfig):
        config = yaml.safe_load(pathlib.Path(kubeconfig).read_text())
        cluster, user = config["clusters"][0]["cluster"], config["users"][0]["user"]
        address = urllib.parse.urlsplit(cluster["server"])
        if address.hostname != "127.0.0.1":
            raise SystemExit(f"{address.hostname}: only for throw-away servers on loopback")
        tls = ssl.create_default_context(cadata=base64.b64decode(cluster["certificate-authority-data"]).decode())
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
