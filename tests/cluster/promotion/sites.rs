//! Two sites on loopback, started from rendered files: p1, p2, d1 and d2 in `east`, and r1, r2 and
//! r3 in `west`.

use std::{
    fs,
    ops::{Deref, DerefMut},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use tripod::centers::protocol::{Action, Phase, RecoveryClient};
use tripod_net::tls::{Connector, Settings, Trust};
use tripod_test_support::{
    deployment::{Deployment, center},
    wait::eventually_blocking,
};

pub(super) const EAST: [&str; 4] = ["p1", "p2", "d1", "d2"];
pub(super) const WEST: [&str; 3] = ["r1", "r2", "r3"];
pub(super) const ALL: [&str; 7] = ["p1", "p2", "d1", "d2", "r1", "r2", "r3"];
pub(super) const PROMOTE: &str = "center promote remote --confirm west";
/// The same, for when nothing proves that the primary site has not gone on alone.
pub(super) const PROMOTE_VOUCHED: &str = "center promote remote --confirm west --primary-is-down";
pub(super) const TIMEOUT: Duration = Duration::from_secs(90);

pub(super) struct Sites(Deployment);

impl Deref for Sites {
    type Target = Deployment;

    fn deref(&self) -> &Deployment {
        &self.0
    }
}

impl DerefMut for Sites {
    fn deref_mut(&mut self) -> &mut Deployment {
        &mut self.0
    }
}

impl Sites {
    /// Renders the deployment with the manifest `options`, and starts no member.
    pub(super) fn render(options: &Value) -> Result<Self> {
        let mut remote = center("remote", "west", "remote-recovery", &WEST);
        for index in 1..WEST.len() {
            remote["members"][index]["learner"] = true.into();
        }
        let mut manifest = json!({
            "cluster": "city",
            "centers": [
                center("production", "east", "production", &EAST[..2]),
                center("recovery", "east", "local-recovery", &EAST[2..]),
                remote,
            ],
            // Peer certificates are checked against the source address, which is 127.0.0.1 here.
            "tls": false,
        });
        for (name, value) in options.as_object().into_iter().flatten() {
            manifest[name] = value.clone();
        }
        Deployment::render(manifest).map(Self)
    }

    /// Starts all members and waits until they are [healthy](Sites::wait_healthy).
    pub(super) fn up(options: &Value) -> Result<Self> {
        let mut sites = Self::render(options)?;
        sites.start(&ALL)?;
        sites.wait_healthy()?;
        Ok(sites)
    }

    /// Returns the arguments of `tripod ctl ARGS` against one member.
    pub(super) fn ctl_args(&self, name: &str, args: &str) -> String {
        let (address, dir) = (self.address(name), "tripod-centers/client");
        let tls =
            format!("--cacert {dir}/ca.pem --cert {dir}/member.pem --key {dir}/member-key.pem");
        match self.has_tls {
            true => format!("ctl --endpoints https://{address}:2379 {tls} {args}"),
            false => format!("ctl --endpoints http://{address}:2379 {args}"),
        }
    }

    /// Sets `key` to `written` in a single attempt, and returns whether the response says `SITE`.
    pub(super) fn put(&self, name: &str, key: &str, headers: &[(&str, &str)]) -> Result<bool> {
        let body = json!({ "key": STANDARD.encode(key), "value": STANDARD.encode("written") });
        let (mut http, body) = (self.http(name).timeout(TIMEOUT), body.to_string());
        let response = http.request("POST", "/v3/kv/put", headers, body.as_bytes())?;
        ensure!(response.status == 200, "put {key}: {} {}", response.status, response.text());
        Ok(response.json()?["header"]["durability"] == "SITE")
    }

    /// Returns a client for member `name` that presents the certificate in the rendered `dir`.
    pub(super) fn client_as(&self, dir: &str, name: &str) -> Result<RecoveryClient> {
        let path = |file: &str| self.path(dir).join(file);
        let (cert_file, key_file) = (path("member.pem"), path("member-key.pem"));
        let settings = Settings { cert_file, key_file, ..Settings::default() };
        let tls = Connector::new(settings, Trust::File(path("ca.pem")))?;
        let url = format!("https://{}:2379", self.address(name)).parse()?;
        Ok(RecoveryClient::new(url, Some(Arc::new(tls))))
    }

    /// Runs an idempotent `tripod ctl` command, with retries.
    pub(super) fn ctl(&self, name: &str, args: &str) -> Result<String> {
        eventually_blocking(args, TIMEOUT, || self.run(&self.ctl_args(name, args)))
    }

    pub(super) fn get(&self, name: &str, key: &str) -> Result<String> {
        Ok(self.ctl(name, &format!("get {key} --print-value-only"))?.trim().to_owned())
    }

    /// Posts `action` and returns the HTTP status. Retries only if there is no response, because a
    /// member closes its connections when it is fenced.
    pub(super) fn act(&self, name: &str, action: &Action) -> Result<u16> {
        let body = serde_json::to_value(action)?;
        let post = || self.http(name).post("/tripod/action", &body);
        Ok(eventually_blocking("a response", TIMEOUT, post)?.status)
    }

    /// Waits until each of `names` has received a new report from `peer`.
    pub(super) fn wait_polled(&self, names: &[&str], peer: &str) -> Result<()> {
        let start = Instant::now();
        names.iter().try_for_each(|name| {
            eventually_blocking("a poll", TIMEOUT, || {
                let elapsed_ms = u64::try_from(start.elapsed().as_millis())?;
                let peers = self.report(name)?.peers;
                let contact = peers.iter().find(|contact| contact.name == peer);
                let age_ms = contact.and_then(|contact| contact.last_contact_ms);
                ensure!(age_ms.is_some_and(|age_ms| age_ms < elapsed_ms), "{name}: {contact:?}");
                Ok(())
            })
        })
    }

    /// Waits for the manifest's layout, with no alarm and the full ack set on every disk.
    pub(super) fn wait_healthy(&self) -> Result<()> {
        self.wait(&ALL, "the manifest's layout", |report| {
            let raft = report.raft.clone().unwrap_or_default();
            let mut learners: Vec<_> = raft.members.iter().filter(|m| m.is_learner).collect();
            learners.sort_by_key(|member| &member.name);
            report.phase == Phase::Serving
                && raft.leader.is_some()
                && (raft.members.len(), raft.ack_set.len(), raft.alarms.len()) == (7, 3, 0)
                && learners.iter().map(|member| &member.name).eq(&WEST[1..])
        })?;
        // The commit index reaches the log with the next entry.
        self.ctl("p1", "put --durability site settled 1")?;
        self.ctl("p1", "put --durability site settled 2").map(drop)
    }

    /// Returns the lost writes of the saved report, and its summary.
    pub(super) fn divergence(&self, epoch: u64) -> Result<(Vec<Value>, Value)> {
        let text = fs::read_to_string(self.path(&format!("divergence-{epoch}.jsonl")))?;
        let mut lines =
            text.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
        let summary = lines.pop().context("the report is empty")?;
        Ok((lines, summary))
    }
}
