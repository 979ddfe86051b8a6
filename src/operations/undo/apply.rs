//! Applies a previewed undo in two passes: the first checks every key, the second writes.

use std::io;

use tripod_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
};
use tripod_storage::KeyValue;

use super::{
    Batch, Decision, Effect, Options, Step, Verdict, Versions, Write,
    comparison::Comparison,
    cursor::{Cursor, to_pair},
    error::{Error, Result},
    token::Token,
};
use crate::operations::remote::client::Retry;

/// What to do if the revision of the check is compacted during the run.
const RERUN: &str = "preview again";

/// The run that applies a preview.
pub struct Apply<'a> {
    pub comparison: &'a Comparison,
    /// The token of the preview, which must have had the same comparison and options.
    pub token: Token,
    pub options: Options,
    /// Whether to write the other keys if some have changed since the preview.
    pub skip_conflicts: bool,
    /// Maximum number of operations in a transaction.
    pub ops_max: usize,
}

/// A step of an [`Apply`].
#[derive(Debug)]
pub enum Progress<'a> {
    /// A pass begins, over `total` keys or an unknown number if that is 0.
    PassStarted {
        total: u64,
    },
    /// The first pass has found so many keys to write. Repeated every 1024 of them.
    Checked {
        ready: u64,
    },
    /// The plan leaves this key.
    Left(&'a Versions, &'a Decision),
    /// A key is in its earlier state already.
    Done,
    /// This key is not written, because the key `changed` has changed since the preview.
    Conflict {
        versions: &'a Versions,
        changed: &'a [u8],
    },
    /// The second pass has committed a transaction.
    Written {
        written: u64,
        total: u64,
    },
    PassEnded,
}

/// How an [`Apply`] has ended, once all keys were checked.
#[derive(Debug)]
pub enum Outcome {
    Complete {
        written: u64,
    },
    /// So many keys have changed since the preview, so nothing was written.
    Conflicts(u64),
    /// More than `written` keys may have been written. The same run continues it.
    Incomplete {
        written: u64,
        total: u64,
        error: Error,
    },
}

type OnProgress<'a> = dyn FnMut(Progress<'_>) -> io::Result<()> + 'a;

impl Apply<'_> {
    /// Checks all keys, and then writes them. An error means that nothing was written.
    pub async fn run(
        &self,
        mut on_progress: impl FnMut(Progress<'_>) -> io::Result<()>,
    ) -> Result<Outcome> {
        if self.token != Token::new(self.comparison, self.token.revision, self.options)? {
            return Err(Error::OtherPreview(self.token.to_string()));
        }
        let (total, conflicts) = self.check(&mut on_progress).await?;
        if conflicts > 0 && !self.skip_conflicts {
            return Ok(Outcome::Conflicts(conflicts));
        }
        let mut written = 0;
        if total > 0
            && let Err(error) = self.write(total, &mut written, &mut on_progress).await
        {
            return Ok(Outcome::Incomplete { written, total, error });
        }
        Ok(Outcome::Complete { written })
    }

    fn current(&self) -> Cursor<'_> {
        let Comparison { client, prefix, now, .. } = self.comparison;
        Cursor::cluster(client, prefix, *now, RERUN)
    }

    /// Reports the keys that will not be written. Returns the number of the others, and of conflicts.
    async fn check(&self, on_progress: &mut OnProgress<'_>) -> Result<(u64, u64)> {
        let mut plan = self.comparison.plan(self.token.revision, self.options).await?;
        let (mut current, mut ready, mut conflicts) = (self.current(), 0, 0);
        on_progress(Progress::PassStarted { total: 0 })?;
        while let Some((versions, decision)) = plan.next().await? {
            let Decision::Undo(step) = &decision else {
                on_progress(Progress::Left(&versions, &decision))?;
                continue;
            };
            match self.judge(step, &mut current).await? {
                Verdict::Ready => ready += 1,
                Verdict::Done => on_progress(Progress::Done)?,
                Verdict::Conflict(key) => {
                    conflicts += 1;
                    on_progress(Progress::Conflict { versions: &versions, changed: &key })?;
                }
            }
            if ready % 1024 == 0 {
                on_progress(Progress::Checked { ready })?;
            }
        }
        on_progress(Progress::PassEnded)?;
        Ok((ready, conflicts))
    }

    async fn judge(&self, step: &Step, current: &mut Cursor<'_>) -> Result<Verdict> {
        let mut pairs = Vec::new();
        for write in &step.writes {
            // Objects are not planned in key order.
            let is_ordered = !self.comparison.is_kubernetes();
            pairs.push(if is_ordered {
                current.take(&write.key).await?
            } else {
                self.get(write).await?
            });
        }
        Ok(step.check(&pairs))
    }

    async fn get(&self, write: &Write) -> Result<Option<KeyValue>> {
        let (key, revision) = (write.key.clone(), self.comparison.now);
        let request = RangeRequest { key, revision, ..RangeRequest::default() };
        let response = self.comparison.client.call(Retry::Allowed, &request).await;
        let mut response = response.map_err(Error::ReadKey)?;
        Ok(response.kvs.pop().map(to_pair))
    }

    async fn write(
        &self,
        total: u64,
        written: &mut u64,
        on_progress: &mut OnProgress<'_>,
    ) -> Result<()> {
        let mut plan = self.comparison.plan(self.token.revision, self.options).await?;
        let (mut current, mut batch) = (self.current(), Batch::default());
        on_progress(Progress::PassStarted { total })?;
        while let Some((_, decision)) = plan.next().await? {
            if let Decision::Undo(step) = decision
                && self.judge(&step, &mut current).await? == Verdict::Ready
                && let Some(full) = batch.push(step, self.ops_max)
            {
                *written += self.commit(full).await?;
                on_progress(Progress::Written { written: *written, total })?;
            }
        }
        *written += self.commit(batch).await?;
        on_progress(Progress::PassEnded)?;
        if *written == total { Ok(()) } else { Err(Error::LeaseEnded) }
    }

    /// Returns the number of steps.
    async fn commit(&self, batch: Batch) -> Result<u64> {
        let mut txn = TxnRequest::default();
        for Write { key, mod_revision, effect } in batch.writes {
            txn.compare.push(Compare {
                result: CompareResult::Equal.into(),
                target: CompareTarget::Mod.into(),
                key: key.clone(),
                target_union: Some(TargetUnion::ModRevision(mod_revision)),
                ..Compare::default()
            });
            let request = match effect {
                Effect::Put(value, lease) => {
                    Request::RequestPut(PutRequest { key, value, lease, ..PutRequest::default() })
                }
                Effect::Delete => {
                    Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() })
                }
                Effect::Keep => continue,
            };
            txn.success.push(RequestOp { request: Some(request) });
        }
        let response =
            self.comparison.client.call(Retry::Never, &txn).await.map_err(Error::Write)?;
        if response.succeeded { Ok(batch.steps) } else { Err(Error::KeyChanged) }
    }
}
