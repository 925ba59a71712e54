//! Points in time and durations on the command line.

use std::time::Duration;

use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, Zoned};

/// Milliseconds since 1970. A time without a date is the next such time.
pub fn parse_time(text: &str) -> Result<u64, String> {
    let now = Zoned::now();
    let error = |_| "expected a time such as 03:00 or \"2026-12-24 03:00\"".to_owned();
    let local = |time: DateTime| time.to_zoned(TimeZone::system()).map(|time| time.timestamp());
    let time = if let Ok(time) = text.parse::<Timestamp>() {
        time
    } else if let Ok(time) = text.parse::<DateTime>() {
        local(time).map_err(error)?
    } else {
        let time: Time = text.parse().map_err(error)?;
        let today = now.date().to_datetime(time);
        let is_over = today <= now.datetime();
        let next = if is_over { today.tomorrow().map_err(error)? } else { today };
        local(next).map_err(error)?
    };
    if time <= now.timestamp() {
        return Err("this time has passed".to_owned());
    }
    u64::try_from(time.as_millisecond()).map_err(|_| "this time has passed".to_owned())
}

/// The time as `date` has it.
pub fn local(unix_ms: u64) -> String {
    let time = Timestamp::from_millisecond(unix_ms.cast_signed()).unwrap_or(Timestamp::MAX);
    time.to_zoned(TimeZone::system()).strftime("%Y-%m-%d %H:%M:%S %Z").to_string()
}

pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration: SignedDuration = text.parse().map_err(|_| "expected 90m, 1h 30m, or 45s")?;
    let duration = Duration::try_from(duration).map_err(|_| "expected a positive duration")?;
    if duration.is_zero() { Err("expected a positive duration".to_owned()) } else { Ok(duration) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::clock::unix_ms;

    #[test]
    fn times_and_durations_are_parsed() {
        assert_eq!(parse_time("2100-01-01T00:00:00Z"), Ok(4_102_444_800_000));
        let day_ms = 86_400_000;
        let next = parse_time("03:00").unwrap() - unix_ms();
        assert!(next <= day_ms + 3_600_000, "{next} ms");
        assert!(parse_time("2100-01-01 03:00").is_ok());
        for invalid in ["2020-01-01T00:00:00Z", "soon", "25:00"] {
            assert!(parse_time(invalid).is_err(), "{invalid}");
        }
        assert_eq!(parse_duration("1h 30m"), Ok(Duration::from_secs(5400)));
        assert!(parse_duration("-1h").is_err() && parse_duration("0s").is_err());
    }
}
