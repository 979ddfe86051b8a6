//! The command line. Each seed runs in a new process, so that nothing carries over between seeds.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Write as _,
    process::{Command, ExitCode},
    sync::{
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc::{self, RecvTimeoutError},
    },
    time::Duration,
};

use parking_lot::Mutex;

use crate::{director, faults, os};

const USAGE: &str = "usage: scripts/simulate.sh FIRST COUNT [OPTION]...
  --log        print the members' logs and every step
  --stop       stop at the first violation
  --stats      print the totals of operations and faults
  --jobs=N     run N seeds at once; by default, one per core
  --named      give several centers two sites and a named durability, as the regression seeds need
  --variant=N  keep each scenario, but change the delays and the order of threads";
/// Selects bugs in `planted.patch`. It has no effect on an unpatched tree.
const PLANTED_BUG: &str = "PLANTED_BUG";
/// A batch of this many seeds fails unless every kind of fault has taken effect.
const COVERAGE_SEEDS_MIN: u64 = 100;

/// The sums over the seeds that have run.
#[derive(Default)]
struct Totals {
    seeds: u64,
    violations: u64,
    figures: BTreeMap<String, u64>,
    /// The output of seeds that have finished before an earlier one.
    waiting: BTreeMap<u64, String>,
}

pub(crate) fn main(arguments: &[String]) -> ExitCode {
    let (flags, numbers): (Vec<&str>, Vec<&str>) =
        arguments.iter().map(String::as_str).partition(|argument| argument.starts_with("--"));
    let mut flags = BTreeSet::from_iter(flags);
    let numbers: Option<Vec<u64>> =
        numbers.iter().map(|number| number.replace('_', "").parse().ok()).collect();
    let [jobs, variant] = ["--jobs=", "--variant="].map(|name| {
        let flag = flags.iter().copied().find(|flag| flag.starts_with(name))?;
        flag[name.len()..].parse::<u16>().ok().filter(|_| flags.remove(flag))
    });
    let variant = variant.unwrap_or(0);
    let [is_child, logs, stops, has_stats, is_named] =
        ["--run", "--log", "--stop", "--stats", "--named"].map(|flag| flags.remove(flag));
    match numbers.as_deref() {
        Some(&[seed]) if is_child && flags.is_empty() => {
            director::run(seed, variant, is_named, logs)
        }
        Some(&[first, count @ (1..)]) if flags.is_empty() && first.checked_add(count).is_some() => {
            let cores = std::thread::available_parallelism().map_or(1, usize::from);
            let jobs = jobs.map_or(cores, usize::from).max(1);
            let totals =
                run_all(first, count, jobs, stops, |seed| run_one(seed, variant, is_named, logs));
            let are_in =
                |seeds: std::ops::Range<u64>| seeds.start <= first && first + count <= seeds.end;
            let effects = match are_in(director::LINK_SEEDS) {
                true => [
                    &director::POOR_LINKS.map(faults::Kind::effect)[..],
                    &crate::equal_links::EFFECTS,
                ]
                .concat(),
                false if are_in(director::STATUS_SEEDS) => crate::latent::EFFECTS
                    .into_iter()
                    .chain([crate::latent::DELETED, "status checks under faults"])
                    .collect(),
                false if are_in(director::REPAIR_SEEDS) => crate::self_repair::EFFECTS.into(),
                false if are_in(director::FOUNDING_SEEDS) => vec![crate::self_repair::EFFECTS[6]],
                false if are_in(director::PROMOTION_SEEDS) => crate::interrupted::EFFECTS.into(),
                false if are_in(director::FAILOVER_SEEDS) => {
                    [&crate::failover::EFFECTS[..], &crate::tiebreaker::EFFECTS].concat()
                }
                false => {
                    faults::effects(are_in(director::STORMS), are_in(director::PLANNED)).collect()
                }
            };
            report(&totals, has_stats, effects)
        }
        _ => {
            eprintln!("{USAGE}");
            ExitCode::from(2)
        }
    }
}

fn run_all(
    first: u64,
    count: u64,
    jobs: usize,
    stops: bool,
    run: impl Fn(u64) -> (bool, String) + Sync,
) -> Totals {
    let (next, is_stopped) = (AtomicU64::new(0), AtomicBool::new(false));
    let totals = Mutex::new(Totals::default());
    let work = || {
        os::isolate_address_space();
        while !is_stopped.load(Ordering::Relaxed)
            && let offset = next.fetch_add(1, Ordering::Relaxed)
            && offset < count
        {
            let (has_passed, output) = run(first + offset);
            is_stopped.fetch_or(stops && !has_passed, Ordering::Relaxed);
            let totals = &mut *totals.lock();
            totals.violations += u64::from(!has_passed);
            totals.waiting.insert(offset, output);
            while let Some(output) = totals.waiting.remove(&totals.seeds) {
                totals.seeds += 1;
                for line in output.lines() {
                    match line.strip_prefix("figure ").and_then(|rest| rest.split_once(' ')) {
                        Some((value, name)) => {
                            let total = totals.figures.entry(name.to_owned()).or_default();
                            *total += value.parse().unwrap_or(0);
                        }
                        None => print(line),
                    }
                }
            }
        }
    };
    std::thread::scope(|scope| (0..jobs).for_each(|_| drop(scope.spawn(work))));
    totals.into_inner()
}

/// Prints a line. Ends the batch if the output is closed, as by `head`.
fn print(line: impl std::fmt::Display) {
    if writeln!(std::io::stdout(), "{line}").is_err() {
        std::process::exit(2);
    }
}

/// Returns whether the seed has passed, and its output.
fn run_one(seed: u64, variant: u16, is_named: bool, logs: bool) -> (bool, String) {
    let variant = (variant != 0).then(|| format!("--variant={variant}"));
    let options: Vec<_> = variant.into_iter().chain(is_named.then(|| "--named".into())).collect();
    // This path still works if the executable is rebuilt during a batch.
    let mut command = Command::new("/proc/self/exe");
    command.env_clear().args(["--run", &seed.to_string()]).args(logs.then_some("--log"));
    command.args(&options).envs(std::env::vars_os().filter(|(name, _)| name == PLANTED_BUG));
    let (running, ended) = mpsc::channel::<()>();
    std::thread::spawn(move || {
        while ended.recv_timeout(Duration::from_secs(120)) == Err(RecvTimeoutError::Timeout) {
            eprintln!("waiting for seed {seed}; the output of later seeds follows it");
        }
    });
    let output = command.output().expect("the simulator can start itself");
    drop(running);
    let mut text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if !matches!(output.status.code(), Some(0 | 1)) {
        text += &format!("seed {seed} violation: crash: {}\n", output.status);
    }
    if !output.status.success() {
        let options = [&["--log".to_owned()], &options[..]].concat().join(" ");
        text += &format!("  replay: scripts/simulate.sh {seed} 1 {options}\n");
    }
    (output.status.success(), text)
}

fn report(totals: &Totals, has_stats: bool, effects: Vec<&str>) -> ExitCode {
    for (name, total) in totals.figures.iter().filter(|_| has_stats) {
        print(format_args!("{total:>12} {name}"));
    }
    let is_missing = |effect: &&str| totals.figures.get(*effect).is_none_or(|total| *total == 0);
    let missing: Vec<&str> = effects.into_iter().filter(is_missing).collect();
    let is_covered = missing.is_empty() || totals.seeds < COVERAGE_SEEDS_MIN;
    if !is_covered {
        print(format_args!("these faults never took effect: {}", missing.join(", ")));
    }
    print(format_args!("{} seeds, {} violations", totals.seeds, totals.violations));
    if totals.violations == 0 && is_covered { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_fails_on_a_violation_or_a_fault_without_effect() {
        for (violations, effect, passes) in
            [(0, "kill", true), (1, "kill", false), (0, "pause", false)]
        {
            let figures = [("kill".to_owned(), 1)].into();
            let totals =
                Totals { seeds: COVERAGE_SEEDS_MIN, violations, figures, ..Totals::default() };
            assert_eq!(report(&totals, false, vec![effect]) == ExitCode::SUCCESS, passes);
        }
    }
}
