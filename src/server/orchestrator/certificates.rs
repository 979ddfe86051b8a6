//! Puts a member's Kubernetes certificates into its files, its outbound connections and `status`.

use std::sync::Arc;

use tripod_control_plane::{
    CertificateSink, Certificates,
    ca::{CertAndKey, ClusterCa, rotation},
    outbound::Identity,
};
use tripod_net::tls::{CertificateStatus, Inventory};

use super::{files::Files, network::SystemNetwork};

/// The command that `status` suggests with a warning about a CA or a node.
const ROTATE_COMMAND: &str = "tripod rotate status";

/// The users of a member's certificates.
pub(super) struct CertificateFiles {
    pub(super) files: Files,
    pub(super) network: Arc<SystemNetwork>,
    pub(super) inventory: Inventory,
}

impl CertificateSink for CertificateFiles {
    fn install(&self, certificates: Certificates) -> Result<(), String> {
        let Certificates {
            cluster_ca,
            front_proxy_ca,
            serving,
            admin,
            front_proxy,
            kubelet_client,
            renew_at,
        } = certificates;
        let is_rotating = |subject| cluster_ca.phase(subject) != rotation::Phase::Stable;
        self.inventory.set_rotating("kubernetes-ca", is_rotating(rotation::Subject::KubernetesCa));
        self.inventory.set_rotating("token-key", is_rotating(rotation::Subject::TokenKey));
        self.files.write(&cluster_ca.bundle(), &serving, &admin)?;
        let leaf = |name, issued: &CertAndKey| {
            let renew_at = Some(renew_at);
            let found = CertificateStatus::from_pem(name, &issued.certificate).into_iter();
            found.map(|status| CertificateStatus { renew_at, ..status }).collect::<Vec<_>>()
        };
        let root = |name, ca: &ClusterCa| {
            let found = CertificateStatus::from_pem(name, &ca.bundle()).into_iter();
            let command = || ROTATE_COMMAND.to_owned();
            found.map(|status| CertificateStatus { command: command(), ..status }).collect()
        };
        let statuses = [
            leaf("kubernetes-serving", &serving),
            leaf("kubernetes-admin", &admin),
            leaf("kubernetes-front-proxy", &front_proxy),
            root("kubernetes-ca", &cluster_ca),
            root("kubernetes-front-proxy-ca", &front_proxy_ca),
        ];
        self.inventory.set("kubernetes", statuses.concat());
        self.network.set_identity(Identity::FrontProxy, front_proxy);
        self.network.set_identity(Identity::KubeletClient, kubelet_client);
        Ok(())
    }

    fn report_node(&self, first: Option<(&str, i64, i64)>) {
        let first = first.map(|(node, not_after, renew_at)| CertificateStatus {
            name: "kubernetes-node".to_owned(),
            subject: format!("O=system:nodes, CN=system:node:{node}"),
            not_after,
            renew_at: Some(renew_at),
            command: ROTATE_COMMAND.to_owned(),
            ..CertificateStatus::default()
        });
        self.inventory.set("kubernetes-nodes", first.into_iter().collect());
    }
}
