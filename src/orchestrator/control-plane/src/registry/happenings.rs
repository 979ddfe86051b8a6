//! Events: what happened to an object, for people. Equal ones are counted, not repeated.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{inner, text},
    status::Status,
};

use super::Registry;
use crate::{resources::events, strategy::Part};

/// Events that are remembered, to count equal ones; beyond it all are forgotten.
const TOLD_MAX: usize = 4096;

/// Something that happened to an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Happening {
    /// The object, as events refer to it.
    about: Value,
    /// Somebody should look at it.
    is_warning: bool,
    /// One word.
    reason: &'static str,
    /// A sentence.
    message: String,
    /// Who says it.
    by: &'static str,
}

impl Happening {
    /// Something usual.
    #[must_use]
    pub fn normal(object: &Value, by: &'static str, reason: &'static str, message: String) -> Self {
        let about = json!({
            "apiVersion": object["apiVersion"], "kind": object["kind"],
            "namespace": text(object, "metadata.namespace"), "name": text(object, "metadata.name"),
            "uid": text(object, "metadata.uid"),
        });
        Self { about, is_warning: false, reason, message, by }
    }

    /// Something that somebody should look at.
    #[must_use]
    pub fn warning(
        object: &Value,
        by: &'static str,
        reason: &'static str,
        message: String,
    ) -> Self {
        Self { is_warning: true, ..Self::normal(object, by, reason, message) }
    }

    /// Tells the owner of a pod that it was made.
    #[must_use]
    pub fn of_new_pod(pod: &Value) -> Option<Self> {
        let owner = tripod_kube_api::meta::controller(pod).filter(|_| pod["kind"] == "Pod")?;
        let by = match text(owner, "kind") {
            "ReplicaSet" => "replicaset-controller",
            "DaemonSet" => "daemonset-controller",
            "Job" => "job-controller",
            "StatefulSet" => "statefulset-controller",
            _ => "replication-controller",
        };
        let mut about = owner.clone();
        about["metadata"] = json!({
            "namespace": text(pod, "metadata.namespace"), "name": owner["name"], "uid": owner["uid"],
        });
        let name = text(pod, "metadata.name");
        let text = match text(owner, "kind") {
            "StatefulSet" => {
                format!("create Pod {name} in StatefulSet {} successful", text(owner, "name"))
            }
            _ => format!("Created pod: {name}"),
        };
        Some(Self::normal(&about, by, "SuccessfulCreate", text))
    }

    /// What equal events have in common.
    fn identity(&self) -> String {
        format!("{}{}{}{}", self.about["uid"], self.reason, self.by, self.message)
    }
}

/// Names of the events that were told lately, by what equal ones have in common.
#[derive(Clone, Debug, Default)]
pub(super) struct Told(Arc<Mutex<Names>>);

#[derive(Debug, Default)]
struct Names {
    known: HashMap<String, String>,
    /// Nanoseconds since 1970 in the last name.
    last: u128,
}

impl Told {
    /// The name of an event: that of an equal one, or a new one. Lists are sorted by name, so names tell the time.
    fn name_of(&self, happening: &Happening, since_1970: Duration) -> String {
        let mut names = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if names.known.len() >= TOLD_MAX {
            names.known.clear();
        }
        if let Some(known) = names.known.get(&happening.identity()) {
            return known.clone();
        }
        names.last = since_1970.as_nanos().max(names.last + 1);
        let name = format!("{}.{:016x}", text(&happening.about, "name"), names.last);
        names.known.insert(happening.identity(), name.clone());
        name
    }
}

impl Registry {
    /// Writes an event down. Nobody waits for it, and it may be lost.
    pub async fn happened(&self, happening: &Happening) {
        if let Err(error) = self.write_event(happening).await {
            tracing::debug!(%error, reason = happening.reason, "an event was not written");
        }
    }

    async fn write_event(&self, happening: &Happening) -> Result<(), Status> {
        let namespace = text(&happening.about, "namespace");
        let namespace = if namespace.is_empty() { "default" } else { namespace };
        let name = self.told.name_of(happening, self.surroundings.since_1970());
        let now = tripod_kube_api::time::format(self.surroundings.now());
        if self.hub.object(events(), namespace, &name).is_some() {
            let again = |old: &Value| {
                let mut new = old.clone();
                let count = old["count"].as_i64().unwrap_or(1) + 1;
                inner(&mut new, "metadata").remove("resourceVersion");
                new["count"] = count.into();
                new["lastTimestamp"] = now.clone().into();
                Ok(new)
            };
            self.update(events(), namespace, &name, Part::Main, false, again).await?;
            return Ok(());
        }
        let event = json!({
            "metadata": { "name": name }, "involvedObject": happening.about, "count": 1,
            "type": if happening.is_warning { "Warning" } else { "Normal" },
            "reason": happening.reason, "message": happening.message,
            "source": { "component": happening.by }, "reportingComponent": happening.by, "reportingInstance": "",
            "firstTimestamp": now, "lastTimestamp": now, "eventTime": null,
        });
        self.create(events(), namespace, event, false).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_events_have_one_name_and_names_tell_the_time() {
        let (told, pod) = (Told::default(), json!({ "metadata": { "name": "p", "uid": "u" } }));
        let name = |reason, nanos| {
            let happening = Happening::normal(&pod, "test", reason, "so it was".to_owned());
            told.name_of(&happening, Duration::from_nanos(nanos))
        };
        let names = [name("First", 90), name("Second", 90), name("Third", 7), name("First", 100)];
        assert!(names[0] < names[1] && names[1] < names[2], "{names:?}");
        assert_eq!(names[3], names[0]);
    }
}
