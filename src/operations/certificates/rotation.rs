//! Replaces a CA in steps, each of which every member must have loaded before the next one starts.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use serde::Deserialize;
use tokio::time::{Instant, sleep};
use tripod_net::tls::{
    BACKDATE_S, CertificateAuthority, CertificateReport, CertificateStatus, Connector,
    RELOAD_INTERVAL, Settings, Subject, Trust,
};

use super::{
    authority::{Rotation, StoredCa, parse_leaf},
    directory::{Directory, lifetime_s},
    error::{Error, Result},
    step::{Lag, Step, lacks},
    summary::Summary,
};
use crate::{
    centers::{
        deploy::{lifetime::Lifetime, rendered},
        protocol::{MEMBER_PATH, RaftReport, RecoveryClient, RequestError},
    },
    config::Url,
};

/// Timeout for a member's report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for members to load files that have just been installed.
const LOAD_TIMEOUT: Duration = RELOAD_INTERVAL.saturating_mul(2);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// One step of a rotation.
#[derive(Debug)]
pub struct Plan {
    /// The next step, or the current one to repeat it.
    pub step: Step,
    /// The client URLs of all members, or none for those in the manifest.
    pub endpoints: Vec<Url>,
    /// The members, by name or URL, that may be down.
    pub without: Vec<String>,
    /// Whether those stay off until they have their files.
    pub powered_off: bool,
    /// The validity period of the new CA, or `None` for that of the old one.
    pub ca_lifetime: Option<Lifetime>,
}

/// The result of a step.
#[derive(Debug)]
pub enum Outcome {
    /// The directory has new files, which the members must load before the next step.
    Staged { issued: Vec<Summary>, trusted: Vec<CertificateStatus> },
    /// The old CA's key is deleted.
    Finished,
}

impl Plan {
    /// Runs the step. It may be interrupted at any point, and run again.
    pub async fn run(&self, directory: &mut Directory, now: i64) -> Result<Outcome> {
        let (step, current) = (self.step, directory.step());
        let is_next = step == Step::after(current);
        if !is_next && Some(step) != current {
            return Err(Error::OutOfOrder(step));
        }
        if self.ca_lifetime.is_some() && step != Step::Trust {
            return Err(Error::LifetimeTooLate);
        }
        let mut issued = Vec::new();
        match directory.authority.rotation.clone() {
            None => {
                let rotation = begin(directory, self.ca_lifetime, now)?;
                directory.authority.advance(rotation)?;
            }
            Some(rotation) if is_next => {
                // The previous step may have been interrupted.
                issued = directory.update(now)?;
                check_members(self, directory, &rotation).await?;
                if step == Step::Finish {
                    return directory.authority.finish().map(|()| Outcome::Finished);
                }
                directory.authority.advance(Rotation { step, ..rotation })?;
            }
            Some(_) => {}
        }
        issued.extend(directory.update(now)?);
        let trusted = CertificateStatus::from_pem("", &directory.authority.bundle);
        Ok(Outcome::Staged { issued, trusted })
    }
}

/// Generates the new CA. Its name is unique, because members report issuers by name.
fn begin(directory: &Directory, lifetime: Option<Lifetime>, now: i64) -> Result<Rotation> {
    let old = StoredCa::new(&directory.authority.signer);
    let info = parse_leaf(&old.certificate).ok_or(Error::MalformedCa)?;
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
async fn check_members(plan: &Plan, directory: &Directory, rotation: &Rotation) -> Result<()> {
    let members = members(plan, directory)?;
    let manifest = directory.manifest.as_ref();
    let connect = |(name, url): &(String, Url)| {
        let mut leaves = directory.leaves.iter();
        let leaf = match manifest.filter(|it| it.is_tiebreaker(name)) {
            // It admits only the members.
            Some(manifest) => {
                leaves.find(|leaf| manifest.members().any(|it| it.1.name == leaf.name))
            }
            None => leaves.next(),
        };
        let leaf = leaf.ok_or(Error::NoClientCertificate)?;
        let (cert_file, key_file) = (leaf.cert_file.clone(), leaf.key_file.clone());
        let settings = Settings { cert_file, key_file, ..Settings::default() };
        Ok((url.clone(), Arc::new(Connector::new(settings, Trust::File(leaf.ca_file.clone()))?)))
    };
    let targets = members.iter().map(connect).collect::<Result<Vec<_>>>()?;
    let [old, new] =
        [&rotation.old, &rotation.new].map(|ca| CertificateStatus::from_pem("", &ca.certificate));
    let new = new.first().ok_or(Error::MalformedNewCa)?;
    let client = |(url, tls)| RecoveryClient::new(url, Some(tls));
    let deadline = Instant::now() + LOAD_TIMEOUT;
    loop {
        let reports = join_all(targets.iter().cloned().map(client).map(fetch)).await;
        check_fencing(plan, reports.iter().flatten())?;
        let lag = |((name, _), report): (&(String, Url), _)| {
            let reason = match report {
                Ok(Report { tls, .. }) => lacks(rotation.step, &old, new, &tls)?,
                Err(RequestError::Unreachable(_)) if plan.without.contains(name) => return None,
                Err(error) => Lag::Silent(error),
            };
            Some((name.clone(), reason))
        };
        let lagging: Vec<_> = members.iter().zip(reports).filter_map(lag).collect();
        if lagging.is_empty() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(Error::Lagging { step: rotation.step, members: lagging });
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// A member of the lost site fences itself when it reads a promoted member's report, which it cannot
/// do once the certificates have changed.
fn check_fencing<'a>(plan: &Plan, mut reports: impl Iterator<Item = &'a Report>) -> Result<()> {
    match reports.find_map(|report| report.raft.as_ref()?.promoted_site()) {
        Some(site) if !plan.without.is_empty() && !plan.powered_off => {
            Err(Error::Promoted { site: site.to_owned(), without: plan.without.clone() })
        }
        _ => Ok(()),
    }
}

/// Returns the name and client URL of each member, and of the tiebreaker if Tripod installs it.
fn members(plan: &Plan, directory: &Directory) -> Result<Vec<(String, Url)>> {
    let members: Vec<(String, Url)> = match &directory.manifest {
        Some(manifest) if plan.endpoints.is_empty() => {
            let members = rendered::center_members(manifest).into_iter();
            let members = members.chain(rendered::tiebreaker_member(manifest));
            members.map(|member| (member.name, member.client_url)).collect()
        }
        _ => plan.endpoints.iter().map(|url| (url.to_string(), url.clone())).collect(),
    };
    if members.is_empty() {
        return Err(Error::NoMembers);
    }
    let is_member = |name: &&String| members.iter().any(|(member, _)| member == *name);
    if let Some(unknown) = plan.without.iter().find(|name| !is_member(name)) {
        return Err(Error::UnknownMember(unknown.clone()));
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
