//! The risks that a promotion may take, and its requests to the tiebreaker.

use super::{Cause, Coordinator, MEMBER_TIMEOUT};
use crate::centers::{
    protocol::{Action, ActionResult, Grant, MemberReport, Primary},
    rules::{
        promotion::Shortfall,
        proof::{Doubt, Proof, prove, reported_grant},
    },
};

/// Whether a promotion may lose writes that were acknowledged with `site` durability, or with a default
/// of `site`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataLoss {
    /// Refuse the promotion unless that can be ruled out.
    Refuse,
    /// Where only the remote site cannot know it, take the caller's word that the primary site is down and
    /// had not gone on alone.
    PrimaryIsDown,
    /// Promote with the remote members that are available.
    Accept,
}

impl DataLoss {
    /// Returns the shortfall that is accepted, if there is one.
    pub(super) fn allow(self, checked: Result<(), Shortfall>) -> Result<Option<Shortfall>, Cause> {
        match checked {
            Err(shortfall) if self != Self::Accept => Err(Cause::Shortfall(shortfall)),
            checked => Ok(checked.err()),
        }
    }
}

/// On whose authority a promotion runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Consent {
    Operator(DataLoss),
    Tiebreaker,
}

impl Consent {
    pub(super) fn data_loss(self) -> DataLoss {
        match self {
            Self::Operator(data_loss) => data_loss,
            Self::Tiebreaker => DataLoss::Refuse,
        }
    }

    pub(super) fn allow(
        self,
        proof: &Result<Proof, Doubt>,
        members: &[MemberReport],
    ) -> Result<(), Cause> {
        let not_ready = |reason: &str| Err(Cause::NotReady(reason.to_owned()));
        match (self, proof) {
            // Both sites could take themselves for the remote one.
            (Self::Tiebreaker, _) if Primary::newest(members).is_switching => {
                not_ready("a switchover has not finished")
            }
            (Self::Tiebreaker, Ok(proof)) if *proof != Proof::Tiebreaker => {
                not_ready("the tiebreaker has not agreed to it")
            }
            (_, Ok(_)) | (Self::Operator(DataLoss::Accept), _) => Ok(()),
            (Self::Operator(DataLoss::PrimaryIsDown), Err(doubt)) if doubt.can_be_vouched_for() => {
                Ok(())
            }
            (_, Err(doubt)) => Err(Cause::Unproven(doubt.clone())),
        }
    }
}

impl Coordinator {
    pub(super) fn prove(
        &self,
        site: &str,
        members: &[MemberReport],
        grant: &Result<Option<Grant>, String>,
    ) -> Result<Proof, Doubt> {
        prove(self.sites(), &self.durability, site, members, grant)
    }

    /// Has the tiebreaker, if there is one, record that `site` takes over with the logs of `members`. Fails
    /// unless `consent` allows what its answer leaves in doubt.
    pub(super) async fn claim(
        &self,
        site: &str,
        members: &[MemberReport],
        consent: Consent,
    ) -> Result<(), Cause> {
        let has_tiebreaker = self.durability.policy.has_tiebreaker;
        let grant = match has_tiebreaker {
            true => self.ask_tiebreaker(members, false).await,
            false => reported_grant(self.sites(), members),
        };
        let proof = self.prove(site, members, &grant);
        consent.allow(&proof, members)?;
        if has_tiebreaker && grant.is_ok() && proof != Ok(Proof::Tiebreaker) {
            // A primary site that runs after all stops when it reads this.
            let _ = self.ask_tiebreaker(members, true).await;
        }
        Ok(())
    }

    /// Sends an [`Action::Claim`] to one remote member after the other, until one has an answer.
    async fn ask_tiebreaker(
        &self,
        members: &[MemberReport],
        is_forced: bool,
    ) -> Result<Option<Grant>, String> {
        let mut remote: Vec<_> =
            members.iter().filter(|it| self.sites().is_remote(it) && it.has_data).collect();
        remote.sort_by_key(|it| it.tiebreaker.as_ref().is_none_or(|it| it.error.is_some()));
        let mut failure = "no remote member responds".to_owned();
        for member in remote {
            let member = self.member(&member.name).map_err(|cause| cause.to_string())?;
            match self.members.act(member, &Action::Claim { is_forced }, MEMBER_TIMEOUT).await {
                Ok(ActionResult::Grant(grant)) => return Ok(grant),
                Ok(other) => failure = format!("{}: unexpected response {other:?}", member.name),
                Err(error) => failure = format!("{}: {error}", member.name),
            }
        }
        Err(failure)
    }
}
