//! Client for the Container Runtime Interface (CRI).

mod exec;

use std::{
    num::NonZeroU32,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use tonic::transport::{Channel, Endpoint};

/// Messages and clients generated from `cri.proto`.
#[allow(missing_docs, clippy::all, unreachable_pub, reason = "generated")]
pub(crate) mod proto {
    tonic::include_proto!("runtime.v1");
}

use proto::{
    image_service_client::ImageServiceClient, runtime_service_client::RuntimeServiceClient,
};

/// Timeout for CRI calls. Image pulls have no timeout.
const RPC_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for the calls that check the runtime's health, which must not hold up heartbeats.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(10);
/// The systemd slice of pods without a PID limit, if the runtime leaves cgroups to systemd.
const SYSTEMD_SLICE: &str = "kubepods.slice";
/// Maximum response size.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// A CRI runtime and image service client. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct CriClient {
    channel: Channel,
    pod_pids_max: Option<NonZeroU32>,
    failed_pings: Arc<AtomicU64>,
}

/// An error reported by the container runtime.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct CriError {
    pub(crate) code: tonic::Code,
    pub(crate) message: String,
}

impl From<tonic::Status> for CriError {
    fn from(status: tonic::Status) -> Self {
        Self { code: status.code(), message: status.message().to_owned() }
    }
}

impl CriError {
    pub(crate) fn is_not_found(&self) -> bool {
        self.code == tonic::Code::NotFound
    }
}

/// Awaits the response to a call for at most `limit`.
async fn within<T>(
    limit: Duration,
    call: impl Future<Output = tonic::Result<tonic::Response<T>>>,
) -> Result<T, CriError> {
    match tokio::time::timeout(limit, call).await {
        Ok(response) => Ok(response?.into_inner()),
        Err(_) => Err(CriError {
            code: tonic::Code::DeadlineExceeded,
            message: format!("containerd request timed out after {limit:?}"),
        }),
    }
}

macro_rules! calls {
    ($client:ident, $timeout:ident: $($name:ident($request:ident) -> $response:ident;)*) => { $(
        pub(crate) async fn $name(&self, request: proto::$request) -> Result<proto::$response, CriError> {
            let mut client = $client::new(self.channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
            within($timeout, client.$name(request)).await
        }
    )* };
}

impl CriClient {
    /// Creates a client for `socket`. It connects on first use and reconnects automatically.
    pub(crate) fn connect_lazy(
        socket: &Path,
        pod_pids_max: Option<NonZeroU32>,
    ) -> Result<Self, tonic::transport::Error> {
        let endpoint = Endpoint::try_from(format!("unix:{}", socket.display()))?;
        Ok(Self { channel: endpoint.connect_lazy(), pod_pids_max, failed_pings: Arc::default() })
    }

    /// Checks that the runtime responds within [`HEALTH_TIMEOUT`].
    pub(crate) async fn ping(&self) -> Result<proto::VersionResponse, CriError> {
        let response = self.version(proto::VersionRequest { version: "v1".to_owned() }).await;
        self.failed_pings.fetch_add(response.is_err().into(), Relaxed);
        response
    }

    /// Returns how often [`Self::ping`] has failed, for this client and its clones.
    pub(crate) fn failed_pings(&self) -> u64 {
        self.failed_pings.load(Relaxed)
    }

    /// Sets a sandbox's cgroup parent if the runtime or a PID limit needs one. The runtime's default
    /// parent is a path, which only the cgroupfs driver accepts.
    async fn set_cgroup_parent(
        &self,
        sandbox: Option<&mut proto::PodSandboxConfig>,
    ) -> Result<(), CriError> {
        // This is no health check, so a slow runtime gets as long as for the call that follows.
        let mut client = RuntimeServiceClient::new(self.channel.clone());
        let status = client.status(proto::StatusRequest { verbose: true });
        let info = within(RPC_TIMEOUT, status).await?.info;
        let is_systemd = info.get("config").is_some_and(|config| has_systemd_driver(config));
        let Some(proto::PodSandboxConfig { metadata: Some(pod), linux: Some(linux), .. }) = sandbox
        else {
            return Ok(());
        };
        let no_limit = |reason: &dyn std::fmt::Display| CriError {
            code: tonic::Code::FailedPrecondition,
            message: format!(
                "failed to limit the pod's processes: {reason}; start the agent with --pod-max-pids 0 to run pods without a limit"
            ),
        };
        linux.cgroup_parent = match (self.pod_pids_max, is_systemd) {
            (None, false) => return Ok(()),
            (None, true) => SYSTEMD_SLICE.to_owned(),
            (Some(limit), true) => crate::cgroups::limit_pids_of_slice(&pod.uid, limit)
                .map_err(|error| no_limit(&format_args!("the drop-in for systemd: {error}")))?,
            (Some(limit), false) => crate::cgroups::limit_pids(&pod.uid, limit)
                .map_err(|error| no_limit(&format_args!("the pids cgroup controller: {error}")))?,
        };
        Ok(())
    }

    /// Creates and starts a sandbox, with a cgroup parent that suits the runtime.
    pub(crate) async fn run_pod_sandbox(
        &self,
        mut request: proto::RunPodSandboxRequest,
    ) -> Result<proto::RunPodSandboxResponse, CriError> {
        self.set_cgroup_parent(request.config.as_mut()).await?;
        let mut client = RuntimeServiceClient::new(self.channel.clone());
        within(RPC_TIMEOUT, client.run_pod_sandbox(request)).await
    }

    /// Creates a container, with the same cgroup parent as its sandbox.
    pub(crate) async fn create_container(
        &self,
        mut request: proto::CreateContainerRequest,
    ) -> Result<proto::CreateContainerResponse, CriError> {
        self.set_cgroup_parent(request.sandbox_config.as_mut()).await?;
        let mut client = RuntimeServiceClient::new(self.channel.clone());
        within(RPC_TIMEOUT, Box::pin(client.create_container(request))).await
    }

    calls! { RuntimeServiceClient, HEALTH_TIMEOUT:
        version(VersionRequest) -> VersionResponse;
        status(StatusRequest) -> StatusResponse;
    }

    calls! { RuntimeServiceClient, RPC_TIMEOUT:
        stop_pod_sandbox(StopPodSandboxRequest) -> StopPodSandboxResponse;
        remove_pod_sandbox(RemovePodSandboxRequest) -> RemovePodSandboxResponse;
        pod_sandbox_status(PodSandboxStatusRequest) -> PodSandboxStatusResponse;
        list_pod_sandbox(ListPodSandboxRequest) -> ListPodSandboxResponse;
        start_container(StartContainerRequest) -> StartContainerResponse;
        remove_container(RemoveContainerRequest) -> RemoveContainerResponse;
        list_containers(ListContainersRequest) -> ListContainersResponse;
        container_status(ContainerStatusRequest) -> ContainerStatusResponse;
        list_container_stats(ListContainerStatsRequest) -> ListContainerStatsResponse;
        exec(ExecRequest) -> ExecResponse;
        attach(AttachRequest) -> AttachResponse;
        reopen_container_log(ReopenContainerLogRequest) -> ReopenContainerLogResponse;
    }

    calls! { ImageServiceClient, RPC_TIMEOUT:
        list_images(ListImagesRequest) -> ListImagesResponse;
        image_status(ImageStatusRequest) -> ImageStatusResponse;
        remove_image(RemoveImageRequest) -> RemoveImageResponse;
    }

    /// Stops a container, killing it after `grace_s` seconds.
    pub(crate) async fn stop_container(&self, id: &str, grace_s: i64) -> Result<(), CriError> {
        let mut client = RuntimeServiceClient::new(self.channel.clone());
        let request =
            proto::StopContainerRequest { container_id: id.to_owned(), timeout: grace_s.max(0) };
        match client.stop_container(request).await {
            Err(status) if status.code() != tonic::Code::NotFound => Err(status.into()),
            _ => Ok(()),
        }
    }

    /// Pulls an image, without a timeout.
    pub(crate) async fn pull_image(
        &self,
        request: proto::PullImageRequest,
    ) -> Result<String, CriError> {
        let mut client = ImageServiceClient::new(self.channel.clone());
        Ok(client.pull_image(request).await?.into_inner().image_ref)
    }

    /// Returns the PID of the sandbox's pause process.
    pub(crate) async fn sandbox_pid(&self, id: &str) -> Option<i32> {
        let request =
            proto::PodSandboxStatusRequest { pod_sandbox_id: id.to_owned(), verbose: true };
        let info = self.pod_sandbox_status(request).await.ok()?.info;
        parse_pid(info.get("info")?)
    }

    /// Returns the PID and the image of a running container.
    pub(crate) async fn container_process(&self, id: &str) -> Option<(i32, String)> {
        let request = proto::ContainerStatusRequest { container_id: id.to_owned(), verbose: true };
        let response = self.container_status(request).await.ok()?;
        Some((parse_pid(response.info.get("info")?)?, response.status?.image?.image))
    }
}

fn parse_pid(info: &str) -> Option<i32> {
    let info: serde_json::Value = serde_json::from_str(info).ok()?;
    i32::try_from(info["pid"].as_i64()?).ok().filter(|pid| *pid > 0)
}

/// Returns whether the default runtime in containerd's CRI configuration uses the systemd driver.
fn has_systemd_driver(config: &str) -> bool {
    let config: serde_json::Value = serde_json::from_str(config).unwrap_or_default();
    let default = config["containerd"]["defaultRuntimeName"].as_str().unwrap_or_default();
    config["containerd"]["runtimes"][default]["options"]["SystemdCgroup"] == true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroup_driver_is_that_of_the_default_runtime() {
        let config = |default: &str| {
            let runtimes =
                r#"{"runc": {"options": null}, "crun": {"options": {"SystemdCgroup": true}}}"#;
            format!(
                r#"{{"containerd": {{"defaultRuntimeName": "{default}", "runtimes": {runtimes}}}}}"#
            )
        };
        assert!(has_systemd_driver(&config("crun")));
        assert!(!has_systemd_driver(&config("runc")));
        assert!(!has_systemd_driver("not JSON"));
    }
}
