//! Huffman coding of header strings.
//!
//! The code is canonical: codes of one length are consecutive and ordered by symbol, so the
//! lengths alone define it and every table here is computed from them at compile time.
//!
//! Source: RFC 7541 section 5.2 and appendix B.

/// Code length in bits of each byte value; the last entry is the end-of-string symbol.
#[rustfmt::skip]
const LENGTHS: [u8; 257] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28,
    28, 28, 28, 28, 28, 28, 28, 28, 6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6,
    5, 5, 5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10, 13, 6, 7, 7, 7, 7, 7, 7,
    7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6,
    15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6, 6, 5, 6, 7, 6, 5, 5, 6, 7, 7,
    7, 7, 7, 15, 11, 14, 13, 28, 20, 22, 20, 20, 22, 22, 22, 23, 22, 23, 23, 23, 23, 23, 24, 23,
    24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24, 22, 21, 20, 22, 22, 23, 23, 21,
    23, 22, 22, 24, 21, 22, 23, 23, 21, 21, 22, 21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22, 23,
    26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25, 19, 21, 26, 27, 27, 26, 27, 24,
    21, 21, 26, 26, 28, 27, 27, 27, 20, 24, 20, 21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23,
    26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26, 30,
];

const SYMBOLS: usize = LENGTHS.len();
const END_OF_STRING: u16 = 256;
/// Longest code in bits.
const LENGTH_MAX: usize = 30;
/// Codes up to this length, which include all letters and digits, are decoded with one table
/// lookup.
const SHORT_BITS: u32 = 9;

/// A lookup table entry for the next [`SHORT_BITS`] bits.
#[derive(Clone, Copy)]
struct ShortCode {
    symbol: u8,
    /// The code length, or 0 if the code is longer than the table covers.
    length: u8,
}

struct Tables {
    short: [ShortCode; 1 << SHORT_BITS],
    /// Symbols ordered by code.
    ordered: [u16; SYMBOLS],
    /// First code of each length.
    first_code: [u32; LENGTH_MAX + 1],
    /// Number of codes of each length.
    count: [u32; LENGTH_MAX + 1],
    /// Index in `ordered` of the first code of each length.
    offset: [usize; LENGTH_MAX + 1],
}

static TABLES: Tables = build();

#[expect(clippy::cast_possible_truncation, reason = "symbols are below 257, lengths below 31")]
const fn build() -> Tables {
    let mut tables = Tables {
        short: [ShortCode { symbol: 0, length: 0 }; 1 << SHORT_BITS],
        ordered: [0; SYMBOLS],
        first_code: [0; LENGTH_MAX + 1],
        count: [0; LENGTH_MAX + 1],
        offset: [0; LENGTH_MAX + 1],
    };
    let (mut code, mut next, mut length) = (0_u32, 0, 1);
    while length <= LENGTH_MAX {
        code <<= 1;
        tables.first_code[length] = code;
        tables.offset[length] = next;
        let mut symbol = 0;
        while symbol < SYMBOLS {
            if LENGTHS[symbol] as usize == length {
                tables.ordered[next] = symbol as u16;
                next += 1;
                if length as u32 <= SHORT_BITS {
                    let spare = SHORT_BITS - length as u32;
                    let mut tail = 0;
                    while tail < 1 << spare {
                        let index = ((code << spare) + tail) as usize;
                        tables.short[index] =
                            ShortCode { symbol: symbol as u8, length: length as u8 };
                        tail += 1;
                    }
                }
                code += 1;
                tables.count[length] += 1;
            }
            symbol += 1;
        }
        length += 1;
    }
    tables
}

/// Invalid Huffman data: bad padding or an embedded end-of-string symbol.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Invalid;

/// Decodes `encoded` and appends it to `text`. The output is at most 8/5 of the input length.
pub(super) fn decode(encoded: &[u8], text: &mut Vec<u8>) -> Result<(), Invalid> {
    let mut bits: u64 = 0; // the unread bits, right-aligned
    let mut bit_count: u32 = 0;
    let mut rest = encoded;
    loop {
        while bit_count <= 56 {
            let Some((&byte, tail)) = rest.split_first() else { break };
            bits = (bits << 8) | u64::from(byte);
            bit_count += 8;
            rest = tail;
        }
        if bit_count < SHORT_BITS {
            return decode_tail(bits, bit_count, text);
        }
        let short = TABLES.short[peek(bits, bit_count, SHORT_BITS)];
        if short.length > 0 {
            text.push(short.symbol);
            bit_count -= u32::from(short.length);
        } else {
            let Some((symbol, length)) = decode_long(bits, bit_count) else {
                return check_padding(bits, bit_count);
            };
            text.push(symbol);
            bit_count -= length;
        }
    }
}

/// Returns the next `count` unread bits as an index.
#[expect(clippy::cast_possible_truncation, reason = "masked to at most 30 bits")]
fn peek(bits: u64, bit_count: u32, count: u32) -> usize {
    ((bits >> (bit_count - count)) & ((1 << count) - 1)) as usize
}

/// Decodes the tail of the input, which is shorter than [`SHORT_BITS`].
fn decode_tail(bits: u64, mut bit_count: u32, text: &mut Vec<u8>) -> Result<(), Invalid> {
    while bit_count >= 5 {
        // Missing bits read as ones, as padding would be.
        let spare = SHORT_BITS.saturating_sub(bit_count);
        let padded = (bits << spare) | ((1 << spare) - 1);
        let short = TABLES.short[peek(padded, bit_count + spare, SHORT_BITS)];
        if short.length == 0 || u32::from(short.length) > bit_count {
            break;
        }
        text.push(short.symbol);
        bit_count -= u32::from(short.length);
    }
    check_padding(bits, bit_count)
}

/// Decodes a code longer than [`SHORT_BITS`]. Returns `None` if it is incomplete or is the
/// end-of-string symbol.
fn decode_long(bits: u64, bit_count: u32) -> Option<(u8, u32)> {
    for length in SHORT_BITS + 1..=bit_count.min(30) {
        let index = length as usize;
        let code = u32::try_from(peek(bits, bit_count, length)).ok()?;
        if let Some(rank) = code.checked_sub(TABLES.first_code[index])
            && rank < TABLES.count[index]
        {
            let symbol = TABLES.ordered[TABLES.offset[index] + rank as usize];
            return if symbol == END_OF_STRING {
                None
            } else {
                Some((u8::try_from(symbol).ok()?, length))
            };
        }
    }
    None
}

/// Checks that the padding is fewer than eight bits, all ones.
fn check_padding(bits: u64, bit_count: u32) -> Result<(), Invalid> {
    let ones = (1_u64 << bit_count.min(63)) - 1;
    if bit_count < 8 && bits & ones == ones { Ok(()) } else { Err(Invalid) }
}

#[cfg(test)]
pub(super) fn encode(text: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    let (mut bits, mut bit_count) = (0_u64, 0);
    for &byte in text {
        let length = LENGTHS[usize::from(byte)];
        let index = usize::from(length);
        let start = TABLES.offset[index];
        let rank = (0..).find(|rank| TABLES.ordered[start + rank] == u16::from(byte)).unwrap();
        bits =
            (bits << length) | u64::from(TABLES.first_code[index] + u32::try_from(rank).unwrap());
        bit_count += u32::from(length);
        while bit_count >= 8 {
            bit_count -= 8;
            encoded.push(u8::try_from((bits >> bit_count) & 0xff).unwrap());
        }
    }
    if bit_count > 0 {
        encoded
            .push(u8::try_from(((bits << (8 - bit_count)) | (0xff >> bit_count)) & 0xff).unwrap());
    }
    encoded
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decode_to_vec(encoded: &[u8]) -> Result<Vec<u8>, Invalid> {
        let mut text = Vec::new();
        decode(encoded, &mut text).map(|()| text)
    }

    #[test]
    fn decodes_appendix_c_strings() {
        let cases: [(&[u8], &str); 4] = [
            (
                &[0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff],
                "www.example.com",
            ),
            (&[0xa8, 0xeb, 0x10, 0x64, 0x9c, 0xbf], "no-cache"),
            (&[0x25, 0xa8, 0x49, 0xe9, 0x5b, 0xa9, 0x7d, 0x7f], "custom-key"),
            (&[0x64, 0x02], "302"),
        ];
        for (encoded, text) in cases {
            assert_eq!(decode_to_vec(encoded).as_deref(), Ok(text.as_bytes()), "{text}");
        }
    }

    #[test]
    fn rejects_bad_padding_and_eos() {
        let cases: [(&str, &[u8]); 4] = [
            ("eight bits of padding", &[0x64, 0x02, 0xff]),
            ("padding with a zero", &[0x64, 0x00, 0x00]),
            ("end of string", &[0xff, 0xff, 0xff, 0xff]),
            ("half of a long code", &[0xff, 0xff, 0xfe]),
        ];
        for (name, encoded) in cases {
            assert_eq!(decode_to_vec(encoded), Err(Invalid), "{name}");
        }
    }

    proptest! {
        #[test]
        fn any_bytes_round_trip(text: Vec<u8>) {
            prop_assert_eq!(decode_to_vec(&encode(&text)), Ok(text));
        }

        #[test]
        fn garbage_never_panics(encoded: Vec<u8>) {
            let _ = decode_to_vec(&encoded);
        }
    }
}
