//! The `put`, `get`, `del` and `compaction` commands.

use std::{
    ffi::OsString,
    io::{IsTerminal as _, Read as _},
    os::unix::ffi::OsStringExt as _,
};

use bytes::Bytes;
use tripod::service::prefix_end;
use tripod_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse,
    kv_client::KvClient,
    range_request::{SortOrder, SortTarget},
};

use super::{
    Session,
    args::{CompactionArgs, DelArgs, Format, GetArgs, PutArgs},
    exit::{BAD_FEATURE, Exit, FAILED},
    go,
    print::Output,
};
use crate::{
    output::note,
    remote::client::{Connection, Retry},
};

/// The range end that denotes an unbounded range.
pub(super) const FROM_KEY: &[u8] = b"\0";
/// The smallest key, used in place of an empty range start.
const FIRST_KEY: &[u8] = b"\0";

/// Converts an argument to bytes.
pub(super) fn arg_bytes(arg: OsString) -> Bytes {
    arg.into_vec().into()
}

/// Returns the key and range end selected by a command's arguments.
pub(super) fn key_range(
    command: &str,
    args: Vec<OsString>,
    prefix: bool,
    from_key: bool,
) -> Result<(Bytes, Bytes), Exit> {
    let mut args = args.into_iter().map(arg_bytes);
    let Some(key) = args.next().filter(|_| args.len() <= 1) else {
        return Err(Exit::bad_args(format!(
            "{command} command needs one argument as key and an optional argument as range_end"
        )));
    };
    if prefix && from_key {
        return Err(Exit::bad_args(
            "`--prefix` and `--from-key` cannot be set at the same time, choose one",
        ));
    }
    let end = args.next();
    if end.is_some() && (prefix || from_key) {
        return Err(Exit::bad_args(
            "too many arguments, only accept one argument when `--prefix` or `--from-key` is set",
        ));
    }
    let unbounded = |key: Bytes| {
        let key = if key.is_empty() { Bytes::from_static(FIRST_KEY) } else { key };
        (key, Bytes::from_static(FROM_KEY))
    };
    Ok(match end {
        _ if from_key || (prefix && key.is_empty()) => unbounded(key),
        _ if prefix => {
            let end = prefix_end(&key);
            (key, end)
        }
        Some(end) => (key, end),
        None => (key, Bytes::new()),
    })
}

/// Builds a `put` request. Calls `read_value` if the arguments contain no value.
pub(super) fn put_request(
    args: PutArgs,
    read_value: impl FnOnce() -> Option<Vec<u8>>,
) -> Result<PutRequest, Exit> {
    const USAGE: &str = "put command needs 1 argument and input from stdin or 2 arguments";
    if args.args.len() > 2 {
        return Err(Exit::bad_args(format!("{USAGE}; quote a value that has spaces")));
    }
    let mut values = args.args.into_iter().map(arg_bytes);
    let key = values.next().ok_or_else(|| Exit::bad_args(USAGE))?;
    let value = match (values.next(), args.ignore_value) {
        (Some(_), true) => {
            return Err(Exit::bad_args(
                "put command needs only 1 argument when 'ignore-value' is set",
            ));
        }
        (None, true) => Bytes::new(),
        (Some(value), false) => value,
        (None, false) => read_value().map(Bytes::from).ok_or_else(|| Exit::bad_args(USAGE))?,
    };
    let lease = go::parse_int(&args.lease, 16)
        .map_err(|error| Exit::bad_args(format!("bad lease ID ({error}), expecting ID in Hex")))?;
    Ok(PutRequest {
        key,
        value,
        lease,
        prev_kv: args.prev_kv,
        ignore_value: args.ignore_value,
        ignore_lease: args.ignore_lease,
    })
}

/// Returns whether `--consistency` selects serializable reads.
pub(super) fn is_serializable(consistency: &str) -> Result<bool, Exit> {
    match consistency {
        "s" => Ok(true),
        "l" => Ok(false),
        other => {
            let text = format!("unknown consistency flag {}", go::quote(other.as_bytes()));
            Err(Exit::new(BAD_FEATURE, text))
        }
    }
}

/// Builds a `get` request.
pub(super) fn range_request(args: GetArgs) -> Result<RangeRequest, Exit> {
    if args.keys_only && args.count_only {
        return Err(Exit::bad_args(
            "`--keys-only` and `--count-only` cannot be set at the same time, choose one",
        ));
    }
    let serializable = is_serializable(&args.consistency)?;
    let sort_order = match args.order.to_uppercase().as_str() {
        "" => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        _ => return Err(Exit::new(BAD_FEATURE, format!("bad sort order {}", args.order))),
    };
    let sort_target = match args.sort_by.to_uppercase().as_str() {
        "" | "KEY" => SortTarget::Key,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => return Err(Exit::new(BAD_FEATURE, format!("bad sort target {}", args.sort_by))),
    };
    let (key, range_end) = key_range("get", args.args, args.prefix, args.from_key)?;
    Ok(RangeRequest {
        key,
        range_end,
        limit: args.limit,
        revision: args.rev.max(0),
        sort_order: sort_order.into(),
        sort_target: sort_target.into(),
        serializable,
        keys_only: args.keys_only,
        count_only: args.count_only,
        min_create_revision: args.min_create_rev,
        max_create_revision: args.max_create_rev,
        min_mod_revision: args.min_mod_rev,
        max_mod_revision: args.max_mod_rev,
    })
}

/// Builds a `del` request.
pub(super) fn delete_request(args: DelArgs) -> Result<DeleteRangeRequest, Exit> {
    let prev_kv = args.prev_kv;
    if args.batch_size.is_some() {
        return Err(Exit::bad_args("`--batch-size` cannot be used in a transaction"));
    }
    let (key, range_end) = key_range("del", args.args, args.prefix, args.from_key)?;
    Ok(DeleteRangeRequest { key, range_end, prev_kv })
}

/// Reads all of stdin. Returns `None` if it is empty or unreadable.
fn read_stdin() -> Option<Vec<u8>> {
    let mut stdin = std::io::stdin();
    if stdin.is_terminal() {
        note!("reading the value from the terminal; press Ctrl-D to finish");
    }
    let mut value = Vec::new();
    stdin.read_to_end(&mut value).ok()?;
    (!value.is_empty()).then_some(value)
}

/// Runs `put`.
pub(super) async fn put(session: &Session, args: PutArgs) -> Result<(), Exit> {
    let request = put_request(args, read_stdin)?;
    let response = session.client.call(Retry::Never, &request).await?;
    session.print(&Output::Put(&response))
}

/// Runs `get`.
pub(super) async fn get(session: &Session, args: GetArgs) -> Result<(), Exit> {
    let (count_only, value_only, is_stream) = (args.count_only, args.print_value_only, args.stream);
    let request = range_request(args)?;
    if count_only && session.style.format != Format::Fields {
        return Err(Exit::bad_args("--count-only is only for `--write-out=fields`"));
    }
    if value_only && session.style.format != Format::Simple {
        return Err(Exit::bad_args("print-value-only is only for `--write-out=simple`"));
    }
    if request.serializable {
        session.client.allow_local_reads();
    }
    let response = match is_stream {
        true => {
            session
                .client
                .call_with(Retry::Allowed, async |it| merge_chunks(it, &request).await)
                .await?
        }
        false => session.client.call(Retry::Allowed, &request).await?,
    };
    let mut style = session.style;
    style.value_only = value_only;
    super::write(&style.print(&Output::Range(&response))?)
}

/// Reads a range with `RangeStream`, whose last chunk has the header and the count.
async fn merge_chunks(
    connection: Connection,
    request: &RangeRequest,
) -> Result<tonic::Response<RangeResponse>, tonic::Status> {
    let mut client = KvClient::new(connection).max_decoding_message_size(usize::MAX);
    let mut chunks = client.range_stream(request.clone()).await?.into_inner();
    let mut merged = RangeResponse::default();
    while let Some(chunk) = chunks.message().await? {
        let chunk = chunk.range_response.unwrap_or_default();
        merged.kvs.extend(chunk.kvs);
        (merged.header, merged.more, merged.count) = (chunk.header, chunk.more, chunk.count);
    }
    Ok(tonic::Response::new(merged))
}

/// Runs `del`.
pub(super) async fn del(session: &Session, mut args: DelArgs) -> Result<(), Exit> {
    let batch_size = args.batch_size.take();
    let request = delete_request(args)?;
    if let Some(batch_size) = batch_size {
        return delete_in_batches(session, request, batch_size.get()).await;
    }
    let response = session.client.call(Retry::Never, &request).await?;
    session.print(&Output::Delete(&response))
}

/// Deletes a range from its start, and prints the total. With `prev_kv`, it prints each response
/// instead, so that an interruption does not lose the values of earlier batches.
async fn delete_in_batches(
    session: &Session,
    mut rest: DeleteRangeRequest,
    batch_size: u32,
) -> Result<(), Exit> {
    let mut deleted = 0;
    loop {
        let list = RangeRequest {
            key: rest.key.clone(),
            range_end: rest.range_end.clone(),
            limit: i64::from(batch_size) + 1,
            keys_only: true,
            ..RangeRequest::default()
        };
        let page = session.client.call(Retry::Allowed, &list).await?;
        let next = page.kvs.get(batch_size as usize).map(|kv| kv.key.clone());
        let range_end = next.clone().unwrap_or(list.range_end);
        let batch = DeleteRangeRequest { range_end, ..rest.clone() };
        let mut response = session.client.call(Retry::Never, &batch).await?;
        deleted += response.deleted;
        let remaining = page.count - response.deleted;
        if !rest.prev_kv {
            response.deleted = deleted;
        }
        if rest.prev_kv || next.is_none() {
            session.print(&Output::Delete(&response))?;
        }
        let Some(next) = next else { return Ok(()) };
        note!("deleted {deleted} keys, {remaining} left");
        rest.key = next;
    }
}

/// Runs `compaction`.
pub(super) async fn compact(session: &Session, args: CompactionArgs) -> Result<(), Exit> {
    let [text] = args.revision.args.as_slice() else {
        return Err(Exit::bad_args("compaction command needs 1 argument"));
    };
    let revision = go::parse_int(text, 10).map_err(|error| Exit::new(FAILED, error.to_string()))?;
    let request = CompactionRequest { revision, physical: args.physical };
    session.client.call(Retry::Never, &request).await?;
    super::write(format!("compacted revision {revision}\n").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn computes_prefix_end() {
        let cases: [(&[u8], &[u8]); 4] =
            [(b"a", b"b"), (b"a\xff", b"b"), (b"\xff\xff", b"\0"), (b"", b"\0")];
        for (prefix, end) in cases {
            assert_eq!(prefix_end(prefix), end, "{prefix:?}");
        }
    }

    #[test]
    fn builds_range_from_flags() {
        type Want = Result<(&'static [u8], &'static [u8]), &'static str>;
        let cases: [(&[&str], bool, bool, Want); 9] = [
            (&["a"], false, false, Ok((b"a", b""))),
            (&["a", "c"], false, false, Ok((b"a", b"c"))),
            (&["a", "c", "x"], false, false, Err("get command needs one argument")),
            (&["a"], true, false, Ok((b"a", b"b"))),
            (&[""], true, false, Ok((b"\0", b"\0"))),
            (&["a"], false, true, Ok((b"a", b"\0"))),
            (&[""], false, true, Ok((b"\0", b"\0"))),
            (&["a", "b"], true, false, Err("too many arguments")),
            (&["a"], true, true, Err("`--prefix` and `--from-key`")),
        ];
        for (args, prefix, from_key, want) in cases {
            let args: Vec<OsString> = args.iter().map(OsString::from).collect();
            let got = key_range("get", args.clone(), prefix, from_key);
            match (got, want) {
                (Ok((key, end)), Ok(want)) => assert_eq!((&key[..], &end[..]), want, "{args:?}"),
                (Err(exit), Err(text)) => assert!(exit.message.starts_with(text), "{exit:?}"),
                (got, want) => panic!("{args:?}: {got:?}, not {want:?}"),
            }
        }
    }
}
