//! Keeps a member's Kubernetes certificates valid, and follows rotations of the CAs and token key.
//!
//! The serving, admin and front-proxy certificates are issued together: at startup, at half of
//! their lifetime, and whenever the stored records change. A member reports a version of the
//! records only after it has applied all of it.

use std::{sync::Arc, time::Duration};

use tokio::sync::watch;
use tripod_control_plane::{
    authn::Authenticator,
    ca::{self, CertAndKey, ClusterCa, Subject, rotation},
    registry::{Registry, credentials::Authorities},
};

use super::{
    StartError,
    files::Files,
    network::SystemNetwork,
    start_error,
    store::{StoreClient, load_or_create_ca},
};
use crate::net::tls::{CertificateStatus, Inventory};

/// Interval between local reads of the stored records.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between searches for the node certificate that expires first, in seconds.
const NODE_CHECK_INTERVAL_S: i64 = 30;
/// The command that `status` suggests with a warning about a CA or a node.
const ROTATE_COMMAND: &str = "tripod rotate status";

/// Issues and renews the certificates of one member.
pub(super) struct Certificates {
    files: Files,
    /// The names of the serving certificate.
    hosts: Vec<String>,
    lifetime_s: i64,
    network: Arc<SystemNetwork>,
    inventory: Inventory,
    /// When the current certificates were issued, in Unix seconds.
    issued_at: i64,
    /// The records that this member signs and verifies with.
    authorities: watch::Sender<Authorities>,
    /// The version of the records that the certificates in use belong to.
    version: watch::Sender<String>,
}

/// What the rest of a member needs to know about its certificates.
#[derive(Clone)]
pub(super) struct Updates {
    authorities: watch::Receiver<Authorities>,
    lifetime_s: i64,
    /// The version to report on the member's Lease.
    pub(super) version: watch::Receiver<String>,
}

impl Updates {
    /// Returns the current cluster CA.
    pub(super) fn ca(&mut self) -> ClusterCa {
        self.authorities.borrow_and_update().cluster.with_lifetime(self.lifetime_s)
    }

    /// Waits until the records differ from those that [`Self::ca`] last saw.
    pub(super) async fn changed(&mut self) {
        if self.authorities.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl Certificates {
    /// Loads or creates the CAs, and issues the first certificates. `now` is in Unix seconds.
    pub(super) async fn start(
        store: &StoreClient,
        files: Files,
        hosts: Vec<String>,
        lifetime: Duration,
        network: Arc<SystemNetwork>,
        inventory: Inventory,
        now: impl Fn() -> i64,
    ) -> Result<Self, StartError> {
        let cluster = load_or_create_ca(store, ca::STORAGE_KEY, now()).await;
        let cluster = cluster.map_err(|reason| start_error("load the cluster CA", reason))?;
        let front_proxy = load_or_create_ca(store, ca::FRONT_PROXY_STORAGE_KEY, now()).await;
        let front_proxy =
            front_proxy.map_err(|reason| start_error("load the front-proxy CA", reason))?;
        let mut this = Self {
            files,
            hosts,
            lifetime_s: i64::try_from(lifetime.as_secs()).unwrap_or(i64::MAX),
            network,
            inventory,
            issued_at: 0,
            authorities: watch::Sender::new(Authorities { cluster, front_proxy }),
            version: watch::Sender::new(String::new()),
        };
        let issued = this.issue(now());
        issued.map_err(|reason| start_error("issue the Kubernetes certificates", reason))?;
        Ok(this)
    }

    pub(super) fn updates(&self) -> Updates {
        let (authorities, version) = (self.authorities.subscribe(), self.version.subscribe());
        Updates { authorities, lifetime_s: self.lifetime_s, version }
    }

    /// Gives `registry` the CA certificates that it publishes.
    pub(super) fn set_bundles(&self, registry: &Registry) {
        self.authorities.borrow().set_bundles(registry);
    }

    /// Follows the stored records and renews the certificates until `is_stopped`.
    pub(super) async fn run(
        mut self,
        registry: &Registry,
        authenticator: &Authenticator,
        is_stopped: impl Fn() -> bool,
    ) {
        let (mut last_error, mut nodes_checked_at) = (None, 0);
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if is_stopped() {
                return;
            }
            // Unreadable records must not stop renewals.
            let followed = self.follow(registry, authenticator).await;
            let now = registry.env.now();
            let error = self.renew(registry, now).and(followed).err();
            if let Some(error) = error.as_ref().filter(|_| error != last_error) {
                tracing::warn!(error, "failed to update the Kubernetes certificates; retrying");
            }
            last_error = error;
            if (now - nodes_checked_at).abs() >= NODE_CHECK_INTERVAL_S.min(self.lifetime_s / 4) {
                nodes_checked_at = now;
                self.report_nodes(registry);
            }
        }
    }

    async fn follow(
        &self,
        registry: &Registry,
        authenticator: &Authenticator,
    ) -> Result<(), String> {
        let stored = registry.authorities(false).await.map_err(|status| status.message)?;
        if stored.version() != self.authorities.borrow().version() {
            authenticator.set_key(stored.cluster.token_key().map_err(|error| error.to_string())?);
            // Before the controllers restart, which publish these.
            stored.set_bundles(registry);
            self.authorities.send_replace(stored);
        }
        Ok(())
    }

    fn renew(&mut self, registry: &Registry, now: i64) -> Result<(), String> {
        // The range also catches a clock that was set back.
        let is_fresh = (self.issued_at..self.issued_at + self.lifetime_s / 2).contains(&now);
        if is_fresh && *self.version.borrow() == self.authorities.borrow().version() {
            return Ok(());
        }
        self.issue(now)?;
        registry.outbound.reconnect_front_proxy();
        tracing::info!("renewed the Kubernetes certificates");
        Ok(())
    }

    fn issue(&mut self, now: i64) -> Result<(), String> {
        let authorities = self.authorities.borrow().clone();
        let Authorities { cluster, front_proxy } = &authorities;
        let is_rotating = |subject| cluster.phase(subject) != rotation::Phase::Stable;
        self.inventory.set_rotating("kubernetes-ca", is_rotating(rotation::Subject::KubernetesCa));
        self.inventory.set_rotating("token-key", is_rotating(rotation::Subject::TokenKey));
        let issue = |ca: &ClusterCa, name: &str, group: Option<&str>, hosts: &[String]| {
            let groups = group.into_iter().map(str::to_owned).collect();
            let subject = Subject { name: name.to_owned(), groups, hosts: hosts.to_vec() };
            let issued = ca.with_lifetime(self.lifetime_s).issue(&subject, now);
            issued.map_err(|error| error.to_string())
        };
        let server = issue(cluster, "kube-apiserver", None, &self.hosts)?;
        let admin = issue(cluster, "kubernetes-admin", Some(ca::MASTERS_GROUP), &[])?;
        let proxy = issue(front_proxy, ca::FRONT_PROXY_USER, None, &[])?;
        self.files.write(&cluster.bundle(), &server, &admin)?;
        let leaf = |name, issued: &CertAndKey| {
            let renew_at = Some(now + self.lifetime_s / 2);
            let found = CertificateStatus::from_pem(name, &issued.certificate).into_iter();
            found.map(|status| CertificateStatus { renew_at, ..status }).collect::<Vec<_>>()
        };
        let root = |name, ca: &ClusterCa| {
            let found = CertificateStatus::from_pem(name, &ca.bundle()).into_iter();
            let command = || ROTATE_COMMAND.to_owned();
            found.map(|status| CertificateStatus { command: command(), ..status }).collect()
        };
        let statuses = [
            leaf("kubernetes-serving", &server),
            leaf("kubernetes-admin", &admin),
            leaf("kubernetes-front-proxy", &proxy),
            root("kubernetes-ca", cluster),
            root("kubernetes-front-proxy-ca", front_proxy),
        ];
        self.inventory.set("kubernetes", statuses.concat());
        self.network.set_front_proxy(proxy);
        self.issued_at = now;
        let version = authorities.version();
        if *self.version.borrow() != version {
            self.version.send_replace(version);
        }
        Ok(())
    }

    /// Reports the node certificate that expires first.
    fn report_nodes(&self, registry: &Registry) {
        let first = registry.first_node_expiry().map(|(node, not_after)| CertificateStatus {
            name: "kubernetes-node".to_owned(),
            subject: format!("O=system:nodes, CN=system:node:{node}"),
            not_after,
            // Agents renew at half of the lifetime. The rest allows for the delay of their report.
            renew_at: Some(not_after - self.lifetime_s / 4),
            command: ROTATE_COMMAND.to_owned(),
            ..CertificateStatus::default()
        });
        self.inventory.set("kubernetes-nodes", first.into_iter().collect());
    }
}
