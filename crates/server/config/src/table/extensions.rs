//! The part of the flag table that upstream etcd does not have.

use super::FlagSpec;
use super::FlagSupport::Works;
use super::FlagType::{Bool, Choice, Duration, Text, Uint, Uint32};
use super::rows::flag;

pub(super) const MAINSTAY_FLAGS: &[FlagSpec] = &[
    flag(
        Works,
        "initial-cluster-version",
        Choice(&["3.5", "3.6", "3.7"]),
        "3.7",
        "=",
        "Cluster version of a new cluster. A lower version allows older members to join.",
    ),
    flag(
        Works,
        "hold-cluster-version",
        Bool,
        "true",
        "=",
        "Hold the cluster version until etcdctl upgrade finalize is run. If false, it is raised \
         automatically, as in upstream etcd.",
    ),
    flag(
        Works,
        "unsafe-old-members-with-auth",
        Bool,
        "false",
        "=",
        "With authentication enabled, allow peers older than 3.5.33, 3.6.14 and 3.7.1, which \
         apply some requests differently.",
    ),
    flag(
        Works,
        "lease-checkpoint-interval",
        Duration,
        "5m0s",
        "=",
        "Interval between checkpoints of a lease's remaining TTL (feature gate LeaseCheckpoint). \
         Shorter leases are not checkpointed.",
    ),
    flag(
        Works,
        "insight",
        Bool,
        "true",
        "=",
        "Count requests by client and key, for etcdctl top, doctor and console.",
    ),
    flag(
        Works,
        "prefix-quota",
        Text,
        "",
        "=",
        "Reject new keys under a prefix once its keys and values reach a size. Updates and \
         history can still fill the database. Format: PREFIX=SIZE,..., for example \
         /registry/events/=1GiB.",
    ),
    flag(
        Works,
        "quota-auto-disarm-percent",
        Uint,
        "0",
        "=",
        "Disarm this member's NOSPACE alarm once its database is at most this percentage of the \
         quota. 0 disables this.",
    ),
    flag(
        Works,
        "disk-reserve-megabytes",
        Uint,
        "64",
        "=",
        "Disk space in MiB (at most 1/16 of the disk) reserved so that deletions still succeed \
         when the disk is full. 0 reserves none.",
    ),
    flag(
        Works,
        "repair-from-peers",
        Bool,
        "true",
        "=",
        "At startup, repair a damaged, missing or outdated database, or a damaged log, from \
         another Mainstay member.",
    ),
    flag(
        Works,
        "scrub-period",
        Duration,
        "24h0m0s",
        "=",
        "How often every database page is verified against its checksum in the background. 0s \
         disables verification.",
    ),
    flag(
        Works,
        "scrub-rate",
        Uint,
        "16",
        "=",
        "Rate of background page verification, in MB per second. 0 disables verification.",
    ),
    flag(
        Works,
        "limits",
        Text,
        "",
        "=",
        "Comma-separated overrides of the memory limit and the other limits in \
         docs/reference/limits.md, such as memory-bytes=1GiB.",
    ),
    flag(
        Works,
        "audit-log-path",
        Text,
        "",
        "=",
        "Path to the audit log, which has one JSON line per call with user, address, method, keys \
         and result, but never values. Empty disables it.",
    ),
    flag(
        Works,
        "audit-policy-file",
        Text,
        "",
        "=",
        "Path to a YAML file that selects the calls to audit (docs/guides/audit.md). By default, \
         all calls except successful reads are recorded.",
    ),
    flag(
        Works,
        "audit-log-maxsize",
        Uint,
        "100",
        "=",
        "Size in MiB at which the audit log is rotated. 0 disables rotation.",
    ),
    flag(
        Works,
        "audit-log-maxbackup",
        Uint,
        "10",
        "=",
        "Maximum number of rotated audit log files to retain (0 is unlimited).",
    ),
    flag(
        Works,
        "audit-log-maxage",
        Uint32,
        "0",
        "=",
        "Maximum number of days to retain rotated audit log files (0 is unlimited).",
    ),
    flag(
        Works,
        "archive-url",
        Text,
        "",
        "=",
        "Archive every committed entry to file:///DIR, s3://, gs:// or az:// for point-in-time \
         restore.",
    ),
    flag(
        Works,
        "archive-config",
        Text,
        "",
        "=",
        "Path to a file with settings for the archive's store, such as AWS_ENDPOINT=URL. Reloaded \
         when it changes.",
    ),
    flag(
        Works,
        "archive-keys",
        Text,
        "",
        "=",
        "Path to the key file that encrypts the archive. Reloaded when it changes.",
    ),
    flag(
        Works,
        "archive-interval",
        Duration,
        "1s",
        "=",
        "Interval between uploads to the archive while entries are being committed.",
    ),
    flag(
        Works,
        "archive-retention",
        Duration,
        "168h0m0s",
        "=",
        "How far back a point-in-time restore is possible. With 0, the member deletes nothing.",
    ),
    flag(
        Works,
        "archive-log-megabytes",
        Uint,
        "1024",
        "=",
        "Maximum MiB of log to retain while the archive's store is unavailable. Beyond that, the \
         archive has a gap.",
    ),
    flag(
        Works,
        "archive-restore",
        Text,
        "",
        "=",
        "Restore a single-member cluster from the archive if it has no data: if-empty, or \
         required, which also fails if the archive is empty.",
    ),
    flag(
        Works,
        "archive-follow",
        Bool,
        "false",
        "=",
        "If the member has no data, follow the archive as a standby until etcdctl archive promote \
         is run.",
    ),
];
