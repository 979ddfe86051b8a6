//! The fault model: failures and their effect on the cluster topology.

use std::fmt;

use serde::Serialize;

use crate::centers::deploy::manifest::Manifest;

/// Maximum number of additional member failures considered.
const EXTRA_FAILURES_MAX: usize = 3;

/// A group of machines that can fail together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum FailureDomain {
    /// One machine.
    Member(String),
    /// All machines of a center.
    Center(String),
    /// All centers of a site.
    Site(String),
}

/// A single failure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Fault {
    /// All machines in the failure domain are down.
    Lost(FailureDomain),
    /// A network partition between two centers.
    Partition(String, String),
    /// A one-way partition that drops traffic from the first center to the second.
    OneWayPartition(String, String),
    /// A network partition between this site and the others. Each still reaches the tiebreaker.
    SitePartition(String),
    /// The tiebreaker is down.
    Tiebreaker,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lost(FailureDomain::Member(name)) => write!(f, "member {name}"),
            Self::Lost(FailureDomain::Center(name)) => write!(f, "center {name}"),
            Self::Lost(FailureDomain::Site(name)) => write!(f, "site {name}"),
            Self::Partition(a, b) => write!(f, "link {a} - {b}"),
            Self::OneWayPartition(from, to) => write!(f, "link {from} > {to}"),
            Self::SitePartition(site) => write!(f, "link to site {site}"),
            Self::Tiebreaker => write!(f, "tiebreaker"),
        }
    }
}

impl Fault {
    /// Returns a partition between centers `a` and `b`.
    #[must_use]
    pub fn partition(a: &str, b: &str) -> Self {
        Self::Partition(a.to_owned(), b.to_owned())
    }

    /// Returns whether this fault subsumes `other`.
    pub(super) fn subsumes(&self, other: &Self, manifest: &Manifest) -> bool {
        let Self::Lost(domain) = self else {
            return match (self, other) {
                (Self::Partition(a, b), Self::OneWayPartition(from, to)) => {
                    [a, b].contains(&from) && [a, b].contains(&to)
                }
                _ => false,
            };
        };
        let is_down = |center: &String| {
            !manifest.members().any(|(owner, member)| {
                owner.name == *center && !domain.contains(&owner.site, &owner.name, &member.name)
            })
        };
        match other {
            Self::Lost(inner) => manifest.members().all(|(center, member)| {
                !inner.contains(&center.site, &center.name, &member.name)
                    || domain.contains(&center.site, &center.name, &member.name)
            }),
            Self::Partition(a, b) | Self::OneWayPartition(a, b) => is_down(a) || is_down(b),
            Self::SitePartition(site) => {
                matches!(domain, FailureDomain::Site(it) if it == site || manifest.sites().len() == 2)
            }
            Self::Tiebreaker => false,
        }
    }
}

impl FailureDomain {
    fn contains(&self, site: &str, center: &str, member: &str) -> bool {
        match self {
            Self::Member(name) => name == member,
            Self::Center(name) => name == center,
            Self::Site(name) => name == site,
        }
    }
}

/// Returns every single fault: each member, center and site, each link in both or one
/// direction, and the tiebreaker.
pub(super) fn all(manifest: &Manifest) -> Vec<Fault> {
    let members = manifest.members().map(|(_, member)| FailureDomain::Member(member.name.clone()));
    let centers = manifest.centers().map(|center| FailureDomain::Center(center.name.clone()));
    let sites = manifest.sites().into_iter().map(|site| FailureDomain::Site(site.to_owned()));
    let mut faults: Vec<Fault> = members.chain(centers).chain(sites).map(Fault::Lost).collect();
    let mut cut_off = manifest.sites();
    // Two sites have only one link.
    cut_off.retain(|site| manifest.sites().len() > 2 || *site != manifest.primary_site());
    faults.extend(cut_off.into_iter().map(|site| Fault::SitePartition(site.to_owned())));
    faults.extend(manifest.tiebreaker.is_some().then_some(Fault::Tiebreaker));
    let names: Vec<&String> = manifest.centers().map(|center| &center.name).collect();
    for (index, a) in names.iter().enumerate() {
        for b in &names[index + 1..] {
            faults.push(Fault::partition(a, b));
            faults.push(Fault::OneWayPartition((*a).clone(), (*b).clone()));
            faults.push(Fault::OneWayPartition((*b).clone(), (*a).clone()));
        }
    }
    faults
}

/// The members, in manifest order, and the network between them.
#[derive(Clone, Debug)]
pub(super) struct Topology {
    members: Vec<MemberState>,
    /// Pairwise round-trip times in milliseconds.
    rtts: Vec<Vec<f64>>,
    /// `reachable[a][b]` is whether messages from `a` reach `b`.
    reachable: Vec<Vec<bool>>,
    /// The quorum size.
    majority: usize,
    /// Whether there is a tiebreaker, and it is up.
    pub(super) has_tiebreaker: bool,
}

#[derive(Clone, Debug)]
struct MemberState {
    name: String,
    center: String,
    site: String,
    is_voter: bool,
    is_up: bool,
    /// Leader preference; lower is better.
    rank: usize,
}

impl Topology {
    pub(super) fn new(manifest: &Manifest) -> Self {
        let preference = manifest.preference();
        let member_state = |(center, member): (
            &crate::centers::deploy::manifest::Center,
            &crate::centers::deploy::manifest::Member,
        )| MemberState {
            name: member.name.clone(),
            center: center.name.clone(),
            site: center.site.clone(),
            is_voter: !member.learner,
            is_up: true,
            rank: preference.iter().position(|name| *name == center.name).unwrap_or(usize::MAX),
        };
        let members: Vec<MemberState> = manifest.members().map(member_state).collect();
        let rtt = |a, b| manifest.round_trip_ms(a, b);
        let rtts =
            manifest.members().map(|(a, _)| manifest.members().map(|(b, _)| rtt(a, b)).collect());
        let voters = members.iter().filter(|member| member.is_voter).count();
        Self {
            rtts: rtts.collect(),
            reachable: vec![vec![true; members.len()]; members.len()],
            majority: voters / 2 + 1,
            has_tiebreaker: manifest.tiebreaker.is_some(),
            members,
        }
    }

    pub(super) fn with_fault(mut self, fault: &Fault) -> Self {
        match fault {
            Fault::Lost(domain) => {
                for member in &mut self.members {
                    member.is_up &= !domain.contains(&member.site, &member.center, &member.name);
                }
            }
            Fault::Partition(a, b) => {
                self.block(|from, to| from.center == *a && to.center == *b);
                self.block(|from, to| from.center == *b && to.center == *a);
            }
            Fault::OneWayPartition(a, b) => {
                self.block(|from, to| from.center == *a && to.center == *b);
            }
            Fault::SitePartition(site) => {
                self.block(|from, to| (from.site == *site) != (to.site == *site));
            }
            Fault::Tiebreaker => self.has_tiebreaker = false,
        }
        self
    }

    fn block(&mut self, is_blocked: impl Fn(&MemberState, &MemberState) -> bool) {
        for (a, reachable) in self.reachable.iter_mut().enumerate() {
            for (b, reachable) in reachable.iter_mut().enumerate() {
                *reachable &= !is_blocked(&self.members[a], &self.members[b]);
            }
        }
    }

    /// Returns the topology after a promotion, in which the running members outside `primary` vote.
    pub(super) fn promoted(&self, primary: &str) -> Self {
        let mut promoted = self.clone();
        for member in &mut promoted.members {
            member.is_voter = member.is_up && member.site != primary;
        }
        promoted.majority = promoted.members.iter().filter(|it| it.is_voter).count() / 2 + 1;
        promoted
    }

    /// Returns whether member `index` has two-way connectivity to a running member of another site.
    pub(super) fn reaches_other_site(&self, index: usize) -> bool {
        let mut others = self.members.iter().filter(|it| it.site != self.members[index].site);
        others.any(|other| self.reaches(index, &other.name))
    }

    /// Returns the voters with two-way connectivity to `leader`, including itself.
    fn followers(&self, leader: usize) -> impl Iterator<Item = usize> {
        (0..self.members.len()).filter(move |&index| {
            let (member, connected) = (
                &self.members[index],
                self.reachable[leader][index] && self.reachable[index][leader],
            );
            member.is_up && member.is_voter && connected
        })
    }

    /// Returns whether member `name` is up and has two-way connectivity to `leader`.
    pub(super) fn reaches(&self, leader: usize, name: &str) -> bool {
        let index = self.members.iter().position(|member| member.name == name);
        index.is_some_and(|index| {
            self.members[index].is_up
                && self.reachable[leader][index]
                && self.reachable[index][leader]
        })
    }

    pub(super) fn is_up(&self, name: &str) -> bool {
        self.members.iter().any(|member| member.name == name && member.is_up)
    }

    /// Returns the most preferred member at `site` that can lead and satisfies `is_eligible`.
    pub(super) fn best_leader_at(
        &self,
        site: &str,
        is_eligible: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let local = (0..self.members.len()).filter(|&index| self.members[index].site == site);
        let eligible = local.filter(|&index| self.can_lead(index) && is_eligible(index));
        eligible.min_by_key(|&index| (self.members[index].rank, index))
    }

    pub(super) fn can_lead(&self, index: usize) -> bool {
        self.members[index].is_up
            && self.members[index].is_voter
            && self.followers(index).count() >= self.majority
    }

    /// Returns the member that leader preference eventually selects.
    pub(super) fn best_leader(&self) -> Option<usize> {
        let eligible = (0..self.members.len()).filter(|&index| self.can_lead(index));
        eligible.min_by_key(|&index| (self.members[index].rank, index))
    }

    /// Returns the time for a quorum to acknowledge a write.
    pub(super) fn write_ms(&self, leader: usize) -> Option<f64> {
        let others = self.followers(leader).filter(|&index| index != leader);
        let mut rtts: Vec<f64> = others.map(|index| self.rtts[leader][index]).collect();
        rtts.sort_by(f64::total_cmp);
        let needed = self.majority - 1;
        if needed == 0 { Some(0.0) } else { rtts.get(needed - 1).copied() }
    }

    /// Returns the round-trip time to the most distant reachable voter.
    pub(super) fn farthest_ms(&self, leader: usize) -> f64 {
        self.followers(leader).map(|index| self.rtts[leader][index]).fold(0.0, f64::max)
    }

    pub(super) fn has_lost_majority(&self) -> bool {
        self.members.iter().filter(|member| !member.is_up && member.is_voter).count()
            >= self.majority
    }

    /// Returns the one-way delay from `leader` to the nearest member that survives in `degraded`.
    pub(super) fn lag_ms(&self, leader: usize, degraded: &Self) -> Option<f64> {
        let running = (0..self.members.len()).filter(|&index| degraded.members[index].is_up);
        running.map(|index| self.rtts[leader][index] / 2.0).min_by(f64::total_cmp)
    }

    /// Returns how many more arbitrary members can fail without losing quorum.
    pub(super) fn fault_tolerance(&self) -> usize {
        // Uses bit sets because this runs for hundreds of fault combinations.
        let bit = |index: usize| 1_u32 << index;
        let voters = (0..self.members.len())
            .filter(|&index| self.members[index].is_up && self.members[index].is_voter);
        let voters: Vec<usize> = voters.collect();
        let followers: Vec<(u32, u32)> = voters
            .iter()
            .map(|&leader| {
                (bit(leader), self.followers(leader).fold(0, |set, index| set | bit(index)))
            })
            .collect();
        let survives = |failed: u32| {
            followers.iter().any(|(leader, set)| {
                leader & failed == 0 && (set & !failed).count_ones() as usize >= self.majority
            })
        };
        let all: Vec<u32> = voters.iter().map(|&index| bit(index)).collect();
        (1..=EXTRA_FAILURES_MAX)
            .take_while(|&count| survives_all(&all, count, 0, &survives))
            .count()
    }
}

/// Returns whether `survives` holds for `failed` plus every combination of `count` of `members`.
fn survives_all(
    members: &[u32],
    count: usize,
    failed: u32,
    survives: &impl Fn(u32) -> bool,
) -> bool {
    if count == 0 {
        return survives(failed);
    }
    let choices = members.iter().enumerate();
    choices.fold(true, |ok, (index, member)| {
        ok && survives_all(&members[index + 1..], count - 1, failed | member, survives)
    })
}
