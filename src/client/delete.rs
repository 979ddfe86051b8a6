//! Deletes, and the memory that the previous values they ask for may take.

use tripod_storage::{
    auth::AccessRequest,
    command::{Command, DeleteRange, DeleteRangeResponse, Response},
    mvcc::validate,
};

use super::{
    Client, ClientResult, Error,
    budget::{Budgeted, MemoryPermit},
    unexpected,
};

impl Client {
    /// Deletes a key or range, in one revision.
    ///
    /// # Errors
    /// As [`Client::put`], and [`tripod_storage::Rejected::ResponseTooLarge`] for more previous values
    /// than one answer may hold; then nothing is deleted.
    ///
    /// Source: etcd `DeleteRangeRequest`.
    pub async fn delete_range(&self, delete: DeleteRange) -> ClientResult<DeleteRangeResponse> {
        let (header, Budgeted { response, .. }) = self.delete_range_budgeted(delete).await?;
        Ok((header, response))
    }

    /// As [`Client::delete_range`]; a long answer waits for its part of the memory that long answers
    /// may take together, and keeps that part until the share is dropped.
    pub(crate) async fn delete_range_budgeted(
        &self,
        delete: DeleteRange,
    ) -> ClientResult<Budgeted<DeleteRangeResponse>> {
        validate::delete_range(&delete)?;
        self.check_size(delete.key.len() + delete.range_end.len())?;
        let mut permit = None;
        if delete.prev_kv && !delete.range_end.is_empty() {
            permit = Box::pin(self.reserve_for_delete(&delete)).await?;
        }
        let (header, response) = self.propose(Command::DeleteRange(delete)).await?;
        match response {
            Response::DeleteRange(response) => Ok((header, Budgeted { response, permit })),
            other => unexpected(&other),
        }
    }

    /// The part of the memory for long answers that the previous values of now would need. Whether
    /// they are too many is decided where the delete is applied: this member may be behind.
    async fn reserve_for_delete(
        &self,
        delete: &DeleteRange,
    ) -> Result<Option<MemoryPermit>, Error> {
        self.check_not_learner()?;
        // Who may not read learns nothing about sizes either.
        self.check_permission_synced(&AccessRequest::Command(&Command::DeleteRange(
            delete.clone(),
        )))
        .await?;
        let estimate = self.node.state().read().delete_response_bytes(delete);
        match estimate {
            Ok(Ok(bytes)) => {
                let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
                Ok(self.response_budget.acquire_if_large(bytes).await)
            }
            Ok(Err(_)) => Ok(None),
            Err(error) => {
                self.node.fail(&error);
                Err(Error::Stopped)
            }
        }
    }
}
