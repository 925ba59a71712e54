//! Random valid values of every type with an encoding: for tests, and for the seeds of the fuzz
//! corpus. The `structs!` and `enums!` macros implement [`Sample`].

use std::borrow::Borrow;
use std::collections::{BTreeMap, BTreeSet};

use super::DecodeError;
use crate::cluster::{Address, Uuid, Version};
use crate::raft::{LogIndex, NodeId, Term};
use crate::random::Random;

/// A type with random valid values.
pub trait Sample: Sized {
    /// Draws a value.
    fn sample(random: &mut Random) -> Self;
}

/// The value of type `T` for a seed.
pub fn sample<T: Sample>(seed: u64) -> T {
    T::sample(&mut Random::new(seed))
}

/// Draws until `rule` accepts the value.
pub(super) fn sample_valid<T: Sample + Borrow<R>, R: ?Sized>(
    random: &mut Random,
    rule: fn(&R) -> Result<(), DecodeError>,
) -> T {
    loop {
        let value = T::sample(random);
        if rule(value.borrow()).is_ok() {
            return value;
        }
    }
}

/// Implements `Sample` by expressions of `random`.
macro_rules! samples {
    ($([$($generics:tt)*] $type:ty: $random:ident => $value:expr;)*) => {$(
        impl<$($generics)*> Sample for $type {
            fn sample($random: &mut Random) -> $type {
                $value
            }
        }
    )*};
}

samples! {
    // Small numbers are frequent, so that values meet each other and limits.
    [] u64: random => match random.below(4) {
        0 => u64::MAX,
        1 => random.number() >> random.below(64),
        _ => random.below(8),
    };
    [] u32: random => u64::sample(random) as u32;
    [] u16: random => u64::sample(random) as u16;
    [] u8: random => u64::sample(random) as u8;
    [] bool: random => random.below(2) == 1;
    [const N: usize] [u8; N]: random => std::array::from_fn(|_| random.number() as u8);
    [] String: random => match random.below(20) {
        0 => "v".repeat(random.below(300) as usize),
        _ => random.pick(&["", "n1", "Zürich", "\"quoted\" %s $1; --", "日本"]).to_owned(),
    };
    [T: Sample] Vec<T>: random => (0..random.below(4)).map(|_| T::sample(random)).collect();
    [T: Sample + Ord] BTreeSet<T>: random => Vec::sample(random).into_iter().collect();
    [K: Sample + Ord, V: Sample] BTreeMap<K, V>: random => {
        Vec::<(K, V)>::sample(random).into_iter().collect()
    };
    [A: Sample, B: Sample] (A, B): random => (A::sample(random), B::sample(random));
    [T: Sample] Option<T>: random => bool::sample(random).then(|| T::sample(random));
    [T: Sample] Box<T>: random => Box::new(T::sample(random));
    [T: Sample, E: Sample] Result<T, E>: random => match bool::sample(random) {
        true => Ok(T::sample(random)),
        false => Err(E::sample(random)),
    };
    [] NodeId: random => {
        let id = u64::sample(random) & i32::MAX as u64;
        NodeId::new(id.max(1) as i64).expect("a number from 1 to 2^31 - 1")
    };
    [] Term: random => Term(u64::sample(random) & i64::MAX as u64);
    [] LogIndex: random => LogIndex(u64::sample(random) & i64::MAX as u64);
    [] Version: random => random.pick(&[Version::V1_0, Version::V1_1, Version::LATEST]);
    [] Uuid: random => Uuid::from_random(Sample::sample(random));
    [] Address: random => {
        let host = random.pick(&["localhost", "::1", "10.0.0.1", "a"]);
        Address::new(host, u16::sample(random).max(1)).expect("a valid host and port")
    };
}
