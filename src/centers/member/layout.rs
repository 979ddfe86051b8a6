//! The parts of a deployment's configuration that change while a member runs: a reload changes its
//! members, and a switchover its primary site.

use std::sync::Arc;

use parking_lot::RwLock;

use crate::{
    centers::rules::{durability::is_spread, promotion::Sites},
    config::{CenterMember, Config},
};

/// The members and centers of a deployment.
#[derive(Debug, Default)]
pub(crate) struct Layout {
    /// Empty without a manifest.
    pub(crate) members: Vec<CenterMember>,
    /// The centers in leader preference order. The first is in the primary site.
    pub(crate) preference: Vec<String>,
    /// Empty without a manifest.
    pub(crate) primary_site: String,
    /// The number of `members` outside the primary site, or 0 if `is_spread`.
    pub(crate) remote_members: usize,
    /// Whether Raft alone survives the loss of any site, so that none is remote.
    pub(crate) is_spread: bool,
}

impl Layout {
    /// `switched_to` takes the place of the configured primary site, if that site has members.
    pub(crate) fn new(config: &Config, switched_to: Option<&str>) -> Self {
        let (members, mut preference) =
            (config.center_members.clone(), config.leader_preference.clone());
        let switched_to = switched_to.filter(|site| members.iter().any(|it| it.site == *site));
        if let Some(site) = switched_to {
            preference.sort_by_key(|center| {
                !members.iter().any(|member| member.center == *center && member.site == site)
            });
        }
        let primary_site = switched_to.or(config.primary_site()).unwrap_or_default().to_owned();
        let is_learner = |name: &str| config.initial_learners.members().any(|it| it.0 == name);
        let voters = members.iter().filter(|member| !is_learner(&member.name));
        let is_spread = is_spread(voters.map(|member| member.site.as_str()));
        let remote = members.iter().filter(|member| !is_spread && member.site != primary_site);
        let remote_members = remote.count();
        Self { members, preference, primary_site, remote_members, is_spread }
    }

    pub(crate) fn sites(&self) -> Sites<'_> {
        Sites { primary: &self.primary_site, remote_members: self.remote_members }
    }
}

/// The current [`Layout`]. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedLayout(Arc<RwLock<Arc<Layout>>>);

impl SharedLayout {
    pub(crate) fn new(layout: Layout) -> Self {
        Self(Arc::new(RwLock::new(Arc::new(layout))))
    }

    pub(crate) fn get(&self) -> Arc<Layout> {
        Arc::clone(&self.0.read())
    }

    pub(crate) fn set(&self, layout: Layout) {
        *self.0.write() = Arc::new(layout);
    }
}
