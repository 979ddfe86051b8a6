//! Rotation of a CA or of the token key, as a state machine over the stored record.
//!
//! ```text
//! Stable --trust--> Trusting --issue--> Issuing --retire--> Serving --retire--> Stable
//!    ^-----abort-------'
//! ```
//!
//! Invariants:
//! - what one phase issues is trusted in the phases before and after it, so members and nodes may
//!   be one step apart;
//! - repeating the step that led to a phase changes nothing;
//! - outside a rotation, the record has only the fields of format version 2.
//!
//! Serving certificates change last, so that a client that trusts only the old CA can still connect
//! and fetch the new one. The token key has no `Serving` phase.

use std::fmt;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::{ClusterCa, Error, generate_key, self_signed};

/// What a rotation replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Subject {
    /// The cluster CA and the front-proxy CA.
    KubernetesCa,
    /// The key that signs service account tokens.
    TokenKey,
}

/// An operator's command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Step {
    /// Generates the new key and trusts both.
    Trust,
    /// Signs with the new key.
    Issue,
    /// Moves toward trusting only the new key. A CA takes this step twice.
    Retire,
    /// Discards a new key that has signed nothing.
    Abort,
}

/// The progress of a rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Phase {
    /// There is one key.
    Stable,
    /// Both keys are trusted, and the old one signs.
    Trusting,
    /// The new key signs client certificates or tokens.
    Issuing,
    /// The new CA also signs serving certificates.
    Serving,
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Stable => "stable",
            Self::Trusting => "trusting",
            Self::Issuing => "issuing",
            Self::Serving => "serving",
        })
    }
}

/// The key that a rotation introduces.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Successor {
    pub(super) phase: Phase,
    /// The PEM-encoded CA certificate. Empty for a token key.
    pub(super) certificate: String,
    /// The PEM-encoded private key.
    pub(super) key: String,
}

impl Phase {
    /// Returns the phase after `step`.
    ///
    /// # Errors
    /// Returns what to do instead if the step is out of order.
    pub fn after(self, step: Step, subject: Subject) -> Result<Self, &'static str> {
        match (self, step) {
            (Self::Stable | Self::Trusting, Step::Trust) => Ok(Self::Trusting),
            (Self::Stable | Self::Trusting, Step::Abort) => Ok(Self::Stable),
            (Self::Trusting | Self::Issuing, Step::Issue) => Ok(Self::Issuing),
            (Self::Issuing, Step::Retire) if subject == Subject::KubernetesCa => Ok(Self::Serving),
            (Self::Issuing | Self::Serving | Self::Stable, Step::Retire) => Ok(Self::Stable),
            (Self::Stable, Step::Issue) => Err("no rotation is in progress; run 'trust' first"),
            (Self::Trusting, Step::Retire) => Err("the old key still signs; run 'issue' first"),
            (Self::Issuing | Self::Serving, _) => {
                Err("the new key already signs; finish this rotation with 'retire'")
            }
        }
    }
}

impl ClusterCa {
    /// Returns the phase of a rotation.
    #[must_use]
    pub fn phase(&self, subject: Subject) -> Phase {
        let successor = match subject {
            Subject::KubernetesCa => &self.next_ca,
            Subject::TokenKey => &self.next_token_key,
        };
        successor.as_ref().map_or(Phase::Stable, |successor| successor.phase)
    }

    /// Takes one step. `now` is in Unix seconds.
    ///
    /// # Errors
    /// Fails without a change if the step is out of order or no key can be generated.
    pub fn rotate(&mut self, subject: Subject, step: Step, now: i64) -> Result<(), Error> {
        let phase = self.phase(subject).after(step, subject).map_err(super::to_error)?;
        let (slot, key) = match subject {
            Subject::KubernetesCa => (&mut self.next_ca, &mut self.key),
            Subject::TokenKey => (&mut self.next_token_key, &mut self.token_key),
        };
        match (slot.take(), phase) {
            (Some(successor), Phase::Stable) if step == Step::Retire => {
                *key = successor.key;
                if subject == Subject::KubernetesCa {
                    self.certificate = successor.certificate;
                }
            }
            (_, Phase::Stable) => {}
            (Some(successor), _) => *slot = Some(Successor { phase, ..successor }),
            (None, _) => *slot = Some(Successor::generate(subject, now)?),
        }
        Ok(())
    }
}

impl Successor {
    fn generate(subject: Subject, now: i64) -> Result<Self, Error> {
        let key = generate_key()?;
        let certificate = match subject {
            Subject::TokenKey => String::new(),
            Subject::KubernetesCa => {
                // Clients find a certificate's CA by name, so the names must differ.
                let id = URL_SAFE_NO_PAD.encode(digest(&SHA256, key.public_key_raw()));
                self_signed(&format!("kubernetes-{}", &id[..12]), &key, now)?
            }
        };
        Ok(Self { phase: Phase::Trusting, certificate, key: key.serialize_pem() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ca::Claims;

    fn fields(ca: &ClusterCa) -> usize {
        serde_json::to_value(ca).unwrap().as_object().unwrap().len()
    }

    #[test]
    fn ca_is_trusted_before_it_signs_and_until_it_is_retired() {
        let mut ca = ClusterCa::generate(0).unwrap();
        let old = ca.certificate.clone();
        let mut take = |step| {
            ca.rotate(Subject::KubernetesCa, step, 0).ok()?;
            // As after a restart.
            ca = serde_json::from_value(serde_json::to_value(&ca).unwrap()).unwrap();
            let signs = |phase| ca.signer(phase).0 == old;
            let is_trusted = ca.bundle().contains(&old);
            Some((is_trusted, signs(Phase::Issuing), signs(Phase::Serving), fields(&ca)))
        };
        for (step, expected) in [
            (Step::Issue, None),
            (Step::Trust, Some((true, true, true, 4))),
            (Step::Abort, Some((true, true, true, 3))),
            (Step::Trust, Some((true, true, true, 4))),
            (Step::Retire, None),
            (Step::Issue, Some((true, false, true, 4))),
            (Step::Issue, Some((true, false, true, 4))),
            (Step::Abort, None),
            (Step::Trust, None),
            (Step::Retire, Some((true, false, false, 4))),
            (Step::Retire, Some((false, false, false, 3))),
            (Step::Retire, Some((false, false, false, 3))),
        ] {
            assert_eq!(take(step), expected, "{step:?}");
        }
    }

    #[test]
    fn tokens_of_one_phase_are_valid_in_the_adjacent_ones() {
        let claims = Claims {
            namespace: "a".into(),
            account: "default".into(),
            uid: "u".into(),
            bound: None,
            audiences: Vec::new(),
            issued_at: 0,
            expires_at: 10,
            ..Claims::default()
        };
        let mut ca = ClusterCa::generate(0).unwrap();
        let mut keys = vec![ca.token_key().unwrap()];
        for step in [Step::Trust, Step::Issue, Step::Retire] {
            ca.rotate(Subject::TokenKey, step, 0).unwrap();
            keys.push(ca.token_key().unwrap());
        }
        let accepts = |signer: usize| -> Vec<bool> {
            let token = keys[signer].sign(&claims).unwrap();
            keys.iter().map(|key| key.verify(&token, 5).is_some()).collect()
        };
        assert_eq!([accepts(0), accepts(1)], [[true, true, true, false]; 2]);
        assert_eq!([accepts(2), accepts(3)], [[false, true, true, true]; 2]);
    }
}
