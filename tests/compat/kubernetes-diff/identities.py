"""An OIDC provider, its tokens, and the probes that ask a server who a client is."""

import base64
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

ISSUER, NOW, DROP = os.environ["ISSUER"], int(time.time()), object()
SECOND_ISSUER = "https://second.test"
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


def serve_provider(keys, review=None):
    """Serves two issuers with the same keys, and answers each POST with `review(handler, body)`."""
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            discovery = lambda issuer: {"issuer": issuer, "jwks_uri": f"{ISSUER}/keys?app=1"}
            self.reply({"/realm/.well-known/openid-configuration": discovery(ISSUER), "/realm/second": discovery(SECOND_ISSUER),
                        "/realm/keys?app=1": {"keys": [key.jwk for key in keys]}}[self.path])

        def do_POST(self):
            self.reply(review(self, json.loads(self.rfile.read(int(self.headers["Content-Length"])))))

        def reply(self, document):
            self.send_response(200 if document else 403)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", len(body := json.dumps(document).encode()))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_):
            pass

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(os.environ["ISSUER_PEM"])
    tls.load_verify_locations(os.environ["ISSUER_PEM"])
    tls.verify_mode = ssl.CERT_OPTIONAL
    # Both servers call at once. With a backlog of 5 and handshakes in the accepting thread, a call can time out.
    http.server.ThreadingHTTPServer.request_queue_size = 128
    provider = http.server.ThreadingHTTPServer(("127.0.0.1", urllib.parse.urlsplit(ISSUER).port), Handler)
    provider.socket = tls.wrap_socket(provider.socket, server_side=True, do_handshake_on_connect=False)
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
