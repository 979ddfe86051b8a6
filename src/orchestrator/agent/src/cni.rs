//! Chooses the CNI plugin chain of this node's pods, and installs it for the container runtime.
//!
//! Invariant: the agent does not start if it is to enforce NetworkPolicies on a chain whose traffic
//! can bypass the node's firewall.
//!
//! Source: <https://www.cni.dev/docs/spec/>.

mod chain;

use std::{
    io::ErrorKind,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::Deserialize;
use tokio::{process::Command, time::timeout};

pub(crate) use self::chain::{BRIDGE, Chain, Variables};
use crate::{
    Error, Options,
    cri::{CriClient, proto},
    io_error,
};

/// Directories where distributions install CNI plugins.
const PLUGIN_DIRS: [&str; 3] = ["/usr/lib/cni", "/opt/cni/bin", "/usr/libexec/cni"];
/// Where third parties install their plugins and configuration by convention.
const STANDARD_PLUGIN_DIR: &str = "/opt/cni/bin";
const STANDARD_CONFIG_DIR: &str = "/etc/cni/net.d";
/// The file that the agent writes to the configuration directory.
const CONFIG_FILE: &str = "10-tripod.conflist";
/// How long a plugin may take to report its versions. A slower one is assumed to fit.
const VERSION_TIMEOUT: Duration = Duration::from_secs(5);

/// Who configures the network of pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Cni {
    /// The agent, with the plugins `bridge` and `portmap`.
    #[default]
    BuiltIn,
    /// The agent, with the CNI configuration list in this file.
    File(PathBuf),
    /// Another program. The agent writes no configuration and adds no routes to pods.
    ThirdParty,
}

/// Where the container runtime looks for CNI plugins and their configuration.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct Dirs {
    #[serde(rename = "PluginDirs")]
    pub(crate) plugins: Vec<PathBuf>,
    #[serde(rename = "PluginConfDir")]
    pub(crate) config: PathBuf,
}

impl Dirs {
    /// Returns the directories for a containerd that the agent starts, with one for plugins.
    pub(crate) fn managed(options: &Options) -> Self {
        let (detected, config) = if options.cni == Cni::ThirdParty {
            (None, STANDARD_CONFIG_DIR.into())
        } else {
            let has_plugins = |dir: &&str| Path::new(dir).join("bridge").exists();
            (PLUGIN_DIRS.into_iter().find(has_plugins), options.dir.join("cni"))
        };
        let default = || detected.unwrap_or(STANDARD_PLUGIN_DIR).into();
        Self { plugins: vec![options.cni_bin_dir.clone().unwrap_or_else(default)], config }
    }

    /// Asks the runtime for its directories. `is_managed` tells whether an agent started it.
    ///
    /// # Errors
    /// Fails if they contradict the agent's flags.
    pub(crate) async fn of_runtime(
        options: &Options,
        runtime: &CriClient,
        is_managed: bool,
    ) -> Result<Self, Error> {
        let status = runtime.status(proto::StatusRequest { verbose: true }).await.ok();
        let reported = status.and_then(|it| serde_json::from_str(it.info.get("cniconfig")?).ok());
        let mut wanted = Self::managed(options);
        if !is_managed {
            wanted.config = STANDARD_CONFIG_DIR.into();
        }
        let Some(actual): Option<Self> = reported else { return Ok(wanted) };
        let remedy = if is_managed && actual != wanted {
            "stop containerd, which leaves containers running, and start the agent again"
        } else if options.cni_bin_dir.as_ref().is_some_and(|dir| !actual.plugins.contains(dir)) {
            "change its configuration instead of passing --cni-bin-dir"
        } else {
            return Ok(actual);
        };
        Err(Error::Preflight(format!(
            "failed to apply the CNI flags: containerd is running with plugins from {:?} and \
             configuration from {:?}; {remedy}",
            actual.plugins, actual.config
        )))
    }

    /// Fails if the runtime prefers another configuration to the agent's. It uses the first by name.
    pub(crate) fn check_precedence(&self) -> Result<(), String> {
        let entries = std::fs::read_dir(&self.config).into_iter().flatten().flatten();
        let precedes = |name: &String| {
            name.as_str() < CONFIG_FILE
                && [".conf", ".conflist", ".json"].iter().any(|suffix| name.ends_with(suffix))
        };
        let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
        let Some(name) = names.filter(precedes).min() else { return Ok(()) };
        Err(format!(
            "{} takes precedence over the agent's CNI configuration; remove it, or run the agent \
             with --disable-cni --disable-network-policy",
            self.config.join(name).display()
        ))
    }

    /// Checks that a plugin is installed and implements a `version` of the specification.
    async fn check_plugin(&self, name: &str, version: &str) -> Result<(), String> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Response {
            supported_versions: Vec<String>,
        }
        let mut paths = self.plugins.iter().map(|dir| dir.join(name));
        let path = paths.find(|path| path.is_file()).ok_or_else(|| {
            format!(
                "CNI plugin {name:?} is not in {:?}; install it (on Debian and Ubuntu, the \
                 reference plugins are in containernetworking-plugins) or set --cni-bin-dir",
                self.plugins
            )
        })?;
        let output = Command::new(&path)
            .env("CNI_COMMAND", "VERSION")
            .stdin(std::process::Stdio::null())
            .kill_on_drop(true)
            .output();
        let Ok(output) = timeout(VERSION_TIMEOUT, output).await else { return Ok(()) };
        let output = output.map_err(|error| format!("cannot run {}: {error}", path.display()))?;
        match serde_json::from_slice(&output.stdout) {
            Ok(Response { supported_versions: all }) if !all.iter().any(|it| it == version) => {
                Err(format!("CNI plugin {name:?} supports cniVersion {all:?}, not {version:?}"))
            }
            _ => Ok(()),
        }
    }
}

/// Reads and checks the chain that `options` select, or returns `None` if a third party provides it.
///
/// # Errors
/// Fails if it is invalid, lacks a plugin, or would escape the NetworkPolicies to be enforced.
pub(crate) async fn load(
    options: &Options,
    dirs: &Dirs,
    variables: &Variables,
) -> Result<Option<Chain>, Error> {
    let unenforceable = |cause: &str| {
        Error::Preflight(format!(
            "cannot enforce NetworkPolicies: {cause}; pass --disable-network-policy to leave them \
             to another program, or to run without them"
        ))
    };
    let (template, source) = match &options.cni {
        Cni::ThirdParty if options.enforces_network_policy => {
            return Err(unenforceable("--disable-cni leaves the pod network to another program"));
        }
        Cni::ThirdParty => return Ok(None),
        Cni::BuiltIn => (chain::DEFAULT.to_owned(), "the default CNI configuration".to_owned()),
        Cni::File(path) => {
            let source = format!("--cni-config {}", path.display());
            (std::fs::read_to_string(path).map_err(io_error(format!("read {source}")))?, source)
        }
    };
    let invalid = |cause: String| Error::Preflight(format!("failed to use {source}: {cause}"));
    let chain = Chain::parse(&template, variables).map_err(invalid)?;
    for plugin in &chain.programs {
        dirs.check_plugin(plugin, &chain.version).await.map_err(invalid)?;
    }
    if options.enforces_network_policy {
        chain.pod_links.as_ref().map_err(|cause| unenforceable(cause))?;
        dirs.check_precedence().map_err(Error::Preflight)?;
    } else if let Err(warning) = dirs.check_precedence() {
        tracing::warn!("{warning}");
    }
    Ok(Some(chain))
}

/// Hands `chain` to the runtime, or withdraws the chain of an earlier agent.
pub(crate) fn install(chain: Option<&Chain>, dirs: &Dirs) -> Result<(), Error> {
    let file = dirs.config.join(CONFIG_FILE);
    let Some(chain) = chain else {
        return match std::fs::remove_file(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            result => result.map_err(io_error(format!("remove {}", file.display()))),
        };
    };
    std::fs::create_dir_all(&dirs.config)
        .and_then(|()| crate::write_file(&file, chain.text.as_bytes(), 0o644))
        .map_err(io_error(format!("write {}", file.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_earlier_configuration_files_take_precedence() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = Dirs { plugins: Vec::new(), config: dir.path().to_owned() };
        let add = |name: &str| std::fs::write(dir.path().join(name), "").unwrap();
        [CONFIG_FILE, "87-podman.conflist", "05-old.conflist.bak"].into_iter().for_each(add);
        assert_eq!(dirs.check_precedence(), Ok(()));
        add("10-flannel.conflist");
        assert!(dirs.check_precedence().unwrap_err().contains("10-flannel.conflist takes"));
    }
}
