//! Runs each fuzz target briefly as part of the regular tests.
//!
//! `scripts/fuzz.sh` runs the same targets with coverage feedback, but takes minutes to compile.
//! This module only mutates valid inputs at random, which needs no extra build. Inputs depend only
//! on the seed and the run number, so `TRIPOD_TEST_SEED` reproduces them. `TRIPOD_FUZZ_SECONDS`
//! sets the time per target.

mod mutate;
mod seeds;

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    time::{Duration, Instant},
};

use mutate::Mutator;
use tripod_test_support::{
    fuzz::{etcd_file, http2, json, peer_frames, snapshot, wal},
    random::{env_number, seed},
};

/// Default time per target, in seconds.
const SECONDS: u64 = 2;
/// Timeout for one input, as in `scripts/fuzz.sh`.
const INPUT_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum number of inputs for a meaningful run.
const RUNS_MIN: u64 = 100;
/// Maximum number of bytes printed from a failing input.
const PRINTED_BYTES_MAX: usize = 4_096;

/// The result of fuzzing one target.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    /// All runs returned.
    Passed { runs: u64 },
    /// A run timed out.
    TimedOut { run: u64 },
    /// A run panicked.
    Panicked { run: u64, input: Vec<u8> },
}

/// Runs `target` on mutated inputs for `duration`.
fn run_target(
    seed: u64,
    duration: Duration,
    mutator: Mutator,
    target: impl Fn(&[u8]) + Send + 'static,
) -> Outcome {
    let counter = Arc::new(AtomicU64::new(0));
    let (sender, receiver) = mpsc::channel();
    let count = Arc::clone(&counter);
    // The thread is not joined, because a run may hang.
    std::thread::spawn(move || {
        let started = Instant::now();
        let mut run = 0;
        while run < RUNS_MIN || started.elapsed() < duration {
            count.store(run, Ordering::Relaxed);
            let input = mutator.input(seed, run);
            let run_started = Instant::now();
            if catch_unwind(AssertUnwindSafe(|| target(&input))).is_err() {
                let _ = sender.send(Outcome::Panicked { run, input });
                return;
            }
            if run_started.elapsed() > INPUT_TIMEOUT {
                let _ = sender.send(Outcome::TimedOut { run });
                return;
            }
            run += 1;
        }
        let _ = sender.send(Outcome::Passed { runs: run });
    });
    let timed_out = |_| Outcome::TimedOut { run: counter.load(Ordering::Relaxed) };
    receiver.recv_timeout(duration + 6 * INPUT_TIMEOUT).unwrap_or_else(timed_out)
}

/// Fuzzes a target and, on failure, panics with the information needed to reproduce it.
fn fuzz(name: &str, mutator: Mutator, target: impl Fn(&[u8]) + Send + 'static) {
    let seed = seed();
    let seconds = env_number("TRIPOD_FUZZ_SECONDS").unwrap_or(SECONDS);
    eprintln!("fuzz: {name}: TRIPOD_TEST_SEED={seed}, {seconds} s");
    match run_target(seed, Duration::from_secs(seconds), mutator, target) {
        Outcome::Passed { runs } => {
            eprintln!("fuzz: {name}: {runs} runs passed");
        }
        Outcome::TimedOut { run } => {
            panic!("{name}: run {run} of TRIPOD_TEST_SEED={seed} takes over {INPUT_TIMEOUT:?}")
        }
        Outcome::Panicked { run, input } => {
            let excerpt = &input[..input.len().min(PRINTED_BYTES_MAX)];
            let hex: String = excerpt.iter().map(|byte| format!("{byte:02x}")).collect();
            let bytes = input.len();
            panic!("{name}: run {run} of TRIPOD_TEST_SEED={seed} panics; {bytes} bytes: {hex}")
        }
    }
}

#[test]
fn survives_mutated_log_segments() -> anyhow::Result<()> {
    fuzz("wal", Mutator::new(seeds::segments()?, &[]), wal::run);
    Ok(())
}

#[test]
fn survives_mutated_peer_frames() {
    fuzz("peer_frames", Mutator::new(tripod_raft::sample_frames(), &[]), peer_frames::run);
}

#[test]
fn mutated_json_round_trips_or_is_rejected() {
    fuzz("json", Mutator::new(seeds::json(), seeds::JSON_TOKENS), |input| {
        if let Some((&choice, text)) = input.split_first() {
            json::run(choice, text);
        }
    });
}

#[test]
fn survives_mutated_http2_input() {
    fuzz("http2", Mutator::new(seeds::http2(), &[]), http2::run);
}

#[test]
fn survives_mutated_snapshots() -> anyhow::Result<()> {
    fuzz("snapshot", Mutator::new(seeds::snapshots()?, &[]), |input| {
        snapshot::run(&seeds::split_chunks(input));
    });
    Ok(())
}

#[test]
fn survives_mutated_etcd_files() {
    fuzz("etcd_file", Mutator::new(seeds::file_changes(), &[]), |input| {
        let changes = input.chunks_exact(3);
        let changes = changes.map(|part| (u16::from_le_bytes([part[0], part[1]]), part[2]));
        etcd_file::run(&changes.collect::<Vec<_>>());
    });
}

/// Tests the fuzzer itself. It must find a bug that needs a valid prefix and a mutated length, and
/// reproduce it from the seed.
#[test]
fn finds_and_reproduces_injected_bug() {
    let valid = || vec![[&b"head"[..], &8_u32.to_le_bytes(), b"contents"].concat()];
    let faulty = |input: &[u8]| {
        let Some(rest) = input.strip_prefix(b"head") else { return };
        let Some((len, rest)) = rest.split_first_chunk::<4>() else { return };
        let len = u32::from_le_bytes(*len) as usize;
        // The bug: trust the length.
        let _ = &rest[..len];
    };
    let duration = Duration::from_secs(20);
    let run_once = || run_target(7, duration, Mutator::new(valid(), &[]), faulty);
    let first = run_once();
    assert!(matches!(first, Outcome::Panicked { .. }), "{first:?}");
    assert_eq!(run_once(), first);
}
