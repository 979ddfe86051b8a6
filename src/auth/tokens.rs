//! Simple tokens: 16 random letters, a dot and the log index of the login.
//!
//! Every member learns the token digests from the log and, as in etcd, tracks expiry locally. Apart
//! from [`random`], this module is deterministic: callers pass the time in milliseconds.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use ring::{
    digest::{SHA256, digest as ring_digest},
    rand::{SecureRandom as _, SystemRandom},
};
use tripod_storage::auth::{LoginChange, LoginChanges, TokenDigest};

/// Length of the random part: over 90 bits, enough to prevent brute-forcing a digest.
const RANDOM_LEN: usize = 16;
/// Maximum number of tokens. Beyond it, the token closest to expiry is evicted.
const TOKENS_MAX: usize = 100_000;
/// Minimum amount by which using a token extends its expiry.
const RENEW_STEP_MS: u64 = 1000;

#[derive(Debug)]
struct Token {
    name: Arc<str>,
    index: u64,
    expires_ms: u64,
}

/// The valid simple tokens, indexed by digest and by expiry.
#[derive(Debug)]
pub(super) struct Tokens {
    ttl_ms: u64,
    by_digest: HashMap<TokenDigest, Token>,
    by_expiry: BTreeSet<(u64, TokenDigest)>,
}

impl Tokens {
    pub(super) fn new(ttl: Duration) -> Self {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        Self { ttl_ms, by_digest: HashMap::new(), by_expiry: BTreeSet::new() }
    }

    /// Applies login changes. If some were missed, all earlier tokens are invalidated.
    pub(super) fn apply(&mut self, batch: LoginChanges, now_ms: u64) {
        if batch.gap {
            self.clear();
        }
        for change in batch.changes {
            match change {
                LoginChange::Issued { name, token, index } => {
                    self.insert(token, name, index, now_ms);
                }
                LoginChange::Revoked { name } => {
                    let Self { by_digest, by_expiry, .. } = self;
                    by_digest.retain(|digest, token| {
                        let keep = *token.name != *name;
                        if !keep {
                            by_expiry.remove(&(token.expires_ms, *digest));
                        }
                        keep
                    });
                }
                LoginChange::AllRevoked => self.clear(),
            }
        }
    }

    fn clear(&mut self) {
        self.by_digest.clear();
        self.by_expiry.clear();
    }

    fn insert(&mut self, digest: TokenDigest, name: Arc<str>, index: u64, now_ms: u64) {
        if self.by_digest.len() >= TOKENS_MAX
            && let Some((_, first)) = self.by_expiry.pop_first()
        {
            self.by_digest.remove(&first);
        }
        let expires_ms = now_ms.saturating_add(self.ttl_ms);
        if let Some(previous) = self.by_digest.insert(digest, Token { name, index, expires_ms }) {
            self.by_expiry.remove(&(previous.expires_ms, digest));
        }
        self.by_expiry.insert((expires_ms, digest));
    }

    /// Returns the token's user and resets its TTL.
    pub(super) fn renew(
        &mut self,
        digest: &TokenDigest,
        index: u64,
        now_ms: u64,
    ) -> Option<Arc<str>> {
        let token = self.by_digest.get_mut(digest)?;
        if token.index != index || token.expires_ms <= now_ms {
            return None;
        }
        let expires_ms = now_ms.saturating_add(self.ttl_ms);
        if expires_ms >= token.expires_ms.saturating_add(RENEW_STEP_MS) {
            self.by_expiry.remove(&(token.expires_ms, *digest));
            self.by_expiry.insert((expires_ms, *digest));
            token.expires_ms = expires_ms;
        }
        Some(Arc::clone(&token.name))
    }

    /// Removes expired tokens.
    pub(super) fn expire(&mut self, now_ms: u64) {
        while let Some(&(expires_ms, digest)) = self.by_expiry.first()
            && expires_ms <= now_ms
        {
            self.by_expiry.pop_first();
            self.by_digest.remove(&digest);
        }
    }
}

/// Returns the digest of a token's random part, as stored in the log.
pub(super) fn digest(letters: &str) -> TokenDigest {
    let mut digest = [0; 32];
    for (to, from) in digest.iter_mut().zip(ring_digest(&SHA256, letters.as_bytes()).as_ref()) {
        *to = *from;
    }
    digest
}

/// Parses the index after the dot, accepting only canonical decimal.
pub(super) fn parse_index(digits: &str) -> Option<u64> {
    let is_canonical = digits.bytes().all(|byte| byte.is_ascii_digit()) && !digits.starts_with('0');
    digits.parse().ok().filter(|_| is_canonical)
}

/// Generates the random part of a token, or returns `None` if the system RNG fails.
pub(super) fn random() -> Option<String> {
    const ALPHABET: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
    let source = SystemRandom::new();
    let mut letters = String::with_capacity(RANDOM_LEN);
    while letters.len() < RANDOM_LEN {
        let mut bytes = [0; 2 * RANDOM_LEN];
        source.fill(&mut bytes).ok()?;
        // Discard bytes of 208 and above to avoid modulo bias.
        let unbiased = bytes.iter().filter(|&&byte| byte < 208).map(|&byte| usize::from(byte) % 52);
        let remaining = RANDOM_LEN - letters.len();
        letters.extend(
            unbiased
                .take(remaining)
                .filter_map(|index| ALPHABET.get(index))
                .map(|&c| char::from(c)),
        );
    }
    Some(letters)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn issued(name: &str, token: u8, index: u64) -> LoginChange {
        LoginChange::Issued { name: name.into(), token: [token; 32], index }
    }

    fn batch(changes: Vec<LoginChange>) -> LoginChanges {
        LoginChanges { gap: false, changes }
    }

    fn tokens() -> Tokens {
        let mut tokens = Tokens::new(Duration::from_secs(10));
        tokens.apply(batch(vec![issued("a", 1, 7), issued("a", 2, 7), issued("b", 3, 8)]), 0);
        tokens
    }

    #[test]
    fn use_extends_token_lifetime() {
        let mut tokens = tokens();
        assert_eq!(tokens.renew(&[1; 32], 7, 9_000).as_deref(), Some("a"));
        assert_eq!(tokens.renew(&[1; 32], 8, 9_000), None, "the index must match");
        tokens.expire(10_000);
        assert_eq!(tokens.renew(&[2; 32], 7, 10_000), None, "never used");
        assert_eq!(tokens.renew(&[1; 32], 7, 18_999).as_deref(), Some("a"));
        assert_eq!(tokens.renew(&[1; 32], 7, 28_999), None, "expired but not yet removed");
        tokens.expire(28_999);
        assert!(tokens.by_digest.is_empty() && tokens.by_expiry.is_empty());
    }

    #[test]
    fn revokes_tokens_by_user_globally_and_after_gap() {
        let mut table = tokens();
        table.apply(batch(vec![LoginChange::Revoked { name: "a".into() }]), 0);
        assert_eq!(table.renew(&[1; 32], 7, 0), None);
        assert_eq!(table.renew(&[3; 32], 8, 0).as_deref(), Some("b"));
        assert_eq!(table.by_expiry.len(), 1);
        let gap = LoginChanges { gap: true, changes: vec![issued("c", 4, 9)] };
        for (changes, expected_len) in [(batch(vec![LoginChange::AllRevoked]), 0), (gap, 1)] {
            let mut tokens = tokens();
            tokens.apply(changes, 0);
            assert_eq!(tokens.renew(&[3; 32], 8, 0), None);
            assert_eq!(tokens.by_expiry.len(), expected_len, "tokens issued after a gap are kept");
        }
    }

    #[test]
    fn generates_and_parses_token_parts() {
        let letters = random().unwrap();
        assert_eq!(letters.len(), RANDOM_LEN);
        assert!(letters.bytes().all(|byte| byte.is_ascii_alphabetic()));
        assert_ne!(letters, random().unwrap());
        assert_ne!(digest("a"), digest("b"));
        assert_eq!(parse_index("10"), Some(10));
        for invalid in ["", "010", "+1", "-1", "1x", "99999999999999999999"] {
            assert_eq!(parse_index(invalid), None, "{invalid}");
        }
    }
}
