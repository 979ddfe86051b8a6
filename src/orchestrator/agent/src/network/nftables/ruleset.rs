//! The desired contents of a table, and the transactions that lead to them.
//!
//! A statement takes hundreds of bytes, so a ruleset keeps only a [`ChainSpec`] for each regular
//! chain. Its rules are built when it has changed, and are encoded at once.
//!
//! Pure.

use std::{borrow::Cow, collections::BTreeMap, iter, net::Ipv4Addr};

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
/// Size of a transaction that has several steps. `nft` takes 25 to 65 times that in memory.
pub(super) const TRANSACTION_BYTES_MAX: usize = 2 << 20;
/// Its mentions of sets. For each, the kernel searches all sets of the table, without yielding the CPU
/// until the transaction ends. A few thousand stall a member on the same machine for many seconds.
pub(super) const TRANSACTION_SETS_MAX: usize = 500;

/// Batches in the order in which they must run. Each is encoded when it is needed.
pub(super) type Batches<'a> = Box<dyn Iterator<Item = Batch> + Send + 'a>;

/// A compact description of a chain. Equal ones must have equal rules.
pub(in crate::network) trait ChainSpec: PartialEq + Sync {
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

    /// Returns the steps that turn `old` into `self`. Packets may pass between any two: each meets
    /// the old or the new version of a chain or map element, and nothing that is incomplete.
    ///
    /// `switch` names the table. Its commands take effect together with the base chains.
    pub(super) fn update<'a>(
        &'a self,
        old: &'a Self,
        rewrites_base_chains: bool,
        mut switch: Batch,
    ) -> Batches<'a> {
        let blank = switch.blank();
        self.update_base_chains(old, rewrites_base_chains, &mut switch);
        let (new, removed) = (added(&old.chains, &self.chains), added(&self.chains, &old.chains));
        let changed = self.chains.iter();
        let changed =
            changed.filter(|(name, spec)| old.chains.get(*name).is_some_and(|it| it != *spec));
        let fresh = self.elements_unless(old, |value, other| other == Some(value));
        let stale = old.elements_unless(self, |_, other| other.is_some());
        let steps = [
            blank.each(added(&old.sets, &self.sets), |batch, (name, set)| {
                batch.declare("add", name, set);
            }),
            blank.each(new.clone(), |batch, (name, _)| {
                batch.push(&NfCmd::Add(NfListObject::Chain(batch.chain(name))));
            }),
            // Nothing leads to a new chain yet, so it can be filled rule by rule.
            blank.each(new.flat_map(named_rules), |batch, (name, rule)| {
                batch.fill(name, false, vec![rule])
            }),
            blank.each(changed, |batch, (name, spec)| batch.fill(name, true, spec.rules())),
            blank.each(fresh, |batch, (name, chunk)| {
                let exists =
                    |key| old.sets.get(name).is_some_and(|set| set.elements.contains_key(key));
                let replaced = chunk.iter().filter(|(key, _)| exists(*key));
                batch.elements(NfCmd::Delete, name, replaced.map(|(key, _)| key.to_expr()));
                let chunk = chunk.iter().map(|(key, chain)| element(key, chain.as_deref()));
                batch.elements(NfCmd::Add, name, chunk);
            }),
            Box::new(iter::once(switch)),
            blank.each(stale, |batch, (name, chunk)| {
                batch.elements(NfCmd::Delete, name, chunk.iter().map(|(key, _)| key.to_expr()));
            }),
            // Removed chains may refer to each other.
            blank.each(removed.clone(), |batch, (name, _)| batch.fill(name, true, Vec::new())),
            blank.each(removed, |batch, (name, _)| batch.delete_chain(name)),
            blank.each(added(&self.sets, &old.sets), |batch, (name, set)| {
                batch.declare("delete", name, set);
            }),
        ];
        Box::new(steps.into_iter().flatten())
    }

    fn update_base_chains(&self, old: &Self, rewrites: bool, batch: &mut Batch) {
        for (name, chain) in &self.base_chains {
            let old = old.base_chains.get(name);
            if old.is_none() {
                let (kind, hook, priority) = chain.hook;
                let (_type, hook, prio) = (Some(kind), Some(hook), Some(priority));
                let chain = schema::Chain { _type, hook, prio, ..batch.chain(name) };
                batch.push(&NfCmd::Add(NfListObject::Chain(chain)));
            }
            if rewrites || old != Some(chain) {
                batch.fill(name, old.is_some(), chain.rules.clone());
            }
        }
        for (name, _) in added(&self.base_chains, &old.base_chains) {
            batch.fill(name, true, Vec::new());
            batch.delete_chain(name);
        }
    }

    /// Returns the elements of each set in chunks, except those whose value here and in `other`
    /// satisfy `is_kept`.
    fn elements_unless<'a>(
        &'a self,
        other: &'a Self,
        is_kept: fn(&Option<String>, Option<&Option<String>>) -> bool,
    ) -> impl Iterator<Item = (&'a String, Vec<(&'a Key, &'a Option<String>)>)> + Send {
        let changed = self.sets.iter().filter(|(name, set)| other.sets.get(*name) != Some(*set));
        changed.flat_map(move |(name, set)| {
            let other = other.sets.get(name).map(|set| &set.elements);
            let mut elements = set.elements.iter().filter(move |(key, value)| {
                !is_kept(value, other.and_then(|other| other.get(*key)))
            });
            iter::from_fn(move || {
                let chunk: Vec<_> = elements.by_ref().take(COMMAND_ELEMENTS_MAX).collect();
                (!chunk.is_empty()).then_some((name, chunk))
            })
        })
    }
}

/// Joins steps into as few transactions as their limits allow. No step is divided.
pub(super) fn transactions(steps: Batches<'_>) -> Batches<'_> {
    let mut steps = steps.filter(|step| !step.json.is_empty()).peekable();
    Box::new(iter::from_fn(move || {
        let mut batch = steps.next()?;
        while let Some(step) = steps.next_if(|step| {
            batch.json.len() + step.json.len() <= TRANSACTION_BYTES_MAX
                && batch.sets + step.sets <= TRANSACTION_SETS_MAX
        }) {
            batch.json.extend(step.json);
            batch.sets += step.sets;
        }
        Some(batch)
    }))
}

fn named_rules<'a>((name, spec): (&'a String, &impl ChainSpec)) -> Vec<(&'a String, Rule)> {
    spec.rules().into_iter().map(|rule| (name, rule)).collect()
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
) -> impl Iterator<Item = (&'a String, &'a T)> + Clone {
    new.iter().filter(|(name, _)| !old.contains_key(*name))
}

/// The declaration of a verdict map, for whose values [`SetType`] has no variant.
#[derive(Serialize)]
struct MapDeclaration {
    #[serde(flatten)]
    set: schema::Set<'static>,
    map: &'static str,
}

/// Encoded commands on a table, which take effect together.
#[derive(Debug)]
pub(super) struct Batch {
    family: NfFamily,
    table: Cow<'static, str>,
    /// Each command is preceded by a comma.
    json: Vec<u8>,
    /// How often the commands mention a set.
    sets: usize,
}

impl Batch {
    pub(super) fn new(family: NfFamily, table: impl Into<Cow<'static, str>>) -> Self {
        Self { family, table: table.into(), json: Vec::new(), sets: 0 }
    }

    fn blank(&self) -> Self {
        Self::new(self.family, self.table.clone())
    }

    /// Returns a batch on the same table for each item.
    fn each<'a, T>(
        &self,
        items: impl Iterator<Item = T> + Send + 'a,
        encode: impl Fn(&mut Self, T) + Send + 'a,
    ) -> Batches<'a> {
        let blank = self.blank();
        Box::new(items.map(move |item| {
            let mut batch = blank.blank();
            encode(&mut batch, item);
            batch
        }))
    }

    /// Returns the input for `nft --json`, or `None` if there is nothing to do.
    pub(super) fn finish(self) -> Option<Vec<u8>> {
        Some([br#"{"nftables":["#, self.json.strip_prefix(b",")?, b"]}"].concat())
    }

    pub(super) fn push(&mut self, command: &impl Serialize) {
        let start = self.json.len();
        self.json.push(b',');
        serde_json::to_writer(&mut self.json, command).expect("commands have only string keys");
        // This key introduces a declaration, an anonymous set, and a rule's update of a set.
        let text = str::from_utf8(&self.json[start..]).expect("JSON is text");
        self.sets += text.matches(r#""set":"#).count();
    }

    pub(super) fn table(&self) -> NfListObject<'static> {
        let (family, name) = (self.family, self.table.clone());
        NfListObject::Table(schema::Table { family, name, handle: None })
    }

    /// Deletes a table of the same family, if it exists.
    pub(super) fn delete_table(&mut self, name: &str) {
        let other = Self::new(self.family, name.to_owned());
        self.push(&NfCmd::Add(other.table()));
        self.push(&NfCmd::Delete(other.table()));
    }

    fn delete_chain(&mut self, name: &str) {
        self.push(&NfCmd::Delete(NfListObject::Chain(self.chain(name))));
    }

    pub(super) fn chain(&self, name: &str) -> schema::Chain<'static> {
        let (family, table, name) = (self.family, self.table.clone(), name.to_owned().into());
        schema::Chain { family, table, name, ..schema::Chain::default() }
    }

    pub(super) fn rule(&self, chain: &str, rule: Rule) -> schema::Rule<'static> {
        let (family, table, chain) = (self.family, self.table.clone(), chain.to_owned().into());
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
            table: self.table.clone(),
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
        elements: impl Iterator<Item = Expr>,
    ) {
        let elements: Vec<Expr> = elements.collect();
        if !elements.is_empty() {
            let (family, table, name) = (self.family, self.table.clone(), set.to_owned().into());
            let elements = schema::Element { family, table, name, elem: elements.into() };
            self.push(&command(NfListObject::Element(elements)));
        }
    }
}
