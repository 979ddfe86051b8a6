//! Regular expressions in Go's RE2 syntax, with bounded memory.
//!
//! Source: <https://github.com/google/re2/wiki/Syntax>.

use std::{iter::Peekable, str::Chars, sync::OnceLock};

use regex::{Regex, RegexBuilder};

/// Limits on the compiled size in bytes. The first that suffices is the pattern's size class.
const SIZE_CLASSES: [usize; 5] = [4 << 10, 32 << 10, 256 << 10, 2 << 20, 8 << 20];
/// Maximum length of a pattern in bytes.
const SOURCE_BYTES_MAX: usize = 32 << 10;
/// Maximum size of a pattern's lazy DFA per thread, in bytes.
const DFA_BYTES_MAX: usize = 256 << 10;
/// Maximum nesting of groups and repetitions, which are compiled recursively.
const NESTING_MAX: u32 = 100;

/// A regular expression that is compiled on first use.
#[derive(Debug)]
pub(crate) struct Pattern {
    pub(crate) source: Box<str>,
    compiled: OnceLock<Result<Compiled, String>>,
}

/// A compiled regular expression.
#[derive(Debug)]
pub(crate) struct Compiled {
    pub(crate) regex: Regex,
    /// An upper bound on the size in bytes. In the worst case, matching takes time proportional to
    /// this for each byte of input.
    pub(crate) size: usize,
}

impl Pattern {
    pub(crate) fn new(source: &str) -> Self {
        Self { source: source.into(), compiled: OnceLock::new() }
    }

    pub(crate) fn compiled(&self) -> Result<&Compiled, &String> {
        self.compiled.get_or_init(|| compile(&self.source)).as_ref()
    }
}

/// Compiles a pattern. The error is one line.
pub(crate) fn compile(source: &str) -> Result<Compiled, String> {
    let too_large = || "error parsing regexp: expression too large".to_owned();
    if source.len() > SOURCE_BYTES_MAX {
        return Err(too_large());
    }
    let mut builder = RegexBuilder::new(&translate(source));
    builder.dfa_size_limit(DFA_BYTES_MAX).nest_limit(NESTING_MAX).octal(true);
    for size in SIZE_CLASSES {
        match builder.size_limit(size).build() {
            Ok(regex) => return Ok(Compiled { regex, size }),
            Err(regex::Error::CompiledTooBig(_)) => {}
            Err(error) => {
                let text = error.to_string();
                let cause = text.lines().last().unwrap_or_default().trim_start_matches("error: ");
                return Err(format!("error parsing regexp: {cause}"));
            }
        }
    }
    Err(too_large())
}

/// Rewrites RE2 syntax for the `regex` crate, whose Perl classes are Unicode, whose character
/// classes nest and have set operators, and which has no `\Q` and no literal `{`.
fn translate(source: &str) -> String {
    let mut out = String::with_capacity(source.len());
    let mut chars = source.chars().peekable();
    while let Some(ch) = chars.next() {
        match ch {
            '\\' => escape(&mut chars, &mut out),
            '[' => class(&mut chars, &mut out),
            '{' if !is_repetition(chars.clone()) => out.push_str("\\{"),
            _ => out.push(ch),
        }
    }
    out
}

/// Returns whether the text after a `{` is `N}`, `N,}` or `N,M}`.
fn is_repetition(chars: Peekable<Chars<'_>>) -> bool {
    let body: String = chars.take(12).collect();
    let Some((body, _)) = body.split_once('}') else { return false };
    let (min, max) = body.split_once(',').unwrap_or((body, ""));
    !min.is_empty() && min.chars().chain(max.chars()).all(|ch| ch.is_ascii_digit())
}

fn literal(ch: char, out: &mut String) {
    out.push_str(&regex::escape(ch.encode_utf8(&mut [0; 4])));
}

/// Translates the text after a backslash.
fn escape(chars: &mut Peekable<Chars<'_>>, out: &mut String) {
    let Some(ch) = chars.next() else { return out.push('\\') };
    match ch {
        'd' => out.push_str("[0-9]"),
        'D' => out.push_str("[^0-9]"),
        'w' => out.push_str("[0-9A-Za-z_]"),
        'W' => out.push_str("[^0-9A-Za-z_]"),
        's' => out.push_str("[\\t\\n\\f\\r ]"),
        'S' => out.push_str("[^\\t\\n\\f\\r ]"),
        'b' => out.push_str("(?-u:\\b)"),
        'B' => out.push_str("(?-u:\\B)"),
        'Q' => {
            while let Some(ch) = chars.next() {
                if ch == '\\' && chars.next_if_eq(&'E').is_some() {
                    break;
                }
                literal(ch, out);
            }
        }
        'p' | 'P' | 'x' if chars.next_if_eq(&'{').is_some() => {
            let is_negated = chars.next_if_eq(&'^').is_some();
            let flipped = if ch == 'p' { 'P' } else { 'p' };
            out.extend(['\\', if is_negated { flipped } else { ch }, '{']);
            out.extend(chars.take_while(|ch| *ch != '}').chain(['}']));
        }
        _ if ch.is_ascii_alphanumeric() => out.extend(['\\', ch]),
        _ => literal(ch, out),
    }
}

/// Translates the text after a `[`.
fn class(chars: &mut Peekable<Chars<'_>>, out: &mut String) {
    out.push('[');
    out.extend(chars.next_if_eq(&'^'));
    let (mut is_first, mut can_start_range, mut is_range_end) = (true, false, false);
    while let Some(ch) = chars.next() {
        let mut is_single = true;
        match ch {
            ']' if !is_first => return out.push(']'),
            '-' if can_start_range && chars.peek() != Some(&']') => {
                out.push('-');
                (can_start_range, is_range_end) = (false, true);
                continue;
            }
            '\\' => {
                is_single = !chars.peek().is_some_and(|ch| "dDwWsSpP".contains(*ch));
                escape(chars, out);
            }
            '[' if is_named_class(chars.clone()) => {
                is_single = false;
                out.push('[');
                out.extend(chars.take_while(|ch| *ch != ']').chain([']']));
            }
            _ => literal(ch, out),
        }
        (is_first, can_start_range, is_range_end) = (false, is_single && !is_range_end, false);
    }
}

/// Returns whether the text after a `[` is a class such as `:alpha:]`.
fn is_named_class(chars: Peekable<Chars<'_>>) -> bool {
    let text: String = chars.take(10).collect();
    text.strip_prefix(':').is_some_and(|rest| rest.contains(":]"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_re2_syntax() {
        for (pattern, matching, other) in [
            (r"^\d\w$", "1a", "1é"),
            (r"^[\w-.]+$", "a-b.c", "a/b"),
            (r"^[a-z0-9-_]+$", "a-_", "A"),
            (r"^[][&&~~]+$", "[]&~", "a"),
            (r"^[+--]$", ",", "."),
            (r"^\<{name}\/a{2}$", "<{name}/aa", "<name/aa"),
            (r"^\Q.*\E[[:digit:]]\p{Lu}\p{^Lu}$", ".*1Éa", "aa1Éa"),
            (r"^[^\s]+\b", "a", " a"),
        ] {
            let regex = compile(pattern).unwrap().regex;
            assert!(regex.is_match(matching) && !regex.is_match(other), "{pattern}");
        }
    }

    #[test]
    fn rejects_invalid_and_huge_patterns() {
        let nested = format!("{}a{}", "(".repeat(5000), ")".repeat(5000));
        for pattern in ["(", "[a", "(?=a)", "((a{1000}){1000}){1000}", &nested] {
            assert!(compile(pattern).is_err(), "{pattern:.20}");
        }
    }
}
