#!/usr/bin/env python3
"""Compares who each server takes a client for: every kind of token, valid and flawed, and impersonation. Run by probes.sh."""

import base64
import calendar
import functools
import json
import time

from identities import DROP, ISSUER, NOW, Key, bearer, encode, serve_provider, use, who
from probes import SERVERS, Report
from server import wait_for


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
