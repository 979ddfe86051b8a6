//! Decides which node holds one address, from what the nodes hear of each other on their network.
//!
//! The holder announces the address every second. When that stops, the other candidates probe for
//! it, which a live kernel answers even without its agent. If nothing answers, they take it in order
//! of rank, so the first one's announcement stops the others. A holder is not displaced by a better
//! ranked node, only by one that knows from newer objects that it is no longer a candidate.
//!
//! If two nodes hold the address, as after a partition, the one with the newer objects keeps it, or
//! else the better ranked one. The rule needs no shared state, so it works without the API server.
//!
//! Pure: time is the number of calls of [`Election::tick`]. A node that was stalled therefore still
//! sends all of its probes before it takes over.

use std::{collections::BTreeSet, net::Ipv4Addr, sync::Arc, time::Duration};

/// The interval between two calls of [`Election::tick`].
pub(super) const TICK: Duration = Duration::from_millis(250);
/// Ticks between two announcements.
const ANNOUNCE_TICKS: u32 = 4;
/// Ticks of silence after which a candidate sends a probe on every tick.
const PROBE_TICKS: u32 = 6;
/// Ticks of silence after which the address is vacant.
const VACANT_TICKS: u32 = 12;
/// Ticks by which each rank waits longer than the previous one.
const RANK_TICKS: u32 = 2;
/// Nodes of this and all worse ranks wait equally long, which bounds the failover time.
const RANK_MAX: usize = 3;

/// What a node knows about an address from the API.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct View {
    /// The addresses of the nodes that may hold it.
    pub(super) candidates: Arc<BTreeSet<Ipv4Addr>>,
    /// The highest resource version of the objects that determine the candidates.
    pub(super) revision: u64,
}

/// A node's statement that it holds an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Claim {
    /// The node's own address.
    pub(super) node: Ipv4Addr,
    /// The [`View::revision`] of that node.
    pub(super) revision: u64,
}

/// What a node has to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Announce(Claim),
    Probe,
}

/// One node's state for one address.
#[derive(Clone, Copy, Debug)]
pub(super) struct Election {
    address: Ipv4Addr,
    node: Ipv4Addr,
    /// The ticks since this node's last announcement, or `None` if it does not hold the address.
    held: Option<u32>,
    /// The last claim of another node.
    holder: Option<Claim>,
    /// Ticks since another host was heard to have the address.
    silent: u32,
    /// Ticks for which this node has been a candidate without any node claiming the address.
    unclaimed: u32,
    /// Ticks for which the address has been free to take.
    vacant: u32,
}

impl Election {
    /// Returns the state of `node`, which has heard nothing yet.
    pub(super) fn new(address: Ipv4Addr, node: Ipv4Addr, is_held: bool) -> Self {
        let held = is_held.then_some(ANNOUNCE_TICKS);
        Self { address, node, held, holder: None, silent: PROBE_TICKS, unclaimed: 0, vacant: 0 }
    }

    pub(super) fn is_held(&self) -> bool {
        self.held.is_some()
    }

    /// Returns whether a host has kept this node from taking the address for longer than a node
    /// without an agent could, whose addresses expire after `lifetime`.
    pub(super) fn is_blocked(&self, lifetime: Duration) -> bool {
        TICK * self.unclaimed > lifetime + TICK * 2 * VACANT_TICKS
    }

    /// Records that another host has the address. A reply from a kernel has no `claim`.
    pub(super) fn hear(&mut self, claim: Option<Claim>, view: &View) {
        if claim.is_some_and(|claim| claim.node == self.node) {
            return;
        }
        self.silent = 0;
        let Some(claim) = claim else { return };
        (self.holder, self.unclaimed) = (Some(claim), 0);
        if self.is_held() {
            let is_stronger =
                (view.revision, self.score(self.node)) > (claim.revision, self.score(claim.node));
            // The neighbors have heard the other node too, so the winner announces at once.
            self.held = is_stronger.then_some(ANNOUNCE_TICKS);
        }
    }

    /// Lets one [`TICK`] pass.
    pub(super) fn tick(&mut self, view: &View) -> Option<Action> {
        if !view.candidates.contains(&self.node) {
            *self = Self { holder: self.holder, ..Self::new(self.address, self.node, false) };
            return None;
        }
        let announcement = Action::Announce(Claim { node: self.node, revision: view.revision });
        if let Some(ticks) = &mut self.held {
            *ticks = if *ticks + 1 >= ANNOUNCE_TICKS { 0 } else { *ticks + 1 };
            return (*ticks == 0).then_some(announcement);
        }
        self.silent = self.silent.saturating_add(1);
        self.unclaimed = self.unclaimed.saturating_add(1);
        let is_deposed = self.holder.is_some_and(|holder| {
            holder.revision < view.revision && !view.candidates.contains(&holder.node)
        });
        self.vacant = if is_deposed || self.silent >= VACANT_TICKS { self.vacant + 1 } else { 0 };
        if self.vacant > 0 && self.vacant > self.rank(view) * RANK_TICKS {
            *self = Self { held: Some(0), ..Self::new(self.address, self.node, true) };
            return Some(announcement);
        }
        (self.silent >= PROBE_TICKS).then_some(Action::Probe)
    }

    /// Returns the number of better candidates, other than the one that has just lost the address.
    fn rank(&self, view: &View) -> u32 {
        let (own, lost) = (self.score(self.node), self.holder.map(|holder| holder.node));
        let better = view.candidates.iter().filter(|node| self.score(**node) > own);
        better.filter(|node| Some(**node) != lost).take(RANK_MAX).map(|_| 1).sum()
    }

    /// Orders the nodes differently for each address, which spreads the addresses over them. All
    /// versions must agree on it. Source: the finalizer of SplitMix64, which has no collisions.
    fn score(&self, node: Ipv4Addr) -> u64 {
        let bits = u64::from(self.address.to_bits()) << 32 | u64::from(node.to_bits());
        let bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        bits ^ (bits >> 31)
    }
}
