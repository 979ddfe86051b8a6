//! Measures the cost of applying puts: microseconds per put, and memory after a million puts.
//!
//! `cargo run --release -p tripod-storage --example apply_cost -- [puts] [keys] [dir]`
//!
//! Workload: 256-byte values, keys of about 20 bytes in scattered order, 100 puts per entry, and a
//! flush whenever 4 MB are pending. Uses the disk engine if `dir` is given, otherwise the memory
//! engine.
#![expect(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "benchmarks measure and print timings"
)]

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tripod_storage::{
    Command,
    apply::{LastApplied, Options, StateMachine},
    command::{Compact, Put, Range},
    engine::{DiskEngine, Engine, MemoryEngine},
};

#[global_allocator]
static ALLOCATOR: tripod_allocator::Allocator = tripod_allocator::Allocator;

const BATCH: u64 = 100;
const VALUE_BYTES: usize = 256;
const FLUSH_BYTES: u64 = 4 << 20;

fn main() -> anyhow::Result<()> {
    let mut args = std::env::args().skip(1);
    let puts: u64 = args.next().map_or(Ok(1_000_000), |arg| arg.parse())?;
    let keys: u64 = args.next().map_or(Ok(100_000), |arg| arg.parse())?;
    let dir = args.next();
    let open = || -> anyhow::Result<Arc<dyn Engine>> {
        Ok(match &dir {
            Some(dir) => Arc::new(DiskEngine::open(Path::new(dir))?),
            None => Arc::new(MemoryEngine::new()),
        })
    };
    let engine = open()?;
    let options = Options::default();
    let mut machine = StateMachine::open(Arc::clone(&engine), options.clone())?;
    println!("{puts} puts of {VALUE_BYTES} B over {keys} keys, {BATCH} per entry");
    println!("initial memory {} MB", resident_mb());

    let (mut apply_time, mut flush_time) = (Duration::ZERO, Duration::ZERO);
    let started = Instant::now();
    for batch in 0..puts / BATCH {
        let commands: Vec<Command> = (0..BATCH).map(|i| put(batch * BATCH + i, keys)).collect();
        let last_applied = LastApplied { index: batch + 1, payload: Bytes::from_static(b"mark") };
        let start = cpu_time();
        let responses = machine.apply(last_applied, commands)?;
        apply_time += cpu_time() - start;
        drop(responses);
        if machine.pending_bytes() >= FLUSH_BYTES {
            let start = cpu_time();
            flush(&mut machine, &*engine)?;
            flush_time += cpu_time() - start;
        }
    }
    flush(&mut machine, &*engine)?;
    engine.sync()?;
    let micros_per_put = |time: Duration| time.as_secs_f64() * 1e6 / puts as f64;
    println!(
        "CPU: apply {:.2} us/put, flush {:.2} us/put",
        micros_per_put(apply_time),
        micros_per_put(flush_time)
    );
    println!("total {:.1} s", started.elapsed().as_secs_f64());
    println!("memory {} MB, in use {} MB", resident_mb(), machine.size_in_use_bytes() >> 20);

    let all = Range { key: b"\0"[..].into(), range_end: b"\0"[..].into(), ..Range::default() };
    let _ =
        timed("count of all keys", || machine.range(&Range { count_only: true, ..all.clone() }))?;
    let _ = timed("range of all keys", || machine.range(&all))?;
    let middle = machine.revision() / 2;
    let _ = timed("range of all keys at an old revision", || {
        machine.range(&Range { revision: middle, ..all.clone() })
    })?;
    let _ = timed("hash of all history", || machine.hash_kv(0))?;

    let last_applied = LastApplied { index: puts, payload: Bytes::new() };
    machine
        .apply(last_applied, vec![Command::Compact(Compact { revision: machine.revision() })])?;
    let start = cpu_time();
    let mut longest = Duration::ZERO;
    loop {
        let start = cpu_time();
        let more = machine.compact_step(1000)?;
        longest = longest.max(cpu_time() - start);
        if !more {
            break;
        }
    }
    println!("compaction {:.0} ms, longest step {:.2} ms", ms(cpu_time() - start), ms(longest));
    timed("flush of the compaction", || flush(&mut machine, &*engine))?;
    for _ in 0..puts / 10_000 {
        flush(&mut machine, &*engine)?;
    }
    engine.sync()?;
    println!("memory {} MB, in use {} MB", resident_mb(), machine.size_in_use_bytes() >> 20);
    if dir.is_some() {
        drop((machine, engine));
        let engine = timed("open the engine", open)?;
        let machine = timed("open the state", || StateMachine::open(engine, options))?;
        println!("revision {}, memory {} MB", machine.revision(), resident_mb());
    }
    Ok(())
}

fn put(number: u64, keys: u64) -> Command {
    // An odd factor scatters the keys.
    let key = number.wrapping_mul(2_654_435_761) % keys;
    let key = Bytes::from(format!("/registry/pods/{key:08}"));
    Command::Put(Put {
        key,
        value: Bytes::from(vec![number.to_le_bytes()[0]; VALUE_BYTES]),
        ..Put::default()
    })
}

fn flush(machine: &mut StateMachine, engine: &dyn Engine) -> anyhow::Result<()> {
    if let Some(flush) = machine.begin_flush() {
        flush.write(engine)?;
        machine.end_flush(flush);
    }
    Ok(())
}

fn timed<T, E: Into<anyhow::Error>>(
    label: &str,
    run: impl FnOnce() -> Result<T, E>,
) -> anyhow::Result<T> {
    let start = cpu_time();
    let result = run().map_err(Into::into)?;
    println!("{label} {:.1} ms of CPU", ms(cpu_time() - start));
    Ok(result)
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// Returns the CPU time of this thread, which other load on the host does not affect.
fn cpu_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let nanos = stat.split(' ').next().and_then(|nanos| nanos.parse().ok()).unwrap_or(0);
    Duration::from_nanos(nanos)
}

fn resident_mb() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages: u64 = statm.split(' ').nth(1).and_then(|pages| pages.parse().ok()).unwrap_or(0);
    (pages * 4096) >> 20
}
