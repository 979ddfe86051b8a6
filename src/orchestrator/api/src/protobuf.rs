//! Objects in Kubernetes' protobuf form: what kubectl's typed commands send.
//!
//! Four bytes `k8s\0`, then a message with the kind (1) and the object (2). Fields are found by their numbers in the
//! table of shapes; unknown numbers are skipped, as they come from newer clients.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Map, Value};

use crate::{
    kinds::shape_of,
    schema::{Shape, Type},
    time,
};

/// The first bytes of a body.
pub const MAGIC: &[u8] = b"k8s\0";
/// Deepest nesting of messages.
const DEPTH_MAX: usize = 100;

/// Bytes that are not what they should be.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// The first bytes are others.
    #[error(
        "provided data does not appear to be a protobuf message, expected prefix [107 56 115 0]"
    )]
    Magic,
    /// A message ends too early or has a field of another type.
    #[error("the protobuf message is damaged")]
    Damaged,
    /// A kind that is not served.
    #[error("no kind \"{kind}\" is registered for version \"{api_version}\"")]
    Kind {
        /// Such as `apps/v1`.
        api_version: String,
        /// Such as `Deployment`.
        kind: String,
    },
}

/// A field as it lies on the wire.
#[derive(Clone, Copy)]
enum Wire<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Reads fields one after the other.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn varint(&mut self) -> Option<u64> {
        let mut value = 0;
        for shift in (0..70).step_by(7) {
            let (first, rest) = self.0.split_first()?;
            self.0 = rest;
            value |= u64::from(first & 0x7f).checked_shl(shift).unwrap_or(0);
            if first & 0x80 == 0 {
                return Some(value);
            }
        }
        None
    }

    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(taken)
    }

    fn next(&mut self) -> Result<Option<(u32, Wire<'a>)>, Malformed> {
        if self.0.is_empty() {
            return Ok(None);
        }
        self.field().map(Some).ok_or(Malformed::Damaged)
    }

    fn field(&mut self) -> Option<(u32, Wire<'a>)> {
        let key = self.varint()?;
        let number = u32::try_from(key >> 3).ok()?;
        let value = match key & 7 {
            0 => Wire::Number(self.varint()?),
            1 => Wire::Number(u64::from_le_bytes(self.take(8)?.try_into().ok()?)),
            2 => {
                let length = usize::try_from(self.varint()?).ok()?;
                Wire::Bytes(self.take(length)?)
            }
            5 => Wire::Number(u32::from_le_bytes(self.take(4)?.try_into().ok()?).into()),
            _ => return None,
        };
        Some((number, value))
    }
}

fn text(bytes: &[u8]) -> Result<&str, Malformed> {
    std::str::from_utf8(bytes).map_err(|_| Malformed::Damaged)
}

/// One field of a small message.
fn part(message: &[u8], wanted: u32) -> Result<Option<Wire<'_>>, Malformed> {
    let mut reader = Reader(message);
    let mut found = None;
    while let Some((number, value)) = reader.next()? {
        if number == wanted {
            found = Some(value);
        }
    }
    Ok(found)
}

fn text_part(message: &[u8], wanted: u32) -> Result<String, Malformed> {
    match part(message, wanted)? {
        Some(Wire::Bytes(bytes)) => Ok(text(bytes)?.to_owned()),
        Some(Wire::Number(_)) => Err(Malformed::Damaged),
        None => Ok(String::new()),
    }
}

/// An object as JSON, with `apiVersion` and `kind`.
///
/// # Errors
/// [`Malformed`].
pub fn decode(body: &[u8]) -> Result<Value, Malformed> {
    let envelope = body.strip_prefix(MAGIC).ok_or(Malformed::Magic)?;
    let Some(Wire::Bytes(of_type)) = part(envelope, 1)? else { return Err(Malformed::Damaged) };
    let (api_version, kind) = (text_part(of_type, 1)?, text_part(of_type, 2)?);
    let object = match part(envelope, 2)? {
        Some(Wire::Bytes(object)) => object,
        Some(Wire::Number(_)) => return Err(Malformed::Damaged),
        None => &[],
    };
    let Some(shape) = shape(&api_version, &kind) else {
        return Err(Malformed::Kind { api_version, kind });
    };
    let mut fields = message(object, shape, 0, 0)?;
    fields.insert("apiVersion".to_owned(), api_version.into());
    fields.insert("kind".to_owned(), kind.into());
    Ok(Value::Object(fields))
}

fn shape(api_version: &str, kind: &str) -> Option<&'static Type> {
    let (group, version) = api_version.rsplit_once('/').unwrap_or(("", api_version));
    let of_group = Type::named(&shape_of(group, version, kind));
    // Options are sent under the group whose object they are about.
    of_group
        .or_else(|| kind.ends_with("Options").then(|| Type::named(&format!("meta.v1.{kind}")))?)
}

/// The fields of a message; `within` is the number of an inner message whose fields JSON has among its owner's.
fn message(
    bytes: &[u8],
    shape: &'static Type,
    within: u32,
    depth: usize,
) -> Result<Map<String, Value>, Malformed> {
    if depth > DEPTH_MAX {
        return Err(Malformed::Damaged);
    }
    let mut fields = Map::new();
    let mut reader = Reader(bytes);
    while let Some((number, wire)) = reader.next()? {
        let known = |field: &&_| {
            let field: &crate::schema::Field = field;
            field.number == number && field.within == within && field.number != 0
        };
        let Some(field) = shape.fields.iter().find(known) else {
            let is_inner = within == 0 && shape.fields.iter().any(|field| field.within == number);
            if let (true, Wire::Bytes(inner)) = (is_inner, wire) {
                fields.append(&mut message(inner, shape, number, depth + 1)?);
            }
            continue;
        };
        match field.shape {
            Shape::List(inner) => {
                let item = value(wire, *inner, depth)?;
                let list = fields.entry(field.name).or_insert_with(|| Value::Array(Vec::new()));
                if let (Value::Array(items), Some(item)) = (list, item) {
                    items.push(item);
                }
            }
            Shape::Map(inner) => {
                let Wire::Bytes(entry) = wire else { return Err(Malformed::Damaged) };
                let name = text_part(entry, 1)?;
                let wire = part(entry, 2)?.unwrap_or(Wire::Bytes(&[]));
                let item = value(wire, *inner, depth)?.unwrap_or_else(|| "".into());
                let map = fields.entry(field.name).or_insert_with(|| Value::Object(Map::new()));
                if let Value::Object(entries) = map {
                    entries.insert(name, item);
                }
            }
            shape => {
                if let Some(value) = value(wire, shape, depth)? {
                    fields.insert(field.name.to_owned(), value);
                }
            }
        }
    }
    Ok(fields)
}

/// One value; `None` for a time that is not set.
fn value(wire: Wire<'_>, shape: Shape, depth: usize) -> Result<Option<Value>, Malformed> {
    Ok(Some(match (shape, wire) {
        (Shape::Integer { .. }, Wire::Number(number)) => number.cast_signed().into(),
        (Shape::Boolean, Wire::Number(number)) => (number != 0).into(),
        (Shape::Number, Wire::Number(number)) => f64::from_bits(number).into(),
        (Shape::Text, Wire::Bytes(bytes)) => text(bytes)?.into(),
        (Shape::Bytes, Wire::Bytes(bytes)) => STANDARD.encode(bytes).into(),
        (Shape::Quantity, Wire::Bytes(bytes)) => text_part(bytes, 1)?.into(),
        (Shape::Time | Shape::MicroTime, Wire::Bytes(bytes)) => {
            if bytes.is_empty() {
                return Ok(None);
            }
            let number = |wanted| match part(bytes, wanted) {
                Ok(Some(Wire::Number(number))) => Ok(number.cast_signed()),
                Ok(None) => Ok(0),
                _ => Err(Malformed::Damaged),
            };
            let (seconds, nanos) = (number(1)?, number(2)?);
            match shape {
                Shape::Time => time::format(seconds).into(),
                _ => time::format_micro(seconds * 1_000_000 + nanos / 1000).into(),
            }
        }
        (Shape::IntOrText, Wire::Bytes(bytes)) => match part(bytes, 1)? {
            Some(Wire::Number(1)) => text_part(bytes, 3)?.into(),
            _ => match part(bytes, 2)? {
                Some(Wire::Number(number)) => number.cast_signed().into(),
                _ => 0.into(),
            },
        },
        (Shape::Any | Shape::Fields, Wire::Bytes(bytes)) => match part(bytes, 1)? {
            Some(Wire::Bytes(raw)) => {
                serde_json::from_slice(raw).map_err(|_| Malformed::Damaged)?
            }
            _ => return Ok(None),
        },
        (Shape::Object(place), Wire::Bytes(bytes)) => {
            Value::Object(message(bytes, Type::at(place), 0, depth + 1)?)
        }
        // Only values of maps are lists here: a message around the items.
        (Shape::List(inner), Wire::Bytes(bytes)) => {
            let mut reader = Reader(bytes);
            let mut items = Vec::new();
            while let Some((_, wire)) = reader.next()? {
                items.extend(value(wire, *inner, depth + 1)?);
            }
            Value::Array(items)
        }
        _ => return Err(Malformed::Damaged),
    }))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// A field with bytes.
    fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
        let mut all = vec![number << 3 | 2, u8::try_from(bytes.len()).unwrap()];
        all.extend_from_slice(bytes);
        all
    }

    fn body(api_version: &str, kind: &str, object: &[u8]) -> Vec<u8> {
        let of_type = [field(1, api_version.as_bytes()), field(2, kind.as_bytes())].concat();
        [MAGIC.to_vec(), field(1, &of_type), field(2, object)].concat()
    }

    #[test]
    fn a_config_map_and_a_secret_are_read() {
        let metadata = field(1, &[field(1, b"a"), field(8, b"")].concat());
        let entry = field(2, &[field(1, b"k"), field(2, b"v")].concat());
        let map = decode(&body("v1", "ConfigMap", &[metadata.clone(), entry.clone()].concat()));
        let want = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"k": "v"}});
        assert_eq!(map, Ok(want));
        let secret = decode(&body("v1", "Secret", &[metadata, entry].concat())).unwrap();
        assert_eq!(secret["data"]["k"], "dg==", "bytes are base64");
    }

    #[test]
    fn fields_that_json_inlines_are_found_in_their_message() {
        let source = field(2, &field(2, b""));
        let volume = field(1, &[field(1, b"tmp"), source].concat());
        let pod = decode(&body("v1", "Pod", &field(2, &volume))).unwrap();
        assert_eq!(pod["spec"]["volumes"][0], json!({"name": "tmp", "emptyDir": {}}));
    }

    #[test]
    fn damaged_bodies_are_refused() {
        assert_eq!(decode(b"{}"), Err(Malformed::Magic));
        assert_eq!(decode(b"k8s\0\x0a\x7f"), Err(Malformed::Damaged));
        let unknown = decode(&body("v1", "Nothing", b""));
        assert!(matches!(unknown, Err(Malformed::Kind { .. })));
    }
}
