//! The support of each field. After a change, regenerate the documentation with
//! `UPDATE_GOLDENFILES=1 cargo test -p tripod-kube-api --lib support`.

use super::{Row, Support};

const fn works(type_name: &'static str, fields: &'static str) -> Row {
    Row { type_name, fields, value: "", support: Support::Implemented, note: "" }
}

const fn warns(type_name: &'static str, fields: &'static str, note: &'static str) -> Row {
    Row { type_name, fields, value: "", support: Support::Warning, note }
}

const fn stops(type_name: &'static str, fields: &'static str, note: &'static str) -> Row {
    Row { type_name, fields, value: "", support: Support::StopsPod, note }
}

impl Row {
    /// Restricts the row to values that start with `value`. The others are implemented.
    const fn when(self, value: &'static str) -> Self {
        Self { value, ..self }
    }
}

const NO_DEVICES: &str = "dynamic resource allocation is not supported";
const NO_SELINUX: &str = "SELinux labels are not supported";
const NO_LABELS: &str =
    "has no effect on a node without SELinux, and stops the pod on a node with it";
const NO_WINDOWS: &str = "has no effect, because all nodes run Linux";
const NO_BLOCK: &str = "raw block volumes are not supported";
const NO_IPV6: &str = "only IPv4 is supported";
const AFFINITY_TERMS: &str = "preferredDuringSchedulingIgnoredDuringExecution requiredDuringSchedulingIgnoredDuringExecution";

pub(super) const TABLE: &[Row] = &[
    // Pods.
    works(
        "PodSpec",
        "activeDeadlineSeconds affinity automountServiceAccountToken containers \
         dnsConfig dnsPolicy enableServiceLinks ephemeralContainers hostAliases hostIPC \
         hostNetwork hostPID hostname hostnameOverride imagePullSecrets initContainers nodeName \
         nodeSelector os overhead preemptionPolicy priority priorityClassName readinessGates \
         restartPolicy runtimeClassName schedulerName schedulingGates securityContext \
         serviceAccount serviceAccountName setHostnameAsFQDN shareProcessNamespace subdomain \
         terminationGracePeriodSeconds tolerations topologySpreadConstraints volumes",
    ),
    stops("PodSpec", "hostUsers", "user namespaces are not supported").when("false"),
    stops("PodSpec", "resourceClaims", NO_DEVICES),
    warns(
        "PodSpec",
        "resources",
        "pod-level limits apply to each container that has none of its own, not to their sum",
    ),
    warns(
        "PodSpec",
        "schedulingGroup",
        "has no effect; use the label scheduling.x-k8s.io/pod-group for gang scheduling",
    ),
    works("HostAlias", "hostnames ip"),
    works("LocalObjectReference", "name"),
    works("PodDNSConfig", "nameservers options searches"),
    works("PodDNSConfigOption", "name value"),
    stops("PodOS", "name", "all nodes run Linux").when("windows"),
    works("PodReadinessGate", "conditionType"),
    // Scheduling.
    works("Affinity", "nodeAffinity podAffinity podAntiAffinity"),
    works("NodeAffinity", AFFINITY_TERMS),
    works("NodeSelector", "nodeSelectorTerms"),
    works("NodeSelectorRequirement", "key operator values"),
    works("NodeSelectorTerm", "matchExpressions matchFields"),
    works("PodAffinity", AFFINITY_TERMS),
    works(
        "PodAffinityTerm",
        "labelSelector matchLabelKeys mismatchLabelKeys namespaceSelector namespaces topologyKey",
    ),
    works("PodAntiAffinity", AFFINITY_TERMS),
    works("PodSchedulingGate", "name"),
    works("PreferredSchedulingTerm", "preference weight"),
    works("Toleration", "effect key operator tolerationSeconds value"),
    works(
        "TopologySpreadConstraint",
        "labelSelector matchLabelKeys maxSkew minDomains nodeAffinityPolicy nodeTaintsPolicy \
         topologyKey whenUnsatisfiable",
    ),
    works("WeightedPodAffinityTerm", "podAffinityTerm weight"),
    // Containers.
    works(
        "Container",
        "args command env envFrom image imagePullPolicy lifecycle livenessProbe name ports \
         readinessProbe resources restartPolicy restartPolicyRules securityContext startupProbe \
         stdin stdinOnce targetContainerName terminationMessagePath terminationMessagePolicy tty \
         volumeMounts workingDir",
    ),
    warns("Container", "resizePolicy", "has no effect, because pods cannot be resized in place"),
    stops("Container", "volumeDevices", NO_BLOCK),
    works("ContainerPort", "containerPort hostIP hostPort name protocol"),
    works("ContainerRestartRule", "action exitCodes"),
    works("ContainerRestartRuleOnExitCodes", "operator values"),
    works("ResourceRequirements", "limits requests"),
    stops("ResourceRequirements", "claims", NO_DEVICES),
    // Environment.
    works("ConfigMapEnvSource", "name optional"),
    works("ConfigMapKeySelector", "key name optional"),
    works("EnvFromSource", "configMapRef prefix secretRef"),
    works("EnvVar", "name value valueFrom"),
    works("EnvVarSource", "configMapKeyRef fieldRef resourceFieldRef secretKeyRef"),
    stops("EnvVarSource", "fileKeyRef", "variables from files are not supported"),
    works("ObjectFieldSelector", "apiVersion fieldPath"),
    works("ResourceFieldSelector", "containerName divisor resource"),
    works("SecretEnvSource", "name optional"),
    works("SecretKeySelector", "key name optional"),
    // Probes and hooks.
    works("ExecAction", "command"),
    works("GRPCAction", "port service"),
    works("HTTPGetAction", "host httpHeaders path port scheme"),
    works("HTTPHeader", "name value"),
    works("Lifecycle", "postStart preStop"),
    warns("Lifecycle", "stopSignal", "has no effect; the image's stop signal is used"),
    works("LifecycleHandler", "exec httpGet sleep tcpSocket"),
    works(
        "Probe",
        "exec failureThreshold grpc httpGet initialDelaySeconds periodSeconds successThreshold \
         tcpSocket terminationGracePeriodSeconds timeoutSeconds",
    ),
    works("SleepAction", "seconds"),
    works("TCPSocketAction", "host port"),
    // Security contexts.
    works("AppArmorProfile", "localhostProfile type"),
    works("Capabilities", "add drop"),
    works(
        "PodSecurityContext",
        "appArmorProfile fsGroup fsGroupChangePolicy runAsGroup runAsNonRoot runAsUser \
         seccompProfile supplementalGroups sysctls",
    ),
    warns("PodSecurityContext", "seLinuxChangePolicy", NO_SELINUX),
    warns("PodSecurityContext", "seLinuxOptions", NO_LABELS),
    stops(
        "PodSecurityContext",
        "supplementalGroupsPolicy",
        "the groups from the image cannot be excluded",
    )
    .when("Strict"),
    warns("PodSecurityContext", "windowsOptions", NO_WINDOWS),
    works("SeccompProfile", "localhostProfile type"),
    works(
        "SecurityContext",
        "allowPrivilegeEscalation appArmorProfile capabilities privileged readOnlyRootFilesystem \
         runAsGroup runAsNonRoot runAsUser seccompProfile",
    ),
    stops("SecurityContext", "procMount", "requires user namespaces, which are not supported")
        .when("Unmasked"),
    warns("SecurityContext", "seLinuxOptions", NO_LABELS),
    warns("SecurityContext", "windowsOptions", NO_WINDOWS),
    works("Sysctl", "name value"),
    // Volumes.
    works(
        "Volume",
        "configMap downwardAPI emptyDir ephemeral hostPath name persistentVolumeClaim projected \
         secret",
    ),
    stops(
        "Volume",
        "awsElasticBlockStore azureDisk azureFile cephfs cinder csi fc flexVolume flocker \
         gcePersistentDisk gitRepo glusterfs image iscsi nfs photonPersistentDisk portworxVolume \
         quobyte rbd scaleIO storageos vsphereVolume",
        "this volume type is not supported",
    ),
    works("VolumeMount", "mountPath mountPropagation name readOnly subPath subPathExpr"),
    stops("VolumeMount", "recursiveReadOnly", "recursive read-only mounts are not supported")
        .when("Enabled"),
    works("ConfigMapProjection", "items name optional"),
    works("ConfigMapVolumeSource", "defaultMode items name optional"),
    works("DownwardAPIProjection", "items"),
    works("DownwardAPIVolumeFile", "fieldRef mode path resourceFieldRef"),
    works("DownwardAPIVolumeSource", "defaultMode items"),
    works("EmptyDirVolumeSource", "sizeLimit"),
    stops("EmptyDirVolumeSource", "medium", "huge pages are not supported").when("HugePages"),
    works("EphemeralVolumeSource", "volumeClaimTemplate"),
    works("HostPathVolumeSource", "path type"),
    works("KeyToPath", "key mode path"),
    works(
        "PersistentVolumeClaimSpec",
        "accessModes resources selector storageClassName volumeName",
    ),
    warns(
        "PersistentVolumeClaimSpec",
        "dataSource dataSourceRef volumeAttributesClassName",
        "not supported by the built-in provisioner",
    ),
    stops("PersistentVolumeClaimSpec", "volumeMode", NO_BLOCK).when("Block"),
    works("PersistentVolumeClaimTemplate", "metadata spec"),
    works("PersistentVolumeClaimVolumeSource", "claimName readOnly"),
    works("ProjectedVolumeSource", "defaultMode sources"),
    works("SecretProjection", "items name optional"),
    works("SecretVolumeSource", "defaultMode items optional secretName"),
    works("ServiceAccountTokenProjection", "audience expirationSeconds path"),
    works("VolumeProjection", "configMap downwardAPI secret serviceAccountToken"),
    stops("VolumeProjection", "clusterTrustBundle podCertificate", "this source is not supported"),
    works("VolumeResourceRequirements", "requests"),
    warns("VolumeResourceRequirements", "limits", "the size of a volume is not limited"),
    // Services.
    works(
        "ServiceSpec",
        "allocateLoadBalancerNodePorts clusterIP clusterIPs externalIPs externalName \
         externalTrafficPolicy healthCheckNodePort internalTrafficPolicy loadBalancerClass \
         loadBalancerIP loadBalancerSourceRanges ports publishNotReadyAddresses selector \
         sessionAffinity sessionAffinityConfig trafficDistribution type",
    ),
    warns("ServiceSpec", "ipFamilies", NO_IPV6).when("IPv6"),
    warns("ServiceSpec", "ipFamilyPolicy", NO_IPV6).when("RequireDualStack"),
    works("ClientIPConfig", "timeoutSeconds"),
    works("ServicePort", "appProtocol name nodePort port protocol targetPort"),
    works("SessionAffinityConfig", "clientIP"),
];
