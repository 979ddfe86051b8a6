//! `txn`: reads comparisons and requests from stdin, in three blocks that each end with a blank
//! line.
//!
//! A compare is `TARGET("key") OP "value"`; a request is a put, get or del line as on the command
//! line. Source: etcdctl 3.5 `txn --help`.

use std::{
    ffi::OsString,
    io::{self, IsTerminal as _, stdin},
    os::unix::ffi::OsStringExt as _,
};

use clap::Parser;
use tripod_proto::etcdserverpb::{
    Compare, RequestOp, TxnRequest,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
};

use super::{
    Session,
    args::{DelArgs, GetArgs, PutArgs, TxnArgs, parse_line},
    exit::{Exit, INVALID_INPUT},
    go, kv,
    print::Output,
};
use crate::remote::client::Retry;

/// Maximum size of piped input. Any server would reject a transaction this large.
const INPUT_BYTES_MAX: u64 = 64 << 20;

const BLOCKS: &str = "write the comparisons, the requests for success and those for failure, \
                      each followed by one blank line";

/// One request line.
#[derive(Debug, Parser)]
#[command(no_binary_name = true, disable_help_flag = true, args_override_self = true)]
enum Operation {
    Put(PutArgs),
    Get(GetArgs),
    Del(DelArgs),
}

/// Runs `txn`.
pub(super) async fn run(session: &Session, args: TxnArgs) -> Result<(), Exit> {
    if !args.args.is_empty() {
        return Err(Exit::bad_args("txn command does not accept argument"));
    }
    let prompt = |text: &str| {
        if args.interactive { super::write(format!("{text}\n").as_bytes()) } else { Ok(()) }
    };
    let request = if stdin().is_terminal() {
        read_request(&mut (1..).zip(stdin().lines()), prompt)?
    } else {
        let text = tripod_common::text::read_from(stdin(), INPUT_BYTES_MAX);
        parse(
            &text.map_err(|error| invalid(format!("cannot read the transaction: {error}")))?,
            prompt,
        )?
    };
    let response = session.client.call(Retry::Never, &request).await?;
    session.print(&Output::Txn(&response))
}

fn invalid(message: impl Into<String>) -> Exit {
    Exit::new(INVALID_INPUT, message)
}

/// Parses a transaction that nothing follows.
fn parse(text: &str, prompt: impl Fn(&str) -> Result<(), Exit>) -> Result<TxnRequest, Exit> {
    let mut lines = (1..).zip(text.lines().map(|line| Ok(line.to_owned())));
    let request = read_request(&mut lines, prompt)?;
    match lines.find(|(_, line)| line.as_ref().is_ok_and(|line| !line.trim().is_empty())) {
        Some((number, _)) => {
            Err(invalid(format!("line {number} follows the end of the transaction; {BLOCKS}")))
        }
        None => Ok(request),
    }
}

/// Reads the three blocks from numbered lines.
fn read_request(
    lines: &mut impl Iterator<Item = (u64, io::Result<String>)>,
    prompt: impl Fn(&str) -> Result<(), Exit>,
) -> Result<TxnRequest, Exit> {
    prompt("compares:")?;
    let compare = read_block(lines, parse_compare)?;
    prompt("success requests (get, put, del):")?;
    let success = read_block(lines, parse_operation)?;
    prompt("failure requests (get, put, del):")?;
    Ok(TxnRequest { compare, success, failure: read_block(lines, parse_operation)? })
}

/// Parses lines up to the next blank one. Input without it may have been cut off.
fn read_block<T>(
    lines: &mut impl Iterator<Item = (u64, io::Result<String>)>,
    parse: impl Fn(&str) -> Result<T, Exit>,
) -> Result<Vec<T>, Exit> {
    let mut block = Vec::new();
    for (_, line) in lines {
        match line.map_err(|error| invalid(error.to_string()))?.trim() {
            "" => return Ok(block),
            line => block.push(parse(line)?),
        }
    }
    Err(invalid(format!("the input ends before the transaction does; {BLOCKS}")))
}

/// Parses a comparison such as `mod("key") > "0"`.
fn parse_compare(line: &str) -> Result<Compare, Exit> {
    let malformed = || invalid(format!("malformed comparison: {line}"));
    let (target, rest) = line.split_once('(').ok_or_else(malformed)?;
    let parse_error = |key: &[u8], op: &str, value: &[u8]| {
        let (key, value) = (go::quote(key), go::quote(value));
        invalid(format!("malformed comparison: {line}; got {target}({key}) {op} {value}"))
    };
    let (key, rest) =
        go::unquote_prefix(rest.trim_start()).ok_or_else(|| parse_error(b"", "", b""))?;
    let rest = rest.strip_prefix(')').ok_or_else(|| parse_error(&key, "", b""))?.trim_start();
    let (op, rest) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
    let (value, rest) =
        go::unquote_prefix(rest.trim_start()).ok_or_else(|| parse_error(&key, op, b""))?;
    if !rest.is_empty() {
        return Err(invalid(format!(
            "malformed comparison: {line} (text follows the value; write one comparison per line)"
        )));
    }
    let result = match op {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        ">" => CompareResult::Greater,
        "<" => CompareResult::Less,
        _ => return Err(invalid(format!("malformed comparison: {line} (unknown operator {op})"))),
    };
    let number = |radix| {
        let text = String::from_utf8_lossy(&value);
        go::parse_int(&text, radix)
            .map_err(|_| invalid(format!("invalid txn compare request: {line}")))
    };
    let (target, union) = match target {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number(10)?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(number(10)?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number(10)?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value.into())),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number(16)?)),
        other => {
            let text = format!("malformed comparison: {line} (unknown target {other})");
            return Err(invalid(text));
        }
    };
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        target_union: Some(union),
        ..Compare::default()
    })
}

/// Parses a put, get or del line.
fn parse_operation(line: &str) -> Result<RequestOp, Exit> {
    let words = go::split_words(line).map_err(invalid)?;
    if words.len() < 2 {
        return Err(invalid(format!("invalid txn compare request: {line}")));
    }
    let operation = parse_line::<Operation>(words.into_iter().map(OsString::from_vec))
        .map_err(|_| invalid(format!("invalid txn request: {line}")))?;
    let request = match operation {
        // Stdin carries the transaction, so the value cannot be read from it.
        Operation::Put(args) => Request::RequestPut(kv::put_request(args, || None)?),
        Operation::Get(args) => Request::RequestRange(kv::range_request(args)?),
        Operation::Del(args) => Request::RequestDeleteRange(kv::delete_request(args)?),
    };
    Ok(RequestOp { request: Some(request) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_comparisons() {
        let cases = [
            ("mod(\"k\") > \"0\"", TargetUnion::ModRevision(0), CompareResult::Greater),
            ("ver(\"k\") < \"5\"", TargetUnion::Version(5), CompareResult::Less),
            ("c(\"k\") != \"7\"", TargetUnion::CreateRevision(7), CompareResult::NotEqual),
            ("lease(\"k\") = \"7f\"", TargetUnion::Lease(0x7f), CompareResult::Equal),
            (
                "value(\"k\")   =   \"a \\\"b\"",
                TargetUnion::Value("a \"b".into()),
                CompareResult::Equal,
            ),
        ];
        for (line, union, result) in cases {
            let compare = parse_compare(line).unwrap();
            assert_eq!(&compare.key[..], b"k", "{line}");
            assert_eq!(compare.result(), result, "{line}");
            assert_eq!(compare.target_union, Some(union), "{line}");
        }
    }

    /// The messages match etcdctl 3.5.1, except for the unknown operator, on which etcdctl panics.
    #[test]
    fn rejects_invalid_lines_like_etcdctl() {
        let compares = [
            (
                "foo(\"k1\") = \"0\"",
                "malformed comparison: foo(\"k1\") = \"0\" (unknown target foo)",
            ),
            ("mod(k1) = \"0\"", "malformed comparison: mod(k1) = \"0\"; got mod(\"\")  \"\""),
            ("mod(\"k1\") = \"x\"", "invalid txn compare request: mod(\"k1\") = \"x\""),
            ("mod(\"k1\") = 0", "malformed comparison: mod(\"k1\") = 0; got mod(\"k1\") = \"\""),
            ("x", "malformed comparison: x"),
            (
                "mod(\"k1\") ~ \"0\"",
                "malformed comparison: mod(\"k1\") ~ \"0\" (unknown operator ~)",
            ),
        ];
        for (line, want) in compares {
            assert_eq!(parse_compare(line), Err(invalid(want)), "{line}");
        }
        let operations = [
            ("foo k1 x", invalid("invalid txn request: foo k1 x")),
            ("put", invalid("invalid txn compare request: put")),
            ("put k1 x --bogus", invalid("invalid txn request: put k1 x --bogus")),
            (
                "put k1",
                Exit::bad_args("put command needs 1 argument and input from stdin or 2 arguments"),
            ),
        ];
        for (line, want) in operations {
            assert_eq!(parse_operation(line), Err(want), "{line}");
        }
    }

    #[test]
    fn operations_take_flags_and_quotes() {
        let Some(Request::RequestRange(range)) =
            parse_operation("get k --prefix=true --limit 3").unwrap().request
        else {
            panic!("expected a range request")
        };
        assert_eq!((&range.key[..], &range.range_end[..], range.limit), (&b"k"[..], &b"l"[..], 3));
        let Some(Request::RequestPut(put)) = parse_operation("put 'a b' \"c\\n\"").unwrap().request
        else {
            panic!("expected a put request")
        };
        assert_eq!((&put.key[..], &put.value[..]), (&b"a b"[..], &b"c\n"[..]));
    }

    #[test]
    fn no_input_is_ignored() {
        let request =
            parse("c(\"k\") = \"1\" \r\n \n put r a\n\nget r\ndel r\n\n\n", |_| Ok(())).unwrap();
        assert_eq!(
            [request.compare.len(), request.success.len(), request.failure.len()],
            [1, 1, 2]
        );
        for (input, want) in [
            ("c(\"k\") = \"1\" && c(\"k\") = \"2\"\n\n\n\n", "one comparison per line"),
            ("\nput r two words\n\n\n", "quote a value"),
            ("\nget a b c\n\n\n", "needs one argument"),
            ("c(\"k\") = \"1\"\n\n\nput r yes\n\nput r no\n\n", "line 6 follows the end"),
            ("\nput r yes\n\nput r no\n", "one blank line"),
        ] {
            let message = parse(input, |_| Ok(())).unwrap_err().message;
            assert!(message.contains(want), "{input}: {message}");
        }
    }
}
