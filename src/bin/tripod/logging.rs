//! Logging in etcd's zap format, for compatibility with tools that parse etcd logs.
//!
//! `{"level":"info","ts":"2026-01-02T03:04:05.678Z","caller":"tripod/serve.rs:42","msg":"...",...}`
//! is the JSON format. The console format has the same fields in tab-separated columns. Times are
//! UTC.

use std::{
    fmt::{self, Write as _},
    fs::{File, OpenOptions},
    io::{self, Write},
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use tracing::{
    Event, Level, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::{
    filter::{LevelFilter, Targets},
    fmt::{FmtContext, FormatEvent, FormatFields, MakeWriter, format::Writer},
    layer::SubscriberExt as _,
    registry::LookupSpan,
    util::SubscriberInitExt as _,
};
use tripod::config::{LogFormat, LogLevel, LogOutput, LogOutputs};

/// Sends all events of this process to `outputs`. The first call wins; later ones do nothing.
///
/// # Errors
/// Fails if a log file cannot be opened.
pub(crate) fn init(level: LogLevel, format: LogFormat, outputs: &LogOutputs) -> io::Result<()> {
    let targets = outputs.0.iter().map(Target::open).collect::<io::Result<Vec<_>>>()?;
    let layer = tracing_subscriber::fmt::layer()
        .event_format(ZapFormat(format))
        .with_writer(Outputs { targets: Arc::new(targets), level: Level::INFO });
    // openraft logs every step at `info` and every failed heartbeat at `error`, many times per
    // second. Tripod logs the events that matter to operators itself.
    let filter = Targets::new()
        .with_default(level_filter(level))
        .with_target("openraft", only_at_debug(level))
        // kube logs the whole of a response that it cannot decode, which may be a Secret.
        .with_target("kube_client", LevelFilter::OFF);
    let _ = tracing_subscriber::registry().with(filter).with(layer).try_init();
    Ok(())
}

fn level_filter(level: LogLevel) -> LevelFilter {
    match level {
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Warn => LevelFilter::WARN,
        // Fatal conditions are logged at the error level before the process exits.
        LogLevel::Error | LogLevel::Panic | LogLevel::Fatal => LevelFilter::ERROR,
    }
}

fn only_at_debug(level: LogLevel) -> LevelFilter {
    if level == LogLevel::Debug { LevelFilter::DEBUG } else { LevelFilter::OFF }
}

/// A log destination.
enum Target {
    Stderr,
    /// Standard error, where systemd has connected it to the journal.
    Journal,
    Stdout,
    File(File),
}

impl Target {
    fn open(output: &LogOutput) -> io::Result<Self> {
        Ok(match output {
            LogOutput::Stderr if is_journal() => Self::Journal,
            LogOutput::Stderr => Self::Stderr,
            LogOutput::Stdout => Self::Stdout,
            LogOutput::File(path) => {
                let file = OpenOptions::new().create(true).append(true).open(path);
                Self::File(file.map_err(|error| {
                    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
                })?)
            }
        })
    }
}

/// Source: `$JOURNAL_STREAM` in systemd.exec(5).
fn is_journal() -> bool {
    let stream = rustix::fs::fstat(io::stderr()).map(|it| format!("{}:{}", it.st_dev, it.st_ino));
    stream.is_ok_and(|stream| std::env::var("JOURNAL_STREAM") == Ok(stream))
}

/// Returns the prefix from which the journal takes a line's priority. Source: sd-daemon(3).
fn priority(level: Level) -> &'static [u8] {
    match level {
        Level::ERROR => b"<3>",
        Level::WARN => b"<4>",
        Level::INFO => b"<6>",
        Level::DEBUG | Level::TRACE => b"<7>",
    }
}

/// Writes each line to every destination, with one write per destination.
#[derive(Clone)]
struct Outputs {
    targets: Arc<Vec<Target>>,
    /// That of the line.
    level: Level,
}

impl Write for Outputs {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut result = Ok(line.len());
        for target in self.targets.iter() {
            let written = match target {
                Target::Stderr => io::stderr().lock().write_all(line),
                Target::Journal => io::stderr().write_all(&[priority(self.level), line].concat()),
                Target::Stdout => io::stdout().lock().write_all(line),
                Target::File(file) => (&*file).write_all(line),
            };
            if let Err(error) = written {
                result = Err(error);
            }
        }
        result
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stdout().flush()
    }
}

impl<'a> MakeWriter<'a> for Outputs {
    type Writer = Self;

    fn make_writer(&'a self) -> Self {
        self.clone()
    }

    fn make_writer_for(&'a self, metadata: &tracing::Metadata<'_>) -> Self {
        Self { level: *metadata.level(), ..self.clone() }
    }
}

/// Formats events like zap.
struct ZapFormat(LogFormat);

impl<S, N> FormatEvent<S, N> for ZapFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut fields = Fields::default();
        event.record(&mut fields);
        let metadata = event.metadata();
        let level = match *metadata.level() {
            Level::ERROR => "error",
            Level::WARN => "warn",
            Level::INFO => "info",
            Level::DEBUG | Level::TRACE => "debug",
        };
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let ts = timestamp(now.as_secs(), now.subsec_millis());
        let caller = caller(metadata.file().unwrap_or(metadata.target()), metadata.line());
        let Fields { message, extra } = fields;
        match self.0 {
            LogFormat::Json => {
                let (caller, message) = (json(&caller), json(&message));
                let comma = if extra.is_empty() { "" } else { "," };
                writeln!(
                    writer,
                    r#"{{"level":"{level}","ts":"{ts}","caller":{caller},"msg":{message}{comma}{extra}}}"#
                )
            }
            LogFormat::Console if extra.is_empty() => {
                writeln!(writer, "{ts}\t{level}\t{caller}\t{message}")
            }
            LogFormat::Console => {
                writeln!(writer, "{ts}\t{level}\t{caller}\t{message}\t{{{extra}}}")
            }
        }
    }
}

/// The message of an event, and its other fields encoded as comma-separated JSON members.
#[derive(Default)]
struct Fields {
    message: String,
    extra: String,
}

impl Fields {
    fn push(&mut self, field: &Field, json_value: &str) {
        let comma = if self.extra.is_empty() { "" } else { "," };
        let _ = write!(self.extra, "{comma}{}:{json_value}", json(&field.name().replace('_', "-")));
    }
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" {
            self.message = format!("{value:?}");
        } else {
            self.push(field, &json(&format!("{value:?}")));
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "message" {
            value.clone_into(&mut self.message);
        } else {
            self.push(field, &json(value));
        }
    }

    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        let mut text = value.to_string();
        let mut source = value.source();
        while let Some(cause) = source {
            let _ = write!(text, ": {cause}");
            source = cause.source();
        }
        self.push(field, &json(&text));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.push(field, &value.to_string());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.push(field, &value.to_string());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.push(field, &value.to_string());
    }
}

fn json(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Shortens a source location to `directory/file.rs:line` like zap, skipping `src`.
fn caller(file: &str, line: Option<u32>) -> String {
    let mut parts = file.rsplit('/').filter(|part| *part != "src");
    let name = parts.next().unwrap_or(file);
    let path = parts.next().map_or(name.to_owned(), |dir| format!("{dir}/{name}"));
    line.map_or(path.clone(), |line| format!("{path}:{line}"))
}

/// Formats a time as ISO 8601 UTC with milliseconds.
fn timestamp(unix_s: u64, millis: u32) -> String {
    let seconds = i64::try_from(unix_s).unwrap_or(i64::MAX);
    let time = jiff::Timestamp::from_second(seconds).unwrap_or(jiff::Timestamp::MAX);
    format!("{}.{millis:03}Z", time.strftime("%Y-%m-%dT%H:%M:%S"))
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    #[test]
    fn formats_utc_timestamps() {
        let cases = [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_399, "2000-02-28T23:59:59.000Z"),
            (951_782_400, "2000-02-29T00:00:00.000Z"),
            (1_795_501_756, "2026-11-24T06:29:16.000Z"),
            (4_107_542_400, "2100-03-01T00:00:00.000Z"),
        ];
        for (unix_s, want) in cases {
            assert_eq!(timestamp(unix_s, 0), want);
        }
    }

    #[test]
    fn shortens_caller_path() {
        let cases = [
            ("src/cli/serve.rs", "cli/serve.rs:7"),
            ("raft/src/consensus.rs", "raft/consensus.rs:7"),
            ("src/node.rs", "node.rs:7"),
        ];
        for (file, want) in cases {
            assert_eq!(caller(file, Some(7)), want);
        }
    }

    #[derive(Clone, Default)]
    struct Captured(Arc<Mutex<Vec<u8>>>);

    impl Write for Captured {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn line(format: LogFormat) -> String {
        let captured = Captured::default();
        let writer = captured.clone();
        let layer = tracing_subscriber::fmt::layer()
            .event_format(ZapFormat(format))
            .with_writer(move || writer.clone());
        let subscriber = tracing_subscriber::registry().with(layer);
        tracing::subscriber::with_default(subscriber, || {
            tracing::info!(term = 3, node_id = %"8e9e", ok = true, "became \"leader\"");
        });
        let bytes = captured.0.lock().clone();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn json_format_matches_zap() {
        let line = line(LogFormat::Json);
        let value: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert_eq!(value["msg"], "became \"leader\"");
        assert_eq!(value["term"], 3);
        assert_eq!(value["node-id"], "8e9e");
        assert_eq!(value["ok"], true);
        assert!(line.starts_with(r#"{"level":"info","ts":"20"#), "{line}");
        assert!(line.contains(r#","caller":"tripod/logging.rs:"#), "{line}");
        assert!(line.ends_with("}\n"), "{line}");
    }

    #[test]
    fn console_format_is_tab_separated() {
        let line = line(LogFormat::Console);
        let columns: Vec<&str> = line.trim_end().split('\t').collect();
        assert_eq!(columns[1], "info");
        assert_eq!(columns[3], "became \"leader\"");
        assert_eq!(columns[4], r#"{"term":3,"node-id":"8e9e","ok":true}"#);
    }
}
