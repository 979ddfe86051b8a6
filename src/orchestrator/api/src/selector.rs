//! Label and field selectors.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::meta::{items, text};

/// The operator of a label requirement.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operator {
    /// The label has one of the values.
    In,
    /// The label has none of the values, or is absent.
    NotIn,
    /// The label is present.
    Exists,
    /// The label is absent.
    DoesNotExist,
    /// The label is an integer greater than the value.
    GreaterThan,
    /// The label is an integer less than the value.
    LessThan,
}

/// A requirement on one label.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Requirement {
    /// The label key.
    pub key: String,
    /// How the label is compared.
    pub operator: Operator,
    /// The values to compare with.
    pub values: BTreeSet<String>,
}

impl Requirement {
    /// Returns whether a label value (`None` if absent) satisfies the requirement.
    #[must_use]
    pub fn allows(&self, value: Option<&str>) -> bool {
        let number = |text: Option<&str>| text.and_then(|text| text.parse::<i64>().ok());
        let bound = || number(self.values.first().map(String::as_str));
        match self.operator {
            Operator::In => value.is_some_and(|value| self.values.contains(value)),
            Operator::NotIn => !value.is_some_and(|value| self.values.contains(value)),
            Operator::Exists => value.is_some(),
            Operator::DoesNotExist => value.is_none(),
            Operator::GreaterThan => {
                matches!((number(value), bound()), (Some(value), Some(bound)) if value > bound)
            }
            Operator::LessThan => {
                matches!((number(value), bound()), (Some(value), Some(bound)) if value < bound)
            }
        }
    }
}

/// A label selector. All requirements must hold, so an empty selector matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Selector(pub Vec<Requirement>);

/// An error parsing a selector.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unable to parse requirement: {0}")]
pub struct ParseError(String);

impl Selector {
    /// Returns whether the selector has no requirements.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the labels provided by `label` match.
    pub fn matches<'a>(&self, label: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.0.iter().all(|requirement| requirement.allows(label(&requirement.key)))
    }

    /// Returns whether a JSON label map matches.
    #[must_use]
    pub fn matches_labels(&self, labels: &Value) -> bool {
        self.matches(|key| labels[key].as_str())
    }

    /// Parses `a=b,c!=d,e in (f,g),h notin (i),j,!k`.
    ///
    /// # Errors
    /// [`ParseError`].
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        if text.trim().is_empty() {
            return Ok(Self::default());
        }
        let requirement = |part: &str| match part.trim() {
            "" => Err(ParseError(format!("found ',', expected: identifier in {text:?}"))),
            part => parse_requirement(part),
        };
        Ok(Self(split_terms(text).into_iter().map(requirement).collect::<Result<_, _>>()?))
    }

    /// Converts a `LabelSelector`. Returns `None`, which selects nothing, if it is null or invalid.
    #[must_use]
    pub fn from_label_selector(selector: &Value) -> Option<Self> {
        if selector.is_null() {
            return None;
        }
        let mut requirements = label_requirements(&selector["matchLabels"]);
        for expression in selector["matchExpressions"].as_array().into_iter().flatten() {
            requirements.push(parse_expression(expression)?);
        }
        Some(Self(requirements))
    }

    /// Converts a plain label map, as used by Services and ReplicationControllers.
    #[must_use]
    pub fn from_labels(labels: &Value) -> Self {
        Self(label_requirements(labels))
    }
}

/// Formats a `LabelSelector` in the syntax of [`Selector::parse`].
#[must_use]
pub fn format_selector(selector: &Value) -> String {
    let labels = selector["matchLabels"].as_object().into_iter().flatten();
    let mut terms: Vec<String> = labels
        .map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default()))
        .collect();
    for expression in items(selector, "matchExpressions") {
        let values: Vec<&str> = items(expression, "values").filter_map(Value::as_str).collect();
        let key = text(expression, "key");
        terms.push(match text(expression, "operator") {
            "In" => format!("{key} in ({})", values.join(",")),
            "NotIn" => format!("{key} notin ({})", values.join(",")),
            "DoesNotExist" => format!("!{key}"),
            _ => key.to_owned(),
        });
    }
    terms.join(",")
}

/// Parses a match expression of a label selector or node affinity term.
#[must_use]
pub fn parse_expression(expression: &Value) -> Option<Requirement> {
    let operator = match expression["operator"].as_str()? {
        "In" => Operator::In,
        "NotIn" => Operator::NotIn,
        "Exists" => Operator::Exists,
        "DoesNotExist" => Operator::DoesNotExist,
        "Gt" => Operator::GreaterThan,
        "Lt" => Operator::LessThan,
        _ => return None,
    };
    let values = expression["values"].as_array().into_iter().flatten();
    let values = values.filter_map(|value| value.as_str().map(str::to_owned)).collect();
    Some(Requirement { key: expression["key"].as_str()?.to_owned(), operator, values })
}

fn label_requirements(labels: &Value) -> Vec<Requirement> {
    let equal = |(key, value): (&String, &Value)| Requirement {
        key: key.clone(),
        operator: Operator::In,
        values: BTreeSet::from([value.as_str().unwrap_or_default().to_owned()]),
    };
    labels.as_object().into_iter().flatten().map(equal).collect()
}

/// Splits at commas outside parentheses.
fn split_terms(text: &str) -> Vec<&str> {
    let (mut depth, mut start, mut parts) = (0_i32, 0, Vec::new());
    for (index, ch) in text.char_indices() {
        match ch {
            '(' => depth += 1,
            ')' => depth -= 1,
            ',' if depth == 0 => {
                parts.push(&text[start..index]);
                start = index + 1;
            }
            _ => {}
        }
    }
    parts.push(&text[start..]);
    parts
}

fn parse_requirement(part: &str) -> Result<Requirement, ParseError> {
    let invalid = |reason: &str| ParseError(format!("{reason} in {part:?}"));
    let build = |key: &str, operator, values: BTreeSet<String>| {
        let key = key.trim();
        if !crate::names::is_qualified(key) {
            return Err(ParseError(format!(
                "<nil>: Invalid value: {key:?}: name part must consist of alphanumeric characters, '-', '_' or '.'"
            )));
        }
        if let Some(value) = values.iter().find(|value| !crate::names::is_label_value(value)) {
            return Err(ParseError(format!(
                "values[0][{key}]: Invalid value: {value:?}: a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or '.'"
            )));
        }
        Ok(Requirement { key: key.to_owned(), operator, values })
    };
    if let Some(key) = part.strip_prefix('!') {
        return build(key, Operator::DoesNotExist, BTreeSet::new());
    }
    if let Some((left, list)) = part.split_once('(') {
        let list = list.trim_end().strip_suffix(')').ok_or_else(|| invalid("found no ')'"))?;
        let values = list.split(',').map(|value| value.trim().to_owned()).collect();
        let (key, word) = left
            .trim()
            .rsplit_once(char::is_whitespace)
            .ok_or_else(|| invalid("found no operator"))?;
        let operator = match word {
            "in" => Operator::In,
            "notin" => Operator::NotIn,
            _ => return Err(invalid("expected in or notin")),
        };
        return build(key, operator, values);
    }
    let singleton = |value: &str| BTreeSet::from([value.trim().to_owned()]);
    for (token, operator) in [("!=", Operator::NotIn), ("==", Operator::In), ("=", Operator::In)] {
        if let Some((key, value)) = part.split_once(token) {
            return build(key, operator, singleton(value));
        }
    }
    for (token, operator) in [(">", Operator::GreaterThan), ("<", Operator::LessThan)] {
        if let Some((key, value)) = part.split_once(token) {
            if value.trim().parse::<i64>().is_err() {
                return Err(invalid("expected a number"));
            }
            return build(key, operator, singleton(value));
        }
    }
    build(part, Operator::Exists, BTreeSet::new())
}

/// A field selector, as `(field, is_equality, value)` terms.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSelector(pub Vec<(String, bool, String)>);

impl FieldSelector {
    /// Parses `metadata.name=a,status.phase!=Running`.
    ///
    /// # Errors
    /// [`ParseError`].
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        let mut conditions = Vec::new();
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let found = [("!=", false), ("==", true), ("=", true)]
                .into_iter()
                .find_map(|(token, equal)| Some((part.split_once(token)?, equal)));
            let Some(((field, value), equal)) = found else {
                return Err(ParseError(format!("invalid field selector {part:?}")));
            };
            conditions.push((field.to_owned(), equal, value.to_owned()));
        }
        Ok(Self(conditions))
    }

    /// Returns the value that `field` is required to equal, if any.
    #[must_use]
    pub fn exact(&self, field: &str) -> Option<&str> {
        let is_match = |term: &&(String, bool, String)| term.0 == field && term.1;
        self.0.iter().find(is_match).map(|(_, _, value)| value.as_str())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn parses_and_matches_label_selectors() {
        let labels = json!({"app": "web", "tier": "front", "n": "5"});
        for (text, want) in [
            ("", true),
            ("app=web", true),
            ("app==web,tier!=back", true),
            ("app=db", false),
            ("app in (web, db)", true),
            ("app notin (web)", false),
            ("gone notin (x)", true),
            ("app", true),
            ("!app", false),
            ("!gone", true),
            ("n>4,n<6", true),
            ("app in (a),tier", false),
        ] {
            assert_eq!(Selector::parse(text).unwrap().matches_labels(&labels), want, "{text}");
        }
        for invalid in [
            "app!=a env=prod",
            "a=b=c",
            "app=-x",
            "a,,b",
            ",a",
            "a,",
            "app in web",
            "app in (web",
            "a b",
            "n>x",
            "=x",
            "app=web=x y(",
        ] {
            assert!(Selector::parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn converts_label_selector_objects() {
        assert_eq!(Selector::from_label_selector(&Value::Null), None);
        assert_eq!(Selector::from_label_selector(&json!({})), Some(Selector::default()));
        let selector = Selector::from_label_selector(&json!({
            "matchLabels": {"app": "web"},
            "matchExpressions": [{"key": "tier", "operator": "NotIn", "values": ["back"]}],
        }));
        assert!(selector.unwrap().matches_labels(&json!({"app": "web"})));
        assert_eq!(
            Selector::from_label_selector(
                &json!({"matchExpressions": [{"key": "a", "operator": "?"}]})
            ),
            None
        );
    }

    #[test]
    fn parses_field_selectors() {
        let fields = FieldSelector::parse("spec.nodeName=a,status.phase!=Failed").unwrap();
        assert_eq!(fields.exact("spec.nodeName"), Some("a"));
        assert_eq!(fields.exact("status.phase"), None);
        assert!(FieldSelector::parse("x").is_err());
    }
}
