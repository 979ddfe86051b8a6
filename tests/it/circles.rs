//! Modules that depend on themselves, over however many others, cannot be read or changed one by one.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use super::tidy::{expect_none, sources};
use crate::support::program::repository;

/// Crates whose modules form no circle.
const CRATES: [&str; 5] = [
    "raft/src/",
    "src/",
    "src/orchestrator/",
    "src/orchestrator/agent/",
    "src/orchestrator/objects/",
];

/// First names behind each `crate::`, also where several stand in braces.
fn named(text: &str) -> BTreeSet<String> {
    let mut named = BTreeSet::new();
    for rest in text.split("crate::").skip(1) {
        let Some(list) = rest.strip_prefix('{') else {
            named.insert(first_name(rest));
            continue;
        };
        let mut depth = 0_usize;
        for part in list.split_inclusive(['{', '}', ',']) {
            if depth == 0 {
                named.insert(first_name(part.trim_start()));
            }
            match part.chars().last() {
                Some('{') => depth += 1,
                Some('}') if depth == 0 => break,
                Some('}') => depth -= 1,
                _ => {}
            }
        }
    }
    named
}

fn first_name(text: &str) -> String {
    text.chars().take_while(|one| one.is_alphanumeric() || *one == '_').collect()
}

/// The way from `module` back to itself, if there is one.
fn circle(module: &str, uses: &BTreeMap<String, BTreeSet<String>>) -> Option<Vec<String>> {
    let (mut seen, mut open) = (BTreeSet::new(), vec![vec![module.to_owned()]]);
    while let Some(way) = open.pop() {
        for next in way.last().and_then(|last| uses.get(last)).into_iter().flatten() {
            let longer = [way.clone(), vec![next.clone()]].concat();
            if next == module {
                return Some(longer);
            }
            if seen.insert(next.clone()) {
                open.push(longer);
            }
        }
    }
    None
}

#[test]
fn no_module_depends_on_itself() -> Result<()> {
    let mut findings = Vec::new();
    for krate in CRATES {
        let mut uses = BTreeMap::<String, BTreeSet<String>>::new();
        for source in sources(&[krate])? {
            let module = first_name(&source.path[krate.len()..]);
            if repository().join(krate).join(&module).join("Cargo.toml").exists() {
                // Between crates Cargo refuses a circle.
                continue;
            }
            let code: String = source.code_without_tests().collect::<Vec<_>>().join("\n");
            if module != "lib" {
                uses.entry(module).or_default().extend(named(&code));
            }
        }
        let modules: BTreeSet<String> = uses.keys().cloned().collect();
        for (module, used) in &mut uses {
            used.retain(|one| one != module && modules.contains(one));
        }
        assert!(uses.values().map(BTreeSet::len).sum::<usize>() > 15, "{krate}: {uses:?}");
        let circles = modules.iter().filter_map(|module| circle(module, &uses));
        findings.extend(circles.map(|way| format!("{krate}: {}", way.join(" -> "))));
    }
    expect_none("modules in a circle", &findings);
    Ok(())
}

/// The check itself: it finds what it is for.
#[test]
fn a_circle_is_found_however_it_is_written() {
    let text = "use crate::{\n    a::{B, c::{D, E}},\n    f, Gone,\n};\nfn x() { crate::h::i() }";
    let all: Vec<_> = named(text).into_iter().filter(|name| !name.is_empty()).collect();
    assert_eq!(all, ["Gone", "a", "f", "h"]);
    let uses = |pairs: &[(&str, &str)]| {
        let mut uses = BTreeMap::<String, BTreeSet<String>>::new();
        for (from, to) in pairs {
            uses.entry((*from).to_owned()).or_default().insert((*to).to_owned());
        }
        uses
    };
    let chain = uses(&[("a", "b"), ("b", "c"), ("a", "c")]);
    assert_eq!(circle("a", &chain), None);
    let round = uses(&[("a", "b"), ("b", "c"), ("c", "a"), ("d", "a")]);
    assert_eq!(circle("a", &round).unwrap().len(), 4);
    assert_eq!(circle("d", &round), None);
}
