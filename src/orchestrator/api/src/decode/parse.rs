//! Parses JSON with limits on depth and size, and reports duplicate fields.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use super::{DEPTH_MAX, DecodeError, FieldWarnings, WARNINGS_MAX, count_object};
use crate::schema::Path;

/// Parses JSON and reports duplicate fields. The last occurrence wins.
///
/// # Errors
/// [`DecodeError::Syntax`].
pub fn json(body: &[u8]) -> Result<(Value, FieldWarnings), DecodeError> {
    embedded_json(body, &mut 0)
}

/// Like [`json`], for a part of a body. `objects` counts the objects of the whole body.
pub(crate) fn embedded_json(
    body: &[u8],
    objects: &mut usize,
) -> Result<(Value, FieldWarnings), DecodeError> {
    let mut reader = serde_json::Deserializer::from_slice(body);
    let syntax_error = |error: serde_json::Error| DecodeError::Syntax(error.to_string());
    let parsed = parse(&mut reader, objects, &[]).map_err(syntax_error)?;
    reader.end().map_err(syntax_error)?;
    Ok(parsed)
}

/// Like [`json`], for any self-describing format.
///
/// # Errors
/// The reader's error if the input is malformed, too deep or has too many objects.
pub fn deserialize<'de, D: Deserializer<'de>>(
    reader: D,
) -> Result<(Value, FieldWarnings), D::Error> {
    parse(reader, &mut 0, &[])
}

/// Sorts the `warnings` about a JSON body by their position in it, as Go's decoder reports them.
/// Leaves those of another format, or of a body of over 64 KiB, as they are.
pub fn sort_warnings(body: &[u8], warnings: &mut FieldWarnings) {
    // This formats the path of every field, which a deep body makes long.
    if warnings.len() > 1
        && body.len() <= 64 << 10
        && let Ok((_, found)) =
            parse(&mut serde_json::Deserializer::from_slice(body), &mut 0, warnings)
    {
        warnings.sort_by_cached_key(|warning| {
            found.iter().position(|it| it == warning).unwrap_or(usize::MAX)
        });
    }
}

fn parse<'de, D: Deserializer<'de>>(
    reader: D,
    objects: &mut usize,
    unknown: &[String],
) -> Result<(Value, FieldWarnings), D::Error> {
    let (warnings, unknown) = (FieldWarnings::new(), unknown.to_vec());
    let mut state = State { warnings, unknown, objects: *objects, lists: 0 };
    let value = ValueSeed { state: &mut state, path: Path::ROOT, depth: 0 }.deserialize(reader);
    *objects = state.objects;
    Ok((value?, state.warnings))
}

struct State {
    warnings: FieldWarnings,
    /// Warnings about unknown fields, each of which moves to `warnings` when its field is reached.
    unknown: FieldWarnings,
    objects: usize,
    /// Those with items, which take over 100 bytes for two of input.
    lists: usize,
}

struct ValueSeed<'a> {
    state: &'a mut State,
    path: Path<'a>,
    depth: usize,
}

impl<'de> DeserializeSeed<'de> for ValueSeed<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<Value, D::Error> {
        reader.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ValueSeed<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        if self.depth >= DEPTH_MAX {
            return Err(A::Error::custom("exceeded max depth"));
        }
        let mut list = Vec::new();
        loop {
            let path = self.path.index(list.len());
            let next = ValueSeed { state: self.state, path, depth: self.depth + 1 };
            match items.next_element_seed(next)? {
                Some(item) => list.push(item),
                None => return Ok(Value::Array(list)),
            }
            if list.len() == 1 {
                count_object(&mut self.state.lists).map_err(A::Error::custom)?;
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        if self.depth >= DEPTH_MAX {
            return Err(A::Error::custom("exceeded max depth"));
        }
        let mut map = Map::new();
        while let Some(key) = entries.next_key::<String>()? {
            // Empty objects, of which `managedFields` has many, allocate nothing.
            if map.is_empty() {
                count_object(&mut self.state.objects).map_err(A::Error::custom)?;
            }
            let path = self.path.field(&key);
            let State { warnings, unknown, .. } = &mut *self.state;
            if map.contains_key(&key) && warnings.len() < WARNINGS_MAX {
                warnings.push(format!("duplicate field \"{path}\""));
            } else if !unknown.is_empty() {
                let warning = format!("unknown field \"{path}\"");
                warnings.extend(unknown.extract_if(.., |it| *it == warning));
            }
            let next = ValueSeed { state: self.state, path, depth: self.depth + 1 };
            let value = entries.next_value_seed(next)?;
            map.insert(key, value);
        }
        Ok(Value::Object(map))
    }
}
