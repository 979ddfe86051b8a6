//! The sites of a manifest, the distances between them, and its layout after a switchover.

use super::{Center, Manifest, ManifestError, Role, RoundTrips, Spanned, invalid};

/// Maximum round-trip time, in milliseconds.
const ROUND_TRIP_MS_MAX: f64 = 2_000.0;

impl Manifest {
    /// Returns the site of the production center.
    #[must_use]
    pub fn primary_site(&self) -> &str {
        self.centers().min_by_key(|center| center.role).map_or("", |center| &center.site)
    }

    /// Returns the site with this name, or else that of the center with this name.
    #[must_use]
    pub fn site_of(&self, name: &str) -> Option<&str> {
        let center = self.centers().find(|center| center.site == name);
        let center = center.or_else(|| self.centers().find(|center| center.name == name));
        center.map(|center| center.site.as_str())
    }

    /// Returns the round-trip times, or those of a local network if the manifest has none.
    #[must_use]
    pub fn round_trips(&self) -> RoundTrips {
        let local = RoundTrips { within_center: 0.2, within_site: 0.2, between_sites: 0.2 };
        self.round_trip_ms.as_ref().map_or(local, |rtts| rtts.value)
    }

    /// Returns the round-trip time between two centers, in milliseconds.
    #[must_use]
    pub fn round_trip_ms(&self, a: &Center, b: &Center) -> f64 {
        let rtts = self.round_trips();
        if a.name == b.name {
            rtts.within_center
        } else if a.site == b.site {
            rtts.within_site
        } else {
            rtts.between_sites
        }
    }

    /// Checks the sites against the roles. A mistyped site would otherwise count as another city.
    pub(super) fn validate_sites(&self) -> Result<(), ManifestError> {
        let primary = self.primary_site();
        for Spanned { value: Center { name, site, role, .. }, referenced, .. } in &self.centers {
            let reason = match role {
                Role::LocalRecovery if site != primary => format!(
                    "is in site {site}, but production is in {primary}: correct the site, or use the role remote-recovery"
                ),
                Role::RemoteRecovery if site == primary => {
                    "is in the site of production: correct the site, or use the role local-recovery"
                        .to_owned()
                }
                _ => continue,
            };
            return invalid(*referenced, format!("center {name} has the role {role} and {reason}"));
        }
        Ok(())
    }

    pub(super) fn validate_round_trips(&self) -> Result<(), ManifestError> {
        let Some(Spanned { value: rtts, referenced: location, .. }) = &self.round_trip_ms else {
            let reason = "several centers need round-trip-ms: measure it with ping";
            return if self.centers.len() > 1 {
                invalid(self.cluster.referenced, reason)
            } else {
                Ok(())
            };
        };
        let all = [
            ("within-center", rtts.within_center),
            ("within-site", rtts.within_site),
            ("between-sites", rtts.between_sites),
        ];
        for (name, ms) in all {
            if !(ms > 0.0 && ms <= ROUND_TRIP_MS_MAX) {
                let reason = format!("{name}: {ms} is not a valid round-trip time in milliseconds");
                return invalid(*location, format!("{reason}: measure it with ping"));
            }
        }
        if rtts.within_center > rtts.within_site || rtts.within_site > rtts.between_sites {
            let reason =
                "round-trip times must satisfy within-center <= within-site <= between-sites";
            return invalid(*location, reason);
        }
        Ok(())
    }

    /// Returns the layout after a switchover to the other site, or `None` unless there are two sites.
    ///
    /// The new primary site gets as many of the votes as it has members. The old one keeps the rest as
    /// far as they are a minority and the total is odd. In both, the centers take turns.
    #[must_use]
    pub fn reversed(&self) -> Option<Self> {
        let old = Some(self.primary_site()).filter(|_| self.sites().len() == 2)?;
        let candidates = |is_old: bool| {
            let centers = self.centers().filter(|center| (center.site == old) == is_old);
            let mut members: Vec<_> = centers
                .flat_map(|center| center.members.iter().enumerate().map(move |it| (center, it)))
                .map(|(center, (turn, it))| (it.value.learner, turn, center.role, &it.value.name))
                .collect();
            members.sort();
            members.into_iter().map(|(.., name)| name)
        };
        let votes = self.members().filter(|(_, member)| !member.learner).count();
        let moved = candidates(false).len().min(votes);
        let kept = (votes - moved).min(moved - 1);
        let kept = kept.saturating_sub(usize::from((moved + kept).is_multiple_of(2)));
        let voters: Vec<_> =
            candidates(false).take(moved).chain(candidates(true).take(kept)).collect();
        let production = self.centers().filter(|it| it.site != old).min_by_key(|it| it.role)?;
        let mut reversed = self.clone();
        for center in reversed.centers.iter_mut().map(|center| &mut center.value) {
            center.role = match center.site == old {
                true => Role::RemoteRecovery,
                false if center.name == production.name => Role::Production,
                false => Role::LocalRecovery,
            };
            for member in &mut center.members {
                member.value.learner = !voters.contains(&&member.value.name);
            }
        }
        Some(reversed)
    }
}

#[cfg(test)]
mod tests {
    use super::{super::tests::EXAMPLE, *};

    #[test]
    fn new_primary_site_has_a_quorum_of_its_own() {
        let voters = |without: &[&str]| {
            let lines = EXAMPLE.lines().filter(|line| without.iter().all(|it| !line.contains(it)));
            let manifest = Manifest::parse(&lines.collect::<Vec<_>>().join("\n")).unwrap();
            let reversed = manifest.reversed().unwrap();
            assert_eq!(reversed.primary_site(), "beijing");
            let voters = reversed.members().filter(|(_, member)| !member.learner);
            voters.map(|(_, member)| member.name.as_str()).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(voters(&[]), "p1 d1 r1 r2 r3");
        assert_eq!(voters(&["name: r3"]), "p1 r1 r2");
        assert_eq!(voters(&["name: r2", "name: r3"]), "r1");
        assert_eq!(voters(&["name: p2"]), "r1 r2 r3");
        let one_site = Manifest::parse(&super::super::tests::one_site()).unwrap();
        assert!(one_site.reversed().is_none());
    }
}
