//! Transactions, with memory budgeting for their responses.

use tripod_storage::{
    auth::AccessRequest,
    command::{Command, CompareTarget, Response, Txn, TxnOp, TxnResponse},
    mvcc::{response_size::may_be_large, validate},
};

use super::{
    ClientResult, Error, Service,
    budget::{Budgeted, MemoryPermit},
    unexpected,
};

/// Approximate encoded overhead of an operation or compare, excluding keys and values.
const OPERATION_BYTES: usize = 16;

/// Estimates the encoded size of a transaction.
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

impl Service {
    /// Evaluates the compares and atomically applies the success or failure branch. A transaction
    /// with only top-level reads does not write to the log.
    ///
    /// # Errors
    /// Same as [`Service::put`]. Also returns [`Error::Invalid`] for too many or overlapping
    /// operations, and [`tripod_storage::Rejected::ResponseTooLarge`] if the reads and previous
    /// values exceed the response size limit.
    ///
    /// Source: etcd `TxnRequest`.
    pub async fn txn(&self, txn: Txn) -> ClientResult<TxnResponse> {
        let size = estimated_size(&txn);
        let (header, Budgeted { response, .. }) = self.txn_budgeted(txn, false, size).await?;
        Ok((header, response))
    }

    /// Like [`Service::txn`], but fenced by a Raft term. In any other term, it fails with
    /// [`tripod_storage::Rejected::StaleTerm`] and changes nothing.
    ///
    /// # Errors
    /// Same as [`Service::txn`].
    #[doc(hidden)]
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

    /// Like [`Service::txn`], but also returns the memory permit of a large response. `serializable`
    /// is set if every operation is a serializable read. `size` is the encoded request size.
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
            // Authorize first so that sizes do not leak to unauthorized callers.
            self.check_permission_synced(&AccessRequest::Txn(&txn)).await?;
            permit = self.reserve_for_txn(&txn).await?;
        }
        let (header, response) = self.propose(Command::Txn(txn)).await?;
        match response {
            Response::Txn(response) => Ok((header, Budgeted { response, permit })),
            other => unexpected(&other),
        }
    }

    /// Reserves memory for the response of the branches that `txn` would take now.
    async fn reserve_for_txn(&self, txn: &Txn) -> Result<Option<MemoryPermit>, Error> {
        let estimate = self.node.state().read().txn_response_bytes(txn);
        match estimate {
            Ok(bytes) => {
                let bytes = bytes.map_err(|rejected| self.metrics.rejected(rejected))?;
                let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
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
            self.sync_keys().await?;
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
