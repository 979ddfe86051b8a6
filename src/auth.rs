//! Authentication: resolves a token or client certificate to a [`Caller`].
//!
//! | module | contents |
//! |---|---|
//! | `tokens` | simple tokens and their expiry |
//! | `jwt` | stateless signed tokens |
//! | `password` | bcrypt on a few threads with a bounded queue |
//!
//! Authorization happens elsewhere: the replicated tables (`tripod_storage::auth`) are checked at
//! apply time for writes, and under the read lock for reads.
//!
//! Invariants:
//! - the auth revision is read before the token is looked up, so a concurrent change yields a stale
//!   revision rather than a wrong result;
//! - the log stores only SHA-256 digests of tokens, so reading it does not allow logging in;
//! - a certificate identifies a user only on the connection that verified it, and never through the
//!   gateway.
//!
//! Source: etcd's auth guide and the responses of etcd 3.5.1.

mod jwt;
mod password;
mod tokens;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;
use tripod_net::tls::Inventory;
use tripod_raft::RaftNode;
use tripod_storage::auth::{Caller, TokenDigest};

use crate::config::{AuthToken, Config};
use jwt::KeyRing;
use password::Hasher;
use tokens::Tokens;

pub(crate) use jwt::KeyError;
pub(crate) use password::Busy;

/// Maximum token length.
const TOKEN_BYTES_MAX: usize = 8 << 10;
/// How long to wait for a login made on another member to be applied locally.
const LOGIN_APPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval for applying login changes and expiring tokens.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Authentication settings.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    /// Token type.
    pub token: AuthToken,
    /// Lifetime of a simple token after its last use.
    pub token_ttl: Duration,
    /// bcrypt's work factor.
    pub bcrypt_cost: u32,
    /// Whether a client certificate's common name identifies the user.
    pub client_cert_auth: bool,
}

impl Options {
    /// Extracts the settings from a validated configuration.
    pub(crate) fn from_config(config: &Config) -> Self {
        Self {
            token: config.auth_token().unwrap_or(AuthToken::Simple),
            token_ttl: Duration::from_secs(config.auth_token_ttl_s),
            bcrypt_cost: config.bcrypt_cost,
            client_cert_auth: config.client_transport_security.client_cert_auth,
        }
    }
}

/// The credentials presented with a call.
#[derive(Clone, Copy, Default)]
pub(crate) struct Credentials<'a> {
    /// The auth token, if any.
    pub(crate) token: Option<&'a str>,
    /// Common name of the verified client certificate of the connection.
    pub(crate) certificate_cn: Option<&'a str>,
    /// Whether the call came through the JSON gateway, where certificates do not authenticate.
    pub(crate) from_gateway: bool,
}

/// A token whose login has not been replicated yet.
pub(crate) struct PendingToken {
    /// The digest to store in the log. JWTs have none.
    pub(crate) digest: Option<TokenDigest>,
    text: String,
}

/// An error issuing a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// Only a public key is configured. The message matches etcd's.
    #[error("auth: token signing attempted with verify-only key")]
    VerifyOnly,
    /// Random number generation or signing failed.
    #[error("auth: failed to generate token")]
    Failed,
}

/// Issues and verifies tokens and hashes passwords for one member.
#[derive(Debug)]
pub(crate) struct AuthService {
    node: RaftNode,
    enabled: Arc<AtomicBool>,
    provider: TokenProvider,
    hasher: Hasher,
    client_cert_auth: bool,
    started: Instant,
}

#[derive(Debug)]
enum TokenProvider {
    Simple(Mutex<Tokens>),
    Jwt(Arc<KeyRing>),
}

impl AuthService {
    /// Creates the service for `node`.
    ///
    /// # Errors
    /// Returns [`KeyError`] if the JWT keys cannot be loaded.
    pub(crate) fn new(node: RaftNode, options: &Options) -> Result<Arc<Self>, KeyError> {
        let enabled = node.state().read().auth_enabled_flag();
        let provider = match &options.token {
            AuthToken::Simple => TokenProvider::Simple(Mutex::new(Tokens::new(options.token_ttl))),
            AuthToken::Jwt(jwt) => TokenProvider::Jwt(Arc::new(KeyRing::load(jwt)?)),
        };
        Ok(Arc::new(Self {
            node,
            enabled,
            provider,
            hasher: Hasher::new(options.bcrypt_cost),
            client_cert_auth: options.client_cert_auth,
            started: Instant::now(),
        }))
    }

    /// Applies login changes, removes expired tokens and reloads keys until the member stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut ticks = tokio::time::interval(SWEEP_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while !self.node.is_stopped() {
            ticks.tick().await;
            match &self.provider {
                TokenProvider::Simple(tokens) => {
                    let mut tokens = tokens.lock();
                    self.apply_login_changes(&mut tokens);
                    tokens.expire(self.now_ms());
                }
                TokenProvider::Jwt(keys) => {
                    if self.node.state().read().has_login_changes() {
                        let _ = self.node.state().write().take_login_changes();
                    }
                    let (keys, now_s) = (Arc::clone(keys), self.node.unix_time().as_secs());
                    // Fails only during shutdown.
                    let _ = tokio::task::spawn_blocking(move || keys.reload(now_s)).await;
                }
            }
        }
    }

    /// Makes `inventory` report key files that cannot be loaded.
    pub(crate) fn report_to(&self, inventory: &Inventory) {
        if let TokenProvider::Jwt(keys) = &self.provider {
            inventory.track(Arc::clone(keys));
        }
    }

    /// Returns the file names of the additional keys that verify tokens.
    pub(crate) fn trusted_keys(&self) -> Vec<String> {
        match &self.provider {
            TokenProvider::Jwt(keys) => keys.trusted_files(),
            TokenProvider::Simple(_) => Vec::new(),
        }
    }

    /// Returns whether authentication is enabled in this member's applied state.
    pub(crate) fn is_enabled(&self) -> bool {
        self.enabled.load(Ordering::Acquire)
    }

    pub(crate) fn hasher(&self) -> &Hasher {
        &self.hasher
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Resolves credentials to a caller. A token takes precedence over a certificate.
    pub(crate) async fn caller(&self, credentials: Credentials<'_>) -> Caller {
        if let Some(token) = credentials.token {
            let token = token.strip_prefix("Bearer ").unwrap_or(token);
            return self.token_user(token).await.unwrap_or(Caller::InvalidToken);
        }
        let accepts_cn = self.client_cert_auth && !credentials.from_gateway;
        match credentials.certificate_cn {
            Some(name) if accepts_cn && !name.is_empty() => {
                Caller::User { name: name.into(), auth_revision: self.auth_revision() }
            }
            _ => Caller::Anonymous,
        }
    }

    fn auth_revision(&self) -> u64 {
        self.node.state().read().auth_revision()
    }

    async fn token_user(&self, token: &str) -> Option<Caller> {
        if token.len() > TOKEN_BYTES_MAX {
            return None;
        }
        match &self.provider {
            TokenProvider::Jwt(jwt) => {
                let claims = jwt.verify(token, || self.node.unix_time().as_secs()).await?;
                let (name, auth_revision) = (claims.username.into(), claims.revision);
                Some(Caller::User { name, auth_revision })
            }
            TokenProvider::Simple(table) => {
                let (random, index) = token.rsplit_once('.')?;
                let index = tokens::parse_index(index)?;
                self.wait_applied(index).await?;
                let auth_revision = self.auth_revision();
                let mut table = table.lock();
                self.apply_login_changes(&mut table);
                let name = table.renew(&tokens::digest(random), index, self.now_ms())?;
                Some(Caller::User { name, auth_revision })
            }
        }
    }

    /// Waits until `index` is applied, since a token can arrive before its login is replicated
    /// here. One ReadIndex proves that there was no such login, as for a token of another cluster.
    async fn wait_applied(&self, index: u64) -> Option<()> {
        let mut next = self.node.applied();
        if *next.borrow() > index {
            return Some(());
        }
        let applied = async {
            tokio::select! {
                _ = next.wait_for(|&next| next > index) => {}
                Ok(()) = self.node.read_index() => {}
            }
        };
        tokio::time::timeout(LOGIN_APPLY_TIMEOUT, applied).await.ok()
    }

    /// Runs under the token lock so that changes are applied in order.
    fn apply_login_changes(&self, tokens: &mut Tokens) {
        if !self.node.state().read().has_login_changes() {
            return;
        }
        let changes = self.node.state().write().take_login_changes();
        tokens.apply(changes, self.now_ms());
    }

    /// Issues a token for a user whose password was verified at `auth_revision`.
    pub(crate) fn issue(&self, name: &str, auth_revision: u64) -> Result<PendingToken, TokenError> {
        match &self.provider {
            TokenProvider::Simple(_) => {
                let text = tokens::random().ok_or(TokenError::Failed)?;
                Ok(PendingToken { digest: Some(tokens::digest(&text)), text })
            }
            TokenProvider::Jwt(jwt) => {
                let text = jwt.sign(name, auth_revision, self.node.unix_time().as_secs())?;
                Ok(PendingToken { digest: None, text })
            }
        }
    }
}

impl PendingToken {
    /// Returns the final token for a login applied at `index`.
    pub(crate) fn token(self, index: u64) -> String {
        if self.digest.is_some() { format!("{}.{index}", self.text) } else { self.text }
    }
}
