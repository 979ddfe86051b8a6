//! Builds the inputs of the real promotion rules from the state of a model.

use tripod::centers::{
    protocol::{Decision, MemberReport},
    rules::promotion::{Sites, check_remote, decide},
};
use tripod_raft::{LogPosition, LogSummary};

use crate::members::Id;

const FIRST_SITE: &str = "first";
const REMOTE_SITE: &str = "remote";

pub(crate) fn sites(remote_members: usize) -> Sites<'static> {
    Sites { primary: FIRST_SITE, remote_members }
}

/// Returns the report of a member that has data and has promised nothing.
pub(crate) fn report(id: Id, is_remote: bool) -> MemberReport {
    MemberReport {
        name: id.to_string(),
        site: if is_remote { REMOTE_SITE } else { FIRST_SITE }.to_owned(),
        member_id: id as u64,
        has_data: true,
        ..MemberReport::default()
    }
}

/// Summarizes a log whose entries have these `terms`. The caller adds the epoch and the ack sets.
pub(crate) fn summarize(terms: impl Iterator<Item = u8>, applied: usize) -> LogSummary {
    let mut summary = LogSummary::default();
    for (index, term) in (1..).zip(terms) {
        summary.last = LogPosition { term: term.into(), index };
        if index <= applied as u64 {
            (summary.applied, summary.committed) = (summary.last, summary.last);
        } else if summary.term_starts.last().is_none_or(|start| start.term != summary.last.term) {
            summary.term_starts.push(summary.last);
        }
    }
    summary.term = summary.last.term;
    summary
}

/// Returns the decision of `tripod center promote` for these fenced members, unless it refuses.
pub(crate) fn promote(sites: Sites<'_>, epoch: u64, fenced: &[MemberReport]) -> Option<Decision> {
    check_remote(sites, fenced).ok()?;
    decide(sites, "", epoch, fenced)
}
