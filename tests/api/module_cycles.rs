//! Forbids dependency cycles between modules, which make them hard to read or change in isolation.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use super::tidy::{expect_none, sources};
use crate::support::binary::repository;

/// Crates whose modules must be acyclic.
const CRATES: [&str; 5] = [
    "raft/src/",
    "src/",
    "src/orchestrator/",
    "src/orchestrator/agent/",
    "src/orchestrator/objects/",
];

/// Returns the first path segment after each `crate::`, including those in brace groups.
fn referenced_modules(text: &str) -> BTreeSet<String> {
    let mut modules = BTreeSet::new();
    for rest in text.split("crate::").skip(1) {
        let Some(list) = rest.strip_prefix('{') else {
            modules.insert(first_segment(rest));
            continue;
        };
        let mut depth = 0_usize;
        for part in list.split_inclusive(['{', '}', ',']) {
            if depth == 0 {
                modules.insert(first_segment(part.trim_start()));
            }
            match part.chars().last() {
                Some('{') => depth += 1,
                Some('}') if depth == 0 => break,
                Some('}') => depth -= 1,
                _ => {}
            }
        }
    }
    modules
}

fn first_segment(text: &str) -> String {
    text.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()
}

/// Returns a path from `module` back to itself, if one exists.
fn find_cycle(module: &str, uses: &BTreeMap<String, BTreeSet<String>>) -> Option<Vec<String>> {
    let (mut seen, mut stack) = (BTreeSet::new(), vec![vec![module.to_owned()]]);
    while let Some(path) = stack.pop() {
        for next in path.last().and_then(|last| uses.get(last)).into_iter().flatten() {
            let longer = [path.clone(), vec![next.clone()]].concat();
            if next == module {
                return Some(longer);
            }
            if seen.insert(next.clone()) {
                stack.push(longer);
            }
        }
    }
    None
}

#[test]
fn modules_have_no_dependency_cycles() -> Result<()> {
    let mut findings = Vec::new();
    for krate in CRATES {
        let mut uses = BTreeMap::<String, BTreeSet<String>>::new();
        for source in sources(&[krate])? {
            let module = first_segment(&source.path[krate.len()..]);
            if repository().join(krate).join(&module).join("Cargo.toml").exists() {
                // Cargo already rejects cycles between crates.
                continue;
            }
            let code: String = source.code_without_tests().collect::<Vec<_>>().join("\n");
            if module != "lib" {
                uses.entry(module).or_default().extend(referenced_modules(&code));
            }
        }
        let modules: BTreeSet<String> = uses.keys().cloned().collect();
        for (module, used) in &mut uses {
            used.retain(|name| name != module && modules.contains(name));
        }
        assert!(uses.values().map(BTreeSet::len).sum::<usize>() > 15, "{krate}: {uses:?}");
        let cycles = modules.iter().filter_map(|module| find_cycle(module, &uses));
        findings.extend(cycles.map(|path| format!("{krate}: {}", path.join(" -> "))));
    }
    expect_none("module dependency cycles", &findings);
    Ok(())
}

/// Tests the check itself.
#[test]
fn detects_cycles_in_any_import_style() {
    let text = "use crate::{\n    a::{B, c::{D, E}},\n    f, Gone,\n};\nfn x() { crate::h::i() }";
    let all: Vec<_> =
        referenced_modules(text).into_iter().filter(|name| !name.is_empty()).collect();
    assert_eq!(all, ["Gone", "a", "f", "h"]);
    let uses = |pairs: &[(&str, &str)]| {
        let mut uses = BTreeMap::<String, BTreeSet<String>>::new();
        for (from, to) in pairs {
            uses.entry((*from).to_owned()).or_default().insert((*to).to_owned());
        }
        uses
    };
    let chain = uses(&[("a", "b"), ("b", "c"), ("a", "c")]);
    assert_eq!(find_cycle("a", &chain), None);
    let cyclic = uses(&[("a", "b"), ("b", "c"), ("c", "a"), ("d", "a")]);
    assert_eq!(find_cycle("a", &cyclic).unwrap().len(), 4);
    assert_eq!(find_cycle("d", &cyclic), None);
}
