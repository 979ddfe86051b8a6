//! `--center-members`: the members of a multi-center deployment, as its manifest lists them.
//!
//! The Raft membership cannot serve this purpose: it is unavailable before Raft starts, and a
//! promotion drops the very members that must be fenced.

use std::{collections::BTreeSet, fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use super::{Config, Url};

/// Maximum number of entries. Every member polls all others.
pub(crate) const CENTER_MEMBERS_MAX: usize = 32;

/// One member, written as `NAME=SITE/CENTER@CLIENT_URL`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct CenterMember {
    /// The member's name.
    pub name: String,
    /// Its site.
    pub site: String,
    /// Its center.
    pub center: String,
    /// The TCP URL of its client port.
    pub client_url: Url,
}

impl FromStr for CenterMember {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (name, rest) = text.split_once('=')?;
            let (location, url) = rest.split_once('@')?;
            let (site, center) = location.split_once('/')?;
            let client_url = url.parse().ok().filter(|url: &Url| !url.scheme().is_unix())?;
            let [name, site, center] = [name, site, center].map(str::to_owned);
            let is_complete = !(name.is_empty() || site.is_empty() || center.is_empty());
            is_complete.then_some(Self { name, site, center, client_url })
        };
        parse().ok_or_else(|| format!("center member {text:?} must be NAME=SITE/CENTER@CLIENT_URL"))
    }
}

impl fmt::Display for CenterMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}/{}@{}", self.name, self.site, self.center, self.client_url)
    }
}

impl TryFrom<String> for CenterMember {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<CenterMember> for String {
    fn from(member: CenterMember) -> Self {
        member.to_string()
    }
}

impl Config {
    /// Returns the site of the most preferred center, if `center_members` lists that center.
    #[must_use]
    pub fn primary_site(&self) -> Option<&str> {
        let center = self.leader_preference.first()?;
        let member = self.center_members.iter().find(|member| member.center == *center)?;
        Some(&member.site)
    }

    /// The keys of the configuration file that [`Config::reloaded`] takes over.
    #[doc(hidden)]
    pub const RELOADED_KEYS: [&str; 5] = [
        "center-members",
        "leader-preference",
        "initial-cluster",
        "initial-cluster-state",
        "initial-learners",
    ];

    /// Returns this configuration with the members and centers of `new`, which need no restart. It
    /// is unchanged unless both belong to the same member of a deployment with the same primary site.
    #[doc(hidden)]
    #[must_use]
    pub fn reloaded(&self, new: &Self) -> Self {
        let reloaded = Self {
            center_members: new.center_members.clone(),
            leader_preference: new.leader_preference.clone(),
            initial_cluster: new.initial_cluster.clone(),
            initial_cluster_state: new.initial_cluster_state,
            initial_learners: new.initial_learners.clone(),
            ..self.clone()
        };
        let is_same = self.primary_site().is_some_and(|site| new.primary_site() == Some(site));
        if is_same && reloaded.has_valid_center_members() { reloaded } else { self.clone() }
    }

    pub(super) fn has_valid_center_members(&self) -> bool {
        let members = &self.center_members;
        let names: BTreeSet<&str> = members.iter().map(|member| member.name.as_str()).collect();
        let is_self = |member: &CenterMember| {
            (&member.name, &member.site, &member.center) == (&self.name, &self.site, &self.center)
        };
        members.is_empty()
            || names.len() == members.len()
                && members.len() <= CENTER_MEMBERS_MAX
                && members.iter().any(is_self)
                && self.primary_site().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_complete_entries_only() {
        let text = "p1=east/production@https://[::1]:2379";
        assert_eq!(text.parse::<CenterMember>().unwrap().to_string(), text);
        for invalid in ["p1", "p1=east@http://a:1", "=a/b@http://a:1", "p1=a/b@unix://a:1"] {
            assert!(invalid.parse::<CenterMember>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn list_must_contain_this_member_and_the_preferred_center() {
        let is_valid = |members: &[&str]| {
            let entry = |member| format!("{member}@http://a:1").parse().unwrap();
            let config = Config {
                name: "r1".into(),
                site: "west".into(),
                center: "r".into(),
                leader_preference: vec!["p".into()],
                center_members: members.iter().map(entry).collect(),
                ..Config::default()
            };
            config.has_valid_center_members()
        };
        assert!(is_valid(&[]) && is_valid(&["p1=east/p", "r1=west/r"]));
        assert!(!is_valid(&["p1=east/p"]) && !is_valid(&["r1=west/r"]));
        assert!(!is_valid(&["p1=east/p", "r1=east/r"]));
        assert!(!is_valid(&["p1=east/p", "p1=east/p", "r1=west/r"]));
    }
}
