//! What a drill fails, and whether the cluster is expected to go on without it.

use anyhow::{bail, ensure};
use tripod::centers::{
    deploy::{
        manifest::{Center, Manifest, Member},
        plan::{FailureDomain, Fault, Plan},
    },
    rules::durability::majority,
};

use super::FaultKind;

/// A center or a site.
pub(super) struct Target {
    /// `center` or `site`.
    pub(super) scope: &'static str,
    pub(super) name: String,
}

/// What the plan says about a drill.
pub(super) struct Expectation {
    /// The center of the leader during the fault.
    pub(super) leader: String,
    pub(super) rto_ms: Option<(f64, f64)>,
    /// Whether the remote site takes over, so that a failback must follow.
    pub(super) is_takeover: bool,
}

impl Target {
    /// Finds `NAME`, `center/NAME` or `site/NAME`. A center precedes a site of its name.
    pub(super) fn find(manifest: &Manifest, text: &str) -> anyhow::Result<Self> {
        let centers = manifest.centers().map(|center| ("center", center.name.as_str()));
        let all = centers.chain(manifest.sites().into_iter().map(|site| ("site", site)));
        let all: Vec<_> = all.collect();
        let found = all.iter().find(|it| text == it.1 || text.split_once('/') == Some(**it));
        let Some(&(scope, name)) = found else {
            let names: Vec<_> = all.iter().map(|it| it.1).collect();
            bail!("unknown center or site {text}; expected one of: {}", names.join(", "));
        };
        Ok(Self { scope, name: name.to_owned() })
    }

    pub(super) fn contains(&self, center: &Center) -> bool {
        self.name == *if self.scope == "site" { &center.site } else { &center.name }
    }

    /// Returns the planned outcome, or an error if `fault` would stop all writes. `is_in_sync` is
    /// whether the tiebreaker lets either site go on.
    pub(super) fn check(
        &self,
        manifest: &Manifest,
        fault: FaultKind,
        serving: &[String],
        is_in_sync: bool,
    ) -> anyhow::Result<Expectation> {
        let Self { scope, name } = self;
        let is_lost = |center: &Center, member: &Member| {
            self.contains(center) || !serving.contains(&member.name)
        };
        let missing = manifest.members().map(|(_, member)| member.name.clone());
        let missing: Vec<_> = missing.filter(|name| !serving.contains(name)).collect();
        let voters = || manifest.members().filter(|(_, member)| !member.learner);
        let left = voters().filter(|(center, member)| !is_lost(center, member)).count();
        let is_takeover = left < majority(voters().count());
        let mut primary = manifest.centers().filter(|it| it.site == manifest.primary_site());
        let is_primary_site = primary.all(|center| self.contains(center));
        let lacks_remote = manifest.sites().len() > 1
            && fault != FaultKind::MoveLeader
            && !manifest.has_remote_quorum_without(is_lost);
        let obstacle = if is_takeover && !missing.is_empty() {
            format!("members already down: {}; restore them first", missing.join(", "))
        } else if is_takeover && !is_primary_site {
            "the other centers have no quorum; add voters to them in the manifest".to_owned()
        } else if is_takeover && manifest.tiebreaker.is_none() {
            "the other members have no quorum; add a tiebreaker or a third site to the manifest"
                .to_owned()
        } else if lacks_remote && manifest.requires_remote_quorum() {
            "no other site could confirm writes as 'durability: site' requires; set \
             'when-site-lost: fall-back' to let writes continue"
                .to_owned()
        } else if (is_takeover || lacks_remote) && manifest.tiebreaker.is_some() && !is_in_sync {
            "the tiebreaker does not show both sites in sync; see 'tripod center status'".to_owned()
        } else {
            String::new()
        };
        ensure!(
            obstacle.is_empty(),
            "drill rejected because losing {scope} {name} would stop all writes: {obstacle}"
        );
        ensure!(
            !is_takeover || !matches!(fault, FaultKind::CutLink | FaultKind::MoveLeader),
            "drill rejected because {scope} {name} keeps the leader under that fault; choose another \
             fault, or cut the link of the remote site"
        );
        let own = if *scope == "site" { FailureDomain::Site } else { FailureDomain::Center };
        let lost = missing.into_iter().map(FailureDomain::Member).chain([own(name.clone())]);
        let outcome = Plan::simulate(manifest, &lost.map(Fault::Lost).collect::<Vec<_>>());
        let best = manifest.centers().filter(|it| !self.contains(it)).min_by_key(|it| it.role);
        let leader = outcome.leader.map(|it| it.center).or(best.map(|it| it.name.clone()));
        Ok(Expectation { leader: leader.unwrap_or_default(), rto_ms: outcome.rto_ms, is_takeover })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CITY: &str = include_str!("../../../../../../examples/three-center/city.yaml");

    /// Returns whether the drill is a takeover.
    fn check(text: &str, name: &str, missing: &[&str], is_in_sync: bool) -> Result<bool, String> {
        let manifest = Manifest::parse(text).unwrap();
        let serving = manifest.members().map(|(_, member)| member.name.clone());
        let serving: Vec<_> = serving.filter(|name| !missing.contains(&name.as_str())).collect();
        let target = Target::find(&manifest, name).map_err(|error| error.to_string())?;
        let expected = target.check(&manifest, FaultKind::Kill, &serving, is_in_sync);
        expected.map(|it| it.is_takeover).map_err(|error| error.to_string())
    }

    #[test]
    fn rejects_drill_that_would_stop_writes() {
        let plain = CITY.replace("\ntiebreaker:", "\n#");
        let strict = plain.clone() + "durability: site\n";
        for (text, name, missing, is_in_sync, want) in [
            (CITY, "production", &["d1"][..], true, "members already down: d1"),
            (CITY, "shanghai", &["r3"], true, "members already down: r3"),
            (CITY, "shanghai", &[], false, "does not show both sites in sync"),
            (CITY, "remote", &[], false, "does not show both sites in sync"),
            (CITY, "center/shanghai", &[], true, "unknown center or site"),
            (&plain, "shanghai", &[], false, "add a tiebreaker"),
            (&strict, "remote", &[], false, "no other site could confirm"),
            (&strict, "production", &["r2", "r3"], false, "no other site could confirm"),
        ] {
            let error = check(text, name, missing, is_in_sync).unwrap_err();
            assert!(error.contains(want), "{name}: {error}");
        }
        assert_eq!(check(&plain, "beijing", &[], false), Ok(false));
        assert_eq!(check(&strict, "production", &[], false), Ok(false));
    }

    #[test]
    fn any_site_may_fail_with_a_tiebreaker_or_a_third_site() {
        assert_eq!(check(CITY, "site/shanghai", &[], true), Ok(true));
        assert_eq!(check(CITY, "beijing", &[], true), Ok(false));
        let spread = include_str!("../../../../../../examples/three-center/three-sites.yaml");
        for site in ["shanghai", "beijing", "shenzhen"] {
            assert_eq!(check(spread, site, &[], false), Ok(false), "{site}");
        }
    }
}
