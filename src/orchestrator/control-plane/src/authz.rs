//! Who may do what: roles and bindings, as they are in the cache. Nothing is allowed that no role allows.

pub mod node;
pub mod roles;

use std::sync::Arc;

use parking_lot::RwLock;
use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::{Resource, find},
    meta::{items, text},
    selector::Fields,
};
use tripod_storage::Revision;

use crate::{authn::User, authority::MASTERS, cache::Hub};

/// Something done to objects.
#[derive(Clone, Copy, Debug)]
pub struct Action<'a> {
    /// `get`, `list`, `create` and so on.
    pub verb: &'a str,
    /// API group, empty for the core.
    pub group: &'a str,
    /// Plural name.
    pub resource: &'a str,
    /// Below it, or empty.
    pub subresource: &'a str,
    /// Empty for all namespaces.
    pub namespace: &'a str,
    /// Empty for all objects.
    pub name: &'a str,
    /// The field selector of a list or watch.
    pub fields: &'a str,
}

impl Action<'_> {
    /// It is done to this object alone: by its name, or by a selector that leaves no other.
    fn is_named(&self, name: &str) -> bool {
        let selects = ["list", "watch", "deletecollection"].contains(&self.verb);
        self.name == name
            || self.name.is_empty()
                && selects
                && Fields::parse(self.fields)
                    .is_ok_and(|fields| fields.exact("metadata.name") == Some(name))
    }
}

/// One rule of a role.
#[derive(Clone, Debug, Default)]
struct Rule {
    verbs: Vec<String>,
    groups: Vec<String>,
    resources: Vec<String>,
    names: Vec<String>,
    paths: Vec<String>,
}

/// A binding with the rules that it gives.
#[derive(Clone, Debug)]
struct Grant {
    /// Empty: in all namespaces.
    namespace: String,
    /// Kind and name; service accounts by their full user names.
    subjects: Vec<(String, String)>,
    rules: Arc<[Rule]>,
}

/// Answers by the roles and bindings of the cluster.
#[derive(Debug, Default)]
pub struct Authorizer {
    known: RwLock<(Revision, Arc<[Grant]>)>,
}

fn rbac(plural: &str) -> &'static Resource {
    find("rbac.authorization.k8s.io", "v1", plural).expect("it is served")
}

fn has(list: &[String], wanted: &str) -> bool {
    list.iter().any(|one| one == "*" || one == wanted)
}

impl Rule {
    fn of(rule: &Value) -> Self {
        let list = |field: &str| {
            items(rule, field).filter_map(|one| one.as_str().map(str::to_owned)).collect()
        };
        Self {
            verbs: list("verbs"),
            groups: list("apiGroups"),
            resources: list("resources"),
            names: list("resourceNames"),
            paths: list("nonResourceURLs"),
        }
    }

    fn allows(&self, action: &Action<'_>) -> bool {
        let full = if action.subresource.is_empty() {
            action.resource.to_owned()
        } else {
            format!("{}/{}", action.resource, action.subresource)
        };
        let any = format!("*/{}", action.subresource);
        let is_meant = has(&self.resources, &full)
            || !action.subresource.is_empty() && self.resources.contains(&any);
        has(&self.verbs, action.verb)
            && has(&self.groups, action.group)
            && is_meant
            && (self.names.is_empty() || self.names.iter().any(|name| action.is_named(name)))
    }

    /// It gives everything that another one gives.
    fn covers(&self, other: &Self) -> bool {
        let all = |own: &[String], wanted: &[String]| wanted.iter().all(|one| has(own, one));
        let names = self.names.is_empty()
            || !other.names.is_empty() && other.names.iter().all(|one| self.names.contains(one));
        let paths = |wanted: &String| {
            self.paths.iter().any(|own| {
                own == wanted
                    || own.strip_suffix('*').is_some_and(|start| wanted.starts_with(start))
            })
        };
        all(&self.verbs, &other.verbs)
            && all(&self.groups, &other.groups)
            && all(&self.resources, &other.resources)
            && names
            && other.paths.iter().all(paths)
    }

    /// It in its smallest parts: one verb, one resource or path each.
    fn parts(&self) -> Vec<Self> {
        let mut parts = Vec::new();
        for verb in &self.verbs {
            let part =
                || Self { verbs: vec![verb.clone()], names: self.names.clone(), ..Self::default() };
            parts
                .extend(self.paths.iter().map(|path| Self { paths: vec![path.clone()], ..part() }));
            for group in &self.groups {
                let of_group = |resource: &String| Self {
                    groups: vec![group.clone()],
                    resources: vec![resource.clone()],
                    ..part()
                };
                parts.extend(self.resources.iter().map(of_group));
            }
        }
        parts
    }

    fn allows_path(&self, verb: &str, path: &str) -> bool {
        let fits = |one: &String| {
            one == path || one.strip_suffix('*').is_some_and(|start| path.starts_with(start))
        };
        has(&self.verbs, verb) && self.paths.iter().any(fits)
    }
}

/// Several rules together give what another one gives.
fn covered(own: &[&Rule], wanted: &Rule) -> bool {
    wanted.parts().iter().all(|part| own.iter().any(|rule| rule.covers(part)))
}

impl Authorizer {
    /// All grants; read again only when a role or binding has changed.
    fn grants(&self, hub: &Hub) -> Arc<[Grant]> {
        const KINDS: [&str; 4] = ["roles", "clusterroles", "rolebindings", "clusterrolebindings"];
        let latest = hub.latest_of(&KINDS.map(rbac));
        {
            let known = self.known.read();
            if known.0 == latest {
                return Arc::clone(&known.1);
            }
        }
        let mut grants = Vec::new();
        for plural in ["rolebindings", "clusterrolebindings"] {
            for binding in hub.objects(rbac(plural), "") {
                grants.extend(grant(hub, &binding.value()));
            }
        }
        let grants: Arc<[Grant]> = grants.into();
        *self.known.write() = (latest, Arc::clone(&grants));
        grants
    }

    /// Whether a user may do something; if not, why, in Kubernetes' words.
    ///
    /// # Errors
    /// The sentence.
    pub fn check(&self, hub: &Hub, user: &User, action: &Action<'_>) -> Result<(), String> {
        let is_allowed = user.is_in(MASTERS)
            || is_everybodys(action, user)
            || self.grants(hub).iter().any(|grant| {
                let is_near = grant.namespace.is_empty() || grant.namespace == action.namespace;
                is_near && grant.is_for(user) && grant.rules.iter().any(|rule| rule.allows(action))
            })
            || node::name_of(user).is_some_and(|node| node::allows(hub, node, action));
        if is_allowed {
            return Ok(());
        }
        let sub = if action.subresource.is_empty() {
            String::new()
        } else {
            format!("/{}", action.subresource)
        };
        let place = if action.namespace.is_empty() {
            " at the cluster scope".to_owned()
        } else {
            format!(" in the namespace {:?}", action.namespace)
        };
        Err(format!(
            "User {:?} cannot {} resource \"{}{sub}\" in API group {:?}{place}",
            user.name, action.verb, action.resource, action.group
        ))
    }

    /// Whether a user may ask a path that names no resource.
    pub fn allows_path(&self, hub: &Hub, user: &User, verb: &str, path: &str) -> bool {
        const OPEN: [&str; 4] = ["/healthz", "/livez", "/readyz", "/version"];
        let is_open =
            OPEN.iter().any(|open| path == *open || path.starts_with(&format!("{open}/")));
        is_open
            || user.is_in(MASTERS)
            || self.grants(hub).iter().any(|grant| {
                grant.namespace.is_empty()
                    && grant.is_for(user)
                    && grant.rules.iter().any(|rule| rule.allows_path(verb, path))
            })
    }

    /// Those of some rules that give more than a user has himself; in all namespaces where none is named.
    pub fn beyond<'a>(
        &self,
        hub: &Hub,
        user: &User,
        namespace: &str,
        rules: &'a [Value],
    ) -> Vec<&'a Value> {
        if user.is_in(MASTERS) {
            return Vec::new();
        }
        let grants = self.grants(hub);
        let own: Vec<&Rule> = grants
            .iter()
            .filter(|grant| {
                (grant.namespace.is_empty() || grant.namespace == namespace) && grant.is_for(user)
            })
            .flat_map(|grant| grant.rules.iter())
            .collect();
        rules.iter().filter(|rule| !covered(&own, &Rule::of(rule))).collect()
    }

    /// Everything that a user may do in a namespace: rules for resources, rules for paths.
    pub fn rules(&self, hub: &Hub, user: &User, namespace: &str) -> (Vec<Value>, Vec<Value>) {
        let all = Rule {
            verbs: vec!["*".into()],
            groups: vec!["*".into()],
            resources: vec!["*".into()],
            names: Vec::new(),
            paths: Vec::new(),
        };
        let paths = Rule { verbs: vec!["*".into()], paths: vec!["*".into()], ..Rule::default() };
        let mut rules: Vec<Rule> = if user.is_in(MASTERS) { vec![all, paths] } else { Vec::new() };
        for grant in self.grants(hub).iter() {
            let is_near = grant.namespace.is_empty() || grant.namespace == namespace;
            if is_near && grant.is_for(user) {
                rules.extend(grant.rules.iter().cloned());
            }
        }
        let (of_paths, of_resources): (Vec<Rule>, Vec<Rule>) =
            rules.into_iter().partition(|rule| !rule.paths.is_empty());
        let resource = |rule: Rule| {
            let mut shown = json!({ "verbs": rule.verbs, "apiGroups": rule.groups, "resources": rule.resources });
            if !rule.names.is_empty() {
                shown["resourceNames"] = json!(rule.names);
            }
            shown
        };
        let path = |rule: Rule| json!({ "verbs": rule.verbs, "nonResourceURLs": rule.paths });
        (of_resources.into_iter().map(resource).collect(), of_paths.into_iter().map(path).collect())
    }
}

/// What every known user may ask: about himself.
fn is_everybodys(action: &Action<'_>, user: &User) -> bool {
    const OWN: [&str; 3] =
        ["selfsubjectreviews", "selfsubjectaccessreviews", "selfsubjectrulesreviews"];
    action.verb == "create" && OWN.contains(&action.resource) && user.name != "system:anonymous"
}

impl Grant {
    fn is_for(&self, user: &User) -> bool {
        self.subjects.iter().any(|(kind, name)| match kind.as_str() {
            "Group" => user.is_in(name),
            _ => *name == user.name,
        })
    }
}

fn grant(hub: &Hub, binding: &Value) -> Option<Grant> {
    let (namespace, role) = (text(binding, "metadata.namespace"), text(binding, "roleRef.name"));
    let of_cluster = text(binding, "roleRef.kind") == "ClusterRole";
    let (plural, place) = if of_cluster { ("clusterroles", "") } else { ("roles", namespace) };
    let role = hub.object(rbac(plural), place, role)?.value();
    let subject = |subject: &Value| {
        let (kind, name) = (text(subject, "kind"), text(subject, "name"));
        let name = match kind {
            "ServiceAccount" => {
                let of = text(subject, "namespace");
                format!(
                    "system:serviceaccount:{}:{name}",
                    if of.is_empty() { namespace } else { of }
                )
            }
            _ => name.to_owned(),
        };
        (kind.to_owned(), name)
    };
    Some(Grant {
        namespace: namespace.to_owned(),
        subjects: items(binding, "subjects").map(subject).collect(),
        rules: items(&role, "rules").map(Rule::of).collect(),
    })
}
