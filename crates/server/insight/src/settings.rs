//! Settings that can be changed without a restart. Each has the name and syntax of its flag.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use mainstay_config::{Config, PrefixQuota, number};
use mainstay_events::EventSink;
use mainstay_proto::mainstaypb as pb;
use parking_lot::Mutex;
use tracing::level_filters::LevelFilter;

const LOG_LEVEL: &str = "log-level";
const SLOW_CALL: &str = "warning-unary-request-duration";
const SAMPLING_RATE: &str = "distributed-tracing-sampling-rate";
const PREFIX_QUOTA: &str = "prefix-quota";

/// The reason why a settings change was rejected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error message describes each variant")]
pub enum SettingsError {
    #[error(
        "{0:?} cannot change without a restart; {LOG_LEVEL}, {SLOW_CALL}, {SAMPLING_RATE} and {PREFIX_QUOTA} can"
    )]
    UnknownName(String),
    #[error("{name} must be {form}")]
    InvalidValue { name: &'static str, form: &'static str },
}

enum SettingValue {
    LogLevel(LevelFilter),
    SlowCallMicros(u64),
    SamplingRate(u64),
    PrefixQuotas(Vec<PrefixQuota>),
}

fn parse_setting(name: &str, text: &str) -> Result<SettingValue, SettingsError> {
    let invalid_value = |name, form| SettingsError::InvalidValue { name, form };
    match name {
        LOG_LEVEL => mainstay_logging::parse_log_level(text)
            .map(SettingValue::LogLevel)
            .ok_or(invalid_value(LOG_LEVEL, "debug, info, warn, error, panic or fatal")),
        SLOW_CALL => number::parse_duration(text)
            .ok()
            .filter(|nanos| *nanos > 0)
            .map(|nanos| SettingValue::SlowCallMicros(nanos.cast_unsigned() / 1000))
            .ok_or(invalid_value(SLOW_CALL, "a duration such as 300ms")),
        SAMPLING_RATE => text
            .parse()
            .ok()
            .filter(|rate| *rate <= 1_000_000)
            .map(SettingValue::SamplingRate)
            .ok_or(invalid_value(SAMPLING_RATE, "between 0 and 1000000")),
        PREFIX_QUOTA => PrefixQuota::parse_list(text)
            .map(SettingValue::PrefixQuotas)
            .ok_or(invalid_value(PREFIX_QUOTA, PrefixQuota::SYNTAX)),
        _ => Err(SettingsError::UnknownName(name.chars().take(100).collect())),
    }
}

/// The settings that can change at runtime. Request threads read them without locking.
pub struct DynamicSettings {
    slow_call_micros: AtomicU64,
    sampling_rate: AtomicU64,
    prefix_quotas: ArcSwap<Vec<PrefixQuota>>,
    /// The same settings in text form, as reported to clients.
    entries: ArcSwap<Vec<pb::Setting>>,
    /// Serializes updates, so that the parsed values and `entries` stay consistent.
    update_lock: Mutex<()>,
    pub(crate) events: EventSink,
}

impl Default for DynamicSettings {
    fn default() -> DynamicSettings {
        DynamicSettings::from_flag_values(["info", "300ms", "0", ""])
    }
}

impl DynamicSettings {
    /// Initializes the settings from the member's startup configuration.
    pub fn new(config: &Config) -> DynamicSettings {
        let slow_call_threshold =
            number::format_std_duration(config.warning_unary_request_duration);
        let rate = config.tracing.as_ref().map_or(0, |tracing| tracing.sampling_rate).to_string();
        DynamicSettings::from_flag_values([
            &config.log.level,
            &slow_call_threshold,
            &rate,
            &config.prefix_quota,
        ])
    }

    fn from_flag_values(values: [&str; 4]) -> DynamicSettings {
        let settings = DynamicSettings {
            slow_call_micros: AtomicU64::default(),
            sampling_rate: AtomicU64::default(),
            prefix_quotas: ArcSwap::default(),
            entries: ArcSwap::default(),
            update_lock: Mutex::default(),
            events: EventSink::default(),
        };

        let mut entries = Vec::new();
        for (name, value) in
            [LOG_LEVEL, SLOW_CALL, SAMPLING_RATE, PREFIX_QUOTA].into_iter().zip(values)
        {
            // Skip the log level, which the logger already has. Parse errors cannot occur, because
            // the configuration has been validated.
            if name != LOG_LEVEL
                && let Ok(parsed_value) = parse_setting(name, value)
            {
                settings.apply(parsed_value);
            }
            entries.push(pb::Setting {
                name: name.to_owned(),
                value: value.to_owned(),
                value_at_start: value.to_owned(),
                until: 0,
            });
        }
        settings.entries.store(Arc::new(entries));
        settings
    }

    /// Returns the duration above which a unary call is logged.
    pub fn slow_call_threshold(&self) -> Duration {
        Duration::from_micros(self.slow_call_micros.load(Ordering::Relaxed))
    }

    /// Returns how many calls per million are traced, among those without a parent span.
    pub fn sampling_rate(&self) -> u64 {
        self.sampling_rate.load(Ordering::Relaxed)
    }

    /// Returns the current per-prefix storage quotas.
    pub fn prefix_quotas(&self) -> Guard<Arc<Vec<PrefixQuota>>> {
        self.prefix_quotas.load()
    }

    /// Returns all settings in text form, with their startup values and expiry times.
    pub fn list(&self) -> Vec<pb::Setting> {
        self.entries.load().to_vec()
    }

    /// Applies all changes in `request`. Temporary changes expire relative to `now_ms`.
    ///
    /// # Errors
    /// Fails without changing anything if any name is unknown or any value is invalid.
    pub fn change(
        &self,
        request: &pb::ChangeSettingsRequest,
        now_ms: i64,
    ) -> Result<(), SettingsError> {
        let expires_at_ms =
            if request.millis == 0 { 0 } else { now_ms.saturating_add_unsigned(request.millis) };

        // Validate every change on a copy before applying any of them.
        let mut entries = self.list();
        let resets = request.reset.iter().map(|name| (name, None));
        for (name, value) in
            request.set.iter().map(|entry| (&entry.name, Some(&entry.value))).chain(resets)
        {
            let Some(setting) = entries.iter_mut().find(|entry| entry.name == *name) else {
                // No setting has this name, so `parse_setting` returns `UnknownName`.
                return parse_setting(name, "").map(drop);
            };
            setting.value = value.unwrap_or(&setting.value_at_start).clone();
            setting.until = value.map_or(0, |_| expires_at_ms);
            parse_setting(name, &setting.value)?;
        }

        let is_changed_by_request = |entry: &pb::Setting| {
            request.reset.contains(&entry.name)
                || request.set.iter().any(|change| change.name == entry.name)
        };
        for entry in entries.into_iter().filter(is_changed_by_request) {
            self.replace_setting_if(entry, |_| true);
        }
        Ok(())
    }

    /// Resets the temporary settings that have expired by `now_ms` to their startup values.
    pub fn expire(&self, now_ms: i64) {
        for old_setting in
            self.list().into_iter().filter(|entry| (1..=now_ms).contains(&entry.until))
        {
            let new_setting = pb::Setting {
                value: old_setting.value_at_start.clone(),
                until: 0,
                ..old_setting.clone()
            };
            self.replace_setting_if(new_setting, |current_setting| *current_setting == old_setting);
        }
    }

    fn replace_setting_if(
        &self,
        new_setting: pb::Setting,
        predicate: impl Fn(&pb::Setting) -> bool,
    ) {
        {
            let _update_guard = self.update_lock.lock();
            let mut entries = self.list();
            let Some(setting) =
                entries.iter_mut().find(|entry| entry.name == new_setting.name && predicate(entry))
            else {
                return;
            };

            if let Ok(value) = parse_setting(&new_setting.name, &new_setting.value) {
                self.apply(value);
            }
            setting.clone_from(&new_setting);
            self.entries.store(Arc::new(entries));
        }

        mainstay_events::emit!(
            self.events,
            Setting,
            warn,
            name = new_setting.name,
            value = new_setting.value,
            "changed a setting"
        );
    }

    fn apply(&self, value: SettingValue) {
        match value {
            SettingValue::LogLevel(level) => mainstay_logging::set_level(level),
            SettingValue::SlowCallMicros(micros) => {
                self.slow_call_micros.store(micros, Ordering::Relaxed)
            }
            SettingValue::SamplingRate(rate) => self.sampling_rate.store(rate, Ordering::Relaxed),
            SettingValue::PrefixQuotas(quotas) => self.prefix_quotas.store(Arc::new(quotas)),
        }
    }
}
