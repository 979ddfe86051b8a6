//! The thread that runs an embedded member, and connects the application's handles to each of its
//! runs.

use std::{cell::Cell, fs, io, net::SocketAddr, os::unix::fs::DirBuilderExt as _, path::PathBuf};

use tokio::sync::{oneshot, watch};

#[cfg(feature = "kubernetes")]
use super::registry::Registry;
use super::{MemberError, Tripod};
use crate::{
    api::{Unavailable, connection::Connector},
    config::Config,
    server::{
        Dependencies, Member, StartError, State,
        lifecycle::{self, Host},
    },
};

/// What the thread tells the application, apart from the state.
#[derive(Debug, Default)]
pub(super) struct Published {
    pub(super) client_addrs: Vec<SocketAddr>,
    #[cfg(feature = "kubernetes")]
    pub(super) kubernetes_addr: Option<SocketAddr>,
    /// Set once the member has stopped for good.
    pub(super) outcome: Option<Result<(), MemberError>>,
}

struct Application {
    connector: Connector,
    #[cfg(feature = "kubernetes")]
    registry: Option<Registry>,
    published: watch::Sender<Published>,
    is_attached: Cell<bool>,
    /// Whether the member was fenced, so that its next start replaces or continues its data.
    was_fenced: Cell<bool>,
}

fn io_error(action: &str, source: io::Error) -> StartError {
    StartError::Io { action: action.to_owned(), source }
}

/// Starts the thread. Without a data directory, the member gets a temporary one.
pub(super) fn spawn(mut config: Config, dependencies: Dependencies) -> Result<Tripod, StartError> {
    let mut temp_dir = None;
    if config.data_dir.as_os_str().is_empty() {
        let name = format!("tripod-{:016x}", dependencies.platform.random());
        config.data_dir = std::env::temp_dir().join(name);
        temp_dir = Some(TempDir::create(config.data_dir.clone())?);
    }
    config.complete();
    config.validate_embedded()?;
    let connector = Connector::new(Unavailable::Starting);
    let (stop, stopped) = oneshot::channel();
    let application = Application {
        #[cfg(feature = "kubernetes")]
        registry: (!config.orchestrator.listen.is_empty()).then(|| Registry::new(&connector)),
        connector,
        published: watch::Sender::default(),
        is_attached: Cell::new(false),
        was_fenced: Cell::new(false),
    };
    let tripod = Tripod {
        name: config.name.clone(),
        client: application.connector.client(),
        #[cfg(feature = "kubernetes")]
        registry: application.registry.clone(),
        state: dependencies.state.subscribe(),
        published: application.published.subscribe(),
        stop,
    };
    let platform = dependencies.platform.clone();
    let run = move || {
        let state = dependencies.state.clone();
        let result = application.run(config, dependencies, stopped);
        drop(temp_dir);
        let outcome = Some(result.map_err(MemberError::from_start));
        state.send_replace(State::Stopped);
        application.published.send_modify(|published| published.outcome = outcome);
    };
    let thread = platform.spawn("tripod-member", Box::new(run));
    thread.map_err(|source| io_error("start the member's thread", source))?;
    Ok(tripod)
}

impl Application {
    fn run(
        &self,
        config: Config,
        dependencies: Dependencies,
        stopped: oneshot::Receiver<()>,
    ) -> Result<(), StartError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|source| io_error("create the member's runtime", source))?;
        let (data_dir, state) = (config.data_dir.clone(), dependencies.state.subscribe());
        let mut states = dependencies.state.subscribe();
        let explain = async {
            while states.changed().await.is_ok() {
                let state = states.borrow_and_update().clone();
                if !self.is_attached.get() {
                    self.detach(&state).await;
                }
            }
            std::future::pending().await
        };
        let result = runtime.block_on(async {
            let (mut host, stopped) = (self, async { drop(stopped.await) });
            let result = tokio::select! {
                result = Box::pin(lifecycle::run(config, dependencies, &mut host, stopped)) => result,
                never = explain => never,
            };
            self.detach(&State::Stopped).await;
            if result.is_ok() && *state.borrow() != State::WaitingForDataDir {
                lifecycle::wait_until_closed(&data_dir).await;
            }
            result
        });
        // A blocking task may be stuck on the disk that caused the failure.
        runtime.shutdown_background();
        result
    }

    /// Makes calls fail with the reason that corresponds to `state`.
    async fn detach(&self, state: &State) {
        let reason = match state {
            State::Stopped => Unavailable::Stopped,
            State::Fenced { .. } => Unavailable::Fenced,
            _ if self.was_fenced.get() => Unavailable::Resynchronizing,
            _ => Unavailable::Starting,
        };
        self.was_fenced.set(self.was_fenced.get() || reason == Unavailable::Fenced);
        self.connector.detach(reason).await;
    }
}

impl Host for &Application {
    async fn started(&mut self, member: &Member) -> Result<(), StartError> {
        #[cfg(feature = "kubernetes")]
        if self.registry.is_some() {
            if member.kubernetes_addr().is_none() {
                let message = "failed to serve the Kubernetes API; the port may be in use";
                return Err(StartError::fault(message));
            }
            super::registry::wait_for_bootstrap(member).await;
        }
        self.is_attached.set(true);
        let attached = self.connector.attach(member.client());
        attached.map_err(|source| io_error("start the client thread", source))?;
        #[cfg(feature = "kubernetes")]
        if let Some(registry) = &self.registry {
            registry.attach(member);
        }
        self.published.send_modify(|published| {
            published.client_addrs = member.client_addrs();
            #[cfg(feature = "kubernetes")]
            {
                published.kubernetes_addr = member.kubernetes_addr();
            }
        });
        Ok(())
    }

    async fn stopping(&mut self, next: &State) {
        self.detach(next).await;
        // A stopping member keeps its last reason, whatever state is still to be observed.
        self.is_attached.set(*next == State::Stopped);
    }
}

/// Holds the log of an in-memory store. It is removed on drop.
struct TempDir(PathBuf);

impl TempDir {
    fn create(dir: PathBuf) -> Result<Self, StartError> {
        let created = fs::DirBuilder::new().mode(0o700).create(&dir);
        created.map_err(|source| io_error(&format!("create {}", dir.display()), source))?;
        Ok(Self(dir))
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            tracing::warn!(%error, dir = %self.0.display(), "failed to remove a temporary directory");
        }
    }
}
