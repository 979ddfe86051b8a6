//! Sign-in with the ID tokens of an OpenID Connect provider.
//!
//! One task per member fetches the provider's keys. A request never contacts the provider, so
//! clients without credentials cannot make the member flood it.
//!
//! Absent: distributed claims and ES512.
//! Source: <https://kubernetes.io/docs/reference/access-authn-authz/authentication/#openid-connect-tokens>.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use hyper::Request;
use serde_json::{Value, json};
use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};
use tripod_common::jwt::{self, Algorithm, Verifier};
use tripod_kube_api::meta::{items, text};

use super::{User, config::Provider};
use crate::{
    outbound::{Client, Destination},
    settings::Environment,
};

/// Age at which the keys are fetched again, so that a withdrawn one stops working.
const REFRESH_INTERVAL: Duration = Duration::from_secs(600);
/// Least time between two fetches, however many tokens name an unknown key.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Delay after a failed fetch.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a token with an unknown key waits for a fetch.
const KEY_WAIT_MAX: Duration = Duration::from_secs(3);
/// Maximum number of keys. A token without a key ID is checked against each.
const KEYS_MAX: usize = 32;
/// No longer token fits into a request's headers.
const TOKEN_BYTES_MAX: usize = 64 << 10;

/// A provider and its current keys.
#[derive(Debug)]
pub(super) struct Oidc {
    provider: Provider,
    /// JSON Web Keys. A failed fetch keeps them, so that people can work while the provider is down.
    keys: watch::Sender<Vec<Value>>,
    fetch_requested: Notify,
}

impl Oidc {
    pub(super) fn new(provider: Provider) -> Self {
        Self { provider, keys: watch::Sender::default(), fetch_requested: Notify::new() }
    }

    /// Keeps the keys current. Never returns.
    pub(super) async fn run(&self, client: &Client) {
        let (issuer, mut last) = (&self.provider.issuer.url, None);
        loop {
            let outcome = self.fetch_keys(client).await.map(|it| drop(self.keys.send_replace(it)));
            match &outcome {
                _ if last.as_ref() == Some(&outcome) => {}
                Ok(()) => tracing::info!(issuer, "fetched the keys of the OIDC provider"),
                Err(error) => tracing::warn!(
                    issuer,
                    error,
                    "failed to fetch the keys of the OIDC provider; retrying. Check its URL and \
                     its CA"
                ),
            }
            if last.insert(outcome).is_ok() {
                sleep(FETCH_INTERVAL_MIN).await;
                let _ = timeout(REFRESH_INTERVAL, self.fetch_requested.notified()).await;
            } else {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    async fn fetch_keys(&self, client: &Client) -> Result<Vec<Value>, String> {
        let issuer = &self.provider.issuer;
        let get = async |url: &str| {
            let config =
                json!({ "url": url, "caBundle": STANDARD.encode(&issuer.certificate_authority) });
            let destination = Destination::from_client_config(&config);
            let destination = destination.map_err(|error| error.to_string())?;
            let uri = url.parse::<hyper::Uri>().map_err(|error| error.to_string())?;
            let path = uri.path_and_query().map_or("/", |path| path.as_str());
            let request = Request::get(path).body(Bytes::new()).map_err(|it| it.to_string())?;
            let response = client.fetch_json(&destination, request, FETCH_TIMEOUT).await;
            response.map_err(|error| format!("GET {url}: {error}"))
        };
        let usual =
            || format!("{}/.well-known/openid-configuration", issuer.url.trim_end_matches('/'));
        let url = issuer.discovery_url.clone().unwrap_or_else(usual);
        let discovery = get(&url).await?;
        if discovery["issuer"] != issuer.url {
            return Err(format!(
                "{url} names another issuer, {:.200}",
                discovery["issuer"].to_string()
            ));
        }
        let set = get(text(&discovery, "jwks_uri")).await?;
        if !set["keys"].is_array() {
            return Err("the document at jwks_uri has no list of keys".to_owned());
        }
        Ok(items(&set, "keys").filter(|key| key["use"] != "enc").take(KEYS_MAX).cloned().collect())
    }

    /// Returns the user of a valid ID token of one of the `providers`. Its algorithm must be among
    /// `algorithms`, if there are any.
    pub(super) async fn authenticate(
        providers: &[Self],
        algorithms: &[String],
        token: &str,
        env: &(dyn Environment + 'static),
    ) -> Option<User> {
        if providers.is_empty() || token.len() > TOKEN_BYTES_MAX {
            return None;
        }
        let (oidc, algorithm, key_id) = {
            let header: Value = jwt::header(token)?;
            // Tokens of other issuers, such as expired ones of service accounts, cause no fetch.
            let issuer = jwt::claims::<Value>(token)?.get_mut("iss")?.take();
            let oidc = providers.iter().find(|it| issuer == it.provider.issuer.url);
            let Some(oidc) = oidc.filter(|_| header["crit"].is_null()) else {
                let issuer = format!("{:.200}", issuer.as_str().unwrap_or_default());
                tracing::debug!(
                    issuer,
                    "ignored a token of another issuer or with critical headers"
                );
                return None;
            };
            (oidc, text(&header, "alg").to_owned(), text(&header, "kid").to_owned())
        };
        let is_signed = |keys: &[Value]| {
            keys.iter()
                .filter(|key| key_id.is_empty() || key["kid"] == key_id)
                .filter_map(|key| Verifier::from_web_key(key, Algorithm::from_name(&algorithm)?))
                .any(|key| key.has_signed(token))
        };
        let mut keys = oidc.keys.subscribe();
        let user = if !algorithms.is_empty() && !algorithms.contains(&algorithm) {
            Err("its algorithm is not in --oidc-signing-algs".to_owned())
        } else if is_signed(&keys.borrow())
            || oidc.refresh(&mut keys).await && is_signed(&keys.borrow())
        {
            oidc.provider.user(&jwt::claims(token)?, env.unix_time().as_secs_f64())
        } else if keys.borrow().is_empty() {
            Err("the provider's keys have not been fetched".to_owned())
        } else {
            Err("no key of the provider has signed it".to_owned())
        };
        user.inspect_err(|reason| tracing::debug!(reason, "rejected an ID token")).ok()
    }

    /// Asks for a fetch, because the provider may have a new key. Returns whether one has ended.
    async fn refresh(&self, keys: &mut watch::Receiver<Vec<Value>>) -> bool {
        self.fetch_requested.notify_one();
        timeout(KEY_WAIT_MAX, keys.changed()).await.is_ok()
    }
}
