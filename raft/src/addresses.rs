//! Where each member is reached: one table for every lane, fed by the membership.
//!
//! Nobody keeps an address: each dial asks here, so a member that moves is found again without a change
//! of the leader. An address has an edition, by which whoever waits before the next attempt sees that
//! there is a reason not to.
//!
//! What a member itself says of its address counts less: it is tried where the membership's fails. So a member
//! that was moved is found, as from etcd, which sends over connections that the member has opened.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;

use crate::types::{Membership, NodeId, Peer};

/// Where a member is reached now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Address {
    pub(crate) urls: Arc<[String]>,
    /// Where else it says that it is reached.
    pub(crate) advertised: Option<Arc<[String]>>,
    /// Differs from that of every earlier address of the member.
    pub(crate) generation: u64,
}

/// The same URLs, in any order.
pub(crate) fn same_urls(left: &[String], right: &[String]) -> bool {
    left.len() == right.len() && left.iter().all(|url| right.contains(url))
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Addresses {
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    members: BTreeMap<NodeId, Address>,
    /// Editions given so far.
    last_generation: u64,
}

impl Table {
    fn set(&mut self, id: NodeId, urls: Arc<[String]>) {
        self.last_generation += 1;
        let advertised = self.members.get(&id).and_then(|address| address.advertised.clone());
        let advertised = advertised.filter(|advertised| *advertised != urls);
        self.members.insert(id, Address { urls, advertised, generation: self.last_generation });
    }
}

impl Addresses {
    /// Takes over `membership`; members that are reached elsewhere than before.
    pub(crate) fn update(&self, membership: &Membership) -> Vec<NodeId> {
        let mut table = self.table.lock();
        table.members.retain(|id, _| membership.get_node(id).is_some());
        let mut moved = Vec::new();
        for (&id, peer) in membership.nodes() {
            let known = table.members.get(&id).map(|address| &*address.urls);
            if known == Some(&peer.peer_urls) {
                continue;
            }
            if known.is_some() {
                moved.push(id);
            }
            table.set(id, peer.peer_urls.clone().into());
        }
        moved
    }

    /// Makes a member known that consensus calls before it has published the membership with it.
    pub(crate) fn insert_if_absent(&self, id: NodeId, peer: &Peer) {
        let mut table = self.table.lock();
        if !table.members.contains_key(&id) {
            table.set(id, peer.peer_urls.clone().into());
        }
    }

    /// Member `id` has called: whoever waits before dialing it need not.
    pub(crate) fn reset_backoff(&self, id: NodeId) {
        let mut table = self.table.lock();
        if let Some(urls) = table.members.get(&id).map(|address| address.urls.clone()) {
            table.set(id, urls);
        }
    }

    /// Member `id` says that it is reached at `urls`; true where that is news and not what the membership says.
    pub(crate) fn set_advertised(&self, id: NodeId, urls: Vec<String>) -> bool {
        let mut table = self.table.lock();
        let Some(address) = table.members.get_mut(&id) else { return false };
        if same_urls(&address.urls, &urls) {
            address.advertised = None;
            return false;
        }
        if address.advertised.as_deref() == Some(&*urls) {
            return false;
        }
        address.advertised = Some(urls.into());
        let known = address.urls.clone();
        table.set(id, known);
        true
    }

    /// Where member `id` is reached, if it is one.
    pub(crate) fn get(&self, id: NodeId) -> Option<Address> {
        self.table.lock().members.get(&id).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn membership(urls: &[(NodeId, &str)]) -> Membership {
        let nodes: BTreeMap<NodeId, Peer> =
            urls.iter().map(|(id, url)| (*id, Peer::from_url(*url))).collect();
        Membership::from(nodes)
    }

    #[test]
    fn membership_takes_precedence_and_changes_bump_generation() {
        let addresses = Addresses::default();
        addresses.insert_if_absent(2, &Peer::from_url("http://typo"));
        let first = addresses.get(2).unwrap();
        let moved = addresses.update(&membership(&[(1, "http://a"), (2, "http://b")]));
        assert_eq!(moved, [2]);
        let second = addresses.get(2).unwrap();
        assert_eq!(*second.urls, ["http://b"]);
        assert_ne!(first.generation, second.generation);
        assert_eq!(addresses.update(&membership(&[(1, "http://a"), (2, "http://b")])), []);
        assert_eq!(addresses.get(2), Some(second.clone()), "nothing changed");
        addresses.insert_if_absent(2, &Peer::from_url("http://older"));
        assert_eq!(addresses.get(2), Some(second.clone()), "it is known");
        addresses.reset_backoff(2);
        let third = addresses.get(2).unwrap();
        assert_eq!(third.urls, second.urls);
        assert_ne!(third.generation, second.generation);
        assert!(!addresses.set_advertised(2, vec!["http://b".into()]), "matches the membership");
        assert!(addresses.set_advertised(2, vec!["http://c".into()]));
        assert!(!addresses.set_advertised(2, vec!["http://c".into()]), "unchanged");
        let fourth = addresses.get(2).unwrap();
        assert_eq!(
            (&*fourth.urls, fourth.advertised.as_deref()),
            (&["http://b".into()][..], Some(&["http://c".into()][..]))
        );
        assert_ne!(third.generation, fourth.generation);
        addresses.update(&membership(&[(1, "http://a"), (2, "http://c")]));
        assert_eq!(addresses.get(2).unwrap().advertised, None, "the membership says so now");
        addresses.update(&membership(&[(1, "http://a")]));
        addresses.reset_backoff(2);
        assert_eq!(addresses.get(2), None, "it has left");
    }
}
