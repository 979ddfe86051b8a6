//! Tests of the health, readiness and version endpoints.

use super::*;

#[test]
fn health_reports_first_failure() {
    run(async {
        use pb::AlarmType::{Corrupt, Nospace};
        let alarmed = || FakeHealth { alarms: vec![Nospace, Corrupt], ..FakeHealth::default() };
        let leaderless = || FakeHealth { leader: false, ..FakeHealth::default() };
        let slow = || FakeHealth {
            reads: Err(Status::new(Code::Unavailable, "etcdserver: request timed out")),
            ..FakeHealth::default()
        };
        let cases = [
            (FakeHealth::default(), "", None),
            (alarmed(), "", Some("ALARM NOSPACE")),
            (alarmed(), "?exclude=NOSPACE", Some("ALARM CORRUPT")),
            (alarmed(), "?exclude=NOSPACE&exclude=CORRUPT", None),
            (alarmed(), "?exclude=nospace", Some("ALARM NOSPACE")),
            (alarmed(), "?exclude=", Some("ALARM NOSPACE")),
            (leaderless(), "", Some("RAFT NO LEADER")),
            (leaderless(), "?serializable=true", None),
            (leaderless(), "?serializable=1", Some("RAFT NO LEADER")),
            (slow(), "", Some("RANGE ERROR:etcdserver: request timed out")),
            (slow(), "?serializable=true", None),
        ];
        for (health, query, reason) in cases {
            let fixture = Fixture::with_health(health);
            let path = format!("/health{query}");
            let response = fixture.send(request("GET", &path, full(""))).await;
            let content_type = header(&response, "content-type");
            assert_eq!(content_type, Some("text/plain; charset=utf-8"));
            let want = match reason {
                None => (200, "{\"health\":\"true\",\"reason\":\"\"}".to_owned()),
                Some(reason) => {
                    (503, format!("{{\"health\":\"false\",\"reason\":\"{reason}\"}}\n"))
                }
            };
            assert_eq!((response.status().as_u16(), text(response).await), want, "{query}");
        }
    });
}

#[test]
fn probes_run_their_checks() {
    run(async {
        let learner = || FakeHealth { learner: true, ..FakeHealth::default() };
        let corrupt =
            || FakeHealth { alarms: vec![pb::AlarmType::Corrupt], ..FakeHealth::default() };
        let slow = || FakeHealth {
            reads: Err(Status::new(Code::Unavailable, "etcdserver: request timed out")),
            ..FakeHealth::default()
        };
        let all = "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n[+]non_learner ok\nok\n";
        let cases = [
            (FakeHealth::default(), "/livez", 200, "ok\n"),
            (FakeHealth::default(), "/livez?verbose", 200, "[+]serializable_read ok\nok\n"),
            (FakeHealth::default(), "/readyz", 200, "ok\n"),
            (FakeHealth::default(), "/readyz?verbose", 200, all),
            (FakeHealth::default(), "/readyz/non_learner", 200, "ok\n"),
            (FakeHealth::default(), "/livez/non_learner", 404, "404 page not found\n"),
            (slow(), "/livez", 200, "ok\n"),
            (slow(), "/readyz?exclude=linearizable_read", 200, "ok\n"),
            (
                slow(),
                "/readyz/linearizable_read",
                503,
                "[-]linearizable_read failed: etcdserver: request timed out\n\n",
            ),
            (
                learner(),
                "/readyz/non_learner",
                503,
                "[-]non_learner failed: not supported for learner\n\n",
            ),
            (
                corrupt(),
                "/readyz?exclude=linearizable_read&exclude=non_learner",
                503,
                "[-]data_corruption failed: alarm activated: CORRUPT\n[+]serializable_read ok\n\n",
            ),
        ];
        for (health, path, status, body) in cases {
            let got = Fixture::with_health(health).call("GET", path, "").await;
            assert_eq!(got, (status, body.to_owned()), "{path}");
        }
    });
}

#[test]
fn reports_server_and_cluster_version() {
    run(async {
        let fixture = Fixture::new();
        let response = fixture.send(request(Method::GET.as_str(), "/version", full(""))).await;
        assert_eq!(header(&response, "content-type"), Some("application/json"));
        assert_eq!(text(response).await, r#"{"etcdserver":"3.7.0","etcdcluster":"3.7.0"}"#);
    });
}
