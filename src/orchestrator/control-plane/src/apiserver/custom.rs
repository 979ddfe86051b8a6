//! Presents cached custom objects in the version of a list or watch.
//!
//! The cache holds objects as they are stored. One that was written under the current `spec` of
//! its definition, and is read in the storage version, is served as is. All others are converted,
//! pruned and defaulted for each reader, in batches.

use std::{collections::VecDeque, sync::Arc};

use serde_json::Value;
use tripod_kube_api::{kinds::Resource, status::Status};
use tripod_storage::KeyValue;

use super::read::Filter;
use crate::{cache::Change, object::Object, registry::Registry};

/// JSON size at which a batch is sent to the conversion webhook, whose reply is limited in size.
const BATCH_BYTES: usize = 1 << 20;

/// Replaces stored objects by their form in the version of `resource`.
pub(super) async fn convert_objects(
    registry: &Registry,
    resource: &Resource,
    mut objects: Vec<&mut Arc<Object>>,
) -> Result<(), Status> {
    let Some(definition) = resource.definition() else { return Ok(()) };
    let head = format!("{{\"apiVersion\":\"{}\",", resource.api_version());
    objects.retain(|object| {
        object.revision <= definition.spec_revision || !object.raw.starts_with(head.as_bytes())
    });
    let mut outdated = objects.into_iter().peekable();
    while outdated.peek().is_some() {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(object) = outdated.next_if(|_| bytes < BATCH_BYTES) {
            bytes += object.raw.len();
            batch.push(object);
        }
        let mut values: Vec<Value> = batch
            .iter()
            .map(|object| serde_json::from_slice(&object.raw).unwrap_or_default())
            .collect();
        registry.convert(resource, &mut values).await?;
        for (object, value) in batch.into_iter().zip(values) {
            let (value, mod_revision) = (value.to_string().into(), object.revision);
            let kv = KeyValue { value, mod_revision, ..KeyValue::default() };
            let converted = Object::decode(resource, &object.key, &kv, object.observed_at);
            *object = Arc::new(
                converted.ok_or_else(|| Status::internal("a converted object has no metadata"))?,
            );
        }
        // Without a webhook nothing above waits, and a long list would hold up the thread.
        tokio::task::yield_now().await;
    }
    Ok(())
}

/// Converts the states of `changes` that may match `filter`, and drops the others.
pub(super) async fn convert_changes(
    registry: &Registry,
    resource: &Resource,
    changes: &[Arc<Change>],
    filter: &Filter,
) -> Result<VecDeque<Arc<Change>>, Status> {
    let on_metadata = filter.on_metadata();
    let mut selected = Vec::new();
    for change in changes {
        let [old, new] = [change.old.clone(), change.new.clone()]
            .map(|state| state.filter(|object| on_metadata.matches(object)));
        if old.is_some() || new.is_some() {
            selected.push(Change { revision: change.revision, old, new });
        }
    }
    let reads_other_fields = on_metadata.fields.0.len() < filter.fields.0.len();
    let mut states = Vec::new();
    for Change { old, new, .. } in &mut selected {
        // An old state is sent only for a deletion.
        states.extend(old.as_mut().filter(|_| reads_other_fields || new.is_none()));
        states.extend(new);
    }
    convert_objects(registry, resource, states).await?;
    Ok(selected.into_iter().map(Arc::new).collect())
}
