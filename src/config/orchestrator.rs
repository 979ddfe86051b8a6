//! Settings of the orchestrator.

use std::{net::ToSocketAddrs as _, time::Duration};

use serde::{Deserialize, Serialize};
use tripod_control_plane::settings::{Settings, Subnet};

use super::AutoCompaction;

/// Kubernetes' API beside the store. Off unless it listens somewhere.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Orchestrator {
    /// `HOST:PORT`, or empty.
    pub listen: String,
    /// Addresses of pods.
    pub pod_network: String,
    /// Addresses of services.
    pub service_network: String,
    /// Nodes that only pretend to run pods, and stay beside real ones.
    pub sim_nodes: u32,
    /// Three more such nodes, one in each center, until there is a real one.
    #[serde(skip)]
    pub is_demo: bool,
}

impl Default for Orchestrator {
    fn default() -> Self {
        let Settings { pods, services, .. } = Settings::default();
        Self {
            listen: String::new(),
            pod_network: pods.to_string(),
            service_network: services.to_string(),
            sim_nodes: 0,
            is_demo: false,
        }
    }
}

/// History kept without `--auto-compaction-retention`, as Kubernetes' API servers keep it.
const DEFAULT_RETENTION: Duration = Duration::from_secs(5 * 60);
/// Most simulated nodes.
const SIM_NODES_MAX: u32 = 5000;

impl Orchestrator {
    /// The settings of the cluster.
    ///
    /// # Errors
    /// A sentence that says what cannot be.
    pub fn settings(&self) -> Result<Settings, String> {
        let subnet = |flag: &str, text: &str| {
            text.parse::<Subnet>().map_err(|error| format!("--{flag}: {error}"))
        };
        let pods = subnet("pod-network", &self.pod_network)?;
        let services = subnet("service-network", &self.service_network)?;
        if pods.overlaps(services) {
            return Err(format!(
                "--pod-network {pods} and --service-network {services} overlap; use disjoint ranges"
            ));
        }
        if services.size() < 256 || pods.size() < 256 {
            return Err(
                "--pod-network and --service-network need at least 256 addresses each (a /24)"
                    .to_owned(),
            );
        }
        Ok(Settings { pods, services, ..Settings::default() })
    }

    /// What automatic compaction keeps where nobody has said it: Kubernetes' clients read what they have missed from
    /// history, and its objects change too often to keep more.
    pub fn compaction(&self) -> Option<AutoCompaction> {
        (!self.listen.is_empty()).then_some(AutoCompaction::Periodic(DEFAULT_RETENTION))
    }

    /// Judges the settings.
    pub(super) fn validate(&self) -> Result<(), String> {
        self.settings()?;
        if !self.listen.is_empty() && self.listen.to_socket_addrs().is_err() {
            return Err(format!(
                "--orchestrator-listen {:?} is no HOST:PORT such as 0.0.0.0:6443",
                self.listen
            ));
        }
        if self.sim_nodes > SIM_NODES_MAX {
            return Err(format!("--sim-nodes {}: must be at most {SIM_NODES_MAX}", self.sim_nodes));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{super::Config, *};

    #[test]
    fn rejects_overlapping_networks() {
        let validate = |pods: &str| {
            Orchestrator { pod_network: pods.to_owned(), ..Orchestrator::default() }.validate()
        };
        assert_eq!(validate("10.244.0.0/16"), Ok(()));
        assert!(validate("10.0.0.0/8").is_err_and(|reason| reason.contains("overlap")));
        assert!(validate("here").is_err());
    }

    #[test]
    fn retention_defaults_to_five_minutes_with_api_enabled() {
        let policy = |listen: &str, retention: Option<&str>| {
            let mut config = Config::default();
            config.orchestrator.listen = listen.to_owned();
            config.auto_compaction_retention = retention.map(str::to_owned);
            config.effective_auto_compaction()
        };
        let api = "127.0.0.1:6443";
        let minutes = |count: u64| Some(AutoCompaction::Periodic(Duration::from_secs(60 * count)));
        assert_eq!(policy("", None), None);
        assert_eq!(policy(api, None), minutes(5));
        assert_eq!(policy(api, Some("0")), None);
        assert_eq!(policy(api, Some("10m")), minutes(10));
    }
}
