//! Validation of FlowSchemas and PriorityLevelConfigurations.

use super::{Rules, admission::wildcard_list, field::Field};
use crate::names::{validate_dns_label, validate_subdomain};

pub(crate) const FLOW_SCHEMA: Rules = Rules::new(flow_schema);
pub(crate) const PRIORITY_LEVEL_CONFIGURATION: Rules = Rules::new(priority_level);

const VERBS: [&str; 9] =
    ["create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch"];
const QUEUES_MAX: i64 = 10_000_000;
/// Bits of a flow's hash that are available for choosing its queues.
const HASH_BITS_MAX: f64 = 60.0;

fn flow_schema(schema: &Field) {
    let spec = schema.get("spec");
    // Only the `exempt` schema may come first.
    let min = if schema.text("metadata.name") == "exempt" { 1 } else { 2 };
    spec.get("matchingPrecedence").in_range(min..=10_000);
    if let Some(method) = spec.opt("distinguisherMethod") {
        method.get("type").required_one_of(&["ByNamespace", "ByUser"]);
    }
    spec.get("priorityLevelConfiguration.name").check_required(validate_subdomain);
    for rule in spec.list("rules") {
        rule.get("subjects").require();
        rule.list("subjects").for_each(|item| subject(&item));
        if rule.count("resourceRules") + rule.count("nonResourceRules") == 0 {
            rule.required("at least one of resourceRules and nonResourceRules has to be non-empty");
        }
        rule.list("resourceRules").for_each(|item| resource_rule(&item));
        for item in rule.list("nonResourceRules") {
            verbs(&item.get("verbs"));
            let urls = item.get("nonResourceURLs");
            wildcard_list(&urls);
            let has_wildcard = urls.contains("*");
            for url in urls.items().filter(|_| !has_wildcard) {
                let path =
                    url.str().strip_suffix("/*").map_or(url.str(), |_| &url.str()[..url.len() - 1]);
                if !path.starts_with('/') || path.contains([' ', '*']) || path.contains("//") {
                    url.invalid("must be an absolute path, optionally ending with '/*'");
                }
            }
        }
    }
}

fn subject(subject: &Field) {
    if !subject.get("kind").required_one_of(&["Group", "ServiceAccount", "User"]) {
        return;
    }
    for (kind, name) in [("Group", "group"), ("ServiceAccount", "serviceAccount"), ("User", "user")]
    {
        let field = subject.get(name);
        match (subject.text("kind") == kind, field.is_set()) {
            (true, false) => field.required("is required for this kind of subject"),
            (false, true) => field.forbidden("is forbidden for this kind of subject"),
            (true, true) => field.require_all(&["name"]),
            (false, false) => {}
        }
    }
    if let Some(account) = subject.opt("serviceAccount") {
        if account.text("name") != "*" {
            account.get("name").check_optional(validate_subdomain);
        }
        account.get("namespace").check_required(validate_dns_label);
    }
}

fn verbs(verbs: &Field) {
    wildcard_list(verbs);
    if !verbs.contains("*") && verbs.items().any(|verb| !VERBS.contains(&verb.str())) {
        verbs.unsupported(&VERBS);
    }
}

fn resource_rule(rule: &Field) {
    verbs(&rule.get("verbs"));
    wildcard_list(&rule.get("apiGroups"));
    wildcard_list(&rule.get("resources"));
    let namespaces = rule.get("namespaces");
    if !namespaces.is_empty() || !rule.is_true("clusterScope") {
        wildcard_list(&namespaces);
    }
    if !namespaces.contains("*") {
        namespaces.items().for_each(|name| _ = name.check(validate_dns_label));
    }
}

fn priority_level(level: &Field) {
    let spec = level.get("spec");
    let (level_type, limited) = (spec.get("type"), spec.get("limited"));
    level_type.required_one_of(&["Exempt", "Limited"]);
    if (level.text("metadata.name") == "exempt") != (level_type.str() == "Exempt") {
        level_type.invalid("type must be 'Exempt' if and only if name is 'exempt'");
    }
    let (used, unused) = match level_type.str() {
        "Exempt" => (spec.get("exempt"), limited),
        "Limited" if limited.is_set() => (limited, spec.get("exempt")),
        "Limited" => return limited.required("must not be empty when type is Limited"),
        _ => return,
    };
    if unused.is_set() {
        unused.forbidden("must not be set for this type");
    }
    used.all_non_negative(&["nominalConcurrencyShares", "borrowingLimitPercent"]);
    used.get("lendablePercent").in_range(0..=100);
    if level_type.str() == "Limited" {
        limit_response(&used.get("limitResponse"));
    }
}

fn limit_response(response: &Field) {
    response.get("type").required_one_of(&["Queue", "Reject"]);
    let queuing = response.get("queuing");
    match (response.text("type"), queuing.is_set()) {
        ("Reject", true) => {
            queuing.forbidden("must be nil if limited.limitResponse.type is not Queue")
        }
        ("Queue", false) => {
            queuing.required("must not be empty if limited.limitResponse.type is Queue")
        }
        ("Queue", true) => {
            let (queues, hand) = (queuing.get("queues"), queuing.get("handSize"));
            queuing.get("queueLengthLimit").at_least(1);
            queues.in_range(1..=QUEUES_MAX);
            hand.in_range(1..=queues.int());
            let number = |field: &Field| field.value.as_f64().unwrap_or(0.0);
            if (number(&queues).log2() * number(&hand)).ceil() > HASH_BITS_MAX {
                hand.invalid("is too large for this number of queues");
            }
        }
        _ => {}
    }
}
