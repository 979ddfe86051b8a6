//! `watch`: prints events as they arrive, over a single stream that fails over between servers.
//!
//! Each watch tracks the next revision it needs. If the stream fails, all watches resume on the
//! next endpoint, so no event is duplicated or missed.

use std::{
    collections::VecDeque,
    ffi::OsString,
    io::BufRead as _,
    os::unix::ffi::OsStringExt as _,
    process::{Command, ExitStatus, Stdio},
    time::Duration,
};

use bytes::Bytes;
use clap::Parser;
use tokio::{sync::mpsc, time::sleep};
use tonic::{Request, Status};
use tripod_proto::{
    etcdserverpb::{
        WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
        watch_client::WatchClient, watch_request::RequestUnion,
    },
    mvccpb::Event,
};

use super::{
    Session,
    args::{self, WatchArgs},
    exit::{BAD_CONNECTION, Exit, FAILED, INTERRUPTED, INVALID_INPUT},
    go, kv,
    print::Output,
};
use crate::{
    output::note,
    remote::error::{Error, ErrorKind},
};

/// Capacity of the request and input channels.
const CHANNEL_CAPACITY: usize = 16;
/// Delay before reopening a failed stream.
const RECONNECT_BACKOFF: Duration = Duration::from_millis(100);

/// A key range given by environment variables instead of arguments.
#[derive(Clone, Debug, Default)]
struct EnvRange {
    key: OsString,
    end: OsString,
}

#[derive(Debug)]
struct Watch {
    /// The create request. `start_revision` advances as events arrive.
    create: WatchCreateRequest,
    /// Command to run for each event; empty for none.
    exec: Vec<OsString>,
    /// Whether the server canceled the watch.
    canceled: bool,
}

/// A line of interactive input.
enum Input {
    Watch(Watch),
    Progress,
    End(Exit),
}

/// Runs `watch`. `trailing_separator` is set if the last argument is `--`.
pub(super) async fn run(
    session: &Session,
    args: WatchArgs,
    trailing_separator: bool,
) -> Result<(), Exit> {
    let env = EnvRange {
        key: std::env::var_os("ETCDCTL_WATCH_KEY").unwrap_or_default(),
        end: std::env::var_os("ETCDCTL_WATCH_RANGE_END").unwrap_or_default(),
    };
    if env.key.is_empty() && !env.end.is_empty() {
        return Err(Exit::bad_args(format!(
            "ETCDCTL_WATCH_KEY is empty but got ETCDCTL_WATCH_RANGE_END={}",
            go::quote(env.end.as_encoded_bytes())
        )));
    }
    let (sender, inputs) = mpsc::channel(CHANNEL_CAPACITY);
    let interactive = args.interactive;
    let mut watches = Vec::new();
    if interactive {
        std::thread::spawn(move || read_lines(&env, &sender));
    } else {
        watches.push(build_watch(args, &env, trailing_separator)?);
    }
    // Learners may serve watches, and the stream itself requires a leader.
    session.client.allow_local_reads();
    let stream = Stream { session, watches, pending: VecDeque::new(), interactive };
    stream.run(inputs).await
}

/// Builds a watch from the arguments and environment.
fn build_watch(args: WatchArgs, env: &EnvRange, trailing_separator: bool) -> Result<Watch, Exit> {
    if trailing_separator && args.exec.is_empty() {
        return Err(Exit::bad_args(
            "bad number of arguments (found separator --, but no commands)",
        ));
    }
    let mut keys = args.args;
    if !env.key.is_empty() {
        if !keys.is_empty() {
            return Err(Exit::bad_args(
                "bad number of arguments (found conflicting environment key)",
            ));
        }
        keys.push(env.key.clone());
        if !env.end.is_empty() {
            keys.push(env.end.clone());
        }
    }
    if keys.is_empty() || keys.len() > 2 {
        return Err(Exit::bad_args("bad number of arguments"));
    }
    if keys.len() == 2 && args.prefix {
        return Err(Exit::bad_args("`range_end` and `--prefix` are mutually exclusive"));
    }
    let (key, range_end) = kv::key_range("watch", keys, args.prefix, false)?;
    let create = WatchCreateRequest {
        key,
        range_end,
        start_revision: args.rev,
        progress_notify: args.progress_notify,
        prev_kv: args.prev_kv,
        ..WatchCreateRequest::default()
    };
    Ok(Watch { create, exec: args.exec, canceled: false })
}

/// A `watch` line of interactive input.
#[derive(Debug, Parser)]
#[command(no_binary_name = true, disable_help_flag = true, args_override_self = true)]
struct WatchLine {
    #[command(flatten)]
    watch: WatchArgs,
}

/// Reads lines until EOF. Blocks, so it runs on a dedicated thread.
fn read_lines(env: &EnvRange, sender: &mpsc::Sender<Input>) {
    let end = |reason: String| {
        let text = format!("error reading watch request line: {reason}");
        Input::End(Exit::new(INVALID_INPUT, text))
    };
    let mut lines = std::io::stdin().lock().lines();
    loop {
        let input = match lines.next() {
            None => end("EOF".to_owned()),
            Some(Err(error)) => end(error.to_string()),
            Some(Ok(line)) => match parse_line(&line, env) {
                Ok(input) => input,
                Err(message) => {
                    note!("{message}");
                    continue;
                }
            },
        };
        let is_last = matches!(input, Input::End(_));
        if sender.blocking_send(input).is_err() || is_last {
            return;
        }
    }
}

/// Parses one line. Errors are not fatal; the caller prints them and continues.
fn parse_line(line: &str, env: &EnvRange) -> Result<Input, String> {
    let words = go::split_words(line)?;
    let Some((command, rest)) = words.split_first() else {
        return Err(format!("Invalid command: {line} (watch and progress supported)"));
    };
    match command.as_slice() {
        b"progress" => Ok(Input::Progress),
        b"watch" if rest.is_empty() && env.key.is_empty() => {
            Err(format!("Invalid command {line} (command type or key is not provided)"))
        }
        b"watch" => {
            let trailing_separator = rest.last().is_some_and(|word| word == b"--");
            let words = rest.iter().cloned().map(OsString::from_vec);
            let Ok(parsed) = args::parse_line::<WatchLine>(words) else {
                return Ok(Input::End(Exit::bad_args(format!(
                    "Invalid command {line} (bad flags)"
                ))));
            };
            let watch = build_watch(parsed.watch, env, trailing_separator);
            watch
                .map(Input::Watch)
                .map_err(|exit| format!("Invalid command {line} ({})", exit.message))
        }
        _ => Err(format!("Invalid command {line} (only support watch)")),
    }
}

/// The watches and the stream they share.
struct Stream<'a> {
    session: &'a Session,
    /// A watch's ID is its index plus one, so IDs are stable across reconnects.
    watches: Vec<Watch>,
    /// Watches awaiting a create response, in request order.
    pending: VecDeque<usize>,
    interactive: bool,
}

/// Why one stream ended.
enum StreamEnd {
    /// The stream failed and should be reopened.
    Reconnect(String),
    /// The command should exit.
    Exit(Exit),
}

impl From<Exit> for StreamEnd {
    fn from(exit: Exit) -> Self {
        Self::Exit(exit)
    }
}

impl Stream<'_> {
    /// Runs until a fatal error occurs. Never returns `Ok`.
    async fn run(mut self, mut inputs: mpsc::Receiver<Input>) -> Result<(), Exit> {
        loop {
            match self.run_stream(&mut inputs).await {
                StreamEnd::Exit(exit) => return Err(exit),
                StreamEnd::Reconnect(reason) => {
                    self.session.client.fail_over(reason);
                    sleep(RECONNECT_BACKOFF).await;
                }
            }
        }
    }

    /// Opens a stream, creates all watches on it and prints until it ends.
    async fn run_stream(&mut self, inputs: &mut mpsc::Receiver<Input>) -> StreamEnd {
        let connection = match self.session.client.dial().await {
            Ok(connection) => connection,
            // Keep retrying until a server is reachable.
            Err(error) if error.kind == ErrorKind::Timeout => {
                return StreamEnd::Reconnect(error.message);
            }
            Err(error) => return StreamEnd::Exit(Exit::new(BAD_CONNECTION, error.message)),
        };
        let (requests, receiver) = mpsc::channel(CHANNEL_CAPACITY);
        let outgoing = futures::stream::unfold(receiver, async |mut receiver| {
            receiver.recv().await.map(|request| (request, receiver))
        });
        let mut request = Request::new(outgoing);
        request.metadata_mut().insert("hasleader", "true".parse().expect("plain ASCII"));
        self.pending.clear();
        let active = (0..self.watches.len()).filter(|index| !self.watches[*index].canceled);
        for index in active.collect::<Vec<_>>() {
            if let Err(end) = self.create(index, &requests).await {
                return end;
            }
        }
        let mut client = WatchClient::new(connection).max_decoding_message_size(usize::MAX);
        // The server sends no headers until its first message, so keep processing input while the
        // call opens.
        let opening = client.watch(request);
        tokio::pin!(opening);
        let mut responses = loop {
            let step = tokio::select! {
                opened = &mut opening => match opened {
                    Ok(responses) => break responses.into_inner(),
                    Err(status) => Err(Self::classify_error(status)),
                },
                input = inputs.recv(), if self.interactive => {
                    self.handle_input(input, &requests).await
                }
            };
            if let Err(end) = step {
                return end;
            }
        };
        loop {
            let step = tokio::select! {
                response = responses.message() => match response {
                    Ok(Some(response)) => self.handle_response(&response).await,
                    Ok(None) => Err(StreamEnd::Reconnect("the server ended the stream".to_owned())),
                    Err(status) => Err(Self::classify_error(status)),
                },
                input = inputs.recv(), if self.interactive => {
                    self.handle_input(input, &requests).await
                }
            };
            if let Err(end) = step {
                return end;
            }
        }
    }

    /// Decides whether to reconnect or exit after a stream error.
    fn classify_error(status: Status) -> StreamEnd {
        let error = Error::from(status);
        if error.kind == ErrorKind::Unavailable {
            return StreamEnd::Reconnect(error.message);
        }
        note!("watch was canceled ({error})");
        StreamEnd::Exit(Exit::new(INTERRUPTED, "watch is canceled by the server"))
    }

    async fn create(
        &mut self,
        index: usize,
        requests: &mpsc::Sender<WatchRequest>,
    ) -> Result<(), StreamEnd> {
        let mut create = self.watches[index].create.clone();
        create.watch_id = i64::try_from(index + 1).unwrap_or_default();
        self.pending.push_back(index);
        send(requests, RequestUnion::CreateRequest(create)).await
    }

    async fn handle_input(
        &mut self,
        input: Option<Input>,
        requests: &mpsc::Sender<WatchRequest>,
    ) -> Result<(), StreamEnd> {
        match input {
            Some(Input::Watch(watch)) => {
                self.watches.push(watch);
                self.create(self.watches.len() - 1, requests).await
            }
            Some(Input::Progress) => {
                send(requests, RequestUnion::ProgressRequest(WatchProgressRequest {})).await
            }
            Some(Input::End(exit)) => Err(exit.into()),
            None => Err(Exit::silent(FAILED).into()),
        }
    }

    /// Prints a response and advances the watch's resume revision.
    async fn handle_response(&mut self, response: &WatchResponse) -> Result<(), StreamEnd> {
        let created = if response.created { self.pending.pop_front() } else { None };
        let index = usize::try_from(response.watch_id).ok().and_then(|id| id.checked_sub(1));
        let index = created.or(index).filter(|index| *index < self.watches.len());
        if response.canceled {
            return self.handle_cancel(index, response);
        }
        let revision = response.header.as_ref().map(|header| header.revision).unwrap_or_default();
        if response.created {
            if let Some(index) = index
                && self.watches[index].create.start_revision == 0
            {
                self.watches[index].create.start_revision = revision + 1;
            }
            return Ok(());
        }
        if response.events.is_empty() {
            // A progress notification without a watch ID applies to every watch on the stream.
            let active = self.watches.iter().filter(|watch| !watch.canceled).count();
            for _ in 0..if index.is_some() { 1 } else { active } {
                super::write(format!("progress notify: {revision}\n").as_bytes())?;
                self.session.print(&Output::Watch(response))?;
            }
            return Ok(());
        }
        self.session.print(&Output::Watch(response))?;
        let Some(index) = index else { return Ok(()) };
        for event in &response.events {
            run_command(&self.watches[index].exec, revision, event).await?;
        }
        let last_kv = response.events.last().and_then(|event| event.kv.as_ref());
        if let Some(pair) = last_kv {
            self.watches[index].create.start_revision = pair.mod_revision + 1;
        }
        Ok(())
    }

    fn handle_cancel(
        &mut self,
        index: Option<usize>,
        response: &WatchResponse,
    ) -> Result<(), StreamEnd> {
        note!("watch was canceled ({})", cancel_text(response));
        self.session.print(&Output::Watch(response))?;
        if let Some(index) = index {
            self.watches[index].canceled = true;
        }
        if self.interactive {
            return Ok(());
        }
        Err(Exit::new(INTERRUPTED, "watch is canceled by the server").into())
    }
}

async fn send(requests: &mpsc::Sender<WatchRequest>, union: RequestUnion) -> Result<(), StreamEnd> {
    requests
        .send(WatchRequest { request_union: Some(union) })
        .await
        .map_err(|_| StreamEnd::Reconnect("the request stream is closed".to_owned()))
}

/// Returns the reason the server canceled a watch.
fn cancel_text(response: &WatchResponse) -> &str {
    if response.compact_revision != 0 {
        return "etcdserver: mvcc: required revision has been compacted";
    }
    match response.cancel_reason.as_str() {
        "" => "etcdserver: mvcc: required revision is a future revision",
        reason => reason,
    }
}

/// Runs the command of a watch for one event and waits for it.
async fn run_command(exec: &[OsString], revision: i64, event: &Event) -> Result<(), StreamEnd> {
    let Some((program, args)) = exec.split_first() else { return Ok(()) };
    let (key, value): (Bytes, Bytes) =
        event.kv.as_ref().map(|pair| (pair.key.clone(), pair.value.clone())).unwrap_or_default();
    let mut command = Command::new(program);
    command
        .args(args)
        .stdin(Stdio::null())
        .env("ETCD_WATCH_REVISION", revision.to_string())
        .env("ETCD_WATCH_EVENT_TYPE", go::quote(event.r#type().as_str_name().as_bytes()))
        .env("ETCD_WATCH_KEY", go::quote(&key))
        .env("ETCD_WATCH_VALUE", go::quote(&value));
    // Run on a blocking thread so that the connection keeps responding to pings.
    let status = tokio::task::spawn_blocking(move || command.status()).await;
    let reason = match status {
        Ok(Ok(status)) if status.success() => return Ok(()),
        Ok(Ok(status)) => exit_text(status),
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    let words: Vec<String> = exec.iter().map(|word| go::quote(word.as_encoded_bytes())).collect();
    note!("command [{}] error ({reason})", words.join(" "));
    Err(Exit::silent(FAILED).into())
}

fn exit_text(status: ExitStatus) -> String {
    status.code().map_or_else(|| status.to_string(), |code| format!("exit status {code}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(args: &[&str], env: &EnvRange) -> Result<Watch, String> {
        let args: Vec<OsString> = args.iter().map(OsString::from).collect();
        let trailing_separator = args.last().is_some_and(|arg| arg == "--");
        let line = WatchLine::try_parse_from(args).unwrap();
        build_watch(line.watch, env, trailing_separator).map_err(|exit| exit.message)
    }

    #[test]
    fn keys_come_from_arguments_or_environment() {
        let no_env = EnvRange::default();
        let env = EnvRange { key: "w".into(), end: "x".into() };
        let watch = parse(&["a", "--rev=3", "--", "echo", "hi"], &no_env).unwrap();
        assert_eq!((&watch.create.key[..], watch.create.start_revision), (&b"a"[..], 3));
        assert_eq!(watch.exec, ["echo", "hi"]);
        let watch = parse(&["--", "echo"], &env).unwrap();
        assert_eq!((&watch.create.key[..], &watch.create.range_end[..]), (&b"w"[..], &b"x"[..]));
        let cases: [(&[&str], &EnvRange, &str); 5] = [
            (&[], &no_env, "bad number of arguments"),
            (&["a", "b", "c"], &no_env, "bad number of arguments"),
            (&["--"], &no_env, "bad number of arguments (found separator --, but no commands)"),
            (&["a"], &env, "bad number of arguments (found conflicting environment key)"),
            (&["a", "b", "--prefix"], &no_env, "`range_end` and `--prefix` are mutually exclusive"),
        ];
        for (args, env, want) in cases {
            assert_eq!(parse(args, env).unwrap_err(), want, "{args:?}");
        }
    }

    #[test]
    fn parses_interactive_lines() {
        let no_env = EnvRange::default();
        assert!(matches!(parse_line("progress", &no_env), Ok(Input::Progress)));
        let Ok(Input::Watch(watch)) = parse_line("watch 'a b' --prefix=true", &no_env) else {
            panic!("expected a watch")
        };
        assert_eq!(
            (&watch.create.key[..], &watch.create.range_end[..]),
            (&b"a b"[..], &b"a c"[..])
        );
        for (line, want) in [
            ("", "Invalid command:  (watch and progress supported)"),
            ("watch", "Invalid command watch (command type or key is not provided)"),
            ("foo", "Invalid command foo (only support watch)"),
        ] {
            assert_eq!(parse_line(line, &no_env).err().as_deref(), Some(want), "{line}");
        }
    }

    #[test]
    fn reports_cancel_reason() {
        let response = |compact_revision, reason: &str| WatchResponse {
            canceled: true,
            compact_revision,
            cancel_reason: reason.to_owned(),
            ..WatchResponse::default()
        };
        let cases = [
            (response(2, ""), "etcdserver: mvcc: required revision has been compacted"),
            (response(0, "mvcc: watcher range is empty"), "mvcc: watcher range is empty"),
            (
                response(
                    0,
                    "rpc error: code = PermissionDenied desc = etcdserver: permission denied",
                ),
                "rpc error: code = PermissionDenied desc = etcdserver: permission denied",
            ),
        ];
        for (response, want) in cases {
            assert_eq!(cancel_text(&response), want);
        }
    }
}
