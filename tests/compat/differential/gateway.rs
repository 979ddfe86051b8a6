//! Runs handwritten cases on two servers over raw HTTP, and compares the responses to each step.

use std::{
    collections::BTreeMap,
    sync::mpsc::{self, Receiver},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use serde_json::{Value, json};
use tripod_test_support::{
    cluster::Options,
    http::{Http, Lines},
};

use super::{
    cases::{Case, CaseStep, expand},
    normalize::{Names, difference, media_type, shape, sort_nodes, text},
    runner::{Runner, group_by_watch},
    step::integer,
};

/// Timeout for one response.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Default for the option `timeout-ms`.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a request gets to take effect if no response shows that it has.
const START_DELAY: Duration = Duration::from_millis(150);
/// How long a background request must stay unanswered to count as blocked.
const BLOCKED_DELAY: Duration = Duration::from_millis(300);
/// How long to wait for unexpected messages after the expected ones.
const QUIET_DELAY: Duration = Duration::from_millis(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of messages read from one stream.
const MESSAGES_MAX: usize = 1_000;
/// Maximum number of writes that bring both servers to the same revision.
const GAP_MAX: i64 = 10_000;
/// Number of characters printed of each response.
const EXCERPT_CHARS_MAX: usize = 4_000;
/// The key `\0sync`, which is written to advance the revision.
const SYNC_KEY: &str = "AHN5bmM=";
/// The password of root in every case that enables authentication.
const ROOT_PASSWORD: &str = "rootpw";
/// The content type of `curl -d`.
const CURL_CONTENT_TYPE: &str = "application/x-www-form-urlencoded";

/// A part of a path, and a change to the responses for such paths.
pub(super) type Fault = (&'static str, fn(&mut Value));

/// The reference and the candidate.
pub(super) struct Pair {
    reference: Side,
    candidate: Side,
}

impl Pair {
    /// Starts etcd and `candidate`, with no data.
    pub(super) fn start(candidate: Options) -> Result<Self> {
        Ok(Self {
            reference: Side::start(Options::reference()?)?,
            candidate: Side::start(candidate)?,
        })
    }

    /// Returns the client URLs of the reference and the candidate.
    pub(super) fn urls(&self) -> [String; 2] {
        [&self.reference, &self.candidate].map(|side| format!("http://127.0.0.1:{}", side.port))
    }

    /// Runs a case, with `fault` in the candidate's responses. Describes the first difference.
    pub(super) fn run(&mut self, case: &Case, fault: Option<Fault>) -> Result<Option<String>> {
        self.candidate.fault = fault;
        let reset = if case.name.starts_with("v2/") { self.reset_v2() } else { self.reset() };
        reset.with_context(|| format!("cannot reset the servers for case {}", case.name))?;
        for (index, step) in case.steps.iter().enumerate() {
            let position = format!("case {}, step {}", case.name, index + 1);
            if let Some(difference) = self.run_step(step).with_context(|| position.clone())? {
                return Ok(Some(format!("{position}: {difference}")));
            }
        }
        Ok(None)
    }

    fn run_step(&mut self, step: &CaseStep) -> Result<Option<String>> {
        if step.option("messages").is_none() {
            return self.compare(step, Side::execute);
        }
        if let Some(difference) = self.compare(step, Side::open_stream)? {
            return Ok(Some(difference));
        }
        for step in &step.during {
            if let Some(difference) = self.run_step(step)? {
                return Ok(Some(difference));
            }
        }
        self.compare(step, Side::read_stream)
    }

    /// Performs `action` on both servers at once. An error of the candidate counts as a difference.
    fn compare(
        &mut self,
        step: &CaseStep,
        action: fn(&mut Side, &CaseStep) -> Result<Value>,
    ) -> Result<Option<String>> {
        let Self { reference, candidate } = self;
        let (want, got) = thread::scope(|scope| {
            let candidate_thread = scope.spawn(move || action(candidate, step));
            let want = action(reference, step);
            (want, candidate_thread.join().expect("candidate thread panicked"))
        });
        let want = want.with_context(|| format!("{} failed on etcd", step.line))?;
        let got = got.unwrap_or_else(|error| Value::String(format!("no response: {error:#}")));
        Ok(difference(&want, &got).map(|difference| {
            let [difference, want, got] = [difference, want.to_string(), got.to_string()]
                .map(|text| text.chars().take(EXCERPT_CHARS_MAX).collect::<String>());
            format!("{}\n  {difference}\n  etcd:      {want}\n  candidate: {got}", step.line)
        }))
    }

    /// Brings both stores to the same, compacted revision, with nothing in them.
    pub(super) fn reset(&mut self) -> Result<()> {
        let (low, high, mut gap) = self.order(Side::clear)?;
        let key = json!({ "key": SYNC_KEY });
        // Writing the key and deleting it takes at least two revisions.
        if gap == 1 {
            high.post("/v3/kv/put", &key)?;
            high.post("/v3/kv/deleterange", &key)?;
            gap = 3;
        }
        for _ in 1..gap {
            low.post("/v3/kv/put", &key)?;
        }
        low.post("/v3/kv/deleterange", &key)?;
        for side in [low, high] {
            side.base = side.revision()?;
            let compaction = json!({ "revision": side.base.to_string(), "physical": true });
            side.post("/v3/kv/compaction", &compaction)?;
        }
        let (want, got) = (self.reference.base, self.candidate.base);
        ensure!(want == got, "etcd is at revision {want}, and the candidate at {got}");
        Ok(())
    }

    /// Brings both v2 stores to the same index, with no visible keys in them.
    fn reset_v2(&mut self) -> Result<()> {
        let (low, high, gap) = self.order(Side::clear_v2)?;
        for _ in 0..gap {
            low.http.form("PUT", "/v2/keys/_sync", "value=1")?;
        }
        for side in [low, high] {
            side.base = side.v2_index()?;
        }
        Ok(())
    }

    /// Clears both servers. Returns the one that is behind, the other, and their distance.
    fn order(
        &mut self,
        clear: fn(&mut Side) -> Result<i64>,
    ) -> Result<(&mut Side, &mut Side, i64)> {
        let Self { reference, candidate } = self;
        let gap = clear(candidate).context("candidate")? - clear(reference).context("etcd")?;
        ensure!(gap.abs() <= GAP_MAX, "the servers are {gap} revisions apart");
        Ok(if gap > 0 { (reference, candidate, gap) } else { (candidate, reference, -gap) })
    }
}

/// A step's request, with its placeholders replaced for one server.
#[derive(Clone)]
struct Request {
    method: &'static str,
    path: String,
    headers: Vec<(&'static str, String)>,
    body: String,
}

impl Request {
    fn headers(&self) -> Vec<(&str, &str)> {
        self.headers.iter().map(|(name, value)| (*name, value.as_str())).collect()
    }

    /// Returns the response's `status`, `content_type`, v2 `index` and `body`.
    fn send(&self, http: &mut Http) -> Result<Value> {
        let response =
            http.request(self.method, &self.path, &self.headers(), self.body.as_bytes())?;
        let has_index =
            self.path.starts_with("/v2/keys") && !matches!(self.method, "HEAD" | "OPTIONS");
        Ok(json!({
            "status": response.status,
            "content_type": media_type(response.header("content-type")),
            "index": response.header("x-etcd-index").filter(|_| has_index),
            "body": parse_body(&response.text()),
        }))
    }
}

/// One server, and the state of the current case on it.
struct Side {
    port: u16,
    http: Http,
    names: Names,
    /// The revision, or the v2 index, at the start of the case.
    base: i64,
    saved: BTreeMap<&'static str, String>,
    background: Option<(Request, Receiver<Result<Value>>)>,
    /// The open stream, and its messages so far.
    stream: Option<(Lines, Vec<Value>)>,
    fault: Option<Fault>,
    _server: Runner,
}

impl Side {
    fn start(mut options: Options) -> Result<Self> {
        if options.binary.is_etcd() {
            // Its data is discarded, so it can skip fsync.
            options = options.flag("--enable-v2").flag("--unsafe-no-fsync");
        }
        let server = Runner::start(options)?;
        let port = server.port();
        let mut http = Http::new(port).timeout(CALL_TIMEOUT);
        let list = http.post("/v3/cluster/member/list", &json!({}))?.json()?;
        Ok(Self {
            port,
            http,
            names: Names::of_member(&list["members"][0])?,
            base: 0,
            saved: BTreeMap::new(),
            background: None,
            stream: None,
            fault: None,
            _server: server,
        })
    }

    fn request(&self, step: &CaseStep) -> Result<Request> {
        let expand = |text: &str| expand(text, self.base, &self.saved);
        let mut headers = vec![("Accept", "*/*".to_owned())];
        if step.body.is_some() {
            let content_type = step.option("content-type").unwrap_or(CURL_CONTENT_TYPE);
            headers.push(("Content-Type", content_type.to_owned()));
        }
        if let Some(token) = step.option("token") {
            headers.push(("Authorization", expand(token)?));
        }
        let body = expand(step.body.as_deref().unwrap_or_default())?;
        Ok(Request { method: step.verb, path: expand(step.argument)?, headers, body })
    }

    /// Executes any step but a stream, and returns what is to be compared.
    fn execute(&mut self, step: &CaseStep) -> Result<Value> {
        match step.verb {
            "sleep" => {
                thread::sleep(Duration::from_millis(step.argument.parse()?));
                Ok(Value::Null)
            }
            "blocked" => {
                let (_, receiver) = self.background.as_ref().context("no background request")?;
                Ok(json!({ "responded": receiver.recv_timeout(BLOCKED_DELAY).is_ok() }))
            }
            "join" => {
                let (request, receiver) =
                    self.background.take().context("no background request")?;
                let response = receiver.recv_timeout(CALL_TIMEOUT)??;
                Ok(self.normalize(step, &request, response))
            }
            _ if step.option("background").is_some() => {
                let (request, (sender, receiver)) = (self.request(step)?, mpsc::channel());
                self.background = Some((request.clone(), receiver));
                let mut http = Http::new(self.port).timeout(CALL_TIMEOUT);
                // Nothing receives the response if the case has failed meanwhile.
                thread::spawn(move || drop(sender.send(request.send(&mut http))));
                thread::sleep(START_DELAY);
                Ok(Value::Null)
            }
            _ => self.call(step),
        }
    }

    fn call(&mut self, step: &CaseStep) -> Result<Value> {
        let (request, deadline) = (self.request(step)?, deadline(step)?);
        let is_final = |body: &Value| {
            step.option("until-has").is_none_or(|field| body.get(field).is_some())
                && step.option("until-lacks").is_none_or(|field| body.get(field).is_none())
        };
        let mut response = request.send(&mut self.http)?;
        while !is_final(&response["body"]) && Instant::now() < deadline {
            thread::sleep(POLL_INTERVAL);
            response = request.send(&mut self.http)?;
        }
        if request.path.starts_with("/v3/cluster/member/") {
            self.await_membership_change()?;
        }
        for (_, save) in step.options.iter().copied().filter(|option| option.0 == "save") {
            let (name, pointer) = save.split_once(':').context("expected save=NAME:POINTER")?;
            if let Some(value) = response["body"].pointer(pointer) {
                self.saved.insert(name, text(value));
            }
        }
        Ok(self.normalize(step, &request, response))
    }

    /// etcd responds to a membership change just before Raft marks it as applied, and silently drops
    /// another change until then. A read acts as a barrier.
    fn await_membership_change(&mut self) -> Result<()> {
        self.revision().map(drop)
    }

    fn inject_fault(&self, path: &str, response: &mut Value) {
        if let Some((part, change)) = self.fault
            && path.contains(part)
        {
            change(response);
        }
    }

    fn normalize(&mut self, step: &CaseStep, request: &Request, mut response: Value) -> Value {
        let path = request.path.as_str();
        self.inject_fault(path, &mut response);
        let body = &mut response["body"];
        if path.ends_with("/maintenance/snapshot")
            && let Some(is_valid) = has_valid_checksum(body)
        {
            *body = json!({ "valid_checksum": is_valid });
        } else if body.is_string() {
            // Plain text comes from HTTP libraries.
            *body = json!("<text>");
        } else if step.option("shape").is_some() {
            *body = shape(body);
        } else {
            if path.ends_with("/lease/grant")
                && integer(&parse_body(&request.body)["ID"]).unwrap_or(0) == 0
                && let Some(id) = body.get("ID")
            {
                self.names.add_lease(id);
            }
            self.names.mask(body, "");
            if path.starts_with("/v2/") && !path.contains("sorted=true") {
                sort_nodes(body);
            }
        }
        response
    }

    /// Opens a stream. If other steps are to run meanwhile, waits until the server has started it.
    fn open_stream(&mut self, step: &CaseStep) -> Result<Value> {
        let request = self.request(step)?;
        let (headers, body) = (request.headers(), request.body.as_bytes());
        let mut lines = Lines::request(self.port, request.method, &request.path, &headers, body)?;
        let mut messages = Vec::new();
        if !step.during.is_empty() {
            let deadline = Instant::now() + CALL_TIMEOUT;
            if request.method == "POST" {
                // Each line is a request, which must take effect before the other steps.
                let requests = request.body.lines();
                messages.extend(requests.filter_map(|_| next_message(&mut lines, deadline)));
            } else {
                // A v2 watch sends nothing but its headers before the first change.
                lines.read_status(deadline)?;
                thread::sleep(START_DELAY);
            }
        }
        self.stream = Some((lines, messages));
        Ok(Value::Null)
    }

    /// Reads until the expected number of events and other messages has arrived, and no more follow.
    fn read_stream(&mut self, step: &CaseStep) -> Result<Value> {
        let (mut lines, mut messages) = self.stream.take().context("no stream")?;
        let expected: usize = step.option("messages").unwrap_or_default().parse()?;
        let deadline = deadline(step)?;
        let size = |message: &Value| message["result"]["events"].as_array().map_or(1, Vec::len);
        while messages.len() < MESSAGES_MAX {
            let is_complete = messages.iter().map(size).sum::<usize>() >= expected;
            let deadline = if is_complete { Instant::now() + QUIET_DELAY } else { deadline };
            let Some(message) = next_message(&mut lines, deadline) else { break };
            messages.push(message);
        }
        let content_type = media_type(lines.content_type.as_deref());
        let mut response =
            json!({ "status": lines.status, "content_type": content_type, "body": messages });
        self.inject_fault(step.argument, &mut response);
        let body = &mut response["body"];
        self.names.mask(body, "");
        if step.argument.ends_with("/watch") {
            *body = group_by_watch(body.as_array().context("no messages")?);
        }
        Ok(response)
    }

    fn post(&mut self, path: &str, body: &Value) -> Result<Value> {
        self.http.post(path, body)?.json()
    }

    /// Returns the list `field` of the response to an empty request.
    fn list(&mut self, path: &str, field: &str) -> Result<Vec<Value>> {
        Ok(self.post(path, &json!({}))?[field].as_array().cloned().unwrap_or_default())
    }

    fn revision(&mut self) -> Result<i64> {
        let response = self.post("/v3/kv/range", &json!({ "key": SYNC_KEY }))?;
        integer(&response["header"]["revision"]).with_context(|| format!("cannot read: {response}"))
    }

    fn forget_case(&mut self) {
        self.saved.clear();
        self.background = None;
        self.stream = None;
    }

    /// Removes everything that a case may have left behind, and returns the revision.
    fn clear(&mut self) -> Result<i64> {
        self.forget_case();
        if self.post("/v3/auth/user/list", &json!({}))?.get("code").is_some() {
            let root = json!({ "name": "root", "password": ROOT_PASSWORD });
            let token = text(&self.post("/v3/auth/authenticate", &root)?["token"]);
            let headers = [("Authorization", token.as_str())];
            self.http.request("POST", "/v3/auth/disable", &headers, b"{}")?;
        }
        for user in self.list("/v3/auth/user/list", "users")? {
            self.post("/v3/auth/user/delete", &json!({ "name": user }))?;
        }
        for role in self.list("/v3/auth/role/list", "roles")? {
            self.post("/v3/auth/role/delete", &json!({ "role": role }))?;
        }
        for mut alarm in self.list("/v3/maintenance/alarm", "alarms")? {
            alarm["action"] = json!("DEACTIVATE");
            self.post("/v3/maintenance/alarm", &alarm)?;
        }
        for member in self.list("/v3/cluster/member/list", "members")? {
            if member["isLearner"] == true {
                self.post("/v3/cluster/member/remove", &json!({ "ID": member["ID"] }))?;
                self.await_membership_change()?;
                // etcd derives a member's ID from the current second, and never reuses a removed one.
                thread::sleep(Duration::from_secs(1));
            }
        }
        for lease in self.list("/v3/lease/leases", "leases")? {
            self.post("/v3/lease/revoke", &json!({ "ID": lease["ID"] }))?;
        }
        self.post("/v3/kv/deleterange", &json!({ "key": "AA==", "range_end": "AA==" }))?;
        let status = self.post("/v3/auth/status", &json!({}))?;
        self.names.reset(integer(&status["authRevision"]).unwrap_or(0));
        self.revision()
    }

    fn v2_index(&mut self) -> Result<i64> {
        let response = self.http.get("/v2/keys/")?;
        Ok(response.header("x-etcd-index").context("no v2 index")?.parse()?)
    }

    /// Removes the visible v2 keys, and returns the index.
    fn clear_v2(&mut self) -> Result<i64> {
        self.forget_case();
        let root = self.http.get("/v2/keys/")?.json()?;
        for node in root["node"]["nodes"].as_array().into_iter().flatten() {
            let path = format!("/v2/keys{}?recursive=true", text(&node["key"]));
            self.http.call("DELETE", &path, b"")?;
        }
        self.v2_index()
    }
}

fn deadline(step: &CaseStep) -> Result<Instant> {
    let timeout_ms = step.option("timeout-ms").map(str::parse::<u64>).transpose()?;
    Ok(Instant::now() + timeout_ms.map_or(STEP_TIMEOUT, Duration::from_millis))
}

/// Returns one JSON document, several under `<stream>`, or else the text.
fn parse_body(body: &str) -> Value {
    let documents = serde_json::Deserializer::from_str(body).into_iter::<Value>();
    match documents.collect::<Result<Vec<Value>, _>>() {
        Ok(mut documents) if documents.len() == 1 => documents.remove(0),
        Ok(documents) if !documents.is_empty() => json!({ "<stream>": documents }),
        _ => json!(body),
    }
}

/// Returns the next message, or `None` if the stream ends, fails or stays silent.
fn next_message(lines: &mut Lines, deadline: Instant) -> Option<Value> {
    loop {
        match lines.next_line(deadline).ok()? {
            Some(line) if line.is_empty() => {}
            Some(line) => return Some(parse_body(&line)),
            // The last message may lack its newline.
            None => return lines.next(deadline).ok().flatten(),
        }
    }
}

/// Returns whether a snapshot ends with the SHA-256 of the rest, or `None` for any other body.
fn has_valid_checksum(body: &Value) -> Option<bool> {
    let messages = body["<stream>"].as_array().map_or(std::slice::from_ref(body), Vec::as_slice);
    let mut bytes = Vec::new();
    for message in messages {
        let blob = message.get("result")?["blob"].as_str().unwrap_or_default();
        bytes.extend(STANDARD.decode(blob).ok()?);
    }
    let (data, checksum) = bytes.split_at(bytes.len().saturating_sub(SHA256_OUTPUT_LEN));
    Some(digest(&SHA256, data).as_ref() == checksum)
}
