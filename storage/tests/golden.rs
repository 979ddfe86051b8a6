//! Golden scripts: command sequences with the state machine's expected output.
//!
//! Each file under `testdata/` is one script, run on the memory engine. To regenerate the output,
//! run the following and review the diff:
//! `UPDATE_GOLDENFILES=1 cargo test -p tripod-storage --test golden`
//!
//! Commands: `put KEY VALUE [lease=N] [prev_kv] [ignore_value] [ignore_lease]`, `del KEY [END]
//! [prev_kv]`, `get KEY [END] [rev=N] [limit=N] [order=N] [target=N] [keys_only] [count_only]`,
//! `txn if="TARGET KEY OP OPERAND; ..." then="put K V; del K; get K" else="..."`, `compact REV`,
//! `grant ID TTL`, `revoke ID`, `checkpoint ID SECONDS`, `leases`, `raise nospace|corrupt`,
//! `clear nospace|corrupt`, `events FROM`, `reopen` (flush, then start from the engine).

use std::{error::Error, fmt::Write as _, sync::Arc};

use bytes::Bytes;
use goldenscript::{ArgumentConsumer as Args, Command as Line, Context, Runner};
use tripod_storage::{
    Command, KeyValue,
    apply::{LastApplied, Options, StateMachine},
    command::{
        AlarmAction, AlarmKind, Compact, Compare, CompareTarget, DeleteRange, EventKind, Put,
        Range, RangeResponse, Response, Txn, TxnOp, TxnOpResponse,
    },
    engine::{Engine, MemoryEngine},
    mvcc::validate,
};

/// Maximum number of operations per transaction in scripts.
const TXN_OPS_MAX: usize = 16;

type ScriptResult<T> = Result<T, Box<dyn Error>>;

struct ScriptRunner {
    engine: Arc<dyn Engine>,
    state: StateMachine,
    index: u64,
}

impl ScriptRunner {
    fn new() -> Self {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
        let state = open(&engine);
        Self { engine, state, index: 0 }
    }

    fn apply(&mut self, command: Command) -> ScriptResult<String> {
        self.index += 1;
        let last_applied =
            LastApplied { index: self.index, payload: Bytes::from(self.index.to_string()) };
        let applied = self.state.apply(last_applied, vec![command])?.remove(0);
        let output = match applied.outcome {
            Ok(response) => format_response(&response),
            Err(rejected) => format!("rejected: {rejected}\n"),
        };
        Ok(format!("{output}revision={}\n", applied.revision))
    }

    fn reopen(&mut self) -> ScriptResult<()> {
        while let Some(flush) = self.state.begin_flush() {
            flush.write(&*self.engine)?;
            self.state.end_flush(flush);
        }
        self.state = open(&self.engine);
        Ok(())
    }

    fn leases(&self) -> String {
        let mut text = String::new();
        for lease in self.state.leases() {
            let keys = self.state.lease_keys(lease.id);
            let keys: Vec<_> = keys.iter().map(|key| String::from_utf8_lossy(key)).collect();
            let _ = writeln!(
                text,
                "lease {} ttl={} remaining={} keys={}",
                lease.id,
                lease.ttl_s,
                lease.remaining_s,
                keys.join(",")
            );
        }
        text
    }

    fn events(&self, from: i64) -> String {
        let Some(events) = self.state.recent_events(from, usize::MAX) else {
            return "no longer kept\n".to_owned();
        };
        let mut text = String::new();
        for event in events {
            let kind = if event.kind == EventKind::Put { "put" } else { "delete" };
            let _ = writeln!(text, "{kind} {}", format_kv(&event.kv));
        }
        text
    }
}

fn open(engine: &Arc<dyn Engine>) -> StateMachine {
    let state = StateMachine::open(engine.clone(), Options::default())
        .expect("failed to open state machine");
    std::mem::forget(state.listen());
    state
}

impl Runner for ScriptRunner {
    type Command = Line;

    fn run(&mut self, line: &Line, _context: &Context) -> ScriptResult<String> {
        let mut args = line.consume_args();
        let output = match line.name.as_str() {
            "put" => self.put(&mut args)?,
            "get" => self.get(&mut args)?,
            "txn" => self.txn(&mut args)?,
            "del" => {
                let mut words = positional_args(&mut args);
                let prev_kv = words.iter().any(|word| word == "prev_kv");
                words.retain(|word| word != "prev_kv");
                self.apply(Command::DeleteRange(delete(&words, prev_kv)))?
            }
            "compact" => {
                let revision = next_int(&mut args)?;
                self.apply(Command::Compact(Compact { revision }))?
            }
            "grant" => {
                let (id, ttl_s) = (next_int(&mut args)?, next_int(&mut args)?);
                self.apply(Command::LeaseGrant { id, ttl_s })?
            }
            "revoke" => {
                let id = next_int(&mut args)?;
                self.apply(Command::LeaseRevoke { id })?
            }
            "checkpoint" => {
                let remaining_s = vec![(next_int(&mut args)?, next_int(&mut args)?)];
                self.apply(Command::LeaseCheckpoint { remaining_s, term: 1 })?
            }
            "raise" => self.alarm(AlarmAction::Activate, &mut args)?,
            "clear" => self.alarm(AlarmAction::Deactivate, &mut args)?,
            "leases" => self.leases(),
            "events" => {
                let from = next_int(&mut args)?;
                self.events(from)
            }
            "reopen" => {
                self.reopen()?;
                format!("revision={}\n", self.state.revision())
            }
            other => return Err(format!("unknown command {other}").into()),
        };
        args.reject_next()?;
        Ok(output)
    }
}

impl ScriptRunner {
    fn put(&mut self, args: &mut Args<'_>) -> ScriptResult<String> {
        let lease = named_int(args, "lease")?;
        let mut words = positional_args(args).into_iter();
        let mut put = Put {
            key: Bytes::from(words.next().unwrap_or_default()),
            value: Bytes::from(words.next().unwrap_or_default()),
            lease,
            ..Put::default()
        };
        for flag in words {
            match flag.as_str() {
                "prev_kv" => put.prev_kv = true,
                "ignore_value" => put.ignore_value = true,
                "ignore_lease" => put.ignore_lease = true,
                other => return Err(format!("unknown flag {other}").into()),
            }
        }
        match validate::put(&put) {
            Ok(()) => self.apply(Command::Put(put)),
            Err(error) => Ok(format!("invalid: {error}\n")),
        }
    }

    fn get(&mut self, args: &mut Args<'_>) -> ScriptResult<String> {
        let mut range = Range {
            revision: named_int(args, "rev")?,
            limit: named_int(args, "limit")?,
            sort_order: i32::try_from(named_int(args, "order")?)?,
            sort_target: i32::try_from(named_int(args, "target")?)?,
            ..Range::default()
        };
        let mut words = positional_args(args);
        range.keys_only = words.iter().any(|word| word == "keys_only");
        range.count_only = words.iter().any(|word| word == "count_only");
        words.retain(|word| word != "keys_only" && word != "count_only");
        (range.key, range.range_end) = key_and_end(&words);
        Ok(match self.state.range(&range)? {
            Ok(response) => format_range(&response),
            Err(rejected) => format!("rejected: {rejected}\n"),
        })
    }

    fn txn(&mut self, args: &mut Args<'_>) -> ScriptResult<String> {
        let mut text = |name: &str| args.take_key(name).unwrap_or_default();
        let txn = Txn {
            compare: split_statements(text("if")).map(parse_compare).collect::<Result<_, _>>()?,
            success: split_statements(text("then")).map(parse_op).collect::<Result<_, _>>()?,
            failure: split_statements(text("else")).map(parse_op).collect::<Result<_, _>>()?,
        };
        match validate::txn(&txn, TXN_OPS_MAX) {
            Ok(()) => self.apply(Command::Txn(txn)),
            Err(error) => Ok(format!("invalid: {error}\n")),
        }
    }

    fn alarm(&mut self, action: AlarmAction, args: &mut Args<'_>) -> ScriptResult<String> {
        let alarm = match args.next_pos() {
            Some("nospace") => AlarmKind::NoSpace,
            Some("corrupt") => AlarmKind::Corrupt,
            other => return Err(format!("unknown alarm {other:?}").into()),
        };
        self.apply(Command::Alarm { action, member_id: 1, alarm })
    }
}

fn positional_args(args: &mut Args<'_>) -> Vec<String> {
    std::iter::from_fn(|| args.next_pos()).map(str::to_owned).collect()
}

fn next_int(args: &mut Args<'_>) -> ScriptResult<i64> {
    Ok(args.next_pos().ok_or("a number is missing")?.parse()?)
}

/// Parses the argument `name=N`, which defaults to 0.
fn named_int(args: &mut Args<'_>, name: &str) -> ScriptResult<i64> {
    Ok(args.take_key(name).map_or(Ok(0), str::parse)?)
}

/// `\0` is written `%` in scripts.
fn key_and_end(words: &[String]) -> (Bytes, Bytes) {
    let part = |i: usize| words.get(i).map(|word| word.replace('%', "\0")).unwrap_or_default();
    (Bytes::from(part(0)), Bytes::from(part(1)))
}

fn delete(words: &[String], prev_kv: bool) -> DeleteRange {
    let (key, range_end) = key_and_end(words);
    DeleteRange { key, range_end, prev_kv }
}

fn split_statements(text: &str) -> impl Iterator<Item = Vec<String>> {
    text.split(';')
        .map(|part| part.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
        .filter(|part| !part.is_empty())
        .collect::<Vec<_>>()
        .into_iter()
}

fn parse_compare(words: Vec<String>) -> ScriptResult<Compare> {
    let [target, key, operator, operand] = words.as_slice() else {
        return Err("expected TARGET KEY OPERATOR OPERAND".into());
    };
    let result = match operator.as_str() {
        "=" => 0,
        ">" => 1,
        "<" => 2,
        "!=" => 3,
        other => return Err(format!("unknown operator {other}").into()),
    };
    let target = match target.as_str() {
        "version" => CompareTarget::Version(operand.parse()?),
        "create" => CompareTarget::Create(operand.parse()?),
        "mod" => CompareTarget::Mod(operand.parse()?),
        "lease" => CompareTarget::Lease(operand.parse()?),
        "value" => CompareTarget::Value(Bytes::from(operand.clone())),
        other => return Err(format!("unknown target {other}").into()),
    };
    Ok(Compare { result, target, key: Bytes::from(key.clone()), range_end: Bytes::new() })
}

fn parse_op(mut words: Vec<String>) -> ScriptResult<TxnOp> {
    let name = words.remove(0);
    let (key, range_end) = key_and_end(&words);
    Ok(match name.as_str() {
        "put" => TxnOp::Put(Put { key, value: range_end, ..Put::default() }),
        "del" => TxnOp::DeleteRange(delete(&words, false)),
        "get" => TxnOp::Range(Range { key, range_end, ..Range::default() }),
        "none" => TxnOp::Empty,
        other => return Err(format!("unknown operation {other}").into()),
    })
}

fn format_kv(kv: &KeyValue) -> String {
    format!(
        "{}={} create={} mod={} version={} lease={}",
        String::from_utf8_lossy(&kv.key),
        String::from_utf8_lossy(&kv.value),
        kv.create_revision,
        kv.mod_revision,
        kv.version,
        kv.lease
    )
}

fn format_range(response: &RangeResponse) -> String {
    let mut text = String::new();
    for kv in &response.kvs {
        let _ = writeln!(text, "{}", format_kv(kv));
    }
    let _ =
        writeln!(text, "count={} more={} at={}", response.count, response.more, response.revision);
    text
}

fn format_op(response: &TxnOpResponse) -> String {
    match response {
        TxnOpResponse::Range(range) => format!("get: {}", format_range(range)),
        TxnOpResponse::Put(put) => format!("put: at={}\n", put.revision),
        TxnOpResponse::DeleteRange(delete) => {
            format!("del: deleted={} at={}\n", delete.deleted, delete.revision)
        }
        TxnOpResponse::Txn(txn) => format!("txn: succeeded={}\n", txn.succeeded),
    }
}

fn format_response(response: &Response) -> String {
    match response {
        Response::Put(put) => put
            .prev_kv
            .as_ref()
            .map_or_else(String::new, |prev| format!("prev {}\n", format_kv(prev))),
        Response::DeleteRange(delete) => {
            let mut text = format!("deleted={}\n", delete.deleted);
            for prev in &delete.prev_kvs {
                let _ = writeln!(text, "prev {}", format_kv(prev));
            }
            text
        }
        Response::Txn(txn) => {
            let mut text = format!("succeeded={}\n", txn.succeeded);
            for op_response in &txn.responses {
                text.push_str(&format_op(op_response));
            }
            text
        }
        Response::LeaseGrant { id, ttl_s } => format!("lease {id} ttl={ttl_s}\n"),
        Response::Alarm(alarms) => format!("{alarms:?}\n"),
        other => format!("{other:?}\n"),
    }
}

fn run(dir: &str) {
    let dir = format!("{}/testdata/{dir}", env!("CARGO_MANIFEST_DIR"));
    let mut scripts: Vec<_> = std::fs::read_dir(&dir)
        .expect("failed to read script directory")
        .map(|entry| entry.expect("failed to read directory entry").path())
        .collect();
    scripts.sort();
    assert!(!scripts.is_empty(), "no scripts in {dir}");
    for script in scripts {
        if let Err(error) = goldenscript::run(&mut ScriptRunner::new(), &script) {
            panic!("{}: {error}", script.display());
        }
    }
}

#[test]
fn mvcc_scripts() {
    run("mvcc");
}

#[test]
fn txn_scripts() {
    run("txn");
}

#[test]
fn lease_and_alarm_scripts() {
    run("lease");
}
