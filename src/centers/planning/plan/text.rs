//! The plan as a table for people.

use std::fmt::{self, Write as _};

use super::{Lost, Outcome, Plan, Row};

/// Columns of the table.
pub(super) const HEADINGS: [&str; 6] = [
    "LOST",
    "LEADER",
    "WRITE",
    "NO WRITES FOR",
    "ACKNOWLEDGED WRITES LOST",
    "MORE MEMBERS MAY FAIL",
];

impl fmt::Display for Plan {
    /// Single faults; links only where they change something.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let usual = cells("nothing", &self.usual);
        let matters = |row: &&Row| {
            let is_lost = matches!(row.faults.first(), Some(super::Fault::Lost(_)));
            is_lost || cells("nothing", &row.outcome) != usual
        };
        let rows = self.single().filter(matters).map(|row| cells(&row.name(), &row.outcome));
        let rows: Vec<[String; 6]> = std::iter::once(HEADINGS.map(str::to_owned))
            .chain([usual.clone()])
            .chain(rows)
            .collect();
        let widths =
            [0, 1, 2, 3, 4, 5].map(|at| rows.iter().map(|row| row[at].len()).max().unwrap_or(0));
        for row in &rows {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(widths) {
                write!(line, "{cell:width$}   ")?;
            }
            writeln!(f, "{}", line.trim_end())?;
        }
        if let Some(text) = &self.site_writes {
            writeln!(f, "\n{text}")?;
        }
        Ok(())
    }
}

impl Row {
    /// Its faults by name.
    #[must_use]
    pub fn name(&self) -> String {
        let names: Vec<String> = self.faults.iter().map(ToString::to_string).collect();
        names.join(" and ")
    }
}

pub(super) fn cells(name: &str, outcome: &Outcome) -> [String; 6] {
    let (leader, write) = match &outcome.leader {
        Some(leader) => (format!("{} ({})", leader.member, leader.center), time(leader.write_ms)),
        None => ("nobody".to_owned(), "-".to_owned()),
    };
    let pause = match (outcome.pause_ms, outcome.lost) {
        (Some((_, 0.0)), _) => "no time".to_owned(),
        (Some((least, most)), _) => format!("{:.1} to {:.1} s", least / 1_000.0, most / 1_000.0),
        (None, Lost::UntilBack) => "until it is back".to_owned(),
        (None, _) => "until it is back, or for good".to_owned(),
    };
    let lost = match outcome.lost {
        Lost::Nothing | Lost::UntilBack => "none".to_owned(),
        Lost::LastMs(ms) => format!("none if it is back, else the last {}", time(ms)),
        Lost::Everything => "none if it is back, else all".to_owned(),
    };
    let tolerates = match &outcome.leader {
        Some(_) => outcome.tolerates.to_string(),
        None => "-".to_owned(),
    };
    [name.to_owned(), leader, write, pause, lost, tolerates]
}

/// Milliseconds without needless digits.
pub(super) fn time(ms: f64) -> String {
    if ms < 10.0 && ms.fract() != 0.0 { format!("{ms:.1} ms") } else { format!("{ms:.0} ms") }
}
