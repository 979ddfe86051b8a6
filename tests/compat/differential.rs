//! Sends the same requests to etcd and to the server under test: seeded random ones over JSON and
//! gRPC, and handwritten cases over raw HTTP. All responses must match, including revisions and
//! error messages. See `differential/README.md`.
//!
//! Both servers start empty, so revisions are directly comparable. A failing random trace is shrunk
//! and printed as requests that can be replayed by hand.

mod cases;
mod gateway;
mod generate;
mod mutants;
mod normalize;
mod runner;
mod shrink;
mod step;

use std::{process::Command, time::Instant};

use anyhow::{Result, ensure};
use serde_json::Value;
use tripod_test_support::{
    binary::{repository, tool},
    cluster::Options,
    random::{Random, env_number, seed},
};

use self::{
    gateway::Pair,
    generate::Generator,
    normalize::{difference, normalize_response},
    runner::{Revisions, Runner},
    step::Step,
};

/// Default for `TRIPOD_DIFFERENTIAL_SEEDS`.
const SEEDS: u64 = 4;
/// Default for `TRIPOD_DIFFERENTIAL_STEPS`, the number of steps per seed.
const STEPS: u64 = 1500;
/// Prefixes of the cases whose responses later etcd releases changed intentionally.
const CHANGED_SINCE: [&str; 2] = ["gw1/", "v35/"];

#[test]
fn v3_cases_match_etcd() -> Result<()> {
    run_cases(cases::V3)
}

#[test]
fn v2_cases_match_etcd() -> Result<()> {
    run_cases(cases::V2)
}

/// Runs the cases of a file, or those whose names start with `TRIPOD_DIFFERENTIAL_CASES`.
fn run_cases(file: &'static str) -> Result<()> {
    let selected = std::env::var("TRIPOD_DIFFERENTIAL_CASES").ok();
    let mut cases = cases::parse(file)?;
    cases.retain(|case| match &selected {
        Some(prefix) => case.name.starts_with(prefix.as_str()),
        None => !CHANGED_SINCE.into_iter().any(|prefix| case.name.starts_with(prefix)),
    });
    ensure!(!cases.is_empty(), "no case of this file starts with {selected:?}");
    let (mut pair, mut failed) = (Pair::start(Options::candidate(1)?)?, Vec::new());
    for case in &cases {
        if let Some(difference) = pair.run(case, None)? {
            eprintln!("{difference}");
            failed.push(case.name);
        }
    }
    ensure!(failed.is_empty(), "the servers differ in these cases, as printed above: {failed:?}");
    Ok(())
}

#[test]
fn etcdctl_sessions_match_etcd() -> Result<()> {
    let mut pair = Pair::start(Options::candidate(1)?)?;
    pair.reset()?;
    let mut script = Command::new(repository().join("tests/compat/differential/etcdctl-smoke.sh"));
    let status = script.args(pair.urls()).env("ETCDCTL", tool("etcdctl")?).status()?;
    ensure!(status.success(), "the sessions differ, as printed above");
    Ok(())
}

#[test]
fn random_requests_match_etcd() -> Result<()> {
    let seeds = env_number("TRIPOD_DIFFERENTIAL_SEEDS").unwrap_or(SEEDS);
    let steps = env_number("TRIPOD_DIFFERENTIAL_STEPS").unwrap_or(STEPS);
    let base = seed();
    eprintln!("differential: TRIPOD_TEST_SEED={base}, {seeds} seeds of {steps} steps");
    let start = Instant::now();
    let mut executed = 0;
    for seed in (base..).take(usize::try_from(seeds)?) {
        let trace = Generator::new(seed).steps(usize::try_from(steps)?);
        if let Some(failure) = run(&trace)? {
            let shortest = shrink::shortest(trace, failure, run)?;
            panic!("seed {seed}: the servers differ\n{shortest}");
        }
        executed += steps;
    }
    eprintln!("differential: {executed} matching responses in {:?}", start.elapsed());
    Ok(())
}

/// The first divergence between the two servers.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    /// Index of the step.
    pub(crate) index: usize,
    /// Description of the difference, with both values.
    pub(crate) difference: String,
    /// The requests sent, up to and including the failing one.
    pub(crate) sent: Vec<String>,
}

/// Runs a trace on two fresh servers until a response differs.
fn run(trace: &[Step]) -> Result<Option<Failure>> {
    // The reference's data is discarded, so it can skip fsync.
    let reference = Options::reference()?.flag("--unsafe-no-fsync");
    let mut reference = Runner::start(reference)?;
    let mut candidate = Runner::start(Options::candidate(1)?)?;
    let mut revisions = Revisions::default();
    let mut sent = Vec::new();
    for (index, step) in trace.iter().enumerate() {
        let step = step.resolve(revisions);
        let (want, got) = std::thread::scope(|scope| {
            let candidate_thread = scope.spawn(|| candidate.execute(&step, revisions));
            let want = reference.execute(&step, revisions);
            (want, candidate_thread.join().expect("candidate thread panicked"))
        });
        // An error from the reference aborts the test. An error from the candidate counts as a
        // difference.
        let want = want?;
        let got = got.unwrap_or_else(|error| Value::String(format!("no response: {error:#}")));
        sent.push(step.to_string());
        revisions.update(&step, &want);
        if let Some(difference) =
            difference(&normalize_response(&step, want), &normalize_response(&step, got))
        {
            return Ok(Some(Failure { index, difference, sent }));
        }
    }
    Ok(None)
}

/// A named corruption of a response that the comparison must detect.
type Mutation = (&'static str, fn(&mut Value));

#[test]
fn detects_corrupted_responses() -> Result<()> {
    let mutations: [Mutation; 14] = [
        ("a revision too low", |response| add_to_field(response, "revision", -1)),
        ("a create revision too high", |response| add_to_field(response, "create_revision", 1)),
        ("a mod revision too low", |response| add_to_field(response, "mod_revision", -1)),
        ("a version too high", |response| add_to_field(response, "version", 1)),
        ("a count too low", |response| add_to_field(response, "count", -1)),
        ("one more deleted", |response| add_to_field(response, "deleted", 1)),
        ("missing `more` flag", |response| remove_field(response, "more")),
        ("no previous pair", |response| remove_field(response, "prev_kv")),
        ("no lease on a pair", |response| remove_field(response, "lease")),
        ("a delete event as a put", |response| remove_field(response, "type")),
        ("a compare that fails", |response| remove_field(response, "succeeded")),
        ("another error code", |response| add_to_field(response, "code", 1)),
        ("pairs in reverse", |response| mutate_list(response, "kvs", |list| list.reverse())),
        ("the last event lost", |response| {
            mutate_list(response, "events", |list| drop(list.pop()))
        }),
    ];
    let mut server = Runner::start(Options::reference()?.flag("--unsafe-no-fsync"))?;
    let mut revisions = Revisions::default();
    let mut detected = [0; 14];
    let mut random = Random::new(1);
    for step in Generator::new(random.bits()).steps(600) {
        let step = step.resolve(revisions);
        let response = server.execute(&step, revisions)?;
        revisions.update(&step, &response);
        let want = normalize_response(&step, response.clone());
        ensure!(
            difference(&want, &normalize_response(&step, response.clone())).is_none(),
            "response differs from itself"
        );
        for (count, (_, mutate)) in detected.iter_mut().zip(mutations) {
            let mut changed = response.clone();
            mutate(&mut changed);
            *count += usize::from(difference(&want, &normalize_response(&step, changed)).is_some());
        }
    }
    for (count, (name, _)) in detected.iter().zip(mutations) {
        ensure!(*count > 0, "{name}: not detected in 600 steps");
    }
    Ok(())
}

/// Calls `change` on every value named `name` inside `value`.
fn visit_fields(value: &mut Value, name: &str, change: &mut impl FnMut(&mut Value)) {
    match value {
        Value::Object(fields) => {
            for (key, inner) in fields.iter_mut() {
                if key == name {
                    change(inner);
                }
                visit_fields(inner, name, change);
            }
        }
        Value::Array(items) => items.iter_mut().for_each(|item| visit_fields(item, name, change)),
        _ => {}
    }
}

fn add_to_field(value: &mut Value, name: &str, delta: i64) {
    visit_fields(value, name, &mut |inner| {
        if let Some(number) = step::integer(inner) {
            *inner = Value::String((number + delta).to_string());
        }
    });
}

fn mutate_list(value: &mut Value, name: &str, change: fn(&mut Vec<Value>)) {
    visit_fields(value, name, &mut |inner| {
        if let Value::Array(items) = inner {
            change(items);
        }
    });
}

fn remove_field(value: &mut Value, name: &str) {
    match value {
        Value::Object(fields) => {
            fields.remove(name);
            fields.values_mut().for_each(|inner| remove_field(inner, name));
        }
        Value::Array(items) => items.iter_mut().for_each(|item| remove_field(item, name)),
        _ => {}
    }
}
