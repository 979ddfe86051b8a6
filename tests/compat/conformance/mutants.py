#!/usr/bin/env python3
"""Mutation test for the conformance suite. Runs etcd behind a proxy that injects one small fault at a time and checks
that the suite detects each fault.

  mutants.py --a URL_OF_ETCD --b URL_OF_SECOND_ETCD [--cases cases_v3.py]
"""
import argparse
import http.client
import json
import os
import re
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit


def kvs(d, fn):
    """Apply fn to every kvs list in a response, including nested txn responses."""
    if isinstance(d.get("kvs"), list):
        d["kvs"] = fn(d["kvs"])
    for r in d.get("responses", []):
        for v in r.values():
            kvs(v, fn)
    return d


def drop(*names):
    def fn(d):
        for n in names:
            d.pop(n, None)
        return d
    return fn


def bump(d):
    d["header"]["revision"] = str(int(d["header"]["revision"]) + 1)
    return d


def errors(old, new):
    def fn(d):
        if old in json.dumps(d):
            d = json.loads(json.dumps(d).replace(old, new))
        return d
    return fn


def events(fn):
    def f(d):
        r = d.get("result", {})
        if r.get("events"):
            r["events"] = fn(r["events"])
        return d
    return f


def each(field, value=None):
    def fn(xs):
        for x in xs:
            x.pop(field, None) if value is None else x.__setitem__(field, value)
        return xs
    return fn


def nested_header(d):
    for r in d.get("responses", []):
        for v in r.values():
            if "header" in v:
                v["header"]["cluster_id"] = "1"
    return d


def swap_status(old, new):
    return lambda status: new if status == old else status


# name, case filter, affected path, body mutation, status mutation
MUTANTS = [
    ("put returns the next revision", "^kv/", "/kv/put", bump, None),
    ("range never sets more", "^kv/limit", "/kv/range", drop("more"), None),
    ("count is the number returned", "^kv/", "/kv/range", lambda d: {**d, "count": str(len(d.get("kvs", [])))} if "kvs" in d else d, None),
    ("zero count is printed", "^kv/get-missing", "/kv/range", lambda d: {"count": "0", **d}, None),
    ("descending order ignored", "^kv/sort", "/kv/range", lambda d: kvs(d, lambda x: sorted(x, key=lambda k: k["key"])), None),
    ("version always one", "^kv/", "/kv/range", lambda d: kvs(d, each("version", "1")), None),
    ("lease missing from keys", "^lease/", "/kv/range", lambda d: kvs(d, each("lease")), None),
    ("numbers not quoted", "^kv/put-then-get", "/kv/put", lambda d: {**d, "header": {**d["header"], "revision": int(d["header"]["revision"])}}, None),
    ("no prev_kv", "^kv/put-prev", "/kv/put", drop("prev_kv"), None),
    ("no prev_kvs on delete", "^kv/delete", "/kv/deleterange", drop("prev_kvs"), None),
    ("txn reports succeeded false", "^txn/", "/kv/txn", drop("succeeded"), None),
    ("full headers inside txn", "^txn/", "/kv/txn", nested_header, None),
    ("compacted reported as future", "^compact/", "/kv/range", errors("has been compacted", "is a future revision"), None),
    ("not found is 400", "^lease/", "", None, swap_status(404, 400)),
    ("lease ttl not raised", "^lease/short", "/lease/grant", lambda d: {**d, "TTL": "1"} if "TTL" in d else d, None),
    ("time to live hides keys", "^lease/time", "timetolive", drop("keys"), None),
    ("unknown lease keepalive has a ttl", "^lease/keepalive", "keepalive", lambda d: {"result": {**d.get("result", {}), "TTL": "300"}}, None),
    ("no watch created response", "^watch/live", "/watch", lambda d: None if d.get("result", {}).get("created") else d, None),
    ("events reversed", "^watch/(txn|delete-range)", "/watch", events(lambda e: e[::-1]), None),
    ("delete events carry no type", "^watch/", "/watch", events(each("type")), None),
    ("no prev_kv in events", "^watch/prev", "/watch", events(each("prev_kv")), None),
    ("events doubled", "^watch/live", "/watch", events(lambda e: e + e), None),
    ("no compact_revision", "^watch/compacted", "/watch", lambda d: {"result": {k: v for k, v in d.get("result", {}).items() if k != "compact_revision"}}, None),
    ("denied is 401", "^auth/", "", None, swap_status(403, 401)),
    ("wrong error text", "^auth/", "", errors("user name is empty", "user name empty"), None),
    ("isLearner missing", "^cluster/", "member/add", lambda d: {**d, "member": {k: v for k, v in d.get("member", {}).items() if k != "isLearner"}}, None),
    ("alarms omitted", "^maintenance/alarm", "/alarm", drop("alarms"), None),
    ("health always true", "^http/|^maintenance/alarm", "/health", lambda d: {"health": "true", "reason": ""}, swap_status(503, 200)),
    ("bad base64 accepted", "^gw1/base64", "/kv/range", None, swap_status(400, 200)),
    ("content type text/plain", "^kv/put-then", "/kv/put", "plain", None),
]


def proxy(upstream, mutant):
    _, _, path, change, map_status = mutant
    u = urlsplit(upstream)

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def log_message(self, *a):
            pass

        def relay(self):
            n = int(self.headers.get("Content-Length") or 0)
            c = http.client.HTTPConnection(u.hostname, u.port, timeout=30)
            c.request(self.command, self.path, self.rfile.read(n) or None, dict(self.headers))
            r = c.getresponse()
            hit = path in self.path
            self.send_response(map_status(r.status) if hit and map_status else r.status)
            ctype = r.getheader("Content-Type") or ""
            self.send_header("Content-Type", "text/plain" if hit and change == "plain" else ctype)
            self.send_header("Transfer-Encoding", "chunked")
            self.end_headers()
            for line in r:
                if hit and callable(change) and line.strip().startswith(b"{"):
                    d = change(json.loads(line))
                    line = b"" if d is None else json.dumps(d).encode() + b"\n"
                if line:
                    self.wfile.write(b"%x\r\n%s\r\n" % (len(line), line))
            self.wfile.write(b"0\r\n\r\n")

        do_GET = do_POST = do_PUT = do_DELETE = relay

    ThreadingHTTPServer.daemon_threads = True
    s = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    s.handle_error = lambda *a: None
    threading.Thread(target=s.serve_forever, daemon=True).start()
    return s


def main():
    p = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    p.add_argument("--a", required=True), p.add_argument("--b", required=True)
    p.add_argument("--cases", default="cases_v3.py")
    o = p.parse_args()
    here = os.path.dirname(os.path.abspath(__file__))
    control = ("no mutation", "^(kv|watch|http)/", "", None, None)
    missed = 0
    for m in [control] + MUTANTS:
        s = proxy(o.b, m)
        out = subprocess.run([sys.executable, os.path.join(here, "diff.py"), "--a", o.a, "--b",
                              "http://127.0.0.1:%d" % s.server_port, "--cases", os.path.join(here, o.cases),
                              "--only", m[1], "--quiet"], capture_output=True, text=True).stdout
        s.shutdown()
        summary = re.search(r"(\d+) passed, (\d+) failed", out)
        failed = int(summary.group(2)) if summary else -1
        ok = failed == 0 if m is control else failed > 0
        missed += not ok
        print("%s  %-40s %s" % ("ok    " if ok else "MISSED", m[0], summary.group(0) if summary else out[-200:]))
    print("%d mutants, %d missed" % (len(MUTANTS), missed))
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
