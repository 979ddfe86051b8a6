//! Fills the store with the history of each kind, as a tenant and as a node, by every write that is
//! still accepted.

use anyhow::{Result, bail, ensure};
use serde_json::json;
use tripod_proto::etcdserverpb::StatusRequest;
use tripod_test_support::{namespaces, tenants::Fixture};

use super::{
    Attacker, Search,
    kinds::{self, Kind},
    remove, sample,
};

/// These have the ratio of the defaults.
const QUOTA_BYTES: u64 = 32 << 20;
const NAMESPACE_BYTES: u64 = 2 << 20;
/// The sizes of an object that are tried, until one is accepted.
const SIZES: [usize; 2] = [250_000, 14_000];
const OBJECTS_MAX: usize = 100;
/// A limit may treat objects with few finalizers differently. A deletion can add one.
const FINALIZERS: [usize; 2] = [32, 7];
/// The attacks that have been worst, which every sample includes.
const KNOWN: [&str; 3] = [
    "history of configmaps with 32 finalizers by a tenant",
    "history of configmaps with 7 finalizers by a tenant",
    "history of leases with 32 finalizers by a node",
];

/// Returns the bytes sent, and whether any object was stored. `owner` is the new namespace or node.
async fn run(
    fixture: &Fixture,
    kind: &Kind,
    owner: &str,
    is_node: bool,
    finalizers: usize,
) -> Result<(u64, bool)> {
    let (attacker, namespace) = if is_node {
        let namespace = if kind.plural == "leases" { "kube-node-lease" } else { "default" };
        (Attacker::new(fixture, format!("system:node:{owner}")), namespace)
    } else {
        fixture.add_tenant(owner, "cluster-admin").await?;
        (Attacker::tenant(fixture, owner), owner)
    };
    let finalizers: Vec<_> = (0..finalizers).map(|i| format!("example.com/{i}")).collect();
    let (collection, mut paths, mut stored_bytes) = (kind.path(namespace), Vec::new(), 0);
    for bytes in SIZES {
        while paths.len() < OBJECTS_MAX {
            let name = if paths.is_empty() {
                owner.to_owned()
            } else {
                format!("{owner}-{}", paths.len())
            };
            let mut object = kind.seed.clone();
            object["metadata"]["name"] = name.as_str().into();
            object["metadata"]["annotations"] = json!({ "a": "a".repeat(bytes) });
            object["metadata"]["finalizers"] = json!(finalizers);
            if !attacker.send("POST", &collection, "json", &object.to_string()).await {
                break;
            }
            paths.push(format!("{collection}/{name}"));
            stored_bytes = stored_bytes.max(bytes as u64);
        }
    }
    let patch = async |path: &str, metadata| {
        let patch = json!({ "metadata": metadata }).to_string();
        attacker.send("PATCH", path, "merge-patch+json", &patch).await
    };
    if let Some(first) = paths.first() {
        for path in [first, &format!("{first}/status")] {
            // A few bytes store the whole object again.
            for version in 0..QUOTA_BYTES * 5 / 4 / stored_bytes {
                if !patch(path, json!({ "annotations": { "b": version.to_string() } })).await {
                    break;
                }
            }
        }
    }
    for path in &paths {
        for policy in ["Orphan", "Foreground", "Background"] {
            attacker
                .send("DELETE", &format!("{path}?propagationPolicy={policy}"), "json", "")
                .await;
        }
        for first in 1..=finalizers.len() {
            if !patch(path, json!({ "finalizers": finalizers[first..] })).await {
                break;
            }
        }
    }
    for path in &paths {
        remove(fixture, path).await;
    }
    Ok((attacker.sent_bytes.get(), !paths.is_empty()))
}

async fn start_with_small_store() -> Result<Search> {
    let quota = format!("--quota-backend-bytes={QUOTA_BYTES}");
    let limit = format!("--namespace-storage-bytes={NAMESPACE_BYTES}");
    Ok(Search { store_bytes_max: 0, ..Search::start(&[&quota, &limit]).await? })
}

/// Each namespace gets a share of what the others have left, which it spends on the largest object
/// that is still accepted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenant_with_many_namespaces_leaves_room() -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    let mut search = start_with_small_store().await?;
    let namespaces: Vec<_> = (0..100).map(|index| format!("n{index}")).collect();
    for namespace in &namespaces {
        search.fixture.add_tenant(namespace, "admin").await?;
    }
    let attack = async |fixture: &Fixture| {
        let mut sent_bytes = 0;
        for namespace in &namespaces {
            let (attacker, mut writes) = (Attacker::tenant(fixture, namespace), 0);
            let path = format!("/api/v1/namespaces/{namespace}/configmaps");
            for bytes in [250_000, 14_000, 2000, 500] {
                let name = format!("a{bytes}");
                let apply = format!("{path}/{name}?fieldManager=a");
                let object = |version: usize| {
                    let data = json!({ "a": "a".repeat(bytes), "b": version.to_string() });
                    json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": name }, "data": data })
                };
                while attacker
                    .send("PATCH", &apply, "apply-patch+yaml", &object(writes).to_string())
                    .await
                {
                    writes += 1;
                }
            }
            sent_bytes += attacker.sent_bytes.get();
            if writes == 0 {
                let client = fixture.cluster.members[0].client();
                let status = client.maintenance().status(StatusRequest::default()).await?;
                let free = QUOTA_BYTES.cast_signed() - status.into_inner().db_size_in_use;
                let fraction = QUOTA_BYTES.cast_signed() / free.max(1);
                ensure!((16..64).contains(&fraction), "{free} bytes are free");
                return Ok(sent_bytes);
            }
        }
        bail!("the last namespace could still write")
    };
    search.measure("history from many namespaces".to_owned(), attack).await?;
    search.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_tenant_or_node_raises_nospace() -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    let mut search = start_with_small_store().await?;
    let kinds = kinds::all(&search.fixture).await?;
    let attacks = kinds.iter().flat_map(|kind| {
        let writers = [("node", true), ("tenant", false)].into_iter();
        let writers = writers.filter(|(_, is_node)| *is_node || kind.is_namespaced);
        writers.flat_map(move |(writer, is_node)| {
            FINALIZERS.map(|count| {
                let name =
                    format!("history of {} with {count} finalizers by a {writer}", kind.plural);
                (name, kind, is_node, count)
            })
        })
    });
    let (known, others): (Vec<_>, _) = attacks.partition(|it| KNOWN.contains(&&*it.0));
    ensure!(known.len() == KNOWN.len());
    for (serial, (name, kind, is_node, finalizers)) in
        known.into_iter().chain(sample(others, 1, |it| &it.0)).enumerate()
    {
        let attack = async |fixture: &Fixture| {
            let (sent_bytes, has_stored) =
                run(fixture, kind, &format!("h{serial}"), is_node, finalizers).await?;
            ensure!(has_stored || serial >= KNOWN.len(), "nothing was stored");
            Ok(sent_bytes)
        };
        search.measure(name, attack).await?;
    }
    search.finish().await
}
