//! Validation of security contexts, host namespaces and operating system constraints.

use serde_json::Value;

use super::{
    container,
    field::{Field, Seen},
    volume::descending_path,
};
use crate::names::{validate_subdomain, validate_sysctl_name};

const PROFILE_TYPES: [&str; 3] = ["Localhost", "RuntimeDefault", "Unconfined"];
const SECCOMP_POD_ANNOTATION: &str = "seccomp.security.alpha.kubernetes.io/pod";
const SECCOMP_PREFIX: &str = "container.seccomp.security.alpha.kubernetes.io/";
const APP_ARMOR_PREFIX: &str = "container.apparmor.security.beta.kubernetes.io/";
/// `PATH_MAX` without the terminator.
const PROFILE_BYTES_MAX: usize = 4095;
const IPC_SYSCTL_PREFIXES: [&str; 4] = ["kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue."];
/// Security context fields that a Windows pod must not set.
const LINUX_ONLY: [&str; 16] = [
    "allowPrivilegeEscalation",
    "appArmorProfile",
    "capabilities",
    "fsGroup",
    "fsGroupChangePolicy",
    "privileged",
    "procMount",
    "readOnlyRootFilesystem",
    "runAsGroup",
    "runAsUser",
    "seLinuxChangePolicy",
    "seLinuxOptions",
    "seccompProfile",
    "supplementalGroups",
    "supplementalGroupsPolicy",
    "sysctls",
];

/// Validates a user or group ID.
pub(super) fn id(field: &Field) {
    field.in_range(0..=i32::MAX.into());
}

/// Validates the pod-level security settings of a pod spec.
pub(super) fn pod(spec: &Field) {
    let context = spec.get("securityContext");
    common(&context);
    id(&context.get("fsGroup"));
    context.list("supplementalGroups").for_each(|group| id(&group));
    if spec.is_true("shareProcessNamespace") && spec.is_true("hostPID") {
        let detail = "ShareProcessNamespace and HostPID cannot both be enabled";
        context.get("shareProcessNamespace").with(&Value::Bool(true)).invalid(detail);
    }
    sysctls(&context, spec);
    context.get("fsGroupChangePolicy").one_of(&["Always", "OnRootMismatch"]);
    context.get("supplementalGroupsPolicy").one_of(&["Merge", "Strict"]);
    context.get("seLinuxChangePolicy").one_of(&["MountOption", "Recursive"]);
    host_process(spec);
    if spec.value["hostUsers"] == false {
        let detail = "when `hostUsers` is false";
        // Kubernetes capitalizes two of the paths.
        for (name, path) in
            [("hostNetwork", "hostNetwork"), ("hostPID", "HostPID"), ("hostIPC", "HostIPC")]
        {
            if spec.is_true(name) {
                spec.get(path).forbidden(detail);
            }
        }
        for container in container::all(spec).filter(|it| it.count("volumeDevices") > 0) {
            container.get("volumeDevices").forbidden(detail);
        }
    }
    spec.opt("os").iter().for_each(|os| operating_system(os, spec));
}

/// Validates a container's `securityContext`.
pub(super) fn container(context: &Field, spec: &Field) {
    common(context);
    let proc_mount = context.get("procMount");
    proc_mount.one_of(&["Default", "Unmasked"]);
    if proc_mount.str() == "Unmasked" && spec.value["hostUsers"] != false {
        proc_mount.invalid("`hostUsers` must be false to use `Unmasked`");
    }
    if context.value["allowPrivilegeEscalation"] == false {
        let detail = "cannot set `allowPrivilegeEscalation` to false and";
        if context.is_true("privileged") {
            context.invalid(&format!("{detail} `privileged` to true"));
        }
        if context.get("capabilities.add").contains("CAP_SYS_ADMIN") {
            context.invalid(&format!("{detail} `capabilities.Add` CAP_SYS_ADMIN"));
        }
    }
}

/// Validates the fields that pod and container security contexts share.
fn common(context: &Field) {
    context.present(["runAsUser", "runAsGroup"]).iter().for_each(id);
    if let Some(path) = context.opt("seccompProfile").and_then(|it| localhost_profile(&it)) {
        descending_path(&path);
    }
    let app_armor =
        context.opt("appArmorProfile").filter(|it| it.get("type").required_one_of(&PROFILE_TYPES));
    if let Some(name) = app_armor.and_then(|it| localhost_profile(&it)) {
        if name.str().trim() != name.str() {
            name.invalid("must not be padded with whitespace");
        }
        name.require();
        name.max_len(PROFILE_BYTES_MAX);
    }
    context.opt("windowsOptions").iter().for_each(windows_options);
}

/// Validates a seccomp or AppArmor profile. Returns its `localhostProfile` if that is in use.
fn localhost_profile<'a>(profile: &Field<'a>) -> Option<Field<'a>> {
    let (profile_type, name) = (profile.get("type"), profile.get("localhostProfile"));
    if profile_type.is_empty() {
        profile_type.required("type is required");
    } else {
        profile_type.one_of(&PROFILE_TYPES);
    }
    match (profile_type.str() == "Localhost", name.is_set()) {
        (true, true) => return Some(name),
        (true, false) => name.required("must be set when type is Localhost"),
        (false, true) => name.invalid("can only be set when type is Localhost"),
        (false, false) => {}
    }
    None
}

fn sysctls(context: &Field, spec: &Field) {
    let mut names = Seen::new();
    for sysctl in context.list("sysctls") {
        let name = sysctl.get("name");
        if name.check_required(validate_sysctl_name) {
            name.unique(&mut names);
        }
        let dotted = name.str().replace('/', ".");
        if spec.is_true("hostNetwork") && dotted.starts_with("net.") {
            name.invalid("may not be specified when 'hostNetwork' is true");
        }
        if spec.is_true("hostIPC") && IPC_SYSCTL_PREFIXES.iter().any(|it| dotted.starts_with(it)) {
            name.invalid("may not be specified when 'hostIPC' is true");
        }
    }
}

fn windows_options(options: &Field) {
    if let Some(name) = options.opt("gmsaCredentialSpecName") {
        name.check(validate_subdomain);
    }
    if let Some(spec) = options.opt("gmsaCredentialSpec") {
        spec.require();
        spec.max_len(64 << 10);
    }
    let Some(name) = options.opt("runAsUserName") else { return };
    let (domain, user) = name.str().split_once('\\').unwrap_or(("", name.str()));
    let is_net_bios = domain.len() <= 15
        && !domain.starts_with('.')
        && !domain.contains(['\\', '/', ':', '*', '?', '"', '<', '>', '|']);
    let is_dns = domain.contains('.') && validate_subdomain(&domain.to_lowercase()).is_empty();
    let is_user = user.len() <= 104
        && !user.chars().all(|ch| ch == '.' || ch == ' ')
        && !user.contains(|ch| "\"/\\:;|=,+*?<>@[]".contains(ch));
    if name.str().contains(char::is_control) || !is_user || !(is_net_bios || is_dns) {
        name.invalid(
            "must be a Windows user name, optionally preceded by a domain and a backslash",
        );
    }
}

/// Checks that either all containers or none are Windows host processes.
fn host_process(spec: &Field) {
    const PATH: &str = "securityContext.windowsOptions.hostProcess";
    let (mut containers, mut host_processes) = (0, 0);
    for container in container::all(spec) {
        if container.has(PATH) && spec.has(PATH) && container.is_true(PATH) != spec.is_true(PATH) {
            let detail = "pod hostProcess value must be identical if both are specified";
            container.get(PATH).invalid(detail);
        }
        containers += 1;
        host_processes +=
            usize::from(if container.has(PATH) { &container } else { spec }.is_true(PATH));
    }
    if host_processes > 0 && host_processes != containers {
        spec.invalid_text("", "either all containers or none must be hostProcess containers");
    }
    if host_processes > 0 && !spec.is_true("hostNetwork") {
        let detail = "hostNetwork must be true if pod contains any hostProcess containers";
        spec.get("hostNetwork").invalid(detail);
    }
}

fn operating_system(os: &Field, spec: &Field) {
    let forbidden: &[&str] = match os.text("name") {
        "" => return os.get("name").required("cannot be empty"),
        "linux" => &["windowsOptions"],
        "windows" => &LINUX_ONLY,
        _ => return os.with(&os.value["name"]).unsupported(&["linux", "windows"]),
    };
    let detail = format!("cannot be set for a {} pod", os.text("name"));
    for owner in container::all(spec).chain([spec.clone()]) {
        let context = owner.get("securityContext");
        forbidden.iter().filter_map(|name| context.opt(name)).for_each(|it| it.forbidden(&detail));
    }
    if os.text("name") == "windows" {
        let fields = ["hostUsers", "hostPID", "hostIPC", "shareProcessNamespace", "resources"];
        spec.present(fields).iter().for_each(|field| field.forbidden(&detail));
    }
}

/// Validates the deprecated seccomp and AppArmor annotations.
pub(super) fn profile_annotations(annotations: &Field, spec: &Field) {
    let containers: Seen = container::all(spec).map(|container| container.text("name")).collect();
    for (key, profile) in annotations.entries() {
        let is_builtin = matches!(profile.str(), "runtime/default" | "unconfined");
        let local = profile.str().strip_prefix("localhost/");
        if key == SECCOMP_POD_ANNOTATION || key.starts_with(SECCOMP_PREFIX) {
            let field = annotations.get(key).with(profile.value);
            match local {
                Some(path) => descending_path(&field.with(&path.into())),
                None if is_builtin || profile.str() == "docker/default" => {}
                None => field.invalid("must be a valid seccomp profile"),
            }
        } else if let Some(name) = key.strip_prefix(APP_ARMOR_PREFIX) {
            if !containers.contains(name) {
                profile.invalid_text(name, "container not found");
            }
            if !is_builtin && local.is_none() && !profile.is_empty() {
                profile.invalid("invalid AppArmor profile name");
            }
        }
    }
}

/// Returns whether an annotation is one of the AppArmor annotations, which are immutable.
pub(super) fn is_app_armor_annotation(key: &str) -> bool {
    key.starts_with(APP_ARMOR_PREFIX)
}

/// Checks that each profile annotation agrees with the field that replaced it.
pub(super) fn annotations_match_fields(annotations: &Field, spec: &Field) {
    const SECCOMP: &str = "securityContext.seccompProfile";
    const APP_ARMOR: &str = "securityContext.appArmorProfile";
    if annotations.is_empty() {
        return;
    }
    profile_matches(&spec.get(SECCOMP), &annotations.value[SECCOMP_POD_ANNOTATION]);
    for container in container::all(spec) {
        let annotation = |prefix| &annotations.value[format!("{prefix}{}", container.text("name"))];
        profile_matches(&container.get(SECCOMP), annotation(SECCOMP_PREFIX));
        let effective = if container.has(APP_ARMOR) { &container } else { spec }.get(APP_ARMOR);
        profile_matches(
            &container.get(APP_ARMOR).with(effective.value),
            annotation(APP_ARMOR_PREFIX),
        );
    }
}

fn profile_matches(profile: &Field, annotation: &Value) {
    let Some(annotation) = annotation.as_str() else { return };
    let path = match (profile.text("type"), annotation.strip_prefix("localhost/")) {
        ("Unconfined", _) if annotation != "unconfined" => "type",
        ("RuntimeDefault", _) if !matches!(annotation, "runtime/default" | "docker/default") => {
            "type"
        }
        ("Localhost", None) => "type",
        ("Localhost", Some(name)) if profile.value["localhostProfile"] != name => {
            "localhostProfile"
        }
        _ => return,
    };
    profile.get(path).forbidden("profile in annotation and field must match");
}
