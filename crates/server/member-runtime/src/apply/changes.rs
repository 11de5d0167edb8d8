//! Logs changes of the replicated state, with the texts of etcd that alerts search for.

use mainstay_apply::Alarms;
use mainstay_events::Events;
use mainstay_proto::etcdserverpb::{AlarmMember, AlarmType};
use mainstay_types::{MemberId, Version};

/// Logs the alarms that an entry has raised or disarmed.
pub(super) fn log_alarms(events: &Events, before: &Alarms, after: &Alarms) {
    let [before, after] = [before, after].map(|alarms| alarms.list(AlarmType::None as i32));
    let log = |alarm: &AlarmMember, verb| {
        let name = alarm.alarm().as_str_name();
        let from = MemberId(alarm.member_id);
        mainstay_events::emit!(
            events,
            Alarm(from),
            warn,
            alarm = name,
            from = %from,
            "alarm {verb}"
        );
    };
    after.iter().filter(|alarm| !before.contains(alarm)).for_each(|alarm| log(alarm, "raised"));
    before.iter().filter(|alarm| !after.contains(alarm)).for_each(|alarm| log(alarm, "disarmed"));
}

/// Logs a new version of the cluster.
pub(super) fn log_version(events: &Events, before: Option<Version>, after: Option<Version>) {
    let text = |version: Version| format!("{}.{}", version.major, version.minor);
    match (before.map(text), after.map(text)) {
        (None, Some(to)) => tracing::info!("cluster-version" = to, "set initial cluster version"),
        (Some(from), Some(to)) if from != to => mainstay_events::emit!(
            events,
            Membership,
            info,
            from = from,
            to = to,
            "updated cluster version"
        ),
        _ => {}
    }
}
