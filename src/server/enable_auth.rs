//! `--enable-auth`: turns authentication on before the first client is served.

use std::time::Duration;

use tripod_storage::Rejected;

use crate::{
    config::Config,
    service::{Error, Service},
};

/// The name of the administrator, and of its role.
const ROOT: &str = "root";
/// Delay between attempts.
const RETRY_BACKOFF: Duration = Duration::from_millis(500);

/// Returns once authentication is enabled, if `config` asks for that. Waits for a quorum.
pub(super) async fn if_configured(client: &Service, config: &Config) {
    while config.enable_auth && !client.auth_enabled() {
        match enable(client).await {
            Ok(()) => return tracing::info!("enabled authentication"),
            Err(error) => tracing::warn!(%error, "failed to enable authentication; retrying"),
        }
        tokio::time::sleep(RETRY_BACKOFF).await;
    }
}

/// Several members may do this at once, so every step is idempotent.
async fn enable(client: &Service) -> Result<(), Error> {
    match client.user_add(ROOT, None).await {
        Ok(_) | Err(Error::Rejected(Rejected::UserExists)) => {}
        Err(error) => return Err(error),
    }
    client.user_grant_role(ROOT, ROOT).await?;
    client.auth_enable().await.map(drop)
}
