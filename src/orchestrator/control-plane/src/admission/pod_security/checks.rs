//! The controls of the Pod Security Standards, as pure functions of a pod or pod template.
//!
//! The order of the checks and their messages match kube-apiserver 1.34. The relaxations for user
//! namespaces in later versions do not apply, because the node agent does not create any.
//! Source: <https://kubernetes.io/docs/concepts/security/pod-security-standards/>.

use std::collections::BTreeSet;

use serde_json::Value;
use tripod_kube_api::meta::{items, text, value_at};

use crate::settings::PodSecurityLevel;

const BASELINE_CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];
/// Safe sysctls, each with the minor version that first allowed it.
const SAFE_SYSCTLS: [(&str, u32); 12] = [
    ("kernel.shm_rmid_forced", 0),
    ("net.ipv4.ip_local_port_range", 0),
    ("net.ipv4.ip_unprivileged_port_start", 0),
    ("net.ipv4.ping_group_range", 0),
    ("net.ipv4.tcp_syncookies", 0),
    ("net.ipv4.ip_local_reserved_ports", 27),
    ("net.ipv4.tcp_fin_timeout", 29),
    ("net.ipv4.tcp_keepalive_intvl", 29),
    ("net.ipv4.tcp_keepalive_probes", 29),
    ("net.ipv4.tcp_keepalive_time", 29),
    ("net.ipv4.tcp_rmem", 32),
    ("net.ipv4.tcp_wmem", 32),
];
/// Allowed SELinux types, each with the minor version that first allowed it.
const SELINUX_TYPES: [(&str, u32); 5] = [
    ("", 0),
    ("container_t", 0),
    ("container_init_t", 0),
    ("container_kvm_t", 0),
    ("container_engine_t", 31),
];
const RESTRICTED_VOLUME_TYPES: [&str; 9] = [
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "image",
    "persistentVolumeClaim",
    "projected",
    "secret",
];
const CONFINED_PROFILE_TYPES: [&str; 2] = ["RuntimeDefault", "Localhost"];

/// A failed check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Violation {
    /// Names the control, such as `hostPort`.
    pub(super) reason: &'static str,
    /// Names the offending containers and values.
    pub(super) detail: String,
}

fn violation(reason: &'static str, detail: String) -> Option<Violation> {
    Some(Violation { reason, detail })
}

/// Returns the violations of `level` as of Kubernetes 1.`minor`. `pod` has `metadata` and `spec`.
pub(super) fn evaluate(level: PodSecurityLevel, minor: u32, pod: &Value) -> Vec<Violation> {
    type Check = fn(&Pod<'_>) -> Option<Violation>;
    if level == PodSecurityLevel::Privileged {
        return Vec::new();
    }
    let restricted = |since: u32| level == PodSecurityLevel::Restricted && minor >= since;
    let is_linux = minor < 25 || text(pod, "spec.os.name") != "windows";
    // A restricted check replaces the baseline check of the same field.
    let checks: [(bool, Check); 19] = [
        (true, app_armor),
        (!restricted(22), added_capabilities),
        (true, host_namespaces),
        (!restricted(0), host_path_volumes),
        (true, host_ports),
        (minor >= 34, probe_hosts),
        (true, privileged),
        (true, proc_mount),
        (true, se_linux),
        (minor < 19, seccomp_annotations),
        (minor >= 19 && !restricted(19), unconfined_seccomp),
        (true, sysctls),
        (true, host_process),
        (restricted(8) && is_linux, privilege_escalation),
        (restricted(22) && is_linux, dropped_capabilities),
        (restricted(0), volume_types),
        (restricted(0), run_as_non_root),
        (restricted(23), run_as_user),
        (restricted(19) && is_linux, required_seccomp),
    ];
    let pod = Pod { annotations: &pod["metadata"]["annotations"], spec: &pod["spec"], minor };
    checks.iter().filter(|(applies, _)| *applies).filter_map(|(_, check)| check(&pod)).collect()
}

/// Iterates over the init, regular and ephemeral containers of a pod spec.
pub(super) fn containers(spec: &Value) -> impl Iterator<Item = &Value> {
    ["initContainers", "containers", "ephemeralContainers"]
        .into_iter()
        .flat_map(|list| items(spec, list))
}

struct Pod<'a> {
    annotations: &'a Value,
    spec: &'a Value,
    minor: u32,
}

/// The parts of a pod that set forbidden values.
#[derive(Default)]
struct Offenders<'a> {
    includes_pod: bool,
    containers: Vec<&'a str>,
    values: BTreeSet<String>,
}

impl Offenders<'_> {
    /// Formats the offenders, such as `pod and containers "a", "b"`.
    fn subject(&self) -> String {
        match (self.includes_pod, self.containers.is_empty()) {
            (true, true) => "pod".to_owned(),
            (true, false) => format!("pod and {}", named("container", &self.containers)),
            (false, _) => named("container", &self.containers),
        }
    }
}

/// Whether a field also exists in the pod's own `securityContext`.
#[derive(Clone, Copy, PartialEq)]
enum Scope {
    Containers,
    PodAndContainers,
}

impl<'a> Pod<'a> {
    /// Collects what `forbidden` returns for each container, and for the spec if it is in `scope`.
    fn find<I: IntoIterator<Item: ToString>>(
        &self,
        scope: Scope,
        forbidden: impl Fn(&'a Value) -> I,
    ) -> Option<Offenders<'a>> {
        let mut found = Offenders::default();
        let mut offends = |holder| {
            let values: Vec<String> =
                forbidden(holder).into_iter().map(|value| value.to_string()).collect();
            let offends = !values.is_empty();
            found.values.extend(values);
            offends
        };
        let includes_pod = scope == Scope::PodAndContainers && offends(self.spec);
        let offending = containers(self.spec).filter(|container| offends(container));
        let containers = offending.map(|container| text(container, "name")).collect();
        (!found.values.is_empty()).then_some(Offenders { includes_pod, containers, ..found })
    }

    /// Returns the formatted parts whose `securityContext` matches `predicate`.
    fn subject(&self, scope: Scope, predicate: impl Fn(&Value) -> bool) -> Option<String> {
        let found = self.find(scope, |holder| predicate(&holder["securityContext"]).then_some(""));
        found.map(|found| found.subject())
    }

    /// Returns the containers that leave `field` unset, unless the pod sets it for them.
    fn missing(&self, field: &str) -> Option<String> {
        let is_inherited = !self.spec["securityContext"][field].is_null();
        self.subject(Scope::Containers, |context| !is_inherited && context[field].is_null())
    }

    /// Returns the parts whose seccomp or AppArmor profile does not confine them.
    fn unconfined(&self, field: &str) -> Option<Offenders<'a>> {
        self.find(Scope::PodAndContainers, |holder| {
            let profile = &holder["securityContext"][field];
            let profile_type = text(profile, "type");
            (profile.is_object() && !CONFINED_PROFILE_TYPES.contains(&profile_type))
                .then_some(profile_type)
        })
    }

    fn added_except(&self, allowed: &[&str]) -> Option<String> {
        let found = self.find(Scope::Containers, |container| {
            let added = items(container, "securityContext.capabilities.add");
            added.filter_map(Value::as_str).filter(|name| !allowed.contains(name))
        })?;
        let (subject, values) = (found.subject(), quoted(&found.values));
        Some(format!("{subject} must not include {values} in securityContext.capabilities.add"))
    }

    fn allows(&self, list: &[(&str, u32)], value: &str) -> bool {
        list.iter().any(|(allowed, since)| *allowed == value && self.minor >= *since)
    }
}

fn joined(values: impl IntoIterator<Item: AsRef<str>>, separator: &str) -> String {
    let values: Vec<_> = values.into_iter().collect();
    values.iter().map(AsRef::as_ref).collect::<Vec<&str>>().join(separator)
}

fn quoted(values: impl IntoIterator<Item: AsRef<str>>) -> String {
    format!("\"{}\"", joined(values, "\", \""))
}

fn plural(noun: &str, count: usize) -> String {
    if count == 1 { noun.to_owned() } else { format!("{noun}s") }
}

fn named(noun: &str, names: &[&str]) -> String {
    format!("{} {}", plural(noun, names.len()), quoted(names))
}

/// Formats `volume "a" uses` or `volumes "a", "b" use`.
fn users(noun: &str, names: &[&str]) -> String {
    format!("{} {}", named(noun, names), if names.len() == 1 { "uses" } else { "use" })
}

fn app_armor(pod: &Pod<'_>) -> Option<Violation> {
    let found = pod.unconfined("appArmorProfile");
    let mut subjects: Vec<String> = found.iter().map(Offenders::subject).collect();
    let mut values: Vec<String> = found.into_iter().flat_map(|found| found.values).collect();
    let annotations = pod.annotations.as_object().into_iter().flatten();
    let forbidden: BTreeSet<String> = annotations
        .filter(|(key, _)| key.starts_with("container.apparmor.security.beta.kubernetes.io/"))
        .filter_map(|(key, value)| Some((key, value.as_str()?)))
        .filter(|(_, value)| !["", "runtime/default"].contains(value))
        .filter(|(_, value)| !value.starts_with("localhost/"))
        .map(|(key, value)| format!("{key}={value:?}"))
        .collect();
    subjects.extend((!forbidden.is_empty()).then(|| plural("annotation", forbidden.len())));
    values.extend(forbidden);
    let reason = match values.len() {
        0 => return None,
        1 => "forbidden AppArmor profile",
        _ => "forbidden AppArmor profiles",
    };
    let (subject, values) = (subjects.join(" and "), quoted(&values));
    violation(reason, format!("{subject} must not set AppArmor profile type to {values}"))
}

fn added_capabilities(pod: &Pod<'_>) -> Option<Violation> {
    violation("non-default capabilities", pod.added_except(&BASELINE_CAPABILITIES)?)
}

fn host_namespaces(pod: &Pod<'_>) -> Option<Violation> {
    let shared = ["hostNetwork", "hostPID", "hostIPC"].into_iter();
    let shared = shared.filter(|field| pod.spec[field] == true);
    let detail = joined(shared.map(|field| format!("{field}=true")), ", ");
    (!detail.is_empty()).then_some(Violation { reason: "host namespaces", detail })
}

fn host_path_volumes(pod: &Pod<'_>) -> Option<Violation> {
    let volumes = items(pod.spec, "volumes").filter(|volume| !volume["hostPath"].is_null());
    let names: Vec<&str> = volumes.map(|volume| text(volume, "name")).collect();
    names.first()?;
    violation("hostPath volumes", named("volume", &names))
}

fn host_ports(pod: &Pod<'_>) -> Option<Violation> {
    let found = pod.find(Scope::Containers, |container| {
        let ports = items(container, "ports").filter_map(|port| port["hostPort"].as_i64());
        ports.filter(|port| *port != 0)
    })?;
    let (users, noun) =
        (users("container", &found.containers), plural("hostPort", found.values.len()));
    violation("hostPort", format!("{users} {noun} {}", joined(&found.values, ", ")))
}

fn probe_hosts(pod: &Pod<'_>) -> Option<Violation> {
    const HANDLERS: [&str; 5] = [
        "livenessProbe",
        "readinessProbe",
        "startupProbe",
        "lifecycle.postStart",
        "lifecycle.preStop",
    ];
    let mut found = pod.find(Scope::Containers, |container| {
        let handlers = HANDLERS.into_iter().map(move |path| value_at(container, path));
        handlers
            .flat_map(|handler| [text(handler, "httpGet.host"), text(handler, "tcpSocket.host")])
            .filter(|host| !host.is_empty())
    })?;
    found.containers.sort_unstable();
    let reason = "probe or lifecycle host";
    let (users, noun) = (users("container", &found.containers), plural(reason, found.values.len()));
    violation(reason, format!("{users} {noun} {}", quoted(&found.values)))
}

fn privileged(pod: &Pod<'_>) -> Option<Violation> {
    let subject = pod.subject(Scope::Containers, |context| context["privileged"] == true)?;
    violation("privileged", format!("{subject} must not set securityContext.privileged=true"))
}

fn proc_mount(pod: &Pod<'_>) -> Option<Violation> {
    let found = pod.find(Scope::Containers, |container| {
        container["securityContext"]["procMount"].as_str().filter(|mount| *mount != "Default")
    })?;
    let (subject, values) = (found.subject(), quoted(&found.values));
    violation("procMount", format!("{subject} must not set securityContext.procMount to {values}"))
}

fn se_linux(pod: &Pod<'_>) -> Option<Violation> {
    let forbidden = |context: &Value, field: &str| {
        let value = text(&context["seLinuxOptions"], field);
        let is_allowed =
            if field == "type" { pod.allows(&SELINUX_TYPES, value) } else { value.is_empty() };
        (!is_allowed).then(|| value.to_owned())
    };
    let fields = ["type", "user", "role"];
    let subject = pod.subject(Scope::PodAndContainers, |context| {
        fields.iter().any(|field| forbidden(context, field).is_some())
    })?;
    let problems = fields.into_iter().filter_map(|field| {
        let found = pod
            .find(Scope::PodAndContainers, |holder| forbidden(&holder["securityContext"], field))?;
        Some(match field {
            "type" => format!("{} {}", plural(field, found.values.len()), quoted(&found.values)),
            _ => format!("{field} may not be set"),
        })
    });
    let problems = joined(problems, "; ");
    let detail = format!("{subject} set forbidden securityContext.seLinuxOptions: {problems}");
    violation("seLinuxOptions", detail)
}

fn seccomp_annotations(pod: &Pod<'_>) -> Option<Violation> {
    let keys = containers(pod.spec)
        .map(|container| text(container, "name"))
        .map(|name| format!("container.seccomp.security.alpha.kubernetes.io/{name}"))
        .chain(["seccomp.security.alpha.kubernetes.io/pod".to_owned()]);
    let forbidden: BTreeSet<String> = keys
        .filter_map(|key| Some((pod.annotations[&key].as_str()?, key)))
        .filter(|(value, _)| !["runtime/default", "docker/default"].contains(value))
        .filter(|(value, _)| !value.starts_with("localhost/"))
        .map(|(value, key)| format!("{key}={value:?}"))
        .collect();
    forbidden.first()?;
    let noun = plural("annotation", forbidden.len());
    violation("seccompProfile", format!("forbidden {noun} {}", joined(&forbidden, ", ")))
}

fn unconfined_seccomp(pod: &Pod<'_>) -> Option<Violation> {
    let found = pod.unconfined("seccompProfile")?;
    let (subject, values) = (found.subject(), quoted(&found.values));
    let detail = format!("{subject} must not set securityContext.seccompProfile.type to {values}");
    violation("seccompProfile", detail)
}

fn sysctls(pod: &Pod<'_>) -> Option<Violation> {
    let names = items(pod.spec, "securityContext.sysctls").map(|sysctl| text(sysctl, "name"));
    let forbidden: Vec<&str> = names.filter(|name| !pod.allows(&SAFE_SYSCTLS, name)).collect();
    forbidden.first()?;
    violation("forbidden sysctls", forbidden.join(", "))
}

fn host_process(pod: &Pod<'_>) -> Option<Violation> {
    let is_set = |context: &Value| context["windowsOptions"]["hostProcess"] == true;
    let subject = pod.subject(Scope::PodAndContainers, is_set)?;
    let detail = format!("{subject} must not set securityContext.windowsOptions.hostProcess=true");
    violation("hostProcess", detail)
}

fn privilege_escalation(pod: &Pod<'_>) -> Option<Violation> {
    let subject =
        pod.subject(Scope::Containers, |context| context["allowPrivilegeEscalation"] != false)?;
    let detail = format!("{subject} must set securityContext.allowPrivilegeEscalation=false");
    violation("allowPrivilegeEscalation != false", detail)
}

fn dropped_capabilities(pod: &Pod<'_>) -> Option<Violation> {
    let keeps_some =
        |context: &Value| items(context, "capabilities.drop").all(|name| name != "ALL");
    let kept = pod
        .subject(Scope::Containers, keeps_some)
        .map(|subject| format!("{subject} must set securityContext.capabilities.drop=[\"ALL\"]"));
    let detail = joined(kept.into_iter().chain(pod.added_except(&["NET_BIND_SERVICE"])), "; ");
    (!detail.is_empty()).then_some(Violation { reason: "unrestricted capabilities", detail })
}

fn volume_types(pod: &Pod<'_>) -> Option<Violation> {
    let (mut names, mut types) = (Vec::new(), BTreeSet::new());
    for volume in items(pod.spec, "volumes") {
        let sources = volume.as_object().into_iter().flatten();
        let mut sources = sources.filter(|(_, source)| source.is_object()).map(|(key, _)| &**key);
        if let Some(source) = sources.find(|source| !RESTRICTED_VOLUME_TYPES.contains(source)) {
            names.push(text(volume, "name"));
            types.insert(source);
        }
    }
    names.first()?;
    let (users, noun) = (users("volume", &names), plural("restricted volume type", types.len()));
    violation("restricted volume types", format!("{users} {noun} {}", quoted(&types)))
}

fn run_as_non_root(pod: &Pod<'_>) -> Option<Violation> {
    let explicit = pod.subject(Scope::PodAndContainers, |context| context["runAsNonRoot"] == false);
    let detail = match explicit {
        Some(subject) => format!("{subject} must not set securityContext.runAsNonRoot=false"),
        None => {
            let subject = pod.missing("runAsNonRoot")?;
            format!("pod or {subject} must set securityContext.runAsNonRoot=true")
        }
    };
    violation("runAsNonRoot != true", detail)
}

fn run_as_user(pod: &Pod<'_>) -> Option<Violation> {
    let subject = pod.subject(Scope::PodAndContainers, |context| context["runAsUser"] == 0)?;
    violation("runAsUser=0", format!("{subject} must not set runAsUser=0"))
}

fn required_seccomp(pod: &Pod<'_>) -> Option<Violation> {
    unconfined_seccomp(pod).or_else(|| {
        let subject = pod.missing("seccompProfile")?;
        let detail = format!(
            "pod or {subject} must set securityContext.seccompProfile.type to \"RuntimeDefault\" \
             or \"Localhost\""
        );
        violation("seccompProfile", detail)
    })
}
