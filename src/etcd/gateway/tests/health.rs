//! What probes and people ask first: health, readiness, version.

use super::*;

#[test]
fn health_names_the_first_thing_that_is_wrong() {
    run(async {
        use pb::AlarmType::{Corrupt, Nospace};
        let alarmed = || Node { alarms: vec![Nospace, Corrupt], ..Node::default() };
        let lonely = || Node { leader: false, ..Node::default() };
        let slow = || Node {
            reads: Err(Status::new(Code::Unavailable, "etcdserver: request timed out")),
            ..Node::default()
        };
        let cases = [
            (Node::default(), "", None),
            (alarmed(), "", Some("ALARM NOSPACE")),
            (alarmed(), "?exclude=NOSPACE", Some("ALARM CORRUPT")),
            (alarmed(), "?exclude=NOSPACE&exclude=CORRUPT", None),
            (alarmed(), "?exclude=nospace", Some("ALARM NOSPACE")),
            (alarmed(), "?exclude=", Some("ALARM NOSPACE")),
            (lonely(), "", Some("RAFT NO LEADER")),
            (lonely(), "?serializable=true", None),
            (lonely(), "?serializable=1", Some("RAFT NO LEADER")),
            (slow(), "", Some("RANGE ERROR:etcdserver: request timed out")),
            (slow(), "?serializable=true", None),
        ];
        for (node, query, reason) in cases {
            let fixture = Fixture::with_node(node);
            let path = format!("/health{query}");
            let response = fixture.send(request("GET", &path, full(""))).await;
            let content_type = header(&response, "content-type");
            assert_eq!(content_type, Some("text/plain; charset=utf-8"));
            let want = match reason {
                None => (200, "{\"health\":\"true\",\"reason\":\"\"}".to_owned()),
                Some(why) => (503, format!("{{\"health\":\"false\",\"reason\":\"{why}\"}}\n")),
            };
            assert_eq!((response.status().as_u16(), text(response).await), want, "{query}");
        }
    });
}

#[test]
fn probes_run_their_checks() {
    run(async {
        let learner = || Node { learner: true, ..Node::default() };
        let corrupt = || Node { alarms: vec![pb::AlarmType::Corrupt], ..Node::default() };
        let slow = || Node {
            reads: Err(Status::new(Code::Unavailable, "etcdserver: request timed out")),
            ..Node::default()
        };
        let all = "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n[+]non_learner ok\nok\n";
        let cases = [
            (Node::default(), "/livez", 200, "ok\n"),
            (Node::default(), "/livez?verbose", 200, "[+]serializable_read ok\nok\n"),
            (Node::default(), "/readyz", 200, "ok\n"),
            (Node::default(), "/readyz?verbose", 200, all),
            (Node::default(), "/readyz/non_learner", 200, "ok\n"),
            (Node::default(), "/livez/non_learner", 404, "404 page not found\n"),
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
        for (node, path, status, body) in cases {
            let got = Fixture::with_node(node).call("GET", path, "").await;
            assert_eq!(got, (status, body.to_owned()), "{path}");
        }
    });
}

#[test]
fn version_names_server_and_cluster() {
    run(async {
        let fixture = Fixture::new();
        let response = fixture.send(request(Method::GET.as_str(), "/version", full(""))).await;
        assert_eq!(header(&response, "content-type"), Some("application/json"));
        assert_eq!(text(response).await, r#"{"etcdserver":"3.6.0","etcdcluster":"3.6.0"}"#);
    });
}
