#!/usr/bin/env python3
"""Compares static tokens, the token webhook, an authenticating proxy and an AuthenticationConfiguration. Run by probes.sh."""

import collections
import copy
import functools
import json
import os
import ssl

from identities import DIRECTORY, DROP, SECOND_ISSUER, Key, bearer, openssl, serve_provider, use, who
from probes import SERVERS, Report
from server import wait_for

USER = {"username": "hook", "uid": "7", "groups": ["a"], "extra": {"example.com/k": ["v", "w"]}}
# The status with which the webhook answers each token.
ANSWERS = {
    "full": {"authenticated": True, "user": USER},
    "bare": {"authenticated": True, "user": {"username": "hook"}},
    "denied": {"authenticated": False, "user": USER, "error": "no"},
    "foreign": {"authenticated": True, "user": USER, "audiences": ["other"]},
    "grouped": {"authenticated": True, "user": {"username": "hook", "groups": ["system:authenticated", "b"]}},
    "outsider": {"authenticated": True, "user": {"username": "hook", "groups": ["system:unauthenticated"]}},
    "failing": None,
}
calls = collections.Counter()


def review(handler, request):
    """Answers only a server that presents both credentials of its kubeconfig."""
    spec = request["spec"]
    calls[spec["token"]] += 1
    echo = {"authenticated": True, "user": {"username": request["apiVersion"]}, "audiences": spec["audiences"]}
    status = echo if spec["token"].startswith("echo") else ANSWERS.get(spec["token"], {})
    is_known = handler.headers["Authorization"] == "Bearer caller" and handler.connection.getpeercert()
    return is_known and status is not None and {**request, "status": status}


def certificate(name):
    """Returns the file of a certificate that the CA of the proxies has issued, with its key."""
    file, ca = f"{DIRECTORY.name}/{name}", os.environ["ISSUER_PEM"]
    pem = openssl("req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", "-", "-subj", f"/CN={name}/O=system:masters",
                  "-CA", ca, "-CAkey", ca, "-addext", "basicConstraints=CA:FALSE", "-addext", "extendedKeyUsage=clientAuth")
    with open(file, "wb") as out:
        out.write(pem)
    return file


def through(file, headers, server):
    proxy = copy.copy(server)
    proxy.anonymous_tls = ssl.create_default_context(cadata=b"".join(server.tls.get_ca_certs(binary_form=True)))
    proxy.anonymous_tls.load_cert_chain(file)
    return who(headers, proxy)


def repeated(server):
    token = f"echo-{server.address}"
    return {"statuses": [who(bearer(token), server)["status"] for _ in range(3)], "calls": calls[token]}


rsa = Key("rsa")
serve_provider([rsa], review)
second = functools.partial(rsa.token, iss=SECOND_ISSUER, email="ann@example.com")
for each in SERVERS:
    wait_for("the providers' keys", lambda: who(bearer(rsa.token()), each)["user"] and who(bearer(second()), each)["user"])

first_claims = {
    "aud": ["other", "third"], "tenant": ["b", DROP], "mfa": ["no", DROP, 1], "nick": ["nick", "", "system:x", 5, ["a"]], "sub": [DROP],
    "roles": ["a,b", "a,system:masters", "", 5], "groups": ["one", ["a", "", "b"], [], [1]], "id": ["u", 5],
    "scopes": ["a", "", ["a", "", "b"], [], None, [5]], "jti": ["id"],
}
second_claims = {"email_verified": [True, False, "true"], "email": [DROP, 5], "groups": ["one", ["a", "b"]], "sub": [DROP, 5], "aud": ["other"]}
show = lambda value: json.dumps(value, default=lambda _: "absent")
tokens = {
    **{f"{issuer} {name}={show(value)}": sign(**{name: value}) for issuer, sign, claims in [("first", rsa.token, first_claims), ("second", second, second_claims)]
       for name, values in claims.items() for value in values},
    **{f"first {algorithm}": rsa.token({"alg": algorithm}) for algorithm in ["RS512", "PS256", "HS256", "none"]},
    **{f"static {token}": token for token in ["plain", "with-groups", "Plain"]},
    **{f"webhook {token}": token for token in [*ANSWERS, "echo", "unknown"]},
}
probes = {name: functools.partial(use, token) for name, token in tokens.items()} | {"webhook cache": repeated}
for path in ["/readyz", "/readyz?verbose", "/readyz/ping", "/livez", "/version", "/api"]:
    probes[f"anonymous {path}"] = lambda server, path=path: {"status": server.fetch(path, as_admin=False)[0]}
files = {name: certificate(name) for name in ["proxy", "stranger"]}
for headers in [{}, {"X-Remote-User": "bob"}, {"X-User": "eve"}, {"X-User": "eve", "X-Remote-User": "bob"}, {"X-Remote-Group": "g"},
                {"X-Remote-User": "bob", "X-Remote-Group": "g", "X-Remote-Uid": "u", "X-Remote-Extra-Example.com%2fKey": "a"},
                {"X-Remote-User": "bob", **bearer("plain")}, bearer("plain")]:
    probes[f"direct {headers}"] = functools.partial(who, headers)
    probes |= {f"{name} {headers}": functools.partial(through, file, headers) for name, file in files.items()}
probes["admin with headers"] = lambda server: {"name": who({"X-Remote-User": "bob"}, server, as_admin=True)["user"]["username"]}
report = Report("authenticator")
report.run(probes)
# Equal failures would pass too.
for name in ["webhook full", "static plain", "first id=\"u\"", "proxy {'X-User': 'eve'}"]:
    assert probes[name](SERVERS[1])["user"], name
report.finish()
