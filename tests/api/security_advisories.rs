//! Checks `tests/api/security-lessons.md`: every advisory has a row, and every test that a row
//! references exists, always runs and mentions the advisory.

use std::{collections::BTreeMap, fs};

use anyhow::{Context as _, Result};
use tripod_test_support::binary::repository;

const DOCUMENT: &str = "tests/api/security-lessons.md";

/// Advisories that need a row, each with the text that its test's comments must contain.
const ADVISORIES: [(&str, &str); 37] = [
    ("GHSA-xg4h-6gfc-h4m8", "GHSA-xg4h-6gfc-h4m8"),
    ("CVE-2026-73499", "CVE-2026-73499"),
    ("CVE-2026-33343", "CVE-2026-33343"),
    ("CVE-2026-44283", "CVE-2026-44283"),
    ("CVE-2026-33413", "CVE-2026-33413"),
    ("GHSA-6vch-q96h-7gc3", "GHSA-6vch-q96h-7gc3"),
    ("GHSA-3wh4", "GHSA-3wh4"),
    ("etcd 3.6.14: peer reads", "etcd 3.6.14"),
    ("etcd 3.6.14: header time", "etcd 3.6.14"),
    ("etcd 3.6.14: nested cost", "etcd 3.6.14"),
    ("etcd 3.6.14: snapshot size", "etcd 3.6.14"),
    ("CVE-2018-16886", "CVE-2018-16886"),
    ("CVE-2021-28235", "CVE-2021-28235"),
    ("GHSA-528j", "GHSA-528j"),
    ("CVE-2020-15106", "CVE-2020-15106"),
    ("CVE-2020-15112", "CVE-2020-15112"),
    ("CVE-2020-15114", "CVE-2020-15114"),
    ("CVE-2020-15136", "CVE-2020-15136"),
    ("GHSA-j86v", "GHSA-j86v"),
    ("GHSA-h8g9", "GHSA-h8g9"),
    ("CVE-2018-1098", "CVE-2018-1098"),
    ("CVE-2018-1099", "CVE-2018-1099"),
    ("CVE-2020-15115", "CVE-2020-15115"),
    ("GHSA-5x4g", "GHSA-5x4g"),
    ("GHSA-pm3m", "GHSA-pm3m"),
    ("GHSA-9gp7", "GHSA-9gp7"),
    ("MemberUpdate (etcd 3.6.12)", "etcd 3.6.12"),
    ("CVE-2020-7219", "Consul CVE-2020-7219"),
    ("CVE-2021-37219", "Consul CVE-2021-37219"),
    ("CVE-2021-38698", "Consul CVE-2021-38698"),
    ("CVE-2020-25201", "Consul CVE-2020-25201"),
    ("CVE-2020-13250", "Consul CVE-2020-13250"),
    ("CVE-2021-28156", "Consul CVE-2021-28156"),
    ("CVE-2022-24687", "Consul CVE-2022-24687"),
    ("CVE-2022-29153", "Consul CVE-2022-29153"),
    ("CVE-2023-44487", "CVE-2023-44487"),
    ("CVE-2024-27316", "CVE-2024-27316"),
];

/// A table row: its advisories and the tests that cover them.
#[derive(Debug, PartialEq, Eq)]
struct Row {
    advisories: Vec<String>,
    tests: String,
}

/// Returns the rows of all tables in a document.
fn rows(document: &str) -> Vec<Row> {
    let cells = |line: &str| -> Vec<String> {
        let line = line.trim().trim_start_matches('|').trim_end_matches('|');
        line.split('|').map(|cell| cell.trim().to_owned()).collect()
    };
    let lines = document.lines().filter(|line| line.starts_with('|') && !line.starts_with("|---"));
    let rows = lines.map(cells).filter(|cells| cells[0] != "advisory");
    rows.map(|cells| Row {
        advisories: cells[0].split(", ").map(str::to_owned).collect(),
        tests: if cells.len() == 4 { cells[3].clone() } else { String::new() },
    })
    .collect()
}

/// Returns a test's comments together with the module docs, or the reason why `name` is not a
/// usable test.
fn test_comments(source: &str, name: &str) -> Result<String, String> {
    let lines: Vec<&str> = source.lines().collect();
    let is_definition = |line: &&str| {
        let line = line.trim_start().trim_start_matches("async ");
        line.strip_prefix("fn ").is_some_and(|rest| rest.starts_with(&format!("{name}(")))
    };
    let index = lines.iter().position(is_definition).ok_or("has no such function")?;
    let above = lines[..index].iter().rev().map(|line| line.trim_start());
    let above: Vec<_> =
        above.take_while(|line| line.starts_with("//") || line.starts_with("#[")).collect();
    let is_test = |line: &&&str| line.starts_with("#[test]") || line.starts_with("#[tokio::test");
    if above.iter().find(is_test).is_none() {
        return Err("is not a test".to_owned());
    }
    if above.iter().any(|line| line.starts_with("#[ignore") || line.starts_with("#[cfg")) {
        return Err("is not always run".to_owned());
    }
    let module_docs = lines.iter().take_while(|line| line.starts_with("//!"));
    let comments = above.iter().rev().filter(|line| line.starts_with("//"));
    let text = module_docs.chain(comments).map(|line| line.trim_start_matches(['/', '!']).trim());
    Ok(text.collect::<Vec<_>>().join(" "))
}

/// Returns the problems with one row, loading sources with `read`.
fn check_row(row: &Row, read: &dyn Fn(&str) -> Option<String>) -> Vec<String> {
    let mut problems = Vec::new();
    let mut texts = Vec::new();
    for test in row.tests.split(", ") {
        let reference = test.strip_prefix('`').and_then(|test| test.strip_suffix('`'));
        let Some((path, name)) = reference.and_then(|test| test.split_once("::")) else {
            problems.push(format!("{test:?} is not of the form `file.rs::test`"));
            continue;
        };
        match read(path)
            .ok_or("does not exist".to_owned())
            .and_then(|text| test_comments(&text, name))
        {
            Ok(text) => texts.push(text),
            Err(problem) => problems.push(format!("{path}::{name} {problem}")),
        }
    }
    for id in &row.advisories {
        match ADVISORIES.iter().find(|(known, _)| known == id) {
            None => problems.push(format!("{id} is not in the list of advisories")),
            Some((_, mention)) if !texts.iter().any(|text| text.contains(mention)) => {
                problems.push(format!("no test for {id} mentions {mention:?}"));
            }
            Some(_) => {}
        }
    }
    problems
}

#[test]
fn every_advisory_has_a_test() -> Result<()> {
    let document = fs::read_to_string(repository().join(DOCUMENT)).context(DOCUMENT)?;
    let rows = rows(&document);
    let read = |path: &str| fs::read_to_string(repository().join(path)).ok();
    let mut problems: Vec<_> = rows.iter().flat_map(|row| check_row(row, &read)).collect();
    let mut row_counts = BTreeMap::new();
    for id in rows.iter().flat_map(|row| &row.advisories) {
        *row_counts.entry(id.as_str()).or_insert(0) += 1;
    }
    for (id, _) in ADVISORIES {
        match row_counts.get(id) {
            Some(1) => {}
            None => problems.push(format!("{id} has no row")),
            Some(rows) => problems.push(format!("{id} has {rows} rows")),
        }
    }
    assert!(problems.is_empty(), "{DOCUMENT}:\n  {}", problems.join("\n  "));
    Ok(())
}

/// Tests the check itself.
#[test]
fn detects_rows_without_valid_test() {
    let source = "//! About GHSA-3wh4.\n\n/// CVE-2020-15106.\n#[test]\nfn real() {}\n\nfn helper() {}\n\n\
                  #[test]\n#[ignore]\nfn sleeping() {}\n\n    #[tokio::test]\n    async fn other() {}\n";
    let read = |path: &str| (path == "a.rs").then(|| source.to_owned());
    let cases: [(&[&str], &str, &str); 9] = [
        (&["CVE-2020-15106"], "`a.rs::real`", ""),
        (&["GHSA-3wh4"], "`a.rs::other`", ""),
        (&["CVE-2020-15106", "GHSA-3wh4"], "`a.rs::other`, `a.rs::real`", ""),
        (&["CVE-2022-29153"], "not applicable yet", "is not of the form `file.rs::test`"),
        (&["CVE-2020-15106"], "`a.rs::helper`", "is not a test"),
        (&["CVE-2020-15106"], "`a.rs::sleeping`", "is not always run"),
        (&["CVE-2020-15106"], "`a.rs::re`", "has no such function"),
        (&["CVE-2020-15106"], "`b.rs::real`", "does not exist"),
        (&["CVE-2020-15106"], "`a.rs::other`", "mentions \"CVE-2020-15106\""),
    ];
    for (ids, tests, want) in cases {
        let line = format!("| {} | there | here | {tests} |", ids.join(", "));
        let row = rows(&line).remove(0);
        let problems = check_row(&row, &read);
        let matches = if want.is_empty() {
            problems.is_empty()
        } else {
            problems.iter().any(|problem| problem.contains(want))
        };
        assert!(matches, "{line}: {problems:?} instead of {want:?}");
    }
    let unknown = rows("| CVE-1999-1 | there | here | `a.rs::real` |");
    assert!(check_row(&unknown[0], &read)[0].contains("not in the list"));
}
