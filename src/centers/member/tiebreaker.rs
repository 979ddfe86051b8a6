//! A member's client for the tiebreaker: one key of any Tripod or etcd, through the JSON API.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use hyper::{Request, header};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{
    runtime::Handle,
    time::{Instant, timeout},
};
use tripod_net::{
    http_client::{Connection, read_body},
    tls::Connector,
};
use tripod_raft::Platform;

use crate::{
    centers::protocol::{Grant, Incarnation, Record, TiebreakerReport},
    config::{self, Config, Url},
};

/// Interval between polls, and between attempts after a failure.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a failed write is reported although reads succeed. The leader repeats it sooner.
const WRITE_ERROR_AGE_MAX: Duration = Duration::from_secs(6);
/// Maximum size of a response.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// The tiebreaker of one cluster.
#[derive(Debug)]
pub(crate) struct Tiebreaker {
    config: config::Tiebreaker,
    pub(crate) key: String,
    tls: Option<Arc<Connector>>,
    timeout: Duration,
    platform: Arc<dyn Platform>,
    /// Opens the connections, because that reads files, which the consensus thread must not.
    runtime: Handle,
    /// Counts failures, each of which moves on to the next endpoint.
    failures: AtomicUsize,
    idle: Mutex<Option<Session>>,
    last: Mutex<Result<Answer, String>>,
    write_error: Mutex<Option<(Instant, String)>>,
}

#[derive(Debug)]
struct Session {
    url: Url,
    connection: Connection,
    token: Option<String>,
    /// That of the TLS files when the connection was opened.
    generation: u64,
}

#[derive(Clone, Debug)]
struct Answer {
    /// The key's value in base64, if it exists.
    value: Option<String>,
    incarnation: Incarnation,
}

impl Answer {
    fn record(&self) -> Option<Record> {
        serde_json::from_slice(&STANDARD.decode(self.value.as_ref()?).ok()?).ok()
    }

    fn grant(&self, cluster_id: u64) -> Option<Grant> {
        self.record()?.grant_for(cluster_id, self.incarnation).cloned()
    }
}

/// The record at one moment. It can be replaced only over the connection that has read it, which a
/// restart of the tiebreaker closes.
#[derive(Debug)]
pub(crate) struct Reading {
    /// What the record allows, or `None` if it is missing or void.
    pub(crate) grant: Option<Grant>,
    cluster_id: u64,
    answer: Answer,
    session: Session,
}

impl Tiebreaker {
    /// Must be called in the runtime that is to drive the connections.
    pub(crate) fn new(
        config: &Config,
        tls: Option<Arc<Connector>>,
        platform: Arc<dyn Platform>,
    ) -> Arc<Self> {
        Arc::new(Self {
            config: config.tiebreaker.clone(),
            key: format!("tripod/tiebreaker/{}", config.initial_cluster_token),
            tls,
            timeout: Duration::from_millis(2 * config.election_timeout_ms),
            platform,
            runtime: Handle::current(),
            failures: AtomicUsize::new(0),
            idle: Mutex::default(),
            last: Mutex::new(Err("it has not responded yet".to_owned())),
            write_error: Mutex::default(),
        })
    }

    /// Keeps [`Tiebreaker::report`] current. Runs until dropped.
    pub(crate) async fn poll(self: Arc<Self>) {
        loop {
            if let Ok(reading) = self.read(0).await {
                *self.idle.lock() = Some(reading.session);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the last answer, as it concerns the cluster `cluster_id`.
    pub(crate) fn report(&self, cluster_id: u64) -> TiebreakerReport {
        let last = self.last.lock().clone();
        let write_error = self.write_error.lock().clone();
        let write_error = write_error.filter(|(at, _)| at.elapsed() < WRITE_ERROR_AGE_MAX);
        TiebreakerReport {
            grant: last.as_ref().ok().and_then(|answer| answer.grant(cluster_id)),
            error: last.err().or(write_error.map(|(_, error)| error)),
        }
    }

    /// Returns the ID of the cluster that the last record was about, if there was one.
    pub(super) fn recorded_cluster(&self) -> Option<u64> {
        Some(self.last.lock().as_ref().ok()?.record()?.cluster_id)
    }

    /// Returns whether the last read succeeded.
    pub(super) fn responds(&self) -> bool {
        self.last.lock().is_ok()
    }

    /// Reads the record of the cluster `cluster_id` linearizably. Tries each endpoint once.
    pub(crate) async fn read(self: &Arc<Self>, cluster_id: u64) -> Result<Reading, String> {
        let mut result = self.read_once(cluster_id).await;
        for _ in 1..self.config.endpoints.len() {
            if result.is_err() {
                result = self.read_once(cluster_id).await;
            }
        }
        *self.last.lock() = result.as_ref().map(|it| it.answer.clone()).map_err(String::clone);
        result
    }

    async fn read_once(self: &Arc<Self>, cluster_id: u64) -> Result<Reading, String> {
        let (this, failures) = (Arc::clone(self), self.failures.load(Relaxed));
        let url = self.config.endpoints[failures % self.config.endpoints.len()].clone();
        let read = async move {
            let read = async {
                let mut session = this.session(&url).await?;
                let request = json!({ "key": STANDARD.encode(&this.key) });
                let response = session.post("/v3/kv/range", &request).await?;
                let value = response["kvs"].get(0).map(|kv| text(&kv["value"]).to_owned());
                let answer = Answer { value, incarnation: incarnation(&response)? };
                Ok(Reading { grant: answer.grant(cluster_id), cluster_id, answer, session })
            };
            let result = timeout(this.timeout, read).await.unwrap_or(Err("timed out".to_owned()));
            result.map_err(|error| format!("cannot read {} at {url}: {error}", this.key))
        };
        let result = self.runtime.spawn(read).await.map_err(|error| error.to_string())?;
        result.inspect_err(|_| self.failures.store(failures.wrapping_add(1), Relaxed))
    }

    async fn session(&self, url: &Url) -> Result<Session, String> {
        let tls = self.tls.as_ref().filter(|_| url.scheme().is_secure());
        let generation = tls.map_or(0, |tls| tls.refresh());
        let is_usable = |it: &Session| it.generation == generation && !it.connection.is_closed();
        if let Some(session) = self.idle.lock().take().filter(is_usable) {
            return Ok(session);
        }
        let connection =
            Connection::open(&url.authority(), tls).await.map_err(|it| it.to_string())?;
        let mut session = Session { url: url.clone(), connection, token: None, generation };
        let config::Tiebreaker { user, password_file, .. } = &self.config;
        if !user.is_empty() {
            let password = tripod_common::text::read(password_file)
                .map_err(|error| format!("cannot read {}: {error}", password_file.display()))?;
            let login =
                json!({ "name": user, "password": password.trim_end_matches(['\r', '\n']) });
            let response = session.post("/v3/auth/authenticate", &login).await?;
            session.token = Some(text(&response["token"]).to_owned());
        }
        Ok(session)
    }

    /// Replaces the record with `grant`, unless it has changed since `reading`. After an error, it may
    /// have been replaced, or still be.
    pub(crate) async fn swap(&self, reading: Reading, grant: Grant) -> Result<(), String> {
        let Reading {
            cluster_id,
            answer: Answer { value: old, incarnation: read_in },
            mut session,
            ..
        } = reading;
        let record =
            Record { grant, cluster_id, incarnation: read_in, nonce: self.platform.random() };
        let key = STANDARD.encode(&self.key);
        let value = STANDARD.encode(serde_json::to_vec(&record).map_err(|it| it.to_string())?);
        let compare = match old {
            Some(old) => json!({ "key": key, "target": "VALUE", "value": old }),
            None => json!({ "key": key, "target": "CREATE", "create_revision": "0" }),
        };
        let put = json!({ "request_put": { "key": key, "value": value } });
        let request = json!({ "compare": [compare], "success": [put] });
        let response = timeout(self.timeout, session.post("/v3/kv/txn", &request)).await;
        let response = response.unwrap_or(Err("timed out".to_owned()));
        let response = response
            .map_err(|error| format!("cannot write {} at {}: {error}", self.key, session.url));
        *self.write_error.lock() = response.as_ref().err().map(|it| (Instant::now(), it.clone()));
        let response = response?;
        *self.idle.lock() = Some(session);
        if response["succeeded"] != true || incarnation(&response)? != read_in {
            return Err(format!("{} has changed since it was read", self.key));
        }
        *self.last.lock() = Ok(Answer { value: Some(value), incarnation: read_in });
        Ok(())
    }
}

impl Session {
    async fn post(&mut self, path: &str, body: &Value) -> Result<Value, String> {
        let mut head = Request::post(path);
        if let Some(token) = &self.token {
            head = head.header(header::AUTHORIZATION, token);
        }
        let response = self.connection.send(head, body.to_string().into()).await;
        let (head, body) = response.map_err(|error| error.to_string())?.into_parts();
        let body = read_body(body, RESPONSE_BYTES_MAX).await.map_err(|error| error.to_string())?;
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        if !head.status.is_success() {
            return Err(format!("{} {}", head.status, text(&body["message"]))
                .trim_end()
                .to_owned());
        }
        Ok(body)
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn incarnation(response: &Value) -> Result<Incarnation, String> {
    let number = |name| text(&response["header"][name]).parse().ok();
    let found = number("cluster_id").zip(number("raft_term"));
    found
        .ok_or_else(|| "the response is not that of etcd's JSON API; check the endpoint".to_owned())
}
