//! `tripod rotate ca`: replaces a CA in steps, each of which every member must have loaded
//! before the next one starts.

use std::{path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context as _, bail, ensure};
use futures::future::join_all;
use serde::Deserialize;
use tokio::time::{Instant, sleep};
use tripod::{
    centers::{
        deploy::{lifetime::Lifetime, rendered},
        protocol::{MEMBER_PATH, RaftReport, RecoveryClient, RequestError},
    },
    config::Url,
};
use tripod_net::tls::{
    BACKDATE_S, CertificateAuthority, CertificateReport, CertificateStatus, Connector,
    RELOAD_INTERVAL, Settings, Subject, Trust,
};

use super::{
    authority::{Rotation, Step, StoredCa, parse_leaf},
    directory::{Directory, lifetime_s},
};

/// Timeout for a member's report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for members to load files that have just been installed.
const LOAD_TIMEOUT: Duration = RELOAD_INTERVAL.saturating_mul(2);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Arguments of `rotate ca`.
#[derive(Debug, clap::Args)]
pub(crate) struct RotateArgs {
    /// The step to run or repeat [default: show the next step]
    #[arg(value_enum)]
    step: Option<Step>,
    /// Directory created by 'certs create' or 'center render'
    #[arg(long, default_value = super::DEFAULT_DIR)]
    dir: PathBuf,
    /// Client URLs of all members [default: those in the directory's manifest]
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    endpoints: Vec<Url>,
    /// Go on without these members, by name or URL, if they are down. Install their files before
    /// they start again
    #[arg(long, value_name = "MEMBERS", value_delimiter = ',')]
    without: Vec<String>,
    /// Confirm that the members in --without are powered off, which a promoted cluster requires
    #[arg(long, requires = "without")]
    powered_off: bool,
    /// Validity period of the new CA, such as 3650d [default: that of the old one]
    #[arg(long, value_name = "DURATION")]
    ca_lifetime: Option<Lifetime>,
}

impl Step {
    fn name(self) -> &'static str {
        match self {
            Self::Trust => "trust",
            Self::Issue => "issue",
            Self::Retire => "retire",
            Self::Finish => "finish",
        }
    }

    fn after(current: Option<Self>) -> Self {
        match current {
            None => Self::Trust,
            Some(Self::Trust) => Self::Issue,
            Some(Self::Issue) => Self::Retire,
            Some(Self::Retire | Self::Finish) => Self::Finish,
        }
    }
}

/// Runs one step, and returns what the operator has to do next.
pub(super) fn run(args: &RotateArgs, now: i64) -> anyhow::Result<String> {
    let mut directory = Directory::open(&args.dir)?;
    let rotation = directory.authority.rotation.clone();
    let current = rotation.as_ref().map(|rotation| rotation.step);
    let next = Step::after(current);
    let state = current.map_or_else(
        || "No rotation is in progress".to_owned(),
        |step| format!("The rotation is at step {}", step.name()),
    );
    let Some(step) = args.step else {
        return Ok(format!("{state}. Next:\n  {}", command(args, next)));
    };
    ensure!(
        step == next || Some(step) == current,
        "cannot run {}. {state}. Next:\n  {}",
        step.name(),
        command(args, next)
    );
    ensure!(
        args.ca_lifetime.is_none() || step == Step::Trust,
        "--ca-lifetime applies only to the step 'trust'"
    );
    let mut text = String::new();
    match rotation {
        None => {
            let rotation = begin(&directory, args.ca_lifetime, now)?;
            directory.authority.advance(rotation)?;
        }
        Some(rotation) if step == next => {
            // The previous step may have been interrupted.
            text += &directory.update(now)?;
            crate::runtime()?.block_on(check_members(args, &directory, &rotation))?;
            if step == Step::Finish {
                directory.authority.finish()?;
                return Ok(
                    "The rotation is complete and the old CA's key is deleted. Replace the \
                           offline copy of the CA."
                        .to_owned(),
                );
            }
            directory.authority.advance(Rotation { step, ..rotation })?;
        }
        Some(_) => {}
    }
    text += &directory.update(now)?;
    for ca in CertificateStatus::from_pem("", &directory.authority.bundle) {
        text += &format!("Trusted CA {}: {}\n", ca.short_fingerprint(), ca.subject);
    }
    let next = command(args, Step::after(Some(step)));
    Ok(format!("{text}\n{}Then run:\n  {next}", directory.instructions()))
}

fn command(args: &RotateArgs, step: Step) -> String {
    let mut text =
        format!("tripod rotate ca {} --dir {}", step.name(), crate::output::shell_quote(&args.dir));
    let endpoints: Vec<String> = args.endpoints.iter().map(ToString::to_string).collect();
    if !endpoints.is_empty() {
        text += &format!(" --endpoints {}", endpoints.join(","));
    }
    text
}

/// Generates the new CA. Its name is unique, because members report issuers by name.
fn begin(directory: &Directory, lifetime: Option<Lifetime>, now: i64) -> anyhow::Result<Rotation> {
    let old = StoredCa::new(&directory.authority.signer);
    let info = parse_leaf(&old.certificate).context("the CA certificate is malformed")?;
    let name = info.common_name.as_deref().unwrap_or("Tripod certificate authority");
    let (name, generation) = (name.rsplit_once(" G"))
        .and_then(|(name, generation)| Some((name, generation.parse::<u64>().ok()?)))
        .unwrap_or((name, 1));
    let new = CertificateAuthority::new(&Subject {
        common_name: format!("{name} G{}", generation.saturating_add(1)),
        not_before: now - BACKDATE_S,
        not_after: now + lifetime.map_or(lifetime_s(&info), |lifetime| lifetime.seconds),
        ..Subject::default()
    })?;
    Ok(Rotation { step: Step::Trust, old, new: StoredCa::new(&new) })
}

/// Fails unless every member has loaded the files of the rotation's current step.
async fn check_members(
    args: &RotateArgs,
    directory: &Directory,
    rotation: &Rotation,
) -> anyhow::Result<()> {
    let members = members(args, directory)?;
    let leaf = directory.leaves.first().context("there is no certificate to connect with")?;
    let (cert_file, key_file) = (leaf.cert_file.clone(), leaf.key_file.clone());
    let settings = Settings { cert_file, key_file, ..Settings::default() };
    let tls = Arc::new(Connector::new(settings, Trust::File(leaf.ca_file.clone()))?);
    let [old, new] =
        [&rotation.old, &rotation.new].map(|ca| CertificateStatus::from_pem("", &ca.certificate));
    let new = new.first().context("the new CA certificate is malformed")?;
    let connect = |(_, url): &(_, Url)| RecoveryClient::new(url.clone(), Some(Arc::clone(&tls)));
    let deadline = Instant::now() + LOAD_TIMEOUT;
    loop {
        let reports = join_all(members.iter().map(connect).map(fetch)).await;
        check_fencing(args, reports.iter().flatten())?;
        let lag = |((name, _), report): (&(String, Url), _)| {
            let reason = match report {
                Ok(Report { tls, .. }) => lacks(rotation.step, &old, new, &tls)?,
                Err(RequestError::Unreachable(_)) if args.without.contains(name) => return None,
                Err(error) => {
                    format!("cannot be asked: {error}; if it is down, add --without {name}")
                }
            };
            Some(format!("\n  {name} {reason}"))
        };
        let lagging: String = members.iter().zip(reports).filter_map(lag).collect();
        if lagging.is_empty() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            let (step, instructions) = (rotation.step.name(), directory.instructions());
            bail!(
                "step {step} has not reached every member:{lagging}\n\n{}",
                instructions.trim_end()
            );
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// A member of the lost site fences itself when it reads a promoted member's report, which it cannot
/// do once the certificates have changed.
fn check_fencing<'a>(
    args: &RotateArgs,
    mut reports: impl Iterator<Item = &'a Report>,
) -> anyhow::Result<()> {
    match reports.find_map(|report| report.raft.as_ref()?.promoted_site()) {
        Some(site) if !args.without.is_empty() && !args.powered_off => bail!(
            "site {site} is promoted, and members that miss this step would not be fenced when the \
             network returns; run 'tripod center failback' first, or add --powered-off if {} stay \
             off until you have installed their files",
            args.without.join(", ")
        ),
        _ => Ok(()),
    }
}

/// Returns the name and client URL of each member.
fn members(args: &RotateArgs, directory: &Directory) -> anyhow::Result<Vec<(String, Url)>> {
    let members: Vec<(String, Url)> = match &directory.manifest {
        Some(manifest) if args.endpoints.is_empty() => {
            let members = rendered::center_members(manifest).into_iter();
            members.map(|member| (member.name, member.client_url)).collect()
        }
        _ => args.endpoints.iter().map(|url| (url.to_string(), url.clone())).collect(),
    };
    ensure!(!members.is_empty(), "this step checks the members; list them all with --endpoints");
    let is_member = |name: &&String| members.iter().any(|(member, _)| member == *name);
    if let Some(unknown) = args.without.iter().find(|name| !is_member(name)) {
        bail!("--without {unknown}: no such member");
    }
    Ok(members)
}

/// The parts of a member's report that a rotation depends on.
#[derive(Deserialize)]
struct Report {
    #[serde(flatten)]
    tls: CertificateReport,
    raft: Option<RaftReport>,
}

async fn fetch(mut client: RecoveryClient) -> Result<Report, RequestError> {
    #[derive(Deserialize)]
    struct Variables {
        #[serde(default, rename = "tripod.tls")]
        tls: CertificateReport,
    }
    match client.get(MEMBER_PATH, REPORT_TIMEOUT).await {
        // Only members of a manifest have the recovery API.
        Err(RequestError::Rejected { .. }) => {
            let Variables { tls } = client.get("/debug/vars", REPORT_TIMEOUT).await?;
            Ok(Report { tls, raft: None })
        }
        report => report,
    }
}

/// Returns what a member still lacks of `step`, or `None` if it has loaded all of it.
fn lacks(
    step: Step,
    old: &[CertificateStatus],
    new: &CertificateStatus,
    report: &CertificateReport,
) -> Option<String> {
    let in_use = || report.certificates.iter().filter(|status| status.is_store());
    let is_old =
        |status: &CertificateStatus| old.iter().any(|ca| ca.fingerprint == status.fingerprint);
    let is_from_old = |status: &&CertificateStatus| {
        status.is_leaf() && old.iter().any(|ca| ca.subject == status.issuer)
    };
    if let Some(error) = report.certificate_errors.first() {
        Some(format!("cannot load its files: {error}"))
    } else if report.certificates.is_empty() {
        Some("reports no certificates; upgrade it first".to_owned())
    } else if !report.trusted_cas.contains(&new.fingerprint) {
        Some(format!("does not trust the new CA {} on every port", new.short_fingerprint()))
    } else if let Some(leaf) = in_use().find(is_from_old).filter(|_| step >= Step::Issue) {
        Some(format!("still uses a {} certificate from the old CA", leaf.name))
    } else {
        (step >= Step::Retire && in_use().any(is_old)).then(|| "still trusts the old CA".to_owned())
    }
}
