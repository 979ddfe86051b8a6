//! Asks another server whose a token is, with a TokenReview.
//!
//! Anyone can present a token, so the calls and the remembered answers are bounded.
//! Source: <https://kubernetes.io/docs/reference/access-authn-authz/authentication/#webhook-token-authentication>.

use std::{collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use hyper::{
    Request,
    header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue},
};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout},
};
use tripod_kube_api::meta::{items, text};

use super::{TokenDigest, User, token_digest};
use crate::{
    ca::ISSUER,
    outbound::{Client, Destination},
};

/// Maximum number of calls of each sort at a time.
const CALLS_MAX: usize = 32;
/// Timeout for a call, and for the wait before it.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of remembered answers.
const ANSWERS_MAX: usize = 8192;
/// No longer token fits into a request's headers.
const TOKEN_BYTES_MAX: usize = 64 << 10;
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// A user, and the audiences for which its token is valid.
type Answer = Option<(User, Vec<String>)>;

/// An authentication webhook.
#[derive(Debug)]
pub struct Webhook {
    destination: Destination,
    authorization: Option<HeaderValue>,
    api_version: String,
    ttl: Duration,
    /// For unknown tokens, and for those that were valid, which a flood of the others must not delay.
    calls: [Arc<Semaphore>; 2],
    /// By the digest of the review, with their expiry.
    answers: Mutex<HashMap<TokenDigest, (Instant, Answer)>>,
    warned_at: Mutex<Option<Instant>>,
}

impl Webhook {
    /// Creates a webhook that gets reviews of `version`, such as `v1`, with the bearer `token` unless
    /// that is empty. Its answers are used for `ttl`.
    ///
    /// # Errors
    /// Fails if the token cannot be sent.
    pub fn new(
        destination: Destination,
        token: &str,
        version: &str,
        ttl: Duration,
    ) -> Result<Arc<Self>, &'static str> {
        let mut authorization = HeaderValue::try_from(format!("Bearer {token}"))
            .map_err(|_| "its token has characters that a header cannot have")?;
        authorization.set_sensitive(true);
        Ok(Arc::new(Self {
            destination,
            authorization: (!token.is_empty()).then_some(authorization),
            api_version: format!("authentication.k8s.io/{version}"),
            ttl,
            calls: [(); 2].map(|()| Arc::new(Semaphore::new(CALLS_MAX))),
            answers: Mutex::default(),
            warned_at: Mutex::default(),
        }))
    }

    pub(super) async fn authenticate(
        self: &Arc<Self>,
        token: &str,
        audiences: &[&str],
        client: &Arc<Client>,
    ) -> Answer {
        let length: usize = audiences.iter().map(|audience| audience.len() + 1).sum();
        if token.is_empty() || token.len() + length > TOKEN_BYTES_MAX {
            return None;
        }
        let spec = json!({ "token": token, "audiences": audiences });
        let key = token_digest(&spec.to_string());
        let remembered = || self.answers.lock().get(&key).cloned();
        let was_valid = match remembered() {
            Some((until, answer)) if Instant::now() < until => return answer,
            old => old.is_some_and(|(_, answer)| answer.is_some()),
        };
        let calls = Arc::clone(&self.calls[usize::from(was_valid)]);
        let Ok(permit) = timeout(TIMEOUT, calls.acquire_owned()).await else {
            return self.warn("too many tokens wait for it");
        };
        if let Some((_, answer)) = remembered().filter(|(until, _)| Instant::now() < *until) {
            return answer;
        }
        // A client that cancels its request must not free the permit while the call goes on.
        let (webhook, client) = (Arc::clone(self), Arc::clone(client));
        let call = tokio::spawn(async move {
            let _permit = permit;
            match webhook.review(&spec, &client).await {
                Ok(review) => {
                    let (status, token) = (&review["status"], text(&spec, "token"));
                    if let Some(error) = status["error"].as_str().filter(|it| !it.is_empty()) {
                        webhook.warn(&format!("{:.200}", error.replace(token, "TOKEN")));
                    }
                    webhook.remember(key, answer(status, &spec["audiences"]))
                }
                Err(error) => webhook.warn(&error),
            }
        });
        call.await.ok()?
    }

    fn remember(&self, key: TokenDigest, answer: Answer) -> Answer {
        let mut answers = self.answers.lock();
        if answers.len() >= ANSWERS_MAX {
            // A flood of invalid tokens must not push out the valid ones.
            answers.retain(|_, (_, answer)| answer.is_some());
            if answers.len() >= ANSWERS_MAX * 3 / 4 {
                answers.clear();
            }
        }
        answers.insert(key, (Instant::now() + self.ttl, answer.clone()));
        answer
    }

    async fn review(&self, spec: &Value, client: &Client) -> Result<Value, String> {
        let review = json!({ "apiVersion": self.api_version, "kind": "TokenReview", "spec": spec });
        let request =
            Request::post(self.destination.path()).header(CONTENT_TYPE, "application/json");
        let mut request =
            request.body(Bytes::from(review.to_string())).map_err(|it| it.to_string())?;
        request.headers_mut().extend(self.authorization.clone().map(|it| (AUTHORIZATION, it)));
        // An error response may repeat the token.
        client
            .fetch_json(&self.destination, request, TIMEOUT)
            .await
            .map_err(|it| it.without_body().to_owned())
    }

    fn warn(&self, error: &str) -> Answer {
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            tracing::warn!(
                error,
                "the authentication webhook failed, so a token is rejected; check the \
                 server in --authentication-token-webhook-config-file"
            );
        }
        None
    }
}

/// Reads the `status` of a review. Without audiences, it is valid only for the API server.
fn answer(status: &Value, requested: &Value) -> Answer {
    let strings = |list: &Value| -> Vec<String> {
        list.as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
    };
    let mut audiences = strings(&status["audiences"]);
    audiences.extend(items(status, "audiences").next().is_none().then(|| ISSUER.to_owned()));
    let requested = strings(requested);
    audiences.retain(|audience| requested.contains(audience));
    let info = &status["user"];
    let extra = info["extra"].as_object().into_iter().flatten();
    let user = User {
        name: text(info, "username").to_owned(),
        groups: strings(&info["groups"]),
        uid: text(info, "uid").to_owned(),
        extra: extra.map(|(key, values)| (key.clone(), strings(values))).collect(),
    };
    let is_valid =
        status["authenticated"] == true && !audiences.is_empty() && !user.name.is_empty();
    is_valid.then_some((user, audiences))
}
