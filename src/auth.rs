//! Who is calling: from a token or a client certificate to a [`Caller`].
//!
//! | room | what it holds |
//! |---|---|
//! | `tokens` | the simple tokens this member knows, and their deadlines |
//! | `jwt` | signed tokens that prove themselves |
//! | `password` | bcrypt on a few threads with a bounded queue |
//!
//! What a caller may do is decided by the replicated tables (`tripod_storage::auth`), at apply for
//! writes and under the lock that reads for reads; nothing here grants anything.
//!
//! Invariants:
//! - the auth revision of a caller is read before his token is looked up, so that a change in
//!   between makes the revision old instead of the answer wrong;
//! - the log holds SHA-256 digests of tokens: whoever reads it cannot log in;
//! - a certificate names a user only on a connection that proved it, never through the gateway.
//!
//! Source: etcd's auth guide and the answers of etcd 3.5.1.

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
use tripod_raft::RaftNode;
use tripod_storage::auth::{Caller, TokenDigest};

use crate::config::{AuthToken, Config};
use jwt::Jwt;
use password::Hasher;
use tokens::Tokens;

pub use jwt::KeyError;
pub(crate) use password::Busy;

/// Longest token looked at, in bytes.
const TOKEN_BYTES_MAX: usize = 8 << 10;
/// How long a token of another member's login waits here for that login to be applied.
const LOGIN_APPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// Between two looks for login changes and expired tokens.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// Settings of authentication.
#[derive(Clone, Debug)]
pub struct Options {
    /// Kind of tokens.
    pub token: AuthToken,
    /// Lifetime of a simple token after its last use.
    pub token_ttl: Duration,
    /// bcrypt's work factor.
    pub bcrypt_cost: u32,
    /// The common name of a client certificate is its user.
    pub client_cert_auth: bool,
}

impl Options {
    /// Those of a validated configuration.
    pub(crate) fn from_config(config: &Config) -> Self {
        Self {
            token: config.auth_token().unwrap_or(AuthToken::Simple),
            token_ttl: Duration::from_secs(config.auth_token_ttl_s),
            bcrypt_cost: config.bcrypt_cost,
            client_cert_auth: config.client_transport_security.client_cert_auth,
        }
    }
}

/// What a caller shows.
#[derive(Clone, Copy, Default)]
pub(crate) struct Credentials<'a> {
    /// A token.
    pub(crate) token: Option<&'a str>,
    /// Common name of the verified client certificate of the connection.
    pub(crate) certificate_cn: Option<&'a str>,
    /// The call came through the JSON gateway, where certificates name nobody.
    pub(crate) from_gateway: bool,
}

/// What proves a login that is still to be replicated.
pub(crate) struct PendingToken {
    /// What the log says about the token.
    pub(crate) digest: Option<TokenDigest>,
    text: String,
}

/// Tokens cannot be made here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// Only a public key is configured. etcd's text.
    #[error("auth: token signing attempted with verify-only key")]
    VerifyOnly,
    /// The system gives no randomness, or the key fails.
    #[error("auth: a token cannot be made")]
    Failed,
}

/// One member's side of authentication; see the module.
#[derive(Debug)]
pub struct AuthService {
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
    Jwt(Box<Jwt>),
}

impl AuthService {
    /// A service beside `node`.
    ///
    /// # Errors
    /// [`KeyError`] where the keys of signed tokens cannot be used.
    pub fn new(node: RaftNode, options: &Options) -> Result<Arc<Self>, KeyError> {
        let enabled = node.state().read().auth_enabled_flag();
        let provider = match &options.token {
            AuthToken::Simple => TokenProvider::Simple(Mutex::new(Tokens::new(options.token_ttl))),
            AuthToken::Jwt(jwt) => TokenProvider::Jwt(Box::new(Jwt::load(jwt)?)),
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

    /// Takes in what happened to logins and lets go of expired tokens; returns when the node
    /// stops.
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
                TokenProvider::Jwt(_) => {
                    if self.node.state().read().has_login_changes() {
                        let _ = self.node.state().write().take_login_changes();
                    }
                }
            }
        }
    }

    /// Authentication is on, as far as this member has applied.
    pub(crate) fn is_enabled(&self) -> bool {
        self.enabled.load(Ordering::Acquire)
    }

    /// Passwords in, hashes out.
    pub(crate) fn hasher(&self) -> &Hasher {
        &self.hasher
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Who shows these credentials. A token goes before a certificate.
    pub(crate) async fn caller(&self, credentials: Credentials<'_>) -> Caller {
        if let Some(token) = credentials.token {
            return self.token_user(token).await.unwrap_or(Caller::InvalidToken);
        }
        let trusts_name = self.client_cert_auth && !credentials.from_gateway;
        match credentials.certificate_cn {
            Some(name) if trusts_name && !name.is_empty() => {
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
                let claims = jwt.verify(token, self.node.unix_time().as_secs())?;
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

    /// A token may be shown here before this member has heard of the login.
    async fn wait_applied(&self, index: u64) -> Option<()> {
        let mut next = self.node.applied();
        if *next.borrow() > index {
            return Some(());
        }
        let applied = next.wait_for(|&next| next > index);
        tokio::time::timeout(LOGIN_APPLY_TIMEOUT, applied).await.ok()?.ok()?;
        Some(())
    }

    /// Under the lock of the tokens, so that changes are taken in in their order.
    fn apply_login_changes(&self, tokens: &mut Tokens) {
        if !self.node.state().read().has_login_changes() {
            return;
        }
        let changes = self.node.state().write().take_login_changes();
        tokens.apply(changes, self.now_ms());
    }

    /// Makes the token of a user whose password was right at `auth_revision`.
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
    /// The token, once the login is applied at `index`.
    pub(crate) fn token(self, index: u64) -> String {
        if self.digest.is_some() { format!("{}.{index}", self.text) } else { self.text }
    }
}
