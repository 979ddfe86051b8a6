//! Validation of the kinds of dynamic resource allocation (`resource.k8s.io`).

use std::collections::BTreeMap;

use serde_json::Value;

use super::{
    Rules,
    admission::{required_expression, unevaluated_expression},
    affinity,
    field::{Field, Seen},
    metadata,
    volume_source::csi_driver_name,
};
use crate::names::{validate_dns_label, validate_subdomain};

pub(crate) const DEVICE_CLASS: Rules = Rules::new(class);
pub(crate) const RESOURCE_CLAIM: Rules = Rules::new(claim).update(super::rules::immutable_spec);
pub(crate) const RESOURCE_CLAIM_TEMPLATE: Rules =
    Rules::new(claim_template).update(super::rules::immutable_spec);
pub(crate) const RESOURCE_SLICE: Rules = Rules::new(slice).update(slice_update);

/// Maximum length of most lists and maps of this API group.
const ITEMS_MAX: usize = 32;
const SUBREQUESTS_MAX: usize = 8;
const SLICE_DEVICES_MAX: usize = 128;
/// Maximum size of an expression or of a driver's parameters.
const BYTES_MAX: usize = 10 << 10;

/// Iterates over a list, unless it has more than `max` items.
fn bounded<'a>(list: &Field<'a>, max: usize) -> impl Iterator<Item = Field<'a>> + use<'a> {
    list.items().take(if list.max_len(max) { max } else { 0 })
}

/// Checks that the items of a list have distinct DNS labels as names, and returns the names.
fn names<'a>(list: &Field<'a>) -> Seen<'a> {
    let mut seen = Seen::new();
    for name in list.items().map(|item| item.get("name")) {
        name.check(validate_dns_label);
        name.unique(&mut seen);
    }
    seen
}

/// Validates the selectors of a class or request. `check` validates each CEL expression.
fn selectors(owner: &Field, check: fn(&Field)) {
    for selector in bounded(&owner.get("selectors"), ITEMS_MAX) {
        match selector.opt("cel").map(|cel| cel.get("expression")) {
            Some(source) if source.max_len(BYTES_MAX) => check(&source),
            Some(_) => {}
            None => selector.get("cel").required(""),
        }
    }
}

fn opaque_config(config: &Field) {
    let Some(opaque) = config.opt("opaque") else { return config.get("opaque").required("") };
    csi_driver_name(&opaque.get("driver"));
    let parameters = opaque.get("parameters");
    if !parameters.value.is_object() {
        parameters.required("parameters must be a valid JSON object");
    } else if parameters.value.to_string().len() > BYTES_MAX {
        parameters.too_long(BYTES_MAX);
    }
}

fn class(class: &Field) {
    let spec = class.get("spec");
    selectors(&spec, |source| unevaluated_expression(source, &["device"]));
    bounded(&spec.get("config"), ITEMS_MAX).for_each(|config| opaque_config(&config));
}

fn claim(claim: &Field) {
    devices(&claim.get("spec.devices"));
}

fn claim_template(template: &Field) {
    metadata::labels_and_annotations(&template.get("spec.metadata"));
    devices(&template.get("spec.spec.devices"));
}

fn devices(devices: &Field) {
    let requests = devices.get("requests");
    names(&requests);
    let mut subrequests = BTreeMap::new();
    for item in bounded(&requests, ITEMS_MAX) {
        let alternatives = item.get("firstAvailable");
        subrequests.insert(item.text("name"), names(&alternatives));
        if item.has("exactly") != alternatives.is_empty() {
            item.required("exactly one of `exactly` or `firstAvailable` is required");
            continue;
        }
        item.opt("exactly")
            .into_iter()
            .chain(bounded(&alternatives, SUBREQUESTS_MAX))
            .for_each(|it| request(&it));
    }
    let references = |owner: &Field| {
        let mut seen = Seen::new();
        for reference in bounded(&owner.get("requests"), ITEMS_MAX) {
            let (name, sub) = reference.str().split_once('/').unzip();
            let known = subrequests.get(name.unwrap_or(reference.str()));
            if !known.is_some_and(|known| sub.is_none_or(|sub| known.contains(sub))) {
                reference.invalid(
                    "must be the name of a request in the claim, or of a subrequest after a '/'",
                );
            }
            reference.unique(&mut seen);
        }
    };
    for constraint in bounded(&devices.get("constraints"), ITEMS_MAX) {
        references(&constraint);
        let attribute = constraint.get("matchAttribute");
        if !attribute.is_set() && !constraint.has("distinctAttribute") {
            attribute.required("");
        } else if attribute.is_set()
            && attribute_name(attribute.str(), &attribute)
            && !attribute.str().contains('/')
        {
            attribute.invalid("must include a domain");
        }
    }
    for config in bounded(&devices.get("config"), ITEMS_MAX) {
        references(&config);
        opaque_config(&config);
    }
}

fn request(request: &Field) {
    request.get("deviceClassName").check_required(validate_subdomain);
    // Tenants can write thousands of these in one claim, so they are not compiled.
    selectors(request, |source| _ = required_expression(source));
    request.get("allocationMode").required_one_of(&["All", "ExactCount"]);
    let count = request.get("count");
    match request.text("allocationMode") {
        "All" if count.int() != 0 => {
            count.invalid("must not be specified when allocationMode is 'All'")
        }
        "ExactCount" => count.at_least(1),
        _ => {}
    }
}

/// Validates a C identifier with an optional domain. Returns whether it is valid.
fn attribute_name(name: &str, field: &Field) -> bool {
    let (domain, id) = name.split_once('/').map_or((None, name), |(domain, id)| (Some(domain), id));
    let is_valid = domain
        .is_none_or(|it| it.len() <= 63 && validate_subdomain(&it.to_lowercase()).is_empty())
        && (1..=32).contains(&id.len())
        && !id.starts_with(|ch: char| ch.is_ascii_digit())
        && id.chars().all(|ch| ch.is_ascii_alphanumeric() || ch == '_');
    if !is_valid {
        field.invalid_text(
            name,
            "must be a C identifier of at most 32 characters, with an optional domain",
        );
    }
    is_valid
}

fn slice(slice: &Field) {
    let spec = slice.get("spec");
    csi_driver_name(&spec.get("driver"));
    let (name, count) = (spec.get("pool.name"), spec.get("pool.resourceSliceCount"));
    if name.require() && name.max_len(253) {
        name.str().split('/').for_each(|part| _ = name.check_text(part, validate_subdomain));
    }
    count.with(&count.int().into()).at_least(1);
    spec.get("pool.generation").non_negative();
    spec.opt("nodeName").iter().for_each(|name| _ = name.check(validate_subdomain));
    spec.opt("nodeSelector").iter().for_each(affinity::node_selector);
    let selections = [
        spec.count("nodeName") > 0,
        spec.has("nodeSelector"),
        spec.is_true("allNodes"),
        spec.is_true("perDeviceNodeSelection"),
    ];
    if selections.iter().filter(|is_set| **is_set).count() != 1 {
        spec.invalid_text("", "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required");
    }
    names(&spec.get("devices"));
    for device in bounded(&spec.get("devices"), SLICE_DEVICES_MAX) {
        for (name, attribute) in device.get("attributes").entries() {
            attribute_name(name, &attribute);
            if attribute.len() != 1 {
                attribute.invalid("exactly one value must be specified");
            }
            attribute.present(["string", "version"]).iter().for_each(|text| _ = text.max_len(64));
        }
        device.get("capacity").entries().for_each(|(name, entry)| _ = attribute_name(name, &entry));
        if device.count("attributes") + device.count("capacity") > ITEMS_MAX {
            device
                .invalid(&format!("must not have more than {ITEMS_MAX} attributes and capacities"));
        }
    }
}

fn slice_update(old: &Value, new: &Field) {
    new.immutable(old, &["spec.pool.name", "spec.driver", "spec.nodeName"]);
}
