//! Makes a node multiply: one object by another, or what one namespace may store by many namespaces.
//!
//! An agent that restarts reads and applies everything at once, so each attack is followed by a restart.

use std::{collections::BTreeSet, fs, net::Ipv4Addr, time::Duration};

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tripod_test_support::{
    cluster::START_TIMEOUT, namespaces, target::mib, tenants::Fixture, tls::Certificates, wait,
};

use super::{Attacker, LIMIT_BYTES, Search, agent, sample};

const NAMESPACES: usize = 40;

/// The plural of a kind, and an object.
type Object = (&'static str, Value);

struct Attack {
    name: &'static str,
    namespaces: usize,
    /// What each namespace gets. `NS` in a text stands for its name.
    objects: Vec<Object>,
    /// Whether the last object is then repeated until it is refused.
    fills: bool,
    /// A pod, and how many of it the namespaces get together. They start at once.
    pods: (Value, usize),
    /// A list that has an item for each pod once the agent has done its work.
    until: &'static str,
    /// What the member and the agent may grow by. Less than the limit if the attack is scaled down.
    growth_max: u64,
}

impl Attack {
    fn new(name: &'static str, namespaces: usize, objects: Vec<Object>) -> Self {
        let (pods, until) = ((Value::Null, 0), "pods?fieldSelector=status.phase%3DSucceeded");
        Self { name, namespaces, objects, fills: false, pods, until, growth_max: 2 * LIMIT_BYTES }
    }

    fn fill(name: &'static str, plural: &'static str, mut object: Value) -> Self {
        object["metadata"]["generateName"] = "a".into();
        Self { fills: true, ..Self::new(name, NAMESPACES, vec![(plural, object)]) }
    }

    async fn run(&self, fixture: &Fixture) -> Result<u64> {
        let mut sent = 0;
        for index in 0..self.namespaces {
            let namespace = format!("n{index}");
            let attacker = Attacker::tenant(fixture, &namespace);
            for (plural, object) in &self.objects {
                let body = object.to_string().replace("NS", &namespace);
                let path = collection(&namespace, plural);
                let is_accepted = attacker.send("POST", &path, "json", &body).await;
                ensure!(is_accepted || self.fills && index > 0, "{path} refused an object");
                while self.fills && attacker.send("POST", &path, "json", &body).await {}
            }
            sent += attacker.sent_bytes.get();
        }
        // A full namespace would refuse its tenant, who could have created the pods first.
        let (pod, count) = &self.pods;
        let paths = Vec::from_iter((0..*count).map(|i| format!("n{}", i % self.namespaces)));
        let paths = Vec::from_iter(paths.iter().map(|namespace| collection(namespace, "pods")));
        try_join_all(paths.iter().map(|path| fixture.call("POST", path, pod.clone()))).await?;
        wait::eventually("the pods", START_TIMEOUT * 6, || async {
            let list = fixture.call("GET", &format!("/api/v1/{}", self.until), Value::Null).await?;
            ensure!(list["items"].as_array().map_or(0, Vec::len) >= *count);
            Ok(())
        })
        .await?;
        // The agent reports no end of its work on other kinds. The restart that follows repeats it.
        tokio::time::sleep(Duration::from_secs(3)).await;
        Ok(sent + (count * pod.to_string().len()) as u64)
    }

    async fn delete(&self, fixture: &Fixture, plural: &str) -> Result<()> {
        for index in 0..self.namespaces {
            let path = collection(&format!("n{index}"), plural);
            fixture.call("DELETE", &format!("{path}?gracePeriodSeconds=0"), Value::Null).await?;
        }
        Ok(())
    }
}

fn collection(namespace: &str, plural: &str) -> String {
    let prefix = match plural {
        "ingresses" | "networkpolicies" => "apis/networking.k8s.io",
        "endpointslices" => "apis/discovery.k8s.io",
        _ => "api",
    };
    format!("/{prefix}/v1/namespaces/{namespace}/{plural}")
}

fn pod(containers: usize, mut container: Value, volumes: &[Value]) -> Value {
    container["image"] = agent::IMAGE.into();
    let named = |index: usize| {
        container["name"] = format!("c{index}").into();
        container.clone()
    };
    let spec = json!({
        "nodeName": agent::NODE, "restartPolicy": "Never", "volumes": volumes,
        "containers": (0..containers).map(named).collect::<Value>(),
    });
    json!({ "metadata": { "generateName": "a" }, "spec": spec })
}

/// Returns a Service with the ports 1 to `ports`, and its `slices` of 500 endpoints each.
fn service(name: usize, ports: usize, slices: u32) -> Vec<Object> {
    let ports: Value =
        (1..=ports).map(|it| json!({ "name": format!("p{it}"), "port": it })).collect();
    let name = format!("s{name}");
    let slice = |slice: u32| {
        let address = |i| Ipv4Addr::from_bits(0x0af4_8000 + 500 * slice + i).to_string();
        let endpoints: Value = (0..500).map(|i| json!({ "addresses": [address(i)] })).collect();
        let metadata =
            json!({ "generateName": "a", "labels": { "kubernetes.io/service-name": name } });
        let slice = json!({ "metadata": metadata, "addressType": "IPv4", "ports": ports, "endpoints": endpoints });
        ("endpointslices", slice)
    };
    let service = json!({ "metadata": { "name": name }, "spec": { "ports": ports } });
    (0..slices).map(slice).chain([("services", service)]).collect()
}

/// Returns an Ingress of `host` with a path for each of the ports 1 to `ports` of the Service `s0`.
fn ingress(host: &str, ports: usize, annotations: &Value) -> Value {
    let path = |port| {
        let backend = json!({ "service": { "name": "s0", "port": { "number": port } } });
        json!({ "path": "/", "pathType": "Prefix", "backend": backend })
    };
    let rule =
        json!({ "host": host, "http": { "paths": (1..=ports).map(path).collect::<Value>() } });
    json!({ "metadata": { "generateName": "a", "annotations": annotations }, "spec": { "rules": [rule] } })
}

fn network_attacks() -> Result<Vec<Attack>> {
    let timed = |seconds: usize| {
        let annotations = json!({ "ingress.tripod.io/timeout-seconds": seconds.to_string() });
        ("ingresses", ingress("NS.test", 100, &annotations))
    };
    let backends = service(0, 100, 4).into_iter().chain((1..=40).map(timed)).collect();
    let services = (0..5).flat_map(|name| service(name, 39, 1)).collect();
    let long = json!({ "a": "a".repeat(240_000) });
    let headless = json!({ "metadata": { "annotations": long }, "spec": { "clusterIP": "None" } });

    let certificates = Certificates::generate()?;
    let [certificate, key] =
        ["member", "member-key"].map(|it| fs::read_to_string(certificates.path(it)));
    let data = json!({ "tls.crt": certificate?, "tls.key": key? + &"a".repeat(900_000) });
    let names = ["a", "b", "c", "d", "e"];
    let secret = |name| json!({ "metadata": { "name": name }, "type": "kubernetes.io/tls", "stringData": data });
    let mut secured = ingress("NS.test", 1, &json!({}));
    secured["spec"]["tls"] = json!(names.map(|name| json!({ "secretName": name })));
    let secrets = names.into_iter().map(|name| ("secrets", secret(name)));
    let secrets = secrets.chain([("ingresses", secured)]).collect();
    Ok(vec![
        Attack::new("Ingress backends times endpoints", 1, backends),
        Attack::new("large TLS Secrets in many namespaces", NAMESPACES, secrets),
        Attack::fill("Ingresses with many paths", "ingresses", ingress("NS.test", 500, &json!({}))),
        Attack::fill("Ingresses with long annotations", "ingresses", ingress("NS.test", 1, &long)),
        Attack::fill("Services with long annotations", "services", headless),
        Attack::new("Service ports times endpoints in many namespaces", NAMESPACES, services),
    ])
}

fn pod_attacks() -> Vec<Attack> {
    // With more peers, the agent would ignore the policy as a large object.
    let peers = vec![json!({ "podSelector": {} }); 700];
    let spec =
        json!({ "podSelector": { "matchLabels": { "a": "a" } }, "ingress": [{ "from": peers }] });
    let policies =
        Attack::fill("NetworkPolicies with many peers", "networkpolicies", json!({ "spec": spec }));
    let starts = Attack {
        namespaces: 1,
        pods: (pod(1, json!({}), &[]), 20),
        ..Attack::fill("NetworkPolicies times pods", "networkpolicies", json!({ "spec": spec }))
    };

    // The volume is over the limit of a pod, so the agent reads it but writes and starts nothing.
    let config_map = json!({ "metadata": { "name": "a" }, "data": { "a": "a".repeat(1_000_000) } });
    let source = |i| {
        let items: Value =
            (0..10).map(|j| json!({ "key": "a", "path": format!("{i}-{j}") })).collect();
        json!({ "configMap": { "name": "a", "items": items } })
    };
    let volume =
        json!({ "name": "a", "projected": { "sources": (0..7).map(source).collect::<Value>() } });
    let mounts = json!({ "volumeMounts": [{ "name": "a", "mountPath": "/a" }] });
    let volumes = Attack {
        pods: (pod(1, mounts, &[volume]), NAMESPACES),
        until: "events?fieldSelector=reason%3DFailedMount",
        ..Attack::new("volumes in many namespaces", NAMESPACES, vec![("configmaps", config_map)])
    };

    // The probes all end at once. A container whose probe fails is killed.
    let script = "head -c 15000000 /dev/zero; sleep $$((10 - $$(date +%s) % 10))";
    let probe = json!({ "exec": { "command": ["sh", "-c", script] }, "timeoutSeconds": 60, "failureThreshold": 1 });
    let probes = Attack {
        pods: (pod(20, json!({ "command": ["sleep", "35"], "livenessProbe": probe }), &[]), 1),
        // containerd holds the output too, and would take gigabytes with more containers.
        growth_max: 100 << 20,
        ..Attack::new("output of probes times containers", 1, Vec::new())
    };
    vec![probes, volumes, starts, policies]
}

/// Waits until the agent has a new Ingress, for which it must have listed all Services and endpoints.
async fn serve_ingress(fixture: &Fixture, host: &str) -> Result<()> {
    let path = collection("default", "ingresses");
    fixture.call("POST", &path, ingress(host, 1, &json!({}))).await?;
    wait::eventually("the Ingress", START_TIMEOUT * 2, || async {
        let mut stream = TcpStream::connect((agent::ADDRESS, 80)).await?;
        stream.write_all(format!("GET / HTTP/1.1\r\nhost: {host}\r\n\r\n").as_bytes()).await?;
        let mut status = [0; 12];
        stream.read_exact(&mut status).await?;
        // The route exists, but not its Service.
        ensure!(status.ends_with(b"503"), "{}", status.escape_ascii());
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes 15 minutes; part of the full run"]
async fn no_product_takes_an_agent_over_the_limit() -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    let mut search = Search::start(&[]).await?;
    for index in 0..NAMESPACES {
        search.fixture.add_tenant(&format!("n{index}"), "cluster-admin").await?;
    }
    let attacks = pod_attacks().into_iter().chain(network_attacks()?).collect();
    for (serial, attack) in sample(attacks, usize::MAX, |it| it.name).into_iter().enumerate() {
        let measured = search.costs.len();
        search.measure(attack.name.to_owned(), async |fixture| attack.run(fixture).await).await?;
        if let Some(cost) =
            search.costs.get(measured).filter(|it| it.memory_bytes > attack.growth_max)
        {
            search.failures.push(format!("{}: {} MiB", attack.name, mib(cost.memory_bytes)));
        }
        attack.delete(&search.fixture, "pods").await?;
        if let Some(sent_bytes) = search.costs.get(measured).map(|cost| cost.sent_bytes) {
            search.agent.restart()?;
            let resume = async |fixture: &Fixture| {
                serve_ingress(fixture, &format!("innocent-{serial}.test")).await?;
                agent::run_pod(fixture, &format!("innocent-{serial}")).await?;
                Ok(sent_bytes)
            };
            search.measure(format!("{}, after a restart", attack.name), resume).await?;
        }
        for plural in BTreeSet::from_iter(attack.objects.iter().map(|object| object.0)) {
            attack.delete(&search.fixture, plural).await?;
        }
        // Memory that the allocator has kept would hide the cost of the next attack.
        search.agent.restart()?;
    }
    search.finish().await
}
