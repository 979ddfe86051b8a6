//! Eviction signals and their thresholds, in the syntax of the kubelet's `--eviction-hard`.

use std::str::FromStr;

use tripod_kube_api::quantity::Quantity;

/// A resource that a node can run out of, in the order in which shortages are handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Signal {
    Memory,
    Disk,
    Inodes,
    Pids,
}

impl Signal {
    pub(crate) fn is_disk(self) -> bool {
        matches!(self, Self::Disk | Self::Inodes)
    }

    /// Returns the type of the node condition that reports a shortage.
    pub(crate) fn condition(self) -> &'static str {
        match self {
            Self::Memory => "MemoryPressure",
            Self::Disk | Self::Inodes => "DiskPressure",
            Self::Pids => "PIDPressure",
        }
    }

    /// Returns the name of the resource in eviction messages.
    pub(crate) fn resource(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Disk => "ephemeral-storage",
            Self::Inodes => "inodes",
            Self::Pids => "pids",
        }
    }
}

/// The available amount and the capacity of a resource, in bytes or as counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Observation {
    pub(crate) available: u64,
    pub(crate) capacity: u64,
}

/// A signal whose available amount is below its threshold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Shortage {
    pub(crate) signal: Signal,
    pub(crate) threshold: u64,
    pub(crate) available: u64,
}

/// The lesser of an amount and a share of the capacity, in thousandths of a percent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Threshold {
    signal: Signal,
    amount: Option<u64>,
    millipercent: Option<u64>,
}

/// The levels of available resources below which a node is under pressure and evicts pods.
///
/// Parsed from a list such as `memory.available<100Mi,nodefs.available<10%`. The signals are
/// `memory.available`, `nodefs.available`, `nodefs.inodesFree` and `pid.available`. An empty list
/// has no thresholds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EvictionThresholds(Vec<Threshold>);

impl Default for EvictionThresholds {
    /// The kubelet's defaults, except that a large disk may fill up to its last GiB.
    fn default() -> Self {
        Self(vec![
            Threshold { signal: Signal::Memory, amount: Some(100 << 20), millipercent: None },
            Threshold { signal: Signal::Disk, amount: Some(1 << 30), millipercent: Some(10_000) },
            Threshold { signal: Signal::Inodes, amount: None, millipercent: Some(5_000) },
        ])
    }
}

impl FromStr for EvictionThresholds {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let entries = text.split(',').map(str::trim).filter(|entry| !entry.is_empty());
        let mut thresholds = entries.map(parse_threshold).collect::<Result<Vec<_>, _>>()?;
        thresholds.sort_by_key(|threshold| threshold.signal);
        Ok(Self(thresholds))
    }
}

fn parse_threshold(entry: &str) -> Result<Threshold, String> {
    let (name, level) = entry.split_once('<').unwrap_or((entry, ""));
    let signal = match name {
        "memory.available" => Signal::Memory,
        "nodefs.available" => Signal::Disk,
        "nodefs.inodesFree" => Signal::Inodes,
        "pid.available" => Signal::Pids,
        _ => {
            return Err(format!(
                "unsupported eviction signal {name:?}: expected memory.available, \
                 nodefs.available, nodefs.inodesFree or pid.available"
            ));
        }
    };
    let threshold = match level.strip_suffix('%') {
        Some(percent) => Quantity::parse(percent)
            .and_then(|percent| u64::try_from(percent.milli()).ok())
            .filter(|millipercent| *millipercent <= 100_000)
            .map(|share| Threshold { signal, amount: None, millipercent: Some(share) }),
        None => Quantity::parse(level)
            .and_then(|amount| u64::try_from(amount.value()).ok())
            .map(|amount| Threshold { signal, amount: Some(amount), millipercent: None }),
    };
    threshold.ok_or_else(|| {
        format!("invalid eviction threshold {entry:?}: expected {name}<QUANTITY or {name}<PERCENT%")
    })
}

impl EvictionThresholds {
    /// Returns the shortages, the most urgent first. A capacity of zero means that the resource
    /// could not be measured, or has no limit, like the inodes of btrfs.
    pub(crate) fn shortages(&self, observe: impl Fn(Signal) -> Observation) -> Vec<Shortage> {
        let check = |&Threshold { signal, amount, millipercent }: &Threshold| {
            let Observation { available, capacity } = observe(signal);
            let share =
                millipercent.map(|share| u128::from(capacity) * u128::from(share) / 100_000);
            let share = share.and_then(|share| u64::try_from(share).ok());
            let threshold = amount.into_iter().chain(share).min()?;
            (capacity > 0 && available < threshold).then_some(Shortage {
                signal,
                threshold,
                available,
            })
        };
        self.0.iter().filter_map(check).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn short(thresholds: &EvictionThresholds, available: u64, capacity: u64) -> Vec<Signal> {
        let shortages = thresholds.shortages(|_| Observation { available, capacity });
        shortages.iter().map(|shortage| shortage.signal).collect()
    }

    #[test]
    fn compares_amounts_and_percentages() {
        let thresholds = "pid.available<7.5%, memory.available<1Ki".parse().unwrap();
        assert_eq!(short(&thresholds, 1024, 2000), []);
        assert_eq!(short(&thresholds, 150, 2000), [Signal::Memory]);
        assert_eq!(short(&thresholds, 149, 2000), [Signal::Memory, Signal::Pids]);
        assert_eq!(short(&thresholds, 0, 0), [], "not measured");
        assert_eq!(short(&"".parse().unwrap(), 0, 2000), []);
    }

    #[test]
    fn default_disk_threshold_is_a_tenth_but_at_most_one_gib() {
        let is_short = |available: u64, capacity: u64| {
            short(&Default::default(), available << 20, capacity << 20).contains(&Signal::Disk)
        };
        assert!(is_short(199, 2000) && !is_short(200, 2000));
        assert!(is_short(1023, 500_000) && !is_short(1024, 500_000));
    }

    #[test]
    fn rejects_invalid_thresholds() {
        for level in ["", "<", "<-1", "<101%", "<x", ">1"] {
            assert!(format!("memory.available{level}").parse::<EvictionThresholds>().is_err());
        }
        assert!("imagefs.available<1".parse::<EvictionThresholds>().is_err());
    }
}
