//! Objects beside sets of fields: which an object has, which differ, and how one object is merged into another.

use serde_json::{Map, Value};

use super::Fields;
use crate::schema::{Field, Shape, Type};

/// Where a value stands: what it should be.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    shape: Shape,
    field: Option<&'static Field>,
}

/// A part of a value: its name in a set, itself, its place.
type Part<'a> = (String, &'a Value, Place);

impl Place {
    pub(super) fn root(shape: &'static Type) -> Self {
        let place = crate::schema::TYPES.iter().position(|one| one.name == shape.name);
        Self { shape: Shape::Object(place.unwrap_or(0)), field: None }
    }

    fn keys(&self) -> &'static [&'static str] {
        self.field.map_or(&[], |field| field.map_keys)
    }

    /// The parts of a value that belong to managers of their own; `None` for one that is taken as a whole.
    fn parts<'a>(&self, value: &'a Value) -> Option<Vec<Part<'a>>> {
        if self.field.is_some_and(|field| field.is_atomic) {
            return None;
        }
        match (self.shape, value) {
            (Shape::Object(place), Value::Object(fields)) => {
                let shape = Type::at(place);
                let part = |(name, value): (&String, &'a Value)| {
                    let field = shape.field(name);
                    let inner = field.map_or(Shape::Any, |field| field.shape);
                    (format!("f:{name}"), value, Self { shape: inner, field })
                };
                (!shape.is_atomic).then(|| fields.iter().map(part).collect())
            }
            (Shape::Map(inner), Value::Object(fields)) => {
                let part = |(name, value): (&String, &'a Value)| {
                    (format!("f:{name}"), value, Self { shape: *inner, field: None })
                };
                Some(fields.iter().map(part).collect())
            }
            (Shape::List(inner), Value::Array(items)) if !self.keys().is_empty() => {
                let part = |item: &'a Value| {
                    (self.key_of(item), item, Self { shape: *inner, field: None })
                };
                Some(items.iter().map(part).collect())
            }
            (Shape::List(_), Value::Array(items))
                if self.field.is_some_and(|field| field.is_set) =>
            {
                let place = Self { shape: Shape::Any, field: None };
                Some(items.iter().map(|item| (format!("v:{item}"), item, place)).collect())
            }
            _ => None,
        }
    }

    /// What tells an item of a list apart.
    fn key_of(&self, item: &Value) -> String {
        let mut keys = Map::new();
        for key in self.keys() {
            match item.get(*key) {
                Some(value) => keys.insert((*key).to_owned(), value.clone()),
                // The one key that has a default.
                None if *key == "protocol" => keys.insert("protocol".to_owned(), "TCP".into()),
                None => None,
            };
        }
        format!("k:{}", Value::Object(keys))
    }
}

/// The fields that a value has.
pub(super) fn of(value: &Value, place: Place) -> Fields {
    let Some(parts) = place.parts(value).filter(|parts| !parts.is_empty()) else {
        return Fields::one();
    };
    let mut fields = Fields::default();
    for (name, value, place) in parts {
        let mut below = of(value, place);
        below.is_in |= name.starts_with("k:");
        fields.put(name, below);
    }
    fields
}

/// What a change did: fields that are new or have another value, and fields that are gone.
pub(super) fn compare(old: &Value, new: &Value, place: Place) -> (Fields, Fields) {
    if old == new {
        return Default::default();
    }
    let (Some(before), Some(after)) = (place.parts(old), place.parts(new)) else {
        return (Fields::one(), Fields::default());
    };
    let (mut changed, mut gone) = (Fields::default(), Fields::default());
    for (name, new, place) in &after {
        match before.iter().find(|(known, ..)| known == name) {
            Some((_, old, _)) => {
                let (below, lost) = compare(old, new, *place);
                changed.put(name.clone(), below);
                gone.put(name.clone(), lost);
            }
            None => {
                let mut below = of(new, *place);
                below.is_in |= matches!(place.shape, Shape::Map(_)) || name.starts_with("k:");
                changed.put(name.clone(), below);
            }
        }
    }
    for (name, old, place) in before {
        if !after.iter().any(|(known, ..)| *known == name) {
            let mut lost = of(old, place);
            lost.is_in = true;
            gone.put(name, lost);
        }
    }
    (changed, gone)
}

/// An object with what another one says put into it.
pub(super) fn merge(live: &Value, applied: &Value, place: Place) -> Value {
    let (Some(before), Some(after)) = (place.parts(live), place.parts(applied)) else {
        return applied.clone();
    };
    let find =
        |name: &str| before.iter().find(|(known, ..)| known == name).map(|(_, value, _)| *value);
    match (live, applied) {
        (Value::Object(live), Value::Object(_)) => {
            let mut merged = live.clone();
            for (name, value, place) in after {
                let value =
                    find(&name).map_or_else(|| value.clone(), |known| merge(known, value, place));
                merged.insert(name.trim_start_matches("f:").to_owned(), value);
            }
            Value::Object(merged)
        }
        _ => {
            let wanted = |name: &str| after.iter().find(|(known, ..)| known == name);
            let kept = before.iter().map(|(name, value, _)| {
                wanted(name)
                    .map_or_else(|| (*value).clone(), |(_, new, place)| merge(value, new, *place))
            });
            let added = after
                .iter()
                .filter(|(name, ..)| find(name).is_none())
                .map(|(_, value, _)| (*value).clone());
            Value::Array(kept.chain(added).collect())
        }
    }
}

/// Removes fields; an item or object stays as long as something in it is kept.
pub(super) fn prune(value: &mut Value, gone: &Fields, kept: &Fields, place: Place) {
    let Some(parts) = place.parts(value) else { return };
    let nothing = Fields::default();
    let mut names = Vec::new();
    let mut left = Vec::new();
    for (name, value, place) in parts {
        let kept = kept.below.get(&name).unwrap_or(&nothing);
        let mut value = value.clone();
        if let Some(gone) = gone.below.get(&name) {
            if kept.is_empty() && (gone.is_in || value.as_object().is_some_and(Map::is_empty)) {
                continue;
            }
            prune(&mut value, gone, kept, place);
        }
        names.push(name);
        left.push(value);
    }
    *value = if value.is_array() {
        Value::Array(left)
    } else {
        let names = names.iter().map(|name| name.trim_start_matches("f:").to_owned());
        Value::Object(names.zip(left).collect())
    };
}
