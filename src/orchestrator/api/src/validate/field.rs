//! A cursor into the object under validation. It knows its field path and reports errors at it.
//!
//! Invariants:
//! - a missing field reads as its zero value, as in Go;
//! - at most [`ERRORS_MAX`] errors are kept, each of bounded size, and iteration over lists and maps
//!   stops once that many exist.

use std::{
    cell::RefCell,
    collections::BTreeSet,
    fmt::Write as _,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    ops::RangeInclusive,
    rc::Rc,
};

use serde_json::Value;

use crate::{
    meta::{text, value_at},
    quantity::Quantity,
    status::FieldError,
};

/// Maximum number of errors reported for one object.
pub(super) const ERRORS_MAX: usize = 100;
/// Maximum size of a value, key or detail quoted in an error.
const QUOTED_BYTES_MAX: usize = 1024;
const NEGATIVE_ERROR: &str = "must be greater than or equal to 0";

/// A syntax rule. Returns one message per violation.
pub(super) type Syntax = fn(&str) -> Vec<String>;
/// The strings seen so far in a list whose items must be unique.
pub(super) type Seen<'a> = BTreeSet<&'a str>;

enum Step<'a> {
    Child(&'a str),
    Key(&'a str),
    Index(usize),
}

struct Path<'a> {
    parent: Option<Rc<Path<'a>>>,
    step: Step<'a>,
}

impl Path<'_> {
    fn render(&self) -> String {
        let mut path = self.parent.as_ref().map(|parent| parent.render()).unwrap_or_default();
        let _ = match self.step {
            Step::Child(name) if path.is_empty() => write!(path, "{}", truncate(name)),
            Step::Child(name) => write!(path, ".{}", truncate(name)),
            Step::Key(key) => write!(path, "[{}]", truncate(key)),
            Step::Index(index) => write!(path, "[{index}]"),
        };
        path
    }
}

fn truncate(text: &str) -> &str {
    let end = (0..=QUOTED_BYTES_MAX.min(text.len())).rfind(|end| text.is_char_boundary(*end));
    &text[..end.unwrap_or(0)]
}

/// The errors of one pass over an object.
#[derive(Default)]
pub(super) struct Errors {
    pub(super) kept: Vec<FieldError>,
    /// Number of reported errors, including excused ones.
    count: usize,
    /// Hashes of the errors that are not kept. There may be too many to hold the errors themselves.
    excused: BTreeSet<u64>,
    /// Whether every reported error is added to `excused`.
    is_excusing: bool,
}

impl Errors {
    /// Returns an empty list that excuses all errors which `rules` report for `object`.
    pub(super) fn excusing(object: &Value, rules: impl FnOnce(&Field<'_>)) -> Self {
        let pass = Self { is_excusing: true, ..Self::default() }.run(object, rules);
        Self { excused: pass.excused, ..Self::default() }
    }

    /// Runs `rules` on the root of `object`.
    pub(super) fn run(self, object: &Value, rules: impl FnOnce(&Field<'_>)) -> Self {
        let errors = RefCell::new(self);
        rules(&Field { value: object, path: None, errors: &errors });
        errors.into_inner()
    }

    fn add(&mut self, error: FieldError) {
        self.count += 1;
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&error);
        if self.is_excusing {
            self.excused.insert(hash);
        } else if !self.excused.contains(&hash) {
            self.kept.push(error);
        }
    }
}

/// Runs `rules` on the root of `object` and returns the errors that they reported.
pub(super) fn collect(object: &Value, rules: impl FnOnce(&Field<'_>)) -> Vec<FieldError> {
    Errors::default().run(object, rules).kept
}

/// A value and its path.
#[derive(Clone)]
pub(super) struct Field<'a> {
    /// Null if the field is missing.
    pub(super) value: &'a Value,
    path: Option<Rc<Path<'a>>>,
    errors: &'a RefCell<Errors>,
}

/// Navigation and reading.
impl<'a> Field<'a> {
    fn step(&self, step: Step<'a>, value: &'a Value) -> Self {
        let path = Some(Rc::new(Path { parent: self.path.clone(), step }));
        Self { value, path, errors: self.errors }
    }

    /// Returns the field at a dotted path such as `spec.nodeName`.
    pub(super) fn get(&self, path: &'a str) -> Self {
        self.step(Step::Child(path), value_at(self.value, path))
    }

    /// Returns the field at a dotted path, unless it is missing.
    pub(super) fn opt(&self, path: &'a str) -> Option<Self> {
        let value = value_at(self.value, path);
        (!value.is_null()).then(|| self.step(Step::Child(path), value))
    }

    /// Returns those of the named fields that are set.
    pub(super) fn present<const N: usize>(&self, paths: [&'a str; N]) -> Vec<Self> {
        paths.into_iter().filter_map(|path| self.opt(path)).collect()
    }

    /// Returns a map entry.
    pub(super) fn key(&self, key: &'a str) -> Self {
        self.step(Step::Key(key), &self.value[key])
    }

    /// Returns a list item.
    pub(super) fn at(&self, index: usize) -> Self {
        self.step(Step::Index(index), &self.value[index])
    }

    /// Returns another value at this path. Kubernetes reports some errors at a path other than that
    /// of the value.
    pub(super) fn with(&self, value: &'a Value) -> Self {
        Self { value, ..self.clone() }
    }

    /// Iterates over this list.
    pub(super) fn items(&self) -> impl Iterator<Item = Self> + use<'a> {
        let list = self.clone();
        let count = self.value.as_array().map_or(0, Vec::len);
        (0..count).map(move |index| list.at(index)).take_while(|item| !item.is_full())
    }

    /// Iterates over the list at a dotted path.
    pub(super) fn list(&self, path: &'a str) -> impl Iterator<Item = Self> + use<'a> {
        self.opt(path).into_iter().flat_map(|list| list.items())
    }

    /// Iterates over this map.
    pub(super) fn entries(&self) -> impl Iterator<Item = (&'a str, Self)> + use<'a> {
        let map = self.clone();
        let entries = self.value.as_object().into_iter().flatten();
        entries
            .map(move |(key, value)| (key.as_str(), map.step(Step::Key(key), value)))
            .take_while(|(_, entry)| !entry.is_full())
    }

    pub(super) fn str(&self) -> &'a str {
        self.value.as_str().unwrap_or_default()
    }

    pub(super) fn int(&self) -> i64 {
        self.value.as_i64().unwrap_or(0)
    }

    pub(super) fn quantity(&self) -> Option<Quantity> {
        self.value.as_str().and_then(Quantity::parse)
    }

    pub(super) fn text(&self, path: &str) -> &'a str {
        text(self.value, path)
    }

    pub(super) fn number(&self, path: &str) -> Option<i64> {
        value_at(self.value, path).as_i64()
    }

    pub(super) fn has(&self, path: &str) -> bool {
        !value_at(self.value, path).is_null()
    }

    pub(super) fn is_true(&self, path: &str) -> bool {
        *value_at(self.value, path) == true
    }

    /// Returns the length of the string, list or map at a dotted path.
    pub(super) fn count(&self, path: &str) -> usize {
        length(value_at(self.value, path))
    }

    /// Returns the length of this string, list or map.
    pub(super) fn len(&self) -> usize {
        length(self.value)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(super) fn is_set(&self) -> bool {
        !self.value.is_null()
    }

    /// Returns whether this list has the string `item`.
    pub(super) fn contains(&self, item: &str) -> bool {
        self.value.as_array().is_some_and(|items| items.iter().any(|other| other == item))
    }
}

fn length(value: &Value) -> usize {
    match value {
        Value::String(text) => text.len(),
        Value::Array(items) => items.len(),
        Value::Object(entries) => entries.len(),
        _ => 0,
    }
}

/// Reporting.
impl Field<'_> {
    fn is_full(&self) -> bool {
        self.errors.borrow().kept.len() >= ERRORS_MAX
    }

    /// Returns the number of errors reported so far for the whole object.
    pub(super) fn error_count(&self) -> usize {
        self.errors.borrow().count
    }

    pub(super) fn report(&self, error: impl FnOnce(String) -> FieldError) {
        if !self.is_full() {
            let path = self.path.as_ref().map(|path| path.render()).unwrap_or_default();
            self.errors.borrow_mut().add(error(path));
        }
    }

    /// Returns the value to quote in an error.
    fn quoted(&self) -> Value {
        match self.value {
            Value::String(text) => truncate(text).into(),
            value if serde_json::to_writer(&mut [0; QUOTED_BYTES_MAX][..], value).is_ok() => {
                value.clone()
            }
            _ => "<value omitted>".into(),
        }
    }

    pub(super) fn invalid(&self, detail: &str) {
        self.report(|path| FieldError::invalid(path, self.quoted(), truncate(detail)));
    }

    /// Like [`Self::invalid`], quoting `value` instead of the field's own.
    pub(super) fn invalid_text(&self, value: &str, detail: &str) {
        self.report(|path| FieldError::invalid(path, truncate(value), truncate(detail)));
    }

    pub(super) fn required(&self, detail: &str) {
        self.report(|path| FieldError::required(path, truncate(detail)));
    }

    pub(super) fn forbidden(&self, detail: &str) {
        self.report(|path| FieldError::forbidden(path, truncate(detail)));
    }

    pub(super) fn unsupported(&self, supported: &[&str]) {
        self.report(|path| FieldError::unsupported_value(path, &self.quoted(), supported));
    }

    pub(super) fn duplicate(&self) {
        self.report(|path| FieldError::duplicate(path, self.quoted()));
    }

    pub(super) fn not_found(&self) {
        self.report(|path| FieldError::not_found(path, truncate(self.str())));
    }

    pub(super) fn too_long(&self, bytes_max: usize) {
        self.report(|path| FieldError::too_long(path, bytes_max));
    }
}

/// Common rules. Those that return a boolean return whether the field passed.
impl<'a> Field<'a> {
    /// The string, list or map must not be empty.
    pub(super) fn require(&self) -> bool {
        if self.is_empty() {
            self.required("");
        }
        !self.is_empty()
    }

    /// None of the named fields may be empty.
    pub(super) fn require_all(&self, paths: &[&'a str]) {
        for path in paths {
            self.get(path).require();
        }
    }

    /// The string must follow `syntax`, even if it is empty.
    pub(super) fn check(&self, syntax: Syntax) -> bool {
        self.check_text(self.str(), syntax)
    }

    /// Like [`Self::check`], for a map key or a part of the value.
    pub(super) fn check_text(&self, text: &str, syntax: Syntax) -> bool {
        let details = syntax(text);
        details.iter().for_each(|detail| self.invalid_text(text, detail));
        details.is_empty()
    }

    /// The string must be empty or follow `syntax`.
    pub(super) fn check_optional(&self, syntax: Syntax) -> bool {
        self.is_empty() || self.check(syntax)
    }

    /// The string must not be empty, and must follow `syntax`.
    pub(super) fn check_required(&self, syntax: Syntax) -> bool {
        self.require() && self.check(syntax)
    }

    /// The string must be missing or one of `supported`.
    pub(super) fn one_of(&self, supported: &[&str]) -> bool {
        let is_valid = !self.is_set() || supported.contains(&self.str());
        if !is_valid {
            self.unsupported(supported);
        }
        is_valid
    }

    /// The string must be one of `supported`.
    pub(super) fn required_one_of(&self, supported: &[&str]) -> bool {
        self.require() && self.one_of(supported)
    }

    /// The string must not be in `seen`, to which it is added.
    pub(super) fn unique(&self, seen: &mut Seen<'a>) -> bool {
        let is_new = seen.insert(self.str());
        if !is_new {
            self.duplicate();
        }
        is_new
    }

    /// The integer or quantity must not be negative.
    pub(super) fn non_negative(&self) {
        if self.int() < 0 || self.quantity().is_some_and(Quantity::is_negative) {
            self.invalid(NEGATIVE_ERROR);
        }
    }

    /// None of the named integers may be negative.
    pub(super) fn all_non_negative(&self, paths: &[&'a str]) {
        paths.iter().filter_map(|path| self.opt(path)).for_each(|field| field.non_negative());
    }

    /// The integer must be missing or within `range`.
    pub(super) fn in_range(&self, range: RangeInclusive<i64>) {
        if self.is_set() && !range.contains(&self.int()) {
            let (first, last) = range.into_inner();
            self.invalid(&format!("must be between {first} and {last}, inclusive"));
        }
    }

    /// The integer must be missing or at least `min`.
    pub(super) fn at_least(&self, min: i64) {
        match min {
            _ if !self.is_set() || self.int() >= min => {}
            1 => self.invalid("must be greater than 0"),
            _ => self.invalid(&format!("must be greater than or equal to {min}")),
        }
    }

    /// The string may have at most `max` bytes, and the list or map at most `max` items.
    pub(super) fn max_len(&self, max: usize) -> bool {
        match self.value {
            _ if self.len() <= max => return true,
            Value::String(_) => self.too_long(max),
            _ => self.report(|path| FieldError::too_many(path, self.len(), max)),
        }
        false
    }

    /// The fields at `paths` must equal those of `old`, the previous version of this value.
    pub(super) fn immutable(&self, old: &Value, paths: &[&'a str]) {
        for field in self.changed(old, paths) {
            field.invalid("field is immutable");
        }
    }

    /// Returns the fields at `paths` that differ from those of `old`.
    pub(super) fn changed(&self, old: &Value, paths: &[&'a str]) -> Vec<Self> {
        let changed =
            paths.iter().filter(|path| !same(value_at(old, path), value_at(self.value, path)));
        changed.map(|path| self.get(path)).collect()
    }
}

/// Compares two values as Kubernetes does: a missing field, null and an empty list are equal.
pub(super) fn same(left: &Value, right: &Value) -> bool {
    same_except(left, right, &[])
}

/// Like [`same`], ignoring the named fields of the two objects.
pub(super) fn same_except(left: &Value, right: &Value, ignored: &[&str]) -> bool {
    match (left, right) {
        (Value::Object(ours), Value::Object(theirs)) => {
            let added = theirs.keys().filter(|key| !ours.contains_key(*key));
            let mut keys = ours.keys().chain(added).filter(|key| !ignored.contains(&key.as_str()));
            keys.all(|key| same(&left[key], &right[key]))
        }
        (Value::Array(ours), Value::Array(theirs)) => {
            ours.len() == theirs.len() && ours.iter().zip(theirs).all(|(a, b)| same(a, b))
        }
        (Value::Array(items), Value::Null) | (Value::Null, Value::Array(items)) => items.is_empty(),
        _ => left == right,
    }
}
