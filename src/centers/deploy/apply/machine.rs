//! What is known about one machine.

use std::collections::BTreeSet;

use serde_json::{Map, Value};
use tripod_common::durability::Durability;

use super::{Step, StepKind};
use crate::{
    centers::{
        deploy::{manifest::Manifest, rendered},
        protocol::{MemberReport, MembershipEntry},
    },
    config::{CenterMember, Config, Url},
};

/// The result of inspecting a machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MachineState {
    /// The installed configuration file.
    pub config: Option<String>,
    /// Whether the data directory belongs to a member.
    pub has_data: bool,
    /// Whether the member's process runs.
    pub is_running: bool,
    /// What the service last said, for error messages.
    pub status: String,
    /// What else than the configuration differs and needs a restart, such as the binary.
    pub needs_restart: Vec<String>,
    /// The files that differ and need no restart, such as certificates.
    pub outdated: Vec<String>,
    /// Why the machine is unfit for a member, each with a remedy.
    pub faults: Vec<String>,
}

/// An installed configuration file. It may be that of another release.
#[derive(Clone, Debug, Default)]
pub struct Installed(Map<String, Value>);

impl Installed {
    /// Returns no settings if `text` is malformed.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        Self(
            crate::config::input::settings(text)
                .into_iter()
                .flatten()
                .map(|(_, key, value)| (key, value))
                .collect(),
        )
    }

    pub(super) fn text(&self, key: &str) -> &str {
        self.0.get(key).and_then(Value::as_str).unwrap_or_default()
    }

    /// Returns the name of its cluster.
    #[must_use]
    pub fn cluster(&self) -> &str {
        self.text("initial-cluster-token")
    }

    /// Returns the members of the manifest that it was rendered from.
    #[must_use]
    pub fn members(&self) -> Vec<CenterMember> {
        let entries = self.0.get("center-members").and_then(Value::as_array).into_iter().flatten();
        let entries = entries.take(crate::config::CENTER_MEMBERS_MAX);
        entries.filter_map(|entry| entry.as_str()?.parse().ok()).collect()
    }

    /// Returns what it means that `manifest` makes `site` the default durability, unless it is already.
    #[must_use]
    pub fn durability_change(&self, manifest: &Manifest) -> Option<String> {
        let was_site = self.text("default-durability") == "site";
        if was_site || manifest.durability() != Durability::Site || manifest.is_spread() {
            return None;
        }
        let (ms, site) = (manifest.round_trips().between_sites, manifest.primary_site());
        let seconds = (3 * rendered::election_timeout_ms(manifest)).div_ceil(1_000);
        let when_lost = match manifest.requires_remote_quorum() {
            true => "stop until it returns".to_owned(),
            false => format!("pause for about {seconds} s, and then go on without it"),
        };
        let unless = if manifest.tiebreaker.is_some() { ", and remove the tiebreaker" } else { "" };
        Some(format!(
            "the default durability changes from quorum to site, so that acknowledged writes survive \
             the loss of {site}. Each write then waits for the remote site, which takes about {ms} ms. \
             When that site is lost, writes {when_lost}. To keep quorum, set 'durability: quorum' in \
             the manifest{unless}"
        ))
    }

    /// Returns its own member.
    pub(super) fn member(&self) -> Option<CenterMember> {
        self.members().into_iter().find(|member| member.name == self.text("name"))
    }

    /// Returns the site of that manifest's production center.
    pub(super) fn primary_site(&self) -> Option<String> {
        let center = self.0.get("leader-preference")?.get(0)?.as_str()?;
        self.members().into_iter().find(|it| it.center == center).map(|it| it.site)
    }

    pub(super) fn is(&self, member: &CenterMember) -> bool {
        self.member().is_some_and(|own| own.client_url == member.client_url)
    }
}

/// A machine, and the member on it.
#[derive(Clone, Debug)]
pub struct Machine {
    /// The member that a manifest puts there.
    pub member: CenterMember,
    /// Its state, or why it cannot be inspected.
    pub state: Result<MachineState, String>,
    /// The configuration in `state`.
    pub installed: Option<Installed>,
    /// The member's report, if it answers.
    pub report: Option<MemberReport>,
    /// Why it does not.
    pub error: String,
}

impl Machine {
    /// Returns a machine without a report.
    #[must_use]
    pub fn new(member: CenterMember, state: Result<MachineState, String>) -> Self {
        let installed =
            state.as_ref().ok().and_then(|it| it.config.as_deref()).map(Installed::parse);
        Self { member, state, installed, report: None, error: String::new() }
    }

    /// Returns the member's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.member.name
    }

    /// Returns the machine's address.
    #[must_use]
    pub fn host(&self) -> &str {
        self.member.client_url.host()
    }

    /// Returns the member with the address at which it answers now.
    #[must_use]
    pub fn running_member(&self) -> CenterMember {
        self.installed.as_ref().and_then(Installed::member).unwrap_or_else(|| self.member.clone())
    }

    /// Returns what the member is doing, as far as that is known.
    #[must_use]
    pub fn describe(&self) -> String {
        let parts = [self.state().status, self.error.clone()];
        let parts: Vec<_> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        match parts.is_empty() {
            true => self.name().to_owned(),
            false => format!("{} ({})", self.name(), parts.join("; ")),
        }
    }

    pub(super) fn state(&self) -> MachineState {
        self.state.clone().unwrap_or_default()
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.state().has_data && self.report.iter().all(|report| report.member_id == 0)
    }

    /// Returns whether its configuration or its `entry` has another address than the manifest.
    pub(super) fn has_moved(&self, entry: &MembershipEntry) -> bool {
        let listed = entry.peer_urls.iter().filter_map(|url| url.parse::<Url>().ok());
        let mut urls = listed.chain([self.running_member().client_url]);
        !self.is_empty() && urls.any(|url| url.host() != self.host())
    }

    /// Returns whether `entry` has the machine's old or new address.
    pub(super) fn hosts(&self, entry: &MembershipEntry) -> bool {
        let old = self.running_member().client_url;
        let mut urls = entry.peer_urls.iter().filter_map(|url| url.parse::<Url>().ok());
        urls.any(|url| [self.host(), old.host()].contains(&url.host()))
    }

    /// Returns the step after which it runs with `config` and its other files, unless it does.
    pub(super) fn update(&self, config: &str) -> Option<Step> {
        let (old, new) = (self.installed.clone().unwrap_or_default(), Installed::parse(config));
        let keys: BTreeSet<_> = old.0.keys().chain(new.0.keys()).cloned().collect();
        let changed = keys.into_iter().filter(|key| old.0.get(key) != new.0.get(key));
        let can_reload = old.primary_site() == new.primary_site();
        let (reloaded, restart): (Vec<_>, Vec<_>) =
            changed.partition(|key| can_reload && Config::RELOADED_KEYS.contains(&key.as_str()));
        let MachineState { needs_restart, mut outdated, .. } = self.state();
        outdated.extend((!reloaded.is_empty()).then(|| "the list of members".to_owned()));
        let restart = [needs_restart, restart].concat();
        let (kind, reasons) = if !self.state().is_running {
            (StepKind::Start, Vec::new())
        } else if !restart.is_empty() {
            (StepKind::Restart, restart)
        } else {
            (StepKind::Reload, Some(outdated).filter(|reasons| !reasons.is_empty())?)
        };
        Some(Step { reasons, ..Step::new(kind, self.name(), self.host()) })
    }
}
