//! The desired contents of an nftables table, and the transaction that leads to them.
//!
//! Only what has changed is sent to the kernel, so that an update costs little and keeps the
//! contents of dynamic sets. Callers must build all text from parsed values, never from user input.

use std::{collections::BTreeMap, fmt::Write as _, time::Duration};

use super::run_command;

/// Timeout for one run of `nft`.
const NFT_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Chain {
    /// Type, hook and priority of a base chain. Empty for other chains.
    hook: &'static str,
    rules: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Set {
    /// `set` or `map`.
    kind: &'static str,
    declaration: &'static str,
    /// The values by key. They are empty in a set.
    elements: BTreeMap<String, String>,
}

/// The chains, sets and maps of a table. A name must always have the same hook or declaration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Ruleset {
    chains: BTreeMap<String, Chain>,
    sets: BTreeMap<String, Set>,
}

impl Ruleset {
    pub(super) fn is_empty(&self) -> bool {
        self.chains.is_empty()
    }

    /// Adds a chain that the kernel calls. `hook` is like `type nat hook output priority -100`.
    pub(super) fn base_chain(&mut self, name: &str, hook: &'static str, rules: Vec<String>) {
        self.chains.insert(name.to_owned(), Chain { hook, rules });
    }

    pub(super) fn chain(&mut self, name: &str, rules: Vec<String>) {
        self.base_chain(name, "", rules);
    }

    /// Declares a set. Elements that the kernel adds to it survive updates.
    pub(super) fn set(&mut self, name: &str, declaration: &'static str) {
        let set = Set { kind: "set", declaration, elements: BTreeMap::new() };
        self.sets.entry(name.to_owned()).or_insert(set);
    }

    pub(super) fn map(&mut self, name: &str, declaration: &'static str) {
        let map = Set { kind: "map", declaration, elements: BTreeMap::new() };
        self.sets.entry(name.to_owned()).or_insert(map);
    }

    /// Adds an element to a declared map, or with an empty `value` to a set.
    pub(super) fn element(&mut self, name: &str, key: String, value: String) {
        let set = self.sets.get_mut(name).expect("sets are declared before they are filled");
        set.elements.insert(key, value);
    }

    /// Returns the commands that turn `old` into `self`. Additions precede the rules that refer to
    /// them, and deletions follow.
    fn script(&self, table: &str, old: &Self, rewrites_base_chains: bool) -> String {
        let mut script = String::new();
        for (name, Set { kind, declaration, .. }) in added(&old.sets, &self.sets) {
            let _ = writeln!(script, "add {kind} {table} {name} {{ {declaration}; }}");
        }
        for (name, Chain { hook, .. }) in added(&old.chains, &self.chains) {
            let hook = if hook.is_empty() { String::new() } else { format!(" {{ {hook}; }}") };
            let _ = writeln!(script, "add chain {table} {name}{hook}");
        }
        for (name, chain) in &self.chains {
            let is_forced = rewrites_base_chains && !chain.hook.is_empty();
            match old.chains.get(name) {
                Some(old) if old == chain && !is_forced => continue,
                Some(_) => _ = writeln!(script, "flush chain {table} {name}"),
                None => {}
            }
            for rule in &chain.rules {
                let _ = writeln!(script, "add rule {table} {name} {rule}");
            }
        }
        let no_elements = BTreeMap::new();
        for (name, Set { elements, .. }) in &self.sets {
            let old = old.sets.get(name).map_or(&no_elements, |set| &set.elements);
            let stale = old.iter().filter(|(key, value)| elements.get(*key) != Some(*value));
            let fresh = elements.iter().filter(|(key, value)| old.get(*key) != Some(*value));
            let entry = |(key, value): (&String, &String)| {
                if value.is_empty() { key.clone() } else { format!("{key} : {value}") }
            };
            let stale: Vec<String> = stale.map(|(key, _)| key.clone()).collect();
            for (verb, list) in [("delete", stale), ("add", fresh.map(entry).collect())] {
                if !list.is_empty() {
                    let list = list.join(", ");
                    let _ = writeln!(script, "{verb} element {table} {name} {{ {list} }}");
                }
            }
        }
        // Removed chains may refer to each other.
        for verb in ["flush", "delete"] {
            for (name, _) in added(&self.chains, &old.chains) {
                let _ = writeln!(script, "{verb} chain {table} {name}");
            }
        }
        for (name, Set { kind, .. }) in added(&self.sets, &old.sets) {
            let _ = writeln!(script, "delete {kind} {table} {name}");
        }
        script
    }

    /// Returns the commands that create everything in a table named `t`.
    #[cfg(test)]
    pub(super) fn text(&self) -> String {
        self.script("t", &Self::default(), false)
    }

    /// Returns the rules of a chain.
    #[cfg(test)]
    pub(super) fn rules(&self, chain: &str) -> &[String] {
        &self.chains[chain].rules
    }
}

/// Returns the entries of `new` whose names are not in `old`.
fn added<'a, T>(
    old: &'a BTreeMap<String, T>,
    new: &'a BTreeMap<String, T>,
) -> impl Iterator<Item = (&'a String, &'a T)> {
    new.iter().filter(|(name, _)| !old.contains_key(*name))
}

async fn nft(script: &str) -> Result<String, String> {
    let run = tokio::time::timeout(NFT_TIMEOUT, run_command("nft", &["-f", "-"], script));
    run.await.unwrap_or_else(|_| Err("nft timed out".to_owned()))
}

/// A table in the kernel that the agent owns.
#[derive(Debug)]
pub(super) struct Table {
    /// Family and name, such as `ip tripod`.
    name: &'static str,
    /// `None` if the contents are unknown.
    applied: Option<Ruleset>,
}

impl Table {
    pub(super) fn new(name: &'static str) -> Self {
        Self { name, applied: None }
    }

    /// Gives the table these contents atomically. An empty ruleset deletes it. `is_resync` also
    /// repairs a table that something else has deleted or flushed.
    ///
    /// # Errors
    /// Returns the message of `nft`. The table is then unchanged.
    pub(super) async fn apply(&mut self, ruleset: Ruleset, is_resync: bool) -> Result<(), String> {
        let name = self.name;
        let is_updated = match self.applied.take() {
            Some(old) if old.is_empty() || ruleset.is_empty() => old == ruleset,
            Some(old) if !is_resync || self.is_intact(&old).await => {
                let script = ruleset.script(name, &old, is_resync);
                let warn = |error: &String| {
                    tracing::warn!(error, table = name, "failed to update nftables; reloading");
                };
                script.is_empty() || nft(&script).await.inspect_err(warn).is_ok()
            }
            _ => false,
        };
        if !is_updated {
            // Adding it first makes the deletion succeed if there is no table.
            let mut script = format!("add table {name}\ndelete table {name}\n");
            if !ruleset.is_empty() {
                let _ = writeln!(script, "add table {name}");
                script += &ruleset.script(name, &Ruleset::default(), false);
            }
            nft(&script).await?;
        }
        self.applied = Some(ruleset);
        Ok(())
    }

    /// Returns whether a base chain that should have rules still has some.
    async fn is_intact(&self, applied: &Ruleset) -> bool {
        let mut chains = applied.chains.iter();
        let sample = chains.find(|(_, chain)| !chain.hook.is_empty() && !chain.rules.is_empty());
        let Some((chain, _)) = sample else { return true };
        // The table, the chain and its hook take five lines.
        let listed = nft(&format!("list chain {} {chain}\n", self.name)).await;
        listed.is_ok_and(|listed| listed.lines().count() > 5)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ruleset(services: &[(&str, &str)]) -> Ruleset {
        let mut ruleset = Ruleset::default();
        ruleset.map("m", "type inet_service : verdict");
        ruleset.base_chain("in", "type filter hook input priority 0", vec!["accept".into()]);
        for (port, chain) in services {
            ruleset.set(&format!("{chain}-clients"), "type ipv4_addr");
            ruleset.chain(chain, vec![format!("ip saddr @{chain}-clients drop")]);
            ruleset.element("m", (*port).to_owned(), format!("goto {chain}"));
        }
        ruleset
    }

    #[test]
    fn update_touches_only_what_changed() {
        let old = ruleset(&[("1", "a"), ("2", "b")]);
        assert_eq!(old.script("t", &old, false), "");
        assert_eq!(old.script("t", &old, true), "flush chain t in\nadd rule t in accept\n");
        assert_eq!(
            ruleset(&[("1", "a"), ("2", "c")]).script("t", &old, false),
            "add set t c-clients { type ipv4_addr; }\n\
             add chain t c\n\
             add rule t c ip saddr @c-clients drop\n\
             delete element t m { 2 }\n\
             add element t m { 2 : goto c }\n\
             flush chain t b\n\
             delete chain t b\n\
             delete set t b-clients\n"
        );
    }
}
