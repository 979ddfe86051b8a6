//! Maps etcd's `--feature-gates` to configuration keys.

use serde_json::Value;

use super::{Layer, Notice, insert, value};

/// The effect of a feature gate.
enum Gate {
    /// Sets this configuration key.
    Key(&'static str),
    /// Has no effect, for the given reason.
    Ignored(&'static str),
}

/// Gates of etcd 3.6 and 3.7, and the flags that they replace. Source: etcd `server/features`.
#[rustfmt::skip]
const GATES: [(&str, &str, Gate); 12] = [
    ("AllAlpha", "", Gate::Ignored("set gates individually")),
    ("AllBeta", "", Gate::Ignored("set gates individually")),
    ("CompactHashCheck", "experimental-compact-hash-check-enabled", Gate::Key("compact-hash-check")),
    ("DistributedTracing", "experimental-enable-distributed-tracing", Gate::Ignored("spans are not exported")),
    ("FastLeaseKeepAlive", "", Gate::Ignored("a renewal always confirms that its leader is current")),
    ("InitialCorruptCheck", "experimental-initial-corrupt-check", Gate::Key("initial-corrupt-check")),
    ("LeaseCheckpoint", "experimental-enable-lease-checkpoint", Gate::Key("lease-checkpoint")),
    ("LeaseCheckpointPersist", "experimental-enable-lease-checkpoint-persist", Gate::Ignored("checkpoints are always persisted")),
    ("PriorityRequest", "", Gate::Ignored("requests are admitted in their order")),
    ("SetMemberLocalAddr", "", Gate::Ignored("the system chooses the local address of peer connections")),
    ("StopGRPCServiceOnDefrag", "experimental-stop-grpc-service-on-defrag", Gate::Ignored("the store reclaims space online")),
    ("TxnModeWriteWithSharedBuffer", "experimental-txn-mode-write-with-shared-buffer", Gate::Ignored("Tripod does not use bbolt")),
];

/// Returns whether `gates` contains the gate that replaced `flag`.
pub(super) fn supersedes(gates: &str, flag: &str) -> bool {
    let gate = GATES.iter().find(|(_, old, _)| *old == flag).map(|(gate, ..)| *gate);
    gates.split([',', '=']).any(|name| Some(name.trim()) == gate)
}

/// Reads `A=true,B=false` into `layer`.
pub(super) fn parse(
    text: &str,
    layer: &mut Layer,
    notices: &mut Vec<Notice>,
) -> Result<(), String> {
    for item in text.split(',').map(str::trim).filter(|item| !item.is_empty()) {
        let (name, enabled) = item
            .split_once('=')
            .ok_or_else(|| format!("missing bool value for feature gate {item}"))?;
        let enabled = value::parse_bool(enabled.trim())
            .ok_or_else(|| format!("invalid value of {item}, expected true or false"))?;
        let Some((_, _, gate)) = GATES.iter().find(|(known, ..)| *known == name.trim()) else {
            return Err(format!("unrecognized feature gate: {name}"));
        };
        match gate {
            Gate::Key(key) => insert(layer, key, Value::Bool(enabled)),
            Gate::Ignored(reason) => {
                notices.push(Notice(format!("feature gate {name} has no effect: {reason}")));
            }
        }
    }
    Ok(())
}
