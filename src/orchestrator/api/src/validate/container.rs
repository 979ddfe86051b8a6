//! Validation of regular, init and ephemeral containers.

use std::collections::BTreeSet;

use super::{
    address::{self, PROTOCOLS},
    env,
    field::{Field, Seen},
    resources, security, volume,
};
use crate::names::{validate_dns_label, validate_header_name, validate_port_name};

const PROBES: [&str; 3] = ["livenessProbe", "readinessProbe", "startupProbe"];
pub(super) const PULL_POLICIES: [&str; 3] = ["Always", "IfNotPresent", "Never"];
const RESTART_RULES_MAX: usize = 20;
const EXIT_CODES_MAX: usize = 255;
/// Fields that an ephemeral container must not set.
const NOT_EPHEMERAL: [&str; 9] = [
    "ports",
    "resources",
    "resizePolicy",
    "restartPolicy",
    "restartPolicyRules",
    "livenessProbe",
    "readinessProbe",
    "startupProbe",
    "lifecycle",
];

/// The pod around a container.
pub(super) struct Pod<'a> {
    pub(super) spec: Field<'a>,
    /// The valid volumes.
    pub(super) volumes: volume::Volumes<'a>,
    /// The names of the valid resource claims.
    pub(super) claims: Seen<'a>,
}

/// Iterates over the init, regular and ephemeral containers of a pod spec.
pub(super) fn all<'a>(spec: &Field<'a>) -> impl Iterator<Item = Field<'a>> + use<'a> {
    let lists = ["initContainers", "containers", "ephemeralContainers"];
    spec.present(lists).into_iter().flat_map(|list| list.items())
}

/// Validates all containers of a pod.
pub(super) fn containers(pod: &Pod) {
    let spec = &pod.spec;
    spec.get("containers").require();
    let (mut names, mut host_ports) = (Seen::new(), BTreeSet::new());
    for container in spec.list("containers") {
        common(&container, pod);
        container.get("name").unique(&mut names);
        hooks_and_probes(&container, spec);
        unique_host_ports(&container, &mut host_ports);
        for port in container.list("ports").filter(|_| spec.is_true("hostNetwork")) {
            let host_port = port.get("hostPort");
            if host_port.int() != 0 && host_port.int() != port.get("containerPort").int() {
                host_port.invalid("must match `containerPort` when `hostNetwork` is true");
            }
        }
    }
    for container in spec.list("initContainers") {
        common(&container, pod);
        if container.count("name") > 0 {
            container.get("name").unique(&mut names);
        }
        // Init containers run one at a time, so they may share host ports.
        unique_host_ports(&container, &mut BTreeSet::new());
        if container.text("restartPolicy") == "Always" {
            hooks_and_probes(&container, spec);
            continue;
        }
        for field in container.present(["lifecycle", PROBES[0], PROBES[1], PROBES[2]]) {
            field.forbidden("may not be set for init containers without restartPolicy=Always");
        }
    }
    if spec.count("ephemeralContainers") > 0 {
        ephemeral_containers(pod, &names);
    }
}

fn ephemeral_containers<'a>(pod: &Pod<'a>, targets: &Seen<'a>) {
    let mut names = targets.clone();
    for container in pod.spec.list("ephemeralContainers") {
        common(&container, pod);
        container.get("name").unique(&mut names);
        let target = container.get("targetContainerName");
        if !target.is_empty() && !targets.contains(target.str()) {
            target.not_found();
        }
        let detail = "cannot be set for an Ephemeral Container";
        for name in NOT_EPHEMERAL {
            // `resources` is always serialized.
            if container.has(name) && (name != "resources" || container.count(name) > 0) {
                container.get(name).forbidden(detail);
            }
        }
        for mount in container.list("volumeMounts") {
            for path in mount.present(["subPath", "subPathExpr"]) {
                path.forbidden(detail);
            }
        }
    }
}

fn common(container: &Field, pod: &Pod) {
    container.get("name").check_required(validate_dns_label);
    container.get("image").require();
    container.get("terminationMessagePolicy").one_of(&["File", "FallbackToLogsOnError"]);
    ports(container);
    env::environment(container, &pod.volumes);
    volume::mounts(container, &pod.volumes);
    container.get("imagePullPolicy").one_of(&PULL_POLICIES);
    resources::requirements(&container.get("resources"), &pod.claims);
    resize_policy(&container.get("resizePolicy"), &pod.spec);
    restart_policy(container);
    if let Some(context) = container.opt("securityContext") {
        security::container(&context, &pod.spec);
    }
}

fn ports(container: &Field) {
    let mut names = Seen::new();
    for port in container.list("ports") {
        let name = port.get("name");
        if !name.is_empty() && name.check(validate_port_name) {
            name.unique(&mut names);
        }
        match port.get("containerPort") {
            number if number.int() == 0 => number.required(""),
            number => address::port(&number),
        }
        port.opt("hostPort").filter(|number| number.int() != 0).iter().for_each(address::port);
        port.get("protocol").one_of(&PROTOCOLS);
    }
}

fn unique_host_ports(container: &Field, seen: &mut BTreeSet<String>) {
    for port in container.list("ports") {
        let Some(number) = port.number("hostPort").filter(|number| *number != 0) else { continue };
        let key = format!("{}/{}/{number}", port.text("protocol"), port.text("hostIP"));
        if !seen.insert(key.clone()) {
            port.get("hostPort").with(&key.into()).duplicate();
        }
    }
}

fn resize_policy(policies: &Field, spec: &Field) {
    let mut resources = Seen::new();
    for policy in policies.items() {
        let (resource, restart) = (&policy.value["resourceName"], &policy.value["restartPolicy"]);
        policy.with(resource).unique(&mut resources);
        policies.with(resource).required_one_of(&["cpu", "memory"]);
        policies.with(restart).required_one_of(&["NotRequired", "RestartContainer"]);
        if spec.text("restartPolicy") == "Never" && restart != "NotRequired" {
            policies.with(restart).invalid("must be 'NotRequired' when `restartPolicy` is 'Never'");
        }
    }
}

fn restart_policy(container: &Field) {
    let (policy, rules) = (container.get("restartPolicy"), container.get("restartPolicyRules"));
    if !policy.is_set() && !rules.is_empty() {
        policy.required("must specify restartPolicy when restart rules are used");
    }
    policy.one_of(&["Always", "Never", "OnFailure"]);
    rules.max_len(RESTART_RULES_MAX);
    for rule in rules.items() {
        rule.get("action").required_one_of(&["Restart"]);
        let Some(codes) = rule.opt("exitCodes") else {
            rule.get("exitCodes").required("must be specified");
            continue;
        };
        codes.get("operator").required_one_of(&["In", "NotIn"]);
        codes.get("values").max_len(EXIT_CODES_MAX);
    }
}

fn hooks_and_probes(container: &Field, spec: &Field) {
    for hook in container.present(["lifecycle.postStart", "lifecycle.preStop"]) {
        handler(&hook, "sleep", spec);
    }
    for name in PROBES {
        let Some(probe) = container.opt(name) else { continue };
        handler(&probe, "grpc", spec);
        probe.all_non_negative(&[
            "initialDelaySeconds",
            "timeoutSeconds",
            "periodSeconds",
            "successThreshold",
            "failureThreshold",
        ]);
        let grace = probe.get("terminationGracePeriodSeconds");
        grace.at_least(1);
        if name != "readinessProbe" && probe.number("successThreshold") != Some(1) {
            probe.get("successThreshold").invalid("must be 1");
        }
        if name == "readinessProbe" && grace.is_set() {
            grace.invalid("must not be set for readinessProbes");
        }
    }
}

/// Validates a probe or hook. `extra` is the action that only this kind of handler has.
fn handler(handler: &Field, extra: &'static str, spec: &Field) {
    let mut kinds =
        ["exec", "httpGet", "tcpSocket", extra].into_iter().filter(|it| handler.has(it));
    let Some(kind) = kinds.next() else { return handler.required("must specify a handler type") };
    let action = handler.get(kind);
    match kind {
        "exec" => _ = action.get("command").require(),
        "sleep" => {
            let grace_s = spec.number("terminationGracePeriodSeconds").unwrap_or(0);
            let seconds = action.get("seconds");
            if !(0..=grace_s).contains(&seconds.int()) {
                action.with(seconds.value).invalid(&format!(
                    "must be non-negative and less than terminationGracePeriodSeconds ({grace_s})"
                ));
            }
        }
        _ => {
            address::port(&action.get("port"));
            action.get("scheme").one_of(&["HTTP", "HTTPS"]);
            for header in action.list("httpHeaders") {
                action.get("httpHeaders").check_text(header.text("name"), validate_header_name);
            }
        }
    }
    kinds.for_each(|kind| handler.get(kind).forbidden("may not specify more than 1 handler type"));
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::validate::tests::pod_errors;

    #[test]
    fn container_errors_match_kubernetes() {
        let handlers = "must specify a handler type";
        let cases: Vec<(Value, Vec<String>)> = vec![
            (
                json!({"ports": [{"containerPort": 80, "name": "a-very-long-port-name"}]}),
                vec![
                    "ports[0].name: Invalid value: \"a-very-long-port-name\": must be no more than 15 characters"
                        .into(),
                ],
            ),
            (
                json!({"livenessProbe": {"httpGet": {}}}),
                vec![
                    "livenessProbe.httpGet.port: Invalid value: 0: must be between 1 and 65535, inclusive".into(),
                ],
            ),
            (
                json!({"readinessProbe": {}, "lifecycle": {"preStop": {}}}),
                vec![
                    format!("lifecycle.preStop: Required value: {handlers}"),
                    format!("readinessProbe: Required value: {handlers}"),
                ],
            ),
            (
                json!({"livenessProbe": {"exec": {"command": ["a"]}, "tcpSocket": {"port": "http"}}}),
                vec![
                    "livenessProbe.tcpSocket: Forbidden: may not specify more than 1 handler type".into(),
                ],
            ),
            (
                json!({"env": [{"name": "A", "valueFrom": {}}]}),
                vec![
                    "env[0].valueFrom: Invalid value: \"\": must specify one of: `fieldRef`, `resourceFieldRef`, \
                     `configMapKeyRef` or `secretKeyRef`"
                        .into(),
                ],
            ),
            (
                json!({"env": [{"name": "A", "valueFrom": {"fieldRef": {"fieldPath": "spec.foo"}}}]}),
                vec![
                    "env[0].valueFrom.fieldRef.fieldPath: Invalid value: \"spec.foo\": error converting fieldPath: \
                     field label not supported: spec.foo"
                        .into(),
                ],
            ),
            (
                json!({"securityContext": {"privileged": true, "allowPrivilegeEscalation": false}}),
                vec![
                    "securityContext: Invalid value: {\"allowPrivilegeEscalation\":false,\"privileged\":true}: cannot \
                     set `allowPrivilegeEscalation` to false and `privileged` to true"
                        .into(),
                ],
            ),
        ];
        for (mut container, want) in cases {
            (container["name"], container["image"]) = ("a".into(), "x".into());
            let want: Vec<String> =
                want.iter().map(|error| format!("spec.containers[0].{error}")).collect();
            assert_eq!(pod_errors(json!({"containers": [container]})), want);
        }
    }
}
