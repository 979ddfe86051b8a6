//! Validates the `openAPIV3Schema` of a CustomResourceDefinition.

use std::collections::HashSet;

use serde_json::{Value, json};

use super::{Budget, ERRORS_MAX, quote, rules::resolve_field_path};
use crate::{
    cel::{Declaration, Type},
    decode,
    schema::{JsonType, ListType, Node, Path, Rule, abbreviate},
    status::{Cause, FieldError},
};

const PRESERVE: &str = "x-kubernetes-preserve-unknown-fields";
const EMBEDDED: &str = "x-kubernetes-embedded-resource";
const INT_OR_STRING: &str = "x-kubernetes-int-or-string";
const LIST_TYPE: &str = "x-kubernetes-list-type";
const LIST_KEYS: &str = "x-kubernetes-list-map-keys";
const MAP_TYPE: &str = "x-kubernetes-map-type";
const RULES: &str = "x-kubernetes-validations";

/// Maximum total compiled size of a schema's distinct patterns, in bytes.
const PATTERN_BYTES_MAX: usize = 64 << 20;
/// Maximum total length of a schema's distinct CEL expressions, in bytes. Parsing is slow.
const EXPRESSION_BYTES_MAX: usize = 512 << 10;
const UNSUPPORTED_KEYWORDS: [&str; 6] =
    ["$ref", "additionalItems", "definitions", "dependencies", "id", "patternProperties"];
/// Keywords that describe structure, which `allOf`, `anyOf`, `oneOf` and `not` may not use.
const STRUCTURE_KEYWORDS: [&str; 13] = [
    "additionalProperties",
    "default",
    "description",
    "nullable",
    "title",
    "type",
    EMBEDDED,
    INT_OR_STRING,
    LIST_KEYS,
    LIST_TYPE,
    MAP_TYPE,
    PRESERVE,
    RULES,
];
/// Keywords that the root may not use if `status` is validated on its own.
const WHOLE_OBJECT_KEYWORDS: [&str; 11] = [
    "additionalProperties",
    "allOf",
    "anyOf",
    "default",
    "enum",
    "maxProperties",
    "minProperties",
    "not",
    "oneOf",
    EMBEDDED,
    MAP_TYPE,
];
const REASONS: [&str; 4] =
    ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];

/// Validates a schema: it must be structural, its defaults must be valid and pruned, and its
/// patterns and rules must compile. `path` is the schema's field path. Returns at most 100 errors.
///
/// Unlike in Kubernetes, the cost of a rule is limited only when it is evaluated.
#[must_use]
pub fn validate_definition(
    open_api_v3_schema: &Value,
    path: &str,
    has_status_subresource: bool,
) -> Vec<FieldError> {
    let (schema, path) = (open_api_v3_schema, Path::Root(path));
    let mut checker = Checker::default();
    let whole_object_keyword = WHOLE_OBJECT_KEYWORDS.iter().find(|name| is_set(&schema[**name]));
    if let Some(keyword) = whole_object_keyword.filter(|_| has_status_subresource) {
        let detail =
            "is not allowed at the root of the schema if the status subresource is enabled";
        checker.report(FieldError::invalid(path, *keyword, detail));
    }
    for (keyword, detail) in [
        ("nullable", "nullable cannot be true at the root"),
        ("additionalProperties", "must not be used at the root"),
    ] {
        if is_set(&schema[keyword]) {
            checker.report(FieldError::forbidden(path.field(keyword), detail));
        }
    }
    let root = Node::root(schema);
    let position = Position { level: Level::Root, uncorrelatable: None, metadata: None };
    checker.node(schema, &root, position, &path);
    checker.root_metadata(&schema["properties"]["metadata"], &path);
    // As in Kubernetes, problems in rules are reported only for a well-formed schema.
    if checker.errors.is_empty() { checker.rule_errors } else { checker.errors }
}

/// Returns whether a keyword has a value other than its default.
fn is_set(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        _ => true,
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Level {
    Root,
    Field,
    Item,
}

/// Where a node is in the schema.
#[derive(Clone, Copy)]
struct Position<'a> {
    level: Level,
    /// The outermost enclosing list whose items have no old version.
    uncorrelatable: Option<&'a Path<'a>>,
    /// Set within `apiVersion`, `kind` or `metadata` to the level of their resource.
    metadata: Option<Level>,
}

#[derive(Default)]
struct Checker<'s> {
    errors: Vec<FieldError>,
    rule_errors: Vec<FieldError>,
    budget: Budget,
    patterns: HashSet<&'s str>,
    pattern_bytes: usize,
    expressions: HashSet<&'s str>,
    expression_bytes: usize,
}

impl<'s> Checker<'s> {
    fn report(&mut self, error: FieldError) {
        if self.errors.len() < ERRORS_MAX {
            self.errors.push(error);
        }
    }

    /// Reports that `keyword` has the wrong value, or none.
    fn mismatch(&mut self, schema: &Value, keyword: &str, path: &Path<'_>, detail: &str) {
        self.report(match &schema[keyword] {
            Value::Null => FieldError::required(path.field(keyword), detail),
            value => FieldError::invalid(path.field(keyword), quote(value), detail),
        });
    }

    fn one_of(&mut self, schema: &Value, keyword: &str, supported: &[&str], path: &Path<'_>) {
        let value = &schema[keyword];
        if !value.is_null() && !supported.contains(&text(value)) {
            self.report(FieldError::unsupported_value(
                path.field(keyword),
                &quote(value),
                supported,
            ));
        }
    }

    fn node(&mut self, schema: &'s Value, node: &Node, position: Position<'_>, path: &Path<'_>) {
        if self.errors.len() >= ERRORS_MAX {
            return;
        }
        self.keywords(schema, path);
        self.structure(schema, node, position, path);
        self.list_type(schema, node, path);
        // Kubernetes requires a counterpart outside of the junctor only for junctors of the root.
        self.junctors(schema, (position.level == Level::Root).then_some((node, path)), true, path);
        for (name, child) in &node.properties {
            let mut inner = Position { level: Level::Field, ..position };
            if node.is_resource_field(name) {
                inner.metadata = position.metadata.or(Some(position.level));
            }
            let schema = &schema["properties"][&**name];
            self.node(schema, child, inner, &path.field("properties").key(name));
        }
        if let Some(values) = node.values() {
            let (keyword, inner) =
                ("additionalProperties", Position { level: Level::Field, ..position });
            self.node(&schema[keyword], values, inner, &path.field(keyword));
        }
        if let Some(items) = &node.items {
            let is_correlatable = matches!(node.list_type, ListType::Map(_));
            let uncorrelatable = position.uncorrelatable.or((!is_correlatable).then_some(path));
            let inner = Position { level: Level::Item, uncorrelatable, ..position };
            self.node(&schema["items"], items, inner, &path.field("items"));
        }
        for (index, (source, rule)) in list(&schema[RULES]).zip(&node.rules).enumerate() {
            self.rule(source, rule, node, position, &path.field(RULES).index(index));
        }
        self.default_value(node, position, &path.field("default"));
    }

    /// Checks the keywords whose rules are the same everywhere.
    fn keywords(&mut self, schema: &'s Value, path: &Path<'_>) {
        for keyword in UNSUPPORTED_KEYWORDS.into_iter().filter(|name| is_set(&schema[*name])) {
            let detail = format!("{keyword} is not supported");
            self.report(FieldError::forbidden(path.field(keyword), &detail));
        }
        self.one_of(schema, "type", &JsonType::NAMES, path);
        let additional = &schema["additionalProperties"];
        let has_properties = schema["properties"].as_object().is_some_and(|map| !map.is_empty());
        for (keyword, is_wrong, detail) in [
            (
                "uniqueItems",
                schema["uniqueItems"] == true,
                "uniqueItems cannot be set to true since the runtime complexity becomes quadratic",
            ),
            ("items", schema["items"].is_array(), "items must be a schema object and not an array"),
            (
                "additionalProperties",
                has_properties && !additional.is_null() && *additional != true,
                "additionalProperties and properties are mutual exclusive",
            ),
        ] {
            if is_wrong {
                self.report(FieldError::forbidden(path.field(keyword), detail));
            }
        }
        if schema[PRESERVE] == false {
            self.mismatch(schema, PRESERVE, path, "must be true or undefined");
        }
        if let Some(source) =
            schema["pattern"].as_str().filter(|source| self.patterns.insert(source))
        {
            let compiled = match self.pattern_bytes < PATTERN_BYTES_MAX {
                true => crate::pattern::compile(source),
                false => Err("the schema's patterns are too large in total".to_owned()),
            };
            match compiled {
                Ok(compiled) => self.pattern_bytes += compiled.size,
                Err(error) => {
                    let detail = format!("must be a valid regular expression, but isn't: {error}");
                    self.mismatch(schema, "pattern", path, &detail);
                }
            }
        }
    }

    /// Checks that a node outside of `allOf`, `anyOf`, `oneOf` and `not` is structural.
    fn structure(&mut self, schema: &Value, node: &Node, position: Position<'_>, path: &Path<'_>) {
        let (is_embedded, is_object) = (schema[EMBEDDED] == true, schema["type"] == "object");
        let is_untyped = !is_set(&schema["type"]);
        let needs_type = is_untyped && !node.is_int_or_string && !node.preserves_unknown_fields;
        let type_error = match position.level {
            _ if is_embedded && !is_object => {
                "must be object if x-kubernetes-embedded-resource is true"
            }
            Level::Root if needs_type => "must not be empty at the root",
            Level::Field if needs_type => "must not be empty for specified object fields",
            Level::Item if needs_type => "must not be empty for specified array items",
            Level::Root if !is_untyped && !is_object => "must be object at the root",
            _ if !schema[MAP_TYPE].is_null() && !is_object => {
                "must be object if x-kubernetes-map-type is specified"
            }
            _ if !schema[LIST_TYPE].is_null() && schema["type"] != "array" => {
                "must be array if x-kubernetes-list-type is specified"
            }
            _ => "",
        };
        if !type_error.is_empty() {
            self.mismatch(schema, "type", path, type_error);
        }
        if schema["type"] == "array" && schema["items"].is_null() {
            self.mismatch(schema, "items", path, "must be specified");
        }
        self.one_of(schema, MAP_TYPE, &["atomic", "granular"], path);
        for keyword in [PRESERVE, EMBEDDED] {
            if node.is_int_or_string && schema[keyword] == true {
                let detail = "must be false if x-kubernetes-int-or-string is true";
                self.mismatch(schema, keyword, path, detail);
            }
        }
        for (name, expected) in
            [("apiVersion", "string"), ("kind", "string"), ("metadata", "object")]
        {
            let field = &schema["properties"][name];
            if node.is_resource && !field.is_null() && field["type"] != expected {
                let (properties, detail) =
                    (path.field("properties"), format!("must be {expected}"));
                let property = properties.key(name);
                self.report(FieldError::invalid(
                    property.field("type"),
                    quote(&field["type"]),
                    &detail,
                ));
            }
        }
        if !is_embedded {
            return;
        }
        if !schema["additionalProperties"].is_null() {
            let detail = "must not be used if x-kubernetes-embedded-resource is set";
            self.report(FieldError::forbidden(path.field("additionalProperties"), detail));
        }
        if node.properties.is_empty() && !node.preserves_unknown_fields {
            let detail = "must not be empty if x-kubernetes-embedded-resource is true without \
                          x-kubernetes-preserve-unknown-fields";
            self.report(FieldError::required(path.field("properties"), detail));
        }
        if position.metadata.is_some() {
            let detail = "must not be used inside of resource meta";
            self.report(FieldError::forbidden(path.field(EMBEDDED), detail));
        }
    }

    fn root_metadata(&mut self, metadata: &Value, path: &Path<'_>) {
        let is_allowed = |(keyword, value): (&String, &Value)| match keyword.as_str() {
            "type" | "default" | "example" | "externalDocs" => true,
            "properties" => {
                let mut names = value.as_object().into_iter().flatten();
                names.all(|(name, _)| name == "name" || name == "generateName")
            }
            _ => !is_set(value),
        };
        if !metadata.as_object().into_iter().flatten().all(is_allowed) {
            let detail = "must not specify anything other than name and generateName, but metadata \
                          is implicitly specified";
            self.report(FieldError::forbidden(path.field("properties").key("metadata"), detail));
        }
    }

    fn list_type(&mut self, schema: &Value, node: &Node, path: &Path<'_>) {
        self.one_of(schema, LIST_TYPE, &["atomic", "set", "map"], path);
        if is_set(&schema[LIST_KEYS]) && schema[LIST_TYPE] != "map" {
            let detail = "must be map if x-kubernetes-list-map-keys is non-empty";
            self.mismatch(schema, LIST_TYPE, path, detail);
        }
        let (items, items_path) = (&schema["items"], path.field("items"));
        let Some(item) = node.items.as_deref().filter(|_| node.list_type != ListType::Atomic)
        else {
            return;
        };
        if item.is_nullable {
            let detail =
                format!("cannot be nullable when {LIST_TYPE} is {}", text(&schema[LIST_TYPE]));
            self.report(FieldError::forbidden(items_path.field("nullable"), &detail));
        }
        let ListType::Map(keys) = &node.list_type else {
            let keyword = match item.json_type {
                Some(JsonType::Array) if item.list_type != ListType::Atomic => LIST_TYPE,
                Some(JsonType::Object) if !item.is_atomic_map => MAP_TYPE,
                _ => return,
            };
            let detail = "must be atomic as item of a list with x-kubernetes-list-type=set";
            return self.report(FieldError::invalid(
                items_path.field(keyword),
                quote(&items[keyword]),
                detail,
            ));
        };
        if keys.is_empty() {
            let detail = "must not be empty if x-kubernetes-list-type is map";
            self.report(FieldError::required(path.field(LIST_KEYS), detail));
        }
        if item.json_type != Some(JsonType::Object) {
            let detail = "must be object if parent array's x-kubernetes-list-type is map";
            return self.mismatch(items, "type", &items_path, detail);
        }
        let required: HashSet<&str> = list(&items["required"]).map(text).collect();
        let (properties, mut seen) = (items_path.field("properties"), HashSet::new());
        for key in keys {
            let Some(property) = item.property(key) else {
                let detail = "entries must all be names of item properties";
                return self.mismatch(schema, LIST_KEYS, path, detail);
            };
            if !seen.insert(key) {
                return self.mismatch(
                    schema,
                    LIST_KEYS,
                    path,
                    "must not contain duplicate entries",
                );
            }
            self.list_key(property, required.contains(key.as_str()), &properties.key(key));
        }
    }

    fn list_key(&mut self, key: &Node, is_required: bool, path: &Path<'_>) {
        if let Some(found @ (JsonType::Array | JsonType::Object)) = key.json_type {
            let detail = "must be a scalar type if parent array's x-kubernetes-list-type is map";
            self.report(FieldError::invalid(path.field("type"), found.name(), detail));
        }
        let reason = "this property is in x-kubernetes-list-map-keys, so it";
        if !is_required && key.default_value().is_none() {
            let detail = format!("{reason} must have a default or be a required property");
            self.report(FieldError::required(path.field("default"), &detail));
        }
        if key.is_nullable {
            let detail = format!("{reason} cannot be nullable");
            self.report(FieldError::forbidden(path.field("nullable"), &detail));
        }
    }

    /// Checks `allOf`, `anyOf`, `oneOf` and `not`. `outer` is the structural node they constrain.
    fn junctors(
        &mut self,
        schema: &'s Value,
        outer: Option<(&Node, &Path<'_>)>,
        allows_int_or_string: bool,
        path: &Path<'_>,
    ) {
        for keyword in ["allOf", "anyOf", "oneOf"] {
            let branches = &schema[keyword];
            if branches.is_null()
                || allows_int_or_string
                    && keyword == "anyOf"
                    && *branches == json!([{"type": "integer"}, {"type": "string"}])
            {
                continue;
            }
            for (index, branch) in list(branches).enumerate() {
                let allows = allows_int_or_string && (keyword, index) == ("allOf", 0);
                self.branch(branch, outer, allows, &path.field(keyword).index(index));
            }
        }
        if schema["not"].is_object() {
            self.branch(&schema["not"], outer, false, &path.field("not"));
        }
    }

    /// Checks a schema within a junctor.
    fn branch(
        &mut self,
        schema: &'s Value,
        outer: Option<(&Node, &Path<'_>)>,
        allows_int_or_string: bool,
        path: &Path<'_>,
    ) {
        if self.errors.len() >= ERRORS_MAX {
            return;
        }
        self.keywords(schema, path);
        for keyword in STRUCTURE_KEYWORDS.into_iter().filter(|name| is_set(&schema[*name])) {
            self.report(FieldError::forbidden(
                path.field(keyword),
                "must be empty to be structural",
            ));
        }
        self.junctors(schema, outer, allows_int_or_string, path);
        let outer_path = outer.map_or(&Path::ROOT, |(_, path)| path);
        let (properties, outer_properties) =
            (path.field("properties"), outer_path.field("properties"));
        let named = schema["properties"].as_object().into_iter().flatten().map(|(name, child)| {
            let node = outer.map(|(node, _)| node.property(name));
            (child, node, properties.key(name), outer_properties.key(name))
        });
        let items = schema.get("items").filter(|items| items.is_object()).map(|child| {
            let node = outer.map(|(node, _)| node.items.as_deref());
            (child, node, path.field("items"), outer_path.field("items"))
        });
        for (child, node, path, outer_path) in named.chain(items) {
            if matches!(path, Path::Key(_, "metadata")) {
                self.report(FieldError::forbidden(
                    path,
                    "must not be specified in a nested context",
                ));
            }
            if matches!(node, Some(None)) {
                let detail = format!("because it is defined in {path}");
                self.report(FieldError::required(outer_path, &detail));
            }
            self.branch(child, node.flatten().map(|node| (node, &outer_path)), false, &path);
        }
    }

    fn default_value(&mut self, node: &Node, position: Position<'_>, path: &Path<'_>) {
        let Some(default) = node.default_value() else { return };
        if position.metadata == Some(Level::Root) {
            return self
                .report(FieldError::forbidden(*path, "must not be set in top-level metadata"));
        }
        // Evaluating a default would compile patterns and rules that are known to be bad.
        if !self.errors.is_empty() || !self.rule_errors.is_empty() {
            return;
        }
        let mut pruned = default.clone();
        let problem = match decode::prune(&mut pruned, node) {
            Ok(unknown) if unknown.is_empty() || position.metadata.is_some() => None,
            Ok(_) => Some("must not have unknown fields".to_owned()),
            Err(error) => Some(error.to_string()),
        };
        if let Some(detail) = problem {
            return self.report(FieldError::invalid(*path, quote(default), &detail));
        }
        let errors = super::validate(default, None, node, path, &mut self.budget);
        let is_cause = |error: &FieldError| error.cause != Some(Cause::RulesNotChecked);
        errors.into_iter().filter(is_cause).for_each(|error| self.report(error));
    }

    fn rule(
        &mut self,
        source: &'s Value,
        rule: &Rule,
        node: &Node,
        position: Position<'_>,
        path: &Path<'_>,
    ) {
        let has_line_break = |text: &str| text.trim().contains(['\n', '\r']);
        if rule.rule.source.trim().is_empty() {
            return self.report(FieldError::required(path.field("rule"), "rule is not specified"));
        } else if is_set(&source["message"]) && rule.message.is_empty() {
            self.mismatch(source, "message", path, "must be non-empty if specified");
        } else if has_line_break(&rule.message) {
            self.mismatch(source, "message", path, "must not contain line breaks");
        } else if has_line_break(&rule.rule.source) && rule.message.is_empty() {
            let detail = "message must be specified if rule contains line breaks";
            self.report(FieldError::required(path.field("message"), detail));
        }
        self.one_of(source, "reason", &REASONS, path);
        if resolve_field_path(&rule.field_path, node).is_none() {
            self.mismatch(source, "fieldPath", path, "must be a valid path");
        }
        for text in [text(&source["rule"]), text(&source["messageExpression"])] {
            self.expression_bytes += if self.expressions.insert(text) { text.len() } else { 0 };
        }
        if self.expression_bytes > EXPRESSION_BYTES_MAX {
            return self.report(FieldError::too_long(path.field("rule"), EXPRESSION_BYTES_MAX));
        }
        if self.rule_errors.len() < ERRORS_MAX
            && let Err((field, detail)) =
                compile(rule, !source["optionalOldSelf"].is_null(), node, position)
        {
            let value = abbreviate(&rule.rule.source);
            self.rule_errors.push(FieldError::invalid(path.field(field), value, &detail));
        }
    }
}

/// Compiles a rule against its node. The error has the rule's field and the cause.
fn compile(
    rule: &Rule,
    sets_optional_old_self: bool,
    node: &Node,
    position: Position<'_>,
) -> Result<(), (&'static str, String)> {
    let declaration: Option<&dyn Declaration> = Some(node);
    let variables = [declaration, declaration.filter(|_| !rule.is_old_self_optional)];
    let message = rule.message_expression.as_ref();
    for (field, expression, expected, name) in [
        ("rule", Some(&rule.rule), Type::Bool, "bool"),
        ("messageExpression", message, Type::String, "string"),
    ] {
        let Some(expression) = expression else { continue };
        let program = expression.program().map_err(|error| (field, error.to_string()))?;
        let found = program.check(&variables).map_err(|error| (field, error.to_string()))?;
        if found != expected && found != Type::Dyn {
            return Err((field, format!("cel expression must evaluate to a {name}")));
        }
    }
    match (
        rule.rule.program().is_ok_and(|program| program.uses("oldSelf")),
        position.uncorrelatable,
    ) {
        (true, Some(list)) => Err((
            "rule",
            format!(
                "oldSelf cannot be used on the uncorrelatable portion of the schema within {list}"
            ),
        )),
        (false, _) if sets_optional_old_self => {
            Err(("optionalOldSelf", "may not be set if oldSelf is not used in rule".to_owned()))
        }
        _ => Ok(()),
    }
}
