//! Prints the divergence report of a failback, and saves it to a file.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufWriter, Write},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

use anyhow::Context as _;
use tripod::deployment::{Api, DivergenceSummary, FailbackPlan, LostWrite, Values};

use super::deployment::Stopwatch;
use crate::output;

/// Number of lost writes printed. The file has all of them.
const PRINTED_MAX: usize = 10;
/// Number of Kubernetes resources whose lost writes are counted.
const RESOURCES_MAX: usize = 100;
/// Number of characters printed per key.
const KEY_CHARS_MAX: usize = 80;

/// Prints a summary of the lost writes, and durably saves all of them to `path`.
pub(super) async fn report(
    plan: &FailbackPlan<'_>,
    values: Values,
    path: Option<&Path>,
    stopwatch: &Stopwatch,
) -> anyhow::Result<()> {
    let context = || format!("failed to write {}", path.unwrap_or(Path::new("")).display());
    let part = path.map(|path| path.with_extension(format!("part{}", std::process::id())));
    let file = part.as_deref().map(create_private).transpose().with_context(context)?;
    let mut report = Report { file: file.map(BufWriter::new), ..Report::default() };
    let summary = plan.lost_writes(values, |write| report.add(write)).await;
    report.summary = summary.with_context(context)?;
    if let (Some(part), Some(path)) = (part, path) {
        report.save(&part, path).with_context(context)?;
    }
    report.print(stopwatch, path);
    Ok(())
}

fn create_private(path: &Path) -> io::Result<File> {
    File::options().write(true).create(true).truncate(true).mode(0o600).open(path)
}

#[derive(Default)]
struct Report {
    file: Option<BufWriter<File>>,
    /// The first lost writes outside `/registry/`.
    printed: Vec<LostWrite>,
    /// The number of lost writes by Kubernetes resource. Heartbeats would crowd out the others.
    by_resource: BTreeMap<String, u64>,
    summary: DivergenceSummary,
}

impl Report {
    fn add(&mut self, write: LostWrite) -> io::Result<()> {
        if let Some(file) = &mut self.file {
            writeln!(file, "{}", serde_json::to_string(&write)?)?;
        }
        let resource = write.key.strip_prefix("/registry/").filter(|_| write.api == Api::V3);
        if let Some((resource, _)) = resource.and_then(|path| path.split_once('/'))
            && (self.by_resource.len() < RESOURCES_MAX || self.by_resource.contains_key(resource))
        {
            *self.by_resource.entry(resource.to_owned()).or_default() += 1;
        } else if self.printed.len() < PRINTED_MAX {
            self.printed.push(write);
        }
        Ok(())
    }

    /// Moves the report into place. A different, earlier one is kept under a numbered name.
    fn save(&mut self, part: &Path, path: &Path) -> anyhow::Result<()> {
        let Some(mut file) = self.file.take() else { return Ok(()) };
        writeln!(file, "{}", serde_json::to_string(&self.summary)?)?;
        let file = file.into_inner()?;
        file.sync_all()?;
        let bytes = file.metadata()?.len();
        if fs::metadata(path).is_ok_and(|earlier| earlier.len() != bytes) {
            let mut names =
                (1..=u16::MAX).map(|number| path.with_extension(format!("{number}.jsonl")));
            fs::rename(path, names.find(|name| !name.exists()).context("too many reports")?)?;
        }
        Ok(tripod_common::fs::rename_synced(part, path)?)
    }

    fn print(&self, stopwatch: &Stopwatch, path: Option<&Path>) {
        let DivergenceSummary { lost_writes, incomplete, .. } = &self.summary;
        let saved = path.map(|path| format!("; saved to {}", path.display())).unwrap_or_default();
        stopwatch.print(format!("divergence report: {lost_writes} lost writes{saved}"));
        let row = |write: &LostWrite| {
            let key = write.key.chars().take(KEY_CHARS_MAX).flat_map(char::escape_debug).collect();
            vec![key, write.api.to_string(), write.operation.clone(), write.revision.to_string()]
        };
        let rows: Vec<_> = self.printed.iter().map(row).collect();
        if !rows.is_empty() {
            output::print_line(&output::table(&["key", "API", "operation", "revision"], &rows));
        }
        let others = lost_writes - rows.len() as u64 - self.by_resource.values().sum::<u64>();
        if others > 0 {
            output::print_line(&format!("... and {others} more"));
        }
        if !self.by_resource.is_empty() {
            let count =
                |(resource, count): (&String, &u64)| format!("{} {count}", resource.escape_debug());
            let counts: Vec<_> = self.by_resource.iter().map(count).collect();
            output::print_line(&format!(
                "Lost writes of Kubernetes objects: {}.\nHeartbeats (leases), Events, status and \
                 controller writes never use site durability, and are written again.",
                counts.join(", ")
            ));
        }
        for reason in incomplete {
            output::print_line(&format!("The report is INCOMPLETE: {reason}."));
        }
    }
}
