//! The shape of every type that is read or written.

/// What stands in a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldType {
    /// Text.
    String,
    /// A whole number of so many bits.
    Integer {
        /// 32 or 64.
        bits: u8,
    },
    /// A number with a fraction.
    Number,
    /// True or false.
    Boolean,
    /// Bytes; base64 in JSON.
    Bytes,
    /// A time in whole seconds.
    Time,
    /// A time in microseconds.
    MicroTime,
    /// An amount such as `100m` or `1Gi`.
    Quantity,
    /// A number or a text.
    IntOrString,
    /// Anything at all.
    Any,
    /// Fields of somebody (`FieldsV1`).
    FieldsV1,
    /// Another type, by its place in the table.
    Object(usize),
    /// Many of one shape.
    List(&'static FieldType),
    /// Values of one shape by name.
    Map(&'static FieldType),
}

/// What a strategic merge patch does to a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Merge {
    /// Objects merge, everything else is replaced.
    Plain,
    /// A list merges: by this field of its objects, or by value where it is empty.
    ByKey(&'static str),
    /// It is replaced as a whole.
    Replace,
}

/// One field of a type.
#[derive(Debug)]
pub struct Field {
    /// Its name in JSON.
    pub name: &'static str,
    /// What stands in it.
    pub field_type: FieldType,
    /// Its number in protobuf.
    pub number: u32,
    /// The number of the message around it in protobuf, where JSON has none; else 0.
    pub inline_number: u32,
    /// JSON leaves it out where it is zero or empty.
    pub omit_empty: bool,
    /// It must be there.
    pub is_required: bool,
    /// How patches merge it.
    pub merge: Merge,
    /// A patch drops the keys that it does not retain.
    pub retains_keys: bool,
    /// What tells its items apart for server-side apply.
    pub map_keys: &'static [&'static str],
    /// Its items are a set for server-side apply.
    pub is_set: bool,
    /// Server-side apply takes it as a whole.
    pub is_atomic: bool,
}

/// One type.
#[derive(Debug)]
pub struct Schema {
    /// Such as `core.v1.Pod`.
    pub name: &'static str,
    /// Server-side apply takes it as a whole.
    pub is_atomic: bool,
    /// In the order of their names.
    pub fields: &'static [Field],
}

include!(concat!(env!("OUT_DIR"), "/types.rs"));

impl Schema {
    /// The type of this name.
    #[must_use]
    pub fn by_name(name: &str) -> Option<&'static Self> {
        let index = TYPES.binary_search_by(|schema| schema.name.cmp(name)).ok()?;
        TYPES.get(index)
    }

    /// The type at a place that [`FieldType::Object`] names.
    #[must_use]
    pub fn by_index(index: usize) -> &'static Self {
        &TYPES[index]
    }

    /// The field of this name.
    #[must_use]
    pub fn field(&self, name: &str) -> Option<&'static Field> {
        let index = self.fields.binary_search_by(|field| field.name.cmp(name)).ok()?;
        self.fields.get(index)
    }

    /// The name that Go's messages have for it: the last part.
    #[must_use]
    pub fn go_name(&self) -> &'static str {
        self.name.rsplit('.').next().unwrap_or(self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::RESOURCES;

    #[test]
    fn every_resource_has_a_sorted_schema() {
        for resource in RESOURCES {
            let found = Schema::by_name(&resource.schema_name());
            assert!(found.is_some_and(|schema| schema.field("metadata").is_some()), "{resource:?}");
        }
        for schema in &TYPES {
            assert!(schema.fields.is_sorted_by_key(|field| field.name), "{}", schema.name);
        }
    }

    #[test]
    fn includes_merge_and_protobuf_metadata() {
        let spec = Schema::by_name("core.v1.PodSpec").unwrap();
        let containers = spec.field("containers").unwrap();
        assert_eq!((containers.merge, containers.number), (Merge::ByKey("name"), 2));
        assert!(containers.is_required);
        for (type_name, field) in [
            ("Pod", "metadata"),
            ("ConfigMapKeySelector", "name"),
            ("LocalObjectReference", "name"),
        ] {
            let schema = Schema::by_name(&format!("core.v1.{type_name}")).unwrap();
            assert!(!schema.field(field).unwrap().is_required, "{} {field}", schema.name);
        }
        let volume = Schema::by_name("core.v1.Volume").unwrap();
        assert_eq!(
            volume.field("emptyDir").unwrap().inline_number,
            2,
            "protobuf has a message around it"
        );
    }
}
