#!/usr/bin/env python3
"""Sends the same requests to two etcd-compatible servers and compares the responses.

  diff.py --a URL --b URL --cases cases_v3.py [--only TEXT] [--repeat N]
  diff.py --a URL --b URL --random SEED --steps N
  diff.py --a URL --b URL --level
Exit status: 0 all equal, 1 differences, 2 server A (the reference) unusable.
"""
import argparse
import importlib.util
import json
import os
import re
import sys
import threading
import time
from urllib.parse import quote

import dsl
from dsl import Rev, Step, Var, b64
from normalize import Names, differences, items, normalize, parse, relax, walk, watch_view
from wire import Server, now

SYNC_KEY = b64("\x00sync")


class Side:
    """Per-server state: IDs, captured values and pending calls."""

    def __init__(self, tag, server):
        self.tag, self.server = tag, server
        self.names, self.vars, self.pending = Names(), {}, {}
        self.base = 0

    # -------------------------------------------------- request templating
    def resolve(self, x):
        if isinstance(x, Rev):
            return str(self.base + x.n)
        if isinstance(x, Var):
            return x.fmt.format(self.vars.get(x.name, "<unset>"))
        if isinstance(x, dict):
            return {k: self.resolve(v) for k, v in x.items()}
        if isinstance(x, (list, tuple)):
            return [self.resolve(v) for v in x]
        return x

    def body(self, step):
        b = step.body
        if b is None:
            return None
        if isinstance(b, (bytes, str)):
            return self.text(b.encode() if isinstance(b, str) else b)
        b = self.resolve(b)
        if isinstance(b, list):
            return "\n".join(json.dumps(x) for x in b).encode()
        return json.dumps(b).encode()

    def text(self, t):
        """Expands {idx+3} and {var} in v2 paths and forms."""
        raw = t if isinstance(t, bytes) else t.encode()
        raw = re.sub(rb"\{idx([+-]\d+)?\}", lambda m: str(self.base + int(m.group(1) or 0)).encode(), raw)
        raw = re.sub(rb"\{(\w+)\}", lambda m: str(self.vars[m.group(1).decode()]).encode()
                     if m.group(1).decode() in self.vars else m.group(0), raw)
        return raw if isinstance(t, bytes) else raw.decode()

    def headers(self, step):
        return {k: self.resolve(v) for k, v in (step.headers or {}).items()}

    # -------------------------------------------------- plain helpers used between cases
    def json(self, path, body=None, headers=None):
        r = self.server.call("POST", path, json.dumps(body or {}).encode(), headers)
        doc = parse(r.body)
        return doc if isinstance(doc, dict) else {}

    def load_identity(self):
        members = self.json("/v3/cluster/member/list").get("members", [])
        member_id = self.json("/v3/maintenance/status").get("header", {}).get("member_id")
        for m in members:
            if m.get("ID") == member_id:
                self.names.set_identity(member_id, m.get("name", ""), m.get("peerURLs", []), m.get("clientURLs", []))

    def revision(self):
        return int(self.json("/v3/kv/range", {"key": SYNC_KEY}).get("header", {}).get("revision", 0))


class Runner:
    def __init__(self, opts):
        self.opts = opts
        connect = lambda u: Server(u, opts.cacert, opts.cert, opts.key)
        self.a, self.b = Side("A", connect(opts.a)), Side("B", connect(opts.b))
        self.sides = (self.a, self.b)
        self.diffs = []            # differences in the current case

    # -------------------------------------------------- concurrent requests
    def on_both(self, fn):
        out, err = {}, {}

        def work(s):
            try:
                out[s.tag] = fn(s)
            except Exception as e:      # connection errors are compared like responses
                err[s.tag] = e
                out[s.tag] = {"status": "no response", "body": type(e).__name__}
        t = threading.Thread(target=work, args=(self.b,))
        t.start()
        work(self.a)
        t.join()
        if "A" in err and not isinstance(err["A"], TimeoutError):
            raise ReferenceDown("server A: %s" % err["A"])
        return out["A"], out["B"]

    def compare(self, label, ra, rb):
        if self.opts.show:
            print("  %s\n      -> %s %s" % (label, ra.get("status"), short(ra.get("body"), 1500)))
        if ra.get("status") != rb.get("status"):
            self.diffs.append("%s: status A=%s B=%s" % (label, ra.get("status"), rb.get("status")))
        ta, tb = ra.get("ctype", ""), rb.get("ctype", "")
        if not self.opts.strict:
            ta, tb = ta.split(";")[0], tb.split(";")[0]
        if ta != tb:
            self.diffs.append("%s: content type A=%s B=%s" % (label, ta, tb))
        for k in sorted(set(ra.get("heads", {})) | set(rb.get("heads", {}))):
            if ra["heads"].get(k) != rb.get("heads", {}).get(k):
                self.diffs.append("%s: header %s A=%s B=%s" % (label, k, ra["heads"].get(k), rb["heads"].get(k)))
        x, y = relax(ra.get("body"), rb.get("body"), self.opts)
        for path, va, vb in differences(x, y):
            self.diffs.append("%s: %s A=%s B=%s" % (label, path, short(va), short(vb)))

    # -------------------------------------------------- steps
    def run_step(self, step, label):
        getattr(self, "do_" + step.kind)(step, "%s %s %s" % (label, step.method, step.path or step.name or ""))

    def view(self, side, step, reply, path):
        doc = parse(reply.body)
        for name, field_path in (step.save or {}).items():
            v = doc
            for part in field_path.split("."):
                v = v[int(part)] if isinstance(v, list) else v.get(part) if isinstance(v, dict) else None
                if v is None:
                    break
            side.vars[name] = v
        req = side.resolve(step.body) if isinstance(step.body, dict) else None
        return {"status": reply.status, "ctype": reply.header("content-type"),
                "heads": {h: reply.header(h) for h in step.heads},
                "body": normalize(doc, req, path, side.names, self.opts.strict, step.ignore,
                                  step.ties)}

    def send(self, side, step, timeout=None):
        path = side.text(step.path)
        reply = side.server.call(step.method, path, side.body(step), side.headers(step), timeout)
        return self.view(side, step, reply, path)

    def do_call(self, step, label):
        ra, rb = self.on_both(lambda s: self.send(s, step))
        self.compare(label, ra, rb)
        return ra, rb

    def do_sleep(self, step, label):
        time.sleep(step.timeout)

    def do_poll(self, step, label):
        def poll_side(side):
            deadline = now() + step.timeout
            while True:
                reply = side.server.call(step.method, side.text(step.path), side.body(step), side.headers(step))
                if step.until(parse(reply.body)) or now() > deadline:
                    return self.view(side, step, reply, side.text(step.path))
                time.sleep(0.1)
        self.compare(label, *self.on_both(poll_side))

    def do_start(self, step, label):
        for side in self.sides:
            result = {}

            def work(side=side, result=result):
                try:
                    result["r"] = self.send(side, step, timeout=30)
                except Exception as e:
                    result["r"] = {"status": "no response", "body": type(e).__name__}
            t = threading.Thread(target=work, daemon=True)
            t.start()
            side.pending[step.name] = (t, result)
        time.sleep(0.15)

    def do_join(self, step, label):
        out = []
        for side in self.sides:
            t, result = side.pending[step.name]
            t.join(0.3 if step.until else step.timeout)
            r = dict(result.get("r", {"status": "still waiting", "body": None}))
            if isinstance(r.get("body"), dict):
                r["body"] = {k: v for k, v in r["body"].items() if k not in step.ignore}
            out.append(r)
        if step.until:
            out = [{"status": "waiting" if r["status"] == "still waiting" else "responded"} for r in out]
        self.compare(label, *out)

    def do_watch(self, step, label):
        streams = {s: s.server.stream(step.method, s.text(step.path), s.body(step), s.headers(step))
                   for s in self.sides}
        received = {s: [] for s in self.sides}
        try:
            if step.during:
                if step.method == "POST":
                    for s, st in streams.items():           # wait for the first `created`
                        line = st.get(step.timeout)
                        if line is not None:
                            received[s].append(parse(line))
                else:
                    time.sleep(0.15)
                for i, d in enumerate(step.during):
                    self.run_step(d, "%s during[%d]" % (label, i))

            def collect(s):
                deadline, st, docs = now() + step.timeout, streams[s], received[s]
                while True:
                    full = step.want is not None and items(docs) >= step.want
                    quiet = 0.12 if full else 0.6 if step.want is None else deadline - now()
                    line = st.get(min(quiet, 0.12 if full else max(deadline - now(), 0)))
                    if line is None:
                        break
                    docs.append(parse(line))
                if step.method == "GET":
                    body = walk(docs, s.names, self.opts.strict)
                elif step.path.endswith("/watch"):
                    body = watch_view(docs, s.names, self.opts.strict)
                else:
                    body = walk(docs, s.names, self.opts.strict)
                return {"status": st.status, "ctype": st.headers.get("content-type", ""), "body": body}
            self.compare(label, *self.on_both(collect))
        finally:
            for st in streams.values():
                st.close()

    # -------------------------------------------------- reset between cases
    def clean(self, side):
        """Remove everything a case may have left behind."""
        side.vars, side.pending = {}, {}
        side.names.leases.clear()
        j = side.json
        headers = {}
        if "code" in j("/v3/auth/user/list"):               # auth is enabled, or the endpoint is not implemented
            tok = j("/v3/auth/authenticate", {"name": "root", "password": dsl.ROOTPW}).get("token")
            if tok:
                headers = {"Authorization": tok}
                j("/v3/auth/disable", {}, headers)
        for u in j("/v3/auth/user/list").get("users", []):
            j("/v3/auth/user/delete", {"name": u})
        for r in j("/v3/auth/role/list").get("roles", []):
            j("/v3/auth/role/delete", {"role": r})
        for al in j("/v3/maintenance/alarm").get("alarms", []):
            j("/v3/maintenance/alarm", dict(al, action="DEACTIVATE"))
        for m in j("/v3/cluster/member/list").get("members", []):
            if m.get("isLearner"):
                j("/v3/cluster/member/remove", {"ID": m["ID"]})
        for l in j("/v3/lease/leases").get("leases", []):
            j("/v3/lease/revoke", {"ID": l["ID"]})
        j("/v3/kv/deleterange", {"key": "AA==", "range_end": "AA=="})
        for k in [k for k, v in side.names.members.items() if v != "<self>"]:
            del side.names.members[k]
        side.names.auth_base = int(j("/v3/auth/status").get("authRevision", 0))
        return side.revision()

    def sync_revisions(self):
        """Bring both stores to the same, compacted revision with no keys in them."""
        for _ in range(4):
            ra, rb = (self.clean(s) for s in self.sides)
            if ra == rb:
                break
            low, high, gap = (self.a, self.b, rb - ra) if ra < rb else (self.b, self.a, ra - rb)
            if gap > 200000:
                raise ReferenceDown("revisions %d apart" % gap)
            if gap == 1:                        # +2 on one side, +3 on the other
                high.json("/v3/kv/put", {"key": SYNC_KEY})
                high.json("/v3/kv/deleterange", {"key": SYNC_KEY})
                gap = 3
            for _ in range(gap - 1):
                low.json("/v3/kv/put", {"key": SYNC_KEY})
            low.json("/v3/kv/deleterange", {"key": SYNC_KEY})
        for s in self.sides:
            s.base = s.revision()
            s.json("/v3/kv/compaction", {"revision": str(s.base), "physical": True})

    def v2_index(self, side):
        return int(side.server.call("GET", "/v2/keys/").header("x-etcd-index", "0") or 0)

    def sync_v2_indexes(self):
        for s in self.sides:
            s.vars, s.pending = {}, {}
            root = parse(s.server.call("GET", "/v2/keys/").body)
            nodes = (root.get("node") or {}).get("nodes", []) if isinstance(root, dict) else []
            for n in nodes:
                s.server.call("DELETE", "/v2/keys%s?recursive=true" % quote(n["key"]))
        ia, ib = (self.v2_index(s) for s in self.sides)
        low, gap = (self.a, ib - ia) if ia < ib else (self.b, ia - ib)
        if gap > 200000:
            raise ReferenceDown("v2 indexes %d apart" % gap)
        for _ in range(gap):
            low.server.call("PUT", "/v2/keys/_sync", b"value=1")
        for s in self.sides:
            s.base = self.v2_index(s)

    # -------------------------------------------------- running
    def case(self, name, steps, v2=False):
        self.diffs = []
        (self.sync_v2_indexes if v2 else self.sync_revisions)()
        for i, step in enumerate(steps):
            self.run_step(step, "step %d" % (i + 1))
            if len(self.diffs) > 12:
                self.diffs.append("... (stopped)")
                break
        return self.diffs


class ReferenceDown(Exception):
    pass


def short(v, n=160):
    t = v if isinstance(v, str) else json.dumps(v, sort_keys=True)
    return t if len(t) <= n else t[:n] + "..."


def load(path):
    spec = importlib.util.spec_from_file_location("cases", path)
    m = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(m)
    return m.CASES, getattr(m, "V2", False)


def run_cases(opts, runner):
    cases, v2 = load(opts.cases)
    cases = [c for c in cases if (not opts.only or re.search(opts.only, c[0]))
             and not (opts.skip and re.search(opts.skip, c[0]))]
    passed = failed = 0
    for _ in range(opts.repeat):
        for name, steps in cases:
            t = now()
            try:
                diffs = runner.case(name, steps, v2)
            except OSError as e:
                runner.a.server.call("GET", "/health")          # raises if server A is down
                diffs = runner.diffs + ["server B is not responding: %s" % e]
            if diffs:
                failed += 1
                print("FAIL %s" % name)
                for f in diffs:
                    print("     " + f)
            else:
                passed += 1
                if not opts.quiet:
                    print("PASS %s (%.2fs)" % (name, now() - t))
            sys.stdout.flush()
    return passed, failed


def run_random(opts, runner):
    import randgen
    gen = randgen.Generator(opts.random)
    runner.sync_revisions()
    gen.reset(runner.a.base)
    passed = failed = 0
    for n in range(1, opts.steps + 1):
        if runner.a.names.leases:
            runner.a.names.leases.clear()
        step = gen.next()
        runner.diffs = []
        try:
            if step.kind == "call":
                ra, _ = runner.do_call(step, "")
                gen.observe(step, ra)
            else:
                runner.run_step(step, "")
                gen.refresh(runner.a.revision())
        except ReferenceDown:
            print("step %d, request: %s %s" % (n, step.path, short(json.dumps(runner.a.resolve(step.body)), 2000)))
            raise
        if runner.diffs:
            failed += 1
            print("FAIL random seed %d step %d %s %s" % (opts.random, n, step.path,
                                                         short(json.dumps(runner.a.resolve(step.body)), 600)))
            for f in runner.diffs[:6]:
                print("     " + f)
            if failed >= opts.max_fail:
                print("     (stopped after %d failures; the stores may have diverged)" % failed)
                break
        else:
            passed += 1
        if not opts.quiet and n % 1000 == 0:
            print("... %d steps, revision %d, %d failed" % (n, gen.rev, failed))
    return passed, failed


def main():
    p = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    p.add_argument("--a", required=True, help="reference, real etcd")
    p.add_argument("--b", required=True, help="candidate")
    p.add_argument("--cases", help="a case file")
    p.add_argument("--only", help="run only cases whose name matches this regular expression")
    p.add_argument("--skip", help="skip cases whose name matches, e.g. '^(gw1|v35)/'")
    p.add_argument("--repeat", type=int, default=1)
    p.add_argument("--random", type=int, metavar="SEED")
    p.add_argument("--level", action="store_true", help="only empty both stores and bring them to the same revision")
    p.add_argument("--steps", type=int, default=2000)
    p.add_argument("--max-fail", type=int, default=10)
    p.add_argument("--strict", action="store_true",
                   help="also compare library error messages, plain-text bodies and the batching of watch events")
    p.add_argument("--errors36", action="store_true", help="accept the error body shape of etcd 3.6")
    p.add_argument("--show", action="store_true", help="print every response from server A")
    p.add_argument("--quiet", action="store_true", help="print failures only")
    p.add_argument("--cacert"), p.add_argument("--cert"), p.add_argument("--key")
    opts = p.parse_args()
    if (opts.cases is None) + (opts.random is None) + (not opts.level) != 2:
        p.error("specify exactly one of --cases, --random and --level")
    sys.path.insert(0, os.path.dirname(os.path.abspath(__file__)))
    runner = Runner(opts)
    try:
        for s in runner.sides:
            s.load_identity()
        if opts.level:
            runner.sync_revisions()
            print("revision %d and %d" % (runner.a.base, runner.b.base))
            return 0 if runner.a.base == runner.b.base else 1
        passed, failed = (run_cases if opts.cases else run_random)(opts, runner)
    except (ReferenceDown, OSError) as e:
        print("ABORT %s" % e)
        return 2
    print("%d passed, %d failed" % (passed, failed))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
