//! Makes a node multiply: one object by another, or what one namespace may store by many namespaces.
//!
//! An agent that restarts reads and applies everything at once, so each attack is followed by a restart.

use std::{collections::BTreeSet, fs, net::Ipv4Addr, process::Command, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};
use tripod_test_support::{
    cluster::START_TIMEOUT,
    namespaces,
    target::mib,
    tenants::{Fixture, workload},
    tls::Certificates,
    wait,
};

use super::{Attacker, LIMIT_BYTES, Search, agent, sample};

const NAMESPACES: usize = 40;
/// More pods than an agent keeps of those that have ended.
const AWAITED_MAX: usize = 1500;

/// The plural of a kind, and an object.
type Object = (&'static str, Value);

struct Attack {
    name: &'static str,
    namespaces: usize,
    /// What each namespace gets. `NS` in a text stands for its name, and `INDEX` for its number.
    objects: Vec<Object>,
    /// Whether the last object is then repeated until it is refused.
    fills: bool,
    /// A pod, and how many of it the namespaces get together. They start at once.
    pods: (Value, usize),
    /// Whether they still exist when the agent restarts.
    keeps_pods: bool,
    /// A list that has an item for each pod, up to [`AWAITED_MAX`], once the agent has done its work.
    until: &'static str,
    /// What the member and the agent may grow by. Less than the limit if the attack is scaled down.
    growth_max: u64,
}

impl Attack {
    fn new(name: &'static str, namespaces: usize, objects: Vec<Object>) -> Self {
        let (pods, until) = ((Value::Null, 0), "pods?fieldSelector=status.phase%3DSucceeded");
        let (fills, keeps_pods, growth_max) = (false, false, 2 * LIMIT_BYTES);
        Self { name, namespaces, objects, fills, pods, keeps_pods, until, growth_max }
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
                let body = body.replace("INDEX", &index.to_string());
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
        let create = async |path: &String| fixture.call("POST", path, pod.clone()).await.map(drop);
        stream::iter(&paths).map(create).buffer_unordered(NAMESPACES).try_collect::<()>().await?;
        wait::eventually("the pods", START_TIMEOUT * 6, || async {
            sleep(Duration::from_secs(1)).await;
            let path = format!("/api/v1/{}&limit={AWAITED_MAX}", self.until);
            let found = fixture.call("GET", &path, Value::Null).await?["items"]
                .as_array()
                .map_or(0, Vec::len);
            ensure!(found >= AWAITED_MAX.min(*count), "{found} items");
            Ok(())
        })
        .await?;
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
        "deployments" | "replicasets" => "apis/apps",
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

/// Attacks on the thread that all controllers share.
fn controller_attacks() -> Vec<Attack> {
    let mut paths = bare_services(1, 6000, |_| json!({ "clusterIP": "None" }));
    paths.extend(vec![("ingresses", ingress("NS.test", 1024, &json!({}))); 20]);

    let mut set = workload(0);
    set["metadata"] = json!({ "generateName": "a", "labels": { "app": "a" } });
    let mut deployment = workload(0);
    let spec = &mut deployment["spec"];
    (spec["paused"], spec["revisionHistoryLimit"]) = (true.into(), 10_000.into());
    spec["template"]["spec"]["containers"][0]["args"] = vec!["a"; 200_000].into();
    let mut revisions = vec![("replicasets", set); 4000];
    revisions.push(("deployments", deployment));
    vec![
        Attack::new("Ingress paths times Service ports", 1, paths),
        Attack::new("a large template times its revisions", 1, revisions),
    ]
}

/// Returns Services with `ports` ports and no endpoints, whose spec has the fields of `extra`.
fn bare_services(count: usize, ports: usize, extra: impl Fn(usize) -> Value) -> Vec<Object> {
    let extend = |name| {
        let (plural, mut service) = service(name, ports, 0).remove(0);
        let mut spec = extra(name);
        spec["ports"] = service["spec"]["ports"].take();
        service["spec"] = spec;
        (plural, service)
    };
    (0..count).map(extend).collect()
}

/// Attacks on what `nft` loads, and on what each of its runs reads from the kernel.
fn rule_attacks() -> Vec<Attack> {
    let chains = bare_services(13, 500, |_| json!({ "internalTrafficPolicy": "Local" }));
    let mut sticky: Vec<_> = (0..6).flat_map(|name| service(name, 1, 1)).collect();
    for (_, service) in sticky.iter_mut().filter(|object| object.0 == "services") {
        service["spec"]["sessionAffinity"] = "ClientIP".into();
    }

    let policy = |rules: Value| {
        let spec = json!({ "podSelector": {}, "ingress": rules });
        ("networkpolicies", json!({ "metadata": { "generateName": "a" }, "spec": spec }))
    };
    let rules = (0..8).map(|name| {
        let peers = [1, 3]
            .map(|host| json!({ "ipBlock": { "cidr": format!("11.INDEX.{name}.{host}/32") } }));
        policy(vec![json!({ "from": peers, "ports": [{ "port": 1 }, { "port": 3 }] }); 200].into())
    });
    let ranges = (0..24).map(|name| {
        let hole = |i: u32| format!("{}.INDEX.{}.{}/32", 11 + name, i / 50, i % 50 * 4);
        let block = json!({ "cidr": "0.0.0.0/0", "except": Vec::from_iter((0..1000).map(hole)) });
        let ports = ["TCP", "UDP", "SCTP"].map(|protocol| json!({ "protocol": protocol }));
        policy(json!([{ "from": [{ "ipBlock": block }], "ports": ports }]))
    });
    // A policy has rules only on the nodes of its pods.
    let isolating = |name, objects| Attack {
        pods: (pod(1, json!({ "command": ["sleep", "1000"] }), &[]), 6),
        keeps_pods: true,
        until: "pods?fieldSelector=status.phase%3DRunning",
        ..Attack::new(name, 6, objects)
    };
    vec![
        Attack::new("Service ports times endpoints with affinity", 3, sticky),
        isolating("NetworkPolicy rules in many namespaces", rules.collect()),
        isolating("NetworkPolicy ranges beside Service chains", ranges.chain(chains).collect()),
    ]
}

/// Each of these pods takes just the memory that its namespace gets for free. With a policy, the agent
/// also watches the pods of the cluster.
fn rejected_pods() -> Attack {
    let volume = json!({ "name": "a", "projected": { "sources": vec![json!({}); 50] } });
    let mut rejected = pod(1, json!({}), &[volume]);
    rejected["spec"]["nodeSelector"] = json!({ "a": "a" });
    let policy = json!({ "metadata": { "name": "a" }, "spec": { "podSelector": {} } });
    Attack {
        pods: (rejected, 10_000),
        keeps_pods: true,
        until: "pods?fieldSelector=status.phase%3DFailed",
        growth_max: 512 << 20,
        ..Attack::new("pods that the node rejects", 4, vec![("networkpolicies", policy)])
    }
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
    vec![probes, volumes, starts, policies, rejected_pods()]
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

async fn connect(address: Ipv4Addr, port: u16) -> Result<TcpStream> {
    Ok(timeout(Duration::from_secs(3), TcpStream::connect((address, port))).await??)
}

/// Waits until a new Service leads to `port` of the node, and returns its address. The kernel then also
/// has the rules of all earlier Services.
///
/// Use its port 81 afterward. The kernel tracks the failed attempts on port 80, and would not translate a
/// connection that happens to have the source port of one.
async fn serve_service(fixture: &Fixture, name: &str, port: u16) -> Result<Ipv4Addr> {
    let slice = json!({
        "metadata": { "name": name, "labels": { "kubernetes.io/service-name": name } }, "addressType": "IPv4",
        "ports": [{ "name": "a", "port": port }, { "name": "b", "port": port }], "endpoints": [{ "addresses": [agent::ADDRESS] }],
    });
    fixture.call("POST", &collection("default", "endpointslices"), slice).await?;
    let ports = json!([{ "name": "a", "port": 80 }, { "name": "b", "port": 81 }]);
    let service = json!({ "metadata": { "name": name }, "spec": { "ports": ports } });
    let service = fixture.call("POST", &collection("default", "services"), service).await?;
    let address = service["spec"]["clusterIP"].as_str().context("no address")?.parse()?;
    wait::eventually("the Service", START_TIMEOUT * 6, || connect(address, 80)).await?;
    Ok(address)
}

/// Measures each attack, and the restart of the agent that follows it. `check` runs after that.
async fn search(attacks: Vec<Attack>, check: fn() -> Result<()>) -> Result<()> {
    let mut search = Search::start(&[]).await?;
    for index in 0..attacks.iter().map(|attack| attack.namespaces).max().unwrap_or(0) {
        search.fixture.add_tenant(&format!("n{index}"), "cluster-admin").await?;
    }
    let listener = TcpListener::bind((agent::ADDRESS, 0)).await?;
    let port = listener.local_addr()?.port();
    tokio::spawn(async move { while listener.accept().await.is_ok() {} });
    for (serial, attack) in attacks.into_iter().enumerate() {
        let (measured, mut served) = (search.costs.len(), None);
        let run = async |fixture: &Fixture| {
            let sent_bytes = attack.run(fixture).await?;
            served = Some(serve_service(fixture, &format!("before-{serial}"), port).await?);
            // The agent reports no end of its work on other kinds. The restart that follows repeats it.
            sleep(Duration::from_secs(3)).await;
            Ok(sent_bytes)
        };
        search.measure(attack.name.to_owned(), run).await?;
        let cost = search.costs.get(measured).map(|it| (it.sent_bytes, it.memory_bytes));
        if let Some((_, bytes)) = cost.filter(|(_, bytes)| *bytes > attack.growth_max) {
            search.failures.push(format!("{}: {} MiB", attack.name, mib(bytes)));
        }
        if !attack.keeps_pods {
            attack.delete(&search.fixture, "pods").await?;
        }
        if let Some(((sent_bytes, _), address)) = cost.zip(served) {
            let client = tokio::spawn(async move {
                while connect(address, 81).await.is_ok() {
                    sleep(Duration::from_millis(20)).await;
                }
            });
            search.agent.restart()?;
            let resume = async |fixture: &Fixture| {
                serve_service(fixture, &format!("after-{serial}"), port).await?;
                serve_ingress(fixture, &format!("innocent-{serial}.test")).await?;
                agent::run_pod(fixture, &format!("innocent-{serial}")).await?;
                sleep(Duration::from_secs(3)).await;
                ensure!(!client.is_finished(), "a Service was interrupted");
                Ok(sent_bytes)
            };
            search.measure(format!("{}, after a restart", attack.name), resume).await?;
            client.abort();
            check()?;
        }
        for plural in BTreeSet::from_iter(attack.objects.iter().map(|it| it.0).chain(["pods"])) {
            attack.delete(&search.fixture, plural).await?;
        }
        // Memory that the allocator has kept would hide the cost of the next attack.
        search.agent.restart()?;
    }
    search.agent.assert_rules_were_loaded()?;
    search.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_product_takes_an_agent_over_the_limit() -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    let attacks = [pod_attacks(), network_attacks()?, rule_attacks(), controller_attacks()];
    let attacks = sample(attacks.into_iter().flatten().collect(), 1, |it| it.name);
    search(attacks, || Ok(())).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn services_keep_working_while_a_large_table_is_replaced() -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    let is_replaced = || {
        let tables =
            String::from_utf8(Command::new("nft").args(["list", "tables"]).output()?.stdout)?;
        ensure!(tables.contains("ip tripod-alt\n") && !tables.contains("ip tripod\n"), "{tables}");
        Ok(())
    };
    search(vec![Attack::new("a table of 10,000 rules", 1, service(0, 20, 1))], is_replaced).await
}
