//! Model-based fault injection tests. The recovered log must be a prefix of the operations
//! performed and include everything that was synced.

use std::collections::BTreeMap;

use super::*;
use crate::disk::Disk as _;

#[derive(Clone, Debug)]
enum Step {
    Append {
        entries: u8,
        bytes: usize,
    },
    Reserve(usize),
    Truncate {
        entries: u64,
    },
    Purge {
        entries: u64,
    },
    Meta {
        kind: u8,
        value: u8,
    },
    Write,
    Sync,
    /// Close and reopen without a sync.
    Reopen,
    Kill,
    PowerLoss,
    /// A power loss, followed by another during recovery.
    DoublePowerLoss {
        nth: u64,
    },
    Inject(Fault),
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Power(u64),
    Sync(u64),
    Full(u64),
}

fn step() -> impl Strategy<Value = Step> {
    let fault = prop_oneof![
        4 => (1..30_u64).prop_map(Fault::Power),
        2 => (1..6_u64).prop_map(Fault::Sync),
        1 => (0..40_000_u64).prop_map(Fault::Full),
    ];
    prop_oneof![
        12 => (1..8_u8, 0..1500_usize).prop_map(|(entries, bytes)| Step::Append { entries, bytes }),
        1 => (20_000..60_000_usize).prop_map(|bytes| Step::Append { entries: 1, bytes }),
        1 => (0..40_000_usize).prop_map(Step::Reserve),
        3 => (0..12_u64).prop_map(|entries| Step::Truncate { entries }),
        3 => (0..40_u64).prop_map(|entries| Step::Purge { entries }),
        3 => (0..3_u8, any::<u8>()).prop_map(|(kind, value)| Step::Meta { kind, value }),
        4 => Just(Step::Write),
        7 => Just(Step::Sync),
        1 => Just(Step::Reopen),
        1 => Just(Step::Kill),
        2 => Just(Step::PowerLoss),
        1 => (1..20_u64).prop_map(|nth| Step::DoublePowerLoss { nth }),
        2 => fault.prop_map(Step::Inject),
    ]
}

/// The expected contents of a log.
#[derive(Clone, Debug, Default, PartialEq)]
struct LogState {
    entries: BTreeMap<u64, Vec<u8>>,
    purged: Option<(u64, Vec<u8>)>,
    meta: BTreeMap<u8, Vec<u8>>,
}

impl LogState {
    fn next_index(&self) -> u64 {
        let last = self.entries.keys().next_back().copied();
        last.or(self.purged.as_ref().map(|(index, _)| *index)).map_or(1, |last| last + 1)
    }

    /// Formats the state, with entries as `index:serial/bytes`.
    fn summary(&self) -> String {
        let entry = |(index, entry): (&u64, &Vec<u8>)| {
            format!("{index}:{}/{}", entry.first().copied().unwrap_or_default(), entry.len())
        };
        let entries: Vec<String> = self.entries.iter().map(entry).collect();
        let meta: Vec<_> = self.meta.iter().map(|(kind, meta)| (kind, meta.len())).collect();
        format!("entries {} purged {:?} meta {meta:?}", entries.join(" "), self.purged)
    }

    fn from_wal(wal: &Wal) -> Self {
        let entries = wal.read(0, u64::MAX, usize::MAX).unwrap();
        Self {
            entries: entries
                .into_iter()
                .map(|entry| (entry.index, entry.payload.to_vec()))
                .collect(),
            purged: wal.purged().map(|(index, payload)| (index, payload.to_vec())),
            meta: (0..3).filter_map(|k| Some((k, wal.meta(k)?.to_vec()))).collect(),
        }
    }
}

struct Harness {
    disk: FaultDisk,
    wal: Option<Wal>,
    /// Every state since the last sync; the first is durable.
    states: Vec<LogState>,
    /// Distinguishes entries with the same index.
    serial: u64,
    /// Counts of triggered faults, power losses, and recoveries to an older state.
    fault_counts: [u32; 3],
}

impl Harness {
    fn new(seed: u64) -> Self {
        let disk = FaultDisk::new(seed);
        let wal = Some(open(&disk).unwrap());
        Self { disk, wal, states: vec![LogState::default()], serial: 0, fault_counts: [0; 3] }
    }

    fn newest(&self) -> LogState {
        self.states.last().cloned().unwrap_or_default()
    }

    /// Runs an operation. A failed operation may still have reached the disk.
    fn call(&mut self, state: LogState, call: impl FnOnce(&mut Wal) -> Result<(), Error>) {
        self.states.push(state);
        let failed = call(self.wal.as_mut().unwrap()).is_err();
        if failed {
            self.fault_counts[0] += 1;
            assert!(self.wal.as_mut().unwrap().sync().is_err(), "the log must stay failed");
            // Lose power as well in half of the cases.
            let lose_power = self.serial.is_multiple_of(2);
            self.stop(lose_power);
            self.reopen();
        }
    }

    fn stop(&mut self, lose_power: bool) {
        self.wal = None;
        if lose_power {
            self.fault_counts[1] += 1;
            self.disk.power_cycle();
        } else {
            self.disk.kill_process();
        }
    }

    fn reopen(&mut self) {
        let wal = match open(&self.disk) {
            Ok(wal) => wal,
            Err(error) => panic!("failed to reopen: {}", error_chain(&error)),
        };
        let recovered = LogState::from_wal(&wal);
        let index = self.states.iter().rposition(|state| *state == recovered);
        let index = index.unwrap_or_else(|| {
            panic!(
                "recovered a state that never existed: {}\nnewest of {} states: {}",
                recovered.summary(),
                self.states.len(),
                self.newest().summary()
            )
        });
        if index + 1 < self.states.len() {
            self.fault_counts[2] += 1;
        }
        self.states = vec![recovered];
        self.wal = Some(wal);
    }

    fn step(&mut self, step: &Step) {
        self.serial += 1;
        let mut state = self.newest();
        match *step {
            Step::Append { entries, bytes } => {
                for _ in 0..entries {
                    let mut state = self.newest();
                    let index = state.next_index();
                    let mut payload = self.serial.to_le_bytes().to_vec();
                    payload.resize(bytes, u8::try_from(index % 251).unwrap());
                    state.entries.insert(index, payload.clone());
                    self.call(state, |wal| wal.append(index, &[&payload]).map(drop));
                }
            }
            Step::Truncate { entries } => {
                let keep = state.next_index().checked_sub(entries + 1);
                state.entries.retain(|index, _| keep.is_some_and(|keep| *index <= keep));
                self.call(state, |wal| wal.truncate_after(keep));
            }
            Step::Purge { entries } => {
                let first =
                    state.entries.keys().next().copied().unwrap_or_else(|| state.next_index());
                let index = first + entries - entries.min(1);
                let payload = self.serial.to_le_bytes();
                if state.purged.as_ref().is_none_or(|(purged, _)| *purged < index) {
                    state.entries.retain(|entry, _| *entry > index);
                    state.purged = Some((index, payload.to_vec()));
                }
                self.call(state, |wal| wal.purge_to(index, &payload));
            }
            Step::Meta { kind, value } => {
                state.meta.insert(kind, vec![value; usize::from(value)]);
                self.call(state, |wal| wal.set_meta(kind, &vec![value; usize::from(value)]));
            }
            Step::Reserve(bytes) => self.call(state, |wal| wal.reserve([bytes])),
            Step::Write => self.call(state, Wal::write),
            Step::Sync => {
                let failures = self.fault_counts[0];
                self.call(state.clone(), Wal::sync);
                if self.fault_counts[0] == failures {
                    self.states = vec![state];
                }
            }
            Step::Reopen => {
                self.wal = None;
                self.disk.set_faults(Faults::default());
                if self.disk.list().is_err() {
                    // Power was lost during preallocation, which reports no error.
                    self.stop(true);
                }
                self.reopen();
            }
            Step::Kill => {
                self.stop(false);
                self.reopen();
            }
            Step::PowerLoss => {
                self.stop(true);
                self.reopen();
            }
            Step::DoublePowerLoss { nth } => {
                self.stop(true);
                let faults = Faults { power_fails_at_operation: Some(nth), ..Faults::default() };
                self.disk.set_faults(faults);
                drop(open(&self.disk));
                self.stop(true);
                self.reopen();
            }
            Step::Inject(fault) => {
                let none = Faults::default();
                self.disk.set_faults(match fault {
                    Fault::Power(nth) => Faults { power_fails_at_operation: Some(nth), ..none },
                    Fault::Sync(nth) => Faults { sync_fails_at: Some(nth), ..none },
                    Fault::Full(bytes) => Faults { free_bytes: Some(bytes), ..none },
                });
            }
        }
        if let Some(wal) = &self.wal {
            let state = self.newest();
            let bounds = state.entries.keys().next().zip(state.entries.keys().next_back());
            assert_eq!(wal.bounds(), bounds.map(|(first, last)| (*first, *last)));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn recovers_synced_or_later_state(
        seed in any::<u64>(),
        steps in proptest::collection::vec(step(), 1..80),
    ) {
        let mut harness = Harness::new(seed);
        for step in &steps {
            harness.step(step);
        }
        harness.disk.set_faults(Faults::default());
        harness.step(&Step::PowerLoss);
    }
}

/// Checks that the generated histories really trigger faults.
#[test]
fn random_histories_trigger_faults() {
    use proptest::{
        strategy::ValueTree as _,
        test_runner::{Config, RngAlgorithm, TestRng, TestRunner},
    };
    let rng = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
    let mut runner = TestRunner::new_with_rng(Config::default(), rng);
    let mut fault_counts = [0; 3];
    for seed in 0..100 {
        let steps = proptest::collection::vec(step(), 80).new_tree(&mut runner).unwrap().current();
        let mut harness = Harness::new(seed);
        for step in &steps {
            harness.step(step);
        }
        fault_counts = std::array::from_fn(|n| fault_counts[n] + harness.fault_counts[n]);
    }
    assert!(fault_counts.iter().all(|count| *count > 50), "{fault_counts:?}");
}
