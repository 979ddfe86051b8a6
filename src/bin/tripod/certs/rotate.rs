//! `tripod rotate ca`: runs one step of a CA's rotation, and says what to do next.

use std::path::PathBuf;

use anyhow::bail;
use tripod::{
    centers::deploy::lifetime::Lifetime,
    config::Url,
    operations::certificates::{
        Error, Step,
        rotation::{Outcome, Plan},
    },
};

use super::{instructions, lines, open};
use crate::output::shell_quote;

/// Arguments of `rotate ca`.
#[derive(Debug, clap::Args)]
pub(crate) struct RotateArgs {
    /// The step to run or repeat [default: show the next step]
    #[arg(value_enum)]
    step: Option<Step>,
    /// Directory created by 'certs create' or 'center render'
    #[arg(long, default_value = crate::DEFAULT_DIR)]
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

/// Runs one step, and returns what the operator has to do next.
pub(super) fn run(args: &RotateArgs, now: i64) -> anyhow::Result<String> {
    let mut directory = open(&args.dir)?;
    let state = directory.step().map_or_else(
        || "No rotation is in progress".to_owned(),
        |step| format!("The rotation is at step {step}"),
    );
    let state = format!("{state}. Next:\n  {}", command(args, Step::after(directory.step())));
    let Some(step) = args.step else { return Ok(state) };
    let plan = Plan {
        step,
        endpoints: args.endpoints.clone(),
        without: args.without.clone(),
        powered_off: args.powered_off,
        ca_lifetime: args.ca_lifetime,
    };
    let result = crate::runtime()?.block_on(plan.run(&mut directory, now));
    let instructions = instructions(&directory);
    match result {
        Ok(Outcome::Staged { issued, trusted }) => {
            let mut text = lines(&issued);
            for ca in trusted {
                text += &format!("Trusted CA {}: {}\n", ca.short_fingerprint(), ca.subject);
            }
            let next = command(args, Step::after(Some(step)));
            Ok(format!("{text}\n{instructions}Then run:\n  {next}"))
        }
        Ok(Outcome::Finished) => Ok("The rotation is complete and the old CA's key is deleted. \
                                     Replace the offline copy of the CA."
            .to_owned()),
        Err(error @ Error::OutOfOrder(_)) => bail!("{error}. {state}"),
        Err(error @ Error::Lagging { .. }) => bail!("{error}\n\n{}", instructions.trim_end()),
        Err(error) => Err(error.into()),
    }
}

fn command(args: &RotateArgs, step: Step) -> String {
    let mut text = format!("tripod rotate ca {step} --dir {}", shell_quote(&args.dir));
    let endpoints: Vec<String> = args.endpoints.iter().map(ToString::to_string).collect();
    if !endpoints.is_empty() {
        text += &format!(" --endpoints {}", endpoints.join(","));
    }
    text
}
