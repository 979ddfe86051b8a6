//! The parts of a deployment's configuration that change while a member runs: a reload changes its
//! members, and a switchover its primary site.

use std::sync::Arc;

use parking_lot::RwLock;

use crate::{
    centers::rules::promotion::Sites,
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
    /// The number of `members` outside the primary site.
    pub(crate) remote_members: usize,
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
        let remote_members = members.iter().filter(|member| member.site != primary_site).count();
        Self { members, preference, primary_site, remote_members }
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
