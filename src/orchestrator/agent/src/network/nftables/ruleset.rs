//! The desired contents of a table, and the transaction that leads to them.
//!
//! A statement takes hundreds of bytes, so a ruleset keeps only a [`ChainSpec`] for each regular
//! chain. Its rules are built when it has changed, and are encoded at once.
//!
//! Pure.

use std::{collections::BTreeMap, net::Ipv4Addr};

use nftables::{
    expr::Verdict,
    schema::{self, FlushObject, NfCmd, NfListObject, SetFlag, SetType, SetTypeValue},
    stmt::JumpTarget,
    types::{NfChainType, NfFamily, NfHook},
};
use serde::Serialize;
use serde_json::json;

use super::rule::{Expr, Operand as _, Rule, concat};
use crate::network::objects::Protocol;

/// Bounds the elements that are held as expressions at a time.
const COMMAND_ELEMENTS_MAX: usize = 1024;

/// A compact description of a chain. Equal ones must have equal rules.
pub(in crate::network) trait ChainSpec: PartialEq {
    fn rules(&self) -> Vec<Rule>;
}

impl ChainSpec for Vec<Rule> {
    fn rules(&self) -> Vec<Rule> {
        self.clone()
    }
}

/// The key of an element of a set or map.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::network) enum Key {
    Address(Ipv4Addr),
    Pair(Ipv4Addr, Ipv4Addr),
    Port(Protocol, u16),
    Destination(Ipv4Addr, Protocol, u16),
    Interface(String),
}

impl Key {
    pub(in crate::network) const ADDRESS: &[SetType] = &[SetType::Ipv4Addr];
    pub(in crate::network) const PAIR: &[SetType] = &[SetType::Ipv4Addr, SetType::Ipv4Addr];
    pub(in crate::network) const PORT: &[SetType] = &[SetType::InetProto, SetType::InetService];
    pub(in crate::network) const DESTINATION: &[SetType] =
        &[SetType::Ipv4Addr, SetType::InetProto, SetType::InetService];
    pub(in crate::network) const INTERFACE: &[SetType] = &[SetType::Ifname];

    pub(in crate::network) fn to_expr(&self) -> Expr {
        match *self {
            Self::Address(address) => address.into_expr(),
            Self::Pair(first, second) => concat([first.into_expr(), second.into_expr()]),
            Self::Port(protocol, port) => concat([protocol.into_expr(), port.into_expr()]),
            Self::Destination(address, protocol, port) => {
                concat([address.into_expr(), protocol.into_expr(), port.into_expr()])
            }
            Self::Interface(ref name) => name.clone().into_expr(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::network) enum SetKind {
    Plain,
    /// Rules add its elements, which expire. They survive updates.
    Expiring,
    /// A verdict map, each of whose elements goes to a chain.
    Map,
}

#[derive(Debug, PartialEq, Eq)]
struct Set {
    kind: SetKind,
    key_type: &'static [SetType],
    /// The values are the chains of a map.
    elements: BTreeMap<Key, Option<String>>,
}

/// A chain that the kernel calls.
#[derive(Debug, PartialEq, Eq)]
struct BaseChain {
    hook: (NfChainType, NfHook, i32),
    rules: Vec<Rule>,
}

/// The chains, sets and maps of a table. A name must always have the same hook or declaration.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::network) struct Ruleset<C = Vec<Rule>> {
    base_chains: BTreeMap<String, BaseChain>,
    chains: BTreeMap<String, C>,
    sets: BTreeMap<String, Set>,
}

impl<C> Default for Ruleset<C> {
    fn default() -> Self {
        Self { base_chains: BTreeMap::new(), chains: BTreeMap::new(), sets: BTreeMap::new() }
    }
}

impl<C: ChainSpec> Ruleset<C> {
    pub(in crate::network) fn is_empty(&self) -> bool {
        self.base_chains.is_empty()
    }

    /// Adds a base chain of type `filter`.
    pub(in crate::network) fn filter(
        &mut self,
        name: &str,
        hook: NfHook,
        priority: i32,
        rules: Vec<Rule>,
    ) {
        let hook = (NfChainType::Filter, hook, priority);
        self.base_chains.insert(name.to_owned(), BaseChain { hook, rules });
    }

    /// Adds a base chain of type `nat`.
    pub(in crate::network) fn nat(
        &mut self,
        name: &str,
        hook: NfHook,
        priority: i32,
        rules: Vec<Rule>,
    ) {
        let hook = (NfChainType::NAT, hook, priority);
        self.base_chains.insert(name.to_owned(), BaseChain { hook, rules });
    }

    pub(in crate::network) fn chain(&mut self, name: &str, spec: C) {
        self.chains.insert(name.to_owned(), spec);
    }

    /// Declares a set or map. `key_type` is one of the constants of [`Key`].
    pub(in crate::network) fn set(
        &mut self,
        name: &str,
        kind: SetKind,
        key_type: &'static [SetType],
    ) {
        let set = Set { kind, key_type, elements: BTreeMap::new() };
        self.sets.entry(name.to_owned()).or_insert(set);
    }

    /// Adds an element to a declared set, or with a `chain` to a map.
    pub(in crate::network) fn element(&mut self, name: &str, key: Key, chain: Option<&str>) {
        let set = self.sets.get_mut(name).expect("sets are declared before they are filled");
        set.elements.insert(key, chain.map(str::to_owned));
    }

    /// Returns the name of a base chain that has rules.
    pub(super) fn sample_chain(&self) -> Option<&str> {
        let sample = self.base_chains.iter().find(|(_, chain)| !chain.rules.is_empty());
        sample.map(|(name, _)| name.as_str())
    }

    /// Appends the commands that turn `old` into `self`. Additions precede the rules that refer to
    /// them, and deletions follow.
    pub(super) fn update(&self, old: &Self, rewrites_base_chains: bool, batch: &mut Batch) {
        for (name, set) in added(&old.sets, &self.sets) {
            batch.declare("add", name, set);
        }
        for (name, chain) in added(&old.base_chains, &self.base_chains) {
            let (kind, hook, priority) = chain.hook;
            let (_type, hook, prio) = (Some(kind), Some(hook), Some(priority));
            let chain = schema::Chain { _type, hook, prio, ..batch.chain(name) };
            batch.push(&NfCmd::Add(NfListObject::Chain(chain)));
        }
        for (name, _) in added(&old.chains, &self.chains) {
            batch.push(&NfCmd::Add(NfListObject::Chain(batch.chain(name))));
        }
        for (name, chain) in &self.base_chains {
            let old = old.base_chains.get(name);
            if rewrites_base_chains || old != Some(chain) {
                batch.fill(name, old.is_some(), chain.rules.clone());
            }
        }
        for (name, spec) in &self.chains {
            let old = old.chains.get(name);
            if old != Some(spec) {
                batch.fill(name, old.is_some(), spec.rules());
            }
        }
        let no_elements = BTreeMap::new();
        for (name, Set { elements, .. }) in &self.sets {
            let old = old.sets.get(name).map_or(&no_elements, |set| &set.elements);
            if old == elements {
                continue;
            }
            let stale = old.iter().filter(|(key, chain)| elements.get(*key) != Some(*chain));
            batch.elements(NfCmd::Delete, name, stale.map(|(key, _)| key.to_expr()));
            let fresh = elements.iter().filter(|(key, chain)| old.get(*key) != Some(*chain));
            batch.elements(
                NfCmd::Add,
                name,
                fresh.map(|(key, chain)| element(key, chain.as_deref())),
            );
        }
        let removed = added(&self.base_chains, &old.base_chains).map(|(name, _)| name);
        let removed: Vec<&String> =
            removed.chain(added(&self.chains, &old.chains).map(|(name, _)| name)).collect();
        // Removed chains may refer to each other.
        for name in &removed {
            batch.fill(name, true, Vec::new());
        }
        for name in &removed {
            batch.push(&NfCmd::Delete(NfListObject::Chain(batch.chain(name))));
        }
        for (name, set) in added(&self.sets, &old.sets) {
            batch.declare("delete", name, set);
        }
    }
}

fn element(key: &Key, chain: Option<&str>) -> Expr {
    let Some(chain) = chain else { return key.to_expr() };
    let verdict = Verdict::Goto(JumpTarget { target: chain.to_owned().into() });
    Expr::List(vec![key.to_expr(), Expr::Verdict(verdict)])
}

/// Returns the entries of `new` whose names are not in `old`.
fn added<'a, T>(
    old: &'a BTreeMap<String, T>,
    new: &'a BTreeMap<String, T>,
) -> impl Iterator<Item = (&'a String, &'a T)> {
    new.iter().filter(|(name, _)| !old.contains_key(*name))
}

/// The declaration of a verdict map, for whose values [`SetType`] has no variant.
#[derive(Serialize)]
struct MapDeclaration {
    #[serde(flatten)]
    set: schema::Set<'static>,
    map: &'static str,
}

/// The encoded commands of one transaction on a table.
#[derive(Debug)]
pub(super) struct Batch {
    family: NfFamily,
    table: &'static str,
    /// The start of the document, without its closing brackets. Empty if there is no command.
    json: Vec<u8>,
}

impl Batch {
    pub(super) fn new(family: NfFamily, table: &'static str) -> Self {
        Self { family, table, json: Vec::new() }
    }

    /// Returns the input for `nft --json`, or `None` if there is nothing to do.
    pub(super) fn finish(mut self) -> Option<Vec<u8>> {
        if self.json.is_empty() {
            return None;
        }
        self.json.extend_from_slice(b"]}");
        Some(self.json)
    }

    pub(super) fn push(&mut self, command: &impl Serialize) {
        let prefix = if self.json.is_empty() { r#"{"nftables":["# } else { "," };
        self.json.extend_from_slice(prefix.as_bytes());
        serde_json::to_writer(&mut self.json, command).expect("commands have only string keys");
    }

    pub(super) fn table(&self) -> NfListObject<'static> {
        let (family, name) = (self.family, self.table.into());
        NfListObject::Table(schema::Table { family, name, handle: None })
    }

    pub(super) fn chain(&self, name: &str) -> schema::Chain<'static> {
        let (family, table, name) = (self.family, self.table.into(), name.to_owned().into());
        schema::Chain { family, table, name, ..schema::Chain::default() }
    }

    pub(super) fn rule(&self, chain: &str, rule: Rule) -> schema::Rule<'static> {
        let (family, table, chain) = (self.family, self.table.into(), chain.to_owned().into());
        schema::Rule { family, table, chain, expr: rule.into(), ..schema::Rule::default() }
    }

    /// Gives a chain these rules.
    fn fill(&mut self, chain: &str, has_rules: bool, rules: Vec<Rule>) {
        if has_rules {
            self.push(&NfCmd::Flush(FlushObject::Chain(self.chain(chain))));
        }
        for rule in rules {
            self.push(&NfCmd::Add(NfListObject::Rule(self.rule(chain, rule))));
        }
    }

    /// Adds or deletes a set or map.
    fn declare(&mut self, verb: &str, name: &str, Set { kind, key_type, .. }: &Set) {
        let set = schema::Set {
            family: self.family,
            table: self.table.into(),
            name: name.to_owned().into(),
            set_type: match *key_type {
                [single] => SetTypeValue::Single(*single),
                parts => SetTypeValue::Concatenated(parts.into()),
            },
            // nft 1.0.6 rejects the flag `dynamic` in JSON. A set with timeouts does not need it.
            flags: (*kind == SetKind::Expiring).then(|| [SetFlag::Timeout].into()),
            ..schema::Set::default()
        };
        let object = match kind {
            SetKind::Map => json!({ "map": MapDeclaration { set, map: "verdict" } }),
            SetKind::Plain | SetKind::Expiring => json!(NfListObject::Set(Box::new(set))),
        };
        self.push(&json!({ verb: object }));
    }

    fn elements(
        &mut self,
        command: fn(NfListObject<'static>) -> NfCmd<'static>,
        set: &str,
        mut elements: impl Iterator<Item = Expr>,
    ) {
        loop {
            let chunk: Vec<Expr> = elements.by_ref().take(COMMAND_ELEMENTS_MAX).collect();
            if chunk.is_empty() {
                return;
            }
            let (family, table, name) = (self.family, self.table.into(), set.to_owned().into());
            let chunk = schema::Element { family, table, name, elem: chunk.into() };
            self.push(&command(NfListObject::Element(chunk)));
        }
    }
}
