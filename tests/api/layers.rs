//! Checks that folders, and the top-level modules of a crate, are layers: none imports, even indirectly,
//! one that imports it.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use crate::source_lints::{expect_none, sources};

/// The layers that each layer imports. Both sides of an import have the same parent.
type Imports = BTreeMap<String, BTreeSet<String>>;

/// Returns the paths in `code` that start with `crate` or `super`, with their braces expanded.
fn paths(code: &str) -> Vec<Vec<String>> {
    let code = code.replace("::", " : ").replace('{', " { ").replace('}', " } ");
    let code = code.replace(|c: char| !c.is_alphanumeric() && !"_:{} ".contains(c), " , ");
    let (mut found, mut path, mut groups) = (Vec::new(), Vec::new(), Vec::<Vec<String>>::new());
    let mut previous = "";
    for token in code.split_whitespace().chain([","]) {
        match token {
            ":" => {}
            "{" if previous == ":" => groups.push(path.clone()),
            "{" | "}" | "," => {
                found.push(path);
                if token == "}" {
                    groups.pop();
                }
                path = groups.last().cloned().unwrap_or_default();
            }
            name if previous == ":" || !groups.is_empty() => path.push(name.to_owned()),
            name => found.push(std::mem::replace(&mut path, vec![name.to_owned()])),
        }
        previous = token;
    }
    found.retain(|path| path.len() > 1 && ["crate", "super"].contains(&path[0].as_str()));
    found
}

/// Returns the imports between the layers of `files`, which are paths and their code.
fn imports(files: &[(&str, String)]) -> Imports {
    let folders: BTreeSet<&str> = files
        .iter()
        .flat_map(|(path, _)| path.match_indices('/').map(|(end, _)| &path[..end]))
        .collect();
    let modules: BTreeSet<&str> =
        files.iter().map(|(path, _)| path.trim_end_matches(".rs")).collect();
    let mut imports = Imports::new();
    for (file, code) in files {
        let mut module: Vec<&str> = file.trim_end_matches(".rs").split('/').collect();
        module.pop_if(|name| ["lib", "main"].contains(name));
        let root = match file.starts_with("src/bin/") {
            true => 3,
            false => module.iter().rposition(|name| *name == "src").map_or(0, |index| index + 1),
        };
        for path in paths(code) {
            let mut target = module.clone();
            for name in &path {
                match name.as_str() {
                    "crate" => target.truncate(root),
                    "super" => drop(target.pop()),
                    name => target.push(name),
                }
            }
            let Some(fork) = module.iter().zip(&target).position(|(a, b)| a != b) else { continue };
            let (from, to) = (module[..=fork].join("/"), target[..=fork].join("/"));
            // The loose files of these crates hold types that their folders share.
            let is_top = fork == root && !["raft", "storage"].contains(&module[0]);
            let layers = if is_top { &modules } else { &folders };
            if layers.contains(from.as_str()) && layers.contains(to.as_str()) {
                imports.entry(from).or_default().insert(to);
            }
        }
    }
    imports
}

/// Returns the imports that are part of a cycle.
fn cycles(imports: &Imports) -> Vec<String> {
    let reaches = |from: &String, to: &String| {
        let (mut seen, mut stack) = (BTreeSet::new(), vec![from]);
        while let Some(folder) = stack.pop() {
            stack.extend(imports.get(folder).into_iter().flatten().filter(|it| seen.insert(*it)));
        }
        seen.contains(to)
    };
    let all = imports.iter().flat_map(|(from, all)| all.iter().map(move |to| (from, to)));
    all.filter(|(from, to)| reaches(to, from)).map(|(from, to)| format!("{from} -> {to}")).collect()
}

#[test]
fn no_folder_imports_one_that_imports_it() -> Result<()> {
    let sources = sources(&["src", "raft/src", "storage/src", "benches/load"])?;
    let code = sources.iter().map(|source| {
        (source.path.as_str(), source.code_without_tests().collect::<Vec<_>>().join("\n"))
    });
    let files: Vec<_> = code.filter(|(_, code)| !code.is_empty()).collect();
    let imports = imports(&files);
    assert!(imports["src/server"].contains("src/service"), "the imports were not parsed");
    expect_none("layers import each other; move what they share below", &cycles(&imports));
    Ok(())
}

#[test]
fn finds_an_indirect_cycle() {
    let files = [
        ("src/a.rs", ""),
        ("src/a/x.rs", "use crate::{Error, b::{self, x::X}, d::x};"),
        ("src/b.rs", "fn f() { super::c::f() }"),
        ("src/c.rs", ""),
        ("src/c/x.rs", "use super::super::a as first;"),
        ("src/d.rs", "use std::a::X;"),
    ];
    let found = cycles(&imports(&files.map(|(path, code)| (path, code.to_owned()))));
    assert_eq!(found, ["src/a -> src/b", "src/b -> src/c", "src/c -> src/a"]);
}
