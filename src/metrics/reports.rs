//! The content of `/debug`: JSON variables and short text reports.

use std::fmt::Write as _;

use serde_json::json;

use super::{
    families::MetricsSource,
    process::{self, Process},
};

/// The available reports and their descriptions.
const REPORTS: [(&str, &str); 2] = [
    ("threads", "CPU seconds per thread since startup"),
    ("heap", "process memory and the store's share of it"),
];

impl MetricsSource {
    /// Renders `/debug/vars` with etcd's names. It omits Go's memory statistics, and the command
    /// line, which may belong to an embedding application.
    #[must_use]
    pub(crate) fn variables(&self) -> String {
        let status = self.client.node().status();
        let is_leader = status.leader == Some(status.node_id);
        let state = match (is_leader, status.is_learner, status.leader) {
            (true, ..) => "StateLeader",
            (_, true, _) => "StateLearner",
            (.., Some(_)) => "StateFollower",
            (.., None) => "StateCandidate",
        };
        let hex = |id: u64| format!("{id:x}");
        let progress: serde_json::Map<String, serde_json::Value> = (status.members.iter())
            .filter_map(|(id, member)| Some((hex(*id), json!({ "match": member.match_index? }))))
            .collect();
        let document = json!({
            "file_descriptor_limit": Process::read().fds_max,
            "tripod.tls": self.client.certificates().report(),
            "raft.status": {
                "id": hex(status.node_id),
                "term": status.term,
                "commit": status.committed_index,
                "applied": status.applied_index,
                "lead": hex(status.leader.unwrap_or(0)),
                "raftState": state,
                "progress": progress,
            },
        });
        document.to_string()
    }

    /// Renders the report `name`, or returns `None` if it is unknown. Blocks on reading `/proc`.
    #[must_use]
    pub(crate) fn report(&self, name: &str) -> Option<String> {
        let mut text = String::new();
        // Writing to a string does not fail.
        let mut line = |name: &str, value: &dyn std::fmt::Display| {
            let _ = writeln!(text, "{name:<28} {value}");
        };
        match name {
            "index" => {
                for (name, description) in REPORTS {
                    line(&format!("/debug/pprof/{name}"), &description);
                }
                line("perf record -p PID", &"use perf for CPU profiles, which are not served here");
            }
            "threads" => {
                for (name, cpu_s) in process::thread_cpu_s() {
                    line(&name, &cpu_s);
                }
            }
            "heap" => {
                let process = Process::read();
                line("resident_bytes", &process.resident_bytes.unwrap_or(0));
                line("virtual_bytes", &process.virtual_bytes.unwrap_or(0));
                let state = self.client.node().state().read();
                line("store_cached_bytes", &state.cached_bytes());
                line("store_keys", &state.keys_count());
                line("store_pending_bytes", &state.pending_bytes());
            }
            _ => return None,
        }
        Some(text)
    }
}
