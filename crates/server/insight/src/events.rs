//! Which lines of the log are cluster events.

/// Each kind, whether it is worth a file for the next start, and words of its lines.
const KINDS: &[(&str, bool, &[&str])] = &[
    ("start", false, &["ready to serve client requests"]),
    ("stop", false, &["received signal; shutting down"]),
    ("handover", true, &["leadership transfer starting", "transferring leadership"]),
    (
        "peer",
        true,
        &[
            "peer became inactive",
            "the process of the remote peer is gone",
            "since quorum is not active",
        ],
    ),
    (
        "stall",
        true,
        &[
            "slow fdatasync",
            "has work and makes no progress",
            "failed to send out heartbeat on time",
        ],
    ),
    ("compaction", false, &["finished scheduled compaction"]),
    (
        "defragmentation",
        false,
        &["starting defragment", "finished defragment", "failed to defragment"],
    ),
    (
        "snapshot",
        false,
        &["sending merged snapshot", "applied snapshot", "sending database snapshot to client"],
    ),
    ("alarm", true, &["alarm "]),
    ("disk", true, &["the disk is full", "no space on the disk", "there is space"]),
    ("damage", true, &["damage", "hash mismatch"]),
    (
        "membership",
        false,
        &[
            "added member",
            "removed member",
            "promote member",
            "updated member",
            "updated cluster version",
        ],
    ),
    (
        "certificate",
        false,
        &[
            "certificate expires soon",
            "certificate has expired",
            "certificates read again",
            "kept the old certificates",
        ],
    ),
    ("setting", false, &["changed a setting"]),
    ("archive", false, &["failed to write the archive"]),
];

/// Returns the kind of the event that a line tells of.
pub(crate) fn kind_of(message: &str) -> Option<&'static str> {
    let fits = |words: &[&str]| words.iter().any(|words| message.contains(words));
    KINDS.iter().find(|(_, _, words)| fits(words)).map(|(kind, ..)| *kind)
}

/// Returns whether an event is worth a file. An election is no line of the table.
pub(crate) fn is_incident(kind: &str) -> bool {
    KINDS.iter().all(|(known, is_incident, _)| *known != kind || *is_incident)
}

/// Returns the JSON fields of a line as `name=value name=value`, for people.
pub(crate) fn detail(fields: &str) -> String {
    fields.replace(",\"", " ").replace("\":", "=").replace('"', "").trim_start().to_owned()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    fn sources(directory: &Path) -> String {
        let paths = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
        let text = |path: std::path::PathBuf| match path.is_dir() {
            true => sources(&path),
            false => std::fs::read_to_string(path).unwrap_or_default(),
        };
        paths.map(text).collect()
    }

    #[test]
    fn the_member_still_logs_all_these_words() {
        let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let loggers =
            ["server/driver", "server/peer", "server/client-api", "net/tls", "tools/etcd"];
        let all = loggers.map(|name| sources(&crates.join(name).join("src"))).concat()
            + include_str!("settings.rs");
        let words = super::KINDS.iter().flat_map(|(_, _, words)| *words);
        assert_eq!(words.filter(|words| !all.contains(**words)).collect::<Vec<_>>(), [&""; 0]);
    }
}
