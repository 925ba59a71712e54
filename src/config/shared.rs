//! The keys that should be the same on all nodes. A value in the log counts instead of that in
//! `pgraft.conf`.

use super::*;
use crate::cluster::SettingValues;

impl Config {
    /// This configuration with the values in the log.
    pub fn with_shared(&self, values: &SettingValues) -> Config {
        let mut new = self.clone();
        if Keys::of(values, &KEYS).set_shared(&mut new).is_err() {
            // The leader has checked the timeouts together with its own file.
            new.heartbeat_interval_ms = new.heartbeat_interval_ms.min(new.election_timeout_ms / 3);
        }
        new
    }

    /// Checks values for the log.
    pub fn check_shared(&self, values: &SettingValues) -> Result<(), String> {
        match Keys::of(values, &KEYS).set_shared(&mut self.clone()) {
            Err((_, Problem::BadValue { key, allowed, .. })) => {
                Err(format!("\"{key}\" must be {allowed}"))
            }
            _ => Ok(()),
        }
    }

    /// The values in the file at `path` that differ from those in the log.
    pub fn contradictions(
        path: &Path,
        values: &SettingValues,
    ) -> Result<SettingValues, ConfigError> {
        Keys::load(path, &KEYS, &SECRETS, |keys| {
            let file = keys.config(path)?;
            let (mut own, in_force) = (file.values(), file.with_shared(values).values());
            own.retain(|key, value| keys.is_set(key) && in_force[key] != *value);
            Ok(own)
        })
    }
}

impl Keys {
    /// Changes those values whose keys are set.
    pub(super) fn set_shared(&self, to: &mut Config) -> Result<(), Fault> {
        self.set_number(&mut to.heartbeat_interval_ms, HEARTBEAT_INTERVAL, 50, 10_000)?;
        self.set_number(&mut to.election_timeout_ms, ELECTION_TIMEOUT, 150, 300_000)?;
        self.set_number(&mut to.kv_key_bytes_max, KV_MAX_KEY_BYTES, 1, KEY_BYTES_MAX as i64)?;
        self.set_number(&mut to.kv_value_bytes_max, KV_MAX_VALUE_BYTES, 1, VALUE_BYTES_MAX as i64)?;
        let (min, max) = (STORE_BYTES_MIN as i64, STORE_BYTES_MAX as i64);
        self.set_number(&mut to.kv_store_bytes_max, KV_MAX_STORE_BYTES, min, max)?;
        self.set_number(&mut to.synchronous_count, SYNCHRONOUS_COUNT, 0, 31)?;
        self.set_number(&mut to.failover_grace_ms, FAILOVER_GRACE, 0, 600_000)?;
        self.set_number(&mut to.crash_recovery_timeout_ms, CRASH_RECOVERY_TIMEOUT, 0, 86_400_000)?;
        self.set_number(&mut to.stall_timeout_ms, STALL_TIMEOUT, 2000, 86_400_000)?;
        // A switchover may wait this long twice, and must end within `pgraft.command_timeout`.
        self.set_number(&mut to.drain_timeout_ms, DRAIN_TIMEOUT, 0, 4000)?;
        to.max_loss_ms = self.time_limit(MAX_LOSS)?.unwrap_or(to.max_loss_ms);
        to.max_replay_lag_ms = self.time_limit(MAX_REPLAY_LAG)?.unwrap_or(to.max_replay_lag_ms);
        to.auto_failover = self.truth(AUTO_FAILOVER)?.unwrap_or(to.auto_failover);
        to.spans_zones = self.number(SYNCHRONOUS_ZONES, 1, 2)?.map_or(to.spans_zones, |n| n == 2);
        if let Some(size) = self.size(FAILOVER_MAX_LAG)? {
            to.failover_max_lag = size.try_into().ok();
        }
        const MODES: &str = "auto, quorum or off";
        if let Some(word) = self.word(SYNCHRONOUS_MODE, MODES)? {
            let mode =
                SynchronousMode::ALL.into_iter().find(|it| word.eq_ignore_ascii_case(it.name()));
            to.synchronous_mode = mode.ok_or_else(|| self.bad(SYNCHRONOUS_MODE, MODES))?;
        }
        to.synchronous_strict = match self.word(SYNCHRONOUS_STRICT, "true, false or auto")? {
            Some(word) if word.eq_ignore_ascii_case("auto") => None,
            _ => self.truth(SYNCHRONOUS_STRICT)?.or(to.synchronous_strict),
        };
        self.check_timeouts(to)
    }

    fn set_number<T: TryFrom<i64>>(
        &self,
        field: &mut T,
        key: &'static str,
        min: i64,
        max: i64,
    ) -> Result<(), Fault> {
        if let Some(Ok(number)) = self.number(key, min, max)?.map(T::try_from) {
            *field = number;
        }
        Ok(())
    }

    fn check_timeouts(&self, config: &Config) -> Result<(), Fault> {
        let heartbeat_ms = config.heartbeat_interval_ms;
        if config.election_timeout_ms >= 3 * heartbeat_ms {
            return Ok(());
        }
        // If only the heartbeat interval is set, the error is in its line.
        let allowed = format!("at least three times {HEARTBEAT_INTERVAL}, {} ms", 3 * heartbeat_ms);
        let value = Some(config.election_timeout_ms.to_string());
        let setting = self.set.get(ELECTION_TIMEOUT).or_else(|| self.set.get(HEARTBEAT_INTERVAL));
        let line = setting.map(|setting| setting.line);
        Err((line, Problem::BadValue { key: ELECTION_TIMEOUT, value, allowed }))
    }
}
