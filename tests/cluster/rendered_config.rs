//! Starts the real binary from the output of `tripod center render`, for every manifest option.

use std::net::{Ipv4Addr, TcpStream};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use tripod::centers::deploy::{manifest::Manifest, rendered};
use tripod_test_support::{
    cluster::START_TIMEOUT,
    deployment::{Deployment, center},
    port::Port,
    process::run,
    wait::eventually_blocking,
};

/// Returns manifests that together use every option, with addresses in the given loopback /24.
fn manifests(subnet: u16) -> [Value; 6] {
    let [high, low] = subnet.to_be_bytes();
    let member = |host: u8, learner: bool| json!({ "name": format!("m{host}"), "address": Ipv4Addr::new(127, high, low, host), "learner": learner });
    let centers = [
        json!({ "name": "1", "site": "a", "role": "production", "members": [member(1, false)] }),
        json!({ "name": "no", "site": "a", "role": "local-recovery", "members": [member(2, false)] }),
        json!({ "name": "c", "site": "b", "role": "remote-recovery", "members": [member(3, false), member(4, true)] }),
    ];
    let options = [
        json!({ "cluster-version-max": 2, "audit-log": { "enabled": false, "maxsize": 1, "maxbackup": 1, "maxage": 1 } }),
        json!({ "tls": true, "kubernetes": true, "pod-security": "restricted", "certificate-lifetime": "90d", "kubernetes-certificate-lifetime": "720h" }),
        json!({ "tls": false, "kubernetes": true, "encryption": false, "durability": "quorum", "when-site-lost": "fall-back" }),
        json!({ "tls": false, "kubernetes": false, "durability": "site", "when-site-lost": "block" }),
        // A tiebreaker that is down must not keep the members from serving.
        json!({ "tls": false, "tiebreaker": { "endpoints": [format!("http://127.{high}.{low}.5:2379")], "ca-file": "/dev/null", "cert-file": "/dev/null", "key-file": "/dev/null", "user": "u", "password-file": "/dev/null" } }),
        json!({ "tls": false, "quota-backend-bytes": 1 << 30, "max-request-bytes": 4 << 20, "max-delete-keys": 1000, "auto-compaction-retention": "2h", "settings": { "lease-checkpoint": true, "socket-options": { "reuse-port": true } }, "memory-limit-bytes": 1 << 30, "durability": "site", "when-site-lost": "fail" }),
    ];
    options.map(|mut manifest| {
        // The `certificates` tests cover TLS between members.
        let count = if manifest["tls"] == false { centers.len() } else { 1 };
        manifest["cluster"] = "rendered".into();
        manifest["centers"] = json!(centers[..count]);
        if manifest["kubernetes"] == true {
            let pool = json!({ "mode": "l2", "addresses": ["192.0.2.8/29", "192.0.2.20"] });
            manifest["centers"][0]["load-balancer"] = pool;
        }
        if manifest["pod-security"] == "restricted" {
            manifest["oidc"] = json!({
                "issuer-url": "https://127.0.0.1:1", "client-id": "c", "ca-file": "ca.pem",
                "username-claim": "email", "username-prefix": "sso:", "groups-claim": "groups",
                "groups-prefix": "sso:", "required-claims": ["a=b"], "signing-algs": ["ES256"],
            });
            // A target that cannot work must not keep the member from serving.
            manifest["backup"] = json!({
                "target": "s3://bucket/prefix", "name": "nightly", "interval": "24h", "keep": 7,
                "keep-for": "240h", "max-age": "30h", "bytes-per-second": 0, "reserve-bytes": 1,
                "s3-endpoint": "https://127.0.0.1:1", "s3-region": "no",
                "s3-credentials-file": "/dev/null", "s3-ca-file": "/dev/null",
            });
        }
        manifest["round-trip-ms"] =
            json!({ "within-center": 0.2, "within-site": 1, "between-sites": 120 });
        manifest
    })
}

fn render_and_start(document: &Value) -> Result<()> {
    let manifest = Manifest::parse(&document.to_string())?;
    let mut deployment = Deployment::render(document.clone())?;
    deployment.members.iter_mut().try_for_each(|member| member.start(None))?;
    let env = deployment.client_env()?;
    let ctl = |args: &str| {
        let mut command = deployment.command(args);
        command.envs(env.clone());
        command
    };
    eventually_blocking("a put", START_TIMEOUT, || run(&mut ctl("ctl put key value")))?;
    for (_, member) in manifest.members() {
        let endpoint = rendered::client_url(&manifest, member);
        eventually_blocking(&endpoint, START_TIMEOUT, || {
            let output =
                run(ctl("ctl get key --consistency=s").env("ETCDCTL_ENDPOINTS", &endpoint))?;
            ensure!(output == "key\nvalue\n", "unexpected output {output:?}");
            // Stock clients send any request to any endpoint, also to a learner's.
            let mut http = deployment.http(&member.name);
            for (path, body) in [
                ("kv/put", json!({ "key": "YQ==" })),
                ("kv/range", json!({ "key": "YQ==" })),
                ("lease/grant", json!({ "TTL": 60 })),
            ] {
                if !manifest.tls {
                    let response = http.post(&format!("/v3/{path}"), &body)?;
                    ensure!(response.status == 200, "{path}: {}", response.text());
                }
            }
            if manifest.kubernetes {
                TcpStream::connect((member.address, rendered::KUBERNETES_PORT))?;
                let kubeconfig =
                    deployment.path(&member.name).join("data/kubernetes/admin.kubeconfig");
                ensure!(kubeconfig.is_file(), "the node agent's kubeconfig is missing");
                let asks_provider = deployment.members[0].log().contains("OIDC provider");
                ensure!(asks_provider == manifest.oidc.is_some());
            }
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn members_start_from_rendered_files() -> Result<()> {
    // A claimed port number is unique among concurrent tests, so it also serves as a subnet ID.
    let claim = Port::claim()?;
    for manifest in manifests(claim.number) {
        render_and_start(&manifest).with_context(|| manifest.to_string())?;
    }
    Ok(())
}

fn single_member(has_tls: bool) -> Result<Deployment> {
    let centers = [center("a", "a", "production", &["m1"])];
    Deployment::render(json!({ "cluster": "c", "tls": has_tls, "centers": centers }))
}

#[test]
fn status_finds_its_cluster_and_warns_before_a_limit() -> Result<()> {
    let mut deployment = single_member(false)?;
    deployment.start(&["m1"])?;
    eventually_blocking("a healthy cluster", START_TIMEOUT, || deployment.run("status"))?;
    let elsewhere = |endpoints: String| {
        let mut status = deployment.command("status");
        run(status.current_dir(deployment.path("client")).env("ETCDCTL_ENDPOINTS", endpoints))
    };
    elsewhere(format!("{}:2379", deployment.address("m1")))?;
    let error = elsewhere(format!("{}:1", deployment.address("m1"))).err().context("no error")?;
    ensure!(error.to_string().contains("pass --dir or --endpoints"), "{error}");

    let mut http = deployment.http("m1");
    ensure!(http.post("/v3/auth/role/add", &json!({ "name": "r" }))?.status == 200);
    // 55 permissions of just over 1 MiB are 85.9 % of the limit.
    for index in 0..55 {
        let key = format!("{index:04}{}", "AAAA".repeat(349_525));
        let grant = json!({ "name": "r", "perm": { "key": key } });
        ensure!(http.post("/v3/auth/role/grant", &grant)?.status == 200);
    }
    deployment.refuse("status", "A limit is nearly reached: m1 (auth_size at 85 %).")
}

#[test]
fn commands_use_the_default_directory_only_for_its_cluster() -> Result<()> {
    let deployment = single_member(true)?;
    let error = run(deployment.command("backup create").env("ETCDCTL_ENDPOINTS", "127.0.0.1:1"));
    ensure!(error.is_err_and(|it| it.to_string().contains("the manifest of this cluster")));
    deployment.refuse("certs create", "follow from its manifest")?;
    ensure!(deployment.run("certs list")?.contains("tripod-centers/m1/member.pem: "));
    deployment.run("certs revoke tripod-centers/browser/member.pem")?;
    ensure!(deployment.run("certs renew")?.contains("browser/member.pem, which is revoked"));
    Ok(())
}

#[test]
fn every_manifest_option_is_covered() -> Result<()> {
    let schema: Value = serde_json::from_str(&Manifest::schema())?;
    let pki = include_str!("../compat/migration/pki.py").replace("\"] =", "\":");
    let covered = json!(manifests(0)).to_string() + &pki;
    let definitions = schema["$defs"].as_object().context("the schema has no definitions")?;
    for definition in definitions.values().chain([&schema]) {
        for (option, _) in definition["properties"].as_object().into_iter().flatten() {
            ensure!(covered.contains(&format!("\"{option}\":")), "no manifest sets {option}");
        }
    }
    Ok(())
}
