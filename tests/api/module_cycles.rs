//! Forbids dependency cycles between modules, which make them hard to read or change in isolation.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use super::source_lints::{expect_none, library_sources, sources};

/// Crates whose modules must be acyclic.
const CRATES: [&str; 6] = [
    "raft/src/",
    "src/",
    "src/bin/tripod/",
    "src/orchestrator/agent/src/",
    "src/orchestrator/api/src/",
    "src/orchestrator/control-plane/src/",
];

/// Returns the module of each `crate::` path, including those in brace groups.
fn referenced_modules(text: &str, groups: &[&str]) -> BTreeSet<String> {
    text.split("crate::").skip(1).flat_map(|path| modules_in(path, groups)).collect()
}

/// Returns the modules of the use tree at the start of `text`. Each child of a group is a module.
fn modules_in(text: &str, groups: &[&str]) -> Vec<String> {
    let text = text.trim_start();
    if let Some((group, rest)) = text.split_once("::").filter(|(group, _)| groups.contains(group)) {
        return modules_in(rest, &[]).iter().map(|child| format!("{group}::{child}")).collect();
    }
    if !text.starts_with('{') {
        return vec![first_segment(text)];
    }
    let (mut modules, mut depth) = (Vec::new(), 0_usize);
    for (index, delimiter) in text.match_indices(['{', '}', ',']) {
        match delimiter {
            "{" => depth += 1,
            "}" if depth == 1 => break,
            "}" => depth -= 1,
            _ => {}
        }
        if depth == 1 && delimiter != "}" {
            modules.extend(modules_in(&text[index + 1..], groups));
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
            let next_path = [path.clone(), vec![next.clone()]].concat();
            if next == module {
                return Some(next_path);
            }
            if seen.insert(next.clone()) {
                stack.push(next_path);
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
        let sources = if krate == "src/" { library_sources()? } else { sources(&[krate])? };
        // Directories that only group modules.
        let groups: &[&str] =
            if krate == "raft/src/" { &["apply", "log", "peer", "request"] } else { &["net"] };
        for source in sources {
            let module =
                modules_in(&source.path[krate.len()..].replace('/', "::"), groups).remove(0);
            let mut code = source.code_without_tests().collect::<Vec<_>>().join("\n");
            // In a module's root file, `super::` refers to sibling modules.
            if source.path == format!("{krate}{}.rs", module.replace("::", "/")) {
                let parent = module.rfind("::").map_or("", |end| &module[..end + 2]);
                code = code.replace("super::", &format!("crate::{parent}"));
            }
            if module != "lib" && module != "main" {
                uses.entry(module).or_default().extend(referenced_modules(&code, groups));
            }
        }
        let modules: BTreeSet<String> = uses.keys().cloned().collect();
        for (module, used) in &mut uses {
            used.retain(|name| name != module && modules.contains(name));
        }
        assert!(uses.values().map(BTreeSet::len).sum::<usize>() > 10, "{krate}: {uses:?}");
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
    let modules: Vec<_> =
        referenced_modules(text, &[]).into_iter().filter(|name| !name.is_empty()).collect();
    assert_eq!(modules, ["Gone", "a", "f", "h"]);
    let nested = referenced_modules("use crate::{a, net::{peer, tls::{B, C}}};", &["net"]);
    assert_eq!(Vec::from_iter(nested), ["a", "net::peer", "net::tls"]);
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
