//! The JWT keys in use, which follow their files.
//!
//! A token is valid if it was signed with the current key, with a key in the `trusted-keys`
//! directory, or with the previous key within one token lifetime of its replacement. If changed
//! files cannot be loaded, the last valid keys stay in use.
//!
//! Anyone can send a forged token, and checking a signature can take milliseconds. That happens off the
//! serving threads, on at most half of the CPUs, and only once for a genuine token.

use std::{collections::HashMap, fs, io, path::Path, sync::Arc};

use parking_lot::{Mutex, RwLock};
use tokio::sync::Semaphore;
use tripod_net::tls::{CertificateReport, CertificateSource};
use tripod_storage::auth::TokenDigest;

use super::{Claims, Jwt, KeyError, TokenError};
use crate::{auth::tokens::digest, config::JwtOptions};

/// Maximum number of files in `trusted-keys`. An invalid token is checked against each.
const TRUSTED_KEYS_MAX: usize = 8;
/// Maximum number of tokens that are known to be genuine. Beyond it, all are checked again.
const GENUINE_MAX: usize = 100_000;

/// The contents of the key files.
#[derive(PartialEq, Eq)]
struct Files {
    private: Option<Vec<u8>>,
    public: Option<Vec<u8>>,
    /// File names and contents, sorted by name.
    trusted: Vec<(String, Vec<u8>)>,
}

struct Keys {
    files: Files,
    current: Arc<Jwt>,
    trusted: Vec<Jwt>,
    /// The replaced key, and the Unix time in seconds at which its last token expires.
    previous: Option<(Arc<Jwt>, u64)>,
    /// Tokens signed with one of these keys, and the Unix time until which that key is trusted.
    genuine: RwLock<HashMap<TokenDigest, u64>>,
}

/// Signs and verifies tokens with the latest valid keys.
pub(in crate::auth) struct KeyRing {
    options: JwtOptions,
    keys: RwLock<Arc<Keys>>,
    /// Why the last reload failed.
    error: Mutex<Option<String>>,
    /// Limits the signatures that are checked at once.
    checks: Arc<Semaphore>,
}

impl std::fmt::Debug for KeyRing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KeyRing").field("options", &self.options).finish_non_exhaustive()
    }
}

impl KeyRing {
    /// Loads the configured keys.
    ///
    /// # Errors
    /// Returns [`KeyError`] if a key is unreadable or invalid, or the keys do not match.
    pub(in crate::auth) fn load(options: &JwtOptions) -> Result<Self, KeyError> {
        let keys = Keys::parse(options, Files::read(options)?)?;
        let (keys, error) = (RwLock::new(Arc::new(keys)), Mutex::default());
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let checks = Arc::new(Semaphore::new((cpus / 2).max(1)));
        Ok(Self { options: options.clone(), keys, error, checks })
    }

    fn keys(&self) -> Arc<Keys> {
        Arc::clone(&self.keys.read())
    }

    /// Loads the files again if they have changed. Blocks.
    pub(in crate::auth) fn reload(&self, now_s: u64) {
        let error = self.try_reload(now_s).err().map(|error| match &error {
            KeyError::Read { source, .. } => format!("{error}: {source}"),
            _ => error.to_string(),
        });
        let mut last_error = self.error.lock();
        if let Some(reason) = error.as_ref().filter(|_| *last_error != error) {
            tracing::error!(reason, "failed to reload the token keys; keeping the previous ones");
        }
        *last_error = error;
    }

    fn try_reload(&self, now_s: u64) -> Result<(), KeyError> {
        let (old, files) = (self.keys(), Files::read(&self.options)?);
        if files == old.files {
            return Ok(());
        }
        let is_replaced =
            (&files.private, &files.public) != (&old.files.private, &old.files.public);
        let mut keys = Keys::parse(&self.options, files)?;
        keys.previous = match is_replaced {
            // The old key may sign once more, in the next second.
            true => Some((Arc::clone(&old.current), now_s + self.options.ttl.as_secs() + 1)),
            false => old.previous.clone(),
        };
        *self.keys.write() = Arc::new(keys);
        tracing::info!(is_replaced, trusted = ?self.trusted_files(), "reloaded the token keys");
        Ok(())
    }

    /// Returns the names of the loaded files of `trusted-keys`.
    pub(in crate::auth) fn trusted_files(&self) -> Vec<String> {
        self.keys().files.trusted.iter().map(|(name, _)| name.clone()).collect()
    }

    /// See [`Jwt::sign`].
    pub(in crate::auth) fn sign(
        &self,
        username: &str,
        revision: u64,
        now_s: u64,
    ) -> Result<String, TokenError> {
        let keys = self.keys();
        let token = keys.current.sign(username, revision, now_s)?;
        keys.remember(&token, u64::MAX);
        Ok(token)
    }

    /// Returns the claims of `token` if any key finds it valid. `now_s` returns the Unix time.
    pub(in crate::auth) async fn verify(
        &self,
        token: &str,
        now_s: impl Fn() -> u64,
    ) -> Option<Claims> {
        // An HMAC costs no more than a lookup.
        let until_s = if self.options.sign_method.starts_with("HS") {
            self.keys().trusted_until(token)?
        } else if let Some(until_s) = self.keys().recall(token) {
            until_s
        } else {
            let permit = Arc::clone(&self.checks).acquire_owned().await.ok()?;
            let (keys, token) = (self.keys(), token.to_owned());
            // A blocking task outlives a canceled caller, so it owns the permit.
            let check = move || {
                let _held = permit;
                let checked =
                    || keys.trusted_until(&token).inspect(|it| keys.remember(&token, *it));
                keys.recall(&token).or_else(checked)
            };
            tokio::task::spawn_blocking(check).await.ok()??
        };
        let now_s = now_s();
        Claims::unverified(token, now_s).filter(|_| now_s < until_s)
    }
}

impl CertificateSource for KeyRing {
    fn report(&self) -> CertificateReport {
        let certificate_errors = self.error.lock().iter().cloned().collect();
        CertificateReport { certificate_errors, ..CertificateReport::default() }
    }
}

impl Keys {
    fn parse(options: &JwtOptions, files: Files) -> Result<Self, KeyError> {
        let current = Jwt::new(options, files.private.as_deref(), files.public.as_deref())?;
        let parse = |(name, bytes): &(String, Vec<u8>)| {
            let key = Some(bytes.as_slice());
            let parsed = Jwt::new(options, key, None).or_else(|_| Jwt::new(options, None, key));
            parsed.map_err(|_| KeyError::UnusableTrusted(name.clone()))
        };
        let trusted = files.trusted.iter().map(parse).collect::<Result<_, _>>()?;
        Ok(Self {
            files,
            current: Arc::new(current),
            trusted,
            previous: None,
            genuine: RwLock::default(),
        })
    }

    /// Returns the Unix time until which the key that signed `token` is trusted, if any did.
    fn trusted_until(&self, token: &str) -> Option<u64> {
        let lasting =
            std::iter::once(&*self.current).chain(&self.trusted).map(|key| (key, u64::MAX));
        let mut all = lasting.chain(self.previous.iter().map(|(key, until_s)| (&**key, *until_s)));
        all.find_map(|(key, until_s)| key.check_signature(token).map(|()| until_s))
    }

    fn recall(&self, token: &str) -> Option<u64> {
        self.genuine.read().get(&digest(token)).copied()
    }

    fn remember(&self, token: &str, until_s: u64) {
        let mut genuine = self.genuine.write();
        if genuine.len() >= GENUINE_MAX {
            genuine.clear();
        }
        genuine.insert(digest(token), until_s);
    }
}

impl Files {
    fn read(options: &JwtOptions) -> Result<Self, KeyError> {
        let error = |path: &Path, source: io::Error| KeyError::Read {
            path: path.display().to_string(),
            source,
        };
        let read = |path: &Path| fs::read(path).map_err(|source| error(path, source));
        let optional = |path: &str| (!path.is_empty()).then(|| read(Path::new(path))).transpose();
        let (private, public) = (optional(&options.priv_key)?, optional(&options.pub_key)?);
        let (dir, mut trusted) = (Path::new(&options.trusted_keys), Vec::new());
        if !options.trusted_keys.is_empty() {
            for entry in fs::read_dir(dir).map_err(|source| error(dir, source))? {
                let entry = entry.map_err(|source| error(dir, source))?;
                let name = entry.file_name().to_string_lossy().into_owned();
                // Copying tools and Kubernetes volumes keep hidden files beside the real ones.
                if name.starts_with('.') {
                    continue;
                }
                if trusted.len() == TRUSTED_KEYS_MAX {
                    return Err(KeyError::TooManyTrusted(TRUSTED_KEYS_MAX));
                }
                trusted.push((name, read(&entry.path())?));
            }
        }
        trusted.sort();
        Ok(Self { private, public, trusted })
    }
}
