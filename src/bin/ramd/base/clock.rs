//! Wall-clock time, for people. Durations are measured with `Instant` or `CLOCK_BOOTTIME`.

pub use pgraft::calendar::iso8601;

/// Milliseconds since 1970.
pub fn unix_ms() -> u64 {
    pgraft::sys::unix_time_us().unsigned_abs() / 1000
}
