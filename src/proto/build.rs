//! Compiles the `.proto` files without protoc.
//!
//! It writes to `OUT_DIR`:
//! - prost messages with `Bytes` fields;
//! - tonic clients with the `grpc-client` feature (the server has its own HTTP/2 front end);
//! - `unary.rs`, which maps each request type to its method;
//! - `descriptors.bin`, from which the JSON gateway builds its field tables.

use std::{env, error::Error, fs, path::PathBuf};

use prost::Message;
use protox::prost_reflect::prost_types::FileDescriptorSet;

const PROTO_DIR: &str = "protos";
const PROTO_FILES: [&str; 8] = [
    "kv.proto",
    "auth.proto",
    "rpc.proto",
    "lock.proto",
    "election.proto",
    "health.proto",
    "reflection.proto",
    "reflection_v1alpha.proto",
];

const WITH_SECRET: [&str; 5] = [
    "authpb.User",
    "etcdserverpb.AuthenticateRequest",
    "etcdserverpb.AuthenticateResponse",
    "etcdserverpb.AuthUserAddRequest",
    "etcdserverpb.AuthUserChangePasswordRequest",
];

fn main() -> Result<(), Box<dyn Error>> {
    for file in PROTO_FILES {
        println!("cargo::rerun-if-changed={PROTO_DIR}/{file}");
    }
    let out_dir = PathBuf::from(env::var("OUT_DIR")?);
    let descriptors = protox::compile(PROTO_FILES, [PROTO_DIR])?;
    fs::write(out_dir.join("descriptors.bin"), descriptors.encode_to_vec())?;
    fs::write(out_dir.join("unary.rs"), unary_methods(&descriptors))?;
    let mut config = prost_build::Config::new();
    // Messages with a password or token get a handwritten `Debug` that redacts it.
    config.bytes(["."]).skip_debug(WITH_SECRET);
    #[cfg(feature = "grpc-client")]
    config
        .service_generator(tonic_prost_build::configure().build_server(false).service_generator());
    config.compile_fds(descriptors)?;
    Ok(())
}

/// Generates a `Unary` impl for the request type of each unary etcd method.
fn unary_methods(descriptors: &FileDescriptorSet) -> String {
    // Convert a protobuf name to the Rust path that prost generates.
    let rust = |name: &str| format!("super{}", name.replace('.', "::").replace("KV", "Kv"));
    let mut code = String::new();
    for file in descriptors.file.iter().filter(|file| !file.package().starts_with("grpc.")) {
        for service in &file.service {
            for method in service.method.iter().filter(|method| !method.server_streaming()) {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                let (request, response) = (rust(method.input_type()), rust(method.output_type()));
                code += &format!(
                    "impl Unary for {request} {{ const PATH: &str = {path:?}; type Response = {response}; }}\n"
                );
            }
        }
    }
    code
}
