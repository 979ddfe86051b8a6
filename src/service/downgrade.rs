//! The downgrade API. Requests are validated and replicated but have no other effect.
//!
//! The target version is stored as the name of the nonexistent member 0, so it is replicated and
//! persisted without a format of its own. An older etcd cannot read Tripod's data directory;
//! migrate through the client API instead.
//!
//! Source: etcd `DowngradeRequest`, observed on 3.5.1. There, ENABLE and CANCEL take effect but
//! time out; here they return normally.

use tripod_raft::ProposeResponse;
use tripod_storage::{auth::AccessRequest, command::Command};

use super::{ClientResult, DowngradeError, Error, Header, Service};

/// Pseudo member ID that stores the target. Real IDs are never 0.
const CLUSTER: u64 = 0;

impl Service {
    /// Checks whether a cluster at version `from` can be downgraded to `target`.
    ///
    /// # Errors
    /// Returns a [`DowngradeError`], or fails if the cluster is unavailable.
    pub async fn downgrade_validate(&self, from: &str, target: &str) -> ClientResult<()> {
        self.check_permission(&AccessRequest::Admin)?;
        check_target(from, target)?;
        self.submitter().read_index().await?;
        if self.downgrade_target().is_some() {
            return Err(DowngradeError::InProgress.into());
        }
        Ok((self.current_header(), ()))
    }

    /// Records `target` as the downgrade target.
    ///
    /// # Errors
    /// Same as [`Service::downgrade_validate`].
    pub async fn downgrade_enable(&self, from: &str, target: &str) -> ClientResult<()> {
        self.downgrade_validate(from, target).await?;
        self.set_downgrade_target(target).await
    }

    /// Cancels the downgrade in progress.
    ///
    /// # Errors
    /// Returns [`DowngradeError::NotInProgress`], or fails if the cluster is unavailable.
    pub async fn downgrade_cancel(&self) -> ClientResult<()> {
        self.check_permission(&AccessRequest::Admin)?;
        self.submitter().read_index().await?;
        if self.downgrade_target().is_none() {
            return Err(DowngradeError::NotInProgress.into());
        }
        self.set_downgrade_target("").await
    }

    pub(crate) fn downgrade_target(&self) -> Option<String> {
        let state = self.node().state().read();
        let target = state.member_attributes(CLUSTER)?.name.clone();
        (!target.is_empty()).then_some(target)
    }

    async fn set_downgrade_target(&self, target: &str) -> ClientResult<()> {
        let (name, client_urls) = (target.to_owned(), Vec::new());
        let command = Command::MemberAttributes { member_id: CLUSTER, name, client_urls };
        // Member attributes are an internal command, so no caller is attached.
        self.check_not_learner()?;
        let ProposeResponse { applied, term, .. } = self.submitter().propose(command).await?;
        applied.outcome?;
        Ok((Header { raft_term: self.node.client_term(term), ..self.header(applied.revision) }, ()))
    }
}

/// Checks that `target` is exactly one minor version below `from`.
fn check_target(from: &str, target: &str) -> Result<(), Error> {
    let target = parse_major_minor(target).ok_or(DowngradeError::Format)?;
    let allowed =
        parse_major_minor(from).and_then(|(major, minor)| Some((major, minor.checked_sub(1)?)));
    if Some(target) == allowed { Ok(()) } else { Err(DowngradeError::Target.into()) }
}

/// Parses a version such as `3.5` or `3.5.2`.
fn parse_major_minor(version: &str) -> Option<(u64, u64)> {
    let mut numbers = version.split('.').map(|part| {
        let is_number = !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
        is_number.then(|| part.parse::<u64>().ok()).flatten()
    });
    let (major, minor) = (numbers.next()??, numbers.next()??);
    match (numbers.next(), numbers.next()) {
        (None | Some(Some(_)), None) => Some((major, minor)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected results match etcd 3.5.1 for the same version differences.
    #[test]
    fn accepts_only_previous_minor_version() {
        let cases = [
            ("3.5", Ok(())),
            ("3.5.9", Ok(())),
            ("3.6.0", Err(DowngradeError::Target)),
            ("3.4.0", Err(DowngradeError::Target)),
            ("3.7.0", Err(DowngradeError::Target)),
            ("4.5.0", Err(DowngradeError::Target)),
            ("", Err(DowngradeError::Format)),
            ("abc", Err(DowngradeError::Format)),
            ("v3.5.0", Err(DowngradeError::Format)),
            ("3", Err(DowngradeError::Format)),
            ("3.5.0.0", Err(DowngradeError::Format)),
            ("3.-5", Err(DowngradeError::Format)),
        ];
        for (target, want) in cases {
            let want = want.map_err(Error::from);
            assert_eq!(check_target("3.6.0", target), want, "{target}");
        }
    }
}
