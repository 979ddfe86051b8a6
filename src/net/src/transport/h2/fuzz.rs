//! Fuzzing entry point for the HTTP/2 protocol core.

use std::{rc::Rc, time::Instant};

use bytes::Bytes;

use super::{
    super::service::{Code, Status},
    core::{Core, End, Event, Step},
    frame::PREFACE,
};
use crate::transport::limits::Limits;

/// Feeds `bytes` to a new connection, in chunks whose sizes also come from `bytes`, and responds to
/// every request. Must terminate for any input. Returns the output length.
#[must_use]
pub fn fuzz_connection(bytes: &[u8]) -> usize {
    let now = Instant::now();
    let mut core = Core::new(Rc::new(Limits::default()), now);
    let mut input = PREFACE.as_slice();
    let _ = core.next(&mut input, now);
    let mut pending = Vec::new();
    let mut output = 0;
    let mut rest = bytes;
    while let Some(&first) = rest.first() {
        let (chunk, tail) = rest.split_at(usize::from(first).clamp(1, rest.len()));
        rest = tail;
        pending.extend_from_slice(chunk);
        let mut input = pending.as_slice();
        while let Step::Event(event) = core.next(&mut input, now) {
            respond(&mut core, &event);
        }
        core.pump(now);
        output += core.output().len();
        core.consume_output(core.output().len());
        let remaining = input.len();
        pending.drain(..pending.len() - remaining);
    }
    output
}

/// Responds according to the stream ID, to cover every kind of response.
fn respond(core: &mut Core, event: &Event<'_>) {
    match event {
        Event::Request { stream, .. } => core.attach(*stream, *stream, stream % 3 == 0),
        Event::Data { stream, bytes, end, .. } => {
            core.release(*stream, bytes.len());
            match stream % 8 {
                1 if *end => core.send_unary(*stream, Bytes::copy_from_slice(bytes)),
                3 => core.send_message(*stream, Bytes::copy_from_slice(bytes)),
                5 => {
                    let status = Status::new(Code::Internal, String::from_utf8_lossy(bytes));
                    core.finish(*stream, End::Trailers(Err(status)));
                }
                _ => {
                    core.send_http_head(*stream, 404, std::iter::once((&b"a"[..], &b"b"[..])));
                    core.send_body(*stream, Bytes::copy_from_slice(bytes));
                    core.finish(*stream, End::Body);
                }
            }
        }
        Event::Reset { .. } => {}
    }
}
