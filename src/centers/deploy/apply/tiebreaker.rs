//! Plans the steps for the tiebreaker that Tripod installs.
//!
//! It is installed before any member needs it, and a former one is uninstalled after the last has left it.

use super::{Machine, Step, StepKind};
use crate::centers::deploy::{manifest::Manifest, rendered};

/// The steps around those of the members. Each has its machine.
#[derive(Clone, Debug, Default)]
pub struct TiebreakerPlan {
    /// The step that comes first, with the configuration file to install.
    pub update: Option<(Step, Machine, String)>,
    /// The steps that come last.
    pub removals: Vec<(Step, Machine)>,
    /// What the operator should know.
    pub warnings: Vec<String>,
}

impl TiebreakerPlan {
    /// Plans for the `machine` of the manifest's tiebreaker, which the members may already use
    /// (`is_in_use`).
    ///
    /// # Errors
    /// Returns why the machine is unfit.
    pub fn new(manifest: &Manifest, machine: &Machine, is_in_use: bool) -> Result<Self, String> {
        let mut plan = Self::default();
        let Some(own) = manifest.tiebreaker_machine() else { return Ok(plan) };
        let subject = format!("the tiebreaker at {}", machine.host());
        let state = match &machine.state {
            Ok(state) => state,
            Err(error) if is_in_use => {
                plan.warnings.push(format!("{subject} is left as it is: {error}"));
                return Ok(plan);
            }
            // Members that cannot reach theirs stop writing when the remote site is lost.
            Err(error) => return Err(format!("{subject}: {error}")),
        };
        let is_foreign = match &machine.installed {
            Some(installed) => installed.cluster() != rendered::tiebreaker_token(manifest),
            None => state.has_data,
        };
        if is_foreign {
            return Err(format!(
                "{subject}: the machine holds another member; check the address. If that member no \
                 longer runs there, move /var/lib/tripod aside"
            ));
        }
        if !state.faults.is_empty() {
            return Err(format!("{subject}: {}", state.faults.join("; ")));
        }
        let config = rendered::tiebreaker_config(manifest, own);
        plan.update = machine.update(&config).map(|step| (step, machine.clone(), config));
        Ok(plan)
    }

    /// Adds the `machine` on which an earlier manifest had the tiebreaker.
    pub fn retire(&mut self, manifest: &Manifest, machine: Machine) {
        if let Err(error) = &machine.state {
            let host = machine.host();
            self.warnings.push(format!("the former tiebreaker at {host} stays installed: {error}"));
        } else if machine.is_tiebreaker_at(manifest, machine.host()) {
            let step = Step::new(StepKind::Uninstall, machine.name(), machine.host());
            self.removals.push((step, machine));
        }
    }
}

impl Machine {
    /// Returns whether it has the tiebreaker of `manifest` installed, with the address `host`.
    #[must_use]
    pub fn is_tiebreaker_at(&self, manifest: &Manifest, host: &str) -> bool {
        self.installed.as_ref().is_some_and(|installed| {
            let url = installed.text("advertise-client-urls").parse::<crate::config::Url>();
            installed.cluster() == rendered::tiebreaker_token(manifest)
                && url.is_ok_and(|url| url.host() == host)
        })
    }
}
