//! The transcoder's tables of messages, enums and methods.

use std::{collections::HashMap, sync::OnceLock};

use prost::Message as _;
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet,
    field_descriptor_proto::{Label, Type},
};
use tripod_proto as proto;

use super::wire;

/// Maximum fields per message. Sizes the per-object tables on the decoder's stack.
pub(super) const FIELDS_MAX: usize = 16;

/// Highest supported field number, since the tables are indexed by it.
const FIELD_NUMBER_MAX: usize = 1023;

/// etcd 3.6 fields omitted from JSON, because some clients compare entire responses with those of
/// 3.5.
const OMITTED_FIELDS: [(&str, &str); 2] = [
    ("etcdserverpb.StatusResponse", "storageVersion"),
    ("etcdserverpb.SnapshotResponse", "version"),
];

/// Messages that etcd does not have, and in which an unknown name is an error. To ignore a misspelled
/// limit would remove it.
const STRICT_MESSAGES: [&str; 2] = ["etcdserverpb.Quota", "etcdserverpb.QuotaSetRequest"];

/// An error building a [`Schema`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SchemaError {
    /// The input is not a valid `FileDescriptorSet`.
    #[error("cannot decode the descriptors")]
    Descriptors(#[from] prost::DecodeError),
    /// A field or message uses a feature that the transcoder does not support.
    #[error("{name}: {problem}")]
    Unsupported {
        /// Full name of the message or field.
        name: String,
        /// The unsupported feature.
        problem: &'static str,
    },
}

/// A message type of one [`Schema`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageId(pub(super) usize);

/// One RPC.
#[derive(Clone, Debug)]
pub struct Method {
    /// Type of the requests.
    pub input: MessageId,
    /// Type of the responses.
    pub output: MessageId,
    /// The client sends any number of requests.
    pub client_streaming: bool,
    /// The server sends any number of responses.
    pub server_streaming: bool,
}

/// Immutable tables of all messages, enums and methods.
#[derive(Debug)]
pub struct Schema {
    messages: Vec<MessageTable>,
    enums: Vec<EnumTable>,
    message_names: HashMap<String, MessageId>,
    methods: HashMap<String, Method>,
}

#[derive(Debug)]
pub(super) struct MessageTable {
    /// In declaration order, which is the order of the output.
    pub(super) fields: Vec<Field>,
    /// Field number to position in `fields`.
    by_number: Vec<Option<u8>>,
    /// Whether it is one of [`STRICT_MESSAGES`].
    pub(super) is_strict: bool,
}

#[derive(Debug)]
pub(super) struct Field {
    /// Name in the .proto file, `range_end`.
    pub(super) name: Box<[u8]>,
    /// lowerCamelCase name, `rangeEnd`.
    pub(super) camel: Box<[u8]>,
    /// `"range_end":`, ready to print.
    pub(super) label: Box<[u8]>,
    /// Encoded field number and wire type (length-delimited for packed fields).
    pub(super) tag: Box<[u8]>,
    pub(super) kind: Kind,
    pub(super) repeated: bool,
    /// Index of the containing oneof.
    pub(super) oneof: Option<i32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Int64,
    Uint64,
    Int32,
    Uint32,
    Bool,
    Enum(usize),
    Bytes,
    String,
    Message(MessageId),
}

#[derive(Debug)]
pub(super) struct EnumTable {
    pub(super) values: Vec<(Box<str>, i32)>,
}

impl Field {
    /// Returns whether the field uses packed encoding.
    pub(super) fn packed(&self) -> bool {
        self.repeated && self.kind.is_varint()
    }
}

impl Kind {
    pub(super) fn is_varint(self) -> bool {
        !matches!(self, Self::Bytes | Self::String | Self::Message(_))
    }
}

impl MessageTable {
    pub(super) fn by_number(&self, number: u64) -> Option<usize> {
        let slot = self.by_number.get(usize::try_from(number).ok()?)?;
        slot.map(usize::from)
    }
}

impl Schema {
    /// Returns the schema of the built-in etcd API.
    ///
    /// # Panics
    /// Panics if the compiled-in descriptors are unsupported, which the tests rule out.
    pub fn etcd() -> &'static Self {
        static SCHEMA: OnceLock<Schema> = OnceLock::new();
        SCHEMA.get_or_init(|| {
            Self::from_descriptors(proto::DESCRIPTORS).expect("the built-in descriptors are valid")
        })
    }

    /// Builds the tables from an encoded `FileDescriptorSet`.
    ///
    /// # Errors
    /// Returns [`SchemaError::Unsupported`] for maps, groups, extensions and numeric types that
    /// etcd does not use, and [`SchemaError::Descriptors`] for malformed input.
    pub fn from_descriptors(descriptors: &[u8]) -> Result<Self, SchemaError> {
        let set = FileDescriptorSet::decode(descriptors)?;
        let mut types = TypeIndex::default();
        for file in &set.file {
            let package = format!(".{}", file.package());
            types.add_enums(&package, &file.enum_type);
            types.add_messages(&package, &file.message_type);
        }
        let messages = types
            .messages
            .iter()
            .map(|(name, message)| message_table(name, message, &types))
            .collect::<Result<_, _>>()?;
        let methods = methods(&set, &types)?;
        let enums = types.enums.into_iter().map(enum_table).collect();
        Ok(Self { messages, enums, message_names: types.message_names, methods })
    }

    /// Looks up a message type by name, for example `etcdserverpb.PutRequest`.
    pub fn message(&self, name: &str) -> Option<MessageId> {
        self.message_names.get(&format!(".{name}")).copied()
    }

    /// Returns all message types.
    pub fn messages(&self) -> impl Iterator<Item = MessageId> + use<> {
        (0..self.messages.len()).map(MessageId)
    }

    /// Looks up a method by gRPC path, for example `/etcdserverpb.KV/Put`.
    pub fn method(&self, path: &str) -> Option<&Method> {
        self.methods.get(path)
    }

    pub(super) fn table(&self, id: MessageId) -> &MessageTable {
        &self.messages[id.0]
    }

    pub(super) fn enumeration(&self, index: usize) -> &EnumTable {
        &self.enums[index]
    }
}

/// All types of the set by full name (with a leading dot), before the tables are built.
#[derive(Default)]
struct TypeIndex<'a> {
    messages: Vec<(String, &'a DescriptorProto)>,
    enums: Vec<&'a EnumDescriptorProto>,
    message_names: HashMap<String, MessageId>,
    enum_names: HashMap<String, usize>,
}

impl<'a> TypeIndex<'a> {
    fn add_messages(&mut self, scope: &str, messages: &'a [DescriptorProto]) {
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add_enums(&name, &message.enum_type);
            self.add_messages(&name, &message.nested_type);
            self.message_names.insert(name.clone(), MessageId(self.messages.len()));
            self.messages.push((name, message));
        }
    }

    fn add_enums(&mut self, scope: &str, enums: &'a [EnumDescriptorProto]) {
        for enumeration in enums {
            let name = format!("{scope}.{}", enumeration.name());
            self.enum_names.insert(name, self.enums.len());
            self.enums.push(enumeration);
        }
    }
}

fn unsupported(name: &str, problem: &'static str) -> SchemaError {
    SchemaError::Unsupported { name: name.trim_start_matches('.').to_owned(), problem }
}

fn message_table(
    name: &str,
    message: &DescriptorProto,
    types: &TypeIndex<'_>,
) -> Result<MessageTable, SchemaError> {
    if message.field.len() > FIELDS_MAX {
        return Err(unsupported(name, "too many fields"));
    }
    let is_strict = STRICT_MESSAGES.contains(&name.trim_start_matches('.'));
    let mut table = MessageTable { fields: Vec::new(), by_number: Vec::new(), is_strict };
    let is_included = |field: &&FieldDescriptorProto| {
        !OMITTED_FIELDS.contains(&(name.trim_start_matches('.'), field.name()))
    };
    for (position, descriptor) in (0_u8..).zip(message.field.iter().filter(is_included)) {
        let name = format!("{name}.{}", descriptor.name());
        let number = usize::try_from(descriptor.number())
            .ok()
            .filter(|number| (1..=FIELD_NUMBER_MAX).contains(number))
            .ok_or_else(|| unsupported(&name, "field number out of range"))?;
        if table.by_number.len() <= number {
            table.by_number.resize(number + 1, None);
        }
        table.by_number[number] = Some(position);
        table.fields.push(field(&name, number, descriptor, types)?);
    }
    Ok(table)
}

fn field(
    name: &str,
    number: usize,
    descriptor: &FieldDescriptorProto,
    types: &TypeIndex<'_>,
) -> Result<Field, SchemaError> {
    let type_name = descriptor.type_name();
    let kind = match descriptor.r#type() {
        Type::Int64 => Kind::Int64,
        Type::Uint64 => Kind::Uint64,
        Type::Int32 => Kind::Int32,
        Type::Uint32 => Kind::Uint32,
        Type::Bool => Kind::Bool,
        Type::Bytes => Kind::Bytes,
        Type::String => Kind::String,
        Type::Enum => Kind::Enum(
            *types.enum_names.get(type_name).ok_or_else(|| unsupported(name, "unknown enum"))?,
        ),
        Type::Message => Kind::Message(
            *types
                .message_names
                .get(type_name)
                .ok_or_else(|| unsupported(name, "unknown message"))?,
        ),
        _ => return Err(unsupported(name, "unsupported field type")),
    };
    if descriptor.proto3_optional() {
        return Err(unsupported(name, "optional scalar"));
    }
    let repeated = descriptor.label() == Label::Repeated;
    let wire_type = if kind.is_varint() && !repeated { wire::VARINT } else { wire::DELIMITED };
    let mut tag = Vec::new();
    wire::put_varint(&mut tag, (number as u64) << 3 | wire_type);
    Ok(Field {
        name: descriptor.name().as_bytes().into(),
        camel: camel_case(descriptor.name()).into_bytes().into(),
        label: format!("\"{}\":", descriptor.name()).into_bytes().into(),
        tag: tag.into(),
        kind,
        repeated,
        oneof: descriptor.oneof_index,
    })
}

/// Derives the JSON name as protoc does: drops each underscore and capitalizes the next letter.
fn camel_case(name: &str) -> String {
    let mut camel = String::with_capacity(name.len());
    let mut upper = false;
    for letter in name.chars() {
        if letter == '_' {
            upper = true;
        } else {
            camel.push(if upper { letter.to_ascii_uppercase() } else { letter });
            upper = false;
        }
    }
    camel
}

fn enum_table(descriptor: &EnumDescriptorProto) -> EnumTable {
    let values = descriptor.value.iter().map(|v| (v.name().into(), v.number())).collect();
    EnumTable { values }
}

fn methods(
    set: &FileDescriptorSet,
    types: &TypeIndex<'_>,
) -> Result<HashMap<String, Method>, SchemaError> {
    let mut methods = HashMap::new();
    for file in &set.file {
        for service in &file.service {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                let resolve = |name: &str| {
                    let id = types.message_names.get(name).copied();
                    id.ok_or_else(|| unsupported(&path, "unknown message"))
                };
                let entry = Method {
                    input: resolve(method.input_type())?,
                    output: resolve(method.output_type())?,
                    client_streaming: method.client_streaming(),
                    server_streaming: method.server_streaming(),
                };
                methods.insert(path, entry);
            }
        }
    }
    Ok(methods)
}
