//! The preconditions of `tripod center promote`, as conditions on a remote member's report.
//!
//! A test waits for them and then runs the command once, because a retry would hide a wrong refusal.

use tripod::centers::protocol::MemberReport;

/// Returns whether the member has loaded its log and has no leader.
pub fn is_leaderless(report: &MemberReport) -> bool {
    report.raft.is_some() && report.leader().is_none()
}

/// Returns whether the member agrees to be fenced, and counts toward the remote majority.
pub fn is_promotable(report: &MemberReport) -> bool {
    is_leaderless(report) && report.has_data
}

/// Returns whether the member has completed the last action of an interrupted promotion. Its port
/// closes while it stops or starts, so the next run could take it for lost.
pub fn is_settled(report: &MemberReport) -> bool {
    if report.is_fenced() { report.log.is_some() } else { report.raft.is_some() }
}
