//! Logs changes to the replicated state with upstream's messages, which alert rules match on.

use mainstay_apply::Alarms;
use mainstay_events::EventSink;
use mainstay_proto::etcdserverpb::{AlarmMember, AlarmType};
use mainstay_types::{MemberId, Version};

use crate::shared::Shared;

/// Logs the alarms that an entry has raised or disarmed.
pub(super) fn log_alarm_changes(events: &EventSink, old_alarms: &Alarms, new_alarms: &Alarms) {
    let old_alarms = old_alarms.list(AlarmType::None as i32);
    let new_alarms = new_alarms.list(AlarmType::None as i32);
    let log_alarm = |alarm: &AlarmMember, action| {
        let alarm_name = alarm.alarm().as_str_name();
        let member = MemberId(alarm.member_id);
        mainstay_events::emit!(
            events,
            Alarm(member),
            warn,
            alarm = alarm_name,
            from = %member,
            "alarm {action}"
        );
    };

    for alarm in new_alarms.iter().filter(|alarm| !old_alarms.contains(alarm)) {
        log_alarm(alarm, "raised");
    }
    for alarm in old_alarms.iter().filter(|alarm| !new_alarms.contains(alarm)) {
        log_alarm(alarm, "disarmed");
    }
}

/// Logs the cluster version if it was set or changed.
pub(super) fn log_cluster_version_change(
    shared: &Shared,
    old_version: Option<Version>,
    new_version: Option<Version>,
) {
    let format_version = |version: Version| format!("{}.{}", version.major, version.minor);
    let Some(to) = new_version.map(format_version) else { return };
    match old_version.map(format_version) {
        Some(from) if from == to => return,
        Some(from) => mainstay_events::emit!(
            shared.options.events,
            Membership,
            info,
            "cluster-id" = %shared.identity.cluster,
            "local-member-id" = %shared.identity.member,
            from = from,
            to = to,
            "updated cluster version"
        ),
        None => tracing::info!(
            "cluster-id" = %shared.identity.cluster,
            "local-member-id" = %shared.identity.member,
            "cluster-version" = to,
            "set initial cluster version"
        ),
    }

    // Scripts wait for either of these. Upstream logs the second only on the leader.
    tracing::info!("cluster-version" = to, "enabled capabilities for version");
    tracing::info!("cluster-version" = to, "cluster version is updated");
}
