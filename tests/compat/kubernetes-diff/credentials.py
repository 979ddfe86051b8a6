#!/usr/bin/env python3
"""Compares who each server takes a client for: every kind of token, valid and flawed, and impersonation. Run by probes.sh."""

import base64
import calendar
import functools
import http.server
import json
import os
import re
import ssl
import subprocess
import tempfile
import threading
import time
import urllib.parse

from probes import SERVERS, Report
from server import wait_for

ISSUER, NOW, DROP = os.environ["ISSUER"], int(time.time()), object()
AUTHENTICATION = "/apis/authentication.k8s.io/v1"
DIRECTORY = tempfile.TemporaryDirectory()


def encode(data):
    return base64.urlsafe_b64encode(data if isinstance(data, bytes) else json.dumps(data).encode()).decode().rstrip("=")


def openssl(*arguments, data=None):
    return subprocess.run(["openssl", *arguments], input=data, capture_output=True, check=True).stdout


class Key:
    def __init__(self, name, is_rsa=True):
        self.name, self.file = name, f"{DIRECTORY.name}/{name}"
        options = ["RSA"] if is_rsa else ["EC", "-pkeyopt", "ec_paramgen_curve:P-256"]
        openssl("genpkey", "-out", self.file, "-algorithm", *options)
        # The public key ends with the modulus and the exponent, or with the two coordinates.
        der = openssl("pkey", "-in", self.file, "-pubout", "-outform", "DER")
        self.jwk = {"kid": name, "use": "sig"} | (
            {"kty": "RSA", "n": encode(der[-261:-5]), "e": "AQAB"} if is_rsa
            else {"kty": "EC", "crv": "P-256", "x": encode(der[-64:-32]), "y": encode(der[-32:])})

    def token(self, header={}, **changes):
        claims = {"iss": ISSUER, "aud": "cluster", "sub": "ann", "exp": NOW + 3600, "tenant": "a", "mfa": "yes", **changes}
        header = {"alg": "RS256", "kid": self.name, **header}
        text = ".".join(encode({name: value for name, value in part.items() if value is not DROP}) for part in (header, claims))
        family, bits = header["alg"][:2], header["alg"][2:]
        options = {"PS": ["-sign", self.file, "-sigopt", "rsa_padding_mode:pss", "-sigopt", "rsa_pss_saltlen:digest"],
                   "HS": ["-binary", "-hmac", self.jwk.get("n")]}.get(family, ["-sign", self.file])
        signature = b"" if family == "no" else openssl("dgst", f"-sha{bits}", *options, data=text.encode())
        if family == "ES":
            numbers = re.findall(rb"INTEGER +:(\w+)", openssl("asn1parse", "-inform", "DER", data=signature))
            signature = b"".join(int(number, 16).to_bytes(32, "big") for number in numbers)
        return f"{text}.{encode(signature)}"


def serve_provider(keys):
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            documents = {"/realm/.well-known/openid-configuration": {"issuer": ISSUER, "jwks_uri": f"{ISSUER}/keys?app=1"},
                         "/realm/keys?app=1": {"keys": [key.jwk for key in keys]}}
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", len(body := json.dumps(documents[self.path]).encode()))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_):
            pass

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(os.environ["ISSUER_PEM"])
    provider = http.server.ThreadingHTTPServer(("127.0.0.1", urllib.parse.urlsplit(ISSUER).port), Handler)
    provider.socket = tls.wrap_socket(provider.socket, server_side=True)
    threading.Thread(target=provider.serve_forever, daemon=True).start()


def who(headers, server, as_admin=False):
    review = {"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"}
    status, _, body = server.fetch(f"{AUTHENTICATION}/selfsubjectreviews", headers, "POST", review, as_admin)
    return {"status": status, "user": json.loads(body)["status"]["userInfo"] if status == 201 else None}


def bearer(token):
    return {"Authorization": f"Bearer {token}"}


def use(token, server):
    """Presents a token in a request, and has it reviewed for the default audience and for another."""
    token = token[server] if isinstance(token, dict) else token
    specs = [{"token": token}, {"token": token, "audiences": ["other"]}]
    reviews = [json.loads(server.fetch(f"{AUTHENTICATION}/tokenreviews", {}, "POST", {"spec": spec})[2])["status"] for spec in specs]
    return who(bearer(token), server) | {"reviews": [review.get("authenticated", False) and review["user"] for review in reviews]}


def id_tokens(rsa, curve):
    claims = {
        "aud": [["other", "cluster"], "other", ["other"], DROP, 1], "exp": [NOW - 600, DROP, NOW + 600.5, None],
        "nbf": [NOW + 60, NOW + 3600], "iss": [f"{ISSUER}/", DROP], "sub": [DROP, 7, "system:admin", "a b#c"],
        "groups": ["one", ["a", "system:masters"], [], [1], 5, None], "tenant": ["b", DROP, ["a"]], "mfa": ["no"], "jti": ["id"],
    }
    headers = [{}, {"alg": "PS384"}, {"alg": "RS512"}, {"alg": "none"}, {"alg": "HS256"}, {"kid": DROP}, {"kid": "unknown"}]
    show = lambda value: json.dumps(value, default=lambda _: "absent")
    return {
        **{f"{name}={show(value)}": rsa.token(**{name: value}) for name, values in claims.items() for value in values},
        **{show(header): rsa.token(header) for header in headers},
        "ES256": curve.token({"alg": "ES256"}),
        "forged": Key("forged").token({"kid": rsa.name}),
        "altered": ".".join([*rsa.token(sub="bob").split(".")[:2], rsa.token().split(".")[2]]),
    }


def bootstrap_tokens():
    changes = [{}, {"token-secret": "b" * 16}, {"token-id": "zzzzzz"}, {"usage-bootstrap-authentication": "false"},
               {"expiration": "2001-01-01T00:00:00Z"}, {"expiration": "2999-01-01T00:00:00Z"}, {"expiration": "soon"},
               {"auth-extra-groups": "system:bootstrappers:b,system:bootstrappers:a"}, {"auth-extra-groups": "system:masters"},
               {"type": "Opaque"}, {"namespace": "default"}]
    tokens = {"unknown": f"absent.{'a' * 16}"}
    for number, change in enumerate(changes):
        data = {"token-id": f"{number:06}", "token-secret": "a" * 16, "usage-bootstrap-authentication": "true", **change}
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": f"bootstrap-token-{number:06}"},
                  "type": data.get("type", "bootstrap.kubernetes.io/token"), "stringData": data}
        for server in SERVERS:
            server.create(secret, data.get("namespace", "kube-system"))
        tokens[json.dumps(change)] = f"{number:06}.{'a' * 16}"
    return tokens


def account_tokens():
    named = lambda kind, name, **rest: {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **rest}
    pod = lambda name, node: named("Pod", name, spec={"serviceAccountName": "app", "nodeName": node, "containers": [{"name": "c", "image": "i"}]})
    bound = [named("Node", "n"), named("Secret", "s"), pod("scheduled", "n"), pod("pending", "")]
    for server in SERVERS:
        for obj in [named("Namespace", "tokens"), named("ServiceAccount", "app"), *bound]:
            server.create(obj, "tokens")

    def token(spec, server):
        return server.call("POST", "/api/v1/namespaces/tokens/serviceaccounts/app/token", {"spec": spec})[1]["status"]["token"]

    references = ({"apiVersion": "v1", "kind": obj["kind"], "name": obj["metadata"]["name"]} for obj in bound)
    specs = [{}, {"audiences": ["other"]}, *({"boundObjectRef": reference} for reference in references)]
    return {json.dumps(spec): {server: token(spec, server) for server in SERVERS} for spec in specs}


def lifetimes(spec, server):
    """Returns the seconds until a token expires, and until its holder should replace it."""
    request = json.loads(server.fetch("/api/v1/namespaces/tokens/serviceaccounts/app/token", {}, "POST", {"spec": spec})[2])
    claims = json.loads(base64.urlsafe_b64decode(request["status"]["token"].split(".")[1] + "=="))
    replace_at = calendar.timegm(time.strptime(request["status"]["expirationTimestamp"], "%Y-%m-%dT%H:%M:%SZ"))
    times = {"exp": claims["exp"], "warnafter": claims["kubernetes.io"].get("warnafter", claims["iat"]), "expirationTimestamp": replace_at}
    # kube-apiserver reads its clock twice.
    return {name: round(value - claims["iat"], -2) for name, value in times.items()}


def watch_with(protocols, server):
    return dict(zip(["status", "protocol"], server.websocket("/api/v1/namespaces/tokens/services?watch=1&timeoutSeconds=1", None, protocols, False)))


rsa, curve = Key("rsa"), Key("curve", is_rsa=False)
serve_provider(published := [rsa, curve])
tokens = {"oidc": id_tokens(rsa, curve), "bootstrap": bootstrap_tokens(), "account": account_tokens()}
valid = rsa.token(groups="staff")
for each in SERVERS:
    for name, rule in [("watch", {"apiGroups": [""], "resources": ["services"], "verbs": ["watch"]}),
                       ("users", {"apiGroups": [""], "resources": ["users"], "verbs": ["impersonate"]}),
                       ("scopes", {"apiGroups": ["authentication.k8s.io"], "resources": ["userextras/scopes"], "verbs": ["impersonate"]})]:
        common = {"apiVersion": "rbac.authorization.k8s.io/v1", "metadata": {"name": f"staff-{name}"}}
        each.create({**common, "kind": "ClusterRole", "rules": [rule]})
        each.create({**common, "kind": "ClusterRoleBinding", "roleRef": {"kind": "ClusterRole", "name": f"staff-{name}"},
                     "subjects": [{"kind": "Group", "name": "sso:staff"}]})
    # Neither server could reach the provider when it started.
    as_other = {**bearer(valid), "Impersonate-User": "bob", "Impersonate-Extra-Scopes": "a"}
    wait_for("the provider's keys and the roles", lambda: who(as_other, each)["user"])

probes = {f"{kind} {name}": functools.partial(use, token) for kind, named in tokens.items() for name, token in named.items()}
for header in ["bearer {}", "BEARER {}", "Bearer", "Bearer x", "Basic YTpi", "{}", "Bearer {} more"]:
    probes[f"header {header}"] = functools.partial(who, {"Authorization": header.format(valid)})
for headers in [{"User": "bob"}, {"User": "bob", "Group": "g", "Uid": "u"}, {"Group": "g"}, {"Extra-Scopes": "a"},
                {"User": "bob", "Extra-Scopes": "a"}, {"User": "bob", "Extra-Example.com%2fKey": "a"},
                {"User": "system:serviceaccount:tokens:app"}, {"User": "system:anonymous"}]:
    headers = {f"Impersonate-{name}": value for name, value in headers.items()}
    probes[f"admin {headers}"] = functools.partial(who, headers, as_admin=True)
    probes[f"staff {headers}"] = functools.partial(who, headers | bearer(valid))
for kind, name in [("Pod", "scheduled"), ("Secret", "s")]:
    for spec in [{"expirationSeconds": 3607}, {"expirationSeconds": 3600}, {"expirationSeconds": 3607, "audiences": ["other"]}]:
        reference = {"apiVersion": "v1", "kind": kind, "name": name}
        probes[f"lifetime {kind} {spec}"] = functools.partial(lifetimes, {**spec, "boundObjectRef": reference})
carried = lambda token: f"base64url.bearer.authorization.k8s.io.{encode(token.encode())}"
for name, protocols in {"valid": [carried(valid), "base64.binary.k8s.io"], "alone": [carried(valid)], "invalid": [carried("x"), "a"],
                        "twice": [carried(valid), carried(valid), "a"], "none": ["a"]}.items():
    probes[f"subprotocol {name}"] = functools.partial(watch_with, protocols)
report = Report("credential")
report.run(probes)

# The provider replaces its keys.
published[:] = [new := Key("new")]
for each in SERVERS:
    wait_for("the new key", lambda: who(bearer(new.token()), each)["user"])
report.run({"oidc withdrawn key": functools.partial(use, rsa.token(sub="unseen"))})
report.finish()
