//! The faults that `tripod center up` has injected, and the resulting state of each machine.
//!
//! Pure: the caller supplies the time and applies the states. Machines are identified by their
//! position in the manifest, and the tiebreaker comes last.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use tripod::centers::deploy::manifest::Manifest;

use super::control::{FaultKind, Request, Response};

/// Maximum duration of a drill's fault.
const FAULT_SECONDS_MAX: u64 = 3_600;
/// Maximum number of simultaneous faults: one per bit of [`MachineState::partition`].
const FAULTS_MAX: usize = 64;
/// The kinds of targets, from the largest to the smallest.
const SCOPES: [&str; 4] = ["site", "center", "member", "machine"];

/// The combined effect of all faults on one machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct MachineState {
    pub(super) is_off: bool,
    pub(super) is_paused: bool,
    /// Machines reach each other only if this value is equal, apart from the bits that either one spans.
    pub(super) partition: u64,
    pub(super) spans: u64,
}

/// A site, a center, a member, or the tiebreaker's machine.
#[derive(Debug)]
struct Target {
    /// For example, `site shanghai`.
    label: String,
    machines: BTreeSet<usize>,
}

#[derive(Debug)]
struct Fault {
    target: Target,
    kind: FaultKind,
    /// When a drill's fault ends.
    until: Option<Instant>,
}

/// The active faults.
#[derive(Debug)]
pub(super) struct Faults {
    /// The names of each machine, in the order of [`SCOPES`].
    names: Vec<[Option<String>; 4]>,
    active: Vec<Fault>,
}

impl Faults {
    pub(super) fn new(manifest: &Manifest) -> Self {
        let members = manifest.members().map(|(center, member)| {
            [Some(&center.site), Some(&center.name), Some(&member.name), None]
        });
        let tiebreaker = manifest.tiebreaker_machine().map(|it| [None, None, None, Some(&it.name)]);
        let names = members.chain(tiebreaker).map(|names| names.map(Option::<&String>::cloned));
        Self { names: names.collect(), active: Vec::new() }
    }

    /// Injects or clears faults. A rejected request changes nothing.
    pub(super) fn handle(&mut self, request: &Request, now: Instant) -> Response {
        match request {
            Request::Drill { target, fault, seconds } => {
                let target = self.resolve(target)?;
                if let Some(Fault { target, .. }) = self.active.first() {
                    return Err(format!(
                        "{} already has an active fault; wait until it is restored, or run 'tripod \
                         center heal'",
                        target.label
                    ));
                }
                if !(1..=FAULT_SECONDS_MAX).contains(seconds) {
                    return Err(format!(
                        "fault duration must be between 1 and {FAULT_SECONDS_MAX} seconds"
                    ));
                }
                let change = format!("{} is unavailable for {seconds} s", target.label);
                let until = Some(now + Duration::from_secs(*seconds));
                self.inject(Fault { target, kind: *fault, until }).map(|()| change)
            }
            Request::Fail { target, fault } => {
                let target = self.resolve(target)?;
                let change = format!("{} is unavailable until 'tripod center heal'", target.label);
                self.inject(Fault { target, kind: *fault, until: None }).map(|()| change)
            }
            Request::Heal { target } => self.heal(target.as_deref()),
        }
    }

    /// Clears the faults that have ended, and returns a description of each change.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<String> {
        let has_ended = |fault: &mut Fault| fault.until.is_some_and(|until| until <= now);
        let ended = self.active.extract_if(.., has_ended);
        ended.map(|fault| format!("{} restored", fault.target.label)).collect()
    }

    pub(super) fn state(&self, machine: usize) -> MachineState {
        let mut state = MachineState::default();
        let faults = self.active.iter().enumerate();
        let [.., tiebreaker] = &self.names[machine];
        for (bit, fault) in faults {
            match fault.kind {
                _ if !fault.target.machines.contains(&machine) => {
                    let spans = fault.kind == FaultKind::CutLink && tiebreaker.is_some();
                    state.spans |= u64::from(spans) << bit;
                }
                FaultKind::Partition | FaultKind::CutLink => state.partition |= 1 << bit,
                FaultKind::Pause => state.is_paused = true,
                FaultKind::Kill => state.is_off = true,
                FaultKind::MoveLeader => {}
            }
        }
        state
    }

    fn inject(&mut self, fault: Fault) -> Result<(), String> {
        if fault.kind == FaultKind::MoveLeader {
            return Err(
                "leadership transfer is not an injectable fault; use 'tripod center drill \
                        --fault move-leader'"
                    .to_owned(),
            );
        }
        if self.active.len() >= FAULTS_MAX {
            return Err(format!("{FAULTS_MAX} faults are active; run 'tripod center heal'"));
        }
        self.active.push(fault);
        Ok(())
    }

    fn heal(&mut self, target: Option<&str>) -> Response {
        let Target { label, machines } = match target {
            Some(target) => self.resolve(target)?,
            None => {
                Target { label: "the cluster".into(), machines: (0..self.names.len()).collect() }
            }
        };
        if self.active.iter().all(|fault| fault.target.machines.is_disjoint(&machines)) {
            return Ok(format!("{label} has no active fault"));
        }
        for fault in &mut self.active {
            fault.target.machines.retain(|machine| !machines.contains(machine));
        }
        self.active.retain(|fault| !fault.target.machines.is_empty());
        Ok(format!("removed the faults of {label}; see 'tripod center status'"))
    }

    /// Finds the target called `NAME` or `SCOPE/NAME`.
    fn resolve(&self, text: &str) -> Result<Target, String> {
        let (scope, name) = text.split_once('/').map_or((None, text), |(a, b)| (Some(a), b));
        let scopes = (0..SCOPES.len()).filter(|at| scope.is_none_or(|scope| scope == SCOPES[*at]));
        let mut found = scopes.filter_map(|at| {
            let machines = (0..self.names.len())
                .filter(|machine| self.names[*machine][at].as_deref() == Some(name));
            let target =
                Target { label: format!("{} {name}", SCOPES[at]), machines: machines.collect() };
            (!target.machines.is_empty()).then_some(target)
        });
        let Some(first) = found.next() else {
            let known = (0..SCOPES.len()).flat_map(|at| self.names.iter().map(move |all| &all[at]));
            let mut known: Vec<&str> = known.flatten().map(String::as_str).collect();
            known.dedup();
            let known = known.join(", ");
            return Err(format!("unknown site, center or member {text}; expected one of: {known}"));
        };
        match found.find(|other| other.machines != first.machines) {
            Some(other) => {
                let [a, b] = [first, other].map(|target| target.label.replace(' ', "/"));
                Err(format!("{name} is ambiguous; write {a} or {b}"))
            }
            None => Ok(first),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CITY: &str = include_str!("../../../../../examples/three-center/city.yaml");

    fn fail(faults: &mut Faults, target: &str, fault: FaultKind) -> Response {
        faults.handle(&Request::Fail { target: target.to_owned(), fault }, Instant::now())
    }

    #[test]
    fn faults_overlap_and_are_restored_by_target() {
        let mut faults = Faults::new(&Manifest::parse(CITY).unwrap());
        fail(&mut faults, "shanghai", FaultKind::Partition).unwrap();
        let partitions = [0, 3, 4].map(|machine| faults.state(machine).partition);
        assert_eq!(partitions, [1, 1, 0], "the site's centers still reach each other");
        fail(&mut faults, "shanghai", FaultKind::Kill).unwrap();
        fail(&mut faults, "r2", FaultKind::Kill).unwrap();
        let mut restore = |target: Option<&str>| {
            let request = Request::Heal { target: target.map(str::to_owned) };
            faults.handle(&request, Instant::now()).unwrap();
            (0..7).filter(|machine| faults.state(*machine).is_off).collect::<Vec<_>>()
        };
        assert_eq!(restore(Some("recovery")), [0, 1, 5]);
        assert_eq!(restore(None), [0; 0]);
    }

    #[test]
    fn tiebreaker_spans_a_cut_link_but_no_partition() {
        let mut faults = Faults::new(&Manifest::parse(CITY).unwrap());
        fail(&mut faults, "beijing", FaultKind::CutLink).unwrap();
        fail(&mut faults, "shanghai", FaultKind::Partition).unwrap();
        fail(&mut faults, "tiebreaker", FaultKind::Pause).unwrap();
        let states = [0, 4, 7].map(|machine| faults.state(machine));
        assert_eq!(states.map(|it| (it.partition, it.spans)), [(2, 0), (1, 0), (0, 1)]);
        assert_eq!(states.map(|it| it.is_paused), [false, false, true]);
    }

    #[test]
    fn drill_is_exclusive_and_ends_by_itself() {
        let (mut faults, now) = (Faults::new(&Manifest::parse(CITY).unwrap()), Instant::now());
        let drill =
            Request::Drill { target: "center/remote".into(), fault: FaultKind::Pause, seconds: 5 };
        faults.handle(&drill, now).unwrap();
        assert!(faults.handle(&drill, now).unwrap_err().contains("already has an active fault"));
        assert!(faults.expire(now).is_empty() && faults.state(4).is_paused);
        assert_eq!(faults.expire(now + Duration::from_secs(5)), ["center remote restored"]);
        assert_eq!(faults.state(4), MachineState::default());
    }

    #[test]
    fn rejects_unknown_and_ambiguous_targets() {
        let manifest = Manifest::parse(&CITY.replace("name: production", "name: shanghai"));
        let mut faults = Faults::new(&manifest.unwrap());
        let error = fail(&mut faults, "shanghai", FaultKind::Kill).unwrap_err();
        assert!(error.contains("site/shanghai or center/shanghai"), "{error}");
        let error = fail(&mut faults, "moon", FaultKind::Kill).unwrap_err();
        assert!(error.contains("expected one of: shanghai, beijing, "), "{error}");
        fail(&mut faults, "center/shanghai", FaultKind::Kill).unwrap();
        assert!(faults.state(1).is_off && !faults.state(2).is_off);
    }
}
