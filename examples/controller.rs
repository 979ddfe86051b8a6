//! A controller of your own beside the orchestrator's: it gives a Service to every Deployment labelled `expose=PORT`.
//!
//! Run it: `cargo run --example controller`
#![expect(clippy::print_stdout, reason = "an example shows what it does")]

use tripod::{
    Tripod,
    orchestrator::{
        cache::{Change, snapshot::World},
        object::Key,
        objects::json,
        registry::Preconditions,
        resources::{deployments, services},
        runtime::controller::{Controller, Now, Plan, Write, own, owners},
        strategy::Deletion,
    },
};

struct Expose;

impl Controller for Expose {
    fn name(&self) -> &'static str {
        "expose"
    }

    // A Deployment that changed, and the one whose Service changed: somebody may have deleted it.
    fn touched(&self, change: &Change, _: &World) -> Vec<Key> {
        own(change, deployments()).into_iter().chain(owners(change, deployments())).collect()
    }

    // A plain function of what is there. It is asked again after its writes, so it must find nothing left to do then.
    fn reconcile(&self, key: &Key, world: &World, _: Now) -> Plan {
        let Some(deployment) = world.get(deployments(), key) else { return Plan::default() };
        let port = deployment.label("expose").and_then(|port| port.parse::<u16>().ok());
        let (Some(port), None) = (port, world.get(services(), key)) else { return Plan::default() };
        let service = json!({
            "metadata": {
                "name": &*key.name,
                // With its owner goes the Service.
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
        vec![Write::Create { resource: services(), namespace, object: service }].into()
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
    let registry = tripod.registry().expect("a free port was asked for");

    // What kubectl would send; everything it can do works here, too.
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
    // An informer: the member's cache, and each change of it from a revision on.
    let mut changes = registry.hub.watch(services(), registry.hub.revision());
    registry.create(deployments(), "default", deployment, false).await?;

    let mut is_there = true;
    while is_there {
        for change in
            changes.next().await?.iter().filter(|change| &*change.object().key.name == "shop")
        {
            let service = change.object().value();
            let (name, address) = (&service["metadata"]["name"], &service["spec"]["clusterIP"]);
            is_there = change.now.is_some();
            if is_there {
                println!("{name} got the address {address}");
                let (how, any) = (Deletion::default(), Preconditions::default());
                registry.delete(deployments(), "default", "shop", &how, &any, false).await?;
            } else {
                println!("{name} went with its Deployment");
            }
        }
    }
    tripod.shutdown().await?;
    Ok(())
}
