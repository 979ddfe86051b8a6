//! Faults, and what is left of a cluster after them.

use std::fmt;

use serde::Serialize;

use crate::centers::planning::manifest::Manifest;

/// Most members whose failure is looked for beyond a fault.
const FURTHER_MAX: usize = 3;

/// Something that can be lost as a whole.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Place {
    /// One machine.
    Member(String),
    /// All machines of a center.
    Center(String),
    /// All centers of a site.
    Site(String),
}

/// One thing that goes wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Fault {
    /// Its machines are gone.
    Lost(Place),
    /// Nothing passes between two centers.
    Cut(String, String),
    /// Nothing arrives at the second center from the first; the other way it does.
    Deaf(String, String),
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lost(Place::Member(name)) => write!(f, "member {name}"),
            Self::Lost(Place::Center(name)) => write!(f, "center {name}"),
            Self::Lost(Place::Site(name)) => write!(f, "site {name}"),
            Self::Cut(a, b) => write!(f, "link {a} - {b}"),
            Self::Deaf(from, to) => write!(f, "link {from} > {to}"),
        }
    }
}

impl Fault {
    /// Nothing passes between the centers `a` and `b`.
    #[must_use]
    pub fn cut(a: &str, b: &str) -> Self {
        Self::Cut(a.to_owned(), b.to_owned())
    }

    /// Whether `other` changes nothing where this has happened.
    pub(super) fn includes(&self, other: &Self, manifest: &Manifest) -> bool {
        let Self::Lost(place) = self else {
            return match (self, other) {
                (Self::Cut(a, b), Self::Deaf(from, to)) => {
                    [a, b].contains(&from) && [a, b].contains(&to)
                }
                _ => false,
            };
        };
        let is_gone = |center: &String| {
            !manifest.members().any(|(of, member)| {
                of.name == *center && !place.holds(&of.site, &of.name, &member.name)
            })
        };
        match other {
            Self::Lost(inner) => manifest.members().all(|(center, member)| {
                !inner.holds(&center.site, &center.name, &member.name)
                    || place.holds(&center.site, &center.name, &member.name)
            }),
            Self::Cut(a, b) | Self::Deaf(a, b) => is_gone(a) || is_gone(b),
        }
    }
}

impl Place {
    fn holds(&self, site: &str, center: &str, member: &str) -> bool {
        match self {
            Self::Member(name) => name == member,
            Self::Center(name) => name == center,
            Self::Site(name) => name == site,
        }
    }
}

/// Every single fault: members, centers, sites of several centers, links and their two directions.
pub(super) fn all(manifest: &Manifest) -> Vec<Fault> {
    let members = manifest.members().map(|(_, member)| Place::Member(member.name.clone()));
    let centers = manifest.centers().map(|center| Place::Center(center.name.clone()));
    let sites = manifest.sites().into_iter().map(|site| Place::Site(site.to_owned()));
    let mut faults: Vec<Fault> = members.chain(centers).chain(sites).map(Fault::Lost).collect();
    let names: Vec<&String> = manifest.centers().map(|center| &center.name).collect();
    for (at, a) in names.iter().enumerate() {
        for b in &names[at + 1..] {
            faults.push(Fault::cut(a, b));
            faults.push(Fault::Deaf((*a).clone(), (*b).clone()));
            faults.push(Fault::Deaf((*b).clone(), (*a).clone()));
        }
    }
    faults
}

/// Members by their place in the manifest.
#[derive(Clone, Debug)]
pub(super) struct World {
    members: Vec<Node>,
    /// Round trips in milliseconds, by member and member.
    trips: Vec<Vec<f64>>,
    /// Whether what the first sends arrives at the second.
    arrives: Vec<Vec<bool>>,
    /// Voters that must agree.
    majority: usize,
}

#[derive(Clone, Debug)]
struct Node {
    name: String,
    center: String,
    site: String,
    votes: bool,
    runs: bool,
    /// Who should lead comes first.
    rank: usize,
}

impl World {
    pub(super) fn of(manifest: &Manifest) -> Self {
        let preference = manifest.preference();
        let node = |(center, member): (
            &crate::centers::planning::manifest::Center,
            &crate::centers::planning::manifest::Member,
        )| Node {
            name: member.name.clone(),
            center: center.name.clone(),
            site: center.site.clone(),
            votes: !member.learner,
            runs: true,
            rank: preference.iter().position(|name| *name == center.name).unwrap_or(usize::MAX),
        };
        let members: Vec<Node> = manifest.members().map(node).collect();
        let trip = |a, b| manifest.round_trip_ms(a, b);
        let trips =
            manifest.members().map(|(a, _)| manifest.members().map(|(b, _)| trip(a, b)).collect());
        let voters = members.iter().filter(|member| member.votes).count();
        Self {
            trips: trips.collect(),
            arrives: vec![vec![true; members.len()]; members.len()],
            majority: voters / 2 + 1,
            members,
        }
    }

    pub(super) fn without(mut self, fault: &Fault) -> Self {
        match fault {
            Fault::Lost(place) => {
                for member in &mut self.members {
                    member.runs &= !place.holds(&member.site, &member.center, &member.name);
                }
            }
            Fault::Cut(a, b) => {
                self.silence(a, b);
                self.silence(b, a);
            }
            Fault::Deaf(from, to) => self.silence(from, to),
        }
        self
    }

    fn silence(&mut self, from: &str, to: &str) {
        for (a, arrives) in self.arrives.iter_mut().enumerate() {
            for (b, arrives) in arrives.iter_mut().enumerate() {
                *arrives &= !(self.members[a].center == from && self.members[b].center == to);
            }
        }
    }

    /// Voters that hear `leader` and that it hears, itself included.
    fn followers(&self, leader: usize) -> impl Iterator<Item = usize> {
        (0..self.members.len()).filter(move |&at| {
            let (member, both) =
                (&self.members[at], self.arrives[leader][at] && self.arrives[at][leader]);
            member.runs && member.votes && both
        })
    }

    /// Whether the member `name` has what `leader` writes, and says so.
    pub(super) fn reaches(&self, leader: usize, name: &str) -> bool {
        let at = self.members.iter().position(|member| member.name == name);
        at.is_some_and(|at| {
            self.members[at].runs && self.arrives[leader][at] && self.arrives[at][leader]
        })
    }

    pub(super) fn can_lead(&self, at: usize) -> bool {
        self.members[at].runs
            && self.members[at].votes
            && self.followers(at).count() >= self.majority
    }

    /// Whom the preference of centers makes the leader, in the end.
    pub(super) fn best_leader(&self) -> Option<usize> {
        let able = (0..self.members.len()).filter(|&at| self.can_lead(at));
        able.min_by_key(|&at| (self.members[at].rank, at))
    }

    /// Until the last voter that a write needs has answered.
    pub(super) fn write_ms(&self, leader: usize) -> Option<f64> {
        let others = self.followers(leader).filter(|&at| at != leader);
        let mut trips: Vec<f64> = others.map(|at| self.trips[leader][at]).collect();
        trips.sort_by(f64::total_cmp);
        let needed = self.majority - 1;
        if needed == 0 { Some(0.0) } else { trips.get(needed - 1).copied() }
    }

    /// Until the most distant voter has answered.
    pub(super) fn farthest_ms(&self, leader: usize) -> f64 {
        self.followers(leader).map(|at| self.trips[leader][at]).fold(0.0, f64::max)
    }

    pub(super) fn has_lost_a_majority(&self) -> bool {
        self.members.iter().filter(|member| !member.runs && member.votes).count() >= self.majority
    }

    /// How old the last write of `leader` is when it arrives at the nearest member that is `left`.
    pub(super) fn lag_ms(&self, leader: usize, left: &Self) -> Option<f64> {
        let running = (0..self.members.len()).filter(|&at| left.members[at].runs);
        running.map(|at| self.trips[leader][at] / 2.0).min_by(f64::total_cmp)
    }

    /// The most further members that may fail, whichever they are, while somebody can lead.
    pub(super) fn tolerates(&self) -> usize {
        // As sets of bits: this is asked for hundreds of combinations of faults.
        let bit = |at: usize| 1_u32 << at;
        let voters =
            (0..self.members.len()).filter(|&at| self.members[at].runs && self.members[at].votes);
        let voters: Vec<usize> = voters.collect();
        let followers: Vec<(u32, u32)> = voters
            .iter()
            .map(|&leader| (bit(leader), self.followers(leader).fold(0, |set, at| set | bit(at))))
            .collect();
        let survives = |failed: u32| {
            followers.iter().any(|(leader, set)| {
                leader & failed == 0 && (set & !failed).count_ones() as usize >= self.majority
            })
        };
        let all: Vec<u32> = voters.iter().map(|&at| bit(at)).collect();
        (1..=FURTHER_MAX).take_while(|&count| whichever(&all, count, 0, &survives)).count()
    }
}

/// Whether `survives` holds for every choice of `count` of `members` beside those that have `failed`.
fn whichever(members: &[u32], count: usize, failed: u32, survives: &impl Fn(u32) -> bool) -> bool {
    if count == 0 {
        return survives(failed);
    }
    let each = members.iter().enumerate();
    each.fold(true, |holds, (at, member)| {
        holds && whichever(&members[at + 1..], count - 1, failed | member, survives)
    })
}
