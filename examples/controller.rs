//! A custom controller that creates a Service for every Deployment labeled `expose=PORT`.
//!
//! Run with `cargo run --example controller`.
#![expect(clippy::print_stdout, reason = "examples print their results")]

use tripod::{
    Tripod,
    orchestrator::{
        DeleteOptions,
        controller::{Change, Controller, Key, Now, Plan, Snapshot, Watches, Write},
        k8s_openapi::api::{
            apps::v1::Deployment,
            core::v1::{Service, ServicePort, ServiceSpec},
        },
        objects::json,
        resources::{deployments, services},
    },
};

struct Expose;

impl Controller for Expose {
    fn name(&self) -> &'static str {
        "expose"
    }

    // Reconcile a Deployment when its labels change, or when its Service is changed or deleted.
    fn watches(&self) -> Watches {
        Watches::of::<Deployment>().when(Change::labels_changed).owns::<Service>()
    }

    // A pure function of the cluster state. It runs again after its own writes, so it must
    // converge.
    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _: Now) -> Plan {
        let mut plan = Plan::default();
        let Some(deployment) = snapshot.lister::<Deployment>().get(key) else { return plan };
        let port = deployment.object().label("expose").and_then(|port| port.parse().ok());
        let (Some(port), None) = (port, snapshot.lister::<Service>().get(key)) else { return plan };
        let mut service = Service::default();
        service.metadata.name = Some(key.name.to_string());
        // The Service is garbage-collected with its owner.
        service.metadata.owner_references = Some(vec![deployment.owner_reference()]);
        service.spec = Some(ServiceSpec {
            selector: deployment.spec.as_ref().and_then(|spec| spec.selector.match_labels.clone()),
            ports: Some(vec![ServicePort { port, ..ServicePort::default() }]),
            ..ServiceSpec::default()
        });
        plan.push(Write::create(&key.namespace, &service));
        plan
    }
}

/// Lets the control plane measure the memory of each request.
#[global_allocator]
static ALLOCATOR: tripod::orchestrator::Metered<std::alloc::System> =
    tripod::orchestrator::Metered(std::alloc::System);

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
    let mut changes = registry.watch(services())?;
    registry.create(deployments(), "default", deployment).await?;

    while let Some(change) = changes.next().await.transpose()? {
        let service = change.object().value();
        let (name, address) = (&service["metadata"]["name"], &service["spec"]["clusterIP"]);
        if name != "shop" {
            continue;
        }
        if change.new.is_none() {
            println!("{name} was deleted with its Deployment");
            break;
        }
        println!("{name} got the address {address}");
        registry.delete(deployments(), "default", "shop", DeleteOptions::default()).await?;
    }
    tripod.shutdown().await?;
    Ok(())
}
