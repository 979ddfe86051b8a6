//! Also prints encoded commands in about the syntax of `nft`, for the tests of all rules.

use nftables::types::NfHook;
use serde_json::Value;

use super::{
    rule::DROP,
    ruleset::{TRANSACTION_BYTES_MAX, TRANSACTION_SETS_MAX},
    *,
};
use crate::network::objects::Protocol;

fn join(values: &Value, separator: &str) -> String {
    values.as_array().unwrap().iter().map(print).collect::<Vec<_>>().join(separator)
}

/// Prints an expression or a statement.
fn print(value: &Value) -> String {
    let (kind, body) = match value {
        Value::String(text) => return text.clone(),
        Value::Array(_) => return join(value, " : "),
        Value::Object(object) => object.iter().next().unwrap(),
        _ => return value.to_string(),
    };
    let fields = |names: &[&str], separator: &str| {
        let present = names.iter().filter_map(|name| body.get(*name));
        present.map(print).filter(|text| text != "==").collect::<Vec<_>>().join(separator)
    };
    match kind.as_str() {
        _ if body.is_null() => kind.clone(),
        "match" => fields(&["left", "op", "right"], " "),
        "payload" => fields(&["protocol", "field"], " "),
        "prefix" => fields(&["addr", "len"], "/"),
        "concat" => join(body, " . "),
        "range" => join(body, "-"),
        "set" if body.is_array() => format!("{{ {} }}", join(body, ", ")),
        "dnat" => format!("dnat to {}", fields(&["addr", "port"], ":")),
        "meta" | "ct" | "goto" | "jump" => {
            format!("{kind} {}", fields(&["dir", "key", "target"], " "))
        }
        _ => format!("{kind} {body}"),
    }
}

fn print_command(command: &Value) -> String {
    let (verb, object) = command.as_object().unwrap().iter().next().unwrap();
    let (kind, body) = object.as_object().unwrap().iter().next().unwrap();
    let rest = match kind.as_str() {
        "rule" => format!("{} {}", print(&body["chain"]), join(&body["expr"], " ")),
        "element" => format!("{} {{ {} }}", print(&body["name"]), join(&body["elem"], ", ")),
        _ => print(&body["name"]),
    };
    format!("{verb} {kind} {} {rest}\n", print(&body["table"]))
}

fn script(batch: Batch) -> String {
    let Some(json) = batch.finish() else { return String::new() };
    let document: Value = serde_json::from_slice(&json).unwrap();
    document["nftables"].as_array().unwrap().iter().map(print_command).collect()
}

impl<C: ChainSpec> Ruleset<C> {
    /// Returns the commands that turn `old` into `self` in a table named `t`.
    fn script(&self, old: &Self, rewrites_base_chains: bool) -> String {
        self.update(old, rewrites_base_chains, Batch::new(NfFamily::IP, "t")).map(script).collect()
    }

    /// Returns the commands that create everything in a table named `t`.
    pub(in crate::network) fn text(&self) -> String {
        self.script(&Self::default(), false)
    }

    /// Returns the rules of a chain.
    pub(in crate::network) fn rules(&self, chain: &str) -> Vec<String> {
        let (text, prefix) = (self.text(), format!("add rule t {chain} "));
        assert!(text.contains(&format!("add chain t {chain}\n")), "{chain} is not in {text}");
        text.lines().filter_map(|line| Some(line.strip_prefix(&prefix)?.to_owned())).collect()
    }
}

fn ruleset(services: &[(u16, &str)]) -> Ruleset {
    let mut ruleset = Ruleset::default();
    ruleset.set("m", SetKind::Map, Key::PORT);
    ruleset.filter("in", NfHook::Input, 0, vec![vec![ACCEPT]]);
    for &(port, chain) in services {
        ruleset.set(&format!("{chain}-clients"), SetKind::Expiring, Key::ADDRESS);
        ruleset.chain(chain, vec![vec![is(saddr(), format!("@{chain}-clients")), DROP]]);
        ruleset.element("m", Key::Port(Protocol::Tcp, port), Some(chain));
    }
    ruleset
}

#[test]
fn update_touches_only_what_changed() {
    let old = ruleset(&[(1, "a"), (2, "b")]);
    assert_eq!(old.script(&old, false), "");
    assert_eq!(old.script(&old, true), "flush chain t in\nadd rule t in accept\n");
    assert_eq!(
        ruleset(&[(1, "a"), (2, "c")]).script(&old, false),
        "add set t c-clients\n\
         add chain t c\n\
         add rule t c ip saddr @c-clients drop\n\
         delete element t m { tcp . 2 }\n\
         add element t m { tcp . 2 : goto c }\n\
         flush chain t b\n\
         delete chain t b\n\
         delete set t b-clients\n"
    );
}

#[test]
fn large_map_is_split_without_losing_elements() {
    let text = ruleset(&Vec::from_iter((0..2500).map(|port| (port, "a")))).text();
    assert_eq!((text.matches("add element").count(), text.matches(": goto a").count()), (3, 2500));
}

#[test]
fn no_step_exposes_an_incomplete_chain_or_a_missing_element() {
    let (old, mut new) = (ruleset(&[(1, "a"), (2, "a")]), ruleset(&[(2, "z"), (3, "a")]));
    new.chain("a", vec![vec![rule::goto("z")]]);
    let steps = new.update(&old, false, Batch::new(NfFamily::IP, "t")).map(script);
    let expected = [
        "add set t z-clients\n",
        "add chain t z\n",
        "add rule t z ip saddr @z-clients drop\n",
        "flush chain t a\nadd rule t a goto z\n",
        "delete element t m { tcp . 2 }\nadd element t m { tcp . 2 : goto z, tcp . 3 : goto a }\n",
        "delete element t m { tcp . 1 }\n",
    ];
    assert_eq!(Vec::from_iter(steps.filter(|step| !step.is_empty())), expected);
}

#[test]
fn large_table_takes_effect_in_its_last_transaction() {
    let (empty, mut large) = (Ruleset::default(), ruleset(&[(1, "a")]));
    for chain in 0..60 {
        large.chain(&chain.to_string(), vec![vec![DROP]; 1000]);
    }
    let load = || transactions(Table::new(NfFamily::IP, "t").reload(&empty, &large, true));
    assert!(load().all(|batch| batch.finish().unwrap().len() < TRANSACTION_BYTES_MAX + 20));
    let scripts: Vec<_> = load().map(script).collect();
    let [first, second, last] = &scripts[..] else { panic!("{} transactions", scripts.len()) };
    assert_eq!(scripts.concat().matches(" drop\n").count(), 60_001);
    assert!(first.starts_with("add table null t-alt\ndelete table null t-alt\n"));
    for command in ["delete table null t\n", "add chain t-alt in\n"] {
        assert_eq!([first, second, last].map(|it| it.contains(command)), [false, false, true]);
    }
}

#[test]
fn transaction_creates_few_sets() {
    let (old, mut new) = (ruleset(&[]), ruleset(&[]));
    for set in 0..TRANSACTION_SETS_MAX {
        new.set(&set.to_string(), SetKind::Expiring, Key::ADDRESS);
    }
    let rule = vec![is(saddr(), rule::any_of(["a", "b"])), is(daddr(), rule::any_of(["c", "d"]))];
    new.chain("a", vec![rule; TRANSACTION_SETS_MAX]);
    assert_eq!(transactions(new.update(&old, false, Batch::new(NfFamily::IP, "t"))).count(), 3);
}
