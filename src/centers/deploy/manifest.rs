//! The cluster manifest: centers, their members and the latencies between them.
//!
//! Invalid input is rejected with its line number and is never corrected silently. Valid but unwise
//! layouts, such as an even number of voters, show up in the [`plan`](super::plan).

mod hosts;
mod settings;
mod sites;
mod tiebreaker;
mod validate;

use std::{
    collections::BTreeMap,
    fmt, io,
    num::{NonZeroU32, NonZeroU64},
    path::{Path, PathBuf},
};

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned};
use serde_saphyr::{Location, Spanned};
use tripod_common::durability::{Durability, WhenSiteLost};
use tripod_storage::version::FormatVersion;

pub use self::{
    hosts::Member,
    tiebreaker::{TIEBREAKER, Tiebreaker},
};
use crate::{
    centers::{
        deploy::{lifetime::Lifetime, pki::Pki},
        rules::durability::majority,
    },
    config::{Backup, Oidc, PoolRange, input},
};

/// Subdirectory for the cluster CA. Its key is sufficient to join the cluster.
pub const CA_DIR: &str = "authority";
/// Subdirectory for the operator's certificate and the environment variables for `etcdctl` and
/// `tripod ctl`.
pub const CLIENT_DIR: &str = "client";
/// Subdirectory for the application certificate and its environment variables.
pub const APPLICATION_DIR: &str = "application";
/// Subdirectory for the read-only viewer certificate, for browsers.
pub const BROWSER_DIR: &str = "browser";

/// Maximum number of members. More would slow down writes for little benefit.
const MEMBERS_MAX: usize = 15;

/// A cluster that spans several data centers.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Manifest {
    /// Name of the cluster. Distinguishes it from other clusters at the same addresses.
    #[schemars(with = "String")]
    pub cluster: Spanned<String>,
    /// The data centers.
    #[schemars(with = "Vec<Center>")]
    pub centers: Vec<Spanned<Center>>,
    /// Network round-trip times. Required with several centers.
    #[serde(default)]
    #[schemars(with = "Option<RoundTrips>")]
    pub round_trip_ms: Option<Spanned<RoundTrips>>,
    /// How much history is kept, such as `24h`, or `0` for all. The default is an hour, or five
    /// minutes with `kubernetes`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub auto_compaction_retention: Option<Spanned<String>>,
    /// Further keys of every member's configuration file, such as `log-level`.
    #[serde(default)]
    #[schemars(with = "BTreeMap<String, serde_json::Value>")]
    pub settings: BTreeMap<String, Spanned<serde_json::Value>>,
    /// Keeps the cluster version from rising above this, so that an upgrade can be rolled back.
    #[serde(default)]
    #[schemars(with = "Option<FormatVersion>")]
    pub cluster_version_max: Option<Spanned<FormatVersion>>,
    /// Default write durability: `quorum`, or `site` to also wait for the remote site. With two sites, the
    /// default is `site`.
    #[serde(default, deserialize_with = "durability")]
    #[schemars(with = "Option<Durability>")]
    pub durability: Option<Spanned<Durability>>,
    /// How site-durable writes behave while the remote site is unavailable.
    /// The default is `fall-back`, or `fail` if the manifest names a durability and no tiebreaker.
    #[serde(default, rename = "when-site-lost", deserialize_with = "when_site_lost")]
    named_when_site_lost: Option<WhenSiteLost>,
    /// How site-durable writes behave while the remote site is unavailable, as named or by default.
    #[serde(skip)]
    pub when_site_lost: WhenSiteLost,
    /// A place in neither site, with which the loss of either one needs no operator.
    #[serde(default, deserialize_with = "tiebreaker::section")]
    #[schemars(with = "Option<Tiebreaker>")]
    pub tiebreaker: Option<Spanned<Tiebreaker>>,
    /// Scheduled backups. `render` copies the S3 files from this machine to the members.
    #[serde(default)]
    #[schemars(with = "Option<Backup>")]
    pub backup: Option<Spanned<Backup>>,
    /// Storage quota, such as `8GiB`. The default is 2 GiB.
    #[serde(default, deserialize_with = "size")]
    #[schemars(with = "Option<Amount>")]
    pub quota_backend_bytes: Option<Spanned<NonZeroU64>>,
    /// Maximum size of a client request, up to 10 MiB. The default is 1.5 MiB.
    #[serde(default, deserialize_with = "size")]
    #[schemars(with = "Option<Amount>")]
    pub max_request_bytes: Option<Spanned<NonZeroU32>>,
    /// Maximum number of keys that a request deletes or a lease holds. The default is 250,000, and 0
    /// means no limit.
    #[serde(default)]
    pub max_delete_keys: Option<u32>,
    /// Memory that each member may use, at least 256 MiB. The default is that of its cgroup or machine.
    #[serde(default, deserialize_with = "size")]
    #[schemars(with = "Option<Amount>")]
    pub memory_limit_bytes: Option<Spanned<u64>>,
    /// Serves the Kubernetes API on every member and runs a node agent on every machine.
    #[serde(default)]
    pub kubernetes: bool,
    /// With `kubernetes`, encrypts Secrets and the cluster's private keys at rest.
    #[serde(default = "default_encryption")]
    pub encryption: bool,
    /// The Pod Security level of unlabeled namespaces other than `kube-system`.
    #[serde(default)]
    #[serde(deserialize_with = "input::word")]
    pub pod_security: PodSecurity,
    /// Lifetime of the certificates that the Kubernetes CAs issue, such as `720h`. The default is a
    /// year.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub kubernetes_certificate_lifetime: Option<Spanned<String>>,
    /// With `kubernetes`, the provider with which people sign in. Its `ca-file` is a path on the members.
    #[serde(default)]
    #[schemars(with = "Option<Oidc>")]
    pub oidc: Option<Spanned<Oidc>>,
    /// The audit log of Kubernetes requests and administrative calls.
    #[serde(default)]
    pub audit_log: super::audit::AuditLog,
    /// Enables mutual TLS for peers and clients. Without it, anyone who can reach the ports has
    /// full access.
    #[serde(default = "default_tls")]
    pub tls: bool,
    /// Validity period of the members' and clients' certificates, such as `730d` or `12h`.
    #[serde(default)]
    #[schemars(with = "Option<String>")]
    pub certificate_lifetime: Lifetime,
    /// Certificates that clients have or trust already.
    #[serde(default)]
    #[schemars(with = "Option<Pki>")]
    pub(super) pki: Option<Spanned<Pki>>,
}

/// A number, or one with a unit, such as `8GiB` or `30ms`.
#[derive(JsonSchema)]
#[schemars(untagged)]
#[expect(dead_code, reason = "only its schema is used")]
enum Amount {
    Number(f64),
    WithUnit(String),
}

fn default_encryption() -> bool {
    true
}

fn default_tls() -> bool {
    true
}

/// A level of the Kubernetes Pod Security Standards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum PodSecurity {
    /// No restrictions. Every member is a node, so a pod can read the member's keys and data.
    Privileged,
    /// Pods cannot access the host.
    #[default]
    Baseline,
    /// Pods must also run as a non-root user without capabilities.
    Restricted,
}

/// One data center.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Center {
    /// Name of the center, unique in the cluster.
    pub name: String,
    /// The city that the center is in. Centers in one site can fail together. Required with several
    /// centers; a single one is its own site.
    #[serde(default)]
    pub site: String,
    /// The center's role, which determines leader preference. The default is `production`.
    #[serde(default)]
    #[serde(deserialize_with = "input::word")]
    pub role: Role,
    /// The members in this center.
    #[schemars(with = "Vec<hosts::MemberFields>")]
    pub members: Vec<Spanned<Member>>,
    /// The center's address pool for Kubernetes Services of type LoadBalancer.
    #[serde(default)]
    #[schemars(with = "Option<LoadBalancer>")]
    pub load_balancer: Option<Spanned<LoadBalancer>>,
}

/// The load balancer addresses of one center.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct LoadBalancer {
    /// How packets for the addresses reach the center's nodes.
    #[serde(deserialize_with = "input::word")]
    pub mode: LoadBalancerMode,
    /// Unused IPv4 addresses: ranges such as `10.0.0.8-10.0.0.15`, CIDRs or single addresses.
    pub addresses: Vec<String>,
}

/// How packets for a load balancer address reach a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum LoadBalancerMode {
    /// One node answers ARP. The addresses are in the subnet of the center's machines.
    L2,
    /// A router has ECMP routes for the addresses to the center's machines.
    L3,
}

impl Center {
    /// Returns the ranges of the center's load balancer pool.
    fn pool_ranges(&self) -> impl Iterator<Item = Result<PoolRange, String>> {
        self.load_balancer.iter().flat_map(move |Spanned { value: pool, .. }| {
            let mode = if pool.mode == LoadBalancerMode::L2 { "l2" } else { "l3" };
            let parse =
                move |text: &String| format!("{}={mode}:{text}", self.name).parse::<PoolRange>();
            pool.addresses.iter().map(parse)
        })
    }
}

/// The role of a center, in order of leader preference.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize, JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// The primary center, which serves the applications.
    #[default]
    Production,
    /// The same-city recovery center, which takes over if production fails.
    LocalRecovery,
    /// The recovery center in another city, which takes over last.
    RemoteRecovery,
}

/// Round-trip times in milliseconds, as measured by `ping`.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct RoundTrips {
    /// Between two machines of a center.
    #[serde(deserialize_with = "input::time::<1, _, _>")]
    #[schemars(with = "Amount")]
    pub within_center: f64,
    /// Between two centers of a site.
    #[serde(deserialize_with = "input::time::<1, _, _>")]
    #[schemars(with = "Amount")]
    pub within_site: f64,
    /// Between two sites.
    #[serde(deserialize_with = "input::time::<1, _, _>")]
    #[schemars(with = "Amount")]
    pub between_sites: f64,
}

/// A manifest parse or validation error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {message}")]
pub struct ManifestError {
    /// The 1-based line number, or 0 if unknown.
    pub line: u64,
    /// The problem and how to fix it.
    pub message: String,
}

/// The reason that a manifest file cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadManifestError {
    /// The file at this path is unreadable or too large.
    #[error("cannot read {}", .0.display())]
    Io(PathBuf, #[source] io::Error),
    /// The file at this path is invalid.
    #[error("{}", .0.display())]
    Invalid(PathBuf, #[source] ManifestError),
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Production => "production",
            Self::LocalRecovery => "local-recovery",
            Self::RemoteRecovery => "remote-recovery",
        })
    }
}

fn invalid<T>(location: Location, message: impl Into<String>) -> Result<T, ManifestError> {
    Err(ManifestError { line: location.line(), message: message.into() })
}

impl Manifest {
    /// Parses and validates a manifest. Only [`Manifest::read`] resolves host names, but the copy in a
    /// rendered directory has their addresses.
    ///
    /// # Errors
    /// Returns the first [`ManifestError`] found.
    pub fn parse(text: &str) -> Result<Self, ManifestError> {
        let resolver = |_: &str| Err(io::Error::other("only Manifest::read looks up names"));
        Ok(Self::load(text, &resolver)?.0)
    }

    /// Also returns the text, with the addresses of its host names.
    fn load(text: &str, resolver: hosts::Resolver<'_>) -> Result<(Self, String), ManifestError> {
        let (text, known) = hosts::split(text)?;
        let manifest: Option<Self> = input::yaml(text)
            .map_err(|input::YamlError { line, message }| ManifestError { line, message })?;
        let Some(mut manifest) = manifest else {
            return Err(ManifestError {
                line: 1,
                message: "it is empty; see 'tripod center schema'".into(),
            });
        };
        if let [Spanned { value: center, .. }] = &mut manifest.centers[..]
            && center.site.is_empty()
        {
            center.site.clone_from(&center.name);
        }
        if manifest.members().count() > MEMBERS_MAX {
            let reason = format!("a cluster can have at most {MEMBERS_MAX} members");
            return invalid(manifest.cluster.referenced, reason);
        }
        manifest.resolve(&known, resolver)?;
        manifest.resolve_when_site_lost();
        manifest.validate()?;
        manifest.validate_tiebreaker()?;
        manifest.validate_settings()?;
        let text = hosts::join(text, &manifest);
        Ok((manifest, text))
    }

    /// Reads, parses and validates a manifest file of up to 1 MiB. Blocks while it resolves host names.
    ///
    /// # Errors
    /// See [`ReadManifestError`].
    pub fn read(path: impl AsRef<Path>) -> Result<Self, ReadManifestError> {
        Ok(Self::read_with_text(path.as_ref())?.0)
    }

    /// Like [`Manifest::read`], but also returns the file's text, with the addresses of its host names.
    #[doc(hidden)]
    pub fn read_with_text(path: &Path) -> Result<(Self, String), ReadManifestError> {
        let text = tripod_common::text::read(path)
            .map_err(|error| ReadManifestError::Io(path.to_owned(), error))?;
        let loaded = Self::load(&text, &hosts::look_up);
        loaded.map_err(|error| ReadManifestError::Invalid(path.to_owned(), error))
    }

    /// Returns the cluster's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.cluster.value
    }

    /// Returns the manifest's JSON Schema, for editor validation.
    #[must_use]
    pub fn schema() -> String {
        let schema = schemars::schema_for!(Self);
        serde_json::to_string_pretty(&schema).expect("a schema is JSON")
    }

    /// Returns whether the members get an encryption key file.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.kubernetes && self.encryption
    }

    /// Returns the `pki` section, or an empty one.
    #[doc(hidden)]
    #[must_use]
    pub fn pki(&self) -> Pki {
        self.pki.as_ref().map(|pki| pki.value.clone()).unwrap_or_default()
    }

    /// Returns all centers in file order.
    pub fn centers(&self) -> impl Iterator<Item = &Center> {
        self.centers.iter().map(|center| &center.value)
    }

    /// Returns all members with their centers, in file order.
    pub fn members(&self) -> impl Iterator<Item = (&Center, &Member)> {
        self.centers()
            .flat_map(|center| center.members.iter().map(move |member| (center, &member.value)))
    }

    /// Returns the distinct site names in file order.
    #[must_use]
    pub fn sites(&self) -> Vec<&str> {
        let mut sites: Vec<&str> = Vec::new();
        for center in self.centers() {
            if !sites.contains(&center.site.as_str()) {
                sites.push(&center.site);
            }
        }
        sites
    }

    /// Returns the center names in leader preference order.
    #[must_use]
    pub fn preference(&self) -> Vec<&str> {
        let mut centers: Vec<&Center> = self.centers().collect();
        centers.sort_by_key(|center| center.role);
        centers.iter().map(|center| center.name.as_str()).collect()
    }

    /// Returns the ranges of all load balancer pools, in leader preference order.
    #[must_use]
    pub fn pool_ranges(&self) -> Vec<PoolRange> {
        let mut centers: Vec<&Center> = self.centers().collect();
        centers.sort_by_key(|center| center.role);
        centers.into_iter().flat_map(Center::pool_ranges).filter_map(Result::ok).collect()
    }

    /// Returns whether site-durable writes still succeed without the lost members. They need a
    /// majority of the members outside the primary site.
    #[must_use]
    pub fn has_remote_quorum_without(&self, is_lost: impl Fn(&Center, &Member) -> bool) -> bool {
        self.remote_fault_tolerance(is_lost).is_some()
    }

    /// Returns whether writes with the default durability stop while the remote site is
    /// unavailable.
    #[must_use]
    pub fn requires_remote_quorum(&self) -> bool {
        self.durability() == Durability::Site
            && self.when_site_lost != WhenSiteLost::FallBack
            && !self.is_spread()
    }

    /// Returns how many more remote members can fail before site-durable writes stop, or `None` if
    /// they already have.
    pub(crate) fn remote_fault_tolerance(
        &self,
        is_lost: impl Fn(&Center, &Member) -> bool,
    ) -> Option<usize> {
        let remote = || self.members().filter(|(center, _)| center.site != self.primary_site());
        let remaining = remote().filter(|(center, member)| !is_lost(center, member)).count();
        remaining.checked_sub(majority(remote().count()))
    }
}

/// Reads an optional size, with its line.
fn size<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    deserializer: D,
) -> Result<Option<Spanned<T>>, D::Error> {
    #[derive(Deserialize)]
    #[serde(bound = "T: DeserializeOwned")]
    struct Size<T>(#[serde(deserialize_with = "input::size")] T);
    let size = Option::<Spanned<Size<T>>>::deserialize(deserializer)?;
    Ok(size.map(|it| Spanned::new(it.value.0, it.referenced, it.defined)))
}

fn when_site_lost<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<WhenSiteLost>, D::Error> {
    input::word(deserializer).map(Some)
}

/// Reads an optional durability, with its line.
fn durability<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Spanned<Durability>>, D::Error> {
    #[derive(Deserialize)]
    struct Level(#[serde(deserialize_with = "input::word")] Durability);
    let level = Option::<Spanned<Level>>::deserialize(deserializer)?;
    Ok(level.map(|it| Spanned::new(it.value.0, it.referenced, it.defined)))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// The example manifest from the documentation, without its tiebreaker.
    pub(crate) const EXAMPLE: &str =
        without_last_line(include_str!("../../../examples/three-center/city.yaml"));

    pub(crate) const fn without_last_line(text: &str) -> &str {
        let mut end = text.len() - 1;
        while text.as_bytes()[end - 1] != b'\n' {
            end -= 1;
        }
        text.split_at(end).0
    }

    /// The example with all its centers in one site.
    pub(crate) fn one_site() -> String {
        EXAMPLE
            .replace("beijing", "shanghai")
            .replace("role: remote-recovery", "role: local-recovery")
    }

    #[test]
    fn other_spellings_render_the_same_files() {
        let render = |text: &str| {
            super::super::rendered::machines(&Manifest::parse(text).unwrap(), Default::default())
        };
        let clean = format!(
            "{EXAMPLE}durability: site\nquota-backend-bytes: 8589934592\nbackup: {{target: /b, keep-for: 720h}}\n"
        );
        let mut typed = format!("\u{feff}---\n{clean}---\n");
        for (old, new) in [
            ("role: production", "role: Production"),
            ("durability: site", "durability: SITE"),
            ("between-sites: 30", "between-sites: 30ms"),
            ("8589934592", "8GiB"),
            ("720h", "30d"),
        ] {
            assert!(typed.contains(old), "{old}");
            typed = typed.replace(old, new);
        }
        assert_eq!(render(&typed), render(&clean));
    }

    #[test]
    fn parses_example_manifest() {
        let manifest = Manifest::parse(EXAMPLE).unwrap();
        let voters = |center: &Center| center.members.iter().filter(|m| !m.value.learner).count();
        assert_eq!(manifest.centers().map(voters).collect::<Vec<_>>(), [2, 2, 1]);
        assert_eq!(manifest.members().count(), 7);
        assert!(manifest.tiebreaker.is_none(), "it must be the example's last line");
        assert_eq!(manifest.sites(), ["shanghai", "beijing"]);
        assert_eq!(manifest.preference(), ["production", "recovery", "remote"]);
    }

    #[test]
    fn site_durability_requires_remote_majority() {
        let manifest = Manifest::parse(EXAMPLE).unwrap();
        let without = |lost: &[&str]| {
            manifest.has_remote_quorum_without(|center, member| {
                lost.contains(&center.name.as_str()) || lost.contains(&member.name.as_str())
            })
        };
        assert!(without(&["production", "r1"]));
        assert!(!without(&["remote"]) && !without(&["r1", "r3"]));
    }

    #[test]
    fn rejects_invalid_manifest_with_line_number() {
        let line_of =
            |text: &str| EXAMPLE.lines().position(|line| line.contains(text)).unwrap() + 1;
        let cases: [(&str, &str, &str, &str); 18] = [
            (
                "cluster: city",
                "cluster: City",
                "cluster: city",
                "\"City\" is not a valid name for the cluster",
            ),
            ("name: p2", "name: p1", "name: p2", "duplicate member name p1"),
            ("name: p2", "name: client", "address: 10.81.1.2", "is reserved"),
            ("10.81.1.2", "10.81.1.1", "name: p2", "is already in use"),
            ("10.81.1.2", "10.81.1.300", "name: p2", "invalid"),
            ("10.81.1.2", "0.0.0.0", "name: p2", "is not a unicast address"),
            ("name: recovery", "name: production", "name: recovery", "duplicate center name"),
            (
                "role: local-recovery",
                "role: production",
                "name: recovery",
                "both have the role production",
            ),
            ("role: production", "role: main", "role: production", "main"),
            ("role: production", "role: local-recovery", "cluster: city", "no center has the role"),
            ("within-site: 1", "within-site: 90", "within-center", "must satisfy"),
            ("within-site: 1", "within-site: -1", "within-center", "-1 is not a valid"),
            ("name: p2", "name: ", "name: p2", "null"),
            ("between-sites: 30", "between-sites: 30 mms", "between-sites", "a number and a unit"),
            (
                "site: shanghai",
                "site: shangai",
                "name: recovery",
                "is in site shanghai, but production is in shangai",
            ),
            ("site: beijing", "site: shanghai", "name: remote", "is in the site of production"),
            ("learner: true", "lerner: true", "name: r2", "lerner"),
            ("cluster: city", "clustre: city", "cluster: city", "clustre"),
        ];
        for (old, new, anchor, want) in cases {
            let error = Manifest::parse(&EXAMPLE.replacen(old, new, 1)).unwrap_err();
            assert!(error.message.contains(want), "{new}: {error}");
            let distance = error.line.abs_diff(line_of(anchor) as u64);
            assert!(distance <= 1, "{new}: {error}, not at {}", line_of(anchor));
        }
        let one_site = one_site() + "\ndurability: site\n";
        let error = Manifest::parse(&one_site).unwrap_err();
        assert_eq!(error.line, one_site.lines().count() as u64, "{error}");
        assert!(Manifest::parse("").is_err());
        assert!(Manifest::parse("cluster: a\ncenters: []\nround-trip-ms: {}").is_err());
    }

    #[test]
    fn rejects_invalid_load_balancer_pools_with_line_number() {
        let example = include_str!("../../../examples/three-center/city-kubernetes.yaml");
        assert_eq!(Manifest::parse(example).unwrap().pool_ranges().len(), 3);
        let line = example.lines().position(|line| line.contains("10.81.1.200")).unwrap() + 1;
        for (old, new, want) in [
            ("10.81.1.200-", "10.81.1.2-", "contains the member address 10.81.1.2"),
            ("10.81.1.200-10.81.1.219", "10.96.0.0/28", "overlaps the Service network"),
            ("10.81.1.219", "10.81.1.219, 10.81.1.210", "use disjoint ranges"),
            ("10.81.1.219", "219", "is not an IPv4 range"),
            ("10.81.1.200-10.81.1.219", "", "has no addresses"),
            ("mode: l2", "mode: bgp", "bgp"),
            ("kubernetes: true", "kubernetes: false", "requires kubernetes: true"),
        ] {
            let error = Manifest::parse(&example.replacen(old, new, 1)).unwrap_err();
            assert!(error.message.contains(want), "{new}: {error}");
            assert_eq!(error.line, line as u64, "{new}: {error}");
        }
    }

    #[test]
    fn schema_describes_manifest_fields() {
        let schema = Manifest::schema();
        for part in ["round-trip-ms", "within-center", "local-recovery", "learner", "password-file"]
        {
            assert!(schema.contains(part), "{part}: {schema}");
        }
    }
}
