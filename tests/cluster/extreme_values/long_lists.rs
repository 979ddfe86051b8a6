//! The storage limit bounds a member's resident memory, even if objects consist of list items that
//! are short as JSON and large once decoded.

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};
use tripod_test_support::{fields::Type, target::mib, tenants::Fixture};

const LIMIT_BYTES: u64 = 24 << 20;
/// Short enough that controllers may retain the typed form.
const ITEMS: usize = 400;
/// The kinds that controllers or agents decode, by the path of their API group.
const KINDS: [(&str, &str, &str); 8] = [
    ("apis/apps/v1", "apps.v1.Deployment", "deployments"),
    ("api/v1", "core.v1.Endpoints", "endpoints"),
    ("api/v1", "core.v1.LimitRange", "limitranges"),
    ("api/v1", "core.v1.Service", "services"),
    ("apis/discovery.k8s.io/v1", "discovery.v1.EndpointSlice", "endpointslices"),
    ("apis/networking.k8s.io/v1", "networking.v1.Ingress", "ingresses"),
    ("apis/networking.k8s.io/v1", "networking.v1.NetworkPolicy", "networkpolicies"),
    ("apis/policy/v1", "policy.v1.PodDisruptionBudget", "poddisruptionbudgets"),
];

/// Returns a copy of `object` whose list at `pointer` has `count` times `item`.
fn with_list(object: &Value, pointer: &str, item: &Value, count: usize) -> Result<Value> {
    let mut object = object.clone();
    *object.pointer_mut(pointer).context(pointer.to_owned())? = vec![item.clone(); count].into();
    object["metadata"]["generateName"] = "a".into();
    Ok(object)
}

/// Returns the collection and a valid object for each list field that accepts a minimal item.
async fn long_list_objects(fixture: &Fixture) -> Result<Vec<(String, Value)>> {
    let mut objects = Vec::new();
    for (prefix, kind, plural) in KINDS {
        let document = fixture.call("GET", &format!("/openapi/v3/{prefix}"), Value::Null).await?;
        let name = format!("io.k8s.api.{kind}");
        let schema = Type::named(&document["components"]["schemas"], &name);
        let mut seed = schema.placeholder();
        if plural == "deployments" {
            seed["spec"]["replicas"] = 0.into();
        }
        let path = format!("/{prefix}/namespaces/a/{plural}");
        let dry_run = format!("{path}?dryRun=All");
        for field in schema.fields(&seed, "", &[]) {
            let pointer = field.path.replace("[]", ".0").replace('.', "/");
            let list = field.objects[0].pointer(&pointer).and_then(Value::as_array);
            let is_spec = !field.path.starts_with(".status") && !field.path.contains(".metadata");
            let Some(list) = list.filter(|_| is_spec) else { continue };
            let item = match &list[0] {
                Value::Object(_) => json!({}),
                Value::Array(_) => json!([]),
                Value::String(_) => json!(""),
                _ => json!(0),
            };
            let probe = with_list(&field.objects[0], &pointer, &item, 2)?;
            if fixture.as_tenant("a", "POST", &dry_run, &probe).await?.status == 201 {
                objects.push((path.clone(), with_list(&probe, &pointer, &item, ITEMS)?));
            }
        }
    }
    Ok(objects)
}

#[tokio::test]
async fn long_lists_of_minimal_items_count_against_the_storage_limit() -> Result<()> {
    let fixture = Fixture::start(&[&format!("--namespace-storage-bytes={LIMIT_BYTES}")]).await?;
    fixture.add_tenant("a", "cluster-admin").await?;
    let objects = long_list_objects(&fixture).await?;
    ensure!(objects.len() >= 10, "only {} lists accept a minimal item", objects.len());
    let before = fixture.resident_bytes()?;
    for (count, (path, object)) in objects.iter().cycle().enumerate() {
        let response = fixture.as_tenant("a", "POST", path, object).await?;
        let is_full = response.text().contains("--namespace-storage-bytes");
        if is_full {
            // The controllers have then seen all objects.
            fixture.assert_others_are_served("b").await?;
        }
        let growth = fixture.resident_bytes()?.saturating_sub(before);
        ensure!(growth < 3 * LIMIT_BYTES, "{count} objects take {} MiB", mib(growth));
        if is_full {
            eprintln!("{count} objects of {} lists take {} MiB", objects.len(), mib(growth));
            ensure!(count >= objects.len(), "not all lists were stored");
            return fixture.cluster.close();
        }
    }
    bail!("no list accepts a minimal item")
}
