//! Lints the sources for project conventions that the compiler does not check.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};

use crate::support::binary::repository;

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
        self.text.lines().take_while(|line| !line.starts_with("#[cfg(test)]")).count()
    }
}

/// Returns all Rust sources under `dirs`.
pub(super) fn sources(dirs: &[&str]) -> Result<Vec<Source>> {
    let mut sources = Vec::new();
    let mut stack: Vec<PathBuf> = dirs.iter().map(|name| repository().join(name)).collect();
    while let Some(path) = stack.pop() {
        if path.is_dir() {
            for entry in fs::read_dir(&path)? {
                stack.push(entry?.path());
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path)?;
            let path = path.strip_prefix(repository())?.to_string_lossy().into_owned();
            sources.push(Source { path, text });
        }
    }
    sources.sort_by(|a, b| a.path.cmp(&b.path));
    anyhow::ensure!(!sources.is_empty(), "no sources in {dirs:?}");
    Ok(sources)
}

/// Fails with all findings at once.
pub(super) fn expect_none(rule: &str, findings: &[String]) {
    assert!(findings.is_empty(), "{rule}:\n  {}", findings.join("\n  "));
}

/// Cargo prevents the reverse dependency, because the server depends on the CLI crate.
#[test]
fn only_entry_point_depends_on_cli() -> Result<()> {
    let mut sources = sources(&["src"])?;
    sources.retain(|source| source.code().any(|(_, line)| line.contains("tripod_cli::")));
    let dependents: Vec<_> = sources.iter().map(|source| &source.path).collect();
    assert_eq!(dependents, ["src/program.rs"]);
    Ok(())
}

/// Serving another API must not require the etcd API.
#[test]
fn transport_and_frontend_do_not_depend_on_api() -> Result<()> {
    let mut findings = Vec::new();
    for source in sources(&["src"])? {
        let part = source.path.trim_start_matches("src/");
        let is_lower_layer = part.starts_with("transport") || part.starts_with("frontend");
        if !is_lower_layer || source.is_tests() {
            continue;
        }
        let references = source
            .code()
            .filter(|(_, line)| line.contains("api::") || line.contains("tripod_proto"));
        findings.extend(
            references.map(|(number, _)| format!("{}:{number} references api", source.path)),
        );
    }
    expect_none("transport and frontend must not depend on api", &findings);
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
    let mut documents = vec![repository().join("README.md"), repository().join("CONTRIBUTING.md")];
    if let Ok(entries) = fs::read_dir(repository().join("docs")) {
        documents.extend(entries.filter_map(|entry| entry.ok().map(|entry| entry.path())));
    }
    documents.retain(|path| {
        path.extension().is_some_and(|extension| extension == "md") && path.is_file()
    });
    for path in documents {
        let text = fs::read_to_string(&path)?;
        for word in text.split(|c: char| c.is_whitespace() || "`()\"'|,;".contains(c)) {
            let word = word.trim_start_matches("./").trim_end_matches(['.', ':']);
            let is_script = ["scripts/", "tests/"].iter().any(|dir| word.starts_with(dir));
            if is_script && word.ends_with(".sh") && !repository().join(word).is_file() {
                findings.push(format!("{}: {word} does not exist", path.display()));
            }
        }
    }
    expect_none("scripts referenced in the docs", &findings);
    Ok(())
}

#[test]
fn scripts_are_executable_and_strict() -> Result<()> {
    let mut findings = Vec::new();
    for dir in ["scripts", "tests"] {
        for entry in fs::read_dir(repository().join(dir))? {
            let path = entry?.path();
            if path.extension().is_none_or(|extension| extension != "sh") {
                continue;
            }
            check_script(&path, &mut findings)?;
        }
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
