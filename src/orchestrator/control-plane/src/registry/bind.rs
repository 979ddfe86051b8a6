//! Binds pods to nodes.

use serde_json::Value;
use tripod_kube_api::{meta::text, status::Status};

use super::{ATTEMPTS_MAX, Registry, set_revision};
use crate::{store::object_key, strategy};

impl Registry {
    /// Binds a pod to a node.
    ///
    /// # Errors
    /// Returns `Conflict` if the pod is already bound or is terminating.
    pub async fn bind(
        &self,
        namespace: &str,
        name: &str,
        uid: &str,
        node: &str,
    ) -> Result<Value, Status> {
        let required = self.required_durability(crate::resources::pods(), "binding", false)?;
        let outcome = self.bind_at_quorum(namespace, name, uid, node).await;
        Ok(self.confirm(required, outcome).await?.0)
    }

    async fn bind_at_quorum(
        &self,
        namespace: &str,
        name: &str,
        uid: &str,
        node: &str,
    ) -> Result<Value, Status> {
        let pods = crate::resources::pods();
        let now = self.env.now();
        let key = object_key(pods, namespace, name);
        for attempt in 0..ATTEMPTS_MAX {
            let cached = self.cache.object(pods, namespace, name).filter(|_| attempt == 0);
            let (raw, revision, is_fresh) =
                self.load(&key, cached).await?.ok_or_else(|| Status::not_found(pods, name))?;
            let old: Value = serde_json::from_slice(&raw).unwrap_or_default();
            match bind_conflict(&old, name, uid) {
                Some(_) if !is_fresh => continue,
                Some(reason) => return Err(Status::conflict(pods, name, &reason)),
                None => {}
            }
            let mut new = old.clone();
            strategy::bind(&mut new, node, now);
            if let Some(revision) =
                self.replace(&key, revision, &old, Some(&new), Default::default()).await?
            {
                return Ok(set_revision(new, revision));
            }
        }
        Err(Status::modified(pods, name))
    }
}

/// Returns the reason if a pod cannot be bound.
fn bind_conflict(pod: &Value, name: &str, uid: &str) -> Option<String> {
    let assigned = text(pod, "spec.nodeName");
    if !uid.is_empty() && uid != text(pod, "metadata.uid") {
        Some(format!("Precondition failed: UID in precondition: {uid}"))
    } else if tripod_kube_api::meta::is_terminating(pod) {
        Some(format!("pod {name} is being deleted, cannot be assigned to a host"))
    } else {
        (!assigned.is_empty())
            .then(|| format!("pod {name} is already assigned to node \"{assigned}\""))
    }
}
