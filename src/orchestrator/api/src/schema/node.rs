//! The compiled form of a custom resource's OpenAPI v3 schema, and defaulting.
//!
//! Source: <https://kubernetes.io/docs/tasks/extend-kubernetes/custom-resources/custom-resource-definitions/>.

use std::{
    collections::HashMap,
    sync::{Arc, OnceLock},
};

use serde_json::{Number, Value, json};

use crate::{
    cel::{self, Declaration, Program, Type},
    pattern::Pattern,
};

/// Maximum JSON bytes that defaulting adds to an object. Each item of a list can receive a large
/// default. An object that reaches this limit is too large to be stored.
const DEFAULT_BYTES_MAX: usize = 3 << 20;
/// Maximum number of JSON objects in a body. Each takes about 650 bytes of memory, however short
/// its encoding. The largest CustomResourceDefinitions have a tenth as many.
pub(crate) const OBJECTS_MAX: usize = 1 << 17;

/// The `type` keyword.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JsonType {
    Array,
    Boolean,
    Integer,
    Number,
    Object,
    String,
}

impl JsonType {
    pub(crate) const NAMES: [&str; 6] =
        ["array", "boolean", "integer", "number", "object", "string"];

    fn parse(name: &str) -> Option<Self> {
        let all =
            [Self::Array, Self::Boolean, Self::Integer, Self::Number, Self::Object, Self::String];
        all.into_iter().find(|json_type| json_type.name() == name)
    }

    pub(crate) fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }
}

/// `x-kubernetes-list-type`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) enum ListType {
    #[default]
    Atomic,
    Set,
    /// Items are identified by these fields.
    Map(Box<[String]>),
}

/// `additionalProperties`.
#[derive(Debug, Default)]
pub(crate) enum Additional {
    #[default]
    Unspecified,
    Allowed,
    Forbidden,
    Schema(Box<Node>),
}

/// The schema of one value. Descriptions are not kept.
#[derive(Debug, Default)]
pub(crate) struct Node {
    pub(crate) json_type: Option<JsonType>,
    pub(crate) format: Box<str>,
    pub(crate) is_nullable: bool,
    pub(crate) is_int_or_string: bool,
    /// Whether this is the root or an embedded resource, with `apiVersion`, `kind` and `metadata`.
    pub(crate) is_resource: bool,
    pub(crate) is_atomic_map: bool,
    pub(crate) preserves_unknown_fields: bool,
    pub(crate) list_type: ListType,
    /// Sorted by name.
    pub(crate) properties: Box<[(Box<str>, Node)]>,
    pub(crate) additional: Additional,
    pub(crate) items: Option<Box<Node>>,
    /// The default and its [`default_bytes`].
    default: Option<Box<(Value, usize)>>,
    /// Indexes of the properties that have a default.
    defaulted: Box<[usize]>,
    pub(crate) constraints: Option<Box<Constraints>>,
    pub(crate) rules: Box<[Rule]>,
    /// Whether this node or a descendant has a default.
    pub(crate) has_defaults: bool,
    /// Whether this node or a descendant has a rule.
    pub(crate) has_rules: bool,
}

/// The OpenAPI keywords that restrict a value. Most nodes have none.
#[derive(Debug)]
pub(crate) struct Constraints {
    pub(crate) required: Box<[String]>,
    pub(crate) allowed: Box<[Value]>,
    pub(crate) pattern: Option<Arc<Pattern>>,
    /// The bound and whether it is exclusive.
    pub(crate) minimum: Option<(Number, bool)>,
    pub(crate) maximum: Option<(Number, bool)>,
    pub(crate) multiple_of: Option<Number>,
    /// The minimum and maximum number of characters.
    pub(crate) length: (usize, usize),
    pub(crate) items: (usize, usize),
    pub(crate) properties: (usize, usize),
    pub(crate) all_of: Box<[Node]>,
    pub(crate) any_of: Box<[Node]>,
    pub(crate) one_of: Box<[Node]>,
    pub(crate) not: Option<Node>,
}

const CONSTRAINT_KEYWORDS: [&str; 16] = [
    "required",
    "enum",
    "pattern",
    "minimum",
    "maximum",
    "multipleOf",
    "minLength",
    "maxLength",
    "minItems",
    "maxItems",
    "minProperties",
    "maxProperties",
    "allOf",
    "anyOf",
    "oneOf",
    "not",
];

/// An entry of `x-kubernetes-validations`.
#[derive(Debug)]
pub(crate) struct Rule {
    pub(crate) rule: Arc<Expression>,
    pub(crate) message: String,
    pub(crate) message_expression: Option<Arc<Expression>>,
    pub(crate) reason: String,
    pub(crate) field_path: String,
    pub(crate) is_old_self_optional: bool,
}

/// A CEL expression over `self` and `oldSelf`, compiled on first use.
#[derive(Debug)]
pub(crate) struct Expression {
    pub(crate) source: String,
    program: OnceLock<Result<Program, cel::Error>>,
}

impl Expression {
    pub(crate) fn program(&self) -> Result<&Program, &cel::Error> {
        self.program.get_or_init(|| Program::compile(&self.source, &["self", "oldSelf"])).as_ref()
    }
}

/// Builds nodes. Generated schemas repeat the same patterns and rules, so these are shared.
#[derive(Default)]
struct Builder<'a> {
    patterns: HashMap<&'a str, Arc<Pattern>>,
    expressions: HashMap<&'a str, Arc<Expression>>,
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn strings(value: &Value) -> Box<[String]> {
    list(value).filter_map(Value::as_str).map(str::to_owned).collect()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns what a default counts against [`DEFAULT_BYTES_MAX`]: its JSON, and enough for each object
/// with fields that no more than [`OBJECTS_MAX`] are added.
fn default_bytes(value: &Value) -> usize {
    let json = value.to_string();
    json.len() + json.matches("{\"").count() * (DEFAULT_BYTES_MAX / OBJECTS_MAX)
}

impl<'a> Builder<'a> {
    fn node(&mut self, schema: &'a Value) -> Node {
        let properties = schema["properties"].as_object().into_iter().flatten();
        let mut properties: Vec<(Box<str>, Node)> =
            properties.map(|(name, schema)| (name.as_str().into(), self.node(schema))).collect();
        properties.sort_by(|(a, _), (b, _)| a.cmp(b));
        let default = Some(&schema["default"]).filter(|default| !default.is_null());
        let has_constraints = CONSTRAINT_KEYWORDS.iter().any(|name| !schema[*name].is_null());
        let mut node = Node {
            json_type: JsonType::parse(text(&schema["type"])),
            format: text(&schema["format"]).into(),
            is_nullable: schema["nullable"] == true,
            is_int_or_string: schema["x-kubernetes-int-or-string"] == true,
            is_resource: schema["x-kubernetes-embedded-resource"] == true,
            is_atomic_map: schema["x-kubernetes-map-type"] == "atomic",
            preserves_unknown_fields: schema["x-kubernetes-preserve-unknown-fields"] == true,
            list_type: match text(&schema["x-kubernetes-list-type"]) {
                "set" => ListType::Set,
                "map" => ListType::Map(strings(&schema["x-kubernetes-list-map-keys"])),
                _ => ListType::Atomic,
            },
            defaulted: (0..properties.len())
                .filter(|index| properties[*index].1.default.is_some())
                .collect(),
            properties: properties.into(),
            additional: match &schema["additionalProperties"] {
                Value::Bool(true) => Additional::Allowed,
                Value::Bool(false) => Additional::Forbidden,
                values @ Value::Object(_) => Additional::Schema(Box::new(self.node(values))),
                _ => Additional::Unspecified,
            },
            items: schema["items"].is_object().then(|| Box::new(self.node(&schema["items"]))),
            default: default.map(|value| Box::new((value.clone(), default_bytes(value)))),
            constraints: has_constraints.then(|| Box::new(self.constraints(schema))),
            rules: list(&schema["x-kubernetes-validations"]).map(|rule| self.rule(rule)).collect(),
            has_defaults: false,
            has_rules: false,
        };
        node.has_defaults = default.is_some() || node.children().any(|child| child.has_defaults);
        node.has_rules = !node.rules.is_empty() || node.children().any(|child| child.has_rules);
        node
    }

    fn constraints(&mut self, schema: &'a Value) -> Constraints {
        let count = |name: &str| Some(usize::try_from(schema[name].as_i64()?).unwrap_or(0));
        let range = |min, max| (count(min).unwrap_or(0), count(max).unwrap_or(usize::MAX));
        let number = |name: &str| schema[name].as_number().cloned();
        let mut nodes = |name: &str| list(&schema[name]).map(|schema| self.node(schema)).collect();
        let (all_of, any_of, one_of) = (nodes("allOf"), nodes("anyOf"), nodes("oneOf"));
        Constraints {
            required: strings(&schema["required"]),
            allowed: list(&schema["enum"]).cloned().collect(),
            pattern: schema["pattern"].as_str().map(|source| {
                let shared = self.patterns.entry(source);
                Arc::clone(shared.or_insert_with(|| Arc::new(Pattern::new(source))))
            }),
            minimum: number("minimum").map(|bound| (bound, schema["exclusiveMinimum"] == true)),
            maximum: number("maximum").map(|bound| (bound, schema["exclusiveMaximum"] == true)),
            multiple_of: number("multipleOf"),
            length: range("minLength", "maxLength"),
            items: range("minItems", "maxItems"),
            properties: range("minProperties", "maxProperties"),
            all_of,
            any_of,
            one_of,
            not: schema["not"].is_object().then(|| self.node(&schema["not"])),
        }
    }

    fn rule(&mut self, rule: &'a Value) -> Rule {
        let message_expression = Some(text(&rule["messageExpression"]));
        Rule {
            rule: self.expression(text(&rule["rule"])),
            message: text(&rule["message"]).trim().to_owned(),
            message_expression: message_expression
                .filter(|source| !source.is_empty())
                .map(|source| self.expression(source)),
            reason: text(&rule["reason"]).to_owned(),
            field_path: text(&rule["fieldPath"]).to_owned(),
            is_old_self_optional: rule["optionalOldSelf"] == true,
        }
    }

    fn expression(&mut self, source: &'a str) -> Arc<Expression> {
        let new = || Arc::new(Expression { source: source.to_owned(), program: OnceLock::new() });
        Arc::clone(self.expressions.entry(source).or_insert_with(new))
    }
}

impl Node {
    /// Compiles the schema of a whole custom resource.
    pub(crate) fn root(schema: &Value) -> Self {
        let mut root = Builder::default().node(schema);
        root.is_resource = true;
        root.preserves_unknown_fields |= schema.is_null();
        root
    }

    fn children(&self) -> impl Iterator<Item = &Self> {
        let properties = self.properties.iter().map(|(_, node)| node);
        properties.chain(self.values()).chain(self.items.as_deref())
    }

    pub(crate) fn property(&self, name: &str) -> Option<&Self> {
        let index = self.properties.binary_search_by(|(key, _)| (**key).cmp(name)).ok()?;
        Some(&self.properties[index].1)
    }

    /// Returns the schema of a map's values.
    pub(crate) fn values(&self) -> Option<&Self> {
        match &self.additional {
            Additional::Schema(values) => Some(values),
            _ => None,
        }
    }

    /// Returns the schema of a property or map value.
    pub(crate) fn child(&self, name: &str) -> Option<&Self> {
        self.property(name).or_else(|| self.values())
    }

    pub(crate) fn default_value(&self) -> Option<&Value> {
        self.default.as_ref().map(|default| &default.0)
    }

    /// Returns whether `name` is a field that every resource has, declared or not.
    pub(crate) fn is_resource_field(&self, name: &str) -> bool {
        self.is_resource && ["apiVersion", "kind", "metadata"].contains(&name)
    }

    pub(crate) fn apply_defaults(&self, value: &mut Value) {
        self.fill(value, &mut { DEFAULT_BYTES_MAX }, &mut 0);
    }

    /// Stops once the decoder would refuse the result for its number of `objects`. Nested defaults
    /// take a hundred times their JSON size.
    fn fill(&self, value: &mut Value, bytes_left: &mut usize, objects: &mut usize) {
        if !self.has_defaults || *bytes_left == 0 || *objects > OBJECTS_MAX {
            return;
        }
        if value.is_null() && !self.is_nullable {
            *value = self.take_default(0, bytes_left);
        }
        match value {
            Value::Object(fields) => {
                *objects += 1;
                for (name, property) in self.defaulted.iter().map(|index| &self.properties[*index])
                {
                    if !fields.contains_key(&**name) {
                        let default = property.take_default(name.len() + 4, bytes_left);
                        fields.insert(name.to_string(), default);
                    }
                }
                for (name, field) in fields {
                    if let Some(child) = self.child(name) {
                        child.fill(field, bytes_left, objects);
                    }
                }
            }
            Value::Array(items) => {
                if let Some(node) = &self.items {
                    items.iter_mut().for_each(|item| node.fill(item, bytes_left, objects));
                }
            }
            _ => {}
        }
    }

    fn take_default(&self, key_bytes: usize, bytes_left: &mut usize) -> Value {
        let Some((value, bytes)) = self.default.as_deref() else { return Value::Null };
        *bytes_left = bytes_left.saturating_sub(key_bytes + bytes);
        value.clone()
    }
}

/// Returns the fields that rules can access on every resource.
fn resource_fields() -> &'static Node {
    static FIELDS: OnceLock<Node> = OnceLock::new();
    FIELDS.get_or_init(|| {
        let string = json!({"type": "string"});
        let names = json!({"name": string, "generateName": string});
        let metadata = json!({"type": "object", "properties": names});
        let fields = json!({"apiVersion": string, "kind": string, "metadata": metadata});
        Builder::default().node(&json!({"properties": fields}))
    })
}

impl Declaration for Node {
    fn cel_type(&self) -> Type {
        match (self.json_type, &*self.format) {
            _ if self.is_int_or_string => Type::Dyn,
            (None, _) => Type::Dyn,
            (Some(JsonType::Array), _) => Type::List,
            (Some(JsonType::Boolean), _) => Type::Bool,
            (Some(JsonType::Integer), _) => Type::Int,
            (Some(JsonType::Number), _) => Type::Double,
            (Some(JsonType::Object), _) if self.values().is_some() => Type::Map,
            (Some(JsonType::Object), _) => Type::Object,
            (Some(JsonType::String), "byte") => Type::Bytes,
            (Some(JsonType::String), "duration") => Type::Duration,
            (Some(JsonType::String), "date" | "date-time") => Type::Timestamp,
            (Some(JsonType::String), _) => Type::String,
        }
    }

    fn field(&self, name: &str) -> Option<&dyn Declaration> {
        let owner = if self.is_resource_field(name) { resource_fields() } else { self };
        owner.child(name).map(|child| child as &dyn Declaration)
    }

    fn element(&self) -> Option<&dyn Declaration> {
        self.items.as_deref().or_else(|| self.values()).map(|child| child as &dyn Declaration)
    }

    fn is_unordered(&self) -> bool {
        self.list_type != ListType::Atomic
    }

    fn preserves_unknown_fields(&self) -> bool {
        self.preserves_unknown_fields
    }
}
