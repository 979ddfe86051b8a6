//! Keeps a member's Kubernetes certificates valid, and follows rotations of the CAs and token key.
//!
//! The certificates are issued together: at startup, at half of
//! their lifetime, and whenever the stored records change. A member reports a version of the
//! records only after it has applied all of it.

use std::{net::IpAddr, time::Duration};

use tripod_storage::command::{Compare, CompareResult, CompareTarget, Put, Range, Txn};

use super::{ControlPlane, RETRY_BACKOFF, StartError};
use crate::{
    ca::{self, CertAndKey, ClusterCa, Subject},
    store::{Store, StoreError},
};

/// Interval between local reads of the stored records.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between searches for the node certificate that expires first, in seconds.
const NODE_CHECK_INTERVAL_S: i64 = 30;

/// The certificates of one member, and the CAs that issued them.
#[derive(Debug)]
pub struct Certificates {
    /// The CA of the serving and admin certificates.
    pub cluster_ca: ClusterCa,
    /// The CA of the front-proxy certificate.
    pub front_proxy_ca: ClusterCa,
    /// The certificate of the API server.
    pub serving: CertAndKey,
    /// A client certificate in `system:masters`.
    pub admin: CertAndKey,
    /// The client certificate for aggregated API servers.
    pub front_proxy: CertAndKey,
    /// The client certificate for kubelets.
    pub kubelet_client: CertAndKey,
    /// When they will be replaced, in Unix seconds.
    pub renew_at: i64,
}

/// Where the host keeps and reports a member's certificates.
pub trait CertificateSink: Send {
    /// Makes the member use `certificates`.
    ///
    /// # Errors
    /// Returns a message for the log. The call is then repeated with new certificates.
    fn install(&self, certificates: Certificates) -> Result<(), String>;

    /// Reports the node whose certificate expires first, with the times of its expiry and of its
    /// latest expected renewal, in Unix seconds.
    fn report_node(&self, first: Option<(&str, i64, i64)>);
}

/// The state of the renewal of a member's certificates.
pub struct Renewal {
    sink: Box<dyn CertificateSink>,
    /// The names of the serving certificate.
    hosts: Vec<String>,
    /// When the current certificates were issued, in Unix seconds.
    issued_at: i64,
}

impl ControlPlane {
    /// Issues the first certificates to `sink`. The serving certificate is valid for `addresses`
    /// and for the `kubernetes` Service. Pass the result to [`Self::run_renewal`].
    ///
    /// # Errors
    /// Fails if a CA cannot sign, or if the sink fails.
    pub fn issue_certificates(
        &self,
        addresses: &[IpAddr],
        sink: Box<dyn CertificateSink>,
    ) -> Result<Renewal, StartError> {
        let settings = &self.registry.settings;
        let addresses = [addresses, &[settings.api_address().into()]].concat();
        let hosts = ca::api_server_hosts(&addresses, &settings.domain);
        let mut renewal = Renewal { sink, hosts, issued_at: 0 };
        self.issue(&mut renewal, self.registry.env.now())
            .map_err(|reason| StartError { action: "issue the Kubernetes certificates", reason })?;
        Ok(renewal)
    }

    /// Follows the stored records and the keys of the OIDC providers, and renews the certificates,
    /// until the store stops.
    pub async fn run_renewal(&self, renewal: Renewal) {
        tokio::select! {
            () = self.keep_certificates(renewal) => {}
            () = Box::pin(self.shared.authenticator.methods.run(&self.registry.outbound)) => {}
        }
    }

    async fn keep_certificates(&self, mut renewal: Renewal) {
        let (mut last_error, mut nodes_checked_at) = (None, 0);
        let quarter_s = self.lifetime_s() / 4;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if self.store.is_stopped() {
                return;
            }
            // Unreadable records must not stop renewals.
            let followed = self.follow_authorities().await;
            let now = self.registry.env.now();
            let error = self.renew(&mut renewal, now).and(followed).err();
            if let Some(error) = error.as_ref().filter(|_| error != last_error) {
                tracing::warn!(error, "failed to update the Kubernetes certificates; retrying");
            }
            last_error = error;
            if (now - nodes_checked_at).abs() >= NODE_CHECK_INTERVAL_S.min(quarter_s) {
                nodes_checked_at = now;
                // Agents renew at half of the lifetime. The rest allows for the delay of their report.
                let first = self.registry.first_node_expiry();
                let first = first.as_ref().map(|(node, end)| (&**node, *end, end - quarter_s));
                renewal.sink.report_node(first);
            }
        }
    }

    async fn follow_authorities(&self) -> Result<(), String> {
        let stored = self.registry.authorities(false).await.map_err(|status| status.message)?;
        if stored.version() != self.authorities.borrow().version() {
            let key = stored.cluster.token_key().map_err(|error| error.to_string())?;
            self.shared.authenticator.set_key(key);
            // Before the controllers restart, which publish these.
            stored.set_bundles(&self.registry);
            self.authorities.send_replace(stored);
        }
        Ok(())
    }

    fn renew(&self, renewal: &mut Renewal, now: i64) -> Result<(), String> {
        // The range also catches a clock that was set back.
        let is_fresh =
            (renewal.issued_at..renewal.issued_at + self.lifetime_s() / 2).contains(&now);
        if is_fresh && *self.credentials_version.borrow() == self.authorities.borrow().version() {
            return Ok(());
        }
        self.issue(renewal, now)?;
        self.registry.outbound.reconnect_with_certificates();
        tracing::info!("renewed the Kubernetes certificates");
        Ok(())
    }

    fn issue(&self, renewal: &mut Renewal, now: i64) -> Result<(), String> {
        let authorities = self.authorities.borrow().clone();
        let version = authorities.version();
        let issue = |ca: &ClusterCa, name: &str, group: Option<&str>, hosts: &[String]| {
            let groups = group.into_iter().map(str::to_owned).collect();
            let subject = Subject { name: name.to_owned(), groups, hosts: hosts.to_vec() };
            let issued = ca.with_lifetime(self.lifetime_s()).issue(&subject, now);
            issued.map_err(|error| error.to_string())
        };
        renewal.sink.install(Certificates {
            serving: issue(&authorities.cluster, "kube-apiserver", None, &renewal.hosts)?,
            admin: issue(&authorities.cluster, "kubernetes-admin", Some(ca::MASTERS_GROUP), &[])?,
            front_proxy: issue(&authorities.front_proxy, ca::FRONT_PROXY_USER, None, &[])?,
            kubelet_client: issue(&authorities.cluster, ca::KUBELET_CLIENT_USER, None, &[])?,
            cluster_ca: authorities.cluster,
            front_proxy_ca: authorities.front_proxy,
            renew_at: now + self.lifetime_s() / 2,
        })?;
        renewal.issued_at = now;
        if *self.credentials_version.borrow() != version {
            self.credentials_version.send_replace(version);
        }
        Ok(())
    }
}

/// Loads the CA at `key`, creating it if this member is the first.
pub(super) async fn load_or_create_ca(
    store: &dyn Store,
    key: &'static str,
    now: i64,
) -> Result<ClusterCa, String> {
    loop {
        let (_, found) = when_available(|| store.range(Range::key(key), true)).await?;
        if let Some(stored) = found.kvs.first() {
            return serde_json::from_slice(&stored.value).map_err(|error| error.to_string());
        }
        let created = ClusterCa::generate(now).map_err(|error| error.to_string())?;
        let value = serde_json::to_vec(&created).map_err(|error| error.to_string())?;
        let is_absent = Compare::new(key, CompareResult::Equal, CompareTarget::Mod(0));
        let create = Txn::default().when(is_absent).and_then(Put::new(key, value));
        when_available(|| store.txn(create.clone(), None)).await?;
    }
}

/// Repeats an idempotent call until the cluster has a quorum. Like the rest of the startup, this
/// outlasts an election instead of stopping the member.
async fn when_available<T, F>(call: impl Fn() -> F) -> Result<T, String>
where
    F: Future<Output = Result<T, StoreError>>,
{
    loop {
        match call().await {
            Err(
                error @ (StoreError::NoLeader(_)
                | StoreError::Unavailable { outcome_unknown: true, .. }),
            ) => {
                tracing::warn!(%error, "waiting for a quorum to load the cluster CA");
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
            result => return result.map_err(|error| error.to_string()),
        }
    }
}
