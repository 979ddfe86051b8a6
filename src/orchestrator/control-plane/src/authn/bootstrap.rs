//! Bootstrap tokens, with which a kubelet requests its first certificate.
//!
//! Source: <https://kubernetes.io/docs/reference/access-authn-authz/bootstrap-tokens/>.

use std::collections::BTreeSet;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use ring::digest::{SHA256, digest};
use tripod_kube_api::time;

use super::User;
use crate::{cache::WatchCache, resources::secrets};

const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";
const GROUP: &str = "system:bootstrappers";

/// Returns the user of a token `ID.SECRET`, if its Secret in `kube-system` allows it to authenticate.
pub(super) fn authenticate(cache: &WatchCache, token: &str, now: i64) -> Option<User> {
    let (id, secret) = token.split_once('.')?;
    let is_word = |text: &str, length: usize| {
        text.len() == length && text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9'))
    };
    if !is_word(id, 6) || !is_word(secret, 16) {
        return None;
    }
    let object = cache.object(secrets(), "kube-system", &format!("bootstrap-token-{id}"))?;
    let stored = object.value();
    let field = |name: &str| {
        let bytes = STANDARD.decode(stored["data"][name].as_str().unwrap_or_default());
        String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()
    };
    // The time that it takes to compare digests reveals nothing about the secret.
    let hash = |text: &str| digest(&SHA256, text.as_bytes());
    let (expiration, extra_groups) = (field("expiration"), field("auth-extra-groups"));
    let extra_groups = extra_groups.split(',').filter(|_| !extra_groups.is_empty());
    let is_own = |group: &str| group.strip_prefix(GROUP).is_some_and(|it| it.starts_with(':'));
    let is_valid = !object.is_terminating
        && stored["type"] == SECRET_TYPE
        && field("token-id") == id
        && hash(&field("token-secret")).as_ref() == hash(secret).as_ref()
        && field("usage-bootstrap-authentication") == "true"
        && (expiration.is_empty() || time::parse(&expiration).is_some_and(|end| now <= end))
        && extra_groups.clone().all(is_own);
    let groups: BTreeSet<String> = extra_groups.chain([GROUP]).map(str::to_owned).collect();
    is_valid
        .then(|| User::new(format!("system:bootstrap:{id}"), Vec::from_iter(groups), String::new()))
}
