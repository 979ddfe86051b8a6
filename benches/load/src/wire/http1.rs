//! A JSON client over one HTTP/1.1 keep-alive connection, one request at a time.
//!
//! Invariants:
//! - a response completes once its entire body has arrived, framed by `content-length` or chunked
//!   encoding;
//! - unsolicited bytes and responses without a length fail the connection.
//!
//! Source: RFC 9112.

use super::{Event, Failure, METHOD_COUNT, Method, WireError};

/// Maximum size of a response head.
const HEAD_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of bytes retained from an error body.
const ERROR_BODY_BYTES_MAX: usize = 300;
/// Maximum length of a chunk-size or trailer line.
const LINE_BYTES_MAX: usize = 8 * 1024;

/// Response parser state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Idle,
    Head,
    /// Remaining bytes of a fixed-length body.
    Body(usize),
    ChunkSize,
    /// Remaining bytes of a chunk.
    Chunk(usize),
    /// The line break after a chunk.
    ChunkEnd,
    Trailers,
}

/// Protocol state of one HTTP/1.1 connection.
#[derive(Debug)]
pub(crate) struct JsonCodec {
    /// Bytes to be written to the server.
    pub(super) output: Vec<u8>,
    /// Buffered bytes of an incomplete head or line.
    partial: Vec<u8>,
    /// Precomputed request heads, up to the `content-length` value.
    heads: [Vec<u8>; METHOD_COUNT],
    state: State,
    slot: u32,
    status: u16,
    received: usize,
    error_body: Vec<u8>,
    close: bool,
}

impl JsonCodec {
    /// Creates a connection to `authority` (`host:port`).
    pub(crate) fn new(authority: &str) -> Self {
        let head = |method: Method| {
            format!(
                "POST {} HTTP/1.1\r\nhost: {authority}\r\ncontent-type: application/json\r\ncontent-length: ",
                method.json_path()
            )
            .into_bytes()
        };
        Self {
            output: vec![],
            partial: vec![],
            heads: [Method::Put, Method::Range, Method::Txn, Method::Watch, Method::Status]
                .map(head),
            state: State::Idle,
            slot: 0,
            status: 0,
            received: 0,
            error_body: vec![],
            close: false,
        }
    }

    /// Queues a request. The previous request must have completed.
    pub(super) fn request(&mut self, slot: u32, method: Method, body: &[u8]) {
        debug_assert_eq!(self.state, State::Idle, "one request at a time");
        self.output.extend_from_slice(&self.heads[method.index()]);
        push_decimal(&mut self.output, body.len());
        self.output.extend_from_slice(b"\r\n\r\n");
        self.output.extend_from_slice(body);
        self.state = State::Head;
        self.slot = slot;
        self.received = 0;
        self.error_body.clear();
    }

    /// Processes bytes received from the server.
    pub(super) fn feed(&mut self, input: &[u8], events: &mut Vec<Event>) -> Result<(), WireError> {
        if self.partial.is_empty() {
            let consumed = self.advance(input, events)?;
            self.partial.extend_from_slice(&input[consumed..]);
        } else {
            let mut buffer = std::mem::take(&mut self.partial);
            buffer.extend_from_slice(input);
            let consumed = self.advance(&buffer, events)?;
            buffer.drain(..consumed);
            self.partial = buffer;
        }
        Ok(())
    }

    /// Parses as much of `input` as possible and returns the number of bytes consumed.
    fn advance(&mut self, input: &[u8], events: &mut Vec<Event>) -> Result<usize, WireError> {
        let mut consumed = 0;
        loop {
            let rest = &input[consumed..];
            match self.state {
                State::Idle if rest.is_empty() => return Ok(consumed),
                State::Idle => return Err(WireError::Protocol("unsolicited data")),
                State::Head => {
                    let Some(length) = end_of_head(rest) else {
                        return check_limit(rest, HEAD_BYTES_MAX, consumed);
                    };
                    consumed += length;
                    self.on_head(&rest[..length])?;
                    if self.state == State::Body(0) {
                        self.finish(events)?;
                    }
                }
                State::Body(remaining) | State::Chunk(remaining) => {
                    if rest.is_empty() {
                        return Ok(consumed);
                    }
                    let len = remaining.min(rest.len());
                    self.on_body(&rest[..len]);
                    consumed += len;
                    match self.state {
                        State::Body(_) if len == remaining => self.finish(events)?,
                        State::Body(_) => self.state = State::Body(remaining - len),
                        _ if len == remaining => self.state = State::ChunkEnd,
                        _ => self.state = State::Chunk(remaining - len),
                    }
                }
                State::ChunkSize | State::ChunkEnd | State::Trailers => {
                    let Some(end) = rest.iter().position(|&b| b == b'\n') else {
                        return check_limit(rest, LINE_BYTES_MAX, consumed);
                    };
                    consumed += end + 1;
                    self.on_line(rest[..end].trim_ascii(), events)?;
                }
            }
        }
    }

    fn on_head(&mut self, head: &[u8]) -> Result<(), WireError> {
        self.status = head
            .strip_prefix(b"HTTP/1.1 ")
            .and_then(|rest| rest.get(..3))
            .and_then(|digits| std::str::from_utf8(digits).ok())
            .and_then(|digits| digits.parse().ok())
            .ok_or(WireError::Protocol("no HTTP/1.1 status line"))?;
        if self.status < 200 {
            return Err(WireError::Protocol("unexpected 1xx response"));
        }
        let mut body = None;
        for line in head.split(|&b| b == b'\n').skip(1) {
            // Few headers matter, so filter on the first byte.
            match line.first().map(u8::to_ascii_lowercase) {
                Some(b'c') => {
                    if let Some(value) = header_value(line, b"content-length:") {
                        let length = std::str::from_utf8(value).ok().and_then(|t| t.parse().ok());
                        body = Some(State::Body(
                            length.ok_or(WireError::Protocol("invalid content-length"))?,
                        ));
                    } else if let Some(value) = header_value(line, b"connection:") {
                        self.close = value.eq_ignore_ascii_case(b"close");
                    }
                }
                Some(b't')
                    if header_value(line, b"transfer-encoding:")
                        .is_some_and(|v| v.eq_ignore_ascii_case(b"chunked")) =>
                {
                    body = Some(State::ChunkSize);
                }
                _ => {}
            }
        }
        self.state = body.ok_or(WireError::Protocol("response has no length"))?;
        Ok(())
    }

    fn on_body(&mut self, bytes: &[u8]) {
        self.received += bytes.len();
        if self.status != 200 {
            let capacity = ERROR_BODY_BYTES_MAX.saturating_sub(self.error_body.len());
            self.error_body.extend_from_slice(&bytes[..bytes.len().min(capacity)]);
        }
    }

    fn on_line(&mut self, line: &[u8], events: &mut Vec<Event>) -> Result<(), WireError> {
        match self.state {
            State::ChunkSize => {
                let digits = line.split(|&b| b == b';').next().unwrap_or(line).trim_ascii();
                let size = std::str::from_utf8(digits)
                    .ok()
                    .and_then(|text| usize::from_str_radix(text, 16).ok())
                    .ok_or(WireError::Protocol("invalid chunk size"))?;
                self.state = if size == 0 { State::Trailers } else { State::Chunk(size) };
            }
            State::ChunkEnd if line.is_empty() => self.state = State::ChunkSize,
            State::ChunkEnd => return Err(WireError::Protocol("chunk longer than its size")),
            _ if line.is_empty() => self.finish(events)?,
            _ => {}
        }
        Ok(())
    }

    fn finish(&mut self, events: &mut Vec<Event>) -> Result<(), WireError> {
        self.state = State::Idle;
        let (slot, received) = (self.slot, self.received);
        let outcome = if self.status == 200 {
            Ok(())
        } else {
            let text = String::from_utf8_lossy(&self.error_body).into_owned();
            Err(Box::new(Failure::Http(self.status, text)))
        };
        events.push(Event::Done { slot, received, outcome });
        if self.close { Err(WireError::Closed) } else { Ok(()) }
    }
}

/// Returns the length of the head, including the blank line, if it is complete.
fn end_of_head(bytes: &[u8]) -> Option<usize> {
    let mut from = 0;
    while let Some(offset) = bytes[from..].iter().position(|&b| b == b'\r') {
        let offset = from + offset;
        match bytes.get(offset..offset + 4) {
            Some(b"\r\n\r\n") => return Some(offset + 4),
            Some(_) => from = offset + 2,
            None => return None,
        }
    }
    None
}

fn check_limit(rest: &[u8], limit: usize, consumed: usize) -> Result<usize, WireError> {
    if rest.len() > limit {
        Err(WireError::Protocol("head or line too long"))
    } else {
        Ok(consumed)
    }
}

/// Returns the value of a header line that starts with `name` (lowercase, including the colon).
fn header_value<'a>(line: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let (start, value) = line.split_at_checked(name.len())?;
    start.eq_ignore_ascii_case(name).then(|| value.trim_ascii())
}

fn push_decimal(output: &mut Vec<u8>, mut value: usize) {
    let mut digits = [0_u8; 20];
    let mut start = digits.len();
    loop {
        start -= 1;
        digits[start] = b'0' + u8::try_from(value % 10).expect("a digit");
        value /= 10;
        if value == 0 {
            break;
        }
    }
    output.extend_from_slice(&digits[start..]);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(response: &[u8], want: &[Event], want_result: &Result<(), WireError>) {
        for offset in 0..=response.len() {
            for chunks in
                [vec![&response[..offset], &response[offset..]], response.chunks(1).collect()]
            {
                let mut codec = JsonCodec::new("h:1");
                codec.request(5, Method::Put, b"{}");
                let mut events = vec![];
                let mut result = Ok(());
                for chunk in chunks {
                    result = result.and_then(|()| codec.feed(chunk, &mut events));
                }
                assert_eq!(events, want, "split at {offset}");
                assert_eq!(result, *want_result, "split at {offset}");
            }
        }
    }

    fn done(received: usize, outcome: Result<(), Failure>) -> Event {
        Event::Done { slot: 5, received, outcome: outcome.map_err(Box::new) }
    }

    #[test]
    fn parses_input_split_at_any_offset() {
        check(
            b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 7\r\n\r\n{\"a\":1}",
            &[done(7, Ok(()))],
            &Ok(()),
        );
        check(
            b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\nA;x=y\r\n0123456789\r\n0\r\nx: y\r\n\r\n",
            &[done(13, Ok(()))],
            &Ok(()),
        );
        check(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n", &[done(0, Ok(()))], &Ok(()));
        check(
            b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 4\r\n\r\nbusy",
            &[done(4, Err(Failure::Http(503, "busy".into())))],
            &Ok(()),
        );
        check(
            b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\n{}",
            &[done(2, Ok(()))],
            &Err(WireError::Closed),
        );
    }

    #[test]
    fn malformed_response_fails_connection() {
        let cases: [&[u8]; 6] = [
            b"HTTP/1.0 200 OK\r\ncontent-length: 0\r\n\r\n",
            b"HTTP/1.1 200 OK\r\n\r\n",
            b"HTTP/1.1 200 OK\r\ncontent-length: x\r\n\r\n",
            b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\nzz\r\n",
            b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\nabc\r\n",
            b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\nmore",
        ];
        for bytes in cases {
            let mut codec = JsonCodec::new("h:1");
            codec.request(0, Method::Put, b"{}");
            assert!(codec.feed(bytes, &mut vec![]).is_err(), "{}", String::from_utf8_lossy(bytes));
        }
    }

    #[test]
    fn request_has_content_length() {
        let mut codec = JsonCodec::new("h:1");
        codec.request(0, Method::Range, b"{\"key\":\"YQ==\"}");
        let text = String::from_utf8(codec.output.clone()).unwrap();
        assert!(text.starts_with("POST /v3/kv/range HTTP/1.1\r\nhost: h:1\r\n"), "{text}");
        assert!(text.ends_with("content-length: 14\r\n\r\n{\"key\":\"YQ==\"}"), "{text}");
    }
}
