//! Whole numbers in JSON.

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Number;

/// A number that is not negative.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Whole(pub u64);

impl<'de> Deserialize<'de> for Whole {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Whole, D::Error> {
        // Above 2^53, not every number has a floating-point value.
        let number = whole(&Number::deserialize(deserializer)?, 1 << 53);
        number.map(Whole).ok_or_else(|| D::Error::custom("expected a whole number"))
    }
}

/// Reads a field with a whole number or null.
pub fn optional_whole<'de, D: Deserializer<'de>, T: TryFrom<u64>>(
    from: D,
) -> Result<Option<T>, D::Error> {
    let number = Option::deserialize(from)?.map(|Whole(number)| T::try_from(number));
    number.transpose().map_err(|_| D::Error::custom("the number is too large"))
}

/// JSON does not distinguish 2 and 2.0.
pub fn whole(number: &Number, max: u64) -> Option<u64> {
    let number = number.as_f64().filter(|number| number.fract() == 0.0)?;
    (0.0..=max as f64).contains(&number).then_some(number as u64)
}
