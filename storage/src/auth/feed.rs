//! A queue that carries login changes from apply to the member's token store.

use std::sync::Arc;

use super::TokenDigest;

/// Maximum number of queued changes.
const CHANGES_MAX: usize = 65_536;

/// A change to the set of valid tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LoginChange {
    /// A token was issued.
    Issued {
        /// User name.
        name: Arc<str>,
        /// Digest of the token.
        token: TokenDigest,
        /// Log index of the login: part of the token.
        index: u64,
    },
    /// A user's tokens were revoked because the user was deleted or its password changed.
    Revoked {
        /// User name.
        name: String,
    },
    /// All tokens were revoked because authentication was disabled.
    AllRevoked,
}

/// The changes drained from the feed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoginChanges {
    /// Earlier changes were lost, so all earlier tokens must be invalidated.
    pub gap: bool,
    /// The changes, in apply order.
    pub changes: Vec<LoginChange>,
}

/// A bounded queue of changes. On overflow it drops them and reports a gap.
#[derive(Debug)]
pub(crate) struct LoginFeed(LoginChanges);

impl Default for LoginFeed {
    /// Starts with a gap, because earlier changes are unknown.
    fn default() -> Self {
        Self(LoginChanges { gap: true, changes: Vec::new() })
    }
}

impl LoginFeed {
    pub(crate) fn push(&mut self, change: LoginChange) {
        if self.0.changes.len() >= CHANGES_MAX {
            *self = Self::default();
        }
        self.0.changes.push(change);
    }

    pub(crate) fn has_pending(&self) -> bool {
        self.0.gap || !self.0.changes.is_empty()
    }

    /// Drains the changes queued since the last call.
    pub(crate) fn take(&mut self) -> LoginChanges {
        std::mem::take(&mut self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_gap_once_and_keeps_later_changes() {
        let mut feed = LoginFeed::default();
        feed.push(LoginChange::AllRevoked);
        let first = LoginChanges { gap: true, changes: vec![LoginChange::AllRevoked] };
        assert_eq!(feed.take(), first, "a login right after startup or a snapshot is kept");
        assert!(!feed.has_pending());
        for _ in 0..=CHANGES_MAX {
            feed.push(LoginChange::AllRevoked);
        }
        assert_eq!(feed.take(), first);
        assert_eq!(feed.take(), LoginChanges::default());
    }
}
