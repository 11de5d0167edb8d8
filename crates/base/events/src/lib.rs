//! Typed cluster events, which `etcdctl events` lists.
//!
//! Code that notices an event calls [`emit!`], which logs a line and records the event in the
//! member's [`EventSink`]. Code that consumes events must rely on their kind and their *subject*
//! (the member that the event is about), because the text is meant for humans. This crate does not
//! know how events are stored or served.

use std::fmt;
use std::sync::Arc;

use mainstay_types::MemberId;

macro_rules! event_kinds {
    ($($(#[$doc:meta])* $kind:ident = $name:literal,)*) => {
        /// The kind of an event.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum EventKind {
            $($(#[$doc])* $kind,)*
        }

        impl EventKind {
            /// Returns the name that identifies this kind in the API and in files.
            pub fn name(self) -> &'static str {
                match self {
                    $(EventKind::$kind => $name,)*
                }
            }

            /// Parses an [`EventKind::name`]. Unknown names become [`EventKind::Other`].
            pub fn from_name(name: &str) -> EventKind {
                match name {
                    $($name => EventKind::$kind,)*
                    _ => EventKind::Other,
                }
            }
        }
    };
}

event_kinds! {
    /// The member is ready to serve clients.
    Start = "start",
    /// The member received a request to shut down.
    Stop = "stop",
    /// The member in [`ClusterEvent::subject`] became the leader.
    Election = "election",
    /// This member is transferring leadership to the member in [`ClusterEvent::subject`].
    Handover = "handover",
    /// This member lost its connection to the peer in [`ClusterEvent::subject`], or to a quorum.
    Peer = "peer",
    /// A sync, a thread or a heartbeat was late.
    Stall = "stall",
    /// The member was delayed. Reports derive these events from the member's measurements.
    Delay = "delay",
    /// A compaction finished.
    Compaction = "compaction",
    /// A requested or automatic defragmentation started, finished or failed.
    Defragmentation = "defragmentation",
    /// A snapshot was sent or installed.
    Snapshot = "snapshot",
    /// An alarm was raised or disarmed for the member in [`ClusterEvent::subject`].
    Alarm = "alarm",
    /// The disk filled up, or has free space again.
    Disk = "disk",
    /// A member's own data is damaged, or was repaired.
    Damage = "damage",
    /// The member in [`ClusterEvent::subject`] was added, changed or removed, or the cluster
    /// version changed.
    Membership = "membership",
    /// A certificate or revocation list is expiring, or was reloaded.
    Certificate = "certificate",
    /// A runtime setting changed.
    Setting = "setting",
    /// The backup archive failed, has a gap or is damaged, or started a new history (timeline).
    Archive = "archive",
    /// An unknown kind, introduced by a later release.
    Other = "other",
}

impl EventKind {
    /// Returns whether events of this kind should be saved promptly, because a crash may follow.
    pub fn is_incident(self) -> bool {
        use EventKind::{Alarm, Damage, Disk, Election, Handover, Peer, Stall};
        matches!(self, Election | Handover | Peer | Stall | Alarm | Disk | Damage)
    }
}

/// Something that happened to a member or its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterEvent {
    /// The category of the event.
    pub kind: EventKind,
    /// The member that the event is about, as described for each kind.
    pub subject: Option<MemberId>,
    /// The message of the log line.
    pub text: String,
    /// The fields of the log line, as `name=value name=value`.
    pub detail: String,
}

/// The destination of one member's events. The default discards them.
#[derive(Clone, Default)]
pub struct EventSink(Option<Arc<dyn Fn(ClusterEvent) + Send + Sync>>);

impl EventSink {
    /// Sends events to `sink`, which must not block: callers may hold the Raft lock.
    pub fn new(sink: impl Fn(ClusterEvent) + Send + Sync + 'static) -> EventSink {
        EventSink(Some(Arc::new(sink)))
    }

    /// Records an event without logging it.
    pub fn record(&self, event: ClusterEvent) {
        if let Some(sink) = &self.0 {
            sink(event);
        }
    }
}

impl fmt::Debug for EventSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Events").finish_non_exhaustive()
    }
}

/// Formats log fields as `name=value name=value`. Public only so that [`emit!`] can call it.
#[doc(hidden)]
pub fn format_fields(fields: &[(&str, &dyn fmt::Display)]) -> String {
    let mut pairs = Vec::new();
    for (quoted_name, value) in fields {
        // The suffix is an instruction to the logger.
        let name = quoted_name.trim_matches('"').trim_end_matches(".json");
        // These are the same in all events of a member.
        if !matches!(name, "cluster-id" | "local-member-id") {
            pairs.push(format!("{name}={value}"));
        }
    }
    pairs.join(" ")
}

/// Records an event, regardless of the log level, and logs it.
///
/// The arguments are the member's [`EventSink`], an [`EventKind`] with an optional subject, the
/// name of a `tracing` macro, and that macro's named fields and message:
///
/// ```text
/// emit!(events, Peer(id), warn, "peer-id" = %id, took = ?took, "lost the connection");
/// ```
#[macro_export]
macro_rules! emit {
    // Each `@fields` rule evaluates one field, whose value the event and the log line then share.
    (@fields $head:tt $evaluated:tt $name:tt = %$value:expr, $($rest:tt)+) => {
        $crate::emit!(@fields $head $evaluated $name = format!("{}", $value), $($rest)+)
    };
    (@fields $head:tt $evaluated:tt $name:tt = ?$value:expr, $($rest:tt)+) => {
        $crate::emit!(@fields $head $evaluated $name = format!("{:?}", $value), $($rest)+)
    };
    (@fields $head:tt [$($evaluated:tt)*] $name:tt = $value:expr, $($rest:tt)+) => {{
        let value = &$value;
        $crate::emit!(@fields $head [$($evaluated)* $name value] $($rest)+)
    }};
    (
        @fields ($events:expr, $kind:ident, $subject:expr, $level:ident)
        [$($name:tt $value:ident)*] $message:literal
    ) => {{
        // Record the event before logging it, because the logger may block.
        $events.record($crate::ClusterEvent {
            kind: $crate::EventKind::$kind,
            subject: $subject,
            text: format!($message),
            detail: $crate::format_fields(&[$((stringify!($name), $value)),*]),
        });
        ::tracing::$level!($($name = $value,)* $message);
    }};
    ($events:expr, $kind:ident($subject:expr), $level:ident, $($line:tt)+) => {
        $crate::emit!(@fields ($events, $kind, Some($subject), $level) [] $($line)+)
    };
    ($events:expr, $kind:ident, $level:ident, $($line:tt)+) => {
        $crate::emit!(@fields ($events, $kind, None, $level) [] $($line)+)
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn emit_records_kind_subject_and_fields_without_logger() {
        let (sender, receiver) = std::sync::mpsc::channel();
        let events = EventSink::new(move |event| sender.send(event).unwrap());
        let id = MemberId(0xab);

        emit!(events, Peer(id), warn, "peer-id" = %id, last = ?Some(1), tries = 3, "lost {id}");

        let expected = ClusterEvent {
            kind: EventKind::Peer,
            subject: Some(id),
            text: "lost ab".to_owned(),
            detail: "peer-id=ab last=Some(1) tries=3".to_owned(),
        };
        assert_eq!(receiver.try_recv(), Ok(expected));
    }
}
