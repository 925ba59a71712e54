//! Wrong tokens. Each address that sends them is logged, and its further attempts are delayed.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use pgraft::net::source_of;

use crate::base::threads;

/// The number of consecutive wrong tokens without a delay, because people mistype.
const FREE: u32 = 3;
/// The first delay. Each further wrong token doubles it.
const DELAY_MIN: Duration = Duration::from_millis(100);
/// The longest delay. It is shorter than the usual timeouts of clients.
const DELAY_MAX: Duration = Duration::from_secs(2);
/// An address is forgotten this long after its last wrong token.
const FORGET_AFTER: Duration = Duration::from_secs(600);
/// Each address is logged at most this often.
const LOG_EVERY: Duration = Duration::from_secs(60);
/// The number of addresses that are remembered. The one with the oldest wrong token makes room.
const ADDRESSES_MAX: usize = 1024;

/// The addresses that have sent wrong tokens.
#[derive(Debug, Default)]
pub struct Attempts(Mutex<BTreeMap<IpAddr, Attempt>>);

#[derive(Debug)]
struct Attempt {
    /// Wrong tokens since the last right one.
    wrong: u32,
    last: Instant,
    logged: Option<Instant>,
    /// Wrong tokens since the last line in the log.
    not_logged: u32,
}

impl Attempts {
    /// How long the next token from this address waits until it is compared.
    pub fn delay(&self, from: IpAddr, now: Instant) -> Duration {
        let attempts = threads::lock(&self.0);
        let recent = |attempt: &&Attempt| now.duration_since(attempt.last) < FORGET_AFTER;
        match attempts.get(&source_of(from)).filter(recent).map(|attempt| attempt.wrong) {
            Some(wrong) if wrong > FREE => {
                let doublings = (wrong - FREE - 1).min(10);
                (DELAY_MIN * (1 << doublings)).min(DELAY_MAX)
            }
            _ => Duration::ZERO,
        }
    }

    /// Records a wrong token. Returns the number of wrong tokens to log now, if any.
    pub fn wrong(&self, from: IpAddr, now: Instant) -> Option<u32> {
        let mut attempts = threads::lock(&self.0);
        attempts.retain(|_, attempt| now.duration_since(attempt.last) < FORGET_AFTER);
        let source = source_of(from);
        if attempts.len() >= ADDRESSES_MAX && !attempts.contains_key(&source) {
            let oldest = attempts.iter().min_by_key(|(_, attempt)| attempt.last);
            if let Some(oldest) = oldest.map(|(source, _)| *source) {
                attempts.remove(&oldest);
            }
        }
        let new = Attempt { wrong: 0, last: now, logged: None, not_logged: 0 };
        let attempt = attempts.entry(source).or_insert(new);
        attempt.wrong = attempt.wrong.saturating_add(1);
        attempt.not_logged = attempt.not_logged.saturating_add(1);
        attempt.last = now;
        if attempt.logged.is_some_and(|logged| now.duration_since(logged) < LOG_EVERY) {
            return None;
        }
        attempt.logged = Some(now);
        Some(std::mem::take(&mut attempt.not_logged))
    }

    /// Records the right token. The time of the last log line is kept.
    pub fn right(&self, from: IpAddr) {
        let mut attempts = threads::lock(&self.0);
        if let Some(attempt) = attempts.get_mut(&source_of(from)) {
            attempt.wrong = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn only_the_address_with_wrong_tokens_is_delayed() {
        let attempts = Attempts::default();
        let now = Instant::now();
        let (attacker, other) = (ip("10.0.0.1"), ip("10.0.0.2"));
        for _ in 0..FREE {
            attempts.wrong(attacker, now);
            assert_eq!(attempts.delay(attacker, now), Duration::ZERO);
        }
        let mut delays = Vec::new();
        for _ in 0..100 {
            attempts.wrong(attacker, now);
            delays.push(attempts.delay(attacker, now));
        }
        assert_eq!(delays[..2], [DELAY_MIN, 2 * DELAY_MIN]);
        assert!(delays.is_sorted() && delays.last() == Some(&DELAY_MAX), "{delays:?}");
        assert_eq!(attempts.delay(other, now), Duration::ZERO);
        assert_eq!(attempts.delay(attacker, now + FORGET_AFTER), Duration::ZERO);
        attempts.right(attacker);
        assert_eq!(attempts.delay(attacker, now), Duration::ZERO);
    }

    #[test]
    fn wrong_tokens_are_logged_once_a_minute_with_their_number() {
        let attempts = Attempts::default();
        let now = Instant::now();
        let from = ip("10.0.0.1");
        assert_eq!(attempts.wrong(from, now), Some(1));
        // The right token does not reset the time of the last log line.
        attempts.right(from);
        assert_eq!(attempts.wrong(from, now), None);
        assert_eq!(attempts.wrong(from, now), None);
        assert_eq!(attempts.wrong(ip("10.0.0.2"), now), Some(1));
        assert_eq!(attempts.wrong(from, now + LOG_EVERY), Some(3));
    }

    #[test]
    fn an_ipv6_network_is_one_source_and_the_table_is_limited() {
        let attempts = Attempts::default();
        let now = Instant::now();
        for host in 1..=2 * FREE {
            attempts.wrong(ip(&format!("2001:db8::{host:x}")), now);
        }
        assert!(attempts.delay(ip("2001:db8::ffff"), now) > Duration::ZERO);
        assert_eq!(attempts.delay(ip("2001:db8:0:1::1"), now), Duration::ZERO);
        for number in 0..3 * ADDRESSES_MAX as u32 {
            attempts.wrong(IpAddr::from(number.to_be_bytes()), now + Duration::from_secs(1));
        }
        assert_eq!(attempts.0.lock().unwrap().len(), ADDRESSES_MAX);
    }
}
