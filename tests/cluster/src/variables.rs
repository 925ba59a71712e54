//! The variables of `make soak`.

use std::str::FromStr;

use crate::{Failure, Result};

/// The value of an environment variable, which make may set to an empty string.
pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// The value as a number.
pub fn number<T: FromStr>(name: &str, default: T) -> Result<T> {
    let Some(text) = variable(name) else { return Ok(default) };
    text.parse().map_err(|_| Failure::new(format!("{name} must be a number, not \"{text}\"")))
}

/// The choice that the value names.
pub fn choice<T: Copy>(name: &str, choices: &[(&str, T)]) -> Result<Option<T>> {
    let Some(text) = variable(name) else { return Ok(None) };
    let found = choices.iter().find(|(known, _)| *known == text);
    found.map(|(_, choice)| Some(*choice)).ok_or_else(|| {
        let names = Vec::from_iter(choices.iter().map(|(name, _)| *name)).join(", ");
        Failure::new(format!("{name} must be one of {names}, not \"{text}\""))
    })
}
