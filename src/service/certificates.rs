//! Access to the member's certificate inventory.

use tripod_net::tls::Inventory;

use super::Service;

impl Service {
    /// Sets the member's inventory, and adds the token keys to it.
    pub(crate) fn with_certificates(self, certificates: Inventory) -> Self {
        self.auth.report_to(&certificates);
        Self { certificates, ..self }
    }

    /// Returns the registry of the certificates that this member uses.
    pub(crate) fn certificates(&self) -> &Inventory {
        &self.certificates
    }

    /// Returns the file names of the additional keys that verify tokens.
    pub(crate) fn trusted_token_keys(&self) -> Vec<String> {
        self.auth.trusted_keys()
    }
}
