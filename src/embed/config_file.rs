//! Configures an embedded member from a manifest, or from the file that was rendered from one.

use std::path::{Path, PathBuf};

use super::{Builder, MemberError, MemberErrorKind};
use crate::{
    centers::deploy::{manifest::Manifest, rendered},
    config::{
        Config,
        flags::{FlagError, Notice, file},
    },
};

impl Builder {
    /// Returns a builder for member `name` of `manifest`, with the settings that `tripod center
    /// render` would write.
    ///
    /// `dir` is the member's directory. Its data goes to `data` and its audit log to `audit` in it.
    /// Unless the manifest has `tls: false`, it must contain the rendered certificates, or
    /// [`Builder::client_tls`] and [`Builder::peer_tls`] must replace them. A tiebreaker that Tripod
    /// installs admits only certificates for `member.CLUSTER.tripod.invalid`. The files for an existing one
    /// are read from the copies that `render` puts in `dir`.
    ///
    /// # Errors
    /// Fails if the manifest has no such member.
    ///
    /// # Examples
    /// ```
    /// use tripod::{Builder, deployment::Manifest};
    ///
    /// let text = std::fs::read_to_string("examples/three-center/city.yaml")?;
    /// let manifest = Manifest::parse(&text)?;
    /// let builder = Builder::from_manifest(&manifest, "p1", "/var/lib/shop")?;
    /// assert_eq!(builder.config().center, "production");
    /// assert!(builder.config().data_dir.starts_with("/var/lib/shop"));
    /// # Ok::<_, Box<dyn std::error::Error>>(())
    /// ```
    pub fn from_manifest(
        manifest: &Manifest,
        name: &str,
        dir: impl AsRef<Path>,
    ) -> Result<Self, MemberError> {
        let Some((center, member)) = manifest.members().find(|(_, member)| member.name == name)
        else {
            let names: Vec<_> = manifest.members().map(|(_, member)| &*member.name).collect();
            let message = format!("the manifest has no member {name}; it has {}", names.join(", "));
            return Err(MemberError::new(MemberErrorKind::InvalidConfig, message));
        };
        let config = rendered::settings(manifest, center, member).config();
        let config = config.expect("a valid manifest renders a valid configuration");
        Ok(Self::with_config(resolve_paths(config, dir.as_ref())))
    }

    /// Returns a builder with the settings in a YAML file, such as the `tripod.yaml` that `tripod
    /// center render` writes for each member. The keys are those of [`Config`] and the names of
    /// etcd's flags, as for `tripod serve --config-file`. A key without effect is logged as a warning.
    ///
    /// Relative paths in the file start at the file's directory, not at the working directory.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or has an unknown key or an invalid value.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// let path = dir.path().join("tripod.yaml");
    /// std::fs::write(&path, "name: p1\ndata-dir: data\n")?;
    /// let builder = tripod::Builder::from_config_file(&path)?;
    /// assert_eq!(builder.config().data_dir, dir.path().join("data"));
    /// # Ok::<_, Box<dyn std::error::Error>>(())
    /// ```
    pub fn from_config_file(path: impl AsRef<Path>) -> Result<Self, MemberError> {
        let path = path.as_ref();
        let failed = |kind, cause: &dyn std::fmt::Display| {
            MemberError::new(kind, format!("cannot use {}: {cause}", path.display()))
        };
        let text =
            tripod_common::text::read(path).map_err(|error| failed(MemberErrorKind::Io, &error))?;
        let mut notices = Vec::new();
        let config =
            file::parse(&text, &path.to_string_lossy(), &mut notices).map_err(|error| {
                let cause = match error {
                    FlagError::File { reason, .. } => reason,
                    FlagError::Setting { line, key, reason, .. } => {
                        format!("line {line}: {key}: {reason}")
                    }
                    FlagError::UnknownKey { line, key, hint, .. } => {
                        format!("line {line}: {key}: unknown setting{hint}")
                    }
                    error => error.to_string(),
                };
                failed(MemberErrorKind::InvalidConfig, &cause)
            })?;
        for Notice(text) in notices {
            tracing::warn!("{text}");
        }
        Ok(Self::with_config(resolve_paths(config, path.parent().unwrap_or(Path::new("")))))
    }
}

/// Makes the relative paths of `config` start at `dir`.
fn resolve_paths(mut config: Config, dir: &Path) -> Config {
    let resolve = |path: &mut PathBuf| {
        // An audit log of `-` is standard output.
        if !path.as_os_str().is_empty() && path.as_os_str() != "-" {
            *path = dir.join(&*path);
        }
    };
    if config.backup.s3_location().is_none() {
        let mut target = PathBuf::from(&config.backup.target);
        resolve(&mut target);
        config.backup.target = target.to_string_lossy().into_owned();
    }
    for files in [&mut config.client_transport_security, &mut config.peer_transport_security] {
        let paths = [
            &mut files.cert_file,
            &mut files.key_file,
            &mut files.client_cert_file,
            &mut files.client_key_file,
            &mut files.trusted_ca_file,
            &mut files.crl_file,
        ];
        paths.into_iter().for_each(resolve);
    }
    let paths = [
        &mut config.data_dir,
        &mut config.wal_dir,
        &mut config.audit_log.path,
        &mut config.backup.s3_credentials_file,
        &mut config.backup.s3_ca_file,
        &mut config.tiebreaker.ca_file,
        &mut config.tiebreaker.cert_file,
        &mut config.tiebreaker.key_file,
        &mut config.tiebreaker.password_file,
        &mut config.orchestrator.encryption_key_file,
        &mut config.oidc.ca_file,
        &mut config.authentication.config_file,
        &mut config.authentication.token_file,
        &mut config.authentication.webhook_config_file,
        &mut config.authentication.requestheader_client_ca_file,
    ];
    paths.into_iter().for_each(resolve);
    config
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_may_use_the_names_of_etcd_flags() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tripod.yaml");
        std::fs::write(&path, "cert-file: a.pem\nexperimental-max-learners: 3\nmax-wals: 5\n")
            .unwrap();
        let builder = Builder::from_config_file(&path).unwrap();
        assert_eq!(builder.config().client_transport_security.cert_file, dir.path().join("a.pem"));
        assert_eq!(builder.config().max_learners, 3);
        std::fs::write(&path, "nmae: a\n").unwrap();
        let error = Builder::from_config_file(&path).map(drop).unwrap_err().to_string();
        assert!(error.contains("line 1: nmae: unknown setting (did you mean name?)"), "{error}");
    }
}
