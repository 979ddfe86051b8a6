//! RBAC policy rules: matching a request, and comparing sets of permissions.

use std::collections::HashSet;

use serde_json::{Value, json};
use tripod_kube_api::meta::items;

use super::Action;

/// Maximum number of string comparisons in one escalation check.
const COMPARISONS_MAX: usize = 50_000_000;
/// Maximum number of rule positions that it remembers for one list, to avoid comparisons.
const REMEMBERED_MAX: usize = 1 << 20;

/// One rule of a role.
#[derive(Clone, Debug, Default)]
pub(super) struct Rule {
    verbs: Vec<Box<str>>,
    groups: Vec<Box<str>>,
    resources: Vec<Box<str>>,
    names: Vec<Box<str>>,
    paths: Vec<Box<str>>,
}

/// A list of a rule that requested permissions are compared with.
#[derive(Clone, Copy, Debug)]
enum Dimension {
    Verb,
    Group,
    Resource,
    Name,
    Path,
}

/// The comparison exceeded [`COMPARISONS_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TooComplex;

impl Rule {
    pub(super) fn from_value(rule: &Value) -> Self {
        let list = |field| items(rule, field).filter_map(Value::as_str).map(Box::from).collect();
        Self {
            verbs: list("verbs"),
            groups: list("apiGroups"),
            resources: list("resources"),
            names: list("resourceNames"),
            paths: list("nonResourceURLs"),
        }
    }

    /// Returns the rule as a `ResourceRule` or a `NonResourceRule`.
    pub(super) fn to_value(&self) -> Value {
        if self.is_non_resource() {
            return json!({ "verbs": self.verbs, "nonResourceURLs": self.paths });
        }
        let mut value =
            json!({ "verbs": self.verbs, "apiGroups": self.groups, "resources": self.resources });
        if !self.names.is_empty() {
            value["resourceNames"] = json!(self.names);
        }
        value
    }

    /// Returns about how much memory the result of [`Self::to_value`] takes.
    pub(super) fn value_bytes(&self) -> usize {
        let lists = [&self.verbs, &self.groups, &self.resources, &self.names, &self.paths];
        1024 + lists.into_iter().flatten().map(|entry| 48 + entry.len()).sum::<usize>()
    }

    pub(super) fn is_non_resource(&self) -> bool {
        !self.paths.is_empty()
    }

    fn list(&self, dimension: Dimension) -> &[Box<str>] {
        match dimension {
            Dimension::Verb => &self.verbs,
            Dimension::Group => &self.groups,
            Dimension::Resource => &self.resources,
            Dimension::Name => &self.names,
            Dimension::Path => &self.paths,
        }
    }

    fn matches(&self, dimension: Dimension, requested: &str) -> bool {
        let mut entries = self.list(dimension).iter().map(|entry| &**entry);
        match dimension {
            Dimension::Verb | Dimension::Group => {
                entries.any(|entry| entry == "*" || entry == requested)
            }
            Dimension::Resource => {
                let subresource = requested.split_once('/').map(|(_, subresource)| subresource);
                entries.any(|entry| {
                    entry == "*"
                        || entry == requested
                        || subresource.is_some() && entry.strip_prefix("*/") == subresource
                })
            }
            Dimension::Name => self.names.is_empty() || entries.any(|entry| entry == requested),
            Dimension::Path => entries.any(|entry| {
                entry == requested
                    || entry.strip_suffix('*').is_some_and(|prefix| requested.starts_with(prefix))
            }),
        }
    }

    /// Returns whether the rule allows `action`. `resource` includes the subresource, and `name` is
    /// the only object that the request can reach.
    pub(super) fn allows(&self, action: &Action<'_>, resource: &str, name: &str) -> bool {
        self.matches(Dimension::Verb, action.verb)
            && self.matches(Dimension::Group, action.group)
            && self.matches(Dimension::Resource, resource)
            && self.matches(Dimension::Name, name)
    }

    pub(super) fn allows_path(&self, verb: &str, path: &str) -> bool {
        self.matches(Dimension::Verb, verb) && self.matches(Dimension::Path, path)
    }
}

/// Decides whether held rules together grant all that other rules grant.
///
/// A rule stands for the product of its lists, which is never built. Entries that the same held
/// rules match are interchangeable, so only one of them is followed into the next list.
pub(super) struct Coverage<'a> {
    held: Vec<&'a Rule>,
    comparisons_left: usize,
}

impl<'a> Coverage<'a> {
    pub(super) fn new(held: Vec<&'a Rule>) -> Self {
        Self { held, comparisons_left: COMPARISONS_MAX }
    }

    pub(super) fn covers(&mut self, requested: &Rule) -> Result<bool, TooComplex> {
        use Dimension::{Group, Name, Path, Resource, Verb};
        self.spend(self.held.len())?;
        let all: Vec<usize> = (0..self.held.len()).collect();
        if !self.covers_product(&all, requested, &[Path, Verb])? {
            return Ok(false);
        }
        if !requested.names.is_empty() {
            return self.covers_product(&all, requested, &[Group, Resource, Verb, Name]);
        }
        let unnamed: Vec<usize> =
            all.into_iter().filter(|index| self.held[*index].names.is_empty()).collect();
        self.covers_product(&unnamed, requested, &[Group, Resource, Verb])
    }

    fn spend(&mut self, comparisons: usize) -> Result<(), TooComplex> {
        self.comparisons_left = self.comparisons_left.checked_sub(comparisons).ok_or(TooComplex)?;
        Ok(())
    }

    fn covers_product(
        &mut self,
        candidates: &[usize],
        requested: &Rule,
        dimensions: &[Dimension],
    ) -> Result<bool, TooComplex> {
        let Some((&dimension, rest)) = dimensions.split_first() else {
            return Ok(!candidates.is_empty());
        };
        let cost: usize =
            candidates.iter().map(|index| 1 + self.held[*index].list(dimension).len()).sum();
        let mut followed = HashSet::new();
        for entry in requested.list(dimension) {
            self.spend(1 + cost)?;
            let matches = |index: &usize| self.held[*index].matches(dimension, entry);
            let matching: Vec<usize> = candidates.iter().copied().filter(matches).collect();
            if !followed.contains(&matching) && !self.covers_product(&matching, requested, rest)? {
                return Ok(false);
            }
            if followed.len() * candidates.len() < REMEMBERED_MAX {
                followed.insert(matching);
            }
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn wide_rule(width: usize) -> Rule {
        let list: Vec<Box<str>> = (0..width).map(|number| number.to_string().into()).collect();
        Rule { verbs: list.clone(), groups: list.clone(), resources: list, ..Rule::default() }
    }

    #[test]
    fn work_is_linear_in_the_lists_of_a_wide_rule() {
        let all =
            Rule::from_value(&json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}));
        for (held, expected) in [(vec![&all], true), (vec![], false)] {
            let mut coverage = Coverage::new(held);
            assert_eq!(coverage.covers(&wide_rule(10_000)), Ok(expected));
            assert!(COMPARISONS_MAX - coverage.comparisons_left < 100_000);
        }
    }

    #[test]
    fn exhausted_budget_is_an_error() {
        let rule = wide_rule(100);
        let mut coverage = Coverage { held: vec![&rule], comparisons_left: 1000 };
        assert_eq!(coverage.covers(&rule), Err(TooComplex));
    }

    fn any_rule() -> impl Strategy<Value = Rule> {
        let list = |entries: &'static [&'static str], sizes: std::ops::Range<usize>| {
            prop::collection::vec(prop::sample::select(entries).prop_map(Box::<str>::from), sizes)
        };
        let plain = || list(&["a", "b", "*"], 1..3);
        (plain(), plain(), list(&["a", "a/s", "*/s", "*"], 1..3), list(&["x", "y"], 0..3)).prop_map(
            |(verbs, groups, resources, names)| Rule {
                verbs,
                groups,
                resources,
                names,
                paths: vec![],
            },
        )
    }

    proptest! {
        #[test]
        fn coverage_agrees_with_authorizing_each_request(
            held in prop::collection::vec(any_rule(), 0..6), requested in any_rule(),
        ) {
            let names = if requested.names.is_empty() { vec!["any".into()] } else { requested.names.clone() };
            let mut expected = true;
            for (verb, group) in requested.verbs.iter().flat_map(|verb| requested.groups.iter().map(move |group| (verb, group))) {
                let action = Action { verb, group, ..Action::default() };
                for resource in &requested.resources {
                    expected &= names.iter().all(|name| held.iter().any(|rule| rule.allows(&action, resource, name)));
                }
            }
            prop_assert_eq!(Coverage::new(held.iter().collect()).covers(&requested), Ok(expected));
        }
    }
}
