//! Settings that change without a restart. Each has the name and the syntax of its flag.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use mainstay_config::{Config, PrefixQuota, number};
use mainstay_events::Events;
use mainstay_proto::mainstaypb as pb;
use parking_lot::Mutex;
use tracing::level_filters::LevelFilter;

const LOG_LEVEL: &str = "log-level";
const SLOW_CALL: &str = "warning-unary-request-duration";
const SAMPLING_RATE: &str = "distributed-tracing-sampling-rate";
const PREFIX_QUOTA: &str = "prefix-quota";

/// Why a change of settings is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each variant says what it is")]
pub enum SettingsError {
    #[error(
        "{0:?} cannot change without a restart; {LOG_LEVEL}, {SLOW_CALL}, {SAMPLING_RATE} and {PREFIX_QUOTA} can"
    )]
    Name(String),
    #[error("{name} must be {form}")]
    Value { name: &'static str, form: &'static str },
}

enum Value {
    LogLevel(LevelFilter),
    SlowCallMicros(u64),
    SamplingRate(u64),
    PrefixQuotas(Vec<PrefixQuota>),
}

fn parse(name: &str, text: &str) -> Result<Value, SettingsError> {
    let (name, form, value) = match name {
        LOG_LEVEL => (
            LOG_LEVEL,
            "debug, info, warn, error, panic or fatal",
            mainstay_logging::level_named(text).map(Value::LogLevel),
        ),
        SLOW_CALL => {
            let nanos = number::parse_duration(text).ok().filter(|nanos| *nanos > 0);
            (
                SLOW_CALL,
                "a duration such as 300ms",
                nanos.map(|it| Value::SlowCallMicros(it.cast_unsigned() / 1000)),
            )
        }
        SAMPLING_RATE => (
            SAMPLING_RATE,
            "between 0 and 1000000",
            text.parse().ok().filter(|it| *it <= 1_000_000).map(Value::SamplingRate),
        ),
        PREFIX_QUOTA => (
            PREFIX_QUOTA,
            PrefixQuota::FORM,
            PrefixQuota::parse_list(text).map(Value::PrefixQuotas),
        ),
        other => return Err(SettingsError::Name(other.chars().take(100).collect())),
    };
    value.ok_or(SettingsError::Value { name, form })
}

/// The settings. Threads that serve requests read them without a lock.
pub struct Settings {
    slow_call_micros: AtomicU64,
    sampling_rate: AtomicU64,
    prefix_quotas: ArcSwap<Vec<PrefixQuota>>,
    texts: ArcSwap<Vec<pb::Setting>>,
    /// Keeps values and texts alike while two threads change them.
    changing: Mutex<()>,
    pub(crate) events: Events,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings::at_start(["info", "300ms", "0", ""])
    }
}

impl Settings {
    /// Takes the values of the flags.
    pub fn new(config: &Config) -> Settings {
        let slow_call = number::format_std_duration(config.warning_unary_request_duration);
        let rate = config.tracing.as_ref().map_or(0, |it| it.sampling_rate).to_string();
        Settings::at_start([&config.log.level, &slow_call, &rate, &config.prefix_quota])
    }

    fn at_start(values: [&str; 4]) -> Settings {
        let settings = Settings {
            slow_call_micros: AtomicU64::default(),
            sampling_rate: AtomicU64::default(),
            prefix_quotas: ArcSwap::default(),
            texts: ArcSwap::default(),
            changing: Mutex::default(),
            events: Events::default(),
        };
        let mut texts = Vec::new();
        for (name, value) in
            [LOG_LEVEL, SLOW_CALL, SAMPLING_RATE, PREFIX_QUOTA].into_iter().zip(values)
        {
            // The logger has its level already, and the configuration was checked.
            parse(name, value)
                .into_iter()
                .filter(|_| name != LOG_LEVEL)
                .for_each(|it| settings.apply(it));
            let (name, value, value_at_start) =
                (name.to_owned(), value.to_owned(), value.to_owned());
            texts.push(pb::Setting { name, value, value_at_start, until: 0 });
        }
        settings.texts.store(Arc::new(texts));
        settings
    }

    /// Returns the duration above which a unary call is logged.
    pub fn slow_call(&self) -> Duration {
        Duration::from_micros(self.slow_call_micros.load(Ordering::Relaxed))
    }

    /// Returns how many of a million calls without a parent are traced.
    pub fn sampling_rate(&self) -> u64 {
        self.sampling_rate.load(Ordering::Relaxed)
    }

    /// Returns the quotas of prefixes.
    pub fn prefix_quotas(&self) -> Guard<Arc<Vec<PrefixQuota>>> {
        self.prefix_quotas.load()
    }

    /// Returns all settings as texts.
    pub fn list(&self) -> Vec<pb::Setting> {
        self.texts.load().to_vec()
    }

    /// Makes all changes of a request.
    ///
    /// # Errors
    /// A name or a value is wrong. Nothing has changed then.
    pub fn change(
        &self,
        request: &pb::ChangeSettingsRequest,
        now: i64,
    ) -> Result<(), SettingsError> {
        let until =
            if request.millis == 0 { 0 } else { now.saturating_add_unsigned(request.millis) };
        let mut texts = self.list();
        let resets = request.reset.iter().map(|name| (name, None));
        for (name, value) in request.set.iter().map(|it| (&it.name, Some(&it.value))).chain(resets)
        {
            let Some(setting) = texts.iter_mut().find(|it| it.name == *name) else {
                return parse(name, "").map(drop);
            };
            setting.value = value.unwrap_or(&setting.value_at_start).clone();
            setting.until = value.map_or(0, |_| until);
            parse(name, &setting.value)?;
        }
        let is_named = |it: &pb::Setting| {
            request.reset.contains(&it.name) || request.set.iter().any(|set| set.name == it.name)
        };
        texts.into_iter().filter(is_named).for_each(|it| self.replace(it, |_| true));
        Ok(())
    }

    /// Ends the values whose time is over.
    pub fn expire(&self, now: i64) {
        for old in self.list().into_iter().filter(|it| (1..=now).contains(&it.until)) {
            let new = pb::Setting { value: old.value_at_start.clone(), until: 0, ..old.clone() };
            self.replace(new, |present| *present == old);
        }
    }

    fn replace(&self, new: pb::Setting, is_due: impl Fn(&pb::Setting) -> bool) {
        {
            let (_changing, mut texts) = (self.changing.lock(), self.list());
            let Some(setting) = texts.iter_mut().find(|it| it.name == new.name && is_due(it))
            else {
                return;
            };
            parse(&new.name, &new.value).into_iter().for_each(|value| self.apply(value));
            setting.clone_from(&new);
            self.texts.store(Arc::new(texts));
        }
        mainstay_events::emit!(
            self.events,
            Setting,
            warn,
            name = new.name,
            value = new.value,
            "changed a setting"
        );
    }

    fn apply(&self, value: Value) {
        match value {
            Value::LogLevel(level) => mainstay_logging::set_level(level),
            Value::SlowCallMicros(micros) => self.slow_call_micros.store(micros, Ordering::Relaxed),
            Value::SamplingRate(rate) => self.sampling_rate.store(rate, Ordering::Relaxed),
            Value::PrefixQuotas(quotas) => self.prefix_quotas.store(Arc::new(quotas)),
        }
    }
}
