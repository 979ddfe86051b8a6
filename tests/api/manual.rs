//! Checks the manual's links and size, and that no message cites it.

use std::fs;

use anyhow::Result;
use tripod_test_support::binary::repository;

use crate::source_lints::{expect_none, files, sources};

const WORDS_MAX: usize = 45_000;
/// Pages that tests write from the code.
const GENERATED: [&str; 2] = ["docs/kubernetes/support.md", "docs/reference.md"];

fn pages(roots: &[&str]) -> Result<Vec<(String, String)>> {
    let paths = files(roots)?.into_iter().filter(|path| path.ends_with(".md"));
    paths.map(|path| Ok((path.clone(), fs::read_to_string(repository().join(path))?))).collect()
}

fn has_heading(page: &str, anchor: &str) -> bool {
    page.lines().filter(|line| line.starts_with('#')).any(|line| {
        let title = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        title.replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "") == anchor
    })
}

#[test]
fn links_resolve() -> Result<()> {
    let mut findings = Vec::new();
    let roots = ["README.md", "CHANGELOG.md", "docs", "examples", "src/orchestrator/README.md"];
    for (path, text) in pages(&roots)? {
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains(':')) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let page = repository().join(&path);
            let target = if file.is_empty() { page } else { page.with_file_name(file) };
            let has_anchor =
                || fs::read_to_string(&target).is_ok_and(|it| has_heading(&it, anchor));
            if !target.exists() || !(anchor.is_empty() || has_anchor()) {
                findings.push(format!("{path}: {link}"));
            }
        }
    }
    expect_none("broken links", &findings);
    Ok(())
}

#[test]
fn manual_stays_short() -> Result<()> {
    let mut pages = pages(&["README.md", "docs"])?;
    pages.retain(|(path, _)| !GENERATED.contains(&path.as_str()));
    let words: usize = pages.iter().map(|(_, text)| text.split_whitespace().count()).sum();
    assert!(words <= WORDS_MAX, "the manual has {words} words; cut it to {WORDS_MAX}");
    Ok(())
}

#[test]
fn messages_do_not_cite_pages() -> Result<()> {
    let mut findings = Vec::new();
    for source in sources(&["src", "raft/src", "storage/src", "benches/load"])? {
        let lines = source
            .code_without_tests()
            .filter(|it| it.contains("docs/") && it.contains(".md") && !it.contains("env!"));
        findings.extend(lines.map(|line| format!("{}: {}", source.path, line.trim())));
    }
    expect_none("the packages lack the pages; say what to do instead", &findings);
    Ok(())
}
