//! How a thread hands requests over and gets their answers back.

use std::{future::Future, sync::Arc, time::Duration};

use tripod_storage::command::Command;

use crate::{
    error::{ProposeError, ReadError},
    queue::Queues,
    responses::{self, Dest, Outcome, ProposeResponse, SlotFuture, Slots},
};

/// Hands requests to the consensus thread. Clones share it; have one for each front-end thread and spawn
/// [`Submitter::drive`] on that thread.
#[derive(Clone, Debug)]
pub struct Submitter {
    shared: Arc<Slots>,
    queues: Arc<Queues>,
    timeout: Duration,
}

impl Submitter {
    /// `patience` is how long any request may wait at most.
    pub(crate) fn new(queues: Arc<Queues>, timeout: Duration) -> Self {
        let shared = Arc::<Slots>::default();
        queues.register(&shared);
        Self { shared, queues, timeout }
    }

    /// Delivers answers to the futures of this submitter. Spawn it on the front-end thread; without
    /// it none of them finishes. Needs a runtime with time. Returns when the member has stopped.
    pub fn drive(&self) -> impl Future<Output = ()> + Send + 'static {
        responses::drive(self.shared.clone(), self.timeout)
    }

    /// Replicates `command` and returns its answer once this member has applied it, so that a
    /// read here afterwards sees it. Enqueued at once, in call order; dropping the future does
    /// not take the command back.
    ///
    /// # Errors
    /// [`ProposeError`]; its texts say whether the command may have been applied.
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

    /// Returns once reading this member's state machine is linearizable: everything that was
    /// acknowledged anywhere before the call is applied here.
    ///
    /// # Errors
    /// [`ReadError`].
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
