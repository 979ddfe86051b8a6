//! Runs a member from its first start to its shutdown. `tripod serve` and embedding applications
//! both call [`run`].

use std::{fmt, pin::pin, time::Duration};

use futures::future::OptionFuture;
use tripod_net::frontend::FrontendHandle;

use super::{
    Dependencies, MEMBER_DIR, Member, StartError, auto_join, dirs, supervisor::Supervisor,
};
use crate::config::Config;

/// How long to wait for a member that was stopped during its start to close its files.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a failed member may take to close its ports and files. The cause may be a hung disk.
const ABORT_TIMEOUT: Duration = Duration::from_secs(2);

/// What a member is doing, or waiting for. It displays as a sentence that says what to do.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use tripod::{State, Tripod};
///
/// // The other two members are not running.
/// let members = "a=http://127.0.0.1:0,b=http://127.0.0.1:1,c=http://127.0.0.1:2";
/// let builder = Tripod::builder().in_memory().name("a");
/// let tripod = builder.cluster("http://127.0.0.1:0".parse()?, members.parse()?).start().await?;
/// assert!(matches!(tripod.state(), State::WaitingToJoin { .. }));
/// # Ok(tripod.shutdown().await?) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum State {
    /// It is opening its data and replaying its log.
    #[default]
    Loading,
    /// Another process holds the lock of its data directory.
    WaitingForDataDir,
    /// It has no data, and no cluster has accepted it yet, or some initial members have not answered.
    WaitingToJoin {
        /// Why the last attempt failed.
        reason: String,
    },
    /// It is waiting for a leader, which needs a majority of the voters, and for its entries.
    WaitingForQuorum,
    /// It has been [waiting for a quorum](Self::WaitingForQuorum) for some seconds, and cannot
    /// connect to some members.
    WaitingForPeers {
        /// The URL of each of them, with the last error.
        reason: String,
    },
    /// It is waiting for the other site to confirm that there has been no promotion.
    WaitingForRemoteSite,
    /// Its store or log is corrupt, and it is waiting for a snapshot from another member.
    WaitingForRepair,
    /// It cannot decrypt the Kubernetes data.
    WaitingForEncryptionKey {
        /// What is wrong with its key file.
        reason: String,
    },
    /// It serves requests. They still fail whenever the cluster has no leader.
    Serving,
    /// A promotion has stopped it. It keeps its data until the promotion or a failback includes it.
    Fenced {
        /// The epoch of that promotion.
        epoch: u64,
    },
    /// It was shut down or has failed, and will not start again.
    Stopped,
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Loading => f.write_str("loading its data"),
            Self::WaitingForDataDir => {
                f.write_str("waiting for its data directory; stop the other process that uses it")
            }
            Self::WaitingToJoin { reason } => write!(f, "waiting to join its cluster: {reason}"),
            Self::WaitingForQuorum => f.write_str(
                "waiting for a quorum; start a majority of the voters, and check that their peer \
                 URLs and certificates match",
            ),
            Self::WaitingForPeers { reason } => {
                write!(f, "{} (cannot connect to {reason})", Self::WaitingForQuorum)
            }
            Self::WaitingForRemoteSite => f.write_str(
                "waiting for the other site to confirm that there was no promotion; start its \
                 members or, if it is lost, run 'tripod center start --without-remote'",
            ),
            Self::WaitingForRepair => f.write_str(
                "replacing its corrupt data with a snapshot; start the other members if they are down",
            ),
            Self::WaitingForEncryptionKey { reason } => {
                write!(f, "waiting for its encryption key: {reason}")
            }
            Self::Serving => f.write_str("serving"),
            Self::Fenced { epoch } => write!(
                f,
                "fenced by the promotion to epoch {epoch}; it serves again once that promotion or \
                 a failback includes it"
            ),
            Self::Stopped => f.write_str("stopped"),
        }
    }
}

/// The program that runs a member.
pub trait Host {
    /// Called each time the member has started, just before its state becomes [`State::Serving`].
    /// An error stops the member.
    fn started(&mut self, member: &Member) -> impl Future<Output = Result<(), StartError>>;

    /// Called before a started member stops, to enter the state `next`. The host must release
    /// everything that it took from the member.
    fn stopping(&mut self, next: &State) -> impl Future<Output = ()>;
}

/// Runs a member until `stop` resolves. With `center_members`, the member is stopped whenever it is
/// fenced, and started again in the next epoch. So is any member whose store needs a repair. `config` must be completed and validated.
///
/// # Errors
/// Fails if the member cannot start or stops itself.
pub async fn run(
    config: Config,
    dependencies: Dependencies,
    host: &mut impl Host,
    stop: impl Future<Output = ()>,
) -> Result<(), StartError> {
    let is_supervised = !config.center_members.is_empty();
    let supervisor = is_supervised.then(|| Supervisor::new(config.clone(), dependencies.clone()));
    let mut supervisor = supervisor.transpose()?;
    let (mut stop, state) = (pin!(stop), &dependencies.state);
    loop {
        let start = async {
            match &mut supervisor {
                Some(supervisor) => Box::pin(supervisor.start()).await,
                None => Box::pin(Member::start_with(config.clone(), dependencies.clone())).await,
            }
        };
        let member = tokio::select! {
            member = start => member.map(Some),
            () = &mut stop => Ok(None),
        };
        if member.as_ref().is_err_and(|error| auto_join::may_rejoin(&config, error)) {
            auto_join::set_data_aside(&config).await?;
            continue;
        }
        let Ok(Some(member)) = member else {
            if let Some(supervisor) = &mut supervisor {
                supervisor.close().await;
            }
            return member.map(drop);
        };
        let serve = async {
            host.started(&member).await?;
            state.send_replace(State::Serving);
            super::scrub::until_repair(member.client.node(), member.client.engine()).await;
            member.transfer_leadership().await;
            Ok(State::WaitingForRepair)
        };
        let fenced = OptionFuture::from(supervisor.as_ref().map(Supervisor::fenced));
        let next = tokio::select! {
            next = serve => next,
            failure = member.failed() => Err(StartError::Failed(failure)),
            Some(epoch) = fenced => Ok(State::Fenced { epoch }),
            () = &mut stop => Ok(State::Stopped),
        };
        if let Ok(next @ (State::Fenced { .. } | State::WaitingForRepair)) = next {
            state.send_replace(next.clone());
            host.stopping(&next).await;
            member.abort().await;
            continue;
        }
        host.stopping(&State::Stopped).await;
        if let Err(error) = next {
            let _ = tokio::time::timeout(ABORT_TIMEOUT, member.abort()).await;
            // A supervisor that restarts it at once would undo the removal.
            if auto_join::may_rejoin(&config, &error) {
                let reason = "it was removed; stop it, or restart it to join again".to_owned();
                tracing::warn!(reason, "not a member anymore");
                state.send_replace(State::WaitingToJoin { reason });
                stop.await;
            }
            return Err(error);
        }
        member.transfer_leadership().await;
        member.shutdown().await;
        return Ok(());
    }
}

impl Member {
    /// Stops serving requests and shuts down. All acknowledged writes are on disk. A member that
    /// becomes the leader meanwhile transfers leadership first.
    pub async fn shutdown(mut self) {
        let was_follower = !self.node.is_leader();
        self.stop_serving(FrontendHandle::begin_shutdown).await;
        // Clients may take seconds to leave, and the peers do not know that it is stopping.
        if was_follower {
            self.transfer_leadership().await;
        }
        self.node.shutdown().await;
    }

    /// Like [`Member::shutdown`], but fails pending requests instead of draining them.
    pub async fn abort(mut self) {
        self.node.shutdown().await;
        self.stop_serving(FrontendHandle::abort).await;
    }

    async fn stop_serving(&mut self, close: fn(&FrontendHandle)) {
        #[cfg(feature = "kubernetes")]
        if let Some(orchestrator) = self.orchestrator.take() {
            orchestrator.stop_serving(close).await;
        }
        while let Some(frontend) = self.frontends.pop() {
            close(&frontend);
            let joined = tokio::task::spawn_blocking(move || frontend.join()).await;
            if let Ok(Err(error)) = joined {
                tracing::error!(%error, "failed to stop the front end cleanly");
            }
        }
    }
}

/// Waits until a member that [`run`] has stopped during its start has closed its ports and files.
/// Its parts stop in the background, and hold the lock of the data directory until then.
pub(crate) async fn wait_until_closed(data_dir: &std::path::Path) {
    let member_dir = data_dir.join(MEMBER_DIR);
    if member_dir.is_dir() {
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, dirs::lock(&member_dir)).await;
    }
}
