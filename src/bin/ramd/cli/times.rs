//! Points in time and durations on the command line.

use std::time::Duration;

use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Span, Timestamp, Zoned};

/// Milliseconds since 1970. A time without a date is the next such time.
pub fn parse_time(text: &str) -> Result<u64, String> {
    let time = parse(text, Span::new().days(1));
    let time = time.map_err(|_| "expected a time such as 03:00 or \"2026-12-24 03:00\"")?;
    if time <= Timestamp::now() {
        return Err("this time has passed".to_owned());
    }
    Ok(time.as_millisecond().unsigned_abs())
}

/// The same for the last such time, or for so long ago.
pub fn parse_past(text: &str) -> Result<u64, String> {
    let ago = || Ok(Zoned::now().checked_sub(text.parse::<Span>()?.abs())?.timestamp());
    let time = parse(text, Span::new().days(-1)).or_else(|_| ago());
    let time = time.map_err(|_: jiff::Error| "expected 12h, 2d, 22:00 or \"2026-12-24 22:00\"")?;
    Ok(time.as_millisecond().try_into().unwrap_or(0))
}

/// A time without a date is less than a day away from now, in the direction of `day`.
fn parse(text: &str, day: Span) -> Result<Timestamp, jiff::Error> {
    let now = Zoned::now().datetime();
    let of_day = || {
        let today = now.date().to_datetime(text.parse::<Time>()?);
        if (today <= now) == day.is_positive() { today.checked_add(day) } else { Ok(today) }
    };
    text.parse().or_else(|_| {
        let local = text.parse::<DateTime>().or_else(|_| of_day())?;
        Ok(local.to_zoned(TimeZone::system())?.timestamp())
    })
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
        for (text, hours) in [("12h", 11..13), ("2d", 47..50), ("03:00", 0..25)] {
            assert!(
                hours.contains(&((unix_ms() - parse_past(text).unwrap()) / 3_600_000)),
                "{text}"
            );
        }
        assert_eq!(parse_past("2020-01-01T00:00:00Z"), Ok(1_577_836_800_000));
        assert_eq!(parse_duration("1h 30m"), Ok(Duration::from_secs(5400)));
        assert!(parse_duration("-1h").is_err() && parse_duration("0s").is_err());
    }
}
