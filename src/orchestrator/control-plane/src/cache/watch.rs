//! A watch on the cache: a cursor into the history of one resource.

use std::sync::Arc;

use tripod_kube_api::kinds::{Resource, ResourceId};
use tripod_storage::Revision;

use super::{Change, Scope, TooOld, WatchCache};

/// A watch on one resource.
#[derive(Debug)]
pub struct Watch {
    cache: Arc<WatchCache>,
    id: ResourceId,
    scope: Scope,
    after: Revision,
    notifier: tokio::sync::watch::Receiver<()>,
}

impl WatchCache {
    /// Watches a resource for changes after the given revision.
    #[must_use]
    pub fn watch(self: &Arc<Self>, resource: &Resource, after: Revision) -> Watch {
        self.watch_scope(resource, Scope::All, after)
    }

    /// Like [`WatchCache::watch`], but is woken only by changes within `scope`, and returns only
    /// those.
    #[must_use]
    pub fn watch_scope(
        self: &Arc<Self>,
        resource: &Resource,
        scope: Scope,
        after: Revision,
    ) -> Watch {
        let mut state = self.state.write();
        let start = after.min(state.revision);
        let mut notifier = state.collection_mut(resource.id).history.subscribe(&scope, start);
        notifier.mark_changed();
        Watch { cache: Arc::clone(self), id: resource.id, scope, after, notifier }
    }
}

impl Watch {
    /// Waits for at least one change. Cancel safe.
    ///
    /// # Errors
    /// Returns [`TooOld`] if the next changes were evicted, or if the resource is no longer served
    /// and all its changes have been delivered.
    pub async fn next(&mut self) -> Result<Vec<Arc<Change>>, TooOld> {
        loop {
            self.changed().await;
            let changes = self.try_next()?;
            if !changes.is_empty() {
                return Ok(changes);
            }
        }
    }

    /// Returns all available changes without waiting.
    ///
    /// # Errors
    /// Same as [`Watch::next`].
    pub fn try_next(&mut self) -> Result<Vec<Arc<Change>>, TooOld> {
        let (mut changes, mut has_more) = self.read()?;
        while has_more {
            let (next, is_partial) = self.read()?;
            changes.extend(next);
            has_more = is_partial;
        }
        Ok(changes)
    }

    /// Returns a bounded batch of changes without waiting, and whether more are available.
    pub(crate) fn read(&mut self) -> Result<(Vec<Arc<Change>>, bool), TooOld> {
        let state = self.cache.state.read();
        let too_old = TooOld { requested: self.after, oldest: state.revision };
        let history = &state.collections.get(&self.id).ok_or(too_old)?.history;
        let is_served = state.catalog.get(self.id).is_some();
        let result = history.read(&self.scope, self.after);
        // Do not wait for another change before reporting the end of the watch.
        if result.is_err() || !is_served {
            self.notifier.mark_changed();
        }
        let (changes, has_more) = result?;
        self.after = match changes.last() {
            None if !is_served => return Err(too_old),
            Some(last) if has_more => {
                self.notifier.mark_changed();
                last.revision
            }
            _ => self.after.max(state.revision),
        };
        Ok((changes, has_more))
    }

    /// Waits until [`Watch::read`] may have something to return. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        // The channel cannot close while this watch is subscribed.
        let _ = self.notifier.changed().await;
    }

    /// Returns whether the resource has been removed from the catalog.
    pub(crate) fn is_resource_removed(&self) -> bool {
        self.cache.state.read().catalog.get(self.id).is_none()
    }

    /// Returns the revision up to which all changes have been delivered.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.after
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut state = self.cache.state.write();
        state.collection_mut(self.id).history.unsubscribe(&self.scope);
        if state.catalog.get(self.id).is_none() {
            state.drop_unused_collections();
        }
    }
}
