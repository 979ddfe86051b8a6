//! The encryption key file of a rendered directory, and its copy for each machine.
//!
//! Invariant: rendering never replaces or drops a key that a member may have used.

use std::{fs, path::Path};

use anyhow::{Context as _, bail, ensure};
use tripod::{
    centers::deploy::{
        manifest::Manifest,
        rendered::{CONFIG_FILE, ENCRYPTION_KEY_FILE},
    },
    encryption::{Key, KeyFile},
};

/// Returns the deployment's keys, or a new key if it has never had any. Writes nothing.
///
/// # Errors
/// Fails if the key file is lost or outdated, or if the manifest turns encryption off again.
pub(super) fn load_or_generate(manifest: &Manifest, dir: &Path) -> anyhow::Result<Option<KeyFile>> {
    let path = dir.join(ENCRYPTION_KEY_FILE);
    let subdirs = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_encrypted = |subdir: &std::path::PathBuf| {
        let config = fs::read_to_string(subdir.join(CONFIG_FILE));
        config.is_ok_and(|text| text.contains("encryption-key-file:"))
    };
    let encrypted: Vec<_> = subdirs.filter(is_encrypted).collect();
    if !manifest.is_encrypted() {
        ensure!(
            encrypted.is_empty() || !manifest.kubernetes,
            "cannot turn 'encryption' off for an existing cluster, because its members could not \
             read their data; choose a new directory if the cluster was never started"
        );
        return Ok(None);
    }
    if !path.try_exists().with_context(|| format!("cannot access {}", path.display()))? {
        if !encrypted.is_empty() {
            bail!(
                "{} is missing, but this deployment is encrypted; restore it from your copy or \
                 from /etc/tripod on any member. A new key could not decrypt the data",
                path.display()
            );
        }
        return Ok(Some(KeyFile::new(Key::generate()?)));
    }
    let keys = KeyFile::read(&path)?;
    for copy_path in encrypted.iter().map(|subdir| subdir.join(ENCRYPTION_KEY_FILE)) {
        let Ok(copy) = KeyFile::read(&copy_path) else { continue };
        if let Some(key) = copy.keys().iter().find(|key| !keys.mentions(key.id())) {
            bail!(
                "{} lacks key {} of {}; restore its newest copy",
                path.display(),
                key.id(),
                copy_path.display()
            );
        }
    }
    Ok(Some(keys))
}

/// Returns the reminder that ends the output of `render`.
pub(super) fn instructions(dir: &Path) -> String {
    format!(
        "\n\nKeep a copy of {} apart from your backups. It encrypts the Kubernetes Secrets and \
         the cluster's private keys: without it, neither the data nor a backup can be used.",
        dir.join(ENCRYPTION_KEY_FILE).display()
    )
}
