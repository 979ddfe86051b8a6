//! Applies a previewed undo in two passes: the first checks every key, the second writes.

use anyhow::{Context as _, ensure};
use tripod::undo::{Batch, Decision, Effect, Options, Step, Verdict, Write};
use tripod_bench::Progress;
use tripod_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
};
use tripod_storage::{KeyValue, Revision};

use super::{
    Context,
    cursor::{Cursor, to_pair},
    report::Report,
};
use crate::{output::note, remote::client::Retry};

/// Keys changed since the preview, and nothing was written.
const EXIT_CONFLICT: u8 = 3;
/// Some keys may have been written.
const EXIT_INCOMPLETE: u8 = 4;
/// What to do if the revision of the check is compacted during the run.
const RERUN: &str = "preview again";

/// One run of `tripod undo --apply`.
pub(super) struct Run<'a> {
    pub(super) context: &'a Context,
    /// The revision of the preview.
    pub(super) preview: Revision,
    pub(super) options: Options,
    pub(super) skip_conflicts: bool,
    pub(super) ops_max: usize,
}

impl Run<'_> {
    /// Returns the exit code. An error means that nothing was written.
    pub(super) async fn execute(&self, mut report: Report) -> anyhow::Result<u8> {
        let total = self.check(&mut report).await?;
        let conflicts = report.count("conflict");
        let (mut code, mut written) = (0, 0);
        if conflicts > 0 && !self.skip_conflicts {
            code = EXIT_CONFLICT;
            let alternative = if self.context.is_kubernetes() {
                ""
            } else {
                ", or add --skip-conflicts to leave them as they are"
            };
            note!(
                "Error: {conflicts} keys changed since the preview, so nothing was written; \
                 preview again{alternative}"
            );
        } else if total > 0
            && let Err(error) = self.write(total, &mut written).await
        {
            code = EXIT_INCOMPLETE;
            note!(
                "Error: stopped after {written} of {total} keys: {error:#}; run the same command \
                 again to continue"
            );
        }
        report.add("written", written);
        let counts = ["written", "done", "conflict", "skip"];
        // A closed pipe must not turn into the exit code for "nothing written".
        let _ = report.summarize(&counts, (self.context.then, self.preview), None);
        Ok(code)
    }

    fn current(&self) -> Cursor<'_> {
        let Context { client, prefix, now, .. } = self.context;
        Cursor::cluster(client, prefix, *now, RERUN)
    }

    /// Reports the keys that will not be written. Returns the number of the others.
    async fn check(&self, report: &mut Report) -> anyhow::Result<u64> {
        let mut plan = self.context.plan(self.preview, self.options).await?;
        let (mut current, mut ready, mut progress) = (self.current(), 0, Progress::new(0));
        while let Some((versions, decision)) = plan.next().await? {
            let Decision::Undo(step) = &decision else {
                report.decision(&versions, &decision)?;
                continue;
            };
            match self.judge(step, &mut current).await? {
                Verdict::Ready => ready += 1,
                Verdict::Done => report.add("done", 1),
                Verdict::Conflict(key) => report.conflict(&versions, &key)?,
            }
            if ready % 1024 == 0 {
                progress.set(ready, ready, || "keys checked".to_owned());
            }
        }
        progress.finish();
        Ok(ready)
    }

    async fn judge(&self, step: &Step, current: &mut Cursor<'_>) -> anyhow::Result<Verdict> {
        let mut pairs = Vec::new();
        for write in &step.writes {
            // Objects are not planned in key order.
            let is_ordered = !self.context.is_kubernetes();
            pairs.push(if is_ordered {
                current.take(&write.key).await?
            } else {
                self.get(write).await?
            });
        }
        Ok(step.check(&pairs))
    }

    async fn get(&self, write: &Write) -> anyhow::Result<Option<KeyValue>> {
        let (key, revision) = (write.key.clone(), self.context.now);
        let request = RangeRequest { key, revision, ..RangeRequest::default() };
        let response = self.context.client.call(Retry::Allowed, &request).await;
        let mut response = response.context("cannot check a key")?;
        Ok(response.kvs.pop().map(to_pair))
    }

    async fn write(&self, total: u64, written: &mut u64) -> anyhow::Result<()> {
        let mut plan = self.context.plan(self.preview, self.options).await?;
        let (mut current, mut batch) = (self.current(), Batch::default());
        let mut progress = Progress::new(total);
        while let Some((_, decision)) = plan.next().await? {
            if let Decision::Undo(step) = decision
                && self.judge(&step, &mut current).await? == Verdict::Ready
                && let Some(full) = batch.push(step, self.ops_max)
            {
                *written += self.commit(full).await?;
                progress.set(*written, total, || "keys written".to_owned());
            }
        }
        *written += self.commit(batch).await?;
        progress.finish();
        ensure!(*written == total, "a lease ended during the run");
        Ok(())
    }

    /// Returns the number of steps.
    async fn commit(&self, batch: Batch) -> anyhow::Result<u64> {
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
        let response = self.context.client.call(Retry::Never, &txn).await?;
        ensure!(response.succeeded, "a key changed during the run");
        Ok(batch.steps)
    }
}
