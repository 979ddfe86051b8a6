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
pub struct Standing<'a> {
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
pub fn remote_members(order: &[String], members: &[Standing<'_>]) -> Vec<u64> {
    let Some(home) = home_site(order, members) else { return Vec::new() };
    let is_remote = |member: &&Standing<'_>| !member.site.is_empty() && member.site != home;
    members.iter().filter(is_remote).map(|member| member.id).collect()
}

/// The site of the first center of `order` that has members: those of the others may have left, or not said it yet.
fn home_site<'a>(order: &[String], members: &[Standing<'a>]) -> Option<&'a str> {
    let is_placed = |center: &&String, member: &&Standing<'_>| {
        member.center == *center && !member.site.is_empty()
    };
    let site_of = |center| members.iter().find(|member| is_placed(&center, member));
    order.iter().find_map(site_of).map(|member| member.site)
}

/// The members outside the site of one of them; nobody while it has not said where it stands.
#[must_use]
pub fn elsewhere(own: u64, members: &[Standing<'_>]) -> Vec<u64> {
    let site = members.iter().find(|member| member.id == own).map_or("", |member| member.site);
    let is_elsewhere =
        |member: &&Standing<'_>| !site.is_empty() && !member.site.is_empty() && member.site != site;
    members.iter().filter(is_elsewhere).map(|member| member.id).collect()
}

/// How many of `members` must have a write.
#[must_use]
pub fn needed(members: usize) -> usize {
    members / 2 + 1
}

/// The next list of members that confirm writes, where `list` is not as it should be and may change now. `remote` are
/// the members outside the home site; `has_all` says who has everything that was committed when both became what they are.
#[must_use]
pub fn next_list(list: &[u64], remote: &[u64], has_all: impl Fn(u64) -> bool) -> Option<Vec<u64>> {
    let left = list.iter().filter(|id| remote.contains(id)).count();
    if left < needed(list.len()) {
        // It can confirm nothing any more, so nothing can be lost by beginning anew.
        let anew: Vec<u64> = remote.iter().copied().filter(|id| has_all(*id)).collect();
        return (!anew.is_empty()).then_some(anew);
    }
    let gone = list.iter().find(|id| !remote.contains(id));
    let without = gone.map(|gone| list.iter().copied().filter(|id| id != gone).collect());
    let new = remote.iter().find(|id| !list.contains(id) && has_all(**id));
    let with = new.map(|new| [list, &[*new]].concat());
    let is_safe =
        |next: &Vec<u64>| next.iter().filter(|id| has_all(**id)).count() >= needed(next.len());
    without.into_iter().chain(with).find(is_safe)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    #[test]
    fn remote_is_who_says_that_he_is_not_at_home() {
        let order = ["production", "recovery"].map(str::to_owned);
        let member = |id, center, site| Standing { id, center, site };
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
        let silent = [all[0], all[2], member(5, "", "")];
        assert_eq!(remote_members(&order, &silent), [3]);
        assert_eq!([1, 2, 3, 5].map(needed), [1, 2, 2, 3]);
        assert_eq!((elsewhere(1, &all), elsewhere(4, &all)), (vec![3, 4], vec![1, 2]));
        assert_eq!((elsewhere(1, &silent), elsewhere(5, &silent)), (vec![3], vec![]));
    }

    #[test]
    fn the_list_changes_by_one_who_has_everything() {
        let next = |list: &[u64], remote: &[u64], complete: &[u64]| {
            next_list(list, remote, |id| complete.contains(&id))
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
        fn what_one_list_confirmed_stays_with_the_next(steps in vec((0..4_u8, 0..6_u64), 1..200)) {
            let (mut list, mut remote) = (Vec::new(), vec![0, 1, 2]);
            // What each member has, the last write, the last confirmed one, and where the list began.
            let (mut has, mut last, mut confirmed, mut began) = ([0_u64; 6], 0, 0, 0);
            for (what, id) in steps {
                match what {
                    0 => last += 1,
                    1 => has[usize::try_from(id).unwrap()] = last,
                    // Ids never come back in truth; here a member that does has what it had.
                    2 => {
                        if remote.contains(&id) {
                            remote.retain(|one| *one != id);
                        } else {
                            remote.push(id);
                        }
                        began = last;
                    }
                    _ => {
                        let complete = |id: u64| has[usize::try_from(id).unwrap()] >= began;
                        if let Some(next) = next_list(&list, &remote, complete) {
                            (list, began) = (next, last);
                        }
                    }
                }
                let with = |list: &[u64], index| {
                    list.iter().filter(|id| has[usize::try_from(**id).unwrap()] >= index).count()
                };
                // Whoever has left acknowledges nothing.
                let there: Vec<u64> = list.iter().copied().filter(|id| remote.contains(id)).collect();
                if !list.is_empty() && with(&there, last) >= needed(list.len()) {
                    confirmed = last;
                }
                let without = list.len() - with(&list, confirmed);
                prop_assert!(list.is_empty() || without < needed(list.len()), "{list:?} {has:?} {confirmed}");
            }
        }
    }
}
