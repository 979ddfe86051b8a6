//! The peer address table, shared by all lanes and derived from the membership.
//!
//! Every dial looks up the address here, so a URL change takes effect without a leader change. Each
//! address has a generation; a dialer that is backing off retries immediately when it changes.
//!
//! The URLs that a peer advertises itself are a fallback for when the membership's URLs fail. This
//! keeps a moved member reachable, as it is in etcd, which sends over connections that the member
//! opened.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;

use crate::types::{Membership, NodeId, Peer};

/// The current address of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Address {
    pub(crate) urls: Arc<[String]>,
    /// URLs that the member advertises, if they differ from the membership's.
    pub(crate) advertised: Option<Arc<[String]>>,
    /// Changes on every update of the address.
    pub(crate) generation: u64,
}

/// Returns whether both lists hold the same URLs, in any order.
pub(crate) fn same_urls(left: &[String], right: &[String]) -> bool {
    left.len() == right.len() && left.iter().all(|url| right.contains(url))
}

/// Addresses of all members.
#[derive(Debug, Default)]
pub(crate) struct Addresses {
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    members: BTreeMap<NodeId, Address>,
    /// The most recently assigned generation.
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
    /// Applies `membership` and returns the members whose URLs changed.
    pub(crate) fn update(&self, membership: &Membership) -> Vec<NodeId> {
        let mut table = self.table.lock();
        // A member without a membership keeps the addresses that it was configured with.
        let is_empty = membership.nodes().next().is_none();
        table.members.retain(|id, _| is_empty || membership.get_node(id).is_some());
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

    /// Adds a member that openraft contacts before it publishes the membership that contains it.
    pub(crate) fn insert_if_absent(&self, id: NodeId, peer: &Peer) {
        let mut table = self.table.lock();
        if !table.members.contains_key(&id) {
            table.set(id, peer.peer_urls.clone().into());
        }
    }

    /// Cancels the dial backoff for member `id`, which has just connected to this member.
    pub(crate) fn reset_backoff(&self, id: NodeId) {
        let mut table = self.table.lock();
        if let Some(urls) = table.members.get(&id).map(|address| address.urls.clone()) {
            table.set(id, urls);
        }
    }

    /// Records the URLs that member `id` advertises. Returns `true` if they are new and differ from
    /// the membership's.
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

    /// Returns the address of `id`, or `None` if it is not a member.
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
        assert!(addresses.update(&membership(&[(1, "http://a"), (2, "http://b")])).is_empty());
        assert_eq!(addresses.get(2), Some(second.clone()), "nothing changed");
        addresses.insert_if_absent(2, &Peer::from_url("http://older"));
        assert_eq!(addresses.get(2), Some(second.clone()), "already present");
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
        assert_eq!(addresses.get(2).unwrap().advertised, None, "the membership has the URL now");
        addresses.update(&membership(&[(1, "http://a")]));
        addresses.reset_backoff(2);
        assert_eq!(addresses.get(2), None, "member was removed");
    }
}
