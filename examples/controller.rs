//! A custom controller that creates a Service for every Deployment labeled `expose=PORT`.
//!
//! Run with `cargo run --example controller`.
#![expect(clippy::print_stdout, reason = "examples print their results")]

use tripod::{
    Tripod,
    orchestrator::{
        DeleteOptions,
        cache::{Change, snapshot::Snapshot},
        controller::{Controller, Now, Plan, Write, key_if_kind, owner_keys},
        object::Key,
        objects::json,
        registry::Preconditions,
        resources::{deployments, services},
    },
};

struct Expose;

impl Controller for Expose {
    fn name(&self) -> &'static str {
        "expose"
    }

    // Reconcile a Deployment when it changes, or when its Service is changed or deleted.
    fn keys_to_reconcile(&self, change: &Change, _: &Snapshot) -> Vec<Key> {
        key_if_kind(change, deployments())
            .into_iter()
            .chain(owner_keys(change, deployments()))
            .collect()
    }

    // A pure function of the cluster state. It runs again after its own writes, so it must
    // converge.
    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _: Now) -> Plan {
        let Some(deployment) = snapshot.get(deployments(), key) else { return Plan::default() };
        let port = deployment.label("expose").and_then(|port| port.parse::<u16>().ok());
        let (Some(port), None) = (port, snapshot.get(services(), key)) else {
            return Plan::default();
        };
        let service = json!({
            "metadata": {
                "name": &*key.name,
                // The Service is garbage-collected with its owner.
                "ownerReferences": [{
                    "apiVersion": "apps/v1", "kind": "Deployment", "name": &*key.name,
                    "uid": &*deployment.uid, "controller": true,
                }],
            },
            "spec": {
                "selector": deployment.value()["spec"]["selector"]["matchLabels"],
                "ports": [{ "port": port }],
            },
        });
        let namespace = key.namespace.to_string();
        vec![Write::Create { resource: services().clone(), namespace, object: service }].into()
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let tripod = Tripod::builder()
        .in_memory()
        .orchestrator("127.0.0.1:0")
        .controller(|| Expose)
        .start()
        .await?;
    let registry = tripod.registry().expect("the orchestrator is enabled");

    // The registry accepts the same objects and operations as the API that kubectl uses.
    let deployment = json!({
        "metadata": { "name": "shop", "labels": { "expose": "80" } },
        "spec": {
            "selector": { "matchLabels": { "app": "shop" } },
            "template": {
                "metadata": { "labels": { "app": "shop" } },
                "spec": { "containers": [{ "name": "shop", "image": "nginx" }] },
            },
        },
    });
    // Like an informer: watch the member's cache from its current revision.
    let mut changes = registry.cache.watch(services(), registry.cache.revision());
    registry.create(deployments(), "default", deployment, false).await?;

    let mut exists = true;
    while exists {
        for change in
            changes.next().await?.iter().filter(|change| &*change.object().key.name == "shop")
        {
            let service = change.object().value();
            let (name, address) = (&service["metadata"]["name"], &service["spec"]["clusterIP"]);
            exists = change.new.is_some();
            if exists {
                println!("{name} got the address {address}");
                let (options, preconditions) = (DeleteOptions::default(), Preconditions::default());
                registry
                    .delete(deployments(), "default", "shop", &options, &preconditions, false)
                    .await?;
            } else {
                println!("{name} was deleted with its Deployment");
            }
        }
    }
    tripod.shutdown().await?;
    Ok(())
}
