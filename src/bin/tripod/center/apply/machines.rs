//! Inspects machines, and installs the rendered files on them.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Context as _;
use futures::future::BoxFuture;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tripod::{
    centers::deploy::{
        apply::{Expected, Facts, MachineState, StepKind, digest, installed_files},
        coordinator::Machines,
        manifest::Member,
        rendered,
    },
    config::CenterMember,
    deployment::Manifest,
};

use super::ssh::Connection;
use crate::output;

/// The machines of a deployment. Each stays locked from its first inspection until this is dropped.
pub(super) struct SshMachines {
    manifest: Manifest,
    ssh_config: Option<PathBuf>,
    /// The address of each host name. The newest manifest decides.
    addresses: BTreeMap<String, String>,
    binary: Vec<u8>,
    binary_digest: String,
    /// The rendered files of each member, by name.
    files: BTreeMap<String, BTreeMap<&'static str, Vec<u8>>>,
    hosts: parking_lot::Mutex<BTreeMap<String, Arc<Mutex<Host>>>>,
}

#[derive(Default)]
struct Host {
    connection: Option<Connection>,
    /// The result of the checks that run once.
    faults: Vec<String>,
    has_binary: bool,
    manifest_digest: Option<String>,
    /// When the last connection took the lock, as the machine recorded it.
    locked: Option<String>,
}

impl Host {
    fn connection(&mut self) -> Result<&mut Connection, String> {
        let open = self.connection.as_mut().filter(|connection| !connection.has_failed());
        open.ok_or_else(|| "the SSH connection is lost".to_owned())
    }
}

impl SshMachines {
    /// The `previous` manifests, oldest first, name the machines of former members.
    pub(super) fn new(
        manifest: &Manifest,
        previous: &[Manifest],
        ssh_config: Option<PathBuf>,
    ) -> anyhow::Result<Self> {
        let members = previous.iter().flat_map(Manifest::machines);
        let is_former = |it: &&Member| manifest.machines().all(|own| own.address != it.address);
        let members = members.filter(is_former).chain(manifest.machines());
        let addresses = members.map(|it| (it.host(), it.address.to_string())).collect();
        let binary = fs::read("/proc/self/exe").context("cannot read this program's binary")?;
        let (manifest, binary_digest) = (manifest.clone(), digest(&binary));
        let (files, hosts) = Default::default();
        Ok(Self { manifest, ssh_config, addresses, binary, binary_digest, files, hosts })
    }

    /// Reads the machines' files from a rendered directory.
    pub(super) fn load(&mut self, dir: &Path) -> anyhow::Result<()> {
        for member in self.manifest.machines() {
            for name in installed_files(&self.manifest, &member.name)
                .into_keys()
                .chain([rendered::INSTALL_FILE])
            {
                let path = dir.join(&member.name).join(name);
                let bytes =
                    fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
                self.files.entry(member.name.clone()).or_default().insert(name, bytes);
            }
        }
        Ok(())
    }

    /// Returns the address of a machine whose manifest is none of `known`.
    pub(super) fn with_other_manifest(&self, known: [&[u8]; 2]) -> Option<String> {
        let known = known.map(digest);
        self.hosts.lock().iter().find_map(|(address, host)| {
            let is_known = known.contains(host.try_lock().ok()?.manifest_digest.as_ref()?);
            (!is_known).then(|| address.clone())
        })
    }

    /// Returns the admin kubeconfig of a member in the production center.
    pub(super) async fn kubeconfig(&self) -> anyhow::Result<String> {
        let mut members = rendered::center_members(&self.manifest).into_iter();
        let member = members.find(|member| member.center == self.manifest.preference()[0]);
        let member = member.context("the production center has no member")?;
        let script = format!("cat /var/lib/tripod/{}", rendered::KUBECONFIG_FILE);
        let text = async { self.host(&member).await.connection()?.run(&script).await }.await;
        text.map_err(|it| anyhow::anyhow!("cannot read the kubeconfig of {}: {it}", member.name))
    }

    async fn host(&self, member: &CenterMember) -> OwnedMutexGuard<Host> {
        let address = member.client_url.host().to_owned();
        let host = Arc::clone(self.hosts.lock().entry(address).or_default());
        host.lock_owned().await
    }
}

impl Machines for SshMachines {
    fn inspect<'a>(
        &'a self,
        member: &'a CenterMember,
    ) -> BoxFuture<'a, Result<MachineState, String>> {
        Box::pin(async move {
            let (mut host, address) = (self.host(member).await, member.client_url.host());
            if host.connection().is_err() {
                let named = self.addresses.iter().find(|(_, it)| *it == address);
                let target = named.map_or(address, |(name, _)| name);
                host.connection = Some(Connection::open(target, self.ssh_config.as_deref())?);
            }
            let paths: Vec<_> =
                installed_files(&self.manifest, &member.name).into_values().collect();
            let script = format!("files='{}'\n{}", paths.join(" "), include_str!("inspect.sh"));
            let output = host.connection()?.run(&script).await?;
            let (facts, none) = (Facts::parse(&output), BTreeMap::new());
            let expected = Expected {
                manifest: &self.manifest,
                name: &member.name,
                address,
                files: self.files.get(&member.name).unwrap_or(&none),
                binary_digest: &self.binary_digest,
                architecture: std::env::consts::ARCH,
                time_s: jiff::Timestamp::now().as_second(),
            };
            if let Some(faults) = facts.faults(&expected) {
                host.faults.extend(faults);
                // A reboot leaves no record.
                let last = facts.get("previously-locked").filter(|time| !time.is_empty());
                let own = std::mem::replace(&mut host.locked, facts.get("locked").map(Into::into));
                if own.zip(last).is_some_and(|(own, last)| own != last) {
                    host.faults
                        .push("another apply has run while this one was disconnected".into());
                }
            }
            host.manifest_digest = facts.get("/var/lib/tripod/manifest.yaml").map(Into::into);
            host.has_binary = facts.has_binary(&expected);
            Ok(MachineState { faults: host.faults.clone(), ..facts.state(&expected) })
        })
    }

    fn install<'a>(
        &'a self,
        member: &'a CenterMember,
        config: String,
        kind: StepKind,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let mut host = self.host(member).await;
            let connection = host.connection()?;
            for (name, bytes) in self.files.get(&member.name).into_iter().flatten() {
                connection.upload(name, bytes).await?;
            }
            connection.upload(rendered::CONFIG_FILE, config.as_bytes()).await?;
            let mode = if kind == StepKind::Reload { "--reload" } else { "--no-wait" };
            connection
                .run(&format!("sh {} {mode} && rm -f $(readlink tripod)", rendered::INSTALL_FILE))
                .await
                .map(drop)
        })
    }

    fn prepare<'a>(&'a self, member: &'a CenterMember) -> BoxFuture<'a, Result<bool, String>> {
        Box::pin(async move {
            let mut host = self.host(member).await;
            if host.has_binary {
                return Ok(false);
            }
            let (megabytes, connection) = (self.binary.len() / 1_000_000, host.connection()?);
            output::print_line(&format!(
                "{:9} copying the binary ({megabytes} MB) to {}",
                "", member.name
            ));
            connection.upload("tripod", &self.binary).await?;
            // It may need a newer C library than the machine has.
            connection.run("chmod +x tripod && ./tripod --version").await.map(|_| true)
        })
    }

    fn uninstall<'a>(&'a self, member: &'a CenterMember) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            self.host(member).await.connection()?.run(include_str!("uninstall.sh")).await.map(drop)
        })
    }
}
