//! Metric families of scheduled backups.

use super::text::TextEncoder;
use crate::backup::Stats;

pub(super) fn families(text: &mut TextEncoder, stats: Stats) {
    let help = "Scheduled backups that this member has finished.";
    let mut attempts = text.family("tripod_backup_attempts_total", "counter", help);
    attempts.sample(&[("result", "success")], stats.successes);
    attempts.sample(&[("result", "failure")], stats.failures);
    text.counter(
        "tripod_backup_cleanup_failures_total",
        "Times that this member failed to delete expired or interrupted backups.",
        stats.cleanup_failures,
    );
    text.gauge(
        "tripod_backup_duration_seconds",
        "Duration of this member's last successful backup.",
        stats.duration.as_secs_f64(),
    );
    text.gauge(
        "tripod_backup_in_progress",
        "Whether this member is taking a backup (1) or not (0).",
        u8::from(stats.is_running),
    );
    text.gauge(
        "tripod_backup_last_success_timestamp_seconds",
        "Start time of the cluster's newest verified backup, or 0 if none is known.",
        stats.newest_s.unwrap_or(0),
    );
    text.gauge(
        "tripod_backup_max_age_seconds",
        "Age of the newest backup that raises the BACKUP alarm, or 0 if backups are disabled.",
        stats.max_age.as_secs_f64(),
    );
    text.gauge(
        "tripod_backup_size_bytes",
        "Size of this member's last successful backup.",
        stats.size_bytes,
    );
}
