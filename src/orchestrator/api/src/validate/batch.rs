//! Validation of Jobs and CronJobs.

use jiff::tz::TimeZoneDatabase;
use serde_json::Value;

use super::{Errors, affinity, non_negative, pod::template};
use crate::{
    cron::Schedule,
    meta::{items, text},
    status::FieldError,
};

/// Maximum parallelism of an Indexed Job.
const INDEXED_PARALLELISM_MAX: i64 = 100_000;
/// Maximum number of rules in a success policy.
const SUCCESS_RULES_MAX: usize = 20;

/// Validates a Job's `spec`.
pub(super) fn job(spec: &Value, path: &str, errors: &mut Errors) {
    let numbers = [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
        "ttlSecondsAfterFinished",
    ];
    non_negative(spec, path, &numbers, errors);
    affinity::selector(&spec["selector"], &format!("{path}.selector"), errors);
    let (mode, modes) = (text(spec, "completionMode"), ["NonIndexed", "Indexed"]);
    if !mode.is_empty() && !modes.contains(&mode) {
        errors.push(FieldError::unsupported(format!("{path}.completionMode"), mode, &modes));
    }
    if mode == "Indexed" {
        if spec["completions"].is_null() {
            let detail = "when completion mode is Indexed";
            errors.push(FieldError::required(format!("{path}.completions"), detail));
        }
        if let Some(count) =
            spec["parallelism"].as_i64().filter(|count| *count > INDEXED_PARALLELISM_MAX)
        {
            let detail = format!(
                "must be less than or equal to {INDEXED_PARALLELISM_MAX} when completion mode is Indexed"
            );
            errors.push(FieldError::invalid(format!("{path}.parallelism"), count, &detail));
        }
    }
    indexed_fields(spec, path, errors);
    template(&spec["template"], &format!("{path}.template"), errors);
    let field = format!("{path}.template.spec.restartPolicy");
    match text(spec, "template.spec.restartPolicy") {
        // `Always` is the default, so report the field as missing.
        "Always" => {
            errors.push(FieldError::required(field, "valid values: \"OnFailure\", \"Never\""));
        }
        policy if policy != "Never" && !spec["podFailurePolicy"].is_null() => {
            let detail = "only \"Never\" is supported when podFailurePolicy is specified";
            errors.push(FieldError::invalid(field, policy, detail));
        }
        _ => {}
    }
}

/// Returns whether `range` is an index or a `first-last` range below `end`.
fn is_index_range(range: &str, end: u64) -> bool {
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let (first, last) = (first.parse::<u64>(), last.parse::<u64>());
    matches!((first, last), (Ok(first), Ok(last)) if first <= last && last < end)
}

/// Validates the fields that require the Indexed completion mode.
fn indexed_fields(spec: &Value, path: &str, errors: &mut Errors) {
    let is_indexed = text(spec, "completionMode") == "Indexed";
    for field in ["backoffLimitPerIndex", "maxFailedIndexes", "successPolicy"] {
        if !is_indexed && !spec[field].is_null() {
            let detail = "requires indexed completion mode";
            errors.push(FieldError::invalid(
                format!("{path}.{field}"),
                spec[field].clone(),
                detail,
            ));
        }
    }
    let rules = items(spec, "successPolicy.rules").count();
    if rules > SUCCESS_RULES_MAX {
        let field = format!("{path}.successPolicy.rules");
        errors.push(FieldError::too_many(field, rules, SUCCESS_RULES_MAX));
    }
    let completions = spec["completions"].as_u64().unwrap_or(0);
    for (index, rule) in items(spec, "successPolicy.rules").enumerate() {
        let field = format!("{path}.successPolicy.rules[{index}]");
        match rule["succeededIndexes"].as_str() {
            Some(text) if !text.split(',').all(|range| is_index_range(range, completions)) => {
                let detail = "error parsing succeededIndexes: not a list of indexes of this job";
                errors.push(FieldError::invalid(format!("{field}.succeededIndexes"), text, detail));
            }
            None if rule["succeededCount"].is_null() => {
                let detail = "at least one of succeededCount or succeededIndexes must be specified";
                errors.push(FieldError::required(field, detail));
            }
            _ => {}
        }
    }
    let max_failed = spec["maxFailedIndexes"].as_i64();
    if max_failed.is_some() && spec["backoffLimitPerIndex"].is_null() {
        let detail = "when maxFailedIndexes is specified";
        errors.push(FieldError::required(format!("{path}.backoffLimitPerIndex"), detail));
    }
    if let (Some(max_failed), Some(completions)) = (max_failed, spec["completions"].as_i64())
        && is_indexed
        && max_failed > completions
    {
        let detail = "must be less than or equal to completions";
        errors.push(FieldError::invalid(format!("{path}.maxFailedIndexes"), max_failed, detail));
    }
}

/// Validates a CronJob's `spec`.
pub(super) fn cron_job(spec: &Value, errors: &mut Errors) {
    let schedule = text(spec, "schedule");
    if schedule.is_empty() {
        errors.push(FieldError::required("spec.schedule", ""));
    } else if schedule.contains("TZ") {
        let detail = "cannot use TZ or CRON_TZ in schedule, use timeZone field instead";
        errors.push(FieldError::invalid("spec.schedule", schedule, detail));
    } else if let Err(detail) = Schedule::try_parse(schedule) {
        errors.push(FieldError::invalid("spec.schedule", schedule, &detail));
    }
    let numbers =
        ["startingDeadlineSeconds", "successfulJobsHistoryLimit", "failedJobsHistoryLimit"];
    non_negative(spec, "spec", &numbers, errors);
    if let Some(zone) = spec["timeZone"].as_str() {
        let detail = match zone {
            "" => "timeZone must be nil or non-empty string".to_owned(),
            _ if zone.eq_ignore_ascii_case("local") => {
                "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones"
                    .to_owned()
            }
            _ => format!("unknown time zone {zone}"),
        };
        if !is_time_zone(zone) {
            errors.push(FieldError::invalid("spec.timeZone", zone, &detail));
        }
    }
    let (policy, policies) = (text(spec, "concurrencyPolicy"), ["Allow", "Forbid", "Replace"]);
    if !policies.contains(&policy) {
        errors.push(FieldError::unsupported("spec.concurrencyPolicy", policy, &policies));
    }
    let job_spec = &spec["jobTemplate"]["spec"];
    job(job_spec, "spec.jobTemplate.spec", errors);
    if !job_spec["selector"].is_null() {
        let detail = "`selector` will be auto-generated";
        let path = "spec.jobTemplate.spec.selector";
        errors.push(FieldError::invalid(path, job_spec["selector"].clone(), detail));
    }
}

/// Returns whether `name` is an IANA time zone. Names are case-sensitive, as in Kubernetes.
///
/// Uses the bundled database, so that the result does not depend on the host's tzdata.
fn is_time_zone(name: &str) -> bool {
    TimeZoneDatabase::bundled().get(name).is_ok_and(|zone| zone.iana_name() == Some(name))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::validate::tests::validation_errors;

    fn job_spec(overrides: Value) -> Value {
        let pod = json!({"restartPolicy": "Never", "containers": [{"name": "a", "image": "x"}]});
        let mut spec = json!({"template": {"spec": pod}});
        for (name, value) in overrides.as_object().unwrap() {
            spec[name] = value.clone();
        }
        spec
    }

    #[test]
    fn job_errors_match_kubernetes() {
        for (overrides, want) in [
            (json!({}), vec![]),
            (
                json!({"completionMode": "Indexed", "parallelism": 2}),
                vec!["spec.completions: Required value: when completion mode is Indexed"],
            ),
            (
                json!({"completionMode": "Sorted"}),
                vec![
                    "spec.completionMode: Unsupported value: \"Sorted\": supported values: \"NonIndexed\", \"Indexed\"",
                ],
            ),
            (
                json!({"template": {"spec": {"containers": [{"name": "a", "image": "x"}]}}}),
                vec![
                    "spec.template.spec.restartPolicy: Required value: valid values: \"OnFailure\", \"Never\"",
                ],
            ),
        ] {
            let job = json!({"metadata": {"name": "j"}, "spec": job_spec(overrides)});
            assert_eq!(validation_errors("batch/v1", "Job", job), want);
        }
    }

    #[test]
    fn success_policy_has_at_most_20_rules() {
        let errors = |count: usize| {
            let mut spec = job_spec(json!({"completionMode": "Indexed", "completions": 1}));
            spec["successPolicy"] = json!({"rules": vec![json!({"succeededCount": 1}); count]});
            validation_errors("batch/v1", "Job", json!({"metadata": {"name": "j"}, "spec": spec}))
        };
        assert_eq!(errors(20), [""; 0]);
        assert_eq!(
            errors(21),
            ["spec.successPolicy.rules: Too many: 21: must have at most 20 items"]
        );
    }

    #[test]
    fn cron_job_errors_match_kubernetes() {
        let cron = |overrides: Value| {
            let mut spec =
                json!({"schedule": "@every 1h", "jobTemplate": {"spec": job_spec(json!({}))}});
            for (name, value) in overrides.as_object().unwrap() {
                spec[name] = value.clone();
            }
            validation_errors(
                "batch/v1",
                "CronJob",
                json!({"metadata": {"name": "c"}, "spec": spec}),
            )
        };
        assert_eq!(cron(json!({"timeZone": "Europe/Berlin"})), [""; 0]);
        assert_eq!(
            cron(
                json!({"timeZone": "Mars/Base", "concurrencyPolicy": "Maybe", "schedule": "61 * * * *"})
            ),
            [
                "spec.schedule: Invalid value: \"61 * * * *\": end of range (61) above maximum (59): 61",
                "spec.timeZone: Invalid value: \"Mars/Base\": unknown time zone Mars/Base",
                "spec.concurrencyPolicy: Unsupported value: \"Maybe\": supported values: \"Allow\", \"Forbid\", \
                 \"Replace\"",
            ]
        );
    }

    #[test]
    fn time_zones_are_exact_iana_names() {
        for name in ["UTC", "Etc/UTC", "Asia/Shanghai", "US/Pacific", "Etc/GMT+8"] {
            assert!(super::is_time_zone(name), "{name}");
        }
        for name in ["", "Local", "utc", "asia/shanghai", "Etc/Unknown", "Mars/Olympus"] {
            assert!(!super::is_time_zone(name), "{name}");
        }
    }
}
