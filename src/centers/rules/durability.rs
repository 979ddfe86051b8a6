//! Selects the remote members that must persist a site-durable write.
//!
//! Raft acknowledges a write once a majority of the voters has persisted it. If that majority is in
//! one site, losing the site can lose the latest acknowledged writes. A site-durable write also
//! waits for a majority of the remote members, so any remote majority that takes over has it. It is
//! always persisted in two sites, wherever the leader is.
//!
//! The set of remote members that acknowledge writes (the ack set) is stored in the log. It changes
//! by one member at a time, and only once a majority of the new set has all previously committed
//! entries, so acknowledged writes survive the change.

/// A member's location according to the membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberLocation<'a> {
    /// The member ID.
    pub id: u64,
    /// The member's center, or empty if it is not published yet.
    pub center: &'a str,
    /// The member's site, or empty if it is not published yet.
    pub site: &'a str,
}

/// Returns the members outside the primary site, including learners. Members with an unknown
/// location are excluded. The result is empty if there is only one site or the primary site is
/// unknown.
#[must_use]
pub fn remote_members(order: &[String], members: &[MemberLocation<'_>]) -> Vec<u64> {
    let Some(primary) = primary_site(order, members) else { return Vec::new() };
    let is_remote =
        |member: &&MemberLocation<'_>| !member.site.is_empty() && member.site != primary;
    members.iter().filter(is_remote).map(|member| member.id).collect()
}

/// Returns the site of the first center in `order` that has a member with a known location.
fn primary_site<'a>(order: &[String], members: &[MemberLocation<'a>]) -> Option<&'a str> {
    let is_in_center = |center: &&String, member: &&MemberLocation<'_>| {
        member.center == *center && !member.site.is_empty()
    };
    let find_member = |center| members.iter().find(|member| is_in_center(&center, member));
    order.iter().find_map(find_member).map(|member| member.site)
}

/// Returns the members in other sites than `member_id`, or none if its site is unknown.
#[must_use]
pub fn members_in_other_sites(member_id: u64, members: &[MemberLocation<'_>]) -> Vec<u64> {
    let site =
        members.iter().find(|member| member.id == member_id).map_or("", |member| member.site);
    let is_in_other_site = |member: &&MemberLocation<'_>| {
        !site.is_empty() && !member.site.is_empty() && member.site != site
    };
    members.iter().filter(is_in_other_site).map(|member| member.id).collect()
}

/// Returns the majority of `members`.
#[must_use]
pub fn majority(members: usize) -> usize {
    members / 2 + 1
}

/// Returns the most voters in one site, and the number of all. `sites` has the site of each.
fn largest_site<'a>(sites: impl Iterator<Item = &'a str>) -> (usize, usize) {
    let sites: Vec<_> = sites.collect();
    let sizes = sites.iter().map(|site| sites.iter().filter(|other| *other == site).count());
    (sizes.max().unwrap_or(0), sites.len())
}

/// Returns whether a majority of the voters survives the loss of any site. `sites` has the site of each.
/// Raft alone then fails over, and needs neither an ack set nor a promotion.
#[must_use]
pub fn is_spread<'a>(sites: impl Iterator<Item = &'a str>) -> bool {
    let (largest, all) = largest_site(sites);
    all - largest >= majority(all)
}

/// Returns whether every majority of the voters is in two sites. `sites` has the site of each.
#[must_use]
pub fn commits_in_two_sites<'a>(sites: impl Iterator<Item = &'a str> + Clone) -> bool {
    let (largest, all) = largest_site(sites.clone());
    largest < majority(all) && sites.into_iter().all(|site| !site.is_empty())
}

/// Returns whether `leader` can confirm site-durable writes: it must reach a majority of `ack_set`
/// and a member in another site. True if the ack set is empty, since there is nothing to wait for.
#[must_use]
pub fn can_confirm(
    leader: u64,
    ack_set: &[u64],
    members: &[MemberLocation<'_>],
    is_reachable: impl Fn(u64) -> bool,
) -> bool {
    let reachable = ack_set.iter().filter(|id| **id == leader || is_reachable(**id)).count();
    ack_set.is_empty()
        || reachable >= majority(ack_set.len())
            && members_in_other_sites(leader, members).into_iter().any(is_reachable)
}

/// Returns the next ack set, if `current` differs from `remote` and can safely change now.
///
/// `remote` lists the members outside the primary site. `is_caught_up` reports whether a member has
/// every entry that was committed when either list last changed. `expected` is the number of remote
/// members in the manifest, or 0 without one.
#[must_use]
pub fn next_ack_set(
    current: &[u64],
    remote: &[u64],
    expected: usize,
    is_caught_up: impl Fn(u64) -> bool,
) -> Option<Vec<u64>> {
    let remaining = current.iter().filter(|id| remote.contains(id)).count();
    if remaining < majority(current.len()) {
        // The current set has lost its majority, so it is safe to replace it entirely. A smaller
        // set than the site could not grow without its members, so one of them would block writes.
        let size = if current.is_empty() { expected.max(remote.len()) } else { remote.len() };
        let caught_up: Vec<u64> = remote.iter().copied().filter(|id| is_caught_up(*id)).collect();
        // In a site of two, that one is needed anyway, so it need not wait for a replacement.
        if size == 2 && remaining == 1 && caught_up.len() == 1 && current.contains(&caught_up[0]) {
            return Some(caught_up);
        }
        return (caught_up.len() >= majority(size)).then(|| remote.to_vec());
    }
    // A promotion finds the latest set only if each change reaches a majority of the set that it
    // made current before the next one starts. Removed members can no longer be told.
    let informed = current.iter().filter(|id| !remote.contains(id) || is_caught_up(**id));
    if informed.count() < majority(current.len()) {
        return None;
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
            "a member with an unknown location is not remote"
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
    fn three_sites_are_spread_unless_one_has_half_of_the_voters() {
        for (sites, want) in [
            ("a a b b c", (true, true)),
            ("a b c", (true, true)),
            ("a a b c", (false, true)),
            ("a a a b c", (false, false)),
            ("a a a a b", (false, false)),
            ("a b ", (true, false)),
        ] {
            let found = (is_spread(sites.split(' ')), commits_in_two_sites(sites.split(' ')));
            assert_eq!(found, want, "{sites}");
        }
    }

    #[test]
    fn ack_set_changes_by_one_caught_up_member() {
        let next = |current: &[u64], remote: &[u64], caught_up: &[u64]| {
            next_ack_set(current, remote, 3, |id| caught_up.contains(&id))
        };
        assert_eq!(next(&[], &[1, 2, 3], &[]), None, "no member is caught up");
        assert_eq!(next(&[], &[1, 2, 3], &[1, 3]), Some(vec![1, 2, 3]), "initial set");
        assert_eq!(next(&[], &[1, 2, 3], &[1]), None, "a minority is caught up");
        assert_eq!(next(&[], &[1], &[1]), None, "a minority has joined");
        assert_eq!(next(&[1], &[1, 2, 3], &[1]), None);
        assert_eq!(next(&[1], &[1, 2, 3], &[1, 2, 3]), Some(vec![1, 2]), "one at a time");
        assert_eq!(next(&[1, 2], &[1, 2, 3], &[3]), None, "no caught-up majority");
        assert_eq!(next(&[1, 2], &[1, 2, 3], &[2, 3]), None, "member 1 lacks the current set");
        assert_eq!(next(&[1, 2, 3], &[1, 2, 3], &[]), None, "lagging members stay in the set");
        assert_eq!(next(&[1, 2, 3], &[2, 3], &[3]), None, "member 2 is not caught up");
        assert_eq!(next(&[1, 2, 3], &[2, 3], &[2, 3]), Some(vec![2, 3]));
        assert_eq!(next(&[1, 2], &[2, 3], &[2]), Some(vec![2]), "member 3 replaces member 1");
        assert_eq!(next(&[1, 2], &[2, 3], &[3]), None);
        assert_eq!(next(&[1, 2, 3], &[], &[]), None);
        assert_eq!(next(&[1, 2, 3], &[4], &[4]), Some(vec![4]), "another site");
    }

    proptest! {
        /// Members lag, catch up, join and leave while writes are acknowledged. Every majority of
        /// the ack set must contain a member that has all acknowledged writes.
        #[test]
        fn acknowledged_writes_survive_ack_set_changes(steps in vec((0..4_u8, 0..6_u64), 1..200)) {
            let (mut ack_set, mut remote) = (Vec::new(), vec![0, 1, 2]);
            // Each member's index, the last write, the last acknowledged write, and the index of
            // the last change.
            let (mut matched, mut last, mut confirmed, mut changed_at) = ([0_u64; 6], 0, 0, 0);
            for (action, id) in steps {
                match action {
                    0 => last += 1,
                    1 => matched[usize::try_from(id).unwrap()] = last,
                    // Real IDs are never reused. Here, a member that rejoins keeps its data.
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
                        if let Some(next) = next_ack_set(&ack_set, &remote, 0, is_caught_up) {
                            (ack_set, changed_at) = (next, last);
                        }
                    }
                }
                let replicas = |ack_set: &[u64], index| {
                    ack_set.iter().filter(|id| matched[usize::try_from(**id).unwrap()] >= index).count()
                };
                // Removed members do not acknowledge writes.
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
