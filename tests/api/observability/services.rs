//! gRPC health checking and server reflection, using clients that do not know the etcd protos.

use anyhow::{Context as _, Result, ensure};
use prost::Message as _;
use prost_reflect::{DescriptorPool, prost_types::FileDescriptorProto};
use tokio_stream::StreamExt as _;
use tonic::{Code, transport::Channel};
use tripod_proto::{
    health::{
        HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
    },
    reflection::{
        ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
        server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
    },
};
use tripod_test_support::cluster::{Cluster, Options};

use super::TIMEOUT;

async fn channel(url: String) -> Result<Channel> {
    Ok(Channel::from_shared(url)?.connect().await?)
}

fn health_request(service: &str) -> HealthCheckRequest {
    HealthCheckRequest { service: service.to_owned() }
}

#[tokio::test(flavor = "multi_thread")]
async fn health_tracks_leader_availability() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(3)?).await?;
    let mut client = HealthClient::new(channel(cluster.members[0].client_url()).await?);
    for service in ["", "etcdserverpb.KV", "grpc.health.v1.Health"] {
        let response = client.check(health_request(service)).await?.into_inner();
        assert_eq!(response.status(), ServingStatus::Serving, "{service:?}");
    }
    let status = client.check(health_request("no.such.Service")).await.expect_err("unknown");
    assert_eq!((status.code(), status.message()), (Code::NotFound, "unknown service"));
    let mut unknown = client.watch(health_request("no.such.Service")).await?.into_inner();
    let update = unknown.next().await.context("the watch ended")??;
    assert_eq!(update.status(), ServingStatus::ServiceUnknown);

    let mut watch = client.watch(health_request("etcdserverpb.KV")).await?.into_inner();
    let update = watch.next().await.context("the watch ended")??;
    assert_eq!(update.status(), ServingStatus::Serving);
    for member in &mut cluster.members[1..] {
        member.kill()?;
    }
    let update = tokio::time::timeout(TIMEOUT, watch.next()).await?;
    assert_eq!(update.context("the watch ended")??.status(), ServingStatus::NotServing);
    let response = client.check(health_request("")).await?.into_inner();
    assert_eq!(response.status(), ServingStatus::NotServing);
    cluster.start_stopped().await?;
    let update = tokio::time::timeout(TIMEOUT, watch.next()).await?;
    assert_eq!(update.context("the watch ended")??.status(), ServingStatus::Serving);
    cluster.close()
}

/// Sends one reflection request on a new stream.
async fn reflect(
    client: &mut ServerReflectionClient<Channel>,
    query: MessageRequest,
) -> Result<MessageResponse> {
    let request = ServerReflectionRequest { host: "h".to_owned(), message_request: Some(query) };
    let requests = tokio_stream::iter([request.clone()]);
    let mut responses = client.server_reflection_info(requests).await?.into_inner();
    let response = responses.next().await.context("no response")??;
    ensure!(response.original_request == Some(request), "response echoes a different request");
    ensure!(responses.next().await.is_none(), "more than one response");
    response.message_response.context("empty response")
}

#[tokio::test(flavor = "multi_thread")]
async fn reflection_rejects_a_long_request() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    let mut client = ServerReflectionClient::new(channel(cluster.members[0].client_url()).await?);
    // The host and the field's tag and length take six bytes.
    let request = |bytes: usize| MessageRequest::FileByFilename("a".repeat(bytes - 6));
    reflect(&mut client, request(1024)).await?;
    let error = reflect(&mut client, request(1025)).await.expect_err("too long");
    assert_eq!(error.downcast::<tonic::Status>()?.code(), Code::InvalidArgument);
    cluster.close()
}

#[tokio::test(flavor = "multi_thread")]
async fn reflection_describes_every_service_completely() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    let mut client = ServerReflectionClient::new(channel(cluster.members[0].client_url()).await?);
    let list = reflect(&mut client, MessageRequest::ListServices(String::new())).await?;
    let MessageResponse::ListServicesResponse(list) = list else { anyhow::bail!("{list:?}") };
    let names: Vec<String> = list.service.into_iter().map(|service| service.name).collect();
    for name in [
        "etcdserverpb.KV",
        "etcdserverpb.Watch",
        "etcdserverpb.Lease",
        "etcdserverpb.Cluster",
        "etcdserverpb.Maintenance",
        "grpc.health.v1.Health",
        "grpc.reflection.v1.ServerReflection",
        "grpc.reflection.v1alpha.ServerReflection",
    ] {
        assert!(names.iter().any(|known| known == name), "{name} in {names:?}");
    }
    for name in &names {
        let query = MessageRequest::FileContainingSymbol(name.clone());
        let response = reflect(&mut client, query).await?;
        let MessageResponse::FileDescriptorResponse(files) = response else {
            anyhow::bail!("{name}: {response:?}")
        };
        let decode = |file: &bytes::Bytes| FileDescriptorProto::decode(file.clone());
        let files: Result<Vec<_>, _> = files.file_descriptor_proto.iter().map(decode).collect();
        let mut pool = DescriptorPool::new();
        pool.add_file_descriptor_protos(files?)?;
        let service = pool.get_service_by_name(name).with_context(|| name.clone())?;
        assert!(service.methods().len() > 0, "{name}");
    }
    let file = reflect(&mut client, MessageRequest::FileByFilename("rpc.proto".to_owned())).await?;
    assert!(matches!(file, MessageResponse::FileDescriptorResponse(_)), "{file:?}");
    for query in [
        MessageRequest::FileByFilename("nope.proto".to_owned()),
        MessageRequest::FileContainingSymbol("no.Such".to_owned()),
        MessageRequest::AllExtensionNumbersOfType("no.Such".to_owned()),
    ] {
        let response = reflect(&mut client, query).await?;
        let MessageResponse::ErrorResponse(error) = response else { anyhow::bail!("{response:?}") };
        assert_eq!(error.error_code, 5, "{}", error.error_message);
    }
    cluster.close()
}

#[tokio::test(flavor = "multi_thread")]
async fn serves_v1alpha_reflection() -> Result<()> {
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    let mut client = tonic::client::Grpc::new(channel(cluster.members[0].client_url()).await?);
    client.ready().await?;
    let request = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::ListServices(String::new())),
    };
    let path = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo";
    let codec = tonic_prost::ProstCodec::<
        ServerReflectionRequest,
        tripod_proto::reflection::ServerReflectionResponse,
    >::default();
    let requests = tonic::Request::new(tokio_stream::iter([request]));
    let responses = client.streaming(requests, path.parse()?, codec).await?;
    let response = responses.into_inner().next().await.context("no response")??;
    let list = response.message_response.context("empty response")?;
    assert!(matches!(list, MessageResponse::ListServicesResponse(_)), "{list:?}");
    cluster.close()
}
