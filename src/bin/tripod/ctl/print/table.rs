//! The `table` format, for members, endpoints, quotas and snapshot status.

use tripod::config::duration;
use tripod_proto::etcdserverpb as pb;

use super::{Output, has_locations, unsupported};
use crate::ctl::{args::Format, exit::Exit, go::byte_size};

/// Header and rows.
pub(super) struct Table {
    header: &'static [&'static str],
    pub(super) rows: Vec<Vec<String>>,
}

/// Member list columns. The last two appear only if a member has a center or site.
static MEMBER_COLUMNS: [&str; 8] =
    ["ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER", "CENTER", "SITE"];

fn members(members: &[pb::Member]) -> Table {
    let columns =
        if has_locations(members) { MEMBER_COLUMNS.len() } else { MEMBER_COLUMNS.len() - 2 };
    let row = |member: &pb::Member| {
        let status = if member.name.is_empty() { "unstarted" } else { "started" };
        let mut row = vec![
            format!("{:x}", member.id),
            status.to_owned(),
            member.name.clone(),
            member.peer_ur_ls.join(","),
            member.client_ur_ls.join(","),
            member.is_learner.to_string(),
            member.center.clone(),
            member.site.clone(),
        ];
        row.truncate(columns);
        row
    };
    Table { header: &MEMBER_COLUMNS[..columns], rows: members.iter().map(row).collect() }
}

fn quotas(quotas: &[pb::Quota]) -> Table {
    let mut rows = Vec::new();
    for quota in quotas {
        let mut row = |subject: &str, resource: &str, used: String, max: u64| {
            let max = if max == 0 { "none".to_owned() } else { max.to_string() };
            rows.push(vec![subject.to_owned(), resource.to_owned(), used, max]);
        };
        if quota.user.is_empty() {
            let subject = format!("prefix {}", quota.prefix.escape_ascii());
            row(&subject, "bytes", quota.used_bytes.to_string(), quota.max_bytes);
            row(&subject, "keys", quota.used_keys.to_string(), quota.max_keys);
        } else {
            let (subject, max) = (format!("user {}", quota.user), quota.max_requests_per_second);
            row(
                &subject,
                "requests per second",
                quota.used_requests_per_second.to_string(),
                max.into(),
            );
        }
    }
    Table { header: &["QUOTA", "RESOURCE", "USED", "LIMIT"], rows }
}

/// Converts `output` to a table, if it has a tabular form.
pub(super) fn rows(output: &Output<'_>) -> Option<Table> {
    Some(match output {
        Output::MemberList(response) => members(&response.members),
        Output::Quotas(response) => quotas(&response.quotas),
        Output::Status(list) => Table {
            header: &[
                "ENDPOINT",
                "ID",
                "VERSION",
                "DB SIZE",
                "IS LEADER",
                "IS LEARNER",
                "RAFT TERM",
                "RAFT INDEX",
                "RAFT APPLIED INDEX",
                "ERRORS",
            ],
            rows: list
                .iter()
                .map(|entry| {
                    let status = &entry.status;
                    let id = status.header.as_ref().map(|h| h.member_id).unwrap_or_default();
                    vec![
                        entry.endpoint.clone(),
                        format!("{id:x}"),
                        status.version.clone(),
                        byte_size(u64::try_from(status.db_size).unwrap_or_default()),
                        (status.leader == id).to_string(),
                        status.is_learner.to_string(),
                        status.raft_term.to_string(),
                        status.raft_index.to_string(),
                        status.raft_applied_index.to_string(),
                        status.errors.join(", "),
                    ]
                })
                .collect(),
        },
        Output::Health(list) => Table {
            header: &["ENDPOINT", "HEALTH", "TOOK", "ERROR"],
            rows: list
                .iter()
                .map(|health| {
                    vec![
                        health.endpoint.clone(),
                        health.error.is_empty().to_string(),
                        duration::format(health.latency),
                        health.error.clone(),
                    ]
                })
                .collect(),
        },
        Output::Hashes(list) => Table {
            header: &["ENDPOINT", "HASH"],
            rows: list
                .iter()
                .map(|entry| vec![entry.endpoint.clone(), entry.hash.hash.to_string()])
                .collect(),
        },
        Output::SnapshotStatus(file) => {
            let mut row = vec![
                format!("{:x}", file.hash),
                file.revision.to_string(),
                file.total_keys.to_string(),
                byte_size(file.total_bytes),
            ];
            if file.version.is_empty() {
                let header = &["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE"];
                Table { header, rows: vec![row] }
            } else {
                let header = &["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"];
                row.push(file.version.clone());
                Table { header, rows: vec![row] }
            }
        }
        _ => return None,
    })
}

/// Formats `output` as a bordered table with centered headers and right-aligned cells.
pub(super) fn print(output: &Output<'_>) -> Result<Vec<u8>, Exit> {
    let table = rows(output).ok_or_else(|| unsupported(Format::Table))?;
    let width = |text: &str| text.chars().count();
    let mut widths: Vec<usize> = table.header.iter().map(|name| width(name)).collect();
    for row in &table.rows {
        for (max, cell) in widths.iter_mut().zip(row) {
            *max = (*max).max(width(cell));
        }
    }
    let rule: String = widths.iter().map(|width| format!("+{}", "-".repeat(width + 2))).collect();
    let rule = rule + "+\n";
    let header = table.header.iter().zip(&widths).map(|(name, width)| format!("| {name:^width$} "));
    let mut text = rule.clone() + &header.collect::<String>() + "|\n" + &rule;
    for row in &table.rows {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("| {cell:>width$} "));
        text.extend(cells);
        text.push_str("|\n");
    }
    if !table.rows.is_empty() {
        text.push_str(&rule);
    }
    Ok(text.into_bytes())
}
