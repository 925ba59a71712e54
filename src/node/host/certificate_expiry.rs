//! The warnings in the log before this node's certificate expires. The caller passes the time.

use crate::calendar;

/// The time of the first warning, in seconds before the certificate expires. Further ones follow
/// daily.
const AHEAD: u64 = 30 * DAY;
const DAY: u64 = 24 * 60 * 60;

/// The schedule of the warnings.
#[derive(Clone, Debug, Default)]
pub struct Expiry {
    /// The time at which the certificate expires, in seconds since 1970; `None` without one.
    not_after: Option<u64>,
    /// The time of the next check, in nanoseconds of CLOCK_BOOTTIME.
    due_ns: Option<u64>,
}

impl Expiry {
    /// Sets the time at which this node's certificate expires; `None` without a certificate.
    pub fn set(&mut self, not_after: Option<u64>) {
        if self.not_after != not_after {
            *self = Expiry { not_after, due_ns: not_after.map(|_| 0) };
        }
    }

    /// The time of the next call of `warning`; `None` without a certificate.
    pub fn due_ns(&self) -> Option<u64> {
        self.due_ns
    }

    /// The warning, if one is due. `now_unix` is in seconds since 1970.
    pub fn warning(&mut self, now_ns: u64, now_unix: u64) -> Option<String> {
        let not_after = self.not_after?;
        self.due_ns.filter(|due_ns| *due_ns <= now_ns)?;
        let left = not_after.saturating_sub(now_unix);
        let pause = if left > AHEAD { left - AHEAD } else { DAY };
        // At least once a day, because the wall clock may be changed.
        self.due_ns = Some(now_ns + pause.min(DAY) * 1_000_000_000);
        let (year, month, day) = calendar::date(not_after / DAY);
        let expires = if left == 0 { "expired" } else { "expires" };
        (left <= AHEAD).then(|| {
            format!(
                "this node's certificate {expires} on {year}-{month:02}-{day:02}; replace the file \
                 \"ssl_cert_file\" and reload"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_NS: u64 = DAY * 1_000_000_000;
    /// 2027-01-31.
    const NOT_AFTER: u64 = 20_849 * DAY + 60;

    #[test]
    fn a_warning_comes_daily_from_thirty_days_ahead() {
        let mut expiry = Expiry::default();
        assert_eq!((expiry.due_ns(), expiry.warning(0, 0)), (None, None));
        expiry.set(Some(NOT_AFTER));
        let mut days = Vec::new();
        for day in 0..100 {
            let now_unix = NOT_AFTER - 60 * DAY + day * DAY;
            if let Some(warning) = expiry.warning(day * DAY_NS, now_unix) {
                days.push((day, warning));
            }
            // A reload does not repeat the warning.
            expiry.set(Some(NOT_AFTER));
            assert_eq!(expiry.warning(day * DAY_NS + 1, now_unix), None);
        }
        assert_eq!(days.iter().map(|(day, _)| *day).collect::<Vec<_>>(), Vec::from_iter(30..100));
        assert!(days[0].1.contains("certificate expires on 2027-01-31"), "{}", days[0].1);
        assert!(days[30].1.contains("certificate expired on"), "{}", days[30].1);
        expiry.set(Some(NOT_AFTER + 365 * DAY));
        assert_eq!(expiry.warning(100 * DAY_NS, NOT_AFTER), None);
        expiry.set(None);
        assert_eq!(expiry.due_ns(), None);
    }
}
