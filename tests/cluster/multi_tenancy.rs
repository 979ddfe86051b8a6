//! One tenant cannot harm the store, the nodes or another tenant through the Kubernetes API.

use anyhow::{Context as _, Result, bail, ensure};
use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use futures::{StreamExt as _, future::select_all};
use ring::signature::{ECDSA_P256_SHA256_FIXED, UnparsedPublicKey};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tripod_test_support::{
    cluster::START_TIMEOUT,
    tenants::{Fixture, expect, sleep_template, workload},
    wait,
};

const CONFIG_MAPS: &str = "/api/v1/namespaces/a/configmaps";
const PODS: &str = "/api/v1/namespaces/a/pods";

fn config_map(name: &str, fill: usize) -> Value {
    json!({ "metadata": { "name": name }, "data": { "a": (fill % 10).to_string().repeat(200_000) } })
}

/// An agent refuses a large response, and could then never list the objects of the other tenants.
#[tokio::test]
async fn page_of_large_objects_ends_before_its_limit() -> Result<()> {
    let fixture = Fixture::start(&[]).await?;
    let path = "/api/v1/namespaces/default/secrets";
    for name in 10..24 {
        let secret = json!({ "metadata": { "name": name.to_string() }, "data": { "a": "a".repeat(1_350_000) } });
        fixture.call("POST", path, secret).await?;
    }
    // The store answers the first, and the cache the second.
    for query in ["limit=500", "limit=500&labelSelector=!a"] {
        let first = fixture.call("GET", &format!("{path}?{query}"), Value::Null).await?;
        let token = first["metadata"]["continue"].as_str().context("one page")?;
        let next = format!("{path}?{query}&continue={token}");
        let second = fixture.call("GET", &next, Value::Null).await?;
        let counts = [first, second].map(|page| page["items"].as_array().map(Vec::len));
        ensure!(counts == [Some(13), Some(1)], "{query}: {counts:?}");
    }
    // A deletion has no next page.
    fixture.call("DELETE", &format!("{path}?limit=500"), Value::Null).await?;
    ensure!(fixture.call("GET", path, Value::Null).await?["items"] == json!([]));
    fixture.cluster.close()
}

#[tokio::test]
async fn flooding_tenant_gets_429_while_heartbeats_and_others_pass() -> Result<()> {
    let fixture = Fixture::start(&[]).await?;
    fixture.add_tenant("a", "admin").await?;
    fixture.add_tenant("b", "admin").await?;
    // Each request has its own service account and never sends its body.
    let mut stalled = Vec::new();
    for number in 0..170 {
        let mut stream = fixture.kube.connect(fixture.port.number, &[]).await?;
        let user = format!("impersonate-user: system:serviceaccount:a:robot{number}");
        let head = format!(
            "POST {CONFIG_MAPS} HTTP/1.1\r\nhost: a\r\n{user}\r\ncontent-length: 9\r\n\r\n"
        );
        stream.write_all(head.as_bytes()).await?;
        stream.flush().await?;
        stalled.push(stream);
    }
    let responses = stalled.iter_mut().map(|stream| {
        Box::pin(async move {
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(stream.read_u8().await?);
            }
            anyhow::Ok(String::from_utf8(head)?.to_lowercase())
        })
    });
    let first = tokio::time::timeout(START_TIMEOUT, select_all(responses)).await?.0?;
    ensure!(first.starts_with("http/1.1 429") && first.contains("retry-after: 1"), "{first}");

    let node = [("impersonate-user", "system:node:n1"), ("impersonate-group", "system:nodes")];
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
    expect(
        201,
        fixture.send(&node, "POST", leases, &json!({ "metadata": { "name": "n1" } })).await?,
    )?;
    expect(200, fixture.as_tenant("b", "GET", "/api/v1/namespaces/b/pods", &Value::Null).await?)?;
    let metrics = fixture.text("/metrics").await?;
    ensure!(metrics.contains("apiserver_flowcontrol_rejected_requests_total{"), "{metrics}");
    drop(stalled);
    wait::eventually("free seats", START_TIMEOUT * 3, || async {
        expect(200, fixture.as_tenant("a", "GET", PODS, &Value::Null).await?)
    })
    .await?;
    fixture.cluster.close()
}

#[tokio::test]
async fn namespace_storage_is_limited_for_users_and_controllers() -> Result<()> {
    let fixture = Fixture::start(&["--namespace-storage-bytes=500000"]).await?;
    fixture.add_tenant("a", "admin").await?;
    for name in ["one", "two"] {
        expect(201, fixture.as_tenant("a", "POST", CONFIG_MAPS, &config_map(name, 0)).await?)?;
    }
    let sets = "/apis/apps/v1/namespaces/a/replicasets";
    expect(201, fixture.as_tenant("a", "POST", sets, &workload(i32::MAX)).await?)?;
    fixture.wait_for(sets, "/items/0/status/conditions/0/type", json!("ReplicaFailure")).await?;
    let full =
        expect(403, fixture.as_tenant("a", "POST", CONFIG_MAPS, &config_map("three", 0)).await?)?;
    ensure!(full.text().contains("--namespace-storage-bytes"), "{}", full.text());
    fixture.assert_others_are_served("b").await?;
    expect(200, fixture.as_tenant("a", "DELETE", &format!("{sets}/a"), &Value::Null).await?)?;
    wait::eventually("free space", START_TIMEOUT * 3, || async {
        expect(201, fixture.as_tenant("a", "POST", CONFIG_MAPS, &config_map("three", 0)).await?)
    })
    .await?;
    // This one alone takes its namespace far beyond the limit.
    fixture.add_tenant("c", "admin").await?;
    let (sets, mut large) = ("/apis/apps/v1/namespaces/c/replicasets", workload(1));
    large["spec"]["template"]["spec"]["containers"][0]["args"] = json!(["a".repeat(700_000)]);
    expect(201, fixture.as_tenant("c", "POST", sets, &large).await?)?;
    fixture.wait_for(sets, "/items/0/status/conditions/0/type", json!("ReplicaFailure")).await?;
    fixture.cluster.close()
}

#[tokio::test]
async fn update_churn_is_throttled_before_the_store_is_full() -> Result<()> {
    let fixture = Fixture::start(&["--quota-backend-bytes=8000000"]).await?;
    fixture.add_tenant("a", "admin").await?;
    expect(201, fixture.as_tenant("a", "POST", CONFIG_MAPS, &config_map("one", 0)).await?)?;
    let path = format!("{CONFIG_MAPS}/one");
    for round in 1..100 {
        // A list waits for the watch cache, from which usage is counted.
        fixture.text(PODS).await?;
        let response = fixture.as_tenant("a", "PUT", &path, &config_map("one", round)).await?;
        if response.status != 200 {
            ensure!(expect(429, response)?.header("retry-after").is_some());
            fixture.assert_others_are_served("b").await?;
            return fixture.cluster.close();
        }
    }
    bail!("more than the quota was written")
}

#[tokio::test]
async fn finalizers_and_node_leases_cannot_fill_the_store() -> Result<()> {
    let flags = ["--quota-backend-bytes=8000000", "--namespace-storage-bytes=1000000"];
    let fixture = Fixture::start(&flags).await?;
    fixture.add_tenant("a", "admin").await?;
    let finalizers = |count: usize| {
        let names: Vec<String> = (0..count).map(|number| format!("a.io/{number}")).collect();
        json!({ "metadata": { "finalizers": names } })
    };
    let is_accepted = async |method: &str, name: &str, body: Value| -> Result<bool> {
        // A list waits for the watch cache, from which usage is counted.
        fixture.text(PODS).await?;
        let response =
            fixture.as_tenant("a", method, &format!("{CONFIG_MAPS}{name}"), &body).await?;
        ensure!([200, 201, 429].contains(&response.status), "{method} {name}: {}", response.text());
        Ok(response.status != 429)
    };
    let names = ["/one", "/two", "/three", "/four"];
    for name in names {
        let mut object = config_map(&name[1..], 0);
        object["metadata"]["finalizers"] = finalizers(8)["metadata"]["finalizers"].take();
        ensure!(is_accepted("POST", "", object).await?);
    }
    let mut round = 1;
    while is_accepted("PATCH", "/one", json!({ "data": config_map("", round)["data"] })).await? {
        round += 1;
    }
    let mut accepted = Vec::new();
    for name in names {
        accepted.push(is_accepted("DELETE", name, Value::Null).await?);
        for count in (1..8).rev() {
            accepted.push(is_accepted("PATCH", name, finalizers(count)).await?);
        }
    }
    ensure!(accepted[..2] == [true; 2] && accepted.contains(&false), "{accepted:?}");

    let node = [("impersonate-user", "system:node:n1"), ("impersonate-group", "system:nodes")];
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
    let lease = |holder: String| json!({ "metadata": { "name": "n1" }, "spec": { "holderIdentity": holder } });
    expect(201, fixture.send(&node, "POST", leases, &lease(String::new())).await?)?;
    let path = format!("{leases}/n1");
    expect(403, fixture.send(&node, "PATCH", &path, &lease("a".repeat(1_300_000))).await?)?;
    for round in 0.. {
        let response =
            fixture.send(&node, "PATCH", &path, &lease(format!("{round:15000}"))).await?;
        if response.status != 200 {
            ensure!(expect(429, response)?.text().contains("node n1 has"));
            break;
        }
    }
    fixture.assert_others_are_served("b").await?;
    fixture.cluster.close()
}

#[tokio::test]
async fn safe_mode_serves_the_api_without_controllers() -> Result<()> {
    let mut fixture = Fixture::start(&[]).await?;
    fixture.add_tenant("a", "admin").await?;
    ensure!(fixture.text("/readyz?verbose").await?.contains("[+]controllers ok"));
    fixture.cluster.members[0].add_flag("--safe-mode");
    fixture.restart().await?;
    let sets = "/apis/apps/v1/namespaces/a/replicasets";
    fixture.call("POST", sets, workload(1)).await?;
    ensure!(fixture.text("/readyz?verbose").await?.contains("controllers disabled by --safe-mode"));
    ensure!(fixture.cluster.members[0].log().contains("safe mode"));
    let scheduler = fixture.call("GET", "/api/v1/componentstatuses/scheduler", Value::Null).await?;
    assert_eq!(scheduler["conditions"][0]["status"], "False");
    ensure!(!fixture.text("/metrics").await?.contains("workqueue_"), "a controller has started");
    assert_eq!(fixture.call("GET", PODS, Value::Null).await?["items"], json!([]));
    fixture.cluster.members[0].remove_flag("--safe-mode");
    fixture.restart().await?;
    fixture.wait_for(sets, "/items/0/status/replicas", json!(1)).await?;
    ensure!(fixture.text("/metrics").await?.contains("workqueue_"));
    fixture.cluster.close()
}

#[tokio::test]
async fn tenant_stays_within_its_namespace() -> Result<()> {
    let fixture = Fixture::start(&[]).await?;
    fixture.add_tenant("a", "admin").await?;
    let mut pod = sleep_template("infinity");
    pod["metadata"] = json!({ "name": "p" });
    expect(201, fixture.as_tenant("a", "POST", PODS, &pod).await?)?;
    pod["metadata"]["name"] = "host".into();
    pod["spec"]["volumes"] = json!([{ "name": "v", "hostPath": { "path": "/" } }]);
    fixture.call("POST", "/api/v1/namespaces/kube-system/pods", pod.clone()).await?;
    let reviews = "/apis/authorization.k8s.io/v1/namespaces/a/localsubjectaccessreviews";
    let review = |namespace| json!({ "spec": { "user": "u", "resourceAttributes": { "namespace": namespace } } });
    let token =
        json!({ "spec": { "boundObjectRef": { "apiVersion": "v1", "kind": "Pod", "name": "p" } } });
    let accounts = "/api/v1/namespaces/a/serviceaccounts";
    let selector = format!("{PODS}?labelSelector={}b", "!a,".repeat(200));
    for (method, path, body, status) in [
        ("POST", PODS, pod, 403),
        ("GET", "/api/v1/namespaces/a", Value::Null, 200),
        ("PATCH", "/api/v1/namespaces/a", json!({ "metadata": { "labels": { "a": "b" } } }), 403),
        ("GET", "/metrics", Value::Null, 403),
        ("POST", reviews, review("a"), 201),
        ("POST", reviews, review("kube-system"), 422),
        ("POST", accounts, json!({ "metadata": { "name": "robot" } }), 201),
        ("POST", &format!("{accounts}/default/token"), token.clone(), 201),
        ("POST", &format!("{accounts}/robot/token"), token, 400),
        ("GET", &selector, Value::Null, 400),
        ("POST", PODS, json!({ "spec": { "containers": vec![json!({}); 200_001] } }), 413),
    ] {
        expect(status, fixture.as_tenant("a", method, path, &body).await?)
            .context(path.to_owned())?;
    }
    let table = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    expect(406, fixture.send(&table, "POST", reviews, &review("a")).await?)?;
    let metrics = fixture.text("/metrics").await?;
    for line in [
        r#"apiserver_request_total{code="403",component="apiserver",dry_run="",group="",resource="pods",scope="resource",subresource="",verb="POST",version="v1"} 1"#,
        r#"apiserver_storage_objects{resource="pods"} 2"#,
        "# TYPE apiserver_request_duration_seconds histogram",
        "# TYPE apiserver_current_inflight_requests gauge",
    ] {
        ensure!(metrics.lines().any(|actual| actual == line), "{line} is missing in\n{metrics}");
    }
    check_token_secret(&fixture).await?;
    check_websocket_log(&fixture).await?;
    fixture.cluster.close()
}

#[tokio::test]
async fn unsafe_pods_are_rejected_or_audited() -> Result<()> {
    let fixture = Fixture::start(&["--pod-security-level=privileged"]).await?;
    fixture.add_tenant("a", "admin").await?;
    let labels =
        json!({ "metadata": { "labels": { "pod-security.kubernetes.io/audit": "baseline" } } });
    fixture.call("PATCH", "/api/v1/namespaces/a", labels).await?;
    // A list waits for the watch cache, from which admission reads the labels.
    fixture.text(PODS).await?;
    let pod = |name: &str, mut volume: Value| {
        let mut pod = sleep_template("infinity");
        (pod["metadata"]["name"], volume["name"]) = (name.into(), "v".into());
        pod["spec"]["volumes"] = json!([volume]);
        pod
    };
    let mut plain = pod("plain", json!({ "emptyDir": {} }));
    for pod in [&plain, &pod("host", json!({ "hostPath": { "path": "/" } }))] {
        ensure!(
            expect(201, fixture.as_tenant("a", "POST", PODS, pod).await?)?
                .header("warning")
                .is_none()
        );
    }
    let lines = wait::eventually("an audit line", START_TIMEOUT, || async {
        let log = fixture.cluster.members[0].log();
        let lines: Vec<String> =
            log.lines().filter(|line| line.contains("audit: ")).map(Into::into).collect();
        ensure!(!lines.is_empty());
        Ok(lines)
    })
    .await?;
    let parts = ["hostPath volumes", "baseline:latest", "system:serviceaccount:a:default"];
    ensure!(lines.len() == 1 && parts.iter().all(|part| lines[0].contains(part)), "{lines:?}");

    let source = json!({ "secret": { "name": "a", "items": [{ "key": "a", "path": "../x" }] } });
    let claim = json!({ "metadata": { "creationTimestamp": "yesterday" }, "spec": {} });
    let mut cases = vec![
        (pod("b", json!({ "hostPath": { "path": "/a/../b" } })), 422, "hostPath.path"),
        (pod("b", json!({ "projected": { "sources": [source] } })), 422, "items[0].path"),
        (pod("b", json!({ "ephemeral": { "volumeClaimTemplate": claim } })), 400, "yesterday"),
    ];
    plain["metadata"]["name"] = "b".into();
    let mount = json!({ "name": "v", "mountPath": "/v", "mountPropagation": "Bidirectional" });
    let profile = json!({ "type": "Localhost", "localhostProfile": "../x" });
    for (field, value, culprit) in [
        ("volumeMounts", json!([mount]), "mountPropagation"),
        ("securityContext", json!({ "seccompProfile": profile }), "localhostProfile"),
    ] {
        let mut pod = plain.clone();
        pod["spec"]["containers"][0][field] = value;
        cases.push((pod, 422, culprit));
    }
    for (pod, status, culprit) in cases {
        let message = expect(status, fixture.as_tenant("a", "POST", PODS, &pod).await?)?.text();
        ensure!(message.contains(culprit), "{message}");
    }
    let status = json!({ "status": { "podIP": "x y" } });
    expect(422, fixture.send(&[], "PATCH", &format!("{PODS}/plain/status"), &status).await?)?;
    fixture.cluster.close()
}

/// The token appears only after the response, and verifies against the published key.
async fn check_token_secret(fixture: &Fixture) -> Result<()> {
    let secrets = "/api/v1/namespaces/a/secrets";
    let metadata =
        json!({ "name": "s", "annotations": { "kubernetes.io/service-account.name": "robot" } });
    let secret = json!({ "metadata": metadata, "type": "kubernetes.io/service-account-token" });
    let created = expect(201, fixture.as_tenant("a", "POST", secrets, &secret).await?)?.json()?;
    assert_eq!(created["data"], Value::Null);
    let list =
        fixture.wait_for(secrets, "/items/0/data/namespace", STANDARD.encode("a").into()).await?;
    let token = STANDARD.decode(list["items"][0]["data"]["token"].as_str().context("no token")?)?;
    let token = String::from_utf8(token)?;
    let get =
        async |path| expect(200, fixture.as_tenant("a", "GET", path, &Value::Null).await?)?.json();
    let issuer = get("/.well-known/openid-configuration").await?;
    assert_eq!(issuer["jwks_uri"], "https://kubernetes.default.svc/openid/v1/jwks");
    let keys = get("/openid/v1/jwks").await?;
    let coordinate =
        |name: &str| URL_SAFE_NO_PAD.decode(keys["keys"][0][name].as_str().unwrap_or_default());
    let key = [vec![4], coordinate("x")?, coordinate("y")?].concat();
    let (signed, signature) = token.rsplit_once('.').context("not a JWT")?;
    let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, key);
    ensure!(key.verify(signed.as_bytes(), &URL_SAFE_NO_PAD.decode(signature)?).is_ok());
    Ok(())
}

/// Websocket libraries send an arbitrary `Origin`. A browser's is checked.
async fn check_websocket_log(fixture: &Fixture) -> Result<()> {
    fixture.wait_for(&format!("{PODS}/p"), "/status/phase", json!("Running")).await?;
    let log = format!("{PODS}/p/log");
    let mut request = format!("wss://a{log}").into_client_request()?;
    request.headers_mut().insert("origin", "http://localhost".parse()?);
    request.headers_mut().insert("sec-websocket-protocol", "binary.k8s.io".parse()?);
    let stream = fixture.kube.connect(fixture.port.number, &[]).await?;
    let (mut socket, _) = tokio_tungstenite::client_async(request, stream).await?;
    let mut received = Vec::new();
    while let Some(message) = socket.next().await.transpose()?.filter(|message| !message.is_close())
    {
        received.extend(message.into_data());
    }
    ensure!(!received.is_empty() && received == fixture.text(&log).await?.into_bytes());
    let browser = [("origin", "https://example.com"), ("user-agent", "Mozilla/5.0")];
    expect(403, fixture.send(&browser, "GET", &log, &Value::Null).await?).map(drop)
}

#[tokio::test]
async fn deletecollection_lists_a_bounded_part_of_what_it_deletes() -> Result<()> {
    let fixture = Fixture::start(&[]).await?;
    fixture.add_tenant("a", "admin").await?;
    for name in ["x", "y", "z"] {
        let metadata = json!({ "name": name, "labels": { "large": "yes" } });
        let object = json!({ "metadata": metadata, "data": { "a": "a".repeat(600_000) } });
        fixture.call("POST", CONFIG_MAPS, object).await?;
    }
    let large = format!("{CONFIG_MAPS}?labelSelector=large");
    let deleted = expect(200, fixture.as_tenant("a", "DELETE", &large, &Value::Null).await?)?;
    ensure!(deleted.json()?["items"].as_array().map(Vec::len) == Some(2));
    ensure!(fixture.call("GET", &large, Value::Null).await?["items"] == json!([]));
    fixture.cluster.close()
}
