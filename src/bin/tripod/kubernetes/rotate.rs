//! `tripod rotate`: rotates the Kubernetes CAs and the service account token key.
//!
//! The cluster holds all state and repeats no step, so an interrupted command is simply run again.

use std::{
    fs,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};
use tripod::config::duration;
use tripod_agent::{ApiError, Client, ClientConfig, TlsProvider as _};
use tripod_control_plane::{
    ca::rotation::{Phase, Subject},
    objects::time,
    registry::credentials::RotationStatus,
};

use super::node::AgentTls;
use crate::{EXIT_FAILURE, output::note};

const PATH: &str = "/tripod.io/credentials";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long `--force` waits before a transition. Agents poll every 10 seconds.
const FORCED_WAIT_MAX: Duration = Duration::from_secs(30);
const STALE_KUBECONFIG: &str = "the kubeconfig has a certificate of the old CA, which would stop \
    working; export a new one with 'tripod kubeconfig'";

/// The subcommands of `rotate` that concern Kubernetes.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum RotateCommand {
    /// Show the phase of kubernetes-ca and token-key, and what has not followed the last step
    Status {
        #[command(flatten)]
        api: Api,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Replace Kubernetes' cluster CA and front-proxy CA
    KubernetesCa(StepArgs),
    /// Replace the key that signs service account tokens
    TokenKey(StepArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Api {
    /// Admin kubeconfig from 'tripod kubeconfig'
    #[arg(long, value_name = "FILE", env = "KUBECONFIG")]
    kubeconfig: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Step {
    /// First step: generate a new key, and trust both
    Trust,
    /// Second step: sign with the new key
    Issue,
    /// Last step: stop trusting the old key
    Retire,
    /// Undo 'trust'
    Abort,
}

#[derive(Debug, clap::Args)]
pub(crate) struct StepArgs {
    step: Step,
    #[command(flatten)]
    api: Api,
    /// Go on after 30s, or --timeout if shorter. Members and nodes that miss a step may lose access
    #[arg(long)]
    force: bool,
    /// How long to wait for members and nodes, before and again after the step
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = duration::parse)]
    timeout: Duration,
    /// Time that 'retire' gives pods to reread their files; client-go does so once a minute
    #[arg(long, value_name = "DURATION", default_value = "90s", value_parser = duration::parse)]
    grace_period: Duration,
}

/// Runs a subcommand.
pub(crate) fn run(command: RotateCommand) -> ExitCode {
    match crate::runtime().and_then(|runtime| runtime.block_on(Box::pin(execute(command)))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            note!("{error:#}");
            ExitCode::from(EXIT_FAILURE)
        }
    }
}

async fn execute(command: RotateCommand) -> Result<()> {
    let (status, json) = match command {
        RotateCommand::Status { api, json } => (api.call(None).await?, json),
        RotateCommand::KubernetesCa(args) => (args.run(Subject::KubernetesCa).await?, false),
        RotateCommand::TokenKey(args) => (args.run(Subject::TokenKey).await?, false),
    };
    let text = if json { format!("{:#}\n", json!(status)) } else { describe(&status) };
    // Ignore a closed pipe.
    let _ = std::io::Write::write_all(&mut std::io::stdout(), text.as_bytes());
    Ok(())
}

fn describe(status: &RotationStatus) -> String {
    let mut lines = Vec::new();
    for (name, phase) in [("kubernetes-ca", status.kubernetes_ca), ("token-key", status.token_key)]
    {
        lines.push(match phase {
            Phase::Stable => format!("{name}: {phase}"),
            Phase::Trusting => format!("{name}: {phase}; next: tripod rotate {name} issue"),
            Phase::Issuing | Phase::Serving => {
                format!("{name}: {phase}; next: tripod rotate {name} retire")
            }
        });
    }
    if let Some(issuer) = AgentTls.inspect(status.issuer.as_bytes()) {
        lines.push(format!("CA {} expires at {}", issuer.subject, time::format(issuer.not_after)));
    }
    if let Some((node, expiry)) = &status.first_node_expiry {
        lines.push(format!(
            "first node certificate to expire: {node}, at {}",
            time::format(*expiry)
        ));
    }
    lines.extend(status.pending.iter().map(|pending| format!("waiting for {pending}")));
    lines.join("\n") + "\n"
}

/// A private directory for the credentials that a kubeconfig embeds. Removed when dropped.
struct Scratch(PathBuf);

impl Scratch {
    fn load(kubeconfig: &Path) -> Result<(Self, ClientConfig)> {
        let nanos = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
        let dir = std::env::temp_dir().join(format!("tripod-{}-{nanos}", std::process::id()));
        let created = fs::DirBuilder::new().mode(0o700).create(&dir);
        created.with_context(|| format!("cannot create {}", dir.display()))?;
        let scratch = Self(dir);
        let config = ClientConfig::from_kubeconfig(kubeconfig, &scratch.0)?;
        Ok((scratch, config))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

impl Api {
    /// Posts to `step`, or only reads the status. Reads the kubeconfig each time, because a member
    /// renews its own during the rotation.
    async fn call(&self, step: Option<&str>) -> Result<RotationStatus> {
        let (_scratch, config) = Scratch::load(&self.kubeconfig)?;
        let client = Client::new(Arc::new(AgentTls), config);
        let response = match step {
            Some(step) => Box::pin(client.create(&format!("{PATH}/{step}"), &Value::Null)).await,
            None => Box::pin(client.get(PATH)).await,
        };
        match response {
            Err(error) if error.is_not_found() || error.code == 405 => {
                bail!("the member does not support rotation; upgrade all members first")
            }
            response => Ok(serde_json::from_value(response?)?),
        }
    }

    /// Returns whether the kubeconfig's certificate is from the CA in `issuer`.
    fn is_signed_by(&self, issuer: &str) -> Result<bool> {
        let (_scratch, config) = Scratch::load(&self.kubeconfig)?;
        let Some((file, _)) = config.certificate else { return Ok(true) };
        let own = AgentTls.inspect(&fs::read(file)?).map(|own| own.issuer);
        Ok(own == AgentTls.inspect(issuer.as_bytes()).map(|issuer| issuer.subject))
    }
}

impl StepArgs {
    async fn run(&self, subject: Subject) -> Result<RotationStatus> {
        let is_ca = subject == Subject::KubernetesCa;
        let name = if is_ca { "kubernetes-ca" } else { "token-key" };
        let phase = |it: &RotationStatus| if is_ca { it.kubernetes_ca } else { it.token_key };
        let step = format!("{:?}", self.step).to_lowercase();
        let refused = || format!("cannot run step '{step}' of {name}");
        let is_retiring = self.step == Step::Retire;
        if is_retiring {
            let status = self.wait(None, false).await.with_context(refused)?;
            if phase(&status) == Phase::Issuing && !self.force {
                self.wait(None, true).await.with_context(refused)?;
                ensure!(!is_ca || self.api.is_signed_by(&status.issuer)?, STALE_KUBECONFIG);
                let grace_period = duration::format(self.grace_period);
                note!("giving pods {grace_period} to reread their credentials");
                tokio::time::sleep(self.grace_period).await;
            }
        }
        let path = format!("{name}/{step}?force={}", self.force);
        let mut status = self.advance(&path).await.with_context(refused)?;
        if is_retiring && phase(&status) == Phase::Serving {
            status = self.advance(&path).await.with_context(refused)?;
        }
        if self.force {
            return Ok(status);
        }
        let unfinished = || format!("step '{step}' of {name} is stored, but not yet in effect");
        self.wait(None, true).await.with_context(unfinished)
    }

    /// Makes one transition. Even a forced one lets healthy members and nodes follow the last.
    async fn advance(&self, path: &str) -> Result<RotationStatus> {
        if self.force && self.step != Step::Abort {
            let followed = Box::pin(self.wait(None, true));
            let outcome = tokio::time::timeout(self.timeout.min(FORCED_WAIT_MAX), followed).await;
            // If the API is at fault, the next call reports it.
            if !matches!(outcome, Ok(Ok(_))) {
                note!("going on because of --force");
            }
        }
        self.wait(Some(path), false).await
    }

    /// Repeats a call until it succeeds and, with `until_followed`, nothing is pending.
    async fn wait(&self, step: Option<&str>, until_followed: bool) -> Result<RotationStatus> {
        let (started, mut shown) = (Instant::now(), String::new());
        loop {
            let reason = match self.api.call(step).await {
                Ok(status) if !until_followed || status.pending.is_empty() => return Ok(status),
                Ok(status) => format!("waiting for {}", status.pending.join(", ")),
                Err(error) => match error.downcast_ref::<ApiError>() {
                    Some(cause) if cause.is_transient() || cause.is_conflict() => cause.to_string(),
                    _ => return Err(error),
                },
            };
            if started.elapsed() >= self.timeout {
                let timeout = duration::format(self.timeout);
                bail!(
                    "timed out after {timeout}: {reason}; repair that and run the command again, \
                     or go on with --force"
                );
            }
            if reason != shown {
                note!("{reason}");
                shown = reason;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
