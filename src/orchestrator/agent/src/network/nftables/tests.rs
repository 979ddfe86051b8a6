//! Also prints encoded commands in about the syntax of `nft`, for the tests of all rules.

use nftables::types::NfHook;
use serde_json::Value;

use super::{rule::DROP, *};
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

impl<C: ChainSpec> Ruleset<C> {
    /// Returns the commands that turn `old` into `self` in a table named `t`.
    fn script(&self, old: &Self, rewrites_base_chains: bool) -> String {
        let mut batch = Batch::new(NfFamily::IP, "t");
        self.update(old, rewrites_base_chains, &mut batch);
        let Some(json) = batch.finish() else { return String::new() };
        let document: Value = serde_json::from_slice(&json).unwrap();
        document["nftables"].as_array().unwrap().iter().map(print_command).collect()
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
