//! A property test that feeds a decoder mutations of valid encodings.
//!
//! Random bytes rarely get past a version byte or a tag. A mutated encoding is valid up to its first mutation, and so
//! reaches every field. Unlike the coverage-guided fuzzers, this is fast and deterministic enough for the unit tests.

use std::cell::Cell;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::{Config, TestRunner};

/// The number of inputs derived from each valid encoding.
const INPUTS_PER_ENCODING: usize = 8;

#[derive(Debug, Clone)]
enum Mutation {
    FlipBit(u8),
    /// Overwrites up to `length` bytes, which can turn an integer into zero or its maximum.
    Fill {
        byte: u8,
        length: usize,
    },
    Insert(u8),
    Remove,
    Truncate,
}

impl Mutation {
    fn apply(&self, input: &mut Vec<u8>, position: Index) {
        if input.is_empty() {
            return;
        }
        let offset = position.index(input.len());
        let rest = input.iter_mut().skip(offset);
        match *self {
            Self::FlipBit(bit) => rest.take(1).for_each(|old| *old ^= 1 << bit),
            Self::Fill { byte, length } => rest.take(length).for_each(|old| *old = byte),
            Self::Insert(byte) => input.insert(offset, byte),
            Self::Remove => _ = input.remove(offset),
            Self::Truncate => input.truncate(offset),
        }
    }
}

fn mutations() -> impl Strategy<Value = Mutation> {
    let boundaries = select(&[0, 1, 0x7f, 0x80, 0xff][..]);
    prop_oneof![
        4 => (0..8_u8).prop_map(Mutation::FlipBit),
        3 => (boundaries, 1..=8_usize).prop_map(|(byte, length)| Mutation::Fill { byte, length }),
        1 => any::<u8>().prop_map(Mutation::Insert),
        1 => Just(Mutation::Remove),
        1 => Just(Mutation::Truncate),
    ]
}

/// Calls `decodes` on valid `encodings`, and on copies with one to three mutations. It returns whether the decoder
/// accepted the input. `PROPTEST_CASES` and `PROPTEST_RNG_SEED` apply.
///
/// # Panics
/// If the decoder panics, rejects a valid encoding, or rejects every mutated one. In the last case, an early check such
/// as a checksum keeps the inputs from the rest of the decoder.
#[track_caller]
pub fn check_decoder(encodings: impl Strategy<Value: AsRef<[u8]>>, decodes: impl Fn(Vec<u8>) -> bool) {
    let accepted = Cell::new(0_u64);
    let variants = vec(vec((mutations(), any::<Index>()), 1..=3), INPUTS_PER_ENCODING);
    let mut runner = TestRunner::new(Config { failure_persistence: None, ..Config::default() });
    let result = runner.run(&(encodings, variants), |(encoding, variants)| {
        let valid = encoding.as_ref();
        prop_assert!(decodes(valid.to_vec()), "a valid encoding was rejected");
        for variant in variants {
            let mut input = valid.to_vec();
            for (mutation, position) in variant {
                mutation.apply(&mut input, position);
            }
            if input != valid && decodes(input) {
                accepted.set(accepted.get() + 1);
            }
        }
        Ok(())
    });
    if let Err(failure) = result {
        panic!("{failure}");
    }
    assert!(accepted.get() > 0, "every mutated encoding was rejected");
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two bytes of version, a length, and that many bytes.
    const VALID: &[u8] = b"v1\x03key";

    #[test]
    #[should_panic(expected = "out of range")]
    fn unchecked_length_behind_the_version_is_found() {
        check_decoder(Just(VALID), |input| match input.as_slice() {
            [b'v', b'1', length, rest @ ..] => rest[..usize::from(*length)].is_ascii(),
            _ => false,
        });
    }

    #[test]
    #[should_panic(expected = "every mutated encoding was rejected")]
    fn decoder_that_no_mutation_enters_is_reported() {
        check_decoder(Just(VALID), |input| input == VALID);
    }
}
