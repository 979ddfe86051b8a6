//! Collects the files of ConfigMap, Secret, downward API and projected volumes.

use std::{collections::BTreeMap, fs, path::Path};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use tripod_kube_api::meta::{items, text};

use super::{
    atomic_writer::{FileData, Files, normalize},
    fs_group,
};
use crate::{AgentContext, pod::environment};

/// The kinds of volume whose files the agent writes.
pub(super) const KINDS: [&str; 4] = ["configMap", "downwardAPI", "projected", "secret"];
/// Maximum size of all such files of a pod. They are in memory, and one key can be listed often.
pub(super) const POD_BYTES_MAX: usize = 64 << 20;
/// Size charged for each directory or file in a path.
const ENTRY_BYTES: usize = 4096;
/// File mode used if the volume specifies none.
const FILE_MODE_DEFAULT: i64 = 0o644;
/// Mode of a token if the pod's user or group is known.
const PRIVATE_MODE: i64 = 0o600;
/// A token is refreshed when this percentage of its lifetime remains.
const TOKEN_REFRESH_PERCENT: i64 = 50;

/// The files of one volume while they are collected.
struct Collector<'a> {
    agent: &'a AgentContext,
    pod: &'a Value,
    files: Files,
    default_mode: i64,
    bytes_left: usize,
}

/// Returns the files of a volume of one of the [`KINDS`], and subtracts their size from
/// `bytes_left`.
pub(super) async fn collect(
    agent: &AgentContext,
    pod: &Value,
    (kind, source): (&str, &Value),
    volume_dir: &Path,
    bytes_left: &mut usize,
) -> Result<Files, String> {
    let default_mode = source["defaultMode"].as_i64().unwrap_or(FILE_MODE_DEFAULT);
    let mut collector =
        Collector { agent, pod, files: Files::new(), default_mode, bytes_left: *bytes_left };
    let mut sources = vec![(kind, source)];
    if kind == "projected" {
        let fields = items(source, "sources").filter_map(Value::as_object).flatten();
        sources = fields.map(|(kind, source)| (kind.as_str(), source)).collect();
    }
    for (kind, source) in sources {
        match kind {
            "configMap" | "secret" => collector.add_object(kind == "secret", source).await?,
            "downwardAPI" => collector.add_downward_api(source)?,
            "serviceAccountToken" => collector.add_token(source, volume_dir).await?,
            other => return Err(format!("projected sources of type {other} are not supported")),
        }
    }
    *bytes_left = collector.bytes_left;
    Ok(collector.files)
}

impl Collector<'_> {
    fn add(&mut self, path: &str, file: FileData) -> Result<(), String> {
        let path = normalize(path)?;
        let size = file.0.len() + ENTRY_BYTES * path.split('/').count();
        self.bytes_left = self.bytes_left.checked_sub(size).ok_or_else(|| {
            format!("the files of the pod's volumes exceed {} MiB", POD_BYTES_MAX >> 20)
        })?;
        self.files.insert(path, file);
        Ok(())
    }

    fn add_item(&mut self, item: &Value, bytes: Vec<u8>) -> Result<(), String> {
        let mode = item["mode"].as_i64().unwrap_or(self.default_mode);
        self.add(text(item, "path"), (bytes, mode, None))
    }

    /// Adds all keys of a ConfigMap or Secret, or only those in `items`.
    async fn add_object(&mut self, is_secret: bool, source: &Value) -> Result<(), String> {
        let namespace = text(self.pod, "metadata.namespace");
        let name = source["secretName"].as_str().unwrap_or_else(|| text(source, "name"));
        let kind = if is_secret { "secrets" } else { "configmaps" };
        let is_optional = source["optional"] == true;
        let path = format!("/api/v1/namespaces/{namespace}/{kind}/{name}");
        let object = match self.agent.client.get(&path).await {
            Err(error) if is_optional && error.is_not_found() => return Ok(()),
            object => object.map_err(|error| error.message)?,
        };
        let mut data: BTreeMap<&str, Vec<u8>> = BTreeMap::new();
        for (field, is_encoded) in [("data", is_secret), ("binaryData", true)] {
            for (key, value) in object[field].as_object().into_iter().flatten() {
                let value = value.as_str().unwrap_or_default();
                let bytes = if is_encoded {
                    STANDARD.decode(value).unwrap_or_default()
                } else {
                    value.as_bytes().to_vec()
                };
                data.insert(key, bytes);
            }
        }
        if items(source, "items").next().is_none() {
            let mode = self.default_mode;
            return data
                .into_iter()
                .try_for_each(|(key, bytes)| self.add(key, (bytes, mode, None)));
        }
        for item in items(source, "items") {
            let key = text(item, "key");
            match data.get(key) {
                Some(bytes) => self.add_item(item, bytes.clone())?,
                None if is_optional => {}
                None => return Err(format!("references non-existent config key: {key}")),
            }
        }
        Ok(())
    }

    fn add_downward_api(&mut self, source: &Value) -> Result<(), String> {
        let mut with_limits = None;
        for item in items(source, "items") {
            let value = if item["fieldRef"].is_object() {
                environment::field(self.pod, text(item, "fieldRef.fieldPath"))
            } else {
                let pod = with_limits
                    .get_or_insert_with(|| environment::with_limits(self.pod, &self.agent.options));
                environment::resource(pod, &Value::Null, &item["resourceFieldRef"])
            };
            self.add_item(item, value.into_bytes())?;
        }
        Ok(())
    }

    async fn add_token(&mut self, source: &Value, volume_dir: &Path) -> Result<(), String> {
        // The path is checked before the current token is read from it.
        let path = normalize(text(source, "path"))?;
        let token = token(self.agent, self.pod, source, &volume_dir.join(&path)).await?;
        let owner = common_user(self.pod);
        let is_private = owner.or(fs_group(self.pod)).is_some();
        let mode = if is_private { PRIVATE_MODE } else { self.default_mode };
        self.add(&path, (token.into_bytes(), mode, owner))
    }
}

/// Returns the user that all containers of a pod are set to run as, if there is one.
fn common_user(pod: &Value) -> Option<u32> {
    let user = |holder: &Value| holder["securityContext"]["runAsUser"].as_u64();
    let containers = items(pod, "spec.initContainers").chain(items(pod, "spec.containers"));
    let users = containers.map(|container| user(container).or(user(&pod["spec"])));
    u32::try_from(users.reduce(|first, other| first.filter(|_| first == other))??).ok()
}

/// Returns a service account token, reusing the existing one until it is due for refresh.
async fn token(
    agent: &AgentContext,
    pod: &Value,
    source: &Value,
    token_path: &Path,
) -> Result<String, String> {
    if let Ok(token) = fs::read_to_string(token_path)
        && let Some(claims) = token.split('.').nth(1)
        && let Ok(claims) = base64::engine::general_purpose::URL_SAFE_NO_PAD.decode(claims)
        && let Ok(claims) = serde_json::from_slice::<Value>(&claims)
        && let (Some(issued), Some(expires)) = (claims["iat"].as_i64(), claims["exp"].as_i64())
        && (expires - crate::client::now()) * 100 > (expires - issued) * TOKEN_REFRESH_PERCENT
    {
        return Ok(token);
    }
    let (namespace, account) =
        (text(pod, "metadata.namespace"), text(pod, "spec.serviceAccountName"));
    let audiences: Vec<&str> =
        [text(source, "audience")].into_iter().filter(|audience| !audience.is_empty()).collect();
    let request = json!({
        "apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
        "spec": {
            "audiences": audiences, "expirationSeconds": source["expirationSeconds"],
            "boundObjectRef": { "kind": "Pod", "apiVersion": "v1", "name": text(pod, "metadata.name"), "uid": text(pod, "metadata.uid") },
        },
    });
    let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token");
    let response = agent.client.create(&path, &request).await.map_err(|error| error.message)?;
    Ok(text(&response, "status.token").to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_has_an_owner_only_if_all_containers_agree() {
        let holder = |user: Option<u32>| json!({ "securityContext": { "runAsUser": user } });
        for (pod_user, users, expected) in [
            (Some(7), [None, Some(7)], Some(7)),
            (Some(7), [None, Some(8)], None),
            (None, [Some(8), Some(8)], Some(8)),
            (None, [Some(8), None], None),
        ] {
            let mut spec = holder(pod_user);
            spec["initContainers"] = json!([holder(users[0])]);
            spec["containers"] = json!([holder(users[1])]);
            assert_eq!(common_user(&json!({ "spec": spec })), expected, "{spec}");
        }
    }
}
