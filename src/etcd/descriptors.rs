//! Lookup of the compiled protobuf descriptors.

use std::{
    collections::{BTreeSet, HashMap},
    sync::OnceLock,
};

use bytes::Bytes;
use prost::Message as _;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorProto, FileDescriptorSet};
use tripod_net::transport::service::{MethodName, RpcType};

use tripod_proto::DESCRIPTORS;

#[derive(Debug)]
struct File {
    name: String,
    encoded: Bytes,
    imports: Vec<String>,
}

/// An index of protobuf files, symbols, services and methods.
#[derive(Debug)]
pub(crate) struct Descriptors {
    files: Vec<File>,
    /// Maps a fully qualified name to an index into `files`.
    symbols: HashMap<String, usize>,
    services: Vec<String>,
    methods: Vec<MethodName>,
}

impl Descriptors {
    /// Returns the descriptors compiled into this binary.
    pub(crate) fn compiled() -> &'static Self {
        static COMPILED: OnceLock<Descriptors> = OnceLock::new();
        COMPILED.get_or_init(|| {
            let set = FileDescriptorSet::decode(DESCRIPTORS);
            Self::new(&set.expect("the build script generates a valid descriptor set"))
        })
    }

    fn new(set: &FileDescriptorSet) -> Self {
        let (files, symbols) = (Vec::new(), HashMap::new());
        let mut descriptors = Self { files, symbols, services: Vec::new(), methods: Vec::new() };
        for file in &set.file {
            descriptors.add(file);
        }
        descriptors
    }

    fn add(&mut self, file: &FileDescriptorProto) {
        let package = file.package();
        for message in &file.message_type {
            self.add_message(package, message);
        }
        for enum_type in &file.enum_type {
            self.add_enum(package, enum_type);
        }
        for service in &file.service {
            let full_name = self.add_symbol(package, service.name());
            for method in &service.method {
                self.add_symbol(&full_name, method.name());
                let rpc_type = match (method.client_streaming(), method.server_streaming()) {
                    (false, false) => RpcType::Unary,
                    (true, false) => RpcType::ClientStream,
                    (false, true) => RpcType::ServerStream,
                    (true, true) => RpcType::BidiStream,
                };
                self.methods.push(MethodName {
                    path: format!("/{full_name}/{}", method.name()),
                    service: full_name.clone(),
                    name: method.name().to_owned(),
                    rpc_type,
                });
            }
            self.services.push(full_name);
        }
        self.files.push(File {
            name: file.name().to_owned(),
            encoded: file.encode_to_vec().into(),
            imports: file.dependency.clone(),
        });
    }

    /// Registers a symbol of the file being added and returns its fully qualified name.
    fn add_symbol(&mut self, scope: &str, name: &str) -> String {
        let full_name = if scope.is_empty() { name.to_owned() } else { format!("{scope}.{name}") };
        self.symbols.insert(full_name.clone(), self.files.len());
        full_name
    }

    fn add_message(&mut self, scope: &str, message: &DescriptorProto) {
        let full_name = self.add_symbol(scope, message.name());
        for field in &message.field {
            self.add_symbol(&full_name, field.name());
        }
        for nested in &message.nested_type {
            self.add_message(&full_name, nested);
        }
        for enum_type in &message.enum_type {
            self.add_enum(&full_name, enum_type);
        }
    }

    fn add_enum(&mut self, scope: &str, enum_type: &EnumDescriptorProto) {
        self.add_symbol(scope, enum_type.name());
        // In protobuf, enum values are siblings of their enum, not children.
        for value in &enum_type.value {
            self.add_symbol(scope, value.name());
        }
    }

    /// Returns the fully qualified names of all services.
    pub(crate) fn services(&self) -> &[String] {
        &self.services
    }

    /// Returns the methods of all services.
    pub(crate) fn methods(&self) -> &[MethodName] {
        &self.methods
    }

    /// Returns whether the fully qualified `symbol` is defined.
    pub(crate) fn contains_symbol(&self, symbol: &str) -> bool {
        self.symbols.contains_key(symbol)
    }

    /// Returns the encoded file `name` followed by its transitive imports, without duplicates.
    pub(crate) fn file(&self, name: &str) -> Option<Vec<Bytes>> {
        let first = self.files.iter().position(|file| file.name == name)?;
        let mut seen = BTreeSet::from([first]);
        let mut order = vec![first];
        let mut index = 0;
        while let Some(file) = order.get(index).and_then(|&file_index| self.files.get(file_index)) {
            for import in &file.imports {
                let file_index = self.files.iter().position(|file| file.name == *import);
                order.extend(file_index.filter(|&file_index| seen.insert(file_index)));
            }
            index += 1;
        }
        Some(order.iter().map(|&file_index| self.files[file_index].encoded.clone()).collect())
    }

    /// Like [`Descriptors::file`], for the file that defines `symbol`.
    pub(crate) fn file_containing_symbol(&self, symbol: &str) -> Option<Vec<Bytes>> {
        let file_index = *self.symbols.get(symbol)?;
        self.file(&self.files[file_index].name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(files: Option<Vec<Bytes>>) -> Vec<String> {
        let name =
            |bytes: &Bytes| FileDescriptorProto::decode(bytes.clone()).unwrap().name.unwrap();
        files.unwrap_or_default().iter().map(name).collect()
    }

    #[test]
    fn returns_file_before_its_imports() {
        let descriptors = Descriptors::compiled();
        let files = names(descriptors.file("rpc.proto"));
        assert_eq!(files.first().map(String::as_str), Some("rpc.proto"));
        assert!(files.contains(&"kv.proto".to_owned()), "{files:?}");
        assert_eq!(names(descriptors.file("nope.proto")), [""; 0]);
    }

    #[test]
    fn resolves_every_kind_of_symbol() {
        let descriptors = Descriptors::compiled();
        for symbol in [
            "etcdserverpb.KV",
            "etcdserverpb.KV.Put",
            "etcdserverpb.PutRequest",
            "etcdserverpb.PutRequest.lease",
            "etcdserverpb.RangeRequest.SortOrder",
            "etcdserverpb.RangeRequest.DESCEND",
        ] {
            let files = names(descriptors.file_containing_symbol(symbol));
            assert_eq!(files.first().map(String::as_str), Some("rpc.proto"), "{symbol}");
        }
        assert_eq!(names(descriptors.file_containing_symbol("mvccpb.KeyValue")), ["kv.proto"]);
        assert!(descriptors.file_containing_symbol("etcdserverpb.Nope").is_none());
    }

    #[test]
    fn streaming_modes_match_descriptors() {
        let descriptors = Descriptors::compiled();
        let rpc_type =
            |path: &str| descriptors.methods().iter().find(|m| m.path == path).unwrap().rpc_type;
        assert_eq!(rpc_type("/etcdserverpb.KV/Put"), RpcType::Unary);
        assert_eq!(rpc_type("/etcdserverpb.Watch/Watch"), RpcType::BidiStream);
        assert_eq!(rpc_type("/etcdserverpb.Maintenance/Snapshot"), RpcType::ServerStream);
    }
}
