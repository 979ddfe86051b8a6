//! The per-thread handle for submitting proposals and reads.

use std::{future::Future, sync::Arc, time::Duration};

use tripod_storage::command::Command;

use crate::{
    error::{ProposeError, ReadError},
    queue::{
        Queues,
        responses::{self, Dest, Outcome, ProposeResponse, SlotFuture, Slots},
    },
};

/// Submits requests to the consensus thread. Create one per front-end thread and spawn
/// [`Submitter::drive`] on that thread. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Submitter {
    shared: Arc<Slots>,
    queues: Arc<Queues>,
    timeout: Duration,
}

impl Submitter {
    /// `timeout` bounds how long any request waits.
    pub(crate) fn new(queues: Arc<Queues>, timeout: Duration) -> Self {
        let shared = Arc::<Slots>::default();
        queues.register(&shared);
        Self { shared, queues, timeout }
    }

    /// Delivers responses to this submitter's futures, which never complete without it. Spawn it on
    /// the front-end thread, in a runtime with timers enabled. Returns when the member stops.
    pub fn drive(&self) -> impl Future<Output = ()> + Send + 'static {
        responses::drive(self.shared.clone(), self.timeout)
    }

    /// Replicates `command` and returns its response once this member has applied it, so later
    /// local reads observe it. Commands are enqueued immediately, in call order. Dropping the
    /// future does not cancel the command.
    ///
    /// # Errors
    /// The [`ProposeError`] variant indicates whether the command may have been applied.
    pub fn propose(
        &self,
        command: Command,
    ) -> impl Future<Output = Result<ProposeResponse, ProposeError>> + Send + 'static {
        let slot = self.shared.allocate();
        let dest = Dest::Slot { slots: self.shared.clone(), slot };
        let rejection = self.queues.propose(command, dest).err();
        let wait = SlotFuture::new(self.shared.clone(), slot, rejection.is_some());
        async move {
            if let Some(error) = rejection {
                return Err(error);
            }
            match wait.await {
                Outcome::Proposed(result) => result,
                Outcome::Stopped => Err(ProposeError::Stopped),
                Outcome::Stalled => Err(ProposeError::Timeout),
                Outcome::Read(_) => unreachable!("a proposal's slot gets a proposal's outcome"),
            }
        }
    }

    /// Waits until local reads are linearizable: every write that any member acknowledged before
    /// this call has been applied locally.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn read_index(&self) -> impl Future<Output = Result<(), ReadError>> + Send + 'static {
        let wait = if self.queues.is_sole_voter() {
            self.shared.record_sole_voter_read();
            None
        } else {
            let slot = self.shared.allocate();
            let dest = Dest::Slot { slots: self.shared.clone(), slot };
            let rejection = self.queues.read(dest).err();
            let is_rejected = rejection.is_some();
            Some((SlotFuture::new(self.shared.clone(), slot, is_rejected), rejection))
        };
        async move {
            let Some((wait, rejection)) = wait else { return Ok(()) };
            if let Some(error) = rejection {
                return Err(error);
            }
            match wait.await {
                Outcome::Read(result) => result,
                Outcome::Stopped => Err(ReadError::Stopped),
                Outcome::Stalled => Err(ReadError::Timeout),
                Outcome::Proposed(_) => unreachable!("a read's slot gets a read's outcome"),
            }
        }
    }
}
