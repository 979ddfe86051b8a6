//! Draws the throughput results of a comparison as an SVG bar chart.

use super::{
    Report,
    report::{RowResult, value_name},
};
use crate::{Protocol, output::format_thousands};

// Layout, in pixels.
const WIDTH: usize = 860;
const HEADER_HEIGHT: usize = 84;
const ROW_HEIGHT: usize = 40;
const BAR_LEFT: f64 = 300.0;
const BAR_WIDTH_MAX: f64 = 400.0;
/// Colors of the reference and the candidate.
const COLORS: [&str; 2] = ["#6e7781", "#0969da"];

impl Report {
    /// Returns an SVG document with a pair of bars per throughput benchmark, on one linear scale.
    pub fn to_svg(&self) -> String {
        let rows: Vec<_> =
            self.rows.iter().filter(|result| result.row.op.load_op().is_some()).collect();
        let height = HEADER_HEIGHT + rows.len() * ROW_HEIGHT + 8;
        let Self { environment, reference, rounds, seconds, .. } = self;
        let (date, cores, bars) = (&environment.date, environment.cores, bars(&rows));
        let [reference_color, candidate_color] = COLORS;
        format!(
            r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}"
 font-family="sans-serif" font-size="13">
<rect width="100%" height="100%" fill="white"/>
<text x="16" y="26" font-size="17" font-weight="bold">Requests per second (higher is better)</text>
<text x="16" y="46">Medians of {rounds} rounds of {seconds} s, {cores} cores, {date}</text>
<text x="{BAR_LEFT}" y="72"><tspan fill="{reference_color}">■ {reference}</tspan>
<tspan dx="16" fill="{candidate_color}">■ Tripod (median ratio per round)</tspan></text>
{bars}</svg>
"#
        )
    }
}

fn bars(rows: &[&RowResult]) -> String {
    let medians = rows.iter().flat_map(|result| &result.sides).filter_map(|side| side.median);
    let scale = BAR_WIDTH_MAX / medians.fold(1.0, f64::max);
    let mut svg = String::new();
    for (index, result) in rows.iter().enumerate() {
        let top = HEADER_HEIGHT + index * ROW_HEIGHT;
        svg += &format!("<text x=\"16\" y=\"{}\">{}</text>\n", top + 20, label(result));
        let ratio = result.ratio.map(|[median, ..]| format!(" ({median:.1}x)")).unwrap_or_default();
        for (side, suffix) in ["", &ratio].into_iter().enumerate() {
            let Some(median) = result.sides[side].median else { continue };
            let (y, width, color) = (top + side * 16, median * scale, COLORS[side]);
            let warning = if result.sides[side].unreliable > 0 { " UNRELIABLE" } else { "" };
            svg += &format!(
                r#"<rect x="{BAR_LEFT}" y="{y}" width="{width:.1}" height="14" fill="{color}"/>
<text x="{:.1}" y="{}">{}{suffix}{warning}</text>
"#,
                BAR_LEFT + width + 6.0,
                y + 12,
                format_thousands(median)
            );
        }
    }
    svg
}

fn label(RowResult { row, .. }: &RowResult) -> String {
    let count = |n: usize, noun: &str| format!("{n} {noun}{}", if n == 1 { "" } else { "s" });
    let protocol = match row.protocol {
        Protocol::Grpc => "gRPC",
        Protocol::Http => "JSON",
    };
    let (members, clients) = (count(row.members, "member"), count(row.clients, "client"));
    format!("{members}, {clients}, {protocol} {}", value_name(row.op))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::{Row, RowOp, report::SideStats};

    #[test]
    fn bars_are_proportional_and_flag_problems() {
        let side = |median, unreliable| SideStats {
            median: Some(median),
            unreliable,
            ..Default::default()
        };
        let svg = bars(&[&RowResult {
            row: Row { members: 3, clients: 1, protocol: Protocol::Grpc, op: RowOp::Put },
            unit: "per second",
            higher_is_better: true,
            sides: [side(200.0, 1), side(800.0, 0)],
            ratio: Some([4.0; 3]),
            server_cpu_ratio: None,
        }]);
        for expected in [
            "3 members, 1 client, gRPC put",
            r#"width="100.0""#,
            r#"width="400.0""#,
            ">200 UNRELIABLE<",
            ">800 (4.0x)<",
        ] {
            assert!(svg.contains(expected), "{expected} not in {svg}");
        }
    }
}
