//! NodeRestriction admission: limits what a node agent may write, whatever roles it is bound to.
//!
//! The node authorizer sees only the URL. These checks compare the old and the new object, so that
//! a compromised node cannot attract other nodes' pods or obtain their credentials.
//! Source: <https://kubernetes.io/docs/reference/access-authn-authz/admission-controllers/#noderestriction>.

use std::collections::BTreeSet;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use serde_json::Value;
use tripod_kube_api::{
    local_volume::{DIRECTORY_ANNOTATION, FINALIZER, NODE_LABEL},
    meta::{items, text, value_at},
    status::Status,
};

use super::{Attributes, Operation};
use crate::{
    authz::node::{LEASE_NAMESPACE, USER_PREFIX, node_name, referenced_names},
    ca,
    resources::{pods, signing_requests},
};

/// Labels in Kubernetes' own domains that a node may set.
const KUBELET_LABELS: [&str; 11] = [
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/instance-type",
    "beta.kubernetes.io/os",
    "failure-domain.beta.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "kubernetes.io/arch",
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "node.kubernetes.io/instance-type",
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
];
const KUBELET_LABEL_DOMAINS: [&str; 2] = ["kubelet.kubernetes.io", "node.kubernetes.io"];
const MIRROR_POD_ANNOTATION: &str = "kubernetes.io/config.mirror";
/// Fields of a PersistentVolumeClaim's status that a node reports during a resize.
const CLAIM_RESIZE_FIELDS: [&str; 4] =
    ["allocatedResourceStatuses", "allocatedResources", "capacity", "conditions"];

/// Limits for the CertificateSigningRequests of one node, which no namespace accounts for.
const SIGNING_REQUESTS_MAX: usize = 64;
const SIGNING_REQUEST_BYTES_MAX: usize = 16 << 10;

/// The reason for which a write is forbidden.
type Verdict = Result<(), String>;

fn require(condition: bool, reason: impl FnOnce() -> String) -> Verdict {
    if condition { Ok(()) } else { Err(reason()) }
}

/// Rejects writes by a node that exceed its own Node, Lease and pods.
pub(super) fn validate(attrs: &Attributes<'_>, object: &Value) -> Result<(), Status> {
    let Some(node) = node_name(attrs.user) else { return Ok(()) };
    let name = if attrs.name.is_empty() { text(object, "metadata.name") } else { attrs.name };
    let old = attrs.old.unwrap_or(&Value::Null);
    let verdict = match attrs.resource.builtin_kind() {
        _ if node.is_empty() => {
            Err(format!("could not determine node from user {:?}", attrs.user.name))
        }
        "Node" if name != node => {
            Err(format!("node {node:?} is not allowed to modify node {name:?}"))
        }
        "Node" if object.is_object() => check_node(node, attrs.old, object)
            .and_then(|()| check_pod_cidr(node, attrs.old, object)),
        "Pod" => check_pod(node, attrs, old, object),
        "Lease" if attrs.namespace != LEASE_NAMESPACE => {
            Err(format!("can only access leases in the {LEASE_NAMESPACE:?} system namespace"))
        }
        "Lease" if name != node => {
            Err("can only access node lease with the same name as the requesting node".to_owned())
        }
        "CSINode" if name != node => {
            Err("can only access CSINode with the same name as the requesting node".to_owned())
        }
        "ResourceSlice" => {
            let slice = attrs.old.unwrap_or(object);
            require(text(slice, "spec.nodeName") == node, || {
                "can only access ResourceSlices with the same nodeName as the requesting node"
                    .into()
            })
        }
        "PersistentVolume" => check_volume(node, old, object),
        "PersistentVolumeClaim" => check_claim(node, attrs.subresource, old, object),
        "ServiceAccount" if attrs.subresource == "token" => check_token(node, attrs, object),
        "CertificateSigningRequest" if attrs.old.is_none() => {
            check_signing_request_limits(attrs, object)
                .and_then(|()| check_signing_request(node, object))
        }
        _ => Ok(()),
    };
    verdict.map_err(|reason| Status::forbidden(attrs.resource, name, &reason))
}

/// Returns whether a list or map at `path` is the same in both objects. Empty equals absent.
fn is_unchanged(old: &Value, new: &Value, path: &str) -> bool {
    let is_empty = |value: &Value| match value {
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.is_empty(),
        other => other.is_null(),
    };
    let (old, new) = (value_at(old, path), value_at(new, path));
    old == new || is_empty(old) && is_empty(new)
}

fn is_reserved_label(key: &str) -> bool {
    let Some((domain, _)) = key.split_once('/') else { return false };
    let is_within = |parent: &&str| {
        domain.strip_suffix(*parent).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    };
    ["kubernetes.io", "k8s.io"].iter().any(is_within)
        && !KUBELET_LABELS.contains(&key)
        && !KUBELET_LABEL_DOMAINS.iter().any(is_within)
}

fn check_node(node: &str, old: Option<&Value>, new: &Value) -> Verdict {
    let before = old.unwrap_or(&Value::Null);
    let labels = [before, new].map(|object| &object["metadata"]["labels"]);
    let keys = labels.iter().filter_map(|labels| labels.as_object()).flat_map(|map| map.keys());
    let changed = keys.map(String::as_str).filter(|key| labels[0][key] != labels[1][key]);
    let reserved: BTreeSet<&str> = changed.filter(|key| is_reserved_label(key)).collect();
    let reserved = Vec::from_iter(reserved).join(", ");
    let source = "spec.configSource";
    require(value_at(new, source).is_null() || is_unchanged(before, new, source), || {
        format!("node {node:?} is not allowed to set configSource")
    })?;
    if old.is_some() {
        require(is_unchanged(before, new, "spec.taints"), || {
            format!("node {node:?} is not allowed to modify taints")
        })?;
    }
    // The garbage collector would delete a Node with a missing owner, and the node could register
    // again without its taints and labels (CVE-2025-5187).
    require(old.is_none() || is_unchanged(before, new, "metadata.ownerReferences"), || {
        format!("node {node:?} is not allowed to modify ownerReferences")
    })?;
    require(reserved.is_empty(), || match old {
        Some(_) => format!("is not allowed to modify labels: {reserved}"),
        None => format!("node {node:?} is not allowed to set the following labels: {reserved}"),
    })
}

/// Leaves pod CIDRs to the allocator, because other nodes route them to this node. Admission could
/// not rule out that two nodes claim the same one at once.
fn check_pod_cidr(node: &str, old: Option<&Value>, new: &Value) -> Verdict {
    require(text(new, "spec.podCIDR") == old.map_or("", |old| text(old, "spec.podCIDR")), || {
        format!("node {node:?} is not allowed to set podCIDR")
    })
}

fn check_pod(node: &str, attrs: &Attributes<'_>, old: &Value, new: &Value) -> Verdict {
    let own = |pod: &Value, action: &str| {
        require(text(pod, "spec.nodeName") == node, || {
            format!("node {node:?} can only {action} pods with spec.nodeName set to itself")
        })
    };
    match (attrs.subresource, &attrs.operation) {
        ("", Operation::Create) => {
            require(new["metadata"]["annotations"][MIRROR_POD_ANNOTATION].is_string(), || {
                format!(
                    "pod does not have {MIRROR_POD_ANNOTATION:?} annotation, node {node:?} can \
                     only create mirror pods"
                )
            })?;
            own(new, "create")?;
            check_mirror_pod(node, new)
        }
        ("", Operation::Delete) => own(old, "delete"),
        ("", _) => Err(format!("node {node:?} can only create and delete mirror pods")),
        ("eviction", _) => own(old, "evict"),
        ("status", _) => {
            own(old, "update pod status for")?;
            // Labels would let the pod join any Service.
            require(is_unchanged(old, new, "metadata.labels"), || {
                format!("node {node:?} cannot update labels through pod status")
            })?;
            require(is_unchanged(old, new, "status.resourceClaimStatuses"), || {
                format!("node {node:?} cannot update resource claim statuses")
            })
        }
        (other, _) => Err(format!(
            "unexpected pod subresource {other:?}, only 'status' and 'eviction' are allowed"
        )),
    }
}

/// A node may read what its pods reference, so it must not create such references.
fn check_mirror_pod(node: &str, pod: &Value) -> Verdict {
    let owners: Vec<&Value> = items(pod, "metadata.ownerReferences").collect();
    let is_owned_by_node = matches!(owners[..], [owner]
        if owner["kind"] == "Node" && owner["name"] == node && owner["controller"] == true);
    require(is_owned_by_node, || {
        format!("node {node:?} can only create pods with an owner reference set to itself")
    })?;
    let uses = |source: &str| items(pod, "spec.volumes").any(|volume| !volume[source].is_null());
    let references = [
        ("a service account", !text(pod, "spec.serviceAccountName").is_empty()),
        ("secrets", !referenced_names(pod, true).is_empty()),
        ("configmaps", !referenced_names(pod, false).is_empty()),
        ("persistentvolumeclaims", uses("persistentVolumeClaim") || uses("ephemeral")),
        ("resourceclaims", items(pod, "spec.resourceClaims").next().is_some()),
    ];
    references.iter().try_for_each(|(what, is_referenced)| {
        require(!is_referenced, || {
            format!("node {node:?} can not create pods that reference {what}")
        })
    })
}

fn check_claim(node: &str, subresource: &str, old: &Value, new: &Value) -> Verdict {
    require(subresource == "status", || "may only update PVC status".to_owned())?;
    let protected = |claim: &Value| {
        let mut claim = claim.clone();
        let ignored = CLAIM_RESIZE_FIELDS.map(|field| ("status", field)).into_iter();
        for (parent, field) in
            ignored.chain([("metadata", "managedFields"), ("metadata", "resourceVersion")])
        {
            claim[parent].as_object_mut().map(|parent| parent.remove(field));
        }
        claim
    };
    require(protected(old) == protected(new), || {
        format!(
            "node {node:?} is not allowed to update fields other than status.capacity and \
             status.conditions"
        )
    })
}

/// Lets a node record that it has created or deleted the directory of one of its own volumes. Any
/// other change could hand a volume to another claim.
fn check_volume(node: &str, old: &Value, new: &Value) -> Verdict {
    require(old["metadata"]["labels"][NODE_LABEL] == node && new.is_object(), || {
        format!("node {node:?} can only update volumes whose data it holds")
    })?;
    let is_deleted = old["metadata"]["deletionTimestamp"].is_string();
    let is_new = old["metadata"]["annotations"][DIRECTORY_ANNOTATION].is_null();
    let protected = |volume: &Value| {
        let mut volume = volume.clone();
        if let Some(metadata) = volume["metadata"].as_object_mut() {
            metadata.retain(|field, _| field != "managedFields" && field != "resourceVersion");
            let annotations = metadata.get_mut("annotations").and_then(Value::as_object_mut);
            if let Some(annotations) = annotations.filter(|_| is_new) {
                annotations.remove(DIRECTORY_ANNOTATION);
            }
            let finalizers = metadata.entry("finalizers").or_insert(Value::Array(Vec::new()));
            if let Some(finalizers) = finalizers.as_array_mut().filter(|_| is_deleted) {
                finalizers.retain(|name| name != FINALIZER);
            }
        }
        volume
    };
    require(protected(old) == protected(new), || {
        format!(
            "node {node:?} can only add the annotation {DIRECTORY_ANNOTATION} to a volume, and \
             remove the finalizer {FINALIZER} from a deleted one"
        )
    })
}

fn check_token(node: &str, attrs: &Attributes<'_>, request: &Value) -> Verdict {
    let bound = &request["spec"]["boundObjectRef"];
    require(bound["kind"] == "Pod", || "node requested token not bound to a pod".to_owned())?;
    let (name, uid) = (text(bound, "name"), text(bound, "uid"));
    require(!uid.is_empty(), || {
        "node requested token with a pod binding without a uid".to_owned()
    })?;
    let pod = attrs.lookup(pods(), attrs.namespace, name).filter(|pod| *pod.uid == *uid);
    let pod = pod.ok_or_else(|| format!("pod {name:?} with UID {uid} does not exist"))?.value();
    require(text(&pod, "spec.nodeName") == node, || {
        "node requested token bound to a pod scheduled on a different node".to_owned()
    })?;
    let audience = match items(request, "spec.audiences").collect::<Vec<_>>()[..] {
        [] => "",
        [only] => only.as_str().unwrap_or_default(),
        _ => return Err("node may only request 0 or 1 audiences".to_owned()),
    };
    fn or_default(audience: &str) -> &str {
        if audience.is_empty() { ca::ISSUER } else { audience }
    }
    let is_projected = items(&pod, "spec.volumes")
        .flat_map(|volume| items(volume, "projected.sources"))
        .map(|source| &source["serviceAccountToken"])
        .any(|token| {
            token.is_object() && or_default(text(token, "audience")) == or_default(audience)
        });
    require(is_projected, || {
        format!(
            "audience {audience:?} not found in pod spec volume, {USER_PREFIX}{node} is not \
             authorized to request tokens for this audience"
        )
    })
}

fn check_signing_request(node: &str, request: &Value) -> Verdict {
    if ![ca::NODE_SIGNER, ca::KUBELET_SERVING_SIGNER].contains(&text(request, "spec.signerName")) {
        return Ok(());
    }
    let pem = STANDARD.decode(text(request, "spec.request")).unwrap_or_default();
    let subject = ca::csr_subject(&String::from_utf8_lossy(&pem));
    let (name, _) = subject.map_err(|error| format!("unable to parse csr: {error}"))?;
    require(name.strip_prefix(USER_PREFIX) == Some(node), || {
        format!("can only create a node CSR with CN={USER_PREFIX}{node}")
    })
}

fn check_signing_request_limits(attrs: &Attributes<'_>, request: &Value) -> Verdict {
    require(request.to_string().len() <= SIGNING_REQUEST_BYTES_MAX, || {
        format!("a node's signing request may have at most {SIGNING_REQUEST_BYTES_MAX} bytes")
    })?;
    let stored = attrs.cache.objects(signing_requests(), "");
    let stored = stored.iter().filter_map(|request| request.typed::<CertificateSigningRequest>());
    let own = stored.filter(|request| request.spec.username.as_ref() == Some(&attrs.user.name));
    require(own.count() < SIGNING_REQUESTS_MAX, || {
        format!("a node may have at most {SIGNING_REQUESTS_MAX} signing requests; delete old ones")
    })
}
