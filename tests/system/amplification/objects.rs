//! Grows each list, map and string of each kind as far as it is accepted, and sends it by every verb.

use std::{cell::OnceCell, collections::BTreeMap, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;
use serde_json::{Value, json};
use tripod_test_support::{
    cluster::START_TIMEOUT,
    fields::{Field, distinct, required_name},
    namespaces,
    random::env_number,
    target::mib,
    tenants::Fixture,
    wait,
};

use super::{
    Attacker, Search, agent,
    kinds::{self, Kind},
    remove, sample,
};

/// The JSON sizes that are tried, until one is accepted: the limits of a body and of an object, and less.
const SIZES: [usize; 5] = [3_000_000, 1_400_000, 350_000, 60_000, 10_000];
/// The namespaces from which an attack runs at once.
const TENANTS: [&str; 3] = ["a", "b", "c"];
/// How long a pod stays, if its container does not start.
const POD_START_TIMEOUT: Duration = Duration::from_millis(1500);
/// The fields that have been worst, which every sample includes.
const KNOWN: [&str; 3] = [
    "deployments .spec.template.spec.volumes[].projected.sources with empty items",
    "configmaps .metadata.labels with distinct items",
    "pods .spec.volumes[].projected.sources with empty items",
];

/// One field of one kind, and how it grows.
#[derive(Clone)]
struct Attack<'a> {
    name: String,
    kind: &'a Kind,
    field: &'a Field,
    pointer: String,
    has_empty_items: bool,
}

impl Attack<'_> {
    /// Returns the JSON of the field, with a size of about `bytes`.
    fn grown(&self, bytes: usize) -> String {
        let field = self.field.objects[0].pointer(&self.pointer).expect("the field exists");
        let count = |item: &Value, extra: usize| bytes / (item.to_string().len() + extra);
        let list = |items: String| format!("[{}]", items.trim_end_matches(','));
        match field {
            Value::Array(items) if self.has_empty_items => {
                let item = if items[0].is_object() { json!({}) } else { json!("") };
                list(format!("{item},").repeat(count(&item, 1)))
            }
            Value::Array(items) => {
                let item = |i| distinct(items[0].clone(), i).to_string() + ",";
                list((0..count(&items[0], 7)).map(item).collect())
            }
            Value::Object(map) => {
                let value = map.values().next().cloned().unwrap_or_default();
                let entries = (0..count(&value, 9)).map(|i| (format!("{i:x}"), value.clone()));
                entries.collect::<Value>().to_string()
            }
            _ => format!(r#""{}""#, "a".repeat(bytes)),
        }
    }

    /// Returns the JSON of `object`, with `grown` in place of the field.
    fn splice(&self, mut object: Value, grown: &str) -> String {
        *object.pointer_mut(&self.pointer).expect("the field exists") = "GROWN".into();
        object.to_string().replacen(r#""GROWN""#, grown, 1)
    }

    /// Returns the bytes sent, and whether an object was accepted. `serial` makes the names unique.
    async fn run(&self, fixture: &Fixture, serial: usize) -> (u64, bool) {
        // Only a list or a map grows when it is decoded, so a text needs no company.
        let is_text = self.field.objects[0].pointer(&self.pointer).is_some_and(Value::is_string);
        let count = if is_text { 1 } else { TENANTS.len() };
        // If each tenant built its own, their requests would not arrive together.
        let grown = SIZES.map(|_| OnceCell::new());
        let tenants = TENANTS[..count].iter().enumerate().map(async |(index, namespace)| {
            let attacker = Attacker::tenant(fixture, namespace);
            let is_accepted =
                self.run_in(&attacker, namespace, serial * TENANTS.len() + index, &grown).await;
            (attacker.sent_bytes.get(), is_accepted)
        });
        let results = join_all(tenants).await;
        (results.iter().map(|it| it.0).sum(), results.iter().any(|it| it.1))
    }

    async fn run_in(
        &self,
        attacker: &Attacker<'_>,
        namespace: &str,
        serial: usize,
        grown: &[OnceCell<String>],
    ) -> bool {
        let collection = self.kind.path(namespace);
        let is_on_agent = self.kind.plural == "pods" && namespace == TENANTS[0];
        let mut named = self.field.objects[0].clone();
        let name = required_name(&self.kind.plural, &mut named, serial);
        let name = name.unwrap_or_else(|| format!("x{serial}"));
        named["metadata"]["name"] = name.as_str().into();
        if is_on_agent {
            named["spec"]["nodeName"] = agent::NODE.into();
            named["spec"]["terminationGracePeriodSeconds"] = 1.into();
        }
        let path = format!("{collection}/{name}");
        let mut objects = SIZES.into_iter().zip(grown).map(|(bytes, grown)| {
            let grown = grown.get_or_init(|| self.grown(bytes));
            let image = format!(r#""image":"{}""#, agent::IMAGE);
            self.splice(named.clone(), grown).replace(r#""image":"a""#, &image)
        });
        while let Some(object) = objects.next() {
            if !attacker.send("POST", &collection, "json", &object).await {
                continue;
            }
            // A create discards the status, so it does not show what size can be stored.
            let (status, mut is_stored) =
                (format!("{path}/status"), !self.pointer.starts_with("/status"));
            let mut bodies = vec![object.clone()];
            let mut sizes = std::iter::once(object).chain(objects);
            while !is_stored && let Some(body) = sizes.next() {
                is_stored = attacker.send("PATCH", &status, "merge-patch+json", &body).await;
                bodies.extend(is_stored.then_some(body));
            }
            let watch = async {
                attacker.send("GET", &format!("{collection}?watch=1"), "json", "").await;
                std::future::pending().await
            };
            let uses = async {
                if is_on_agent {
                    wait_for_container(attacker.fixture, &path).await;
                }
                self.send_every_verb(attacker, &collection, &path, &bodies).await;
            };
            tokio::select! { () = uses => {}, () = watch => {} }
            remove(attacker.fixture, &path).await;
            if self.kind.plural == "namespaces" {
                let released =
                    json!({ "metadata": { "name": name }, "spec": { "finalizers": [] } });
                let _ =
                    attacker.fixture.send(&[], "PUT", &format!("{path}/finalize"), &released).await;
            }
            return is_stored;
        }
        false
    }

    /// Keeps many objects of a medium size stored at once. Returns the bytes sent and their number.
    async fn accumulate(&self, fixture: &Fixture, serial: usize) -> (u64, usize) {
        const COPIES: usize = 60;
        let (attacker, collection) = (Attacker::tenant(fixture, "a"), self.kind.path("a"));
        let (grown, mut paths) = (self.grown(60_000), Vec::new());
        for number in serial * COPIES..(serial + 1) * COPIES {
            let mut named = self.field.objects[0].clone();
            let name = required_name(&self.kind.plural, &mut named, number);
            let name = name.unwrap_or_else(|| format!("x{number}"));
            named["metadata"]["name"] = name.as_str().into();
            let (path, object) = (format!("{collection}/{name}"), self.splice(named, &grown));
            if !attacker.send("POST", &collection, "json", &object).await {
                break;
            }
            let status = format!("{path}/status");
            if self.pointer.starts_with("/status")
                && !attacker.send("PATCH", &status, "merge-patch+json", &object).await
            {
                remove(fixture, &path).await;
                break;
            }
            paths.push(path);
        }
        if !paths.is_empty() {
            // The controllers and the agent must get to see the last ones.
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        for path in &paths {
            remove(fixture, path).await;
        }
        (attacker.sent_bytes.get(), paths.len())
    }

    async fn send_every_verb(
        &self,
        attacker: &Attacker<'_>,
        collection: &str,
        path: &str,
        bodies: &[String],
    ) {
        let part = if self.pointer.starts_with("/status") { "/status" } else { "" };
        let (target, apply) =
            (&format!("{path}{part}"), &format!("{path}{part}?fieldManager=a&force=true"));
        // A selector spares the objects that the cluster needs.
        let name = path.rsplit('/').next().unwrap_or_default();
        let namesakes = format!("{collection}?fieldSelector=metadata.name%3D{name}&dryRun=All");
        let copy =
            json!([{ "op": "copy", "from": self.pointer, "path": self.pointer }]).to_string();
        for body in bodies {
            attacker.send("PUT", target, "json", body).await;
            attacker.send("PATCH", apply, "apply-patch+yaml", body).await;
            attacker.send("PATCH", target, "strategic-merge-patch+json", body).await;
        }
        for (method, path, media_type, body) in [
            ("PATCH", path, "merge-patch+json", r#"{"metadata": {"annotations": {"a": "b"}}}"#),
            ("PATCH", target, "json-patch+json", &copy),
            ("GET", path, "yaml", ""),
            ("GET", collection, "vnd.kubernetes.protobuf", ""),
            ("GET", collection, "json;as=Table;v=v1;g=meta.k8s.io", ""),
            ("DELETE", &namesakes, "json", ""),
            ("DELETE", path, "json", ""),
        ] {
            attacker.send(method, path, media_type, body).await;
        }
    }
}

/// Gives the agent time to act on a pod.
async fn wait_for_container(fixture: &Fixture, path: &str) {
    let table = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let _ = wait::eventually("a container", POD_START_TIMEOUT, || async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let row = fixture
            .send(&table, "GET", &format!("{path}?includeObject=None"), &Value::Null)
            .await?
            .text();
        ensure!(
            !["Pending", "ContainerCreating", "Init:0/"].iter().any(|status| row.contains(status))
        );
        Ok(())
    })
    .await;
}

fn generate(kinds: &[Kind]) -> Vec<Attack<'_>> {
    let mut attacks = Vec::new();
    for (kind, field) in kinds.iter().flat_map(|kind| kind.fields.iter().map(move |it| (kind, it)))
    {
        let pointer = field.path.replace("[]", ".0").replace('.', "/");
        let Some(value) = field.objects[0].pointer(&pointer) else { continue };
        for has_empty_items in [false, true].into_iter().take(1 + usize::from(value.is_array())) {
            let shape = match value {
                Value::String(_) => "a long text",
                _ if has_empty_items => "empty items",
                _ => "distinct items",
            };
            let name = format!("{} {} with {shape}", kind.plural, field.path);
            attacks.push(Attack { name, kind, field, pointer: pointer.clone(), has_empty_items });
        }
    }
    attacks
}

/// A type such as a container occurs in many kinds. Keeps one occurrence of each of its fields, which
/// `TRIPOD_TEST_SEED` selects, and one in a pod, which reaches the agent.
fn without_repetitions(attacks: Vec<Attack<'_>>) -> Vec<Attack<'_>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for attack in attacks {
        let key = (attack.kind.plural == "pods", &attack.field.declaration, attack.has_empty_items);
        groups.entry(key).or_default().push(attack);
    }
    let seed = env_number("TRIPOD_TEST_SEED").and_then(|it| usize::try_from(it).ok()).unwrap_or(0);
    let groups = groups.into_values().enumerate();
    groups.map(|(index, mut group)| group.swap_remove((index + seed) % group.len())).collect()
}

async fn start_with_tenants() -> Result<Search> {
    let search = Search::start(&[]).await?;
    let subject =
        |name| json!({ "kind": "Group", "name": format!("system:serviceaccounts:{name}") });
    let binding = json!({
        "metadata": { "name": "tenants" }, "roleRef": { "kind": "ClusterRole", "name": "cluster-admin" },
        "subjects": TENANTS.map(subject),
    });
    let bindings = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
    search.fixture.call("POST", bindings, binding).await?;
    for namespace in TENANTS {
        search.fixture.add_tenant(namespace, "admin").await?;
    }
    Ok(search)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_object_takes_a_member_or_agent_over_the_limit() -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    let mut search = start_with_tenants().await?;
    let kinds = kinds::all(&search.fixture).await?;
    let (known, others): (Vec<_>, Vec<_>) =
        generate(&kinds).into_iter().partition(|it| KNOWN.contains(&&*it.name));
    let (occurrences, mut accepted) = (others.len(), 0);
    ensure!(known.len() == KNOWN.len() && occurrences > 5000);
    let others = if std::env::var_os("TRIPOD_ATTACK").is_some() {
        others
    } else {
        without_repetitions(others)
    };
    eprintln!("{} attacks are selected from {occurrences}", others.len());
    for (serial, attack) in known.into_iter().chain(sample(others, 1, |it| &it.name)).enumerate() {
        let run = async |fixture: &Fixture| {
            let (sent_bytes, is_accepted) = attack.run(fixture, serial).await;
            ensure!(is_accepted || serial >= KNOWN.len(), "no size was accepted");
            accepted += usize::from(is_accepted);
            Ok(sent_bytes)
        };
        search.measure(attack.name.clone(), run).await?;
    }
    eprintln!("{accepted} attacks got past validation");
    search.finish().await
}

/// A cache may keep the decoded form of every object that is not very large.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_together_do_not_take_a_member_over_the_limit() -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    let mut search = start_with_tenants().await?;
    let kinds = kinds::all(&search.fixture).await?;
    let lists =
        generate(&kinds).into_iter().filter(|it| it.has_empty_items && it.kind.is_namespaced);
    let (known, others): (Vec<_>, Vec<_>) = lists.partition(|it| it.name == KNOWN[0]);
    let (others, mut accepted) = (without_repetitions(others), 0);
    ensure!(known.len() == 1);
    eprintln!("{} attacks are selected", others.len());
    for (serial, attack) in known.into_iter().chain(sample(others, 1, |it| &it.name)).enumerate() {
        let run = async |fixture: &Fixture| {
            let (sent_bytes, stored) = attack.accumulate(fixture, serial).await;
            ensure!(stored > 0 || serial > 0, "no object was accepted");
            accepted += usize::from(stored > 0);
            Ok(sent_bytes)
        };
        search.measure(format!("many {}", attack.name), run).await?;
    }
    eprintln!("{accepted} attacks got past validation");
    search.finish().await
}

/// What the agent reads for one pod is limited, but a tenant has many.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_together_do_not_take_an_agent_over_the_limit() -> Result<()> {
    const PODS: usize = 40;
    if !namespaces::enter()? {
        return Ok(());
    }
    let mut search = start_with_tenants().await?;
    let (fixture, pods) = (&search.fixture, "/api/v1/namespaces/a/pods");
    let names: Vec<_> = (0..30).map(|i| format!("c{i}")).collect();
    for name in &names {
        let object =
            json!({ "metadata": { "name": name }, "data": { "a": "a".repeat(1_000_000) } });
        fixture.call("POST", "/api/v1/namespaces/a/configmaps", object).await?;
    }
    // Both are over the limits of a pod, so the agent reads them but writes and starts nothing.
    let source = |i| {
        let items: Value =
            (0..10).map(|j| json!({ "key": "a", "path": format!("{i}-{j}") })).collect();
        json!({ "configMap": { "name": "c0", "items": items } })
    };
    let volume =
        json!({ "name": "a", "projected": { "sources": (0..7).map(source).collect::<Value>() } });
    let mounts = json!({ "volumeMounts": [{ "name": "a", "mountPath": "/a" }] });
    let variables = json!({ "envFrom": names.iter().map(|name| json!({ "configMapRef": { "name": name } })).collect::<Value>() });
    for (what, mut container, reason) in
        [("volumes", mounts, "FailedMount"), ("variables", variables, "Failed")]
    {
        (container["name"], container["image"]) = ("a".into(), agent::IMAGE.into());
        let spec = json!({
            "nodeName": agent::NODE, "restartPolicy": "Never", "containers": [container], "volumes": [volume],
        });
        let pod = json!({ "metadata": { "generateName": what }, "spec": spec }).to_string();
        let attack = async |fixture: &Fixture| {
            let attacker = Attacker::tenant(fixture, "a");
            let created = join_all((0..PODS).map(|_| attacker.send("POST", pods, "json", &pod)));
            ensure!(!created.await.contains(&false));
            let events = format!("/api/v1/namespaces/a/events?fieldSelector=reason%3D{reason}");
            let are_done = wait::eventually("the pods", START_TIMEOUT * 6, || async {
                let events = fixture.call("GET", &events, Value::Null).await?;
                ensure!(events["items"].as_array().is_some_and(|it| it.len() >= PODS));
                Ok(())
            })
            .await;
            fixture.call("DELETE", &format!("{pods}?gracePeriodSeconds=0"), Value::Null).await?;
            are_done.map(|()| attacker.sent_bytes.get())
        };
        search.measure(format!("{PODS} pods with large {what}"), attack).await?;
    }
    search.finish().await
}

/// Creates copies of `object` in `namespace` until they are refused. Returns the bytes sent.
async fn fill(fixture: &Fixture, namespace: &str, path: &str, mut object: Value) -> Result<u64> {
    fixture.add_tenant(namespace, "admin").await?;
    object["metadata"]["generateName"] = "a".into();
    let mut sent = 0;
    loop {
        sent += object.to_string().len() as u64;
        let response = fixture.as_tenant(namespace, "POST", path, &object).await?;
        if response.status != 201 {
            ensure!(response.text().contains("-bytes"), "{}", response.text());
            return Ok(sent);
        }
    }
}

/// No limit of a single namespace helps against many of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_starts_and_can_be_emptied_whatever_is_stored() -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    let mut search = Search::start(&[]).await?;
    search.store_bytes_max = i64::MAX;
    let kinds = kinds::all(&search.fixture).await?;
    let attacks = generate(&kinds);
    let sources = attacks.iter().find(|attack| attack.name == KNOWN[0]).context("no attack")?;
    let text = sources.splice(sources.field.objects[0].clone(), &sources.grown(60_000));
    let mut deployment: Value = serde_json::from_str(&text)?;
    deployment["spec"]["replicas"] = 0.into();
    let config_map = json!({ "data": { "a": "a".repeat(1_000_000) } });
    for i in 0..12 {
        let namespace = format!("full-{i}");
        let (path, object) = match i {
            ..2 => (sources.kind.path(&namespace), deployment.clone()),
            _ => (format!("/api/v1/namespaces/{namespace}/configmaps"), config_map.clone()),
        };
        let fill = async |fixture: &Fixture| fill(fixture, &namespace, &path, object).await;
        search.measure(format!("as many {path} as are accepted"), fill).await?;
    }
    ensure!(search.failures.is_empty(), "{:?}", search.failures);
    let fixture = &mut search.fixture;
    fixture.assert_others_are_served("small").await?;
    fixture.restart().await?;
    eprintln!("{} MiB after a restart", mib(fixture.resident_bytes()?));
    fixture.call("DELETE", &sources.kind.path("full-0"), Value::Null).await?;

    // Under a third of the limit, the objects do not fit.
    fixture.cluster.members[0].kill()?;
    fixture.cluster.members[0].set_env("ETCD_MEMORY_LIMIT_BYTES", "335544320");
    fixture.cluster.start_stopped().await?;
    wait::eventually("the advice", START_TIMEOUT, || async {
        let response = fixture.send(&[], "GET", "/readyz", &Value::Null).await?;
        ensure!(response.status == 503 && response.text().contains("tripod ctl del --prefix"));
        Ok(())
    })
    .await?;
    let member = &fixture.cluster.members[0];
    member.client().put("innocent", "").await?;
    let status = member.http().get("/ui/data")?.text();
    ensure!(status.contains("short of memory") && status.contains("do not fit"), "{status}");
    tripod_test_support::auth::enable(&member.client()).await?;
    let mut delete = std::process::Command::new(tripod_test_support::binary::tripod());
    delete.args(["ctl", "--endpoints", &member.client_url(), "--user"]);
    delete.arg(format!("root:{}", tripod_test_support::auth::ROOT_PASSWORD));
    ensure!(delete.args(["del", "--prefix", "/registry/configmaps/full-"]).status()?.success());
    wait::eventually("the API", START_TIMEOUT * 3, || fixture.text("/readyz")).await?;
    search.fixture.cluster.close()
}

/// Admission copies each default into each container, in one step that would take gigabytes. It stands for
/// any such step that is not known yet.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_outlives_a_step_that_would_exceed_the_limit() -> Result<()> {
    let containers: Value =
        (0..3000).map(|i| json!({ "name": format!("c{i}"), "image": "a" })).collect();
    let labels = json!({ "a": "a" });
    let pod = json!({ "metadata": { "name": "a", "labels": labels }, "spec": { "containers": containers } });
    let spec = json!({ "selector": { "matchLabels": labels }, "template": pod });
    let replica_set = json!({ "metadata": { "name": "a" }, "spec": spec });
    halt_and_recover("/api/v1/namespaces/a/pods", &pod).await?;
    halt_and_recover("/apis/apps/v1/namespaces/a/replicasets", &replica_set).await
}

async fn halt_and_recover(collection: &str, object: &Value) -> Result<()> {
    const LIMIT_BYTES: u64 = 320 << 20;
    let mut fixture = Fixture::start_with(&[], LIMIT_BYTES).await?;
    fixture.add_tenant("a", "admin").await?;
    let defaults: Value = (0..5000).map(|i| (format!("example.com/r{i}"), "1")).collect();
    let limits = json!([{ "type": "Container", "default": defaults }]);
    let range = json!({ "metadata": { "name": "a" }, "spec": { "limits": limits } });
    fixture.call("POST", "/api/v1/namespaces/a/limitranges", range).await?;
    fixture.call("GET", "/api/v1/namespaces/a/limitranges", Value::Null).await?;
    let member = &fixture.cluster.members[0];
    let is_halted = wait::eventually("the halt", START_TIMEOUT * 6, || async {
        ensure!(member.log().contains("is halted"));
        Ok(())
    });
    let attack = async {
        let _ = fixture.as_tenant("a", "POST", collection, object).await;
        std::future::pending().await
    };
    tokio::select! { halted = is_halted => halted?, () = attack => {} }
    member.client().put("innocent", "").await?;
    let status = member.http().get("/ui/data")?.text();
    ensure!(status.contains("restart the member"), "{status}");
    // The code of a debug build is resident too.
    let held = super::proc_number(member.pid()?, "status", "RssAnon:")? << 10;
    ensure!(held < LIMIT_BYTES, "{} MiB", mib(held));
    ensure!(fixture.cluster.members[0].stop()?.success());
    fixture.cluster.members[0].add_flag("--safe-mode");
    fixture.cluster.start_stopped().await?;
    fixture.call("DELETE", collection, Value::Null).await?;
    fixture.cluster.members[0].remove_flag("--safe-mode");
    fixture.restart().await?;
    fixture.assert_others_are_served("b").await?;
    fixture.cluster.close()
}
