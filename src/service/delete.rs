//! Range deletes, with memory budgeting for previous values.

use tripod_storage::{
    auth::AccessRequest,
    command::{Command, DeleteRange, DeleteRangeResponse, Response},
    mvcc::validate,
};

use super::{
    ClientResult, Error, Service,
    budget::{Budgeted, MemoryPermit},
    unexpected,
};

impl Service {
    /// Deletes a key or range, in one revision.
    ///
    /// # Errors
    /// Same as [`Service::put`]. Also returns [`tripod_storage::Rejected::ResponseTooLarge`], and
    /// deletes nothing, if the previous values exceed the response size limit.
    ///
    /// Source: etcd `DeleteRangeRequest`.
    pub async fn delete_range(&self, delete: DeleteRange) -> ClientResult<DeleteRangeResponse> {
        let (header, Budgeted { response, .. }) = self.delete_range_budgeted(delete).await?;
        Ok((header, response))
    }

    /// Like [`Service::delete_range`], but also returns the memory permit of a large response.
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

    /// Reserves memory for the previous values, based on the local state. The size limit is
    /// enforced at apply time, because this member may be lagging.
    async fn reserve_for_delete(
        &self,
        delete: &DeleteRange,
    ) -> Result<Option<MemoryPermit>, Error> {
        self.check_not_learner()?;
        // Authorize first so that sizes do not leak to unauthorized callers.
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
