//! The proxy's configuration, saved so that the next agent can serve without an API server.
//!
//! The file is in `/run`, which is in memory: private keys must not reach the disk, and after a
//! reboot the node has no routes to the endpoints.

use std::{
    fs, io,
    os::unix::{ffi::OsStrExt as _, fs::DirBuilderExt as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use k8s_openapi::api::{core::v1::Secret, networking::v1::Ingress};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{
    certificates::Certificates,
    routes::{Endpoints, Routes, SecretKey},
};

const DIR: &str = "/run/tripod-ingress";

#[derive(Serialize, Deserialize)]
struct Contents {
    ingresses: Vec<Ingress>,
    endpoints: Vec<Endpoints>,
    secrets: Vec<(SecretKey, Secret)>,
}

/// The file of one agent.
#[derive(Clone, Debug)]
pub(super) struct Checkpoint(PathBuf);

impl Checkpoint {
    /// One machine can have several agents, each with its own `data_dir`.
    pub(super) fn new(data_dir: &Path) -> Self {
        let data_dir = data_dir.canonicalize().unwrap_or_else(|_| data_dir.to_owned());
        let digest = Sha256::digest(data_dir.as_os_str().as_bytes());
        let id = digest[..8].iter().fold(0, |id, byte| id << 8 | u64::from(*byte));
        Self(Path::new(DIR).join(format!("{id:016x}.json")))
    }

    pub(super) fn remove(&self) {
        let _ = fs::remove_file(&self.0);
    }

    pub(super) fn save(&self, routes: &Routes, certificates: &Certificates) -> io::Result<()> {
        if routes.is_empty() {
            self.remove();
            return Ok(());
        }
        let contents = Contents {
            ingresses: routes.ingresses.iter().map(|ingress| Ingress::clone(ingress)).collect(),
            endpoints: routes.endpoints(),
            secrets: certificates.secrets(),
        };
        fs::DirBuilder::new().recursive(true).mode(0o700).create(DIR)?;
        crate::write_file(&self.0, &serde_json::to_vec(&contents)?, 0o600)
    }

    /// Returns the saved configuration, or `None` if there is none that this version can read.
    pub(super) fn load(&self) -> Option<(Routes, Certificates)> {
        let contents: Contents = serde_json::from_slice(&fs::read(&self.0).ok()?).ok()?;
        let ingresses: Vec<_> = contents.ingresses.into_iter().map(Arc::new).collect();
        let (routes, certificates) =
            (Routes::new(&ingresses, &Routes::default()), Certificates::default());
        routes.set_endpoints(contents.endpoints);
        for (key, secret) in contents.secrets {
            // One that does not fit in this order is read from the API again.
            let _ = certificates.insert(key, secret);
        }
        Some((routes, certificates))
    }
}
