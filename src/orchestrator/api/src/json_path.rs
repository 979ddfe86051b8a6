//! The JSONPath dialect of printer columns.
//!
//! Supported steps: `.field` with `\.` escapes, `['field']`, `.*`, `..`, `[index]`, `[start:end]`,
//! `[*]`, and the filters `[?(@.path)]` and `[?(@.path OP literal)]`.
//! Source: <https://kubernetes.io/docs/reference/kubectl/jsonpath/>.

use std::cmp::Ordering;

use serde_json::Value;

/// Maximum number of steps in a path.
const STEPS_MAX: usize = 64;
/// Maximum number of values that one step passes to the next.
const MATCHES_MAX: usize = 10_000;

/// A parsed path.
#[derive(Debug)]
pub(crate) struct JsonPath(Vec<Step>);

#[derive(Debug)]
enum Step {
    Field(String),
    Children,
    Descendants,
    /// Negative bounds count from the end.
    Slice(Option<i64>, Option<i64>),
    Filter(JsonPath, Option<Comparison>),
}

#[derive(Debug)]
struct Comparison {
    accepts: fn(Ordering) -> bool,
    literal: Value,
}

impl JsonPath {
    /// Parses a path such as `.status.conditions[0].type`. Returns `None` if it is malformed.
    pub(crate) fn parse(mut text: &str) -> Option<Self> {
        let mut steps = Vec::new();
        while !text.is_empty() {
            let (step, rest) = if let Some(rest) = text.strip_prefix("[?(") {
                // Ending at the first `)]` also rules out nested filters.
                let (filter, rest) = rest.split_once(")]")?;
                (Some(parse_filter(filter)?), rest)
            } else if let Some(rest) = text.strip_prefix('[') {
                let (subscript, rest) = rest.split_once(']')?;
                (Some(parse_subscript(subscript.trim())?), rest)
            } else if text.starts_with("..") {
                (Some(Step::Descendants), text.get(1..)?)
            } else {
                parse_field(text.strip_prefix('.')?)
            };
            steps.extend(step);
            text = rest;
            if steps.len() > STEPS_MAX {
                return None;
            }
        }
        Some(Self(steps))
    }

    /// Returns the first value that the path selects.
    pub(crate) fn first<'a>(&self, root: &'a Value) -> Option<&'a Value> {
        let mut current = vec![root];
        for step in &self.0 {
            let next = current.into_iter().flat_map(|value| step.select(value));
            current = next.take(MATCHES_MAX).collect();
        }
        current.first().copied()
    }
}

fn parse_field(text: &str) -> (Option<Step>, &str) {
    let mut is_escaped = false;
    let end = text.find(|character: char| {
        let is_end = !is_escaped && matches!(character, '.' | '[');
        is_escaped = !is_escaped && character == '\\';
        is_end
    });
    let (name, rest) = text.split_at(end.unwrap_or(text.len()));
    let step = match name.trim() {
        "" => None,
        "*" => Some(Step::Children),
        name => Some(Step::Field(name.replace('\\', ""))),
    };
    (step, rest)
}

fn unquote(text: &str) -> Option<&str> {
    ['\'', '"'].into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote))
}

fn parse_subscript(text: &str) -> Option<Step> {
    if let Some(name) = unquote(text) {
        return Some(Step::Field(name.replace('\\', "")));
    }
    let bound = |text: &str| if text.is_empty() { Some(None) } else { text.parse().ok().map(Some) };
    Some(match text.split_once(':') {
        Some((start, end)) => Step::Slice(bound(start)?, bound(end)?),
        None if text == "*" => Step::Slice(None, None),
        None => {
            let index: i64 = text.parse().ok()?;
            Step::Slice(Some(index), index.checked_add(1).filter(|end| *end != 0))
        }
    })
}

fn parse_filter(text: &str) -> Option<Step> {
    let is_operator = |character: char| "!<>=".contains(character);
    let (path, rest) = text.split_at(text.find(is_operator).unwrap_or(text.len()));
    let path = JsonPath::parse(path.trim().strip_prefix('@')?)?;
    let (operator, literal) =
        rest.split_at(rest.len() - rest.trim_start_matches(is_operator).len());
    let accepts = match operator {
        "" => return Some(Step::Filter(path, None)),
        "==" => Ordering::is_eq,
        "!=" => Ordering::is_ne,
        "<" => Ordering::is_lt,
        "<=" => Ordering::is_le,
        ">" => Ordering::is_gt,
        ">=" => Ordering::is_ge,
        _ => return None,
    };
    let literal = match unquote(literal.trim()) {
        Some(string) => string.into(),
        None => serde_json::from_str(literal).ok()?,
    };
    Some(Step::Filter(path, Some(Comparison { accepts, literal })))
}

fn children(value: &Value) -> impl Iterator<Item = &Value> {
    let fields = value.as_object().into_iter().flat_map(|fields| fields.values());
    fields.chain(value.as_array().into_iter().flatten())
}

impl Step {
    fn select<'a>(&self, value: &'a Value) -> Vec<&'a Value> {
        let items = value.as_array().map(Vec::as_slice).unwrap_or_default();
        match self {
            Self::Field(name) => value.get(name).into_iter().collect(),
            Self::Children => children(value).collect(),
            Self::Descendants => {
                let (mut found, mut pending) = (Vec::new(), vec![value]);
                while let Some(next) = pending.pop().filter(|_| found.len() < MATCHES_MAX) {
                    found.push(next);
                    let start = pending.len();
                    pending.extend(children(next));
                    pending[start..].reverse();
                }
                found
            }
            Self::Slice(start, end) => {
                let offset = |bound: i64| {
                    let distance = usize::try_from(bound.unsigned_abs()).ok()?;
                    if bound < 0 { items.len().checked_sub(distance) } else { Some(distance) }
                };
                let range =
                    start.map_or(Some(0), offset).zip(end.map_or(Some(items.len()), offset));
                range.and_then(|(start, end)| items.get(start..end)).into_iter().flatten().collect()
            }
            Self::Filter(path, comparison) => {
                let is_match = |item: &&Value| {
                    path.first(item).is_some_and(|found| {
                        comparison.as_ref().is_none_or(|comparison| comparison.holds(found))
                    })
                };
                items.iter().filter(is_match).collect()
            }
        }
    }
}

impl Comparison {
    fn holds(&self, value: &Value) -> bool {
        let ordering = match (value, &self.literal) {
            (Value::String(left), Value::String(right)) => Some(left.cmp(right)),
            (Value::Bool(left), Value::Bool(right)) => Some(left.cmp(right)),
            (Value::Number(left), Value::Number(right)) => {
                left.as_f64().partial_cmp(&right.as_f64())
            }
            _ => None,
        };
        ordering.is_some_and(self.accepts)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn selects_the_first_match() {
        let object = json!({
            "labels": { "a.b/c": "x" },
            "list": [{ "type": "A", "n": 1 }, { "type": "B", "n": 2, "on": true }],
        });
        for (path, want) in [
            (r".labels.a\.b/c", json!("x")),
            (r".labels['a\.b/c']", json!("x")),
            (".labels.*", json!("x")),
            (".list[*].type", json!("A")),
            (".list[-1].type", json!("B")),
            (".list[1:].n", json!(2)),
            (".list[?(@.type==\"B\")].n", json!(2)),
            (".list[?(@.type != 'A')].n", json!(2)),
            (".list[?(@.n >= 2)].type", json!("B")),
            (".list[?(@.on)].type", json!("B")),
            ("..n", json!(1)),
            (".list[2]", Value::Null),
            (".list[-9223372036854775808]", Value::Null),
            (".missing.field", Value::Null),
        ] {
            let found = JsonPath::parse(path).unwrap().first(&object);
            assert_eq!(found.cloned().unwrap_or_default(), want, "{path}");
        }
    }

    #[test]
    fn rejects_malformed_paths() {
        for path in ["a", ".a[", ".a[x]", ".a[?(b)]", ".a[?(@.b=1)]", &".a".repeat(65)] {
            assert!(JsonPath::parse(path).is_none(), "{path}");
        }
    }
}
