//! Run-time values, and the meter through which they are read, compared and converted.

use std::{cmp::Ordering, collections::HashMap, rc::Rc, sync::Arc};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use kube_cel::cel::{
    Value as Scalar,
    objects::{Key, OptionalValue},
};
use serde_json::Value as Json;

use super::{Declaration, Error, Type, functions};

/// A value. Lists and objects of the input are borrowed, so that reading a field copies nothing.
#[derive(Clone)]
pub(super) enum Value<'a> {
    /// A value of the `cel` crate other than a list, map or optional.
    Scalar(Scalar),
    Str(&'a str),
    /// A JSON array or object.
    Json(&'a Json, Option<&'a dyn Declaration>),
    /// The items, and the result of [`Value::depth`].
    List(Rc<Vec<Value<'a>>>, usize),
    /// The entries, and the result of [`Value::depth`].
    Map(Rc<Vec<(Value<'a>, Value<'a>)>>, usize),
    Optional(Option<Rc<Value<'a>>>),
    Type(&'static str),
    /// A variable of a policy that has failed, which matters only to the expressions that read it.
    Failed(Rc<Error>),
}

impl From<bool> for Value<'_> {
    fn from(value: bool) -> Self {
        Self::Scalar(Scalar::Bool(value))
    }
}

impl From<usize> for Value<'_> {
    fn from(value: usize) -> Self {
        Self::Scalar(Scalar::Int(i64::try_from(value).unwrap_or(i64::MAX)))
    }
}

impl From<String> for Value<'_> {
    fn from(value: String) -> Self {
        Self::Scalar(value.into())
    }
}

impl<'a> Value<'a> {
    pub(super) fn optional(value: Option<Self>) -> Self {
        Self::Optional(value.map(Rc::new))
    }

    pub(super) fn list(items: Vec<Self>) -> Self {
        let depth = items.iter().map(Self::depth).max().unwrap_or(0);
        Self::List(Rc::new(items), depth + 1)
    }

    pub(super) fn map(entries: Vec<(Self, Self)>) -> Self {
        let depth = entries.iter().map(|(key, value)| key.depth().max(value.depth())).max();
        Self::Map(Rc::new(entries), depth.unwrap_or(0) + 1)
    }

    /// Returns how deeply constructed values are nested. Comparing and dropping recurse that deep.
    pub(super) fn depth(&self) -> usize {
        match self {
            Self::List(_, depth) | Self::Map(_, depth) => *depth,
            Self::Optional(Some(value)) => value.depth() + 1,
            _ => 0,
        }
    }

    pub(super) fn to_bool(&self) -> Result<bool, Error> {
        match self {
            Self::Scalar(Scalar::Bool(value)) => Ok(*value),
            _ => Err(Error::NoSuchOverload),
        }
    }

    pub(super) fn to_str(&self) -> Result<&str, Error> {
        match self {
            Self::Str(text) => Ok(text),
            Self::Scalar(Scalar::String(text)) => Ok(text),
            _ => Err(Error::NoSuchOverload),
        }
    }

    pub(super) fn to_optional(&self) -> Result<Option<Self>, Error> {
        match self {
            Self::Optional(value) => Ok(value.as_deref().cloned()),
            _ => Err(Error::NoSuchOverload),
        }
    }

    /// Returns the length of a string or of bytes, and 0 for any other value.
    pub(super) fn byte_count(&self) -> usize {
        match self {
            Self::Scalar(Scalar::Bytes(bytes)) => bytes.len(),
            other => other.to_str().map_or(0, str::len),
        }
    }

    pub(super) fn list_len(&self) -> Option<usize> {
        match self {
            Self::Json(Json::Array(items), _) => Some(items.len()),
            Self::List(items, _) => Some(items.len()),
            _ => None,
        }
    }

    pub(super) fn map_len(&self) -> Option<usize> {
        match self {
            Self::Json(Json::Object(fields), _) => Some(fields.len()),
            Self::Map(entries, _) => Some(entries.len()),
            _ => None,
        }
    }

    /// Returns whether this is an object with declared fields, as opposed to a map.
    pub(super) fn is_object(&self) -> bool {
        matches!(self, Self::Json(_, Some(declaration)) if declaration.cel_type() == Type::Object)
    }

    pub(super) fn type_name(&self) -> &'static str {
        match self {
            Self::Str(_) | Self::Scalar(Scalar::String(_)) => "string",
            Self::Scalar(Scalar::Bool(_)) => "bool",
            Self::Scalar(Scalar::Bytes(_)) => "bytes",
            Self::Scalar(Scalar::Float(_)) => "double",
            Self::Scalar(Scalar::Int(_)) => "int",
            Self::Scalar(Scalar::UInt(_)) => "uint",
            Self::Scalar(Scalar::Null) => "null_type",
            Self::Scalar(Scalar::Duration(_)) => "google.protobuf.Duration",
            Self::Scalar(Scalar::Timestamp(_)) => "google.protobuf.Timestamp",
            Self::Scalar(_) => "opaque",
            Self::List(..) | Self::Json(Json::Array(_), _) => "list",
            Self::Map(..) | Self::Json(..) => "map",
            Self::Optional(_) => "optional_type",
            Self::Type(_) => "type",
            Self::Failed(_) => "error",
        }
    }
}

/// The remaining cost of an evaluation.
pub(super) struct Meter {
    pub(super) left: usize,
}

impl Meter {
    pub(super) fn charge(&mut self, cost: usize) -> Result<(), Error> {
        let left = self.left.checked_sub(cost);
        self.left = left.unwrap_or(0);
        left.map(drop).ok_or(Error::CostLimit)
    }

    /// Charges for reading or writing text.
    pub(super) fn charge_bytes(&mut self, bytes: usize) -> Result<(), Error> {
        self.charge(bytes / 10)
    }

    /// Wraps a JSON value in the type that its schema gives it.
    pub(super) fn read<'a>(
        &mut self,
        json: &'a Json,
        declaration: Option<&'a dyn Declaration>,
    ) -> Result<Value<'a>, Error> {
        let declared = declaration.map_or(Type::Dyn, Declaration::cel_type);
        Ok(Value::Scalar(match (json, declared) {
            (Json::Null, _) => Scalar::Null,
            (Json::Bool(value), _) => Scalar::Bool(*value),
            (Json::Number(number), _) => match number.as_i64() {
                Some(integer) if declared != Type::Double => Scalar::Int(integer),
                _ => Scalar::Float(number.as_f64().unwrap_or(f64::NAN)),
            },
            (Json::String(text), Type::Bytes) => {
                self.charge_bytes(text.len())?;
                let bytes = STANDARD.decode(text);
                bytes.map_err(|_| Error::Evaluation("invalid base64".to_owned()))?.into()
            }
            (Json::String(text), Type::Duration) => functions::duration(text, true, self)?,
            (Json::String(text), Type::Timestamp) if text.len() == "2006-01-02".len() => {
                functions::timestamp(&format!("{text}T00:00:00Z"), self)?
            }
            (Json::String(text), Type::Timestamp) => functions::timestamp(text, self)?,
            (Json::String(text), _) => return Ok(Value::Str(text)),
            _ => return Ok(Value::Json(json, declaration)),
        }))
    }

    /// Returns the item or map value at `key`. A null field of an object counts as absent.
    pub(super) fn get<'a>(
        &mut self,
        container: &Value<'a>,
        key: &Value<'_>,
    ) -> Result<Option<Value<'a>>, Error> {
        let index = || match key {
            Value::Scalar(Scalar::Int(index)) => Ok(usize::try_from(*index).unwrap_or(usize::MAX)),
            Value::Scalar(Scalar::UInt(index)) => Ok(usize::try_from(*index).unwrap_or(usize::MAX)),
            _ => Err(Error::NoSuchOverload),
        };
        match container {
            Value::Json(Json::Object(fields), declaration) => {
                let Ok(name) = key.to_str() else { return Ok(None) };
                self.charge(name.len() / 64)?;
                let field =
                    fields.get(name).filter(|field| !field.is_null() || !container.is_object());
                let declaration = declaration.and_then(|declaration| declaration.field(name));
                field.map(|field| self.read(field, declaration)).transpose()
            }
            Value::Json(Json::Array(items), declaration) => {
                let declaration = declaration.and_then(Declaration::element);
                items.get(index()?).map(|item| self.read(item, declaration)).transpose()
            }
            Value::List(items, _) => Ok(items.get(index()?).cloned()),
            Value::Map(entries, _) => {
                for (candidate, value) in entries.iter() {
                    if self.equal(candidate, key)? {
                        return Ok(Some(value.clone()));
                    }
                }
                Ok(None)
            }
            _ => Err(Error::NoSuchOverload),
        }
    }

    pub(super) fn items<'a>(&mut self, list: &Value<'a>) -> Result<Rc<Vec<Value<'a>>>, Error> {
        match list {
            Value::List(items, _) => Ok(Rc::clone(items)),
            Value::Json(Json::Array(items), declaration) => {
                self.charge(items.len())?;
                let declaration = declaration.and_then(Declaration::element);
                let items = items.iter().map(|item| self.read(item, declaration));
                Ok(Rc::new(items.collect::<Result<_, _>>()?))
            }
            _ => Err(Error::NoSuchOverload),
        }
    }

    /// Returns the keys and values of a map or object.
    pub(super) fn entries<'a>(
        &mut self,
        map: &Value<'a>,
    ) -> Result<Rc<Vec<(Value<'a>, Value<'a>)>>, Error> {
        match map {
            Value::Map(entries, _) => Ok(Rc::clone(entries)),
            Value::Json(Json::Object(fields), declaration) => {
                self.charge(fields.len())?;
                let is_closed = map.is_object()
                    && !declaration.is_some_and(Declaration::preserves_unknown_fields);
                let mut entries = Vec::with_capacity(fields.len());
                for (name, value) in fields {
                    let declaration = declaration.and_then(|declaration| declaration.field(name));
                    if declaration.is_some() || !is_closed {
                        entries.push((Value::Str(name), self.read(value, declaration)?));
                    }
                }
                Ok(Rc::new(entries))
            }
            _ => Err(Error::NoSuchOverload),
        }
    }

    pub(super) fn contains(&mut self, list: &[Value<'_>], item: &Value<'_>) -> Result<bool, Error> {
        for candidate in list {
            if self.equal(candidate, item)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(super) fn contains_all(
        &mut self,
        list: &[Value<'_>],
        items: &[Value<'_>],
    ) -> Result<bool, Error> {
        for item in items {
            if !self.contains(list, item)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub(super) fn equal(&mut self, left: &Value<'_>, right: &Value<'_>) -> Result<bool, Error> {
        self.charge(1 + left.byte_count().min(right.byte_count()) / 100)?;
        if let (Ok(left), Ok(right)) = (left.to_str(), right.to_str()) {
            return Ok(left == right);
        }
        match (left, right) {
            (Value::Scalar(left @ Scalar::Opaque(_)), Value::Scalar(right)) => {
                functions::guarded(|| Ok(left == right))
            }
            (Value::Scalar(left), Value::Scalar(right)) => Ok(left == right),
            (Value::Type(left), Value::Type(right)) => Ok(left == right),
            (Value::Optional(Some(left)), Value::Optional(Some(right))) => self.equal(left, right),
            (Value::Optional(None), Value::Optional(None)) => Ok(true),
            _ if left.list_len().is_some() && left.list_len() == right.list_len() => {
                self.equal_lists(left, right)
            }
            _ if left.map_len().is_some() && right.map_len().is_some() => {
                self.equal_maps(left, right)
            }
            _ => Ok(false),
        }
    }

    fn equal_lists(&mut self, left: &Value<'_>, right: &Value<'_>) -> Result<bool, Error> {
        let is_unordered = matches!(left, Value::Json(_, Some(list)) if list.is_unordered());
        let (left, right) = (self.items(left)?, self.items(right)?);
        for (index, (a, b)) in left.iter().zip(right.iter()).enumerate() {
            if !self.equal(a, b)? {
                // The items of a set or map list are distinct.
                return Ok(is_unordered && self.contains_all(&right[index..], &left[index..])?);
            }
        }
        Ok(true)
    }

    fn equal_maps(&mut self, left: &Value<'_>, right: &Value<'_>) -> Result<bool, Error> {
        let entries = self.entries(left)?;
        if entries.len() != self.entries(right)?.len() {
            return Ok(false);
        }
        for (key, value) in entries.iter() {
            let other = self.get(right, key)?;
            let is_equal = match &other {
                Some(other) => self.equal(value, other)?,
                None => right.is_object() && matches!(value, Value::Scalar(Scalar::Null)),
            };
            if !is_equal {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub(super) fn compare(
        &mut self,
        left: &Value<'_>,
        right: &Value<'_>,
    ) -> Result<Ordering, Error> {
        self.charge(1 + left.byte_count().min(right.byte_count()) / 100)?;
        match (left, right) {
            (Value::Scalar(Scalar::Bytes(left)), Value::Scalar(Scalar::Bytes(right))) => {
                Ok(left.cmp(right))
            }
            (Value::Scalar(left), Value::Scalar(right)) => {
                left.partial_cmp(right).ok_or(Error::NoSuchOverload)
            }
            _ => Ok(left.to_str()?.cmp(right.to_str()?)),
        }
    }

    /// Copies a value for a library function, which makes further copies.
    pub(super) fn export(&mut self, value: &Value<'_>) -> Result<Scalar, Error> {
        self.charge(4 + value.byte_count() / 10)?;
        Ok(match value {
            Value::Scalar(scalar) => scalar.clone(),
            Value::Str(text) | Value::Type(text) => (*text).into(),
            Value::Optional(None) => Scalar::Opaque(Arc::new(OptionalValue::none())),
            Value::Optional(Some(inner)) => {
                Scalar::Opaque(Arc::new(OptionalValue::of(self.export(inner)?)))
            }
            _ if value.list_len().is_some() => {
                let items = self.items(value)?;
                let items = items.iter().map(|item| self.export(item));
                Scalar::List(Arc::new(items.collect::<Result<_, _>>()?))
            }
            _ => {
                let mut map = HashMap::<Key, Scalar>::new();
                for (key, value) in self.entries(value)?.iter() {
                    let key = self.export(key)?.try_into().map_err(|_| Error::NoSuchOverload)?;
                    map.insert(key, self.export(value)?);
                }
                map.into()
            }
        })
    }

    /// Converts the result of a library function.
    pub(super) fn import<'a>(&mut self, value: &Scalar) -> Result<Value<'a>, Error> {
        let imported = match value {
            Scalar::List(items) => {
                Value::list(items.iter().map(|item| self.import(item)).collect::<Result<_, _>>()?)
            }
            Scalar::Map(map) => {
                let mut sorted: Vec<_> = map.map.iter().collect();
                sorted.sort_by(|a, b| a.0.cmp(b.0));
                let entries = sorted
                    .into_iter()
                    .map(|(key, value)| Ok((self.import(&key.into())?, self.import(value)?)));
                Value::map(entries.collect::<Result<_, Error>>()?)
            }
            Scalar::Opaque(opaque) => match opaque.downcast_ref::<OptionalValue>() {
                Some(optional) => {
                    Value::optional(optional.value().map(|inner| self.import(inner)).transpose()?)
                }
                None => Value::Scalar(value.clone()),
            },
            other => Value::Scalar(other.clone()),
        };
        self.charge(1 + imported.byte_count() / 10)?;
        Ok(imported)
    }
}
