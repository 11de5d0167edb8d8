//! The active alarms of the cluster.

use std::collections::BTreeSet;

use bytes::Bytes;
use mainstay_proto::Message as _;
use mainstay_proto::etcdserverpb::{AlarmMember, AlarmType};

/// The alarm that Mainstay raises while no quorum has room on its disks. Its id belongs to no
/// member, so every member can tell it from the alarm of a quota, and disarm it. etcd stores any id.
pub const FULL_DISK_ALARM: AlarmMember =
    AlarmMember { member_id: 0xd15c, alarm: AlarmType::Nospace as i32 };

/// The active alarms, sorted by type, then by member. The type is stored as its protocol number,
/// because etcd stores unknown types, too.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Alarms {
    raised: BTreeSet<(i32, u64)>,
}

impl Alarms {
    /// Loads a row of bucket `alarm`. The key of the row is the encoded message.
    pub(crate) fn load(&mut self, key: Bytes) -> Result<(), mainstay_proto::prost::DecodeError> {
        let alarm = AlarmMember::decode(key)?;
        self.raised.insert((alarm.alarm, alarm.member_id));
        Ok(())
    }

    /// Adds an alarm and returns whether it is new.
    pub(crate) fn raise(&mut self, alarm: AlarmMember) -> bool {
        self.raised.insert((alarm.alarm, alarm.member_id))
    }

    /// Removes an alarm and returns whether it was active.
    pub(crate) fn clear(&mut self, alarm: AlarmMember) -> bool {
        self.raised.remove(&(alarm.alarm, alarm.member_id))
    }

    /// Returns whether an alarm of this type is active for any member.
    pub fn has(&self, kind: AlarmType) -> bool {
        let kind = kind as i32;
        self.raised.range((kind, 0)..=(kind, u64::MAX)).next().is_some()
    }

    /// Returns whether this alarm is active.
    pub fn contains(&self, alarm: AlarmMember) -> bool {
        self.raised.contains(&(alarm.alarm, alarm.member_id))
    }

    /// Returns whether [`FULL_DISK_ALARM`] is active.
    pub fn has_full_disk(&self) -> bool {
        self.contains(FULL_DISK_ALARM)
    }

    /// Returns the alarms of one type, or all alarms for `NONE`, as the Alarm call does.
    pub fn list(&self, kind: i32) -> Vec<AlarmMember> {
        self.raised
            .iter()
            .filter(|(raised, _)| kind == AlarmType::None as i32 || *raised == kind)
            .map(|(alarm, member_id)| AlarmMember { member_id: *member_id, alarm: *alarm })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarms_are_listed_by_kind() {
        let mut alarms = Alarms::default();
        let nospace = AlarmMember { member_id: 7, alarm: AlarmType::Nospace as i32 };
        let corrupt = AlarmMember { member_id: 0, alarm: AlarmType::Corrupt as i32 };
        assert!(alarms.raise(nospace) && !alarms.raise(nospace) && alarms.raise(corrupt));
        assert!(alarms.has(AlarmType::Nospace) && alarms.has(AlarmType::Corrupt));
        assert_eq!(alarms.list(0), [nospace, corrupt]);
        assert_eq!(alarms.list(2), [corrupt]);
        assert!(alarms.clear(nospace) && !alarms.clear(nospace));
        assert!(!alarms.has(AlarmType::Nospace));
        let mut reloaded = Alarms::default();
        reloaded.load(corrupt.encode_to_vec().into()).unwrap();
        assert_eq!(reloaded, alarms);
    }
}
