//! The Secrets that a node may read in order to serve Ingresses.
//!
//! An Ingress can reference any Secret by name, so the permission covers only TLS
//! Secrets of the same namespace. It covers only `get`, because a watch would outlive the Ingress
//! and would deliver a later Secret of the same name and another type.

use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use tripod_kube_api::ingress::{Classes, NODE_EXCLUSION_LABEL, TLS_SECRET_TYPE, secret_names};

use crate::{
    cache::WatchCache,
    object::Object,
    resources::{ingress_classes, ingresses, nodes, secrets},
};

/// Returns the classes of the built-in Ingress controller.
pub(crate) fn built_in_classes(cache: &WatchCache) -> Classes {
    let objects = cache.objects(ingress_classes(), "");
    let classes: Vec<_> = objects.iter().filter_map(Object::typed::<IngressClass>).collect();
    Classes::new(classes.iter().map(|class| &**class))
}

/// Returns whether `node` may serve an Ingress that has this Secret as a certificate.
pub(super) fn needs_secret(cache: &WatchCache, node: &str, namespace: &str, name: &str) -> bool {
    let (node, secret) =
        (cache.object(nodes(), "", node), cache.object(secrets(), namespace, name));
    if node.is_none_or(|node| node.label(NODE_EXCLUSION_LABEL).is_some())
        || secret.is_none_or(|secret| secret.field("type") != Some(TLS_SECRET_TYPE))
    {
        return false;
    }
    let (classes, objects) = (built_in_classes(cache), cache.objects(ingresses(), namespace));
    let mut ingresses = objects.iter().filter_map(Object::typed::<Ingress>);
    ingresses.any(|ingress| classes.serve(&ingress) && secret_names(&ingress).contains(name))
}
