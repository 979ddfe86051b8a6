//! JSON text to protobuf bytes.
//!
//! Object members are written in input order. Protobuf merges duplicate messages and concatenates
//! duplicate lists, whereas in JSON the last value wins. The decoder therefore tracks each member's
//! span in the output and removes it when a duplicate appears. A replaced value must still be valid
//! for its field (etcd 3.5 ignores it, 3.6 rejects all duplicates).

use super::{
    JsonError, MESSAGE_DEPTH_MAX, MessageId, Schema, base64,
    integer::Integer,
    reader::{RawString, Reader},
    schema::{FIELDS_MAX, Field, Kind, MessageTable},
    wire,
};

/// Maximum bytes of an enum name quoted in an error.
const NAME_IN_ERROR_MAX: usize = 64;

/// Maximum output bytes moved per input byte, which keeps decoding linear.
const MOVES_PER_BYTE: usize = 8;
/// Move budget granted regardless of input size, in bytes.
const MOVES_MIN: usize = 64 << 10;

/// The first value of a JSON text as protobuf.
#[derive(Debug, PartialEq, Eq)]
pub struct Decoded {
    /// The encoded protobuf message.
    pub wire: Vec<u8>,
    /// Number of input bytes consumed. The rest was not examined.
    pub consumed: usize,
}

impl Schema {
    /// Transcodes the first JSON value of `text` into a message of type `id`.
    ///
    /// `null` and blank input yield the empty message. Trailing bytes are left to the caller. Runs
    /// in linear time (see `MOVES_PER_BYTE`).
    ///
    /// # Errors
    /// Returns [`JsonError`] if `text` is not valid JSON or does not match the message type.
    pub fn decode(&self, id: MessageId, text: &[u8]) -> Result<Decoded, JsonError> {
        let mut decoder = Decoder {
            schema: self,
            reader: Reader::new(text),
            out: Vec::with_capacity(text.len()),
            move_budget: moves_max(text),
            removal_budget: moves_max(text),
        };
        decoder.reader.skip_space();
        match decoder.reader.peek() {
            Err(_) => {}
            Ok(b'n') => decoder.reader.literal("null")?,
            Ok(_) => decoder.object(self.table(id), 0)?,
        }
        Ok(Decoded { wire: decoder.out, consumed: decoder.reader.offset })
    }
}

fn moves_max(text: &[u8]) -> usize {
    text.len().saturating_mul(MOVES_PER_BYTE).saturating_add(MOVES_MIN)
}

struct Decoder<'s, 'a> {
    schema: &'s Schema,
    reader: Reader<'a>,
    out: Vec<u8>,
    /// Remaining bytes that may be moved to shrink length prefixes.
    move_budget: usize,
    /// Remaining bytes that may be moved to remove duplicates before the input is rejected.
    removal_budget: usize,
}

/// The members of an object seen so far, by field index.
#[derive(Default)]
struct Members {
    /// Fields with a value in the output.
    present: u32,
    /// Fields seen under their lowerCamelCase name, which takes precedence over the proto name.
    camel: u32,
    /// Output span of each present field.
    spans: [(usize, usize); FIELDS_MAX],
}

const _: () = assert!(FIELDS_MAX <= u32::BITS as usize, "one bit per field");

/// The form of a field's name used in the input.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NameStyle {
    Proto,
    Camel,
}

impl Decoder<'_, '_> {
    /// Reads an object into the output, without a tag or length.
    fn object(&mut self, message: &MessageTable, depth: usize) -> Result<(), JsonError> {
        if depth > MESSAGE_DEPTH_MAX {
            return Err(JsonError::TooDeep { offset: self.reader.offset });
        }
        if !self.reader.consume(b'{') {
            let offset = self.reader.offset;
            self.reader.skip_value()?;
            return Err(JsonError::NotAnObject { offset });
        }
        self.reader.skip_space();
        if self.reader.consume(b'}') {
            return Ok(());
        }
        let mut members = Members::default();
        loop {
            let key = self.reader.key()?;
            match find(message, key) {
                Some((position, style)) => {
                    self.member(message, position, style, &mut members, depth)?;
                }
                None if message.is_strict => {
                    return Err(JsonError::UnknownField { name: truncated(&key.unescaped()) });
                }
                None => self.reader.skip_value()?,
            }
            self.reader.skip_space();
            if self.reader.consume(b'}') {
                return Ok(());
            }
            if !self.reader.consume(b',') {
                return self.reader.unexpected("',' or '}'");
            }
            self.reader.skip_space();
        }
    }

    /// Reads the value of one known member.
    fn member(
        &mut self,
        message: &MessageTable,
        position: usize,
        style: NameStyle,
        members: &mut Members,
        depth: usize,
    ) -> Result<(), JsonError> {
        let field = &message.fields[position];
        match style {
            NameStyle::Proto if members.camel & 1 << position != 0 => {
                return self.reader.skip_value();
            }
            NameStyle::Proto => {}
            NameStyle::Camel => members.camel |= 1 << position,
        }
        let moved = members.remove(position, &mut self.out);
        self.charge_removal(moved)?;
        if self.reader.peek()? == b'n' {
            return self.reader.literal("null");
        }
        let start = self.out.len();
        if field.repeated {
            self.list(field, depth)?;
        } else {
            self.value(field, field.oneof.is_some(), depth)?;
        }
        members.add(position, (start, self.out.len()));
        if field.oneof.is_some() {
            let moved = members.resolve_oneof(message, position, &mut self.out);
            self.charge_removal(moved)?;
        }
        Ok(())
    }

    /// Charges the bytes moved by removing a duplicate against the budget.
    fn charge_removal(&mut self, moved: usize) -> Result<(), JsonError> {
        let offset = self.reader.offset;
        self.removal_budget = self
            .removal_budget
            .checked_sub(moved)
            .ok_or(JsonError::TooManyDuplicates { offset })?;
        Ok(())
    }

    /// Reads an array into one record per element, or into one packed record.
    fn list(&mut self, field: &Field, depth: usize) -> Result<(), JsonError> {
        if !self.reader.consume(b'[') {
            return self.wrong_type(field, "an array");
        }
        self.reader.skip_space();
        if self.reader.consume(b']') {
            return Ok(());
        }
        let packed =
            field.packed().then(|| wire::open(&mut self.out, &field.tag, self.reader.remaining()));
        loop {
            if packed.is_some() {
                let number = self.number_value(field)?;
                wire::put_varint(&mut self.out, number);
            } else if self.reader.peek()? == b'n' {
                self.reader.literal("null")?;
                self.out.extend_from_slice(&field.tag);
                self.out.push(0);
            } else {
                self.value(field, true, depth)?;
            }
            self.reader.skip_space();
            if self.reader.consume(b']') {
                break;
            }
            if !self.reader.consume(b',') {
                return self.reader.unexpected("',' or ']'");
            }
            self.reader.skip_space();
        }
        if let Some(slot) = packed {
            wire::close(&mut self.out, &slot, &mut self.move_budget);
        }
        Ok(())
    }

    /// Reads one value with its tag; a default value is written only when `explicit`.
    fn value(&mut self, field: &Field, explicit: bool, depth: usize) -> Result<(), JsonError> {
        let start = self.out.len();
        match field.kind {
            Kind::Message(id) => {
                let slot = wire::open(&mut self.out, &field.tag, self.reader.remaining());
                self.object(self.schema.table(id), depth + 1)?;
                wire::close(&mut self.out, &slot, &mut self.move_budget);
                return Ok(());
            }
            Kind::Bytes => {
                self.out.extend_from_slice(&field.tag);
                self.bytes_value(field)?;
            }
            Kind::String => {
                self.out.extend_from_slice(&field.tag);
                if self.reader.peek()? != b'"' {
                    return self.wrong_type(field, "a string");
                }
                let text = self.reader.string()?.unescaped();
                put_text(&mut self.out, &text, &mut self.move_budget);
            }
            _ => {
                self.out.extend_from_slice(&field.tag);
                let number = self.number_value(field)?;
                wire::put_varint(&mut self.out, number);
            }
        }
        // A default value is one zero byte after the tag: a zero, or a length of zero.
        let default = self.out.len() == start + field.tag.len() + 1 && self.out.ends_with(&[0]);
        if default && !explicit {
            self.out.truncate(start);
        }
        Ok(())
    }

    /// Reads base64 text or, as 3.5 does, an array of byte values; writes length and bytes.
    fn bytes_value(&mut self, field: &Field) -> Result<(), JsonError> {
        let offset = self.reader.offset;
        match self.reader.peek()? {
            b'"' => {
                let text = self.reader.string()?.unescaped();
                if base64::decode_delimited(&text, &mut self.out) {
                    Ok(())
                } else {
                    Err(JsonError::Base64 { field: field_name(field), offset })
                }
            }
            b'[' => self.byte_list(field),
            _ => self.wrong_type(field, "base64 text"),
        }
    }

    fn byte_list(&mut self, field: &Field) -> Result<(), JsonError> {
        self.reader.offset += 1;
        let slot = wire::open(&mut self.out, &[], self.reader.remaining());
        self.reader.skip_space();
        let mut more = !self.reader.consume(b']');
        while more {
            let byte = match self.reader.peek()? {
                b'n' => self.reader.literal("null").map(|()| 0)?,
                b'"' => return self.wrong_type(field, "byte values"),
                _ => {
                    let integer = self.integer(field, "byte values")?;
                    let byte = integer.to_u64().and_then(|value| u8::try_from(value).ok());
                    byte.ok_or_else(|| self.mismatch(field, "byte values"))?
                }
            };
            self.out.push(byte);
            self.reader.skip_space();
            more = self.reader.consume(b',');
            if more {
                self.reader.skip_space();
            } else if !self.reader.consume(b']') {
                return self.reader.unexpected("',' or ']'");
            }
        }
        wire::close(&mut self.out, &slot, &mut self.move_budget);
        Ok(())
    }

    /// Reads a number, bool or enum as its varint value. `null`, which only gets here inside a
    /// list, is 0.
    fn number_value(&mut self, field: &Field) -> Result<u64, JsonError> {
        if self.reader.peek()? == b'n' {
            return self.reader.literal("null").map(|()| 0);
        }
        match field.kind {
            Kind::Bool => match self.reader.peek()? {
                b't' => self.reader.literal("true").map(|()| 1),
                b'f' => self.reader.literal("false").map(|()| 0),
                _ => self.wrong_type(field, "true or false"),
            },
            Kind::Enum(index) => self.enum_value(field, index),
            Kind::Uint64 => self.unsigned(field, u64::MAX, "an unsigned 64-bit integer"),
            Kind::Uint32 => self.unsigned(field, u32::MAX.into(), "an unsigned 32-bit integer"),
            Kind::Int32 => {
                self.signed(field, i32::MIN.into()..=i32::MAX.into(), "a 32-bit integer")
            }
            _ => self.signed(field, i64::MIN..=i64::MAX, "a 64-bit integer"),
        }
    }

    fn unsigned(
        &mut self,
        field: &Field,
        max: u64,
        expected: &'static str,
    ) -> Result<u64, JsonError> {
        let value = self.integer(field, expected)?.to_u64();
        value.filter(|&value| value <= max).ok_or_else(|| self.mismatch(field, expected))
    }

    fn signed(
        &mut self,
        field: &Field,
        range: std::ops::RangeInclusive<i64>,
        expected: &'static str,
    ) -> Result<u64, JsonError> {
        let value = self.integer(field, expected)?.to_i64();
        let value = value.filter(|value| range.contains(value));
        value.map(i64::cast_unsigned).ok_or_else(|| self.mismatch(field, expected))
    }

    /// Reads a bare or quoted integer. A quoted one may be surrounded by whitespace, or be `null`
    /// for 0.
    fn integer(&mut self, field: &Field, expected: &'static str) -> Result<Integer, JsonError> {
        let integer = match self.reader.peek()? {
            b'-' | b'0'..=b'9' => Integer::parse(self.reader.number()?),
            b'"' => {
                let text = self.reader.string()?.unescaped();
                quoted_integer(&text)
            }
            _ => return self.wrong_type(field, expected),
        };
        integer.ok_or_else(|| self.mismatch(field, expected))
    }

    fn enum_value(&mut self, field: &Field, index: usize) -> Result<u64, JsonError> {
        const EXPECTED: &str = "an enum name or number";
        match self.reader.peek()? {
            b'"' => {
                let text = self.reader.string()?.unescaped();
                let values = &self.schema.enumeration(index).values;
                let known = values.iter().find(|(name, _)| name.as_bytes() == &*text);
                let number = known.map(|&(_, number)| i64::from(number).cast_unsigned());
                number.ok_or_else(|| JsonError::UnknownEnumName {
                    field: field_name(field),
                    value: truncated(&text),
                })
            }
            b'-' | b'0'..=b'9' => self.signed(field, i32::MIN.into()..=i32::MAX.into(), EXPECTED),
            _ => self.wrong_type(field, EXPECTED),
        }
    }

    fn mismatch(&self, field: &Field, expected: &'static str) -> JsonError {
        JsonError::WrongType { field: field_name(field), offset: self.reader.offset, expected }
    }

    /// Reports a type mismatch for the next value. A syntax error in that value takes precedence.
    fn wrong_type<T>(&mut self, field: &Field, expected: &'static str) -> Result<T, JsonError> {
        let error = self.mismatch(field, expected);
        self.reader.skip_value()?;
        Err(error)
    }
}

impl Members {
    fn add(&mut self, position: usize, span: (usize, usize)) {
        self.present |= 1 << position;
        self.spans[position] = span;
    }

    fn contains(&self, position: usize) -> bool {
        self.present & 1 << position != 0
    }

    /// Removes a field's value from the output, if present. Returns the number of bytes moved.
    fn remove(&mut self, position: usize, out: &mut Vec<u8>) -> usize {
        if !self.contains(position) {
            return 0;
        }
        self.present &= !(1 << position);
        let (start, end) = self.spans[position];
        out.drain(start..end);
        for span in &mut self.spans {
            if span.0 >= end {
                *span = (span.0 - (end - start), span.1 - (end - start));
            }
        }
        out.len() - start
    }

    /// Keeps only the last-declared member of a oneof, as etcd 3.5 does. Returns the number of
    /// bytes moved.
    fn resolve_oneof(&mut self, message: &MessageTable, added: usize, out: &mut Vec<u8>) -> usize {
        let mut moved = 0;
        let oneof = message.fields[added].oneof;
        for position in 0..message.fields.len() {
            if position != added
                && self.contains(position)
                && message.fields[position].oneof == oneof
            {
                moved += self.remove(position.min(added), out);
            }
        }
        moved
    }
}

/// Looks up a field by its lowerCamelCase or proto name.
fn find(message: &MessageTable, key: RawString<'_>) -> Option<(usize, NameStyle)> {
    let key = key.unescaped();
    message.fields.iter().enumerate().find_map(|(position, field)| {
        if *field.camel == *key {
            Some((position, NameStyle::Camel))
        } else if *field.name == *key {
            Some((position, NameStyle::Proto))
        } else {
            None
        }
    })
}

fn truncated(name: &[u8]) -> String {
    String::from_utf8_lossy(&name[..name.len().min(NAME_IN_ERROR_MAX)]).into_owned()
}

/// Parses the content of a quoted integer.
fn quoted_integer(text: &[u8]) -> Option<Integer> {
    let mut inner = Reader::new(text);
    inner.skip_space();
    let integer = match inner.peek().ok()? {
        b'n' => inner.literal("null").ok().and_then(|()| Integer::parse(b"0")),
        b'-' | b'0'..=b'9' => inner.number().ok().and_then(Integer::parse),
        _ => None,
    };
    inner.skip_space();
    integer.filter(|_| inner.remaining() == 0)
}

/// Writes a length-prefixed string, replacing each invalid UTF-8 byte with U+FFFD.
fn put_text(out: &mut Vec<u8>, text: &[u8], move_budget: &mut usize) {
    let slot = wire::open(out, &[], text.len());
    let mut rest = text;
    loop {
        match std::str::from_utf8(rest) {
            Ok(valid) => break out.extend_from_slice(valid.as_bytes()),
            Err(error) => {
                let (valid, invalid) = rest.split_at(error.valid_up_to());
                out.extend_from_slice(valid);
                out.extend_from_slice("\u{fffd}".as_bytes());
                rest = &invalid[1..];
            }
        }
    }
    wire::close(out, &slot, move_budget);
}

fn field_name(field: &Field) -> String {
    String::from_utf8_lossy(&field.name).into_owned()
}
