//! What the simulator knows about a run, and how a run ends.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt::{self, Write as _},
    io::Write as _,
    sync::{Mutex, OnceLock},
};

use tracing::{Event, Level, Metadata, field::Field, span};
use tripod::deployment::Doubt;

use crate::{
    member::Member,
    os::{self, SECOND, Time},
    safety::Record,
    scenario::Scenario,
};

/// The lines of the timeline and of the members' warnings that a failure shows.
const REPORTED_LINES: (usize, usize) = (25, 8);

/// What a member logs only if acknowledged data has been lost.
const SYMPTOMS: [&str; 3] = ["has lost log entries", "found hash mismatch", "has diverged"];

static SCENARIO: OnceLock<Scenario> = OnceLock::new();
static WORLD: Mutex<Option<World>> = Mutex::new(None);

#[derive(Default)]
pub(crate) struct World {
    pub(crate) members: Vec<Member>,
    pub(crate) record: Record,
    /// Set when the clients must not start another operation.
    pub(crate) is_quiet: bool,
    /// Set when the clients must not start another change of permissions.
    pub(crate) keeps_permissions: bool,
    /// Whether members have lost data that they had synced.
    pub(crate) has_damage: bool,
    /// Whether they must get over that without a command.
    pub(crate) repairs_itself: bool,
    /// Whether they came back without knowing it, which Raft does not allow for.
    pub(crate) has_amnesia: bool,
    /// Whether the cluster may need an operator even after all faults have ended.
    pub(crate) needs_operator: bool,
    /// Whether an older disk has come back empty, or a member has set its data aside.
    pub(crate) has_discarded_data: bool,
    /// While these two counts differ, a fault of a link, a process or a disk is in progress.
    pub(crate) faults_started: u64,
    pub(crate) faults_ended: u64,
    /// Whether the primary site goes on alone, as its leaders have logged.
    pub(crate) is_alone: bool,
    /// Whether the operator has ever told it to.
    pub(crate) was_told_to_go_alone: bool,
    /// Why the last `promote` asked for the operator's word.
    pub(crate) doubt: Option<Doubt>,
    /// The error of the operator's last command.
    pub(crate) last_error: Option<String>,
    seed: u64,
    logs: bool,
    pub(crate) figures: BTreeMap<&'static str, u64>,
    timeline: VecDeque<(Time, String)>,
    warnings: VecDeque<(Time, String)>,
}

impl World {
    pub(crate) fn count(&mut self, figure: &'static str, amount: u64) {
        *self.figures.entry(figure).or_default() += amount;
    }
}

pub(crate) fn create(seed: u64, logs: bool, scenario: Scenario) {
    let members = (0..scenario.members)
        .map(|id| Member::new(&scenario.hosts[id], scenario.rendered(id)))
        .collect();
    *WORLD.lock().expect("not poisoned") = Some(World { seed, logs, members, ..World::default() });
    assert!(SCENARIO.set(scenario).is_ok(), "a process runs one seed");
    tracing::subscriber::set_global_default(Log).expect("a process runs one seed");
}

pub(crate) fn scenario() -> &'static Scenario {
    SCENARIO.get().expect("the world exists")
}

/// Runs `action` on the world. It must make no system call.
pub(crate) fn with<T>(action: impl FnOnce(&mut World) -> T) -> T {
    let mut world = WORLD.try_lock().expect("the world is not reentrant");
    action(world.as_mut().expect("the world exists"))
}

pub(crate) fn count(figure: &'static str) {
    with(|world| world.count(figure, 1));
}

/// Adds a line to the timeline.
pub(crate) fn note(text: impl fmt::Display) {
    append(text.to_string(), |world| Some((&mut world.timeline, REPORTED_LINES.0)));
}

type Lines<'a> = Option<(&'a mut VecDeque<(Time, String)>, usize)>;

fn append(text: String, kept: impl FnOnce(&mut World) -> Lines<'_>) {
    let now = os::now();
    let line = format_line(now, &text);
    if with(|world| world.logs) {
        let _ = std::io::stderr().write_all(line.as_bytes());
    }
    with(|world| {
        if let Some((lines, count_max)) = kept(world) {
            lines.push_back((now, text));
            lines.drain(..lines.len().saturating_sub(count_max));
        }
    });
}

fn format_line(time: Time, text: &str) -> String {
    format!("  {:8.3} {text}\n", time as f64 / SECOND as f64)
}

/// Ends the run with a violation of the named check.
pub(crate) fn violation(check: &str, detail: impl fmt::Display) -> ! {
    let (detail, now) = (detail.to_string(), os::now());
    let report = with(|world| {
        let mut report = format!("seed {} violation: {check}: {detail}\n", world.seed);
        let _ = writeln!(report, "  {}", scenario().describe());
        let mut lines: Vec<_> = world.timeline.iter().chain(&world.warnings).collect();
        lines.sort_by_key(|(time, _)| *time);
        report.extend(lines.iter().map(|(time, text)| format_line(*time, text)));
        report + &format_line(now, "violation")
    });
    exit(&report, 1)
}

/// Ends the run without a violation.
pub(crate) fn pass() -> ! {
    crate::health::check_busy_loops();
    os::with(os::Kernel::record_drift);
    exit("", 0)
}

fn exit(report: &str, code: i32) -> ! {
    let (trace, now, mut figures) = os::with(|it| (it.trace, it.now, it.effects.clone()));
    let mut text = with(|world| {
        figures.append(&mut world.figures);
        format!("seed {} trace {trace:016x}\n{report}", world.seed)
    });
    figures.insert("simulated seconds", now / SECOND);
    text.extend(figures.iter().map(|(name, value)| format!("figure {value} {name}\n")));
    let _ = std::io::stderr().write_all(text.as_bytes());
    std::process::exit(code)
}

/// Reports a panic of any simulated process as a violation.
pub(crate) fn catch_panics() {
    std::panic::set_hook(Box::new(|panic| {
        if os::is_busy() || WORLD.try_lock().is_err() {
            eprintln!("the simulator has failed: {panic}");
            std::process::exit(3);
        }
        violation(
            "panic",
            format_args!("{}: {}", host_name(), panic.to_string().replace('\n', " ")),
        );
    }));
}

fn host_name() -> &'static str {
    &scenario().hosts[os::with(|kernel| kernel.machine_id())].name
}

/// The figure that counts link tests.
pub(crate) const LINK_TESTS: &str = "link tests";

/// Collects Tripod's log. It does the same work with and without `--log`, so that a replay is exact.
struct Log;

impl tracing::Subscriber for Log {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let level =
            if metadata.target().starts_with("tripod") { Level::INFO } else { Level::ERROR };
        metadata.is_event() && *metadata.level() <= level
    }

    fn max_level_hint(&self) -> Option<tracing::level_filters::LevelFilter> {
        Some(Level::INFO.into())
    }

    fn event(&self, event: &Event<'_>) {
        let (mut text, level) = (String::new(), *event.metadata().level());
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            let _ = match field.name() {
                "message" => write!(text, " {value:?}"),
                name => write!(text, " {name}={value:?}"),
            };
        });
        if Some(os::with(|kernel| kernel.machine_id())) == scenario().tiebreaker() {
            return append(format!("tiebreaker {level}{text}"), |_| None);
        }
        for (message, figure) in [
            (" leader elected", "leader changes seen"),
            (" applied snapshot", "snapshots installed"),
            (" resuming an interrupted snapshot", crate::self_repair::EFFECTS[8]),
            (" fetched snapshot from a nearby", "snapshots fetched nearby"),
            (" finished verifying the store", "scrubs finished"),
            (" the scrub has found corruption", "repairs after a scrub"),
            (" the store is corrupt; its repair waits", crate::self_repair::EFFECTS[7]),
            (" fatal error, stopping member error=log segment", crate::self_repair::EFFECTS[7]),
            (" writes are held up; tested links", LINK_TESTS),
            (" the data directory is ", crate::self_repair::EFFECTS[5]),
            (" membership change change=AddLearner", crate::planned::ADDITIONS),
            (" this site has taken over", crate::failover::EFFECTS[0]),
            (" links to ", "handovers after a link test"),
            (" cannot check that the snapshot", "snapshots not compared"),
        ] {
            if text.starts_with(message) {
                count(figure);
            }
        }
        let is_primary =
            scenario().remote_site() >> os::with(|kernel| kernel.machine_id()) & 1 == 0;
        if text.starts_with(" applied snapshot") && is_primary {
            with(|world| world.record.may_lack_history |= world.record.compacted > 1);
        }
        if text.starts_with(" the data directory is ") {
            if !with(|world| world.has_damage) {
                violation("repair", format_args!("{} has intact data:{text}", host_name()));
            }
            with(|world| world.has_discarded_data = true);
        }
        if text.starts_with(" this member has no data") && text.contains("have a quorum") {
            let (id, now) = os::with(|kernel| (kernel.machine_id(), kernel.now));
            with(|world| world.members[id].refused_at = Some(now));
        }
        if text.contains("going on alone") {
            with(|world| world.is_alone = !text.contains("no longer"));
        }
        // A takeover leaves a failback to do, even if it does not finish.
        if text.starts_with(" recovery action action=Fence") && scenario().tiebreaker().is_some() {
            with(|world| (world.needs_operator, world.repairs_itself) = (true, false));
        }
        if text.contains("has diverged") {
            with(|world| world.record.is_forked = true);
        }
        let has_amnesia = with(|world| world.has_amnesia);
        if !has_amnesia && SYMPTOMS.iter().any(|symptom| text.contains(symptom)) {
            violation("durability", format_args!("{}:{text}", host_name()));
        }
        let is_kept = level <= Level::WARN && event.metadata().target().starts_with("tripod");
        append(format!("{} {level}{text}", host_name()), |world| {
            is_kept.then_some((&mut world.warnings, REPORTED_LINES.1))
        });
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}
