//! Renders the plan as a text table.

use std::fmt::{self, Write as _};

use super::{DataLoss, Fault, Outcome, Plan, Row, Rpo, SiteRecovery};

/// Columns of the table.
pub(super) const HEADINGS: [&str; 6] =
    ["FAILURE", "LEADER", "WRITE LATENCY", "RTO", "RPO", "FAULT TOLERANCE"];
/// Width of the paragraphs below the table, in characters.
const PARAGRAPH_WIDTH: usize = 96;

impl fmt::Display for Plan {
    /// Prints the single faults, omitting faults of links between centers that have no effect.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let baseline = cells("none", &self.baseline);
        let is_relevant = |row: &&Row| {
            let is_link =
                matches!(row.faults[..], [Fault::Partition(..) | Fault::OneWayPartition(..)]);
            !is_link || cells("none", &row.outcome) != baseline
        };
        let rows =
            self.single_faults().filter(is_relevant).map(|row| cells(&row.name(), &row.outcome));
        let rows: Vec<[String; 6]> = std::iter::once(HEADINGS.map(str::to_owned))
            .chain([baseline.clone()])
            .chain(rows)
            .collect();
        let widths = [0, 1, 2, 3, 4, 5]
            .map(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0));
        for row in &rows {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(widths) {
                write!(line, "{cell:width$}   ")?;
            }
            writeln!(f, "{}", line.trim_end())?;
        }
        writeln!(
            f,
            "\nRTO: write downtime. RPO: acknowledged writes lost. Latency excludes disk syncs."
        )?;
        writeln!(f, "Fault tolerance: additional member failures that the cluster survives.")?;
        writeln!(f, "Links: 'a - b' fails in both directions, 'a > b' only from a to b.")?;
        if let Some(text) = &self.site_writes {
            writeln!(f, "\nSite durability:\n{}", indent_and_wrap(text))?;
        }
        for (heading, text) in self.site_recovery.iter().flat_map(SiteRecovery::describe) {
            writeln!(f, "{heading}:\n{}", indent_and_wrap(&text))?;
        }
        Ok(())
    }
}

fn indent_and_wrap(text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut().filter(|line| line.len() + word.len() < PARAGRAPH_WIDTH) {
            Some(line) => *line += &format!(" {word}"),
            None => lines.push(format!("  {word}")),
        }
    }
    lines.join("\n")
}

impl Row {
    /// Returns the names of the row's faults.
    #[must_use]
    pub fn name(&self) -> String {
        let names: Vec<String> = self.faults.iter().map(ToString::to_string).collect();
        names.join(" and ")
    }
}

pub(super) fn cells(name: &str, outcome: &Outcome) -> [String; 6] {
    let (leader, write) = match &outcome.leader {
        Some(leader) => {
            (format!("{} ({})", leader.member, leader.center), format_ms(leader.write_ms))
        }
        None => ("none".to_owned(), "-".to_owned()),
    };
    let rto = match (outcome.rto_ms, outcome.data_loss) {
        (Some((_, 0.0)), _) => "0".to_owned(),
        (Some((min, max)), _) => format!("{:.1} to {:.1} s", min / 1_000.0, max / 1_000.0),
        (None, _) if outcome.leader.is_some() => "until go-alone".to_owned(),
        (None, DataLoss::Unavailable) => "until recovery".to_owned(),
        (None, DataLoss::Promotion(_)) => "until promote".to_owned(),
        (None, _) => "until recovery or restore".to_owned(),
    };
    let rpo = match outcome.data_loss {
        DataLoss::Nothing | DataLoss::Unavailable => "0".to_owned(),
        DataLoss::LastMs(ms) => format!("0 if recovered, otherwise {}", format_ms(ms)),
        DataLoss::Promotion(rpo) => match (rpo.default, rpo.site) {
            (Rpo::Zero, _) => "0",
            (Rpo::UnlessAlone, _) => "0 unless alone",
            (_, Rpo::Zero) => "site writes: 0; quorum: unknown",
            _ => "unknown",
        }
        .to_owned(),
        DataLoss::Everything => "0 if recovered, otherwise all data".to_owned(),
    };
    let tolerance = match &outcome.leader {
        Some(_) => outcome.fault_tolerance.to_string(),
        None => "-".to_owned(),
    };
    [name.to_owned(), leader, write, rto, rpo, tolerance]
}

/// Formats milliseconds, with one decimal only for small fractional values.
pub(super) fn format_ms(ms: f64) -> String {
    if ms < 10.0 && ms.fract() != 0.0 { format!("{ms:.1} ms") } else { format!("{ms:.0} ms") }
}
