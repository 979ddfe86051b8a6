//! Transactions, and the memory that their reads' answers may take.

use tripod_storage::{
    auth::AccessRequest,
    command::{Command, CompareTarget, Response, Txn, TxnOp, TxnResponse},
    mvcc::{response_size::may_be_large, validate},
};

use super::{
    Client, ClientResult, Error,
    budget::{Budgeted, MemoryPermit},
    unexpected,
};

/// What an operation or compare takes beside its keys and values, in bytes: about as on the wire.
const OPERATION_BYTES: usize = 16;

/// About the encoded size of a transaction.
fn estimated_size(txn: &Txn) -> usize {
    let compares = txn.compare.iter().map(|compare| {
        let value = if let CompareTarget::Value(value) = &compare.target { value.len() } else { 0 };
        OPERATION_BYTES + compare.key.len() + compare.range_end.len() + value
    });
    let operations = txn.success.iter().chain(&txn.failure).map(|operation| {
        OPERATION_BYTES
            + match operation {
                TxnOp::Range(range) => range.key.len() + range.range_end.len(),
                TxnOp::Put(put) => put.key.len() + put.value.len(),
                TxnOp::DeleteRange(delete) => delete.key.len() + delete.range_end.len(),
                TxnOp::Txn(nested) => estimated_size(nested),
                TxnOp::Empty => 0,
            }
    });
    compares.sum::<usize>() + operations.sum::<usize>()
}

impl Client {
    /// Compares, then runs one branch of operations in one revision. A transaction of top-level
    /// reads alone takes no log entry.
    ///
    /// # Errors
    /// As [`Client::put`], [`Error::Invalid`] for too many or overlapping operations, and
    /// [`tripod_storage::Rejected::ResponseTooLarge`] for reads and previous values
    /// that would answer too much together.
    ///
    /// Source: etcd `TxnRequest`.
    pub async fn txn(&self, txn: Txn) -> ClientResult<TxnResponse> {
        let size = estimated_size(&txn);
        let (header, Budgeted { response, .. }) = self.txn_budgeted(txn, false, size).await?;
        Ok((header, response))
    }

    /// As [`Client::txn`], for what the leader of a term decided: in any other term it is refused
    /// with [`tripod_storage::Rejected::StaleTerm`] and changes nothing.
    ///
    /// # Errors
    /// As [`Client::txn`].
    pub async fn txn_in_term(&self, txn: Txn, term: u64) -> ClientResult<TxnResponse> {
        validate::txn(&txn, self.limits.max_txn_ops)?;
        self.check_size(estimated_size(&txn))?;
        let command = Box::new(Command::Txn(txn));
        let (header, response) = self.propose(Command::InTerm { term, command }).await?;
        match response {
            Response::Txn(response) => Ok((header, response)),
            other => unexpected(&other),
        }
    }

    /// As [`Client::txn`]; a long answer waits for its part of the memory that long answers may
    /// take together, and keeps that part until the share is dropped. `serializable` is about reads
    /// alone (every one asked so); `size` is the request's encoded size in bytes.
    pub(crate) async fn txn_budgeted(
        &self,
        txn: Txn,
        serializable: bool,
        size: usize,
    ) -> ClientResult<Budgeted<TxnResponse>> {
        validate::txn(&txn, self.limits.max_txn_ops)?;
        if validate::is_read_only(&txn) {
            return self.read_only_txn(&txn, serializable).await;
        }
        self.check_size(size)?;
        let mut permit = None;
        if may_be_large(&txn) {
            self.check_not_learner()?;
            // Who may not read learns nothing about sizes either.
            self.check_permission_synced(&AccessRequest::Txn(&txn)).await?;
            permit = self.reserve_for_txn(&txn).await?;
        }
        let (header, response) = self.propose(Command::Txn(txn)).await?;
        match response {
            Response::Txn(response) => Ok((header, Budgeted { response, permit })),
            other => unexpected(&other),
        }
    }

    /// The part of the memory for long answers that the reads of `txn` need, in the branches that
    /// it would take now.
    async fn reserve_for_txn(&self, txn: &Txn) -> Result<Option<MemoryPermit>, Error> {
        let estimate = self.node.state().read().txn_response_bytes(txn);
        match estimate {
            Ok(bytes) => {
                let bytes = usize::try_from(bytes?).unwrap_or(usize::MAX);
                Ok(self.response_budget.acquire_if_large(bytes).await)
            }
            Err(error) => {
                self.node.fail(&error);
                Err(Error::Stopped)
            }
        }
    }

    async fn read_only_txn(
        &self,
        txn: &Txn,
        serializable: bool,
    ) -> ClientResult<Budgeted<TxnResponse>> {
        self.check_not_learner()?;
        if !serializable {
            self.submitter.read_index().await?;
        }
        let mut permit = None;
        if may_be_large(txn) {
            self.check_permission(&AccessRequest::Txn(txn))?;
            permit = self.reserve_for_txn(txn).await?;
        }
        let read = {
            let state = self.node.state().read();
            self.authorize(&state, &AccessRequest::Txn(txn))?;
            state.read_txn(txn).map(|response| (state.revision(), response))
        };
        match read {
            Ok((revision, response)) => {
                let response = response?;
                self.metrics.count_ranges(response.responses.len());
                Ok((self.header(revision), Budgeted { response, permit }))
            }
            Err(error) => {
                self.node.fail(&error);
                Err(Error::Stopped)
            }
        }
    }
}
