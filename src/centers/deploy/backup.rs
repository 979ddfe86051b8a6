//! What the manifest's `backup` section adds to each machine's files.

use std::path::{Path, PathBuf};

use super::manifest::Manifest;
use crate::config::Backup;

/// The copy of `s3-credentials-file` in each member's directory, and in the operator's.
const CREDENTIALS_FILE: &str = "s3-credentials";
/// The copy of `s3-ca-file`.
const CA_FILE: &str = "s3-ca.pem";

/// Returns the path of each file that `render` copies, and the name of its copy.
#[must_use]
pub fn files(manifest: &Manifest) -> Vec<(&Path, &'static str)> {
    let Some(backup) = manifest.backup.as_ref().map(|backup| &backup.value) else {
        return Vec::new();
    };
    let files = [(&*backup.s3_credentials_file, CREDENTIALS_FILE), (&*backup.s3_ca_file, CA_FILE)];
    files.into_iter().filter(|(path, _)| !path.as_os_str().is_empty()).collect()
}

/// Returns the settings for a process that has the copies in `dir`.
#[must_use]
pub fn settings(manifest: &Manifest, dir: &Path) -> Option<Backup> {
    let backup = &manifest.backup.as_ref()?.value;
    let copy = |path: &Path, name| {
        if path.as_os_str().is_empty() { PathBuf::new() } else { dir.join(name) }
    };
    Some(Backup {
        name: backup.name_or(&manifest.cluster.value),
        s3_credentials_file: copy(&backup.s3_credentials_file, CREDENTIALS_FILE),
        s3_ca_file: copy(&backup.s3_ca_file, CA_FILE),
        ..backup.clone()
    })
}

/// Returns the target if it is a directory outside the member's.
pub(super) fn directory(manifest: &Manifest) -> Option<&str> {
    let target = manifest.backup.as_ref()?.value.target.as_str();
    target.starts_with('/').then_some(target)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::centers::deploy::{manifest::tests::EXAMPLE, rendered};

    #[test]
    fn gives_the_service_access_to_its_target() {
        let parse = |backup: &str| Manifest::parse(&format!("{EXAMPLE}\nbackup: {{{backup}}}\n"));
        let manifest = parse("target: /srv/b").unwrap();
        let files = &rendered::machines(&manifest, Default::default())[0].files;
        assert!(files[1].1.contains("\nReadWritePaths=-/srv/b /var/lib/tripod\n"));
        assert!(files[2].1.contains("\nbackups='/srv/b'\n"));
        let s3 = "target: 's3://b', s3-endpoint: 'https://s3', s3-credentials-file: /keys";
        let manifest = parse(s3).unwrap();
        assert!(rendered::state_files(&manifest, "p1").contains(&"s3-credentials"));
        let files = &rendered::machines(&manifest, Default::default())[0].files;
        assert!(files[0].1.contains("  s3-credentials-file: \"s3-credentials\"\n"));
        for invalid in ["", "target: /", "target: 'a; b'", "target: ../b", &s3.replace("/k", "k")] {
            assert!(parse(invalid).unwrap_err().message.starts_with("backup: "), "{invalid}");
        }
    }
}
