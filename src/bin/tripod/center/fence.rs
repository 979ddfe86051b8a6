//! `tripod center fence`: declares that the nodes of a lost center have stopped, so that their
//! StatefulSet pods can move.
//!
//! The command only sets the `out-of-service` taint. The controllers do the rest.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context as _, bail, ensure};
use futures::future::join_all;
use serde_json::{Value, json};
use tokio::{net::TcpStream, time::timeout};
use tripod::centers::deploy::{manifest::Member, rendered};
use tripod_agent::Client;
use tripod_control_plane::{
    controllers::{CENTER_LOST_TAINT, OUT_OF_SERVICE_TAINT},
    object::ZONE_LABEL,
    objects::meta::{condition, items, name, text},
};

use super::{DEFAULT_DIR, kubernetes, render};
use crate::output;

/// Value of the taints that this command sets. `--undo` removes no others.
const TAINT_VALUE: &str = "center-fenced";
/// A member that accepts no connection within this time counts as down.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum attempts when the node controller changes a node at the same time.
const ATTEMPTS_MAX: usize = 5;

/// Arguments of `center fence`.
#[derive(Debug, clap::Args)]
pub(crate) struct FenceArgs {
    /// The lost center. Make sure that its machines are off, or its pods will run twice
    center: String,
    /// Return the center's nodes to service
    #[arg(long)]
    undo: bool,
    /// Directory created by 'apply', 'render' or 'up'
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
    dir: PathBuf,
}

/// Fences the center's nodes, or lifts the fence. Running it again completes an interrupted run.
///
/// # Errors
/// Fails without changing anything if a member or node of the center is alive.
pub(super) async fn run(args: &FenceArgs) -> anyhow::Result<()> {
    let manifest = render::load_manifest(&args.dir)?;
    ensure!(manifest.kubernetes, "cannot fence nodes: the manifest does not enable 'kubernetes'");
    let members: Vec<&Member> = (manifest.members())
        .filter_map(|(center, member)| (center.name == args.center).then_some(member))
        .collect();
    ensure!(
        !members.is_empty(),
        "center {} is not in the manifest; choose one of {}",
        args.center,
        manifest.preference().join(", ")
    );
    if !args.undo {
        check_members_down(&args.center, &members).await?;
    }
    let kubeconfig = kubernetes::kubeconfig_path(&args.dir);
    ensure!(
        kubeconfig.exists(),
        "{} not found; create it with the output of 'tripod kubeconfig' on a member",
        kubeconfig.display()
    );
    let mut servers: Vec<_> = manifest.members().collect();
    servers.sort_by_key(|(center, _)| center.name == args.center);
    let client = kubernetes::client(&args.dir, servers.into_iter().map(|(_, member)| member))?;
    let (center, nodes) = (&args.center, update_nodes(&client, args).await?.join(", "));
    output::print_line(&if args.undo {
        format!("lifted the fence on center {center} (nodes {nodes})")
    } else {
        format!(
            "fenced center {center} (nodes {nodes}); its pods are being recreated in the other \
             centers\nWhen it has returned, run 'tripod center fence {center} --undo'."
        )
    });
    Ok(())
}

/// Fails if a member of the center is reachable from here, even if the cluster cannot reach it.
async fn check_members_down(center: &str, members: &[&Member]) -> anyhow::Result<()> {
    let connect = |member: &&Member| {
        timeout(CONNECT_TIMEOUT, TcpStream::connect((member.address, rendered::CLIENT_PORT)))
    };
    for (member, result) in members.iter().zip(join_all(members.iter().map(connect)).await) {
        if matches!(result, Ok(Ok(_))) {
            bail!(
                "cannot fence center {center}: member {} accepts connections, so its pods may be \
                 running; switch its machines off first, or use 'kubectl drain'",
                member.name
            );
        }
    }
    Ok(())
}

/// Sets or removes the taint on all nodes of the center. Returns their names.
async fn update_nodes(client: &Client, args: &FenceArgs) -> anyhow::Result<Vec<String>> {
    let center = &args.center;
    'attempts: for _ in 0..ATTEMPTS_MAX {
        let list =
            client.get(&format!("/api/v1/nodes?labelSelector={ZONE_LABEL}%3D{center}")).await;
        let list = list.context("failed to list nodes; check 'tripod center status'")?;
        let nodes: Vec<&Value> = items(&list, "items").collect();
        ensure!(!nodes.is_empty(), "no node has the label {ZONE_LABEL}={center}");
        if !args.undo
            && let Some(reason) = nodes.iter().find_map(|node| find_sign_of_life(node))
        {
            bail!("cannot fence center {center}: {reason}");
        }
        for node in &nodes {
            let Some(taints) = next_taints(node, args.undo) else { continue };
            // The precondition fails if the node has come back in the meantime.
            let metadata = json!({ "resourceVersion": node["metadata"]["resourceVersion"] });
            let patch = json!({ "metadata": metadata, "spec": { "taints": taints } });
            match client.merge_patch(&format!("/api/v1/nodes/{}", name(node)), &patch).await {
                Err(error) if error.is_conflict() => continue 'attempts,
                result => {
                    result.with_context(|| format!("failed to update node {}", name(node)))?
                }
            };
        }
        return Ok(nodes.into_iter().map(|node| name(node).to_owned()).collect());
    }
    bail!("the nodes of center {center} keep changing; run the command again")
}

fn has_taint(node: &Value, key: &str) -> bool {
    items(node, "spec.taints").any(|taint| text(taint, "key") == key)
}

/// Returns why a node may not be fenced, unless the control plane has lost it and its center.
fn find_sign_of_life(node: &Value) -> Option<String> {
    let name = name(node);
    if condition(node, "Ready").is_some_and(|ready| text(ready, "status") != "Unknown") {
        Some(format!(
            "node {name} has sent a heartbeat recently; retry once 'kubectl get nodes' shows it as \
             NotReady"
        ))
    } else if !has_taint(node, CENTER_LOST_TAINT) && !has_taint(node, OUT_OF_SERVICE_TAINT) {
        Some(format!(
            "the cluster has not declared it lost, because another member may still reach it; to \
             fence only node {name}, give it the taint {OUT_OF_SERVICE_TAINT}"
        ))
    } else {
        None
    }
}

/// Returns a node's taints after the command, or `None` if they stay the same.
fn next_taints(node: &Value, undo: bool) -> Option<Vec<Value>> {
    let mut taints: Vec<Value> = items(node, "spec.taints").cloned().collect();
    let count = taints.len();
    if undo {
        taints.retain(|taint| {
            text(taint, "key") != OUT_OF_SERVICE_TAINT || text(taint, "value") != TAINT_VALUE
        });
    } else if !has_taint(node, OUT_OF_SERVICE_TAINT) {
        taints.push(
            json!({ "key": OUT_OF_SERVICE_TAINT, "value": TAINT_VALUE, "effect": "NoExecute" }),
        );
    }
    (taints.len() != count).then_some(taints)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(ready: &str, taints: &Value) -> Value {
        let conditions = json!([{ "type": "Ready", "status": ready }]);
        json!({ "spec": { "taints": taints }, "status": { "conditions": conditions } })
    }

    #[test]
    fn fences_only_silent_nodes_of_a_lost_center() {
        let lost = json!([{ "key": CENTER_LOST_TAINT }]);
        assert_eq!(find_sign_of_life(&node("Unknown", &lost)), None);
        for alive in [node("True", &lost), node("False", &lost), node("Unknown", &json!([]))] {
            assert!(find_sign_of_life(&alive).is_some(), "{alive}");
        }
    }

    #[test]
    fn leaves_other_fences_alone() {
        let fenced = node("Unknown", &json!([{ "key": OUT_OF_SERVICE_TAINT, "value": "mine" }]));
        assert_eq!((next_taints(&fenced, false), next_taints(&fenced, true)), (None, None));
    }
}
