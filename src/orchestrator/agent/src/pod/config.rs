//! Pure functions that convert a pod spec to CRI sandbox and container configurations.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    path::Path,
};

use k8s_openapi::api::core::v1::{Container, ContainerPort, Pod, SELinuxOptions};
use tripod_kube_api::quantity::Quantity;

use super::{
    IMAGE_ANNOTATION, POD_NAME_LABEL, POD_NAMESPACE_LABEL, POD_UID_LABEL, environment,
    object::{ContainerExt as _, PodExt as _, any_container, items, quantity, text},
};
use crate::{
    cri::proto::{self, security_profile::ProfileType},
    network::DnsSettings,
};

/// Maximum size of a sandbox's labels, and again of its annotations. The runtime lists those of all
/// pods in one response, and no pod can be managed once that exceeds 16 MiB.
const METADATA_BYTES_MAX: usize = 8 << 10;
/// Size charged for each label or annotation, in addition to its text.
const ENTRY_OVERHEAD_BYTES: usize = 8;
const BANDWIDTH_ANNOTATIONS: [&str; 2] =
    ["kubernetes.io/egress-bandwidth", "kubernetes.io/ingress-bandwidth"];
/// CFS period for CPU limits, in microseconds.
const CPU_PERIOD_US: i64 = 100_000;
/// Minimum CPU shares.
const CPU_SHARES_MIN: i64 = 2;
/// Maximum CPU shares. More would convert to a weight that cgroup v2 rejects.
const CPU_SHARES_MAX: i64 = 262_144;
/// Maximum length of a hostname in the kernel.
const HOSTNAME_BYTES_MAX: usize = 64;
/// Resolvers read no more name servers and search domains than these.
const NAMESERVERS_MAX: usize = 3;
const SEARCHES_MAX: usize = 32;
/// Kernel paths that are masked or read-only in unprivileged containers.
const MASKED_PROC_PATHS: [&str; 10] = [
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
];
const MASKED_SYS_PATHS: [&str; 2] = ["/sys/firmware", "/sys/devices/virtual/powercap"];
const READ_ONLY_PATHS: [&str; 5] =
    ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// The node's settings for seccomp.
pub(crate) struct SeccompSettings<'a> {
    /// The directory of `Localhost` profiles.
    pub(crate) profile_dir: &'a Path,
    /// Whether containers without a profile get `RuntimeDefault` instead of none.
    pub(crate) is_default: bool,
}

/// Iterates over the ports of a pod's sidecars and regular containers.
pub(super) fn ports(pod: &Pod) -> impl Iterator<Item = &ContainerPort> {
    pod.sidecars().chain(&pod.spec().containers).flat_map(|container| items(&container.ports))
}

/// Refers to a field of the container's security context, or else of the pod's.
macro_rules! effective {
    ($pod:expr, $container:expr, $field:ident) => {
        $container.security().$field.as_ref().or($pod.security().$field.as_ref())
    };
}
pub(super) use effective;

/// Returns a sysctl's name with dots as separators. If the first separator is a slash, dots and
/// slashes swap roles.
pub(super) fn sysctl_name(name: &str) -> String {
    if !name.trim_start_matches(|it| it != '.' && it != '/').starts_with('/') {
        return name.to_owned();
    }
    name.split('/').map(|part| part.replace('.', "/")).collect::<Vec<_>>().join(".")
}

/// Returns the name that `uname` reports in the pod.
fn kernel_hostname(pod: &Pod, domain: &str) -> Result<String, String> {
    let (name, subdomain) = (hostname(pod), text(&pod.spec().subdomain));
    if pod.spec().set_hostname_as_fqdn != Some(true) || subdomain.is_empty() {
        return Ok(name.to_owned());
    }
    let name = format!("{name}.{subdomain}.{}.svc.{domain}", pod.namespace());
    if name.len() > HOSTNAME_BYTES_MAX {
        return Err(format!(
            "failed to construct FQDN from pod hostname and cluster domain, FQDN {name} is too \
             long ({HOSTNAME_BYTES_MAX} characters is the max, {} characters requested)",
            name.len()
        ));
    }
    Ok(name)
}

/// Returns the pod's hostname.
pub(crate) fn hostname(pod: &Pod) -> &str {
    if let Some(name) = pod.spec().hostname_override.as_deref().filter(|name| !name.is_empty()) {
        return name;
    }
    let explicit = text(&pod.spec().hostname);
    let name = if explicit.is_empty() { pod.name() } else { explicit };
    name.get(..63).unwrap_or(name).trim_end_matches(['-', '.'])
}

/// Returns the labels that map a sandbox or container back to its pod.
fn labels(pod: &Pod) -> HashMap<String, String> {
    let labels = [
        (POD_UID_LABEL, pod.uid()),
        (POD_NAME_LABEL, pod.name()),
        (POD_NAMESPACE_LABEL, pod.namespace()),
    ];
    labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into()
}

/// Returns the labels or annotations that fit in [`METADATA_BYTES_MAX`]: first the bandwidth
/// limits, and then the smallest.
fn bounded(entries: &Option<BTreeMap<String, String>>) -> impl Iterator<Item = (String, String)> {
    let size = |key: &str, value: &str| ENTRY_OVERHEAD_BYTES + key.len() + value.len();
    let mut entries: Vec<_> = entries.iter().flatten().collect();
    entries.sort_by_key(|(key, value)| {
        (!BANDWIDTH_ANNOTATIONS.contains(&key.as_str()), size(key, value))
    });
    let mut bytes_left = METADATA_BYTES_MAX;
    entries.into_iter().filter_map(move |(key, value)| {
        bytes_left = bytes_left.checked_sub(size(key, value))?;
        Some((key.clone(), value.clone()))
    })
}

fn namespaces(pod: &Pod) -> proto::NamespaceOption {
    let spec = pod.spec();
    let pick = |on_host: bool, otherwise: proto::NamespaceMode| {
        i32::from(if on_host { proto::NamespaceMode::Node } else { otherwise })
    };
    let pid_mode = if spec.share_process_namespace == Some(true) {
        proto::NamespaceMode::Pod
    } else {
        proto::NamespaceMode::Container
    };
    proto::NamespaceOption {
        network: pick(pod.is_host_network(), proto::NamespaceMode::Pod),
        pid: pick(spec.host_pid == Some(true), pid_mode),
        ipc: pick(spec.host_ipc == Some(true), proto::NamespaceMode::Pod),
        target_id: String::new(),
    }
}

fn dns(pod: &Pod, settings: &DnsSettings) -> proto::DnsConfig {
    let lines = |key: &str| -> Vec<String> {
        let lines = settings.host_resolv_conf.lines().map(str::split_whitespace);
        let values = lines.filter_map(|mut words| (words.next()? == key).then_some(words));
        // systemd writes `search .`, with which some versions of musl resolve nothing.
        values.flatten().filter(|value| *value != ".").map(str::to_owned).collect()
    };
    let host_config = || proto::DnsConfig {
        servers: lines("nameserver"),
        searches: lines("search"),
        options: lines("options"),
    };
    let host_network = pod.is_host_network();
    let mut config = match text(&pod.spec().dns_policy) {
        "None" => proto::DnsConfig::default(),
        "Default" => host_config(),
        "ClusterFirst" if host_network => host_config(),
        _ => {
            let (domain, namespace) = (&settings.domain, pod.namespace());
            let cluster_searches =
                [format!("{namespace}.svc.{domain}"), format!("svc.{domain}"), domain.clone()];
            proto::DnsConfig {
                servers: vec![settings.server.clone()],
                searches: cluster_searches.into_iter().chain(lines("search")).collect(),
                options: vec!["ndots:5".to_owned()],
            }
        }
    };
    let extra = pod.spec().dns_config.clone().unwrap_or_default();
    for (entries, added, limit) in [
        (&mut config.servers, extra.nameservers, NAMESERVERS_MAX),
        (&mut config.searches, extra.searches, SEARCHES_MAX),
    ] {
        let mut seen = HashSet::new();
        entries.extend(added.into_iter().flatten());
        entries.retain(|entry| seen.insert(entry.clone()));
        entries.truncate(limit);
    }
    let names: HashSet<&str> = items(&extra.options).iter().map(|it| text(&it.name)).collect();
    config.options.retain(|option| !names.contains(option.split(':').next().unwrap_or_default()));
    config.options.extend(items(&extra.options).iter().map(|option| match text(&option.value) {
        "" => text(&option.name).to_owned(),
        value => format!("{}:{value}", text(&option.name)),
    }));
    config
}

/// Builds the sandbox configuration of a pod.
///
/// # Errors
/// Fails if the hostname is too long.
pub(crate) fn sandbox(
    pod: &Pod,
    attempt: u32,
    settings: &DnsSettings,
    log_dir: &Path,
) -> Result<proto::PodSandboxConfig, String> {
    let port_mapping = |port: &ContainerPort| {
        let host_port = port.host_port.filter(|port| *port > 0)?;
        let protocol = match text(&port.protocol) {
            "UDP" => proto::Protocol::Udp,
            "SCTP" => proto::Protocol::Sctp,
            _ => proto::Protocol::Tcp,
        };
        Some(proto::PortMapping {
            protocol: protocol.into(),
            container_port: port.container_port,
            host_port,
            host_ip: text(&port.host_ip).to_owned(),
        })
    };
    let host_network = pod.is_host_network();
    let ports = ports(pod).filter(|_| !host_network);
    let sysctls = items(&pod.security().sysctls).iter();
    let sysctls = sysctls.map(|sysctl| (sysctl_name(&sysctl.name), sysctl.value.clone()));
    let is_privileged = any_container(pod, |it| it.security().privileged == Some(true));
    Ok(proto::PodSandboxConfig {
        metadata: Some(proto::PodSandboxMetadata {
            name: pod.name().to_owned(),
            uid: pod.uid().to_owned(),
            namespace: pod.namespace().to_owned(),
            attempt,
        }),
        hostname: if host_network {
            String::new()
        } else {
            kernel_hostname(pod, &settings.domain)?
        },
        log_directory: log_dir.display().to_string(),
        dns_config: Some(dns(pod, settings)),
        port_mappings: ports.filter_map(port_mapping).collect(),
        labels: bounded(&pod.metadata.labels).chain(labels(pod)).collect(),
        // CNI plugins read some, such as the bandwidth limits.
        annotations: bounded(&pod.metadata.annotations).collect(),
        linux: Some(proto::LinuxPodSandboxConfig {
            cgroup_parent: String::new(),
            sysctls: sysctls.collect(),
            security_context: Some(proto::LinuxSandboxSecurityContext {
                namespace_options: Some(namespaces(pod)),
                supplemental_groups: groups(pod),
                privileged: is_privileged,
                seccomp: Some(proto::SecurityProfile::default()),
            }),
        }),
    })
}

fn groups(pod: &Pod) -> Vec<i64> {
    let security = pod.security();
    items(&security.supplemental_groups).iter().copied().chain(security.fs_group).collect()
}

/// Returns the OOM score adjustment for the pod's QoS class, using the kubelet's values.
fn oom_score(pod: &Pod, request: i64) -> i64 {
    let total_memory = i64::try_from(crate::node::total_memory()).unwrap_or(i64::MAX).max(1);
    match text(&pod.status().qos_class) {
        "Guaranteed" => -997,
        "Burstable" => (1000 - request.saturating_mul(1000) / total_memory).clamp(3, 999),
        _ => 1000,
    }
}

/// Converts a container's requests and limits to cgroup settings.
fn resources(pod: &Pod, container: &Container) -> proto::LinuxContainerResources {
    let quantity = |kind: &str, name: &str| {
        let pod_limit = quantity(&pod.spec().resources, kind, name).filter(|_| kind == "limits");
        quantity(&container.resources, kind, name).or(pod_limit)
    };
    let cpu = |kind| quantity(kind, "cpu").map(Quantity::milli);
    let shares = cpu("requests").or(cpu("limits")).unwrap_or(0).saturating_mul(1024) / 1000;
    let quota = cpu("limits")
        .filter(|milli| *milli > 0)
        .map(|milli| (milli.saturating_mul(CPU_PERIOD_US) / 1000).max(1000));
    proto::LinuxContainerResources {
        cpu_period: if quota.is_some() { CPU_PERIOD_US } else { 0 },
        cpu_quota: quota.unwrap_or(0),
        cpu_shares: shares.clamp(CPU_SHARES_MIN, CPU_SHARES_MAX),
        unified: HashMap::new(),
        memory_limit_in_bytes: quantity("limits", "memory").map_or(0, Quantity::value),
        oom_score_adj: oom_score(pod, quantity("requests", "memory").map_or(0, Quantity::value)),
    }
}

/// Builds a container's effective security context.
fn security(
    pod: &Pod,
    container: &Container,
    image: &proto::Image,
    seccomp: &SeccompSettings<'_>,
) -> proto::LinuxContainerSecurityContext {
    let context = container.security();
    let is_privileged = context.privileged == Some(true);
    let capabilities = context.capabilities.clone().unwrap_or_default();
    let without_prefix = |names: &Option<Vec<String>>| {
        items(names).iter().map(|name| name.trim_start_matches("CAP_").to_owned()).collect()
    };
    let profile = |kind: &str, localhost: &Option<String>, dir: &Path| {
        let (profile_type, localhost_ref) = match kind {
            "Unconfined" => (ProfileType::Unconfined, String::new()),
            "Localhost" => {
                (ProfileType::Localhost, dir.join(text(localhost)).display().to_string())
            }
            _ => (ProfileType::RuntimeDefault, String::new()),
        };
        proto::SecurityProfile { profile_type: profile_type.into(), localhost_ref }
    };
    let seccomp_profile = effective!(pod, container, seccomp_profile)
        .map(|it| profile(&it.type_, &it.localhost_profile, seccomp.profile_dir));
    let apparmor = effective!(pod, container, app_armor_profile)
        .map(|it| profile(&it.type_, &it.localhost_profile, Path::new("")));
    let [user, group] =
        [effective!(pod, container, run_as_user), effective!(pod, container, run_as_group)]
            .map(|id| id.map(|&value| proto::Int64Value { value }));
    let fallback =
        if seccomp.is_default { ProfileType::RuntimeDefault } else { ProfileType::Unconfined };
    let fallback =
        proto::SecurityProfile { profile_type: fallback.into(), localhost_ref: String::new() };
    // The runtime accepts a group only together with a user.
    let (run_as_user, run_as_username) = match (user, group) {
        (None, Some(_)) if !image.username.is_empty() => (None, image.username.clone()),
        (None, Some(_)) => (Some(image.uid.unwrap_or_default()), String::new()),
        (user, _) => (user, String::new()),
    };
    let is_unmasked = is_privileged || text(&context.proc_mount) == "Unmasked";
    let paths = |defaults: &[&str]| {
        if is_unmasked {
            Vec::new()
        } else {
            defaults.iter().map(|path| (*path).to_owned()).collect()
        }
    };
    proto::LinuxContainerSecurityContext {
        capabilities: Some(proto::Capability {
            add_capabilities: without_prefix(&capabilities.add),
            drop_capabilities: without_prefix(&capabilities.drop),
        }),
        privileged: is_privileged,
        namespace_options: Some(namespaces(pod)),
        run_as_user,
        run_as_username,
        run_as_group: group,
        readonly_rootfs: context.read_only_root_filesystem == Some(true),
        supplemental_groups: groups(pod),
        no_new_privs: context.allow_privilege_escalation == Some(false),
        masked_paths: [paths(&MASKED_PROC_PATHS), paths(&MASKED_SYS_PATHS)].concat(),
        readonly_paths: paths(&READ_ONLY_PATHS),
        seccomp: Some(seccomp_profile.unwrap_or(fallback)),
        apparmor,
    }
}

/// Enforces `runAsNonRoot`, returning the reason if the container must not start.
pub(super) fn verify_non_root(
    pod: &Pod,
    container: &Container,
    image: &proto::Image,
) -> Result<(), String> {
    if effective!(pod, container, run_as_non_root) != Some(&true) {
        return Ok(());
    }
    match (effective!(pod, container, run_as_user), image.uid, image.username.as_str()) {
        (Some(0), ..) => Err("container's runAsUser breaks non-root policy".to_owned()),
        (Some(_), ..) => Ok(()),
        (None, Some(uid), _) if uid.value != 0 => Ok(()),
        (None, None, name) if !name.is_empty() => Err(format!(
            "container has runAsNonRoot and image has non-numeric user ({name}), cannot verify user is non-root"
        )),
        _ => Err("container has runAsNonRoot and image will run as root".to_owned()),
    }
}

/// Makes the OOM killer end all processes of a container together, as the kubelet does on cgroup
/// v2. `controllers` is the content of `cgroup.controllers`, which cgroup v1 lacks.
pub(super) fn group_oom_kills(config: &mut proto::ContainerConfig, controllers: &str) {
    if controllers.split_whitespace().any(|controller| controller == "memory")
        && let Some(resources) = config.linux.as_mut().and_then(|linux| linux.resources.as_mut())
    {
        resources.unified.insert("memory.oom.group".to_owned(), "1".to_owned());
    }
}

/// Makes a container join the PID namespace of the container with ID `target`.
pub(crate) fn join_pid_namespace(config: &mut proto::ContainerConfig, target: &str) {
    let security = config.linux.as_mut().and_then(|linux| linux.security_context.as_mut());
    if let Some(options) = security.and_then(|security| security.namespace_options.as_mut()) {
        options.pid = proto::NamespaceMode::Target.into();
        target.clone_into(&mut options.target_id);
    }
}

/// Builds the configuration for one attempt of a container.
///
/// # Errors
/// Fails if the command is too large after expansion.
pub(crate) fn container(
    pod: &Pod,
    container: &Container,
    attempt: u32,
    variables: &[(String, String)],
    mounts: Vec<proto::Mount>,
    image: &proto::Image,
    seccomp: &SeccompSettings<'_>,
) -> Result<proto::ContainerConfig, String> {
    let expand = |arguments: &Option<Vec<String>>| {
        environment::expand_all(items(arguments).iter().map(String::as_str), variables)
    };
    let name = &container.name;
    Ok(proto::ContainerConfig {
        metadata: Some(proto::ContainerMetadata { name: name.to_owned(), attempt }),
        image: Some(proto::ImageSpec { image: text(&container.image).to_owned() }),
        command: expand(&container.command)?,
        args: expand(&container.args)?,
        working_dir: text(&container.working_dir).to_owned(),
        envs: variables
            .iter()
            .map(|(key, value)| proto::KeyValue {
                key: key.clone(),
                value: value.clone().into_bytes(),
            })
            .collect(),
        mounts,
        labels: labels(pod),
        annotations: [(IMAGE_ANNOTATION.to_owned(), text(&container.image).to_owned())].into(),
        log_path: format!("{name}/{attempt}.log"),
        stdin: container.stdin == Some(true),
        stdin_once: container.stdin_once == Some(true),
        tty: container.tty == Some(true),
        linux: Some(proto::LinuxContainerConfig {
            resources: Some(resources(pod, container)),
            security_context: Some(security(pod, container, image, seccomp)),
        }),
    })
}

/// Fails if a container asks for SELinux labels on a node that would enforce them, because the
/// agent sets none. Other nodes ignore the labels, as the kubelet does.
pub(super) fn verify_no_labels(
    pod: &Pod,
    container: &Container,
    has_selinux: bool,
) -> Result<(), String> {
    let options = [&pod.security().se_linux_options, &container.security().se_linux_options];
    if has_selinux && options.into_iter().flatten().any(|it| *it != SELinuxOptions::default()) {
        return Err("seLinuxOptions are not supported on a node with SELinux".to_owned());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{super::object::typed, *};

    #[test]
    fn dns_searches_pod_namespace_first() {
        let settings = DnsSettings {
            server: "10.96.0.10".into(),
            domain: "cluster.local".into(),
            host_resolv_conf: "nameserver\t9.9.9.9\nsearch home .\n".into(),
        };
        let pod = json!({"metadata": {"name": "p", "namespace": "shop"}, "spec": {"dnsPolicy": "ClusterFirst"}});
        let config =
            sandbox(&typed(&pod), 0, &settings, Path::new("/l")).unwrap().dns_config.unwrap();
        assert_eq!(config.servers, ["10.96.0.10"]);
        assert_eq!(
            config.searches,
            ["shop.svc.cluster.local", "svc.cluster.local", "cluster.local", "home"]
        );
        let pod = json!({"metadata": {"name": "p"}, "spec": {"dnsPolicy": "Default"}});
        assert_eq!(
            sandbox(&typed(&pod), 0, &settings, Path::new("/l"))
                .unwrap()
                .dns_config
                .unwrap()
                .servers,
            ["9.9.9.9"]
        );
    }

    #[test]
    fn converts_resources_and_security_context() {
        let spec = json!({"name": "a", "resources": {"limits": {"cpu": "500m", "memory": "64Mi"}, "requests": {"cpu": "100m"}},
            "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}}});
        let config = container(
            &typed(&json!({"spec": {"securityContext": {"runAsUser": 7}}})),
            &typed(&spec),
            2,
            &[],
            vec![],
            &proto::Image::default(),
            &SeccompSettings { profile_dir: Path::new("/s"), is_default: false },
        )
        .unwrap()
        .linux
        .unwrap();
        let resources = config.resources.unwrap();
        assert_eq!(
            (resources.cpu_quota, resources.cpu_shares, resources.memory_limit_in_bytes),
            (50_000, 102, 64 << 20)
        );
        let security = config.security_context.unwrap();
        assert!(security.no_new_privs && security.run_as_user.unwrap().value == 7);
        assert_eq!(security.capabilities.unwrap().drop_capabilities, ["ALL"]);
    }

    #[test]
    fn group_without_user_takes_the_user_of_the_image() {
        let pod = json!({ "spec": { "securityContext": { "runAsGroup": 7 } } });
        let seccomp = SeccompSettings { profile_dir: Path::new("/s"), is_default: false };
        let identity = |uid: Option<i64>, name: &str| {
            let uid = uid.map(|value| proto::Int64Value { value });
            let image = proto::Image { uid, username: name.into(), ..proto::Image::default() };
            let it = security(&typed(&pod), &Container::default(), &image, &seccomp);
            (it.run_as_user.map(|it| it.value), it.run_as_username, it.run_as_group.unwrap().value)
        };
        assert_eq!(identity(None, ""), (Some(0), String::new(), 7));
        assert_eq!(identity(Some(5), ""), (Some(5), String::new(), 7));
        assert_eq!(identity(None, "web"), (None, "web".to_owned(), 7));
    }

    #[test]
    fn passes_profiles_to_the_runtime() {
        let build = |context: Value, is_default| {
            let seccomp = SeccompSettings { profile_dir: Path::new("/s"), is_default };
            let container = json!({ "securityContext": context });
            security(&Pod::default(), &typed(&container), &proto::Image::default(), &seccomp)
        };
        let default = |is_default| build(json!({}), is_default).seccomp.unwrap().profile_type();
        assert_eq!(default(false), ProfileType::Unconfined);
        assert_eq!(default(true), ProfileType::RuntimeDefault);
        let profile = json!({ "type": "Localhost", "localhostProfile": "p" });
        let both = build(json!({ "seccompProfile": profile, "appArmorProfile": profile }), false);
        assert_eq!(both.seccomp.unwrap().localhost_ref, "/s/p");
        assert_eq!(both.apparmor.unwrap().localhost_ref, "p");
    }

    #[test]
    fn large_metadata_does_not_reach_the_runtime() {
        let mut entries: BTreeMap<_, _> =
            (0..50_000).map(|key| (key.to_string(), "v".to_owned())).collect();
        entries.insert(BANDWIDTH_ANNOTATIONS[0].to_owned(), "10M".to_owned());
        let mut pod = Pod::default();
        pod.metadata.uid = Some("u".to_owned());
        (pod.metadata.labels, pod.metadata.annotations) = (Some(entries.clone()), Some(entries));
        let settings = DnsSettings {
            server: String::new(),
            domain: String::new(),
            host_resolv_conf: String::new(),
        };
        let config = sandbox(&pod, 0, &settings, Path::new("/l")).unwrap();
        assert!(prost::Message::encoded_len(&config) < 2 * METADATA_BYTES_MAX + 1024);
        assert_eq!(config.labels[POD_UID_LABEL], "u");
        assert_eq!(config.annotations[BANDWIDTH_ANNOTATIONS[0]], "10M");
        assert_eq!(config.annotations["0"], "v");
        let seccomp = SeccompSettings { profile_dir: Path::new("/s"), is_default: false };
        let (spec, image) = (Container::default(), proto::Image::default());
        let config = container(&pod, &spec, 0, &[], vec![], &image, &seccomp).unwrap();
        assert_eq!(config.labels.len(), 3);
    }

    #[test]
    fn labels_stop_a_pod_only_on_a_node_with_selinux() {
        let labeled = json!({ "securityContext": { "seLinuxOptions": { "level": "s0" } } });
        let (pod, labeled) = (typed(&json!({ "spec": labeled })), typed(&labeled));
        assert!(verify_no_labels(&pod, &labeled, false).is_ok());
        assert!(verify_no_labels(&Pod::default(), &Container::default(), true).is_ok());
        assert!(verify_no_labels(&pod, &Container::default(), true).is_err());
        assert!(verify_no_labels(&Pod::default(), &labeled, true).is_err());
    }

    #[test]
    fn oom_kills_are_grouped_only_with_the_v2_memory_controller() {
        for (controllers, expected) in [("", None), ("hugetlb", None), ("cpu memory", Some("1"))] {
            let resources = Some(proto::LinuxContainerResources::default());
            let linux = Some(proto::LinuxContainerConfig { resources, security_context: None });
            let mut config = proto::ContainerConfig { linux, ..proto::ContainerConfig::default() };
            group_oom_kills(&mut config, controllers);
            let unified = config.linux.unwrap().resources.unwrap().unified;
            assert_eq!(unified.get("memory.oom.group").map(String::as_str), expected);
        }
    }
}
