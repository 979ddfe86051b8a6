//! Lints the sources for project conventions that the compiler does not check.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use tripod_test_support::binary::repository;

/// Maximum lines per file, excluding tests.
const FILE_LINES_MAX: usize = 600;

/// Files exempt from the limit, each with a reason. Keep this list short.
const LONG_FILES: &[(&str, &str)] = &[];

/// A source file, with its path relative to the repository root.
pub(super) struct Source {
    pub(super) path: String,
    text: String,
}

impl Source {
    /// Returns the non-comment lines with their line numbers.
    fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        let lines = self.text.lines().enumerate().map(|(index, line)| (index + 1, line));
        lines.filter(|(_, line)| !line.trim_start().starts_with("//"))
    }

    /// Returns the code lines before the trailing test module. Empty for test files.
    pub(super) fn code_without_tests(&self) -> impl Iterator<Item = &str> {
        let lines = self.lines_of_code();
        self.code().take_while(move |(number, _)| *number <= lines).map(|(_, line)| line)
    }

    /// Returns whether the file contains only tests.
    fn is_tests(&self) -> bool {
        self.path.contains("/tests") || self.path.ends_with("_tests.rs")
    }

    /// Counts the lines before the trailing test module.
    fn lines_of_code(&self) -> usize {
        if self.is_tests() {
            return 0;
        }
        // Test-only declarations such as `mod tests;` may precede the code.
        let lines: Vec<&str> = self.text.lines().collect();
        let starts_tests = |pair: &[&str]| {
            (pair[0] == "#[cfg(test)]" || pair[0].starts_with("#[cfg(all(test"))
                && pair[1].contains("mod ")
                && pair[1].ends_with('{')
        };
        lines.windows(2).position(starts_tests).unwrap_or(lines.len())
    }
}

/// Returns the sorted paths of all files under `dirs`, relative to the repository root.
pub(super) fn files(dirs: &[&str]) -> Result<Vec<String>> {
    let mut files = Vec::new();
    let mut stack: Vec<PathBuf> = dirs.iter().map(|name| repository().join(name)).collect();
    while let Some(path) = stack.pop() {
        if !path.is_dir() {
            files.push(path.strip_prefix(repository())?.to_string_lossy().into_owned());
        } else if !path.ends_with("target") {
            for entry in fs::read_dir(&path)? {
                stack.push(entry?.path());
            }
        }
    }
    files.sort();
    Ok(files)
}

/// Returns all Rust sources under `dirs`.
pub(super) fn sources(dirs: &[&str]) -> Result<Vec<Source>> {
    let mut sources = Vec::new();
    for path in files(dirs)?.into_iter().filter(|path| path.ends_with(".rs")) {
        sources.push(Source { text: read(&path)?, path });
    }
    anyhow::ensure!(!sources.is_empty(), "no sources in {dirs:?}");
    Ok(sources)
}

/// Fails with all findings at once.
pub(super) fn expect_none(rule: &str, findings: &[String]) {
    assert!(findings.is_empty(), "{rule}:\n  {}", findings.join("\n  "));
}

/// Returns the lines of non-test code in `sources` that contain one of `names`.
fn references(sources: &[Source], names: &[&str]) -> Vec<String> {
    let mut findings = Vec::new();
    for source in sources {
        let lines =
            source.code_without_tests().filter(|line| names.iter().any(|name| line.contains(name)));
        findings.extend(lines.map(|line| format!("{}: {}", source.path, line.trim())));
    }
    findings
}

/// Returns the sources of the `tripod` library crate.
pub(super) fn library_sources() -> Result<Vec<Source>> {
    let mut sources = sources(&["src"])?;
    let others = ["src/bin/", "src/orchestrator/"];
    sources.retain(|source| !others.iter().any(|dir| source.path.starts_with(dir)));
    Ok(sources)
}

#[test]
fn library_does_not_depend_on_binary() -> Result<()> {
    let names = ["mod bin;", "::bin::", "#[path", "tripod_agent::", "global_allocator"];
    expect_none(
        "the library must not depend on the binary",
        &references(&library_sources()?, &names),
    );
    Ok(())
}

/// The store must build without the `kubernetes` feature.
#[test]
fn only_server_and_public_api_depend_on_control_plane() -> Result<()> {
    let allowed = ["src/server.rs", "src/server/", "src/embed.rs", "src/embed/", "src/lib.rs"];
    let mut sources = library_sources()?;
    sources.retain(|source| !allowed.iter().any(|path| source.path.starts_with(path)));
    let findings = references(&sources, &["tripod_control_plane", "crate::orchestrator"]);
    expect_none("unexpected dependencies on the control plane", &findings);
    Ok(())
}

#[test]
fn tokio_and_openraft_stay_in_their_layers() -> Result<()> {
    let mut findings = Vec::new();
    let cases: [(&str, &[&str]); 2] = [("storage", &["tokio", "openraft"]), ("src", &["openraft"])];
    for (dir, forbidden) in cases {
        for source in sources(&[dir])? {
            for (number, line) in source.code() {
                for name in forbidden.iter().filter(|name| line.contains(&format!("{name}::"))) {
                    findings.push(format!("{}:{number} references {name}", source.path));
                }
            }
        }
    }
    for (manifest, forbidden) in
        [("storage/Cargo.toml", "tokio"), ("storage/Cargo.toml", "openraft")]
    {
        let text = read(manifest)?;
        if text.lines().any(|line| line.starts_with(forbidden)) {
            findings.push(format!("{manifest} depends on {forbidden}"));
        }
    }
    expect_none("storage is pure; openraft stays in the raft crate", &findings);
    Ok(())
}

#[test]
fn workspace_dependencies_are_documented() -> Result<()> {
    let manifest = read("Cargo.toml")?;
    let section = manifest.split("[workspace.dependencies]").nth(1).context("no such section")?;
    let lines: Vec<&str> = section.lines().take_while(|line| !line.starts_with('[')).collect();
    let mut findings = Vec::new();
    for pair in lines.windows(2) {
        let [before, line] = pair else { continue };
        let is_local = line.contains("path = ");
        let is_dependency = line.contains(" = ") && !line.starts_with('#');
        if is_dependency && !is_local && !before.starts_with("# ") {
            findings.push((*line).to_owned());
        }
    }
    expect_none("each dependency needs a comment above it", &findings);
    Ok(())
}

#[test]
fn files_stay_within_line_limit() -> Result<()> {
    let mut findings = Vec::new();
    let sources = sources(&["src", "raft", "storage", "tests", "examples", "benches"])?;
    for source in &sources {
        let lines = source.lines_of_code();
        let allowed = LONG_FILES.iter().any(|(path, _)| *path == source.path);
        if lines > FILE_LINES_MAX && !allowed {
            findings.push(format!("{} has {lines} lines: split it", source.path));
        }
        if allowed && lines <= FILE_LINES_MAX {
            findings
                .push(format!("{} is within the limit: remove it from LONG_FILES", source.path));
        }
    }
    for (path, _) in LONG_FILES {
        if !sources.iter().any(|source| source.path == *path) {
            findings.push(format!("{path} does not exist: remove it from LONG_FILES"));
        }
    }
    expect_none("files may have at most 600 lines", &findings);
    Ok(())
}

#[test]
fn every_file_has_module_docs() -> Result<()> {
    let mut findings = Vec::new();
    for source in sources(&["src", "raft", "storage", "tests", "examples", "benches"])? {
        let first = source.text.lines().next().unwrap_or("");
        if !first.starts_with("//! ") && !source.is_tests() {
            findings.push(source.path);
        }
    }
    expect_none("files without a `//!` header", &findings);
    Ok(())
}

#[test]
fn scripts_referenced_in_docs_exist() -> Result<()> {
    let mut findings = Vec::new();
    for path in files(&["README.md", "docs"])?.into_iter().filter(|path| path.ends_with(".md")) {
        let text = read(&path)?;
        for word in text.split(|c: char| c.is_whitespace() || "`()\"'|,;".contains(c)) {
            let word = word.trim_start_matches("./").trim_end_matches(['.', ':']);
            let is_script = ["scripts/", "tests/"].iter().any(|dir| word.starts_with(dir));
            if is_script && word.ends_with(".sh") && !repository().join(word).is_file() {
                findings.push(format!("{path}: {word} does not exist"));
            }
        }
    }
    expect_none("scripts referenced in the docs", &findings);
    Ok(())
}

#[test]
fn scripts_are_executable_and_strict() -> Result<()> {
    let mut findings = Vec::new();
    for path in files(&["scripts", "tests", "benches"])?.iter().filter(|path| path.ends_with(".sh"))
    {
        check_script(&repository().join(path), &mut findings)?;
    }
    check_script(&repository().join(".ci/run"), &mut findings)?;
    expect_none("scripts", &findings);
    Ok(())
}

fn check_script(path: &Path, findings: &mut Vec<String>) -> Result<()> {
    use std::os::unix::fs::PermissionsExt as _;
    let text = fs::read_to_string(path).with_context(|| path.display().to_string())?;
    if fs::metadata(path)?.permissions().mode() & 0o111 == 0 {
        findings.push(format!("{} is not executable", path.display()));
    }
    // Scripts that expect commands to fail, such as comparisons, may omit -e.
    if !text.contains("\nset -euo pipefail") && !text.contains("\nset -u") {
        findings.push(format!("{} ignores unset variables", path.display()));
    }
    Ok(())
}

fn read(path: &str) -> Result<String> {
    fs::read_to_string(repository().join(path)).with_context(|| path.to_owned())
}
