//! Grows each list, map and string of each kind as far as it is accepted, and sends it by every verb.

use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;
use serde_json::{Value, json};
use tripod_test_support::{cluster::START_TIMEOUT, target::mib, wait};

use super::{Search, sample};
use crate::extreme_values::{
    Fixture,
    fields::{Type, distinct},
};

/// The JSON sizes that are tried, until one is accepted: the limits of a body and of an object, and less.
const SIZES: [usize; 5] = [3_000_000, 1_400_000, 350_000, 60_000, 10_000];
/// The namespaces from which each attack runs at once.
const TENANTS: [&str; 3] = ["a", "b", "c"];
const READS: [&str; 4] = [
    "application/json",
    "application/yaml",
    "application/vnd.kubernetes.protobuf",
    "application/json;as=Table;v=v1;g=meta.k8s.io",
];
/// The fields that have been worst, which every sample includes.
const KNOWN: [&str; 2] = [
    "deployments .spec.template.spec.volumes[].projected.sources with empty items",
    "configmaps .metadata.labels with distinct items",
];

/// One field of one kind, and how it grows.
#[derive(Clone)]
struct Attack {
    name: String,
    /// Such as `/apis/apps/v1`.
    prefix: String,
    plural: String,
    is_namespaced: bool,
    object: Value,
    pointer: String,
    has_empty_items: bool,
}

impl Attack {
    fn grown(&self, bytes: usize) -> Value {
        let mut object = self.object.clone();
        let field = object.pointer_mut(&self.pointer).expect("the field exists");
        let count = |item: &Value, extra: usize| bytes / (item.to_string().len() + extra);
        *field = match field.take() {
            Value::Array(items) if self.has_empty_items => {
                let item = if items[0].is_object() { json!({}) } else { json!("") };
                vec![item.clone(); count(&item, 1)].into()
            }
            Value::Array(items) => {
                (0..count(&items[0], 7)).map(|i| distinct(items[0].clone(), i)).collect()
            }
            Value::Object(map) => {
                (0..count(&map["a"], 9)).map(|i| (format!("{i:x}"), map["a"].clone())).collect()
            }
            _ => "a".repeat(bytes).into(),
        };
        object
    }

    fn path(&self, namespace: &str) -> String {
        let scope =
            if self.is_namespaced { format!("/namespaces/{namespace}") } else { String::new() };
        format!("{}{scope}/{}", self.prefix, self.plural)
    }

    /// Returns the bytes sent. Responses are ignored: the member may refuse anything.
    async fn run(&self, fixture: &Fixture) -> Result<u64> {
        let tenants = TENANTS.map(|namespace| self.run_in(fixture, namespace));
        Ok(join_all(tenants).await.into_iter().sum())
    }

    async fn run_in(&self, fixture: &Fixture, namespace: &str) -> u64 {
        let (collection, mut sent) = (self.path(namespace), 0);
        let (path, user) = (
            format!("{collection}/{namespace}"),
            format!("system:serviceaccount:{namespace}:default"),
        );
        let mut send = async |method: &str, path: &str, header: (&str, &str), body: &Value| {
            sent += (200 + body.to_string().len()) as u64;
            let response =
                fixture.send(&[("impersonate-user", &user), header], method, path, body).await;
            response.is_ok_and(|response| response.status < 300)
        };
        let json = ("content-type", "application/json");
        for bytes in SIZES {
            let mut object = self.grown(bytes);
            if self.pointer != "/metadata/name" {
                object["metadata"]["name"] = namespace.into();
            }
            if !send("POST", &collection, json, &object).await {
                continue;
            }
            let status = format!("{path}/status");
            send(
                "PUT",
                if self.pointer.starts_with("/status") { &status } else { &path },
                json,
                &object,
            )
            .await;
            let apply = ("content-type", "application/apply-patch+yaml");
            send("PATCH", &format!("{path}?fieldManager=a&force=true"), apply, &object).await;
            let strategic = ("content-type", "application/strategic-merge-patch+json");
            send("PATCH", &path, strategic, &object).await;
            let small = json!({ "metadata": { "annotations": { "a": "b" } } });
            send("PATCH", &path, ("content-type", "application/merge-patch+json"), &small).await;
            let copy = json!([{ "op": "copy", "from": self.pointer, "path": self.pointer }]);
            send("PATCH", &path, ("content-type", "application/json-patch+json"), &copy).await;
            let watch = format!("{collection}?watch=1&timeoutSeconds=1");
            for (accept, path) in READS.into_iter().zip([&watch, &path, &collection, &collection]) {
                send("GET", path, ("accept", accept), &Value::Null).await;
            }
            send("DELETE", &path, json, &Value::Null).await;
            break;
        }
        // An administrator removes what is left, so that attacks are measured one by one.
        let release = json!({ "metadata": { "finalizers": null } });
        let _ = fixture.send(&[], "PATCH", &path, &release).await;
        let _ = fixture
            .send(&[], "DELETE", &format!("{path}?gracePeriodSeconds=0"), &Value::Null)
            .await;
        sent
    }
}

/// Returns the attacks on the namespaced kinds, which tenants may write, and on Nodes.
async fn generate(fixture: &Fixture) -> Result<Vec<Attack>> {
    let (index, mut attacks) = (fixture.call("GET", "/openapi/v3", Value::Null).await?, Vec::new());
    for prefix in index["paths"].as_object().context("no paths")?.keys() {
        if prefix != "api/v1" && !(prefix.starts_with("apis/") && prefix.matches('/').count() == 2)
        {
            continue;
        }
        let discovery = fixture.call("GET", &format!("/{prefix}"), Value::Null).await?;
        let document = fixture.call("GET", &format!("/openapi/v3/{prefix}"), Value::Null).await?;
        let (schemas, api_version) =
            (&document["components"]["schemas"], prefix.split_once('/').context("no version")?.1);
        for resource in discovery["resources"].as_array().context("no resources")? {
            let (plural, kind) = (resource["name"].as_str().context("no name")?, &resource["kind"]);
            let is_namespaced = resource["namespaced"] == true;
            if plural.contains('/') || !is_namespaced && plural != "nodes" {
                continue;
            }
            let version = api_version.rsplit('/').next().unwrap_or(api_version);
            let suffix = format!(".{version}.{}", kind.as_str().context("no kind")?);
            let mut names = schemas.as_object().into_iter().flat_map(|all| all.keys());
            let schema = Type::named(
                schemas,
                names.find(|it| it.ends_with(&suffix)).context(suffix.clone())?,
            );
            let mut seed = schema.placeholder();
            (seed["apiVersion"], seed["kind"]) = (api_version.into(), kind.clone());
            for mut field in schema.growable_fields(&seed) {
                let (object, pointer) =
                    (field.objects.remove(0), field.path.replace("[]", ".0").replace('.', "/"));
                let Some(value) = object.pointer(&pointer) else { continue };
                for has_empty_items in
                    [false, true].into_iter().take(1 + usize::from(value.is_array()))
                {
                    let shape = match value {
                        Value::String(_) => "a long text",
                        _ if has_empty_items => "empty items",
                        _ => "distinct items",
                    };
                    attacks.push(Attack {
                        name: format!("{plural} {} with {shape}", field.path),
                        prefix: format!("/{prefix}"),
                        plural: plural.to_owned(),
                        is_namespaced,
                        object: object.clone(),
                        pointer: pointer.clone(),
                        has_empty_items,
                    });
                }
            }
        }
    }
    Ok(attacks)
}

async fn start_with_tenants() -> Result<Search> {
    let search = Search::start().await?;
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
async fn no_object_takes_a_member_over_its_limit() -> Result<()> {
    let mut search = start_with_tenants().await?;
    let attacks = generate(&search.fixture).await?;
    eprintln!("{} attacks are generated", attacks.len());
    let (known, others): (Vec<_>, _) =
        attacks.into_iter().partition(|it| KNOWN.contains(&&*it.name));
    ensure!(known.len() == KNOWN.len() && others.len() > 5000);
    for attack in known.into_iter().chain(sample(others, 2, |it| &it.name)) {
        search.measure(attack.name.clone(), async |fixture| attack.run(fixture).await).await?;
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
    let mut search = Search::start().await?;
    let attacks = generate(&search.fixture).await?;
    let sources = attacks.iter().find(|attack| attack.name == KNOWN[0]).context("no attack")?;
    let mut deployment = sources.grown(60_000);
    deployment["spec"]["replicas"] = 0.into();
    let config_map = json!({ "data": { "a": "a".repeat(1_000_000) } });
    for i in 0..12 {
        let namespace = format!("full-{i}");
        let (path, object) = match i {
            ..2 => (sources.path(&namespace), deployment.clone()),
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
    fixture.call("DELETE", &sources.path("full-0"), Value::Null).await?;

    // Under a third of the limit, the objects do not fit.
    fixture.cluster.members[0].kill()?;
    fixture.cluster.members[0].set_env("ETCD_MEMORY_LIMIT_BYTES", "335544320");
    fixture.cluster.members[0].add_flag("--allow-anonymous-admin");
    fixture.cluster.start_stopped().await?;
    wait::eventually("the advice", START_TIMEOUT, || async {
        let response = fixture.send(&[], "GET", "/readyz", &Value::Null).await?;
        ensure!(response.status == 503 && response.text().contains("tripod ctl del --prefix"));
        Ok(())
    })
    .await?;
    let member = &fixture.cluster.members[0];
    member.client().put("innocent", "").await?;
    tripod_test_support::auth::enable(&member.client()).await?;
    let mut delete = std::process::Command::new(tripod_test_support::binary::tripod());
    delete.args(["ctl", "--endpoints", &member.client_url(), "--user"]);
    delete.arg(format!("root:{}", tripod_test_support::auth::ROOT_PASSWORD));
    ensure!(delete.args(["del", "--prefix", "/registry/configmaps/full-"]).status()?.success());
    wait::eventually("the API", START_TIMEOUT * 3, || fixture.text("/readyz")).await?;
    search.fixture.cluster.close()
}
