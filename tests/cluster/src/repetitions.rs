//! How often tests repeat their faults.

/// `usual`, or `thorough` in `make test-release`, which sets the variable.
pub fn repetitions<T>(usual: T, thorough: T) -> T {
    match std::env::var_os("PGRAFT_THOROUGH") {
        Some(value) if !value.is_empty() => thorough,
        _ => usual,
    }
}
