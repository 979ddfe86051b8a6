//! How safe a write is before it is answered, and who has to have it for that.
//!
//! Raft answers once a majority of the voters has a write on disk. With most of them in one city, the loss of that
//! city can take the last answered writes with it. A write with [`Durability::Site`] is answered only when the remote
//! members hold it, too: more than half of them, so that each group of them that could one day go on alone has it, and
//! members of two sites in any case, whoever leads.
//!
//! Which members these are is kept in the log. Their list changes by one member at a time, and only once more than half
//! of the next list has everything that was committed before: so whatever was confirmed by one list stays with the next.

/// A member as the membership has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberLocation<'a> {
    /// Its id.
    pub id: u64,
    /// Its center; empty where it has not said yet.
    pub center: &'a str,
    /// Its site; the same.
    pub site: &'a str,
}

/// The members outside the home site, learners included. Whoever has not said where he stands is none of them: he may be
/// at home. Empty where all stand in one site, or nobody knows which one is home.
#[must_use]
pub fn remote_members(order: &[String], members: &[MemberLocation<'_>]) -> Vec<u64> {
    let Some(primary) = primary_site(order, members) else { return Vec::new() };
    let is_remote =
        |member: &&MemberLocation<'_>| !member.site.is_empty() && member.site != primary;
    members.iter().filter(is_remote).map(|member| member.id).collect()
}

/// The site of the first center of `order` that has members: those of the others may have left, or not said it yet.
fn primary_site<'a>(order: &[String], members: &[MemberLocation<'a>]) -> Option<&'a str> {
    let is_in_center = |center: &&String, member: &&MemberLocation<'_>| {
        member.center == *center && !member.site.is_empty()
    };
    let find_member = |center| members.iter().find(|member| is_in_center(&center, member));
    order.iter().find_map(find_member).map(|member| member.site)
}

/// The members outside the site of one of them; nobody while it has not said where it stands.
#[must_use]
pub fn members_in_other_sites(member_id: u64, members: &[MemberLocation<'_>]) -> Vec<u64> {
    let site =
        members.iter().find(|member| member.id == member_id).map_or("", |member| member.site);
    let is_in_other_site = |member: &&MemberLocation<'_>| {
        !site.is_empty() && !member.site.is_empty() && member.site != site
    };
    members.iter().filter(is_in_other_site).map(|member| member.id).collect()
}

/// How many of `members` must have a write.
#[must_use]
pub fn majority(members: usize) -> usize {
    members / 2 + 1
}

/// The next list of members that confirm writes, where `list` is not as it should be and may change now. `remote` are
/// the members outside the home site; `has_all` says who has everything that was committed when both became what they are.
#[must_use]
pub fn next_ack_set(
    current: &[u64],
    remote: &[u64],
    is_caught_up: impl Fn(u64) -> bool,
) -> Option<Vec<u64>> {
    let remaining = current.iter().filter(|id| remote.contains(id)).count();
    if remaining < majority(current.len()) {
        // It can confirm nothing any more, so nothing can be lost by beginning anew.
        let replacement: Vec<u64> = remote.iter().copied().filter(|id| is_caught_up(*id)).collect();
        return (!replacement.is_empty()).then_some(replacement);
    }
    let departed = current.iter().find(|id| !remote.contains(id));
    let shrunk =
        departed.map(|departed| current.iter().copied().filter(|id| id != departed).collect());
    let new = remote.iter().find(|id| !current.contains(id) && is_caught_up(**id));
    let grown = new.map(|new| [current, &[*new]].concat());
    let is_safe = |next: &Vec<u64>| {
        next.iter().filter(|id| is_caught_up(**id)).count() >= majority(next.len())
    };
    shrunk.into_iter().chain(grown).find(is_safe)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    #[test]
    fn remote_members_exclude_primary_site_and_unknown_locations() {
        let order = ["production", "recovery"].map(str::to_owned);
        let member = |id, center, site| MemberLocation { id, center, site };
        let all = [
            member(1, "production", "east"),
            member(2, "recovery", "east"),
            member(3, "remote", "west"),
            member(4, "remote", "west"),
        ];
        assert_eq!(remote_members(&order, &all), [3, 4]);
        assert!(remote_members(&order, &all[..2]).is_empty(), "one site");
        assert_eq!(remote_members(&order, &all[1..]), [3, 4], "production has left");
        let starting = [all[1], all[2], member(1, "", "")];
        assert_eq!(
            remote_members(&order, &starting),
            [3],
            "whoever has not said it may be at home"
        );
        assert!(remote_members(&[], &all).is_empty());
        let unpublished = [all[0], all[2], member(5, "", "")];
        assert_eq!(remote_members(&order, &unpublished), [3]);
        assert_eq!([1, 2, 3, 5].map(majority), [1, 2, 2, 3]);
        assert_eq!(
            (members_in_other_sites(1, &all), members_in_other_sites(4, &all)),
            (vec![3, 4], vec![1, 2])
        );
        assert_eq!(
            (members_in_other_sites(1, &unpublished), members_in_other_sites(5, &unpublished)),
            (vec![3], vec![])
        );
    }

    #[test]
    fn ack_set_changes_by_one_caught_up_member() {
        let next = |current: &[u64], remote: &[u64], caught_up: &[u64]| {
            next_ack_set(current, remote, |id| caught_up.contains(&id))
        };
        assert_eq!(next(&[], &[1, 2, 3], &[]), None, "nobody is ready");
        assert_eq!(next(&[], &[1, 2, 3], &[1, 3]), Some(vec![1, 3]), "nothing was promised yet");
        assert_eq!(next(&[1], &[1, 2, 3], &[1]), None);
        assert_eq!(next(&[1], &[1, 2, 3], &[1, 2, 3]), Some(vec![1, 2]), "one at a time");
        assert_eq!(next(&[1, 2], &[1, 2, 3], &[3]), None, "1 and 3 might go on without the rest");
        assert_eq!(next(&[1, 2, 3], &[1, 2, 3], &[]), None, "missing ones count");
        assert_eq!(next(&[1, 2, 3], &[2, 3], &[3]), None, "2 alone could not tell");
        assert_eq!(next(&[1, 2, 3], &[2, 3], &[2, 3]), Some(vec![2, 3]));
        assert_eq!(next(&[1, 2, 3], &[], &[]), None);
        assert_eq!(next(&[1, 2, 3], &[4], &[4]), Some(vec![4]), "another site");
    }

    proptest! {
        /// Members fail, catch up, come and go, and now and then a write is confirmed. Whatever group of more than half of
        /// the list goes on alone, one of it has every confirmed write.
        #[test]
        fn acknowledged_writes_survive_ack_set_changes(steps in vec((0..4_u8, 0..6_u64), 1..200)) {
            let (mut ack_set, mut remote) = (Vec::new(), vec![0, 1, 2]);
            // What each member has, the last write, the last confirmed one, and where the list began.
            let (mut matched, mut last, mut confirmed, mut changed_at) = ([0_u64; 6], 0, 0, 0);
            for (action, id) in steps {
                match action {
                    0 => last += 1,
                    1 => matched[usize::try_from(id).unwrap()] = last,
                    // Ids never come back in truth; here a member that does has what it had.
                    2 => {
                        if remote.contains(&id) {
                            remote.retain(|other| *other != id);
                        } else {
                            remote.push(id);
                        }
                        changed_at = last;
                    }
                    _ => {
                        let is_caught_up = |id: u64| matched[usize::try_from(id).unwrap()] >= changed_at;
                        if let Some(next) = next_ack_set(&ack_set, &remote, is_caught_up) {
                            (ack_set, changed_at) = (next, last);
                        }
                    }
                }
                let replicas = |ack_set: &[u64], index| {
                    ack_set.iter().filter(|id| matched[usize::try_from(**id).unwrap()] >= index).count()
                };
                // Whoever has left acknowledges nothing.
                let present: Vec<u64> = ack_set.iter().copied().filter(|id| remote.contains(id)).collect();
                if !ack_set.is_empty() && replicas(&present, last) >= majority(ack_set.len()) {
                    confirmed = last;
                }
                let missing = ack_set.len() - replicas(&ack_set, confirmed);
                prop_assert!(ack_set.is_empty() || missing < majority(ack_set.len()), "{ack_set:?} {matched:?} {confirmed}");
            }
        }
    }
}
