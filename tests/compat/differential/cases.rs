//! Parses the handwritten cases in `cases/`. `README.md` describes their format.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::json;

pub(super) const V3: &str = include_str!("cases/v3.txt");
pub(super) const V2: &str = include_str!("cases/v2.txt");

const OPTIONS: [&str; 9] = [
    "background",
    "content-type",
    "messages",
    "save",
    "shape",
    "timeout-ms",
    "token",
    "until-has",
    "until-lacks",
];

#[derive(Clone, Debug)]
pub(super) struct Case {
    pub(super) name: &'static str,
    pub(super) steps: Vec<CaseStep>,
}

/// One step, with its placeholders.
#[derive(Clone, Debug)]
pub(super) struct CaseStep {
    /// The step's first line, for messages.
    pub(super) line: &'static str,
    /// An HTTP method, `sleep`, `blocked` or `join`.
    pub(super) verb: &'static str,
    /// The path, or the duration of `sleep`.
    pub(super) argument: &'static str,
    pub(super) options: Vec<(&'static str, &'static str)>,
    pub(super) body: Option<String>,
    /// The steps to run while this step's stream is open.
    pub(super) during: Vec<CaseStep>,
}

impl CaseStep {
    fn parse(line: &'static str) -> Result<Self> {
        let (head, body) = match line.split_once(" <") {
            Some((head, body)) => (head, Some(body.trim_start().to_owned())),
            None => (line, None),
        };
        let mut words = head.split(' ');
        let verb = words.next().unwrap_or_default();
        let argument = words.next().unwrap_or_default();
        let options: Vec<_> =
            words.map(|word| word.split_once('=').unwrap_or((word, ""))).collect();
        ensure!(options.iter().all(|(name, _)| OPTIONS.contains(name)), "unknown option: {line}");
        Ok(Self { line, verb, argument, options, body, during: Vec::new() })
    }

    pub(super) fn option(&self, name: &str) -> Option<&'static str> {
        self.options.iter().find(|option| option.0 == name).map(|option| option.1)
    }
}

/// Returns the cases of a file, in its order.
pub(super) fn parse(text: &'static str) -> Result<Vec<Case>> {
    let (mut cases, mut definitions) = (Vec::new(), BTreeMap::<&str, Vec<CaseStep>>::new());
    for block in text.split("\n\n") {
        let is_content = |line: &&str| !line.is_empty() && !line.starts_with('#');
        let mut lines = block.lines().map(str::trim).filter(is_content);
        let Some(title) = lines.next() else { continue };
        let mut steps: Vec<CaseStep> = Vec::new();
        for line in lines {
            if let Some(name) = line.strip_prefix("include ") {
                let included = definitions.get(name).with_context(|| format!("no {name}"))?;
                steps.extend_from_slice(included);
            } else if let Some(line) = line.strip_prefix("during ") {
                let stream = steps.last_mut().with_context(|| format!("no stream in {title}"))?;
                stream.during.push(CaseStep::parse(line)?);
            } else if let Some(line) = line.strip_prefix("< ") {
                let body = steps.last_mut().and_then(|step| step.body.as_mut());
                let body = body.with_context(|| format!("no body to continue in {title}"))?;
                body.push('\n');
                body.push_str(line);
            } else {
                steps.push(CaseStep::parse(line)?);
            }
        }
        ensure!(!steps.is_empty(), "{title} has no steps");
        match title.split_once(' ') {
            Some(("case", name)) => cases.push(Case { name, steps }),
            Some(("define", name)) => {
                definitions.insert(name, steps);
            }
            _ => bail!("expected 'case NAME' or 'define NAME', found {title:?}"),
        }
    }
    Ok(cases)
}

/// Replaces the placeholders in `text`. `base` is the revision at the start of the case, and `saved`
/// has the values from the `save` options.
pub(super) fn expand(text: &str, base: i64, saved: &BTreeMap<&str, String>) -> Result<String> {
    let (mut expanded, mut rest) = (String::new(), text);
    while let Some(start) = rest.find(['`', '$']) {
        expanded.push_str(&rest[..start]);
        let (value, tail) = match rest[start..].strip_prefix("${") {
            Some(tail) => {
                let (name, tail) = tail.split_once('}').context("unterminated placeholder")?;
                (placeholder(name, base, saved)?, tail)
            }
            None => bytes_literal(&rest[start + 1..])?,
        };
        expanded.push_str(&value);
        rest = tail;
    }
    Ok(expanded + rest)
}

fn placeholder(name: &str, base: i64, saved: &BTreeMap<&str, String>) -> Result<String> {
    match name.split_once('+') {
        Some(("rev", offset)) => Ok((base + offset.parse::<i64>()?).to_string()),
        Some(("puts", count)) => {
            let put = |index: usize| {
                let key = STANDARD.encode(format!("k{index:03}"));
                json!({ "request_put": { "key": key, "value": "dg==" } }).to_string()
            };
            Ok((0..count.parse::<usize>()?).map(put).collect::<Vec<_>>().join(","))
        }
        _ => {
            saved.get(name).cloned().with_context(|| format!("no response had a value for {name}"))
        }
    }
}

/// Reads a literal that follows its opening backtick. Returns it as a JSON string in base64, and the
/// remaining text.
fn bytes_literal(text: &str) -> Result<(String, &str)> {
    let (literal, mut rest) = text.split_once('`').context("unterminated literal")?;
    let mut parts = literal.split("\\x");
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let (hex, plain) = part.split_at_checked(2).context("incomplete escape")?;
        bytes.push(u8::from_str_radix(hex, 16)?);
        bytes.extend_from_slice(plain.as_bytes());
    }
    if let Some(tail) = rest.strip_prefix('*') {
        let end = tail.find(|c: char| !c.is_ascii_digit()).unwrap_or(tail.len());
        bytes = bytes.repeat(tail[..end].parse::<usize>()?);
        rest = &tail[end..];
    }
    Ok((format!("\"{}\"", STANDARD.encode(bytes)), rest))
}

/// A wrong expansion would go unnoticed, because both servers would reject it alike.
#[test]
fn placeholders_expand_to_json() -> Result<()> {
    let saved = BTreeMap::from([("id", "7".to_owned())]);
    let text = r#"[`a`, `\x00b\xff`, `x`*3, ``, "${rev+2}", ${id}, ${puts+1}]"#;
    let put = json!({ "request_put": { "key": "azAwMA==", "value": "dg==" } });
    let expanded: serde_json::Value = serde_json::from_str(&expand(text, 10, &saved)?)?;
    assert_eq!(expanded, json!(["YQ==", "AGL/", "eHh4", "", "12", 7, put]));
    Ok(())
}
