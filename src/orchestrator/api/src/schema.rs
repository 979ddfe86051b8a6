//! Schemas of all API types.

/// The type of a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldType {
    /// A string.
    String,
    /// A fixed-width integer.
    Integer {
        /// 32 or 64.
        bits: u8,
    },
    /// A floating-point number.
    Number,
    /// A boolean.
    Boolean,
    /// Bytes; base64 in JSON.
    Bytes,
    /// A timestamp with second precision.
    Time,
    /// A timestamp with microsecond precision.
    MicroTime,
    /// A quantity such as `100m` or `1Gi`.
    Quantity,
    /// An integer or a string.
    IntOrString,
    /// Arbitrary JSON.
    Any,
    /// A managed field set.
    FieldsV1,
    /// An object, identified by its index in the schema table.
    Object(usize),
    /// A list.
    List(&'static FieldType),
    /// A map with string keys.
    Map(&'static FieldType),
}

/// How a strategic merge patch treats a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Merge {
    /// Objects are merged and all other values are replaced.
    Plain,
    /// List items are merged by this key, or by value if the key is empty.
    ByKey(&'static str),
    /// The whole value is replaced.
    Replace,
}

/// One field of a type.
#[derive(Debug)]
pub struct Field {
    /// The JSON name.
    pub name: &'static str,
    /// The type of the value.
    pub field_type: FieldType,
    /// The protobuf field number.
    pub number: u32,
    /// Protobuf field number of the enclosing message if that message is inlined in JSON; otherwise
    /// 0. If that message is inlined in turn, the outer number is in the next higher byte.
    pub inline_number: u32,
    /// Whether the field is `omitempty`.
    pub omit_empty: bool,
    /// Whether the field is required.
    pub is_required: bool,
    /// The strategic merge patch strategy.
    pub merge: Merge,
    /// Whether the patch strategy includes `retainKeys`.
    pub retains_keys: bool,
    /// Keys that identify list items for server-side apply.
    pub map_keys: &'static [&'static str],
    /// Whether server-side apply treats the list as a set.
    pub is_set: bool,
    /// Whether server-side apply treats the field as atomic.
    pub is_atomic: bool,
}

/// The schema of an object type.
#[derive(Debug)]
pub struct Schema {
    /// The qualified type name, such as `core.v1.Pod`.
    pub name: &'static str,
    /// Whether server-side apply treats the type as atomic.
    pub is_atomic: bool,
    /// The fields, sorted by name.
    pub fields: &'static [Field],
}

include!(concat!(env!("OUT_DIR"), "/types.rs"));

impl Schema {
    /// Looks up a schema by name.
    #[must_use]
    pub fn by_name(name: &str) -> Option<&'static Self> {
        let index = TYPES.binary_search_by(|schema| schema.name.cmp(name)).ok()?;
        TYPES.get(index)
    }

    /// Returns the schema that a [`FieldType::Object`] refers to.
    #[must_use]
    pub fn by_index(index: usize) -> &'static Self {
        &TYPES[index]
    }

    /// Looks up a field by name.
    #[must_use]
    pub fn field(&self, name: &str) -> Option<&'static Field> {
        let index = self.fields.binary_search_by(|field| field.name.cmp(name)).ok()?;
        self.fields.get(index)
    }

    /// Returns the unqualified type name used in Go error messages.
    #[must_use]
    pub fn go_name(&self) -> &'static str {
        self.name.rsplit('.').next().unwrap_or(self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_resource_has_a_sorted_schema() {
        for resource in crate::kinds::builtin() {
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
        assert_eq!(volume.field("emptyDir").unwrap().inline_number, 2, "inlined from VolumeSource");
    }
}
