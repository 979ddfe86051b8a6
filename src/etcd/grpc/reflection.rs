//! The gRPC server reflection service.
//!
//! `v1` and `v1alpha` use the same messages, so one handler serves both.
//!
//! Source: <https://github.com/grpc/grpc/blob/master/doc/server-reflection.md>.

use std::rc::Rc;

use bytes::Bytes;
use prost::Message as _;
use tokio::sync::mpsc;
use tripod_net::transport::service::{CallContext, Code, Status};
use tripod_proto::reflection::{
    ErrorResponse, ExtensionNumberResponse, FileDescriptorResponse, ListServiceResponse,
    ServerReflectionRequest, ServerReflectionResponse, ServiceResponse,
    server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
};

use super::{Shared, decode, encode, methods};
use crate::etcd::descriptors::Descriptors;

/// A request only names a symbol or a file, and its response repeats it.
const REQUEST_BYTES_MAX: usize = 1 << 10;

/// Returns the fully qualified names of the services with at least one implemented method.
pub(super) fn services() -> impl Iterator<Item = &'static str> {
    let descriptors = Descriptors::compiled();
    let is_served = |service: &&'static String| {
        descriptors
            .methods()
            .iter()
            .any(|method| method.service == **service && methods::find(&method.path).is_some())
    };
    descriptors.services().iter().filter(is_served).map(String::as_str)
}

/// Serves one reflection stream.
pub(super) async fn run(
    _rpc: Rc<Shared>,
    mut requests: mpsc::Receiver<Bytes>,
    responses: mpsc::Sender<Bytes>,
    context: CallContext,
) -> Result<(), Status> {
    while let Some(request) = requests.recv().await {
        if request.len() > REQUEST_BYTES_MAX {
            let text = format!(
                "reflection request exceeds {REQUEST_BYTES_MAX} bytes; send a shorter name"
            );
            return Err(Status::new(Code::InvalidArgument, text));
        }
        // The descriptors are shared until they are encoded.
        let response = respond(decode(request)?);
        let permit = context.unsent.reserve(response.encoded_len()).await;
        if responses.send(permit.attach_to(encode(&response))).await.is_err() {
            break;
        }
    }
    Ok(())
}

fn respond(request: ServerReflectionRequest) -> ServerReflectionResponse {
    let descriptors = Descriptors::compiled();
    let response = match &request.message_request {
        Some(MessageRequest::ListServices(_)) => {
            let service = |name: &str| ServiceResponse { name: name.to_owned() };
            let service = services().map(service).collect();
            MessageResponse::ListServicesResponse(ListServiceResponse { service })
        }
        Some(MessageRequest::FileByFilename(name)) => files(descriptors.file(name), "file", name),
        Some(MessageRequest::FileContainingSymbol(symbol)) => {
            files(descriptors.file_containing_symbol(symbol), "symbol", symbol)
        }
        // None of the definitions has extensions.
        Some(MessageRequest::FileContainingExtension(extension)) => {
            files(None, "extension of", &extension.containing_type)
        }
        Some(MessageRequest::AllExtensionNumbersOfType(name))
            if descriptors.contains_symbol(name) =>
        {
            let base_type_name = name.clone();
            let numbers = ExtensionNumberResponse { base_type_name, extension_number: Vec::new() };
            MessageResponse::AllExtensionNumbersResponse(numbers)
        }
        Some(MessageRequest::AllExtensionNumbersOfType(name)) => files(None, "type", name),
        None => error(Code::InvalidArgument, "message_request is not set".to_owned()),
    };
    ServerReflectionResponse {
        valid_host: request.host.clone(),
        original_request: Some(request),
        message_response: Some(response),
    }
}

fn files(descriptors: Option<Vec<Bytes>>, kind: &str, name: &str) -> MessageResponse {
    match descriptors {
        Some(file_descriptor_proto) => {
            MessageResponse::FileDescriptorResponse(FileDescriptorResponse {
                file_descriptor_proto,
            })
        }
        None => error(Code::NotFound, format!("{kind} not found: {name}")),
    }
}

fn error(code: Code, error_message: String) -> MessageResponse {
    MessageResponse::ErrorResponse(ErrorResponse { error_code: code as i32, error_message })
}
