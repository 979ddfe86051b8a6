//! Runs probe and lifecycle handlers: exec, sleep, HTTP, gRPC and TCP.

mod http;

use std::{io, time::Duration};

use k8s_openapi::{
    api::core::v1::{
        Container, ExecAction, GRPCAction, HTTPGetAction, LifecycleHandler, Pod, Probe,
        TCPSocketAction,
    },
    apimachinery::pkg::util::intstr::IntOrString,
};
use tokio::net::TcpStream;
use tonic::transport::Endpoint;

use super::{
    environment,
    object::{PodExt as _, items, text},
    plan::ObservedPod,
};
use crate::{AgentContext, Stream};

/// Maximum number of requests of one HTTP handler, including redirects.
const REQUESTS_MAX: usize = 10;
/// Method of the gRPC health checking protocol.
const GRPC_HEALTH_PATH: &str = "/grpc.health.v1.Health/Check";
/// The status that a healthy gRPC server reports.
const SERVING: i32 = 1;

/// The container that a handler runs against.
pub(super) struct HandlerTarget {
    pub(super) agent: AgentContext,
    /// The container ID.
    pub(super) id: String,
    pub(super) container: Container,
    /// The address for network handlers.
    pub(super) address: String,
}

/// Returns the address at which the host reaches the pod.
pub(super) fn pod_address(agent: &AgentContext, pod: &Pod, observed: &ObservedPod) -> String {
    if pod.is_host_network() {
        return agent.address.to_string();
    }
    observed.sandbox().map(|sandbox| sandbox.ip.clone()).unwrap_or_default()
}

/// Why a handler did not succeed.
#[derive(Debug, thiserror::Error)]
pub(super) enum HandlerError {
    /// The container failed the check.
    #[error("{0}")]
    Failed(String),
    /// The handler could not be run, which says nothing about the container.
    #[error("{0}")]
    NotRun(String),
}

/// A successful handler may have a warning.
type HandlerResult = Result<Option<String>, HandlerError>;

#[derive(Clone, PartialEq, prost::Message)]
struct HealthRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct HealthResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

/// What a probe or a lifecycle hook does.
enum Action<'a> {
    Exec(&'a ExecAction),
    Sleep(i64),
    HttpGet(&'a HTTPGetAction),
    Grpc(&'a GRPCAction),
    TcpSocket(&'a TCPSocketAction),
}

impl HandlerTarget {
    /// Runs a probe with a timeout.
    pub(super) async fn probe(&self, probe: &Probe, timeout: Duration) -> HandlerResult {
        let action = (probe.exec.as_ref().map(Action::Exec))
            .or(probe.http_get.as_ref().map(Action::HttpGet))
            .or(probe.grpc.as_ref().map(Action::Grpc))
            .or(probe.tcp_socket.as_ref().map(Action::TcpSocket));
        self.run(action, timeout, true).await
    }

    /// Runs a lifecycle hook with a timeout. As with the kubelet, any HTTP response is a success.
    pub(super) async fn hook(
        &self,
        hook: &LifecycleHandler,
        timeout: Duration,
    ) -> Result<(), HandlerError> {
        let action = (hook.exec.as_ref().map(Action::Exec))
            .or(hook.sleep.as_ref().map(|sleep| Action::Sleep(sleep.seconds)))
            .or(hook.http_get.as_ref().map(Action::HttpGet))
            .or(hook.tcp_socket.as_ref().map(Action::TcpSocket));
        self.run(action, timeout, false).await.map(drop)
    }

    async fn run(
        &self,
        action: Option<Action<'_>>,
        timeout: Duration,
        is_probe: bool,
    ) -> HandlerResult {
        let action = action.ok_or_else(|| HandlerError::NotRun("no handler is set".to_owned()))?;
        let is_exec = matches!(action, Action::Exec(_));
        let (runtime, failed_pings) = (&self.agent.runtime, self.agent.runtime.failed_pings());
        let result = tokio::time::timeout(timeout, self.dispatch(action, timeout, is_probe)).await;
        if is_exec && result.is_err() {
            // A runtime that hangs would otherwise fail the liveness probes of healthy containers.
            runtime.ping().await.map_err(|error| HandlerError::NotRun(error.message))?;
        }
        // It may also have been restarted in the meantime, and respond again.
        if is_exec && !matches!(result, Ok(Ok(_))) && runtime.failed_pings() != failed_pings {
            return Err(HandlerError::NotRun("containerd failed while the command ran".to_owned()));
        }
        let message = |_| format!("timed out after {} s", timeout.as_secs());
        result.map_err(message).map_err(HandlerError::Failed)?
    }

    async fn dispatch(
        &self,
        action: Action<'_>,
        timeout: Duration,
        is_probe: bool,
    ) -> HandlerResult {
        let result = match action {
            Action::Exec(exec) => return self.exec(exec, timeout, is_probe).await,
            Action::HttpGet(get) => return self.http_get(get, is_probe).await,
            Action::Sleep(seconds) => {
                tokio::time::sleep(Duration::from_secs(seconds.try_into().unwrap_or(0))).await;
                Ok(())
            }
            Action::Grpc(grpc) => {
                self.grpc_health(&self.server("", &IntOrString::Int(grpc.port))?, grpc).await
            }
            Action::TcpSocket(socket) => {
                let server = self.server(text(&socket.host), &socket.port)?;
                let connected = TcpStream::connect(&server).await;
                connected.map(drop).map_err(|error| format!("dial tcp {server}: {error}"))
            }
        };
        result.map(|()| None).map_err(HandlerError::Failed)
    }

    async fn exec(&self, exec: &ExecAction, timeout: Duration, is_probe: bool) -> HandlerResult {
        let command = items(&exec.command);
        let command = if is_probe {
            environment::expand_probe(&self.container, command).map_err(HandlerError::NotRun)?
        } else {
            command.to_vec()
        };
        let response = self.agent.runtime.exec_sync(&self.id, command, timeout).await;
        let (exit_code, output) = response.map_err(|error| match error.code {
            tonic::Code::DeadlineExceeded => HandlerError::Failed(error.message),
            _ => HandlerError::NotRun(error.message),
        })?;
        match (exit_code, String::from_utf8_lossy(&output).trim()) {
            (0, _) => Ok(None),
            (code, "") => Err(HandlerError::Failed(format!("exit code {code}"))),
            (_, output) => Err(HandlerError::Failed(output.to_owned())),
        }
    }

    /// Returns `HOST:PORT`, resolving a named port. An empty `host` stands for the pod.
    fn server(&self, host: &str, port: &IntOrString) -> Result<String, HandlerError> {
        let port = match port {
            IntOrString::Int(number) => *number,
            IntOrString::String(name) => {
                let port = items(&self.container.ports).iter().find(|it| text(&it.name) == name);
                let missing = || HandlerError::NotRun(format!("port {name:?} not found"));
                port.ok_or_else(missing)?.container_port
            }
        };
        Ok(format!("{}:{port}", if host.is_empty() { &self.address } else { host }))
    }

    /// Sends a GET request, following redirects that stay on the host. Status codes 200 to 399
    /// count as success.
    async fn http_get(&self, get: &HTTPGetAction, is_probe: bool) -> HandlerResult {
        let is_secure = text(&get.scheme) == "HTTPS";
        let server = self.server(text(&get.host), &get.port)?;
        let mut url = http::Url::new(is_secure, server, text(&get.path));
        let user_agent = if is_probe { "kube-probe/1.36" } else { "kube-lifecycle/1.36" };
        for _ in 0..REQUESTS_MAX {
            let response = self.send(&url, get, user_agent).await;
            let response = response
                .map_err(|error| HandlerError::Failed(format!("Get \"{url}\": {error}")))?;
            match response.redirect.map(|location| url.follow(&location).ok_or(location)) {
                Some(Ok(next)) => url = next,
                Some(Err(to)) => {
                    return Ok(Some(format!("Probe terminated redirects to {to:.256}")));
                }
                None if !is_probe || (200..400).contains(&response.code) => return Ok(None),
                None => {
                    let message = format!("HTTP probe failed with statuscode: {}", response.code);
                    return Err(HandlerError::Failed(message));
                }
            }
        }
        Err(HandlerError::Failed(format!("Get \"{url}\": stopped after {REQUESTS_MAX} redirects")))
    }

    async fn send(
        &self,
        url: &http::Url,
        get: &HTTPGetAction,
        user_agent: &str,
    ) -> io::Result<http::Response> {
        let request = http::request(url, get, user_agent)?;
        let socket = TcpStream::connect(&url.server).await?;
        let socket: Box<dyn Stream> = if url.is_secure {
            socket.set_nodelay(true)?;
            let host = url.server.rsplit_once(':').map_or(url.server.as_str(), |(host, _)| host);
            crate::unverified_tls::connect(socket, host, false).await?
        } else {
            Box::new(socket)
        };
        http::exchange(socket, &request).await
    }

    /// Performs a gRPC health check.
    async fn grpc_health(&self, server: &str, grpc: &GRPCAction) -> Result<(), String> {
        let describe = |error: &dyn std::fmt::Display| format!("health rpc to {server}: {error}");
        let endpoint = Endpoint::from_shared(format!("http://{server}"));
        let channel = endpoint.map_err(|error| describe(&error))?.connect().await;
        let mut client = tonic::client::Grpc::new(channel.map_err(|error| describe(&error))?);
        client.ready().await.map_err(|error| describe(&error))?;
        let request = HealthRequest { service: text(&grpc.service).to_owned() };
        let codec = tonic_prost::ProstCodec::<HealthRequest, HealthResponse>::default();
        let path = hyper::http::uri::PathAndQuery::from_static(GRPC_HEALTH_PATH);
        let response = client.unary(tonic::Request::new(request), path, codec).await;
        match response.map_err(|status| describe(&status.message()))?.get_ref().status {
            SERVING => Ok(()),
            other => Err(format!("service unhealthy (status {other})")),
        }
    }
}
