//! Renders the plan as a self-contained HTML page with an interactive map of the centers.

use serde_json::{Value, json};

use super::{Fault, Outcome, Plan, SiteRecovery, text};
use crate::centers::deploy::manifest::{Center, Manifest};

const PAGE: &str = include_str!("page.html");

impl Plan {
    /// Renders the plan as an HTML page.
    #[must_use]
    pub fn to_html(&self, manifest: &Manifest) -> String {
        let centers: Vec<&Center> = manifest.centers().collect();
        let site = |name: &str| {
            let in_site = centers
                .iter()
                .filter(|center| center.site == name)
                .map(|center| center_json(center));
            json!({ "name": name, "centers": in_site.collect::<Vec<_>>() })
        };
        let mut links = Vec::new();
        for (index, a) in centers.iter().enumerate() {
            for b in &centers[index + 1..] {
                let rtt = text::format_ms(manifest.round_trip_ms(a, b));
                let (a, b) = (&a.name, &b.name);
                links.push(json!({ "name": format!("link {a} - {b}"), "text": format!("{a} \u{2013} {b}: {rtt}") }));
            }
        }
        let others = self
            .single_faults()
            .filter(|row| matches!(row.faults[..], [Fault::SitePartition(_) | Fault::Tiebreaker]));
        links.extend(others.map(|row| json!({ "name": row.name(), "text": row.name() })));
        let rows: Vec<Value> =
            self.rows.iter().map(|row| outcome_json(&row.name(), &row.outcome)).collect();
        let plan = json!({
            "cluster": self.cluster,
            "sites": manifest.sites().into_iter().map(site).collect::<Vec<_>>(),
            "links": links,
            "usual": outcome_json("", &self.baseline),
            "rows": rows,
            "siteWrites": self.site_writes,
            "scenarios": self.site_recovery.as_ref().map(SiteRecovery::describe).unwrap_or_default(),
        });
        // Names are validated, so they cannot close the script element.
        PAGE.replace("PLAN", &plan.to_string())
    }
}

fn center_json(center: &Center) -> Value {
    let members = center
        .members
        .iter()
        .map(|member| json!({ "name": member.value.name, "learner": member.value.learner }));
    json!({ "name": center.name, "members": members.collect::<Vec<_>>() })
}

/// Reuses the table's cells, so that both outputs agree.
fn outcome_json(name: &str, outcome: &Outcome) -> Value {
    let cells = text::cells(name, outcome);
    let named: Vec<(String, String)> = text::HEADINGS
        .iter()
        .zip(cells)
        .skip(1)
        .map(|(heading, cell)| (sentence_case(heading), cell))
        .collect();
    json!({ "name": name, "member": outcome.leader.as_ref().map(|leader| &leader.member), "cells": named })
}

/// Converts `WRITE LATENCY` to `Write latency`, leaving acronyms unchanged.
fn sentence_case(heading: &str) -> String {
    if matches!(heading, "RTO" | "RPO") {
        return heading.to_owned();
    }
    let (first, rest) = heading.split_at(1);
    first.to_owned() + &rest.to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::centers::deploy::manifest::tests::EXAMPLE;

    #[test]
    fn page_lists_all_faults_and_is_self_contained() {
        let manifest = Manifest::parse(EXAMPLE).unwrap();
        let page = Plan::new(&manifest).to_html(&manifest);
        let data = page.split_once("id=\"plan\">").unwrap().1.split_once("</script>").unwrap().0;
        let data: Value = serde_json::from_str(data).unwrap();
        let rows = data["rows"].as_array().unwrap();
        let row = rows.iter().find(|row| row["name"] == "member r1 and center production").unwrap();
        assert_eq!(row["member"], Value::Null);
        assert_eq!(data["usual"]["member"], "p1");
        assert_eq!(data["sites"][0]["centers"][1]["members"][0]["name"], "d1");
        assert_eq!(data["usual"]["cells"][1][0], "Write latency");
        for external in ["http://", "https://", "src=", "@import", "url("] {
            assert!(!page.contains(external), "{external}");
        }
    }
}
