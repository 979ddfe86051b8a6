//! Which site is the primary one, and the rules by which a switchover changes that.
//!
//! ```text
//! old site --> old site, switching --> new site, switching --> new site
//! ```
//!
//! Every member persists a state before any member gets the next. So while a leader may confirm `site`
//! writes in either direction, every member knows it, and a promotion then needs all members of its
//! site. See `docs/design.md#switchover`.

use crate::centers::protocol::{MemberReport, Primary};

/// Returns whether a switchover has not finished, or had not when a promotion began or was decided.
pub(super) fn is_open(members: &[MemberReport]) -> bool {
    let newest = Primary::newest(members);
    let mut decisions = members.iter().filter_map(|member| member.decision.as_ref());
    let fenced =
        members.iter().filter(|member| member.is_fenced() && member.newest_epoch == member.epoch);
    newest.is_switching
        || fenced.flat_map(|member| &member.primary).any(|record| record.is_switching)
        || decisions.any(|decision| newest.site.as_ref() == Some(&decision.site))
}

/// Returns whether `site` may be promoted although it is the primary one. During a switchover, the
/// other site may hold the quorum, unless it has been promoted itself.
#[must_use]
pub fn may_promote_primary(site: &str, members: &[MemberReport]) -> bool {
    let knows_promotion = |member: &MemberReport| {
        member.newest_epoch > member.epoch
            || member.decision.as_ref().is_some_and(|decision| decision.site != site)
            || super::promotion::expected_log(member).is_some_and(|log| log.is_promoted)
    };
    is_open(members) && !members.iter().any(knows_promotion)
}
