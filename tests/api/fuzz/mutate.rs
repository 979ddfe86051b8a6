//! Randomly mutates valid inputs.

use tripod_test_support::random::Random;

/// Maximum number of mutations per input.
const MUTATIONS_MAX: usize = 6;
/// Maximum input size.
const INPUT_BYTES_MAX: usize = 64 << 10;
/// One in N inputs is entirely random.
const RANDOM_ONE_IN: usize = 40;
/// Maximum size of an entirely random input.
const RANDOM_BYTES_MAX: usize = 600;
/// Boundary values for lengths, counts and indexes.
const BOUNDARY_VALUES: [u64; 12] = [
    0,
    1,
    2,
    0x7f,
    0xff,
    0x7fff,
    0xffff,
    0x7fff_ffff,
    0xffff_ffff,
    1 << 40,
    i64::MAX as u64,
    u64::MAX,
];

/// Generates inputs for a target.
pub(super) struct Mutator {
    seeds: Vec<Vec<u8>>,
    dictionary: &'static [&'static [u8]],
}

impl Mutator {
    /// Creates a mutator from valid inputs and a dictionary of the format's tokens.
    pub(super) fn new(seeds: Vec<Vec<u8>>, dictionary: &'static [&'static [u8]]) -> Self {
        assert!(!seeds.is_empty(), "no seed inputs");
        Self { seeds, dictionary }
    }

    /// Returns the input for run number `run`. The first runs use the unmodified seeds.
    pub(super) fn input(&self, seed: u64, run: u64) -> Vec<u8> {
        if let Some(valid) = usize::try_from(run).ok().and_then(|run| self.seeds.get(run)) {
            return valid.clone();
        }
        let mut random = Random::new(seed ^ run.rotate_left(32));
        if random.below(RANDOM_ONE_IN) == 0 {
            return bytes(&mut random, RANDOM_BYTES_MAX);
        }
        let mut input = random.pick(&self.seeds).clone();
        for _ in 0..=random.below(MUTATIONS_MAX) {
            self.mutate(&mut random, &mut input);
        }
        input.truncate(INPUT_BYTES_MAX);
        input
    }

    fn mutate(&self, random: &mut Random, input: &mut Vec<u8>) {
        let offset = random.below(input.len());
        // Favor the start of the input, where headers and lengths are.
        let offset = if random.chance(30) { offset % 64 } else { offset };
        let end = offset + random.below(input.len() - offset.min(input.len()) + 1).min(200);
        match random.weighted(&[30, 15, 20, 8, 8, 8, 8, 10, 8]) {
            _ if input.is_empty() => *input = bytes(random, 16),
            0 => input[offset] ^= 1 << random.below(8),
            1 => {
                let other = byte(random);
                input[offset] = *random.pick(&[0, 1, 0x7f, 0x80, 0xff, other]);
            }
            2 => set_number(random, input, offset),
            3 => input.truncate(offset),
            4 => drop(input.drain(offset..end)),
            5 => {
                let duplicate = input[offset..end].to_vec();
                input.splice(offset..offset, duplicate);
            }
            6 => {
                let new = bytes(random, 24);
                input.splice(offset..offset, new);
            }
            // Splice in part of another seed.
            7 => {
                let other = random.pick(&self.seeds);
                let from = random.below(other.len());
                let to = if random.chance(50) {
                    other.len()
                } else {
                    from + random.below(other.len() - from)
                };
                let until = if random.chance(50) { input.len() } else { offset };
                input.splice(offset..until, other[from..to].iter().copied());
            }
            _ if self.dictionary.is_empty() => input[offset] = byte(random),
            _ => {
                let token = random.pick(self.dictionary);
                input.splice(offset..offset, token.iter().copied());
            }
        }
    }
}

/// Writes a number at `offset` as a little-endian, big-endian or varint field.
fn set_number(random: &mut Random, input: &mut Vec<u8>, offset: usize) {
    let near_length = (input.len() as u64).wrapping_add(random.bits() % 5).wrapping_sub(2);
    let number = match random.below(3) {
        0 => near_length,
        1 => random.bits() % 300,
        _ => *random.pick(&BOUNDARY_VALUES),
    };
    let width = *random.pick(&[1, 2, 4, 8]);
    let field = match random.below(5) {
        0 | 1 => number.to_le_bytes()[..width].to_vec(),
        2 | 3 => number.to_be_bytes()[8 - width..].to_vec(),
        _ => varint(number),
    };
    let end = (offset + field.len()).min(input.len());
    input.splice(offset..end, field);
}

fn varint(mut number: u64) -> Vec<u8> {
    let mut out = Vec::new();
    while number > 0x7f {
        out.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    out.push(number.to_le_bytes()[0]);
    out
}

fn byte(random: &mut Random) -> u8 {
    random.bits().to_le_bytes()[0]
}

fn bytes(random: &mut Random, max: usize) -> Vec<u8> {
    (0..random.below(max + 1)).map(|_| byte(random)).collect()
}
