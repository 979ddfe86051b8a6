"""Cases for the v3 JSON gateway.

Two prefixes mark responses that later etcd releases changed intentionally:
gw1/  specific to grpc-gateway v1 (etcd 3.4, 3.5); etcd 3.6 has v2 with a laxer JSON parser
v35/  specific to etcd 3.5
"""
import dsl
from dsl import *  # noqa: F401,F403

CASES = new_cases()
A3 = [put("a", "1"), put("b", "2"), put("c", "3")]

# ------------------------------------------------------------------ put / range
case("kv/put-then-get", put("foo", "bar"), get("foo"))
case("kv/get-missing-key", get("foo"))
case("kv/empty-value-is-a-key", put("e"), get("e"), put("e", ""), get("e"))
case("kv/version-and-revisions-grow", put("k", "1"), put("k", "2"), put("k", "3"), get("k"))
case("kv/recreate-resets-version", put("k", "1"), put("k", "2"), rm("k"), put("k", "3"), get("k"))
case("kv/put-prev-kv", put("k", "1", prev_kv=True), put("k", "2", prev_kv=True), put("k", "2", prev_kv=True))
case("kv/ignore-value", put("k", "v"), put("k", ignore_value=True), get("k"))
case("kv/ignore-value-of-missing-key", put("k", ignore_value=True), get("k"))
case("kv/ignore-value-with-value", put("k", "v"), put("k", "w", ignore_value=True), get("k"))
case("kv/ignore-lease-keeps-lease", grant(1001), put("k", "v", lease=1001), put("k", "w", ignore_lease=True),
     get("k"), ttl(1001))
case("kv/binary-key-and-value", put(b"\x00\xff\xfe", bytes(range(256))), get(b"\x00\xff\xfe"))
case("kv/range-is-half-open", A3, get("a", "c"), get("a", "b"), get("b", "z"))
case("kv/range-end-zero-is-from-key", A3, get("b", END), get(b"\0", END), get(b"\xff", END))
case("kv/prefix-of-0xff", put(b"\xff", "1"), put(b"\xff\xff", "2"), put(b"\xff\x01", "3"), get(b"\xff", pfx(b"\xff")))
case("kv/range-end-not-above-key", A3, get("b", "b"), get("b", "a"), rm("b", "b"), rm("b", "a"), getall())
case("kv/limit-and-more", A3, getall(limit=1), getall(limit=2), getall(limit=3), getall(limit=4))
case("kv/limit-zero-and-negative", A3, getall(limit=0), getall(limit=-1))
case("kv/count-only", A3, getall(count_only=True), getall(count_only=True, limit=1), get("x", count_only=True))
case("kv/keys-only", A3, getall(keys_only=True), get("a", keys_only=True))
case("kv/sort-key-descending-with-limit", A3, getall(sort_order="DESCEND", limit=2),
     getall(sort_order="ASCEND", sort_target="KEY", limit=2))
case("kv/sort-by-mod", A3, put("a", "9"), getall(sort_target="MOD", sort_order="DESCEND"),
     getall(sort_target="MOD", sort_order="ASCEND", limit=1))
case("kv/sort-target-without-order-ascends", A3, put("a", "9"), getall(sort_target="MOD"), getall(sort_target="MOD", limit=2))
case("kv/sort-by-value", put("a", "z"), put("b", "y"), put("c", "x"), getall(sort_target="VALUE", sort_order="ASCEND"),
     getall(sort_target="VALUE", sort_order="DESCEND", limit=2))
case("kv/min-max-mod-revision", A3, put("a", "9"), getall(min_mod_revision=Rev(3)), getall(max_mod_revision=Rev(3)),
     getall(min_mod_revision=Rev(2), max_mod_revision=Rev(3)))
case("kv/filters-count-is-unfiltered", A3, getall(min_create_revision=Rev(3)), getall(min_create_revision=Rev(3), limit=1),
     getall(max_create_revision=Rev(1), limit=1))
case("kv/filters-with-keys-only-and-count-only", A3, getall(min_mod_revision=Rev(2), keys_only=True),
     getall(min_mod_revision=Rev(2), count_only=True))
case("kv/read-past-revisions", put("k", "1"), put("k", "2"), rm("k"), put("k", "4"), get("k", revision=Rev(1)),
     get("k", revision=Rev(2)), get("k", revision=Rev(3)), get("k", revision=Rev(4)), getall(revision=Rev(0)))
case("kv/negative-revision-means-latest", put("k", "1"), get("k", revision=-1), get("k", revision=-7))
case("kv/serializable-read", put("k", "1"), get("k", serializable=True), getall(serializable=True, revision=Rev(1)))
case("kv/delete-one-and-missing", put("k", "1"), rm("k"), rm("k"), rm("k", prev_kv=True))
case("kv/delete-range-is-one-revision", A3, rm("a", "c", prev_kv=True), getall())
case("kv/delete-all", A3, rm(b"\0", END), getall(count_only=True))
case("kv/future-revision", put("k", "1"), get("k", revision=Rev(2)), get("k", revision=Rev(1000)))

# ------------------------------------------------------------------ txn
case("txn/empty", txn(), txn(compare=[cmp("k", "VERSION", "=", 1)]))
case("txn/create-if-absent", txn([cmp("k", "CREATE", "=", 0)], [opput("k", "1")], [opget("k")]),
     txn([cmp("k", "CREATE", "=", 0)], [opput("k", "2")], [opget("k")]))
case("txn/compare-each-target", put("k", "m"), put("k", "n"),
     txn([cmp("k", "VERSION", "=", 2), cmp("k", "CREATE", "=", Rev(1)), cmp("k", "MOD", "=", Rev(2)),
          cmp("k", "VALUE", "=", "n"), cmp("k", "LEASE", "=", 0)], [opget("k")]))
case("txn/compare-greater-less-not-equal", put("k", "m"), txn([cmp("k", "VALUE", ">", "l")]), txn([cmp("k", "VALUE", "<", "l")]),
     txn([cmp("k", "VALUE", "!=", "l")]), txn([cmp("k", "VERSION", ">", 1)]), txn([cmp("k", "MOD", "<", Rev(2))]))
case("txn/compare-value-of-missing-key-always-fails", txn([cmp("no", "VALUE", "=", "")]), txn([cmp("no", "VALUE", "!=", "x")]),
     txn([cmp("no", "VALUE", "<", "x")]))
case("txn/compare-missing-key-counts-as-zero", txn([cmp("no", "VERSION", "=", 0), cmp("no", "MOD", "=", 0),
     cmp("no", "LEASE", "=", 0)]), txn([cmp("no", "VERSION", ">", 0)]), txn([cmp("no", "VERSION", "<", 1)]))
case("txn/compare-without-operand-means-zero", put("k", "v"), txn([cmp("k", "VERSION", ">")]), txn([cmp("k", "VALUE", ">")]),
     txn([cmp("none", "MOD", "=")]))
case("txn/compare-over-a-range", A3, txn([cmp("a", "VERSION", "=", 1, end="d")]), put("b", "9"),
     txn([cmp("a", "VERSION", "=", 1, end="d")]), txn([cmp("x", "VERSION", "=", 0, end="z")]))
case("txn/compare-range-from-key", A3, txn([cmp("b", "VERSION", "<", 2, end=END)]), txn([cmp(b"\0", "VALUE", ">", "1", end=END)]))
case("txn/one-revision-for-all-puts", txn(success=[opput("a", "1"), opput("b", "2"), opput("c", "3")]), getall())
case("txn/reads-see-earlier-writes", put("a", "0"), txn(success=[opget("a"), opput("a", "1"), opget("a"), oprm("b"), opget("a")]))
case("txn/read-only-keeps-revision", A3, txn(success=[opget("a"), opget("b")]), txn(success=[opget("zz")]))
case("txn/delete-then-count", A3, txn(success=[oprm("a", "c", prev_kv=True), opget("a", END)]), getall())
case("txn/empty-delete-keeps-revision", txn(success=[oprm("none"), oprm("n", "o")]), getall())
case("txn/put-prev-kv-inside", put("a", "0"), txn(success=[opput("a", "1", prev_kv=True), opput("b", "1", prev_kv=True)]))
case("txn/duplicate-put", txn(success=[opput("a", "1"), opput("a", "2")]), getall())
case("txn/put-inside-deleted-range", put("b", "0"), txn(success=[oprm("a", "c"), opput("b", "2")]),
     txn(success=[opput("b", "2"), oprm("b")]), getall())
case("txn/put-may-overlap-delete-from-key", put("b", "0"), txn(success=[oprm("a", END), opput("b", "2")]), getall())
case("txn/duplicate-in-untaken-branch", txn(success=[opput("x", "1")], failure=[opput("a", "1"), opput("a", "2")]), getall())
case("txn/nested", put("a", "1"), txn(success=[opput("b", "1"), optxn([cmp("a", "VALUE", "=", "1")],
     [opput("c", "then")], [opput("c", "else")]), opget("c")]), getall())
case("txn/nested-compares-see-initial-state", txn(success=[opput("a", "1"), optxn([cmp("a", "VERSION", "=", 0)],
     [opput("b", "before")], [opput("b", "after")])]), getall())
case("txn/nested-two-levels", txn(success=[optxn([], [optxn([cmp("z", "VERSION", "=", 0)], [opput("z", "1")]),
     opget("z")])]), get("z"))
case("txn/same-key-in-both-branches-of-a-child", txn(success=[optxn([cmp("q", "VERSION", ">", 0)], [opput("k", "1")],
     [opput("k", "2")])]), get("k"))
case("txn/same-key-in-two-children", txn(success=[optxn([], [opput("k", "1")]), optxn([], [opput("k", "2")])]), getall())
case("txn/range-options-inside", A3, txn(success=[opget("a", END, limit=2), opget("a", END, sort_order="DESCEND", keys_only=True),
     opget("a", END, count_only=True), opget("a", revision=Rev(1))]))
case("txn/future-revision-inside-aborts-all", txn(success=[opput("a", "1"), opget("a", revision=Rev(9))]), getall())
case("txn/missing-lease-inside-aborts-all", txn(success=[opput("a", "1"), opput("b", "1", lease=999999)]), getall())
case("txn/ignore-value-inside", put("a", "1"), txn(success=[opput("a", ignore_value=True), opput("b", ignore_value=True)]),
     txn(success=[opput("a", ignore_value=True)]), getall())
case("txn/empty-op-and-empty-key", txn(success=[{}]), txn(success=[opput("")]), txn([cmp("", "VERSION", "=", 0)]),
     txn(success=[{"request_range": {}}]))
case("txn/too-many-operations", txn(success=[opput("k%d" % i, "v") for i in range(129)]), getall(count_only=True))
case("txn/128-operations", txn(success=[opput("k%03d" % i, "v") for i in range(128)]), getall(count_only=True))

# ------------------------------------------------------------------ compaction
case("compact/reads-below-fail", put("k", "1"), put("k", "2"), put("k", "3"), compact(Rev(2)), get("k", revision=Rev(1)),
     get("k", revision=Rev(2)), get("k", revision=Rev(3)), get("k"))
case("compact/twice-and-backwards", put("k", "1"), put("k", "2"), compact(Rev(2)), compact(Rev(2)), compact(Rev(1)), compact(0))
case("compact/future", put("k", "1"), compact(Rev(2)), compact(Rev(1)))
case("compact/physical", put("k", "1"), put("k", "2"), compact(Rev(2), physical=True), get("k", revision=Rev(1)), get("k"))
case("compact/deleted-key-at-compacted-revision", put("k", "1"), rm("k"), put("j", "1"), compact(Rev(2)),
     get("k", revision=Rev(2)), get("k", revision=Rev(3)), getall())
case("compact/txn-read-below", put("k", "1"), put("k", "2"), compact(Rev(2)), txn(success=[opget("k", revision=Rev(1))]),
     txn(success=[opput("n", "1"), opget("k", revision=Rev(1))]), txn(success=[opget("k", revision=-1)]), getall())

# ------------------------------------------------------------------ leases
case("lease/grant-put-revoke", grant(1001), put("k", "v", lease=1001), get("k"), revoke(1001), get("k"))
case("lease/revoke-deletes-all-keys-in-one-revision", grant(1001), put("a", "1", lease=1001), put("b", "1", lease=1001),
     put("c", "1"), revoke(1001), getall())
case("lease/grant-same-id", grant(1001), grant(1001), leases())
case("lease/short-ttl-is-raised", grant(1001, 1), grant(1002, 0), grant(1003, -9))
case("lease/too-large-ttl", grant(1001, 9000000001), grant(1002, 9000000000), leases())
case("lease/server-chooses-id", grant(save={"l": "ID"}), put("k", "v", lease=Var("l")), get("k"), revoke(Var("l")), get("k"))
case("lease/time-to-live-lists-keys", grant(1001, 500), put("b", "", lease=1001), put("a", "", lease=1001), ttl(1001), ttl(1001, False))
case("lease/time-to-live-of-unknown", ttl(424242), ttl(0))
case("lease/put-moves-key-to-other-lease", grant(1001), grant(1002), put("k", "1", lease=1001), put("k", "2", lease=1002),
     revoke(1001), get("k"), ttl(1002))
case("lease/put-without-lease-detaches", grant(1001), put("k", "1", lease=1001), put("k", "2"), ttl(1001), revoke(1001), get("k"))
case("lease/delete-detaches", grant(1001), put("k", "1", lease=1001), rm("k"), ttl(1001), put("k", "2"), revoke(1001), get("k"))
case("lease/put-with-unknown-lease", put("k", "1", lease=777), get("k"), revoke(777))
case("lease/keepalive-once-and-unknown", grant(1001, 300), keepalive(1001), keepalive(1001, 1001), keepalive(555))
case("lease/expiry-deletes-keys", grant(1001, 1), put("k", "1", lease=1001),
     poll(get("k"), lambda d: "kvs" not in d), ttl(1001), leases())

# ------------------------------------------------------------------ watch
case("watch/live-put-and-delete", watch(wcreate("k"), during=[put("k", "1"), put("x", "1"), rm("k")], want=3))
case("watch/prefix", watch(wcreate("p/", pfx("p/")), during=[put("p/1", "1"), put("q", "1"), put("p/2", "1")], want=3))
case("watch/from-key", A3, watch(wcreate("b", END, start_revision=Rev(1)), want=3))
case("watch/history", put("k", "1"), put("k", "2"), rm("k"), put("k", "3"), watch(wcreate("k", start_revision=Rev(1)), want=5))
case("watch/history-then-live", put("k", "1"), watch(wcreate("k", start_revision=Rev(1)), during=[sleep(0.3), put("k", "2")], want=3))
case("watch/prev-kv", put("k", "1"), watch(wcreate("k", prev_kv=True), during=[put("k", "2"), rm("k"), put("k", "3")], want=4))
case("watch/prev-kv-compacted", put("k", "1"), put("k", "2"), compact(Rev(2)),
     watch(wcreate("k", prev_kv=True, start_revision=Rev(2)), want=2))
case("watch/filter-noput", watch(wcreate("k", filters=["NOPUT"]), during=[put("k", "1"), rm("k"), put("k", "2"), rm("k")], want=3))
case("watch/txn-events-share-a-revision", watch(wcreate(b"\0", END), during=[txn(success=[opput("a", "1"), opput("b", "1"),
     oprm("zz")])], want=3))
case("watch/delete-range-order", A3, watch(wcreate(b"\0", END), during=[rm(b"\0", END)], want=4))
case("watch/compacted-start", put("k", "1"), put("k", "2"), put("k", "3"), compact(Rev(3)),
     watch(wcreate("k", start_revision=Rev(1)), want=2))
case("watch/at-compacted-revision", put("k", "1"), put("k", "2"), compact(Rev(2)), watch(wcreate("k", start_revision=Rev(2)), want=2))
case("watch/future-start", watch(wcreate("k", start_revision=Rev(3)), during=[put("k", "1"), put("k", "2"), put("k", "3")], want=2))
case("watch/empty-range", watch(wcreate("b", "a"), want=1), watch(wcreate("b", "b"), want=1))
case("watch/two-watchers-own-ids", watch(wcreate("a", watch_id=7), wcreate("b", watch_id=8), during=[put("a", "1"), put("b", "1")], want=4))
case("watch/duplicate-id", watch(wcreate("a", watch_id=7), wcreate("b", watch_id=7), want=2))
case("watch/cancel", watch(wcreate("a"), wcreate("b"), wcancel(0), during=[sleep(0.2), put("a", "1"), put("b", "1")], want=4))
case("watch/progress-request", put("k", "1"), watch(wcreate("k"), WPROGRESS, want=2))
case("watch/lease-revoke-events", grant(1001), put("b", "1", lease=1001), put("a", "1", lease=1001),
     watch(wcreate(b"\0", END), during=[revoke(1001)], want=3))
case("watch/large-history-with-fragments", *[put("big%d" % i, "x" * 900000) for i in range(3)],
     watch(wcreate("big", pfx("big"), start_revision=Rev(1), fragment=True), want=4, timeout=6))

# ------------------------------------------------------------------ auth
case("auth/enable-needs-root", post("/v3/auth/enable"), user("root", ROOTPW), post("/v3/auth/enable"), post("/v3/auth/status"))
case("auth/status-and-revision", post("/v3/auth/status"), user("u1"), post("/v3/auth/status"), auth_on(), post("/v3/auth/status", headers=auth(Var("root"))))
case("auth/no-token", auth_on(), put("k", "1"), get("k"), rm("k"), txn(success=[opput("k", "1")]), post("/v3/auth/user/list"))
case("auth/bad-token", auth_on(), put("k", "1", token="nonsense"), get("k", token="a.b"), get("k", token=""))
case("auth/root-has-all-permissions", auth_on(), put("k", "1", token=Var("root")), getall(token=Var("root")), rm("k", token=Var("root")))
case("auth/read-write-roles", auth_on(user("u1"), *role("r", ("READ", "a", None), ("WRITE", "b", None)), grantrole("u1", "r")),
     login("u1", "pw", "u"), get("a", token=Var("u")), put("a", "1", token=Var("u")), put("b", "1", token=Var("u")),
     get("b", token=Var("u")), rm("b", token=Var("u")))
case("auth/range-permission", auth_on(user("u1"), *role("r", ("READWRITE", "p/", pfx("p/"))), grantrole("u1", "r")),
     login("u1", "pw", "u"), put("p/1", "1", token=Var("u")), getp("p/", token=Var("u")), get("p/1", "p/5", token=Var("u")),
     get("p", "q", token=Var("u")), rmp("p/", token=Var("u")), rm("p", token=Var("u")))
case("auth/adjacent-permissions-merge", auth_on(user("u1"), *role("r", ("READ", "a", "b"), ("READ", "b", "c")), grantrole("u1", "r")),
     login("u1", "pw", "u"), get("a", "c", token=Var("u")), get("a", "d", token=Var("u")))
case("auth/txn-needs-every-permission", auth_on(user("u1"), *role("r", ("READWRITE", "a", None)), grantrole("u1", "r")),
     login("u1", "pw", "u"), txn([cmp("a", "VERSION", "=", 0)], [opput("a", "1")], token=Var("u")),
     txn([cmp("b", "VERSION", "=", 0)], [opput("a", "1")], token=Var("u")),
     txn([], [opput("a", "1")], [opput("b", "1")], token=Var("u")))
case("auth/wrong-password-and-user", auth_on(), login("root", "bad", "x"), login("nobody", "bad", "x"), login("", "", "x"))
case("auth/authenticate-while-disabled", login("root", "x", "x"), post("/v3/auth/disable"))
case("auth/users-crud", user("u1"), user("u1"), user(""), post("/v3/auth/user/get", {"name": "u1"}),
     post("/v3/auth/user/get", {"name": "u9"}), post("/v3/auth/user/list"), post("/v3/auth/user/delete", {"name": "u1"}),
     post("/v3/auth/user/delete", {"name": "u1"}), post("/v3/auth/user/list"))
case("auth/roles-crud", *role("r"), *role("r"), *role(""), post("/v3/auth/role/get", {"role": "r"}), post("/v3/auth/role/get", {"role": "x"}),
     post("/v3/auth/role/list"), post("/v3/auth/role/delete", {"role": "r"}), post("/v3/auth/role/delete", {"role": "r"}))
case("auth/permission-crud", *role("r", ("READ", "b", None), ("WRITE", "a", "c"), ("READWRITE", "b", None)),
     post("/v3/auth/role/get", {"role": "r"}), post("/v3/auth/role/revoke", {"role": "r", "key": b64("b")}),
     post("/v3/auth/role/revoke", {"role": "r", "key": b64("b")}), post("/v3/auth/role/revoke", {"role": "r", "key": b64("a")}),
     post("/v3/auth/role/get", {"role": "r"}), post("/v3/auth/role/grant", {"name": "r"}))
case("auth/grant-and-revoke-role-of-user", user("u1"), *role("r2"), *role("r1"), grantrole("u1", "r2"), grantrole("u1", "r1"),
     grantrole("u1", "r1"), grantrole("u1", "zz"), grantrole("zz", "r1"), post("/v3/auth/user/get", {"name": "u1"}),
     post("/v3/auth/user/revoke", {"name": "u1", "role": "r1"}), post("/v3/auth/user/revoke", {"name": "u1", "role": "r1"}),
     post("/v3/auth/role/delete", {"role": "r2"}), post("/v3/auth/user/get", {"name": "u1"}))
case("auth/root-is-protected", auth_on(), *[post(p, b, headers=auth(Var("root"))) for p, b in (
     ("/v3/auth/user/delete", {"name": "root"}), ("/v3/auth/role/delete", {"role": "root"}),
     ("/v3/auth/user/revoke", {"name": "root", "role": "root"}))])
case("auth/password-change-invalidates-tokens", auth_on(user("u1"), *role("r", ("READWRITE", "a", None)), grantrole("u1", "r")),
     login("u1", "pw", "u"), put("a", "1", token=Var("u")),
     post("/v3/auth/user/changepw", {"name": "u1", "password": "new"}, headers=auth(Var("root"))),
     put("a", "2", token=Var("u")), login("u1", "pw", "u"), login("u1", "new", "u"), put("a", "3", token=Var("u")))
case("v35/watch-without-permission", auth_on(user("u1"), *role("r", ("READ", "a", None)), grantrole("u1", "r")),
     login("u1", "pw", "u"), watch(wcreate("b"), token=Var("u"), want=1), watch(wcreate("a", "c"), token=Var("u"), want=1))
case("auth/watch-with-permission", auth_on(user("u1"), *role("r", ("READ", "a", "c")), grantrole("u1", "r")), login("u1", "pw", "u"),
     watch(wcreate("a", "c"), token=Var("u"), during=[put("b", "1", token=Var("root"))], want=2))

# ------------------------------------------------------------------ maintenance, cluster
case("maintenance/status", put("k", "1"), post("/v3/maintenance/status"))
case("maintenance/alarm-blocks-writes", put("k", "1"), post("/v3/maintenance/alarm", {"action": "ACTIVATE", "alarm": "NOSPACE"}),
     put("k", "2"), txn(success=[opput("k", "2")]), txn(success=[opget("k")]), grant(1001), rm("k"), get("k"),
     http_get("/health"), post("/v3/maintenance/alarm"),
     post("/v3/maintenance/alarm", {"action": "DEACTIVATE", "alarm": "NOSPACE"}), put("k", "3"), http_get("/health"))
case("maintenance/alarm-get-and-repeat", post("/v3/maintenance/alarm", {"action": "GET"}),
     *[post("/v3/maintenance/alarm", {"action": "ACTIVATE", "alarm": "NOSPACE", "memberID": "5"})] * 2,
     post("/v3/maintenance/alarm", {"alarm": "NOSPACE"}), post("/v3/maintenance/alarm", {"alarm": "CORRUPT"}),
     *[post("/v3/maintenance/alarm", {"action": "DEACTIVATE", "alarm": "NOSPACE", "memberID": "5"})] * 2)
case("maintenance/defragment", put("k", "1"), post("/v3/maintenance/defragment"), get("k"))
case("maintenance/snapshot-checksum", put("k", "1"), post("/v3/maintenance/snapshot"))
case("maintenance/move-leader-to-unknown-member", post("/v3/maintenance/transfer-leadership", {"targetID": "5"}))
case("cluster/member-list", post("/v3/cluster/member/list"), post("/v3/cluster/member/list", {"linearizable": True}))
case("cluster/learner-add-remove", post("/v3/cluster/member/add", {"peerURLs": ["http://127.0.0.1:1"], "isLearner": True}, save={"m": "member.ID"}),
     post("/v3/cluster/member/list"), post("/v3/cluster/member/promote", {"ID": Var("m")}),
     post("/v3/cluster/member/add", {"peerURLs": ["http://127.0.0.1:2"], "isLearner": True}),
     post("/v3/cluster/member/remove", {"ID": Var("m")}), post("/v3/cluster/member/remove", {"ID": Var("m")}),
     post("/v3/cluster/member/list"))
case("cluster/unknown-member", *[post("/v3/cluster/member/" + v, {"ID": "12345", "peerURLs": ["http://127.0.0.1:3"]})
     for v in ("remove", "update", "promote")])

# ------------------------------------------------------------------ lock, election
case("lock/lock-and-unlock", grant(1001), post("/v3/lock/lock", {"name": b64("L"), "lease": 1001}, save={"k": "key"}),
     getp("L/"), post("/v3/lock/unlock", {"key": Var("k")}), getp("L/"))
case("lock/second-waits-for-first", grant(1001), grant(1002), post("/v3/lock/lock", {"name": b64("L"), "lease": 1001}, save={"k": "key"}),
     start("two", post("/v3/lock/lock", {"name": b64("L"), "lease": 1002})), join("two", blocked=True),
     post("/v3/lock/unlock", {"key": Var("k")}), join("two"), getp("L/"))
case("lock/unknown-lease", post("/v3/lock/lock", {"name": b64("L"), "lease": 31337}), getall(count_only=True))
case("election/campaign-leader-resign", grant(1001), post("/v3/election/campaign", {"name": b64("E"), "lease": 1001, "value": b64("me")},
     save={"key": "leader.key", "rev": "leader.rev"}), post("/v3/election/leader", {"name": b64("E")}),
     post("/v3/election/proclaim", {"leader": {"name": b64("E"), "key": Var("key"), "rev": Var("rev"), "lease": 1001}, "value": b64("me2")}),
     post("/v3/election/leader", {"name": b64("E")}),
     post("/v3/election/resign", {"leader": {"name": b64("E"), "key": Var("key"), "rev": Var("rev"), "lease": 1001}}),
     post("/v3/election/leader", {"name": b64("E")}))
case("election/missing-leader-field", post("/v3/election/proclaim", {"value": b64("x")}), post("/v3/election/resign"))

# ------------------------------------------------------------------ errors, bad input, HTTP surface
case("bad/empty-key", put("", "v"), get(""), rm(""), post("/v3/kv/put"), raw("/v3/kv/range", ""))
case("bad/malformed-json", *[raw("/v3/kv/put", t) for t in ("{", "[1]", '"x"', "{]", '{"key":}')])
case("gw1/null-and-trailing-bytes", raw("/v3/kv/range", "null"), raw("/v3/kv/range", '{"key":"YQ=="}trailing'), raw("/v3/kv/range", '{"key":null}'),
     raw("/v3/kv/txn", '{"success":[null]}'))
case("gw1/base64", *[raw("/v3/kv/range", '{"key":"%s"}' % t) for t in ("!!!", "YQ", "YQ=", "_-8=", "Y Q==")])
case("bad/wrong-types", *[raw("/v3/kv/range", '{"key":"YQ==",%s}' % t) for t in (
     '"limit":"x"', '"limit":1.5', '"serializable":"true"', '"serializable":1', '"limit":[]', '"limit":{}')],
     raw("/v3/kv/range", '{"key":1}'), raw("/v3/kv/range", '{"key":{}}'))
case("bad/quoted-and-unquoted-numbers", put("a", "1"), *[raw("/v3/kv/range", '{"key":"YQ==",%s}' % t) for t in (
     '"limit":"2"', '"limit":2', '"limit":null', '"revision":"-1"')])
case("gw1/enum-spelling", put("a", "1"), *[raw("/v3/kv/range", '{"key":"YQ==",%s}' % t) for t in (
     '"sort_order":"DESCEND"', '"sort_order":2', '"sort_order":"descend"', '"sort_order":"2"', '"sortOrder":"ASCEND"')])
case("bad/unknown-fields-are-ignored", raw("/v3/kv/put", '{"key":"YQ==","value":"MQ==","color":"red","x":{"y":[1]}}'), get("a"))
case("bad/camel-case-names", A3, raw("/v3/kv/range", '{"key":"YQ==","rangeEnd":"ZA==","keysOnly":true,"sortOrder":"DESCEND"}'))
case("gw1/unknown-paths", raw("/v3/nope", "{}"), raw("/v3/kv/nope", "{}"), raw("/v3/kv/range/", "{}"), http_get("/nope"),
     raw("/v3alpha/kv/range", '{"key":"YQ=="}'))
case("gw1/wrong-method", http_get("/v3/kv/range"), call("PUT", "/v3/kv/range", b"{}"), call("DELETE", "/v3/kv/range", None), call("POST", "/health", b""))
case("bad/old-v3beta-prefix", put("a", "1"), raw("/v3beta/kv/range", '{"key":"YQ=="}'))
case("bad/request-too-large", put("a", "x" * 1600000), get("a", count_only=True))
case("bad/largest-request", put("a", "x" * 1500000), get("a", count_only=True))
case("gw1/watch-malformed", call("POST", "/v3/watch", b"{"), call("POST", "/v3/watch", b'{"create_request":{"key":"!"}}'))
case("http/json-content-type", call("POST", "/v3/kv/put", b'{"key":"YQ=="}', {"Content-Type": "application/json"}), get("a"))
case("http/version-and-health", http_get("/version"), http_get("/health"))
case("http/alarm-excluded-health", post("/v3/maintenance/alarm", {"action": "ACTIVATE", "alarm": "NOSPACE"}), http_get("/health"),
     http_get("/health?exclude=NOSPACE"))
