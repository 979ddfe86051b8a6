//! The record of which site is the primary one. `rules::switchover` describes its states.

use serde::{Deserialize, Serialize};

use super::MemberReport;

/// A member's record of the primary site. Members adopt the greatest one that a peer reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Primary {
    /// The last epoch whose promotion interrupted a switchover, or 0.
    pub epoch: u64,
    /// The number of changes since then.
    pub generation: u32,
    /// The site, or `None` for that of the manifest's production center.
    pub site: Option<String>,
    /// Whether a switchover has started and not finished.
    pub is_switching: bool,
}

impl Primary {
    /// Returns the greatest record of `members`. A restore starts again with the manifest's site.
    pub fn newest<'a>(members: impl IntoIterator<Item = &'a MemberReport>) -> Self {
        let records =
            members.into_iter().filter_map(|it| Some((it.restored_us, it.primary.as_ref()?)));
        records.max().map(|(_, record)| record.clone()).unwrap_or_default()
    }

    /// Returns the next record on the way to `site`, or `None` once voters and the ack set may move.
    #[must_use]
    pub fn toward(&self, site: &str) -> Option<Self> {
        if !self.is_switching {
            return Some(Self { is_switching: true, ..self.successor() });
        }
        (self.site.as_deref() != Some(site))
            .then(|| Self { site: Some(site.to_owned()), ..self.successor() })
    }

    /// Returns the record that ends the switchover. Every member must have applied the new ack set.
    #[must_use]
    pub fn finished(&self) -> Self {
        Self { is_switching: false, ..self.successor() }
    }

    /// Returns whether a command may replace this record with `next`. Commands ask the members in
    /// the same order, so only one of two competing records gets past the first member.
    #[must_use]
    pub fn accepts(&self, next: &Self) -> bool {
        self == next || (next.epoch, next.generation) > (self.epoch, self.generation)
    }

    fn successor(&self) -> Self {
        Self { generation: self.generation.saturating_add(1), ..self.clone() }
    }
}
