//! The HPACK decoder and its dynamic table.
//!
//! Invariants:
//! - the table never exceeds its size limit, regardless of input;
//! - `generation` changes whenever the table does, so a block that did not modify the table decodes
//!   to the same fields until the generation changes.

use std::{collections::VecDeque, rc::Rc};

use super::{field::Field, huffman, static_table::STATIC_FIELDS};

/// The default dynamic table size (RFC 7541 section 4.2). We never advertise another.
const TABLE_BYTES_MAX: usize = 4096;

/// A malformed header block. This is a connection error, because the two tables are now out of
/// sync.
#[derive(Debug, PartialEq, Eq)]
pub struct HpackError;

thread_local! {
    static STATICS: Rc<[Rc<Field>]> = STATIC_FIELDS
        .iter()
        .map(|(name, value)| Rc::new(Field::new(name.as_bytes(), value.as_bytes())))
        .collect();
}

/// The receiving half of one connection's header compression.
#[derive(Debug)]
pub struct Decoder {
    statics: Rc<[Rc<Field>]>,
    /// Newest field first.
    table: VecDeque<Rc<Field>>,
    table_bytes: usize,
    table_bytes_max: usize,
    generation: u64,
    name: Vec<u8>,
    value: Vec<u8>,
}

impl Default for Decoder {
    fn default() -> Self {
        Self::new()
    }
}

impl Decoder {
    /// Creates a decoder with an empty dynamic table.
    pub fn new() -> Self {
        Self {
            statics: STATICS.with(Rc::clone),
            table: VecDeque::new(),
            table_bytes: 0,
            table_bytes_max: TABLE_BYTES_MAX,
            generation: 0,
            name: Vec::new(),
            value: Vec::new(),
        }
    }

    /// Returns a counter that changes whenever the dynamic table does.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Decodes a complete block into `fields`, keeping at most `list_bytes_max` bytes as counted by
    /// RFC 7541 section 4.1. Returns whether the whole list fit. The table is updated either way.
    ///
    /// # Errors
    /// The block is malformed.
    pub fn decode(
        &mut self,
        block: &[u8],
        list_bytes_max: usize,
        fields: &mut Vec<Rc<Field>>,
    ) -> Result<bool, HpackError> {
        let mut rest = block;
        let mut list_bytes = 0;
        let mut may_resize = true;
        while let Some(&first) = rest.first() {
            let field = if first & 0x80 != 0 {
                let index = read_integer(&mut rest, 7)?;
                Rc::clone(self.lookup(index)?)
            } else if first & 0xe0 == 0x20 {
                let size = read_integer(&mut rest, 5)?;
                if !may_resize || size > TABLE_BYTES_MAX {
                    return Err(HpackError);
                }
                self.table_bytes_max = size;
                self.generation += 1;
                self.evict();
                continue;
            } else {
                let indexing = first & 0x40 != 0;
                let field = Rc::new(self.read_literal(&mut rest, if indexing { 6 } else { 4 })?);
                if indexing {
                    self.insert(Rc::clone(&field));
                }
                field
            };
            may_resize = false;
            list_bytes += field.table_bytes();
            if list_bytes <= list_bytes_max {
                fields.push(field);
            }
        }
        Ok(list_bytes <= list_bytes_max)
    }

    fn lookup(&self, index: usize) -> Result<&Rc<Field>, HpackError> {
        let offset = index.checked_sub(1).ok_or(HpackError)?;
        match offset.checked_sub(self.statics.len()) {
            None => self.statics.get(offset),
            Some(offset) => self.table.get(offset),
        }
        .ok_or(HpackError)
    }

    fn read_literal(&mut self, rest: &mut &[u8], prefix: u32) -> Result<Field, HpackError> {
        let index = read_integer(rest, prefix)?;
        // Taken out of self so that `lookup` can borrow it.
        let mut value = std::mem::take(&mut self.value);
        let field = if index == 0 {
            let mut name = std::mem::take(&mut self.name);
            let read = read_string(rest, &mut name).and_then(|()| read_string(rest, &mut value));
            let field = read.map(|()| Field::new(&name, &value));
            self.name = name;
            field
        } else {
            read_string(rest, &mut value)
                .and_then(|()| self.lookup(index))
                .map(|indexed| Field::new(indexed.name(), &value))
        };
        self.value = value;
        field
    }

    fn insert(&mut self, field: Rc<Field>) {
        self.generation += 1;
        self.table_bytes += field.table_bytes();
        self.table.push_front(field);
        self.evict();
    }

    fn evict(&mut self) {
        while self.table_bytes > self.table_bytes_max
            && let Some(oldest) = self.table.pop_back()
        {
            self.table_bytes -= oldest.table_bytes();
        }
    }
}

/// Reads an integer whose first byte has `prefix` value bits. RFC 7541 section 5.1; anything
/// above 2^28 is an error, since no block is that long.
fn read_integer(rest: &mut &[u8], prefix: u32) -> Result<usize, HpackError> {
    let (&first, mut tail) = rest.split_first().ok_or(HpackError)?;
    let mask = (1_usize << prefix) - 1;
    let mut value = usize::from(first) & mask;
    if value == mask {
        let mut shift = 0;
        loop {
            let (&byte, after) = tail.split_first().ok_or(HpackError)?;
            tail = after;
            if shift > 21 {
                return Err(HpackError);
            }
            value += usize::from(byte & 0x7f) << shift;
            shift += 7;
            if byte & 0x80 == 0 {
                break;
            }
        }
    }
    *rest = tail;
    Ok(value)
}

/// Reads a string into `text`, replacing its contents.
fn read_string(rest: &mut &[u8], text: &mut Vec<u8>) -> Result<(), HpackError> {
    let is_huffman = rest.first().ok_or(HpackError)? & 0x80 != 0;
    let length = read_integer(rest, 7)?;
    let (bytes, tail) = rest.split_at_checked(length).ok_or(HpackError)?;
    *rest = tail;
    text.clear();
    if is_huffman {
        huffman::decode(bytes, text).map_err(|huffman::Invalid| HpackError)
    } else {
        text.extend_from_slice(bytes);
        Ok(())
    }
}

#[cfg(test)]
mod tests;
