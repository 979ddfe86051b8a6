//! The JSON tokenizer.

use std::borrow::Cow;

use super::SKIP_DEPTH_MAX;

/// A JSON decoding error. Offsets are in bytes from the start of the input.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JsonError {
    /// The text ends inside a value.
    #[error("unexpected EOF")]
    UnexpectedEnd,
    /// The streams of this thread hold too much input to accept more.
    #[error("the member holds too many large requests of streams; retry later")]
    Overloaded,
    /// A syntax error.
    #[error("invalid character at byte {offset}: expected {expected}")]
    Unexpected {
        /// Offset of the invalid byte.
        offset: usize,
        /// The expected token.
        expected: &'static str,
    },
    /// A value does not match the field's type.
    #[error("invalid value for field {field:?} at byte {offset}: expected {expected}")]
    WrongType {
        /// Proto name of the field.
        field: String,
        /// Offset of the value.
        offset: usize,
        /// The expected type.
        expected: &'static str,
    },
    /// The value is not an object.
    #[error("invalid value at byte {offset}: expected an object")]
    NotAnObject {
        /// Offset of the value.
        offset: usize,
    },
    /// A bytes field is not valid base64.
    #[error("illegal base64 data in field {field:?} at byte {offset}")]
    Base64 {
        /// Proto name of the field.
        field: String,
        /// Offset of the value.
        offset: usize,
    },
    /// A message that allows no unknown fields has none of that name.
    #[error("unknown field {name:?}")]
    UnknownField {
        /// The name, truncated.
        name: String,
    },
    /// An enum has no value of that name.
    #[error("unknown value {value:?} for enum field {field:?}")]
    UnknownEnumName {
        /// Proto name of the field.
        field: String,
        /// The unknown name, truncated.
        value: String,
    },
    /// Nested too deeply.
    #[error("exceeded max depth at byte {offset}")]
    TooDeep {
        /// Offset at which the limit was exceeded.
        offset: usize,
    },
    /// Removing duplicate members exceeded the work budget.
    #[error("too many duplicate fields at byte {offset}")]
    TooManyDuplicates {
        /// Offset at which the budget ran out.
        offset: usize,
    },
    /// A document in a stream exceeds the size limit.
    #[error("JSON message exceeds {limit} bytes")]
    TooLarge {
        /// The limit in bytes.
        limit: usize,
    },
}

/// A cursor over JSON text.
pub(super) struct Reader<'a> {
    text: &'a [u8],
    pub(super) offset: usize,
}

/// The validated content of a string literal, still escaped.
#[derive(Clone, Copy)]
pub(super) struct RawString<'a> {
    raw: &'a [u8],
    escaped: bool,
}

impl<'a> Reader<'a> {
    pub(super) fn new(text: &'a [u8]) -> Self {
        Self { text, offset: 0 }
    }

    /// Returns the number of unread bytes.
    pub(super) fn remaining(&self) -> usize {
        self.text.len() - self.offset
    }

    /// Returns the text from `start` to the current position.
    pub(super) fn since(&self, start: usize) -> &'a [u8] {
        &self.text[start..self.offset]
    }

    pub(super) fn skip_space(&mut self) {
        while let Some(b' ' | b'\n' | b'\t' | b'\r') = self.text.get(self.offset) {
            self.offset += 1;
        }
    }

    /// Returns the next byte without consuming it.
    pub(super) fn peek(&self) -> Result<u8, JsonError> {
        self.text.get(self.offset).copied().ok_or(JsonError::UnexpectedEnd)
    }

    pub(super) fn unexpected<T>(&self, expected: &'static str) -> Result<T, JsonError> {
        match self.text.get(self.offset) {
            Some(_) => Err(JsonError::Unexpected { offset: self.offset, expected }),
            None => Err(JsonError::UnexpectedEnd),
        }
    }

    /// Consumes `byte` if it is next.
    pub(super) fn consume(&mut self, byte: u8) -> bool {
        let next = self.text.get(self.offset) == Some(&byte);
        self.offset += usize::from(next);
        next
    }

    /// Consumes `true`, `false` or `null`.
    pub(super) fn literal(&mut self, word: &'static str) -> Result<(), JsonError> {
        for byte in word.bytes() {
            if !self.consume(byte) {
                return self.unexpected(word);
            }
        }
        Ok(())
    }

    /// Consumes a member name and its colon. Leading whitespace must already be skipped.
    pub(super) fn key(&mut self) -> Result<RawString<'a>, JsonError> {
        if self.peek()? != b'"' {
            return self.unexpected("a member name");
        }
        let key = self.string()?;
        self.skip_space();
        if !self.consume(b':') {
            return self.unexpected("':'");
        }
        self.skip_space();
        Ok(key)
    }

    /// Consumes a string. The next byte must be its opening quote.
    pub(super) fn string(&mut self) -> Result<RawString<'a>, JsonError> {
        self.offset += 1;
        let start = self.offset;
        let mut escaped = false;
        loop {
            let rest = &self.text[self.offset..];
            let Some(run_len) = rest.iter().position(|&byte| ENDS_PLAIN_RUN[usize::from(byte)])
            else {
                return Err(JsonError::UnexpectedEnd);
            };
            self.offset += run_len;
            match rest[run_len] {
                b'"' => {
                    let raw = self.since(start);
                    self.offset += 1;
                    return Ok(RawString { raw, escaped });
                }
                b'\\' => {
                    escaped = true;
                    self.offset += 1;
                    self.escape()?;
                }
                _ => return self.unexpected("no control character in a string"),
            }
        }
    }

    /// Validates the escape sequence after a backslash.
    fn escape(&mut self) -> Result<(), JsonError> {
        match self.peek()? {
            b'"' | b'\\' | b'/' | b'b' | b'f' | b'n' | b'r' | b't' => self.offset += 1,
            b'u' => {
                self.offset += 1;
                for _ in 0..4 {
                    if !self.peek()?.is_ascii_hexdigit() {
                        return self.unexpected("a hexadecimal digit");
                    }
                    self.offset += 1;
                }
            }
            _ => return self.unexpected("an escape sequence"),
        }
        Ok(())
    }

    /// Consumes a number and returns its text. The next byte must be a digit or a minus sign.
    pub(super) fn number(&mut self) -> Result<&'a [u8], JsonError> {
        let start = self.offset;
        self.consume(b'-');
        if !self.consume(b'0') {
            self.digits()?;
        }
        if self.consume(b'.') {
            self.digits()?;
        }
        if self.consume(b'e') || self.consume(b'E') {
            if !self.consume(b'+') {
                self.consume(b'-');
            }
            self.digits()?;
        }
        Ok(self.since(start))
    }

    fn digits(&mut self) -> Result<(), JsonError> {
        let rest = &self.text[self.offset..];
        let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        self.offset += digits;
        if digits == 0 { self.unexpected("a digit") } else { Ok(()) }
    }

    /// Validates and skips any value. It is iterative, so deep nesting cannot overflow the stack.
    pub(super) fn skip_value(&mut self) -> Result<(), JsonError> {
        let mut open: Vec<u8> = Vec::new();
        loop {
            self.skip_space();
            match self.peek()? {
                b'"' => self.string().map(drop)?,
                b'-' | b'0'..=b'9' => self.number().map(drop)?,
                b't' => self.literal("true")?,
                b'f' => self.literal("false")?,
                b'n' => self.literal("null")?,
                bracket @ (b'{' | b'[') => {
                    self.offset += 1;
                    self.skip_space();
                    if !self.consume(bracket + 2) {
                        if open.len() == SKIP_DEPTH_MAX {
                            return Err(JsonError::TooDeep { offset: self.offset });
                        }
                        open.push(bracket);
                        if bracket == b'{' {
                            self.key()?;
                        }
                        continue;
                    }
                }
                _ => return self.unexpected("a value"),
            }
            if self.after_value(&mut open)? {
                return Ok(());
            }
        }
    }

    /// Consumes the closing brackets after a value. Returns true if the outermost value is
    /// complete, and false if another value follows.
    fn after_value(&mut self, open: &mut Vec<u8>) -> Result<bool, JsonError> {
        while let Some(&bracket) = open.last() {
            self.skip_space();
            if self.consume(b',') {
                if bracket == b'{' {
                    self.skip_space();
                    self.key()?;
                }
                return Ok(false);
            }
            // In ASCII, a closing bracket is its opening bracket plus 2.
            if !self.consume(bracket + 2) {
                return self.unexpected("',' or a closing bracket");
            }
            open.pop();
        }
        Ok(true)
    }
}

/// Bytes at which a run of ordinary string bytes stops: quote, backslash, control characters.
const ENDS_PLAIN_RUN: [bool; 256] = {
    let mut table = [false; 256];
    let mut byte = 0;
    while byte < 0x20 {
        table[byte] = true;
        byte += 1;
    }
    table[b'"' as usize] = true;
    table[b'\\' as usize] = true;
    table
};

impl<'a> RawString<'a> {
    /// Unescapes the string. An unpaired surrogate becomes U+FFFD.
    pub(super) fn unescaped(self) -> Cow<'a, [u8]> {
        if self.escaped { Cow::Owned(unescape(self.raw)) } else { Cow::Borrowed(self.raw) }
    }
}

/// Unescapes a validated string.
fn unescape(raw: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(raw.len());
    let mut rest = raw;
    while let Some((&byte, tail)) = rest.split_first() {
        rest = tail;
        if byte != b'\\' {
            out.push(byte);
            continue;
        }
        let Some((&kind, tail)) = rest.split_first() else { break };
        rest = tail;
        match kind {
            b'b' => out.push(0x08),
            b'f' => out.push(0x0c),
            b'n' => out.push(b'\n'),
            b'r' => out.push(b'\r'),
            b't' => out.push(b'\t'),
            b'u' => {
                let unit = code_unit(&mut rest);
                let character = match unit {
                    0xd800..=0xdbff => surrogate_pair(unit, &mut rest),
                    _ => char::from_u32(unit),
                };
                let character = character.unwrap_or(char::REPLACEMENT_CHARACTER);
                out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
            }
            other => out.push(other),
        }
    }
    out
}

/// Consumes four validated hexadecimal digits.
fn code_unit(rest: &mut &[u8]) -> u32 {
    let (digits, tail) = rest.split_at(rest.len().min(4));
    *rest = tail;
    digits.iter().fold(0, |unit, &d| unit << 4 | char::from(d).to_digit(16).unwrap_or(0))
}

/// Consumes the low half of a surrogate pair, if present.
fn surrogate_pair(high: u32, rest: &mut &[u8]) -> Option<char> {
    let mut ahead = rest.strip_prefix(b"\\u")?;
    let low = code_unit(&mut ahead);
    if !(0xdc00..=0xdfff).contains(&low) {
        return None;
    }
    *rest = ahead;
    char::from_u32(0x10000 + ((high - 0xd800) << 10) + (low - 0xdc00))
}
