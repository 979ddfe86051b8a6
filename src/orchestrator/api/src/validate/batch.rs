//! Validation of Jobs and CronJobs.

use std::ops::RangeInclusive;

use serde_json::Value;

use super::{
    Rules,
    field::{Field, Seen, same_except},
    metadata::label_selector,
    pod,
    workload::template_matches,
};
use crate::{
    cron::{Schedule, time_zone},
    names::{is_dns_label, validate_domain_prefixed_path, validate_qualified_name},
    selector::Selector,
};

pub(crate) const CRON_JOB: Rules = Rules::new(cron_job).create(cron_job_create);
pub(crate) const JOB: Rules =
    Rules::new(job).update(job_update).status(super::job_status::job_status);

/// Maximum parallelism of an Indexed Job, and maximum number of failed indexes that it can track.
const INDEXES_MAX: i64 = 100_000;
/// The same limit for a Job with more than [`INDEXES_MAX`] completions and a per-index backoff.
const INDEXES_MAX_IF_LARGE: i64 = 10_000;
/// Maximum number of rules in a policy, and of patterns in a rule.
const RULES_MAX: usize = 20;
/// Maximum length of a CronJob name. Its Job names are 11 characters longer.
const CRON_JOB_NAME_MAX: usize = 52;

/// Validates a Job whose selector has been generated.
fn job(job: &Field) {
    let spec = job.get("spec");
    job_spec(&spec);
    let selector = spec.get("selector");
    if !selector.is_set() {
        selector.required("");
        template_matches(&spec, None);
    } else if selector.is_set() && label_selector(&selector) {
        template_matches(&spec, Selector::from_label_selector(selector.value).as_ref());
    }
    if selector.is_set() && !spec.is_true("manualSelector") {
        generated_selector(job);
    }
    let name = job.get("metadata.name");
    if let Some(completions @ 1..) = spec.number("completions").filter(|_| is_indexed(&spec)) {
        let hostname = format!("{}-{}", name.str(), completions - 1);
        if !is_dns_label(&hostname) {
            name.invalid(&format!(
                "will not able to create pod with invalid DNS label: {hostname}"
            ));
        }
    }
}

/// Checks that the selector and the template's labels identify this Job and no other.
fn generated_selector(job: &Field) {
    let (uid, name) = (job.text("metadata.uid"), job.text("metadata.name"));
    let expected = [
        ("controller-uid", uid),
        ("job-name", name),
        ("batch.kubernetes.io/controller-uid", uid),
        ("batch.kubernetes.io/job-name", name),
    ];
    for (key, value) in expected {
        let label = job.get("spec.template.metadata.labels").key(key);
        if !label.is_set() {
            label.required(&format!("must be '{value}'"));
        } else if label.str() != value {
            label.invalid(&format!("must be '{value}'"));
        }
    }
    let selector = job.get("spec.selector");
    let label = |key: &str| expected.iter().find(|(name, _)| *name == key).map(|(_, value)| *value);
    if Selector::from_label_selector(selector.value).is_some_and(|it| !it.matches(label)) {
        selector.invalid("`selector` not auto-generated");
    }
}

pub(super) fn is_indexed(spec: &Field) -> bool {
    spec.text("completionMode") == "Indexed"
}

fn job_spec(spec: &Field) {
    spec.all_non_negative(&[
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ]);
    if spec.has("maxFailedIndexes") && !spec.has("backoffLimitPerIndex") {
        spec.get("backoffLimitPerIndex").required("when maxFailedIndexes is specified");
    }
    if let Some(manager) = spec.opt("managedBy") {
        manager.check_required(validate_domain_prefixed_path);
        manager.max_len(63);
    }
    spec.get("completionMode").one_of(&["NonIndexed", "Indexed"]);
    if is_indexed(spec) {
        indexed(spec);
    } else {
        let is_known = spec.opt("completionMode").is_none_or(|mode| mode.str() == "NonIndexed");
        let per_index = spec.present(["backoffLimitPerIndex", "maxFailedIndexes"]);
        for field in per_index.into_iter().filter(|_| is_known).chain(spec.opt("successPolicy")) {
            field.invalid("requires indexed completion mode");
        }
    }
    let replacement = spec.get("podReplacementPolicy");
    if let Some(policy) = spec.opt("podFailurePolicy") {
        failure_rules(&policy.get("rules"), spec);
        replacement.one_of(&["Failed"]);
    } else {
        replacement.one_of(&["Failed", "TerminatingOrFailed"]);
    }
    pod::template(&spec.get("template"));
    let restart = spec.get("template.spec.restartPolicy");
    match restart.str() {
        // `Always` is the default, so report the field as missing.
        "Always" | "" => restart.required("valid values: \"OnFailure\", \"Never\""),
        "OnFailure" if spec.has("podFailurePolicy") => {
            restart.invalid("only \"Never\" is supported when podFailurePolicy is specified");
        }
        _ => {}
    }
}

fn indexed(spec: &Field) {
    let at_most = |name, max: i64, condition: &str| {
        if spec.get(name).int() > max {
            spec.get(name).invalid(&format!("must be less than or equal to {max}{condition}"));
        }
    };
    let completions = spec.number("completions");
    if completions.is_none() {
        spec.get("completions").required("when completion mode is Indexed");
    }
    at_most("parallelism", INDEXES_MAX, " when completion mode is Indexed");
    if completions.is_some() && spec.number("maxFailedIndexes") > completions {
        spec.get("maxFailedIndexes").invalid("must be less than or equal to completions");
    }
    at_most("maxFailedIndexes", INDEXES_MAX, "");
    if completions > Some(INDEXES_MAX) && spec.has("backoffLimitPerIndex") {
        let condition =
            format!(" when completions are above {INDEXES_MAX} with backoffLimitPerIndex");
        if !spec.has("maxFailedIndexes") {
            spec.get("maxFailedIndexes").required(&format!("must be specified{condition}"));
        }
        at_most("parallelism", INDEXES_MAX_IF_LARGE, &condition);
        at_most("maxFailedIndexes", INDEXES_MAX_IF_LARGE, &condition);
    }
    if let Some(policy) = spec.opt("successPolicy") {
        success_rules(&policy.get("rules"), completions.unwrap_or(0));
    }
}

/// Parses a list of increasing indexes and ranges below `completions`, such as `1,3-5`. Reports an
/// error and returns `None` if it is malformed.
pub(super) fn index_ranges(field: &Field, completions: i64) -> Option<Vec<RangeInclusive<i64>>> {
    let (mut ranges, mut next) = (Vec::new(), 0);
    for range in field.str().split(',').filter(|_| !field.is_empty()) {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        match (first.parse::<i64>(), last.parse::<i64>()) {
            (Ok(first), Ok(last))
                if next <= first
                    && last < completions
                    && (first < last || !range.contains('-')) =>
            {
                ranges.push(first..=last);
                next = last + 1;
            }
            _ => {
                field.invalid(&format!("must be increasing indexes or ranges below {completions}"));
                return None;
            }
        }
    }
    Some(ranges)
}

fn success_rules(rules: &Field, completions: i64) {
    rules.require();
    rules.max_len(RULES_MAX);
    for rule in rules.items() {
        let (indexes, count) = (rule.get("succeededIndexes"), rule.get("succeededCount"));
        if !indexes.is_set() && !count.is_set() {
            rule.required("at least one of succeededCount or succeededIndexes must be specified");
        }
        indexes.max_len(64 << 10);
        let ranges = index_ranges(&indexes, completions).unwrap_or_default();
        let listed: i64 = ranges.iter().map(|range| range.end() - range.start() + 1).sum();
        count.in_range(0..=if indexes.is_set() { listed } else { completions });
    }
}

fn failure_rules(rules: &Field, spec: &Field) {
    let containers =
        spec.list("template.spec.containers").chain(spec.list("template.spec.initContainers"));
    let containers: Seen = containers.map(|container| container.text("name")).collect();
    rules.max_len(RULES_MAX);
    for rule in rules.items() {
        let action = rule.get("action");
        action.required_one_of(&["Count", "FailIndex", "FailJob", "Ignore"]);
        if action.str() == "FailIndex" && !spec.has("backoffLimitPerIndex") {
            action.invalid("requires the backoffLimitPerIndex to be set");
        }
        if let Some(codes) = rule.opt("onExitCodes") {
            exit_codes(&codes, &containers);
        }
        let patterns = rule.get("onPodConditions");
        patterns.max_len(RULES_MAX);
        for pattern in patterns.items() {
            pattern.get("type").check(validate_qualified_name);
            pattern.get("status").required_one_of(&["False", "True", "Unknown"]);
        }
        if rule.has("onExitCodes") != patterns.is_empty() {
            rule.invalid("exactly one of onExitCodes and onPodConditions must be specified");
        }
    }
}

fn exit_codes(codes: &Field, containers: &Seen) {
    codes.get("operator").required_one_of(&["In", "NotIn"]);
    if let Some(name) = codes.opt("containerName").filter(|it| !containers.contains(it.str())) {
        name.invalid("must be one of the container or initContainer names in the pod template");
    }
    let values = codes.get("values");
    values.require();
    values.max_len(255);
    let mut previous = None;
    for value in values.items() {
        if value.int() == 0 && codes.text("operator") == "In" {
            value.invalid("must not be 0 for the In operator");
        }
        if previous == Some(value.int()) {
            value.duplicate();
        } else if previous > Some(value.int()) {
            values.invalid("must be ordered");
        }
        previous = Some(value.int());
    }
}

fn job_update(old: &Value, new: &Field) {
    let (before, spec) = (&old["spec"], new.get("spec"));
    for completions in spec.changed(before, &["completions"]) {
        if !is_indexed(&spec) {
            completions.invalid("field is immutable");
        } else if completions.is_set() && spec.number("completions") != spec.number("parallelism") {
            completions.invalid("can only be modified in tandem with spec.parallelism");
        }
    }
    spec.immutable(
        before,
        &[
            "selector",
            "completionMode",
            "podFailurePolicy",
            "backoffLimitPerIndex",
            "managedBy",
            "successPolicy",
        ],
    );
    // A queue may place a Job until it starts for the first time.
    if before["suspend"] != true || !old["status"]["startTime"].is_null() {
        return spec.immutable(before, &["template"]);
    }
    let (before, template) = (&before["template"], spec.get("template"));
    let placement = ["affinity", "nodeSelector", "tolerations", "schedulingGates"];
    let pod_affinity = ["spec.affinity.podAffinity", "spec.affinity.podAntiAffinity"];
    if !same_except(&before["spec"], &template.value["spec"], &placement)
        || !template.changed(before, &pod_affinity).is_empty()
    {
        template.invalid("field is immutable");
    }
}

fn cron_job(object: &Field) {
    let spec = object.get("spec");
    let schedule = spec.get("schedule");
    if schedule.str().contains("TZ") {
        schedule.invalid("cannot use TZ or CRON_TZ in schedule, use timeZone field instead");
    } else if schedule.require()
        && let Err(detail) = Schedule::try_parse(schedule.str())
    {
        schedule.invalid(&detail);
    }
    spec.all_non_negative(&[
        "startingDeadlineSeconds",
        "successfulJobsHistoryLimit",
        "failedJobsHistoryLimit",
    ]);
    if let Some(zone) = spec.opt("timeZone").filter(|zone| time_zone(zone.str()).is_none()) {
        match zone.str() {
            "" => zone.invalid("timeZone must be nil or non-empty string"),
            name if name.eq_ignore_ascii_case("local") => zone.invalid(
                "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones",
            ),
            name => zone.invalid(&format!("unknown time zone {name}")),
        }
    }
    spec.get("concurrencyPolicy").required_one_of(&["Allow", "Forbid", "Replace"]);
    let job = spec.get("jobTemplate.spec");
    job_spec(&job);
    if job.has("selector") {
        job.get("selector").invalid("`selector` will be auto-generated");
    }
    if job.is_true("manualSelector") {
        job.get("manualSelector").unsupported(&["nil", "false"]);
    }
}

fn cron_job_create(object: &Field) {
    let name = object.get("metadata.name");
    if name.len() > CRON_JOB_NAME_MAX {
        name.invalid(&format!("must be no more than {CRON_JOB_NAME_MAX} characters"));
    }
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

    fn job(mut spec: Value) -> Value {
        (spec["manualSelector"], spec["selector"]) = (true.into(), json!({}));
        json!({"metadata": {"name": "j"}, "spec": spec})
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
            let job = job(job_spec(overrides));
            assert_eq!(validation_errors("batch/v1", "Job", job), want);
        }
    }

    #[test]
    fn success_policy_has_at_most_20_rules() {
        let errors = |count: usize| {
            let mut spec = job_spec(json!({"completionMode": "Indexed", "completions": 1}));
            spec["successPolicy"] = json!({"rules": vec![json!({"succeededCount": 1}); count]});
            validation_errors("batch/v1", "Job", job(spec))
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
            assert!(super::time_zone(name).is_some(), "{name}");
        }
        for name in ["", "Local", "utc", "asia/shanghai", "Etc/Unknown", "Mars/Olympus"] {
            assert!(super::time_zone(name).is_none(), "{name}");
        }
    }
}
