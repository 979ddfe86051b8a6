//! Verifies the writes of a run.
//!
//! Each client records its first and last acknowledged write. After the run, those keys are read
//! with linearizable consistency. The value must have been written to that key by this run and, if
//! it came from the same client, must not be older than the acknowledged write. A random sample of
//! other keys is checked for unexpected values.

use serde::Serialize;

pub use super::rpc::RpcError;
use super::{
    plan::Plan,
    render::{Renderer, Rng, Stamp, key},
    rpc::{self, Session},
};

/// Maximum number of clients to verify. Larger runs are sampled evenly.
const CLIENTS_MAX: usize = 1_000;
/// Number of additional random keys to check.
const RANDOM_KEYS: u64 = 256;

/// The first and last acknowledged write of a client.
#[derive(Clone, Debug)]
pub struct AckedWrites {
    /// Client index.
    pub(crate) client: u32,
    /// Its first acknowledged write.
    pub(crate) first: Option<Stamp>,
    /// Its last acknowledged write.
    pub(crate) last: Option<Stamp>,
}

impl AckedWrites {
    /// Records an acknowledged write.
    pub(crate) fn record(&mut self, stamp: Stamp) {
        self.first.get_or_insert(stamp);
        self.last = Some(stamp);
    }
}

/// The result of verification.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Verification {
    /// Keys read.
    pub checked: u64,
    /// Keys with a wrong, stale or missing value.
    pub mismatches: u64,
    /// Description of the first mismatch.
    pub example: Option<String>,
}

/// The expected state of one key.
struct KeyCheck {
    key: u64,
    /// The write that must not be lost, or `None` if the key may be absent.
    acknowledged: Option<Stamp>,
}

/// Reads back a sample of the writes acknowledged during a run of `plan`.
///
/// # Errors
/// Fails if a read fails.
pub fn run(plan: &Plan, acked_writes: &[AckedWrites]) -> Result<Verification, RpcError> {
    rpc::block_on(read_back(plan, acked_writes))
}

/// Returns the endpoint in `plan` that reports itself as the leader, if any.
///
/// # Errors
/// Fails if a status request fails.
pub fn find_leader(plan: &Plan) -> Result<Option<String>, RpcError> {
    rpc::block_on(rpc::find_leader(&plan.endpoints, plan.tls.as_ref().map(|tls| &tls.grpc)))
}

async fn read_back(plan: &Plan, acked_writes: &[AckedWrites]) -> Result<Verification, RpcError> {
    let renderer = Renderer::new(plan);
    let step = acked_writes.len().div_ceil(CLIENTS_MAX).max(1);
    let mut checks: Vec<KeyCheck> = acked_writes
        .iter()
        .step_by(step)
        .flat_map(|acked| [acked.first, acked.last])
        .flatten()
        .map(|stamp| KeyCheck { key: stamp.key, acknowledged: Some(stamp) })
        .collect();
    let mut rng = Rng::new(!plan.seed);
    checks.extend(
        (0..RANDOM_KEYS.min(plan.key_space))
            .map(|_| KeyCheck { key: rng.below(plan.key_space), acknowledged: None }),
    );
    let mut verification = Verification::default();
    // Distribute the checks across all endpoints, since every member must have the data.
    let endpoints = plan.endpoints.len();
    for (index, endpoint) in plan.endpoints.iter().enumerate() {
        let mut session =
            Session::connect(endpoint, plan.tls.as_ref().map(|tls| &tls.grpc)).await?;
        let assigned: Vec<&KeyCheck> = checks.iter().skip(index).step_by(endpoints).collect();
        let keys: Vec<[u8; 18]> = assigned.iter().map(|check| key(check.key)).collect();
        let values = rpc::read(&mut session, &keys).await?;
        for (check, value) in assigned.into_iter().zip(values) {
            verification.checked += 1;
            if let Err(reason) = check_value(&renderer, check, value.as_deref()) {
                verification.mismatches += 1;
                verification.example.get_or_insert(format!("key {}: {reason}", check.key));
            }
        }
    }
    Ok(verification)
}

fn check_value(renderer: &Renderer, check: &KeyCheck, value: Option<&[u8]>) -> Result<(), String> {
    let Some(value) = value else {
        return match check.acknowledged {
            Some(stamp) => Err(format!("acknowledged write {stamp:?} was lost")),
            None => Ok(()),
        };
    };
    let found = renderer.check(check.key, value)?;
    match (check.acknowledged, found) {
        (Some(acknowledged), Some(found))
            if found.client == acknowledged.client && found.sequence < acknowledged.sequence =>
        {
            Err(format!("{found:?} is older than acknowledged {acknowledged:?}"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::render::Action;

    #[test]
    fn detects_lost_stale_and_misplaced_values() {
        let plan = Plan::default();
        let renderer = Renderer::new(&plan);
        let value = |stamp| {
            let mut body = vec![];
            renderer.write_body(&mut body, Action::Put, stamp);
            body[body.len() - plan.value_bytes..].to_vec()
        };
        let acknowledged = renderer.stamp(5, 10, 1);
        let check = |acknowledged| KeyCheck { key: 5, acknowledged };
        let cases = [
            ("the acknowledged write", Some(value(acknowledged)), true),
            ("later write by the same client", Some(value(renderer.stamp(5, 11, 1))), true),
            ("write by another client", Some(value(renderer.stamp(5, 2, 9))), true),
            ("older write by the same client", Some(value(renderer.stamp(5, 9, 1))), false),
            ("the value of another key", Some(value(renderer.stamp(6, 11, 1))), false),
            ("garbage", Some(vec![1, 2, 3]), false),
            ("missing key", None, false),
        ];
        for (name, found, want) in cases {
            let got = check_value(&renderer, &check(Some(acknowledged)), found.as_deref());
            assert_eq!(got.is_ok(), want, "{name}: {got:?}");
        }
        assert!(
            check_value(&renderer, &check(None), None).is_ok(),
            "an unwritten key may be absent"
        );
    }
}
