//! Tests for the format of log lines, and for log files.

use std::io::{Read as _, Write};
use std::sync::{Arc, Mutex};

use super::*;

#[derive(Clone, Default)]
struct SharedBuffer(Arc<Mutex<Vec<u8>>>);

impl Write for SharedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn capture_log(level: LevelFilter, format: LogLineFormat, emit_logs: impl FnOnce()) -> String {
    let buffer = SharedBuffer::default();
    let sinks = vec![sink::Sink::Writer(Box::new(buffer.clone()))];
    let logger = Logger::new(level, format, Outputs::Direct(sinks.into()));
    tracing::subscriber::with_default(logger, emit_logs);
    let bytes = buffer.0.lock().unwrap().clone();
    String::from_utf8(bytes).unwrap()
}

/// As in zap, the first 100 repetitions in each second are written, and then every 100th.
#[test]
fn repeated_log_lines_are_sampled() {
    let start = std::time::Instant::now();
    let output = capture_log(LevelFilter::INFO, LogLineFormat::Json, || {
        for n in 0..1000 {
            tracing::warn!(n, "rejected connection on client endpoint");
        }
        tracing::warn!("another");
    });

    let line_count = output.lines().filter(|line| line.contains("rejected")).count();
    // The lines may be spread over several seconds.
    let seconds = usize::try_from(start.elapsed().as_secs()).unwrap() + 2;
    assert!((109..=109 * seconds).contains(&line_count), "{line_count}");
    assert!(output.contains("another"));
}

/// Each line is one JSON object that starts with level, ts, caller and msg, in zap's order.
#[test]
fn json_log_line_matches_zap_format() {
    let line = capture_log(LevelFilter::INFO, LogLineFormat::Json, || {
        tracing::info!(
            "snapshot-catchup-entries" = 5000_u64,
            "pre-vote" = true,
            ratio = 0.5,
            delta = -3,
            name = "m \"1\"\n",
            "listen-client-urls.json" = %json_strings(["http://a:1", "http://b:2"]),
            "starting {}", "now"
        );
    });

    let (head, tail) = line.split_once("\"caller\":").unwrap();
    assert!(head.starts_with("{\"level\":\"info\",\"ts\":\"2"), "{head}");
    assert_eq!(head.len(), "{\"level\":\"info\",\"ts\":\"2006-01-02T15:04:05.000000Z\",".len());

    let (caller, tail) = tail.split_once(',').unwrap();
    assert!(caller.starts_with("\"logging/tests.rs:"), "{caller}");
    assert_eq!(
        tail,
        "\"msg\":\"starting now\",\"snapshot-catchup-entries\":5000,\"pre-vote\":true,\
         \"ratio\":0.5,\"delta\":-3,\"name\":\"m \\\"1\\\"\\n\",\
         \"listen-client-urls\":[\"http://a:1\",\"http://b:2\"]}\n"
    );
    serde_json::from_str::<serde_json::Value>(&line).unwrap();
}

#[test]
fn logger_drops_lines_below_configured_level() {
    let log_at_each_level = || {
        tracing::debug!("d");
        tracing::info!("i");
        tracing::warn!("w");
        tracing::error!("e");
    };

    for (name, expected_lines) in
        [("debug", 4), ("info", 3), ("warn", 2), ("error", 1), ("fatal", 0)]
    {
        let output =
            capture_log(parse_log_level(name).unwrap(), LogLineFormat::Json, log_at_each_level);
        assert_eq!(output.lines().count(), expected_lines, "{name}");
    }
    assert_eq!(parse_log_level("loud"), None);
}

#[test]
fn console_format_separates_with_tabs_and_escapes_newlines() {
    let line =
        capture_log(LevelFilter::INFO, LogLineFormat::Console, || tracing::warn!(n = 1, "a\nb"));
    let parts: Vec<&str> = line.split('\t').collect();
    assert_eq!(parts[1], "warn");
    assert_eq!(&parts[3..], ["a\\nb", "{\"n\":1}\n"]);
}

#[test]
fn log_line_stays_intact_when_formatting_its_field_also_logs() {
    struct LogsWhenDisplayed;
    impl std::fmt::Display for LogsWhenDisplayed {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            tracing::info!("inner");
            f.write_str("loud")
        }
    }

    let output = capture_log(
        LevelFilter::INFO,
        LogLineFormat::Json,
        || tracing::info!(v = %LogsWhenDisplayed, "outer"),
    );
    assert!(
        output.lines().any(|line| line.contains("\"msg\":\"outer\",\"v\":\"loud\"")),
        "{output}"
    );
}

const TINY_ROTATION: RotationPolicy = RotationPolicy {
    bytes_max: 10,
    backups_max: 0,
    days_max: 0,
    compress: false,
    local_time: false,
};

#[test]
fn log_rotation_creates_missing_directory() {
    let dir = std::env::temp_dir().join(format!("mainstay-log-new-{}", std::process::id()));
    sink::Sink::open(&LogDestination::File(dir.join("etcd/etcd.log")), Some(TINY_ROTATION))
        .unwrap();
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn log_rotation_renames_full_files_and_prunes_oldest() {
    let dir = std::env::temp_dir().join(format!("mainstay-log-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    let path = dir.join("etcd.log");
    std::fs::write(dir.join("etcd-notes.log"), "not ours").unwrap();

    let rotation = RotationPolicy { backups_max: 2, ..TINY_ROTATION };
    let mut sink = sink::Sink::open(&LogDestination::File(path.clone()), Some(rotation)).unwrap();
    for n in 0..5 {
        sink.write(&format!("line {n}\n"), Level::INFO, 1_000_000).unwrap();
    }

    assert_eq!(std::fs::read_to_string(&path).unwrap(), "line 4\n");
    let mut names: Vec<String> = std::fs::read_dir(&dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    let expected = [
        "etcd-1970-01-01T00-00-01.002.log",
        "etcd-1970-01-01T00-00-01.003.log",
        "etcd-notes.log",
        "etcd.log",
    ];
    assert_eq!(names, expected);
    std::fs::remove_dir_all(&dir).unwrap();
}

/// The file names match lumberjack's, and `gunzip` can read the files.
#[test]
fn rotated_log_files_are_compressed_and_pruned() {
    let dir = std::env::temp_dir().join(format!("mainstay-log-gz-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    let path = dir.join("etcd.log");

    // An earlier run left one uncompressed and one partly compressed file. The third file belongs
    // to another program.
    std::fs::write(dir.join("etcd-1970-01-01T00-00-00.500.log"), "early\n").unwrap();
    std::fs::write(dir.join("etcd-1970-01-01T00-00-00.400.log.gz.tmp"), "half").unwrap();
    std::fs::write(dir.join("etcd-notes.log"), "not ours").unwrap();

    let rotation = RotationPolicy { backups_max: 3, compress: true, ..TINY_ROTATION };
    let mut sink = sink::Sink::open(&LogDestination::File(path.clone()), Some(rotation)).unwrap();
    for n in 0..3 {
        sink.write(&format!("line {n}\n"), Level::INFO, 1_000_000).unwrap();
    }
    // Dropping the sink waits for compression to finish.
    drop(sink);

    let mut names: Vec<String> = std::fs::read_dir(&dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    let expected = [
        "etcd-1970-01-01T00-00-00.500.log.gz",
        "etcd-1970-01-01T00-00-01.000.log.gz",
        "etcd-1970-01-01T00-00-01.001.log.gz",
        "etcd-notes.log",
        "etcd.log",
    ];
    assert_eq!(names, expected);

    let mut text = String::new();
    for name in &expected[..3] {
        let file = std::fs::File::open(dir.join(name)).unwrap();
        flate2::read::GzDecoder::new(file).read_to_string(&mut text).unwrap();
    }
    assert_eq!(text, "early\nline 0\nline 1\n");

    // The oldest file is removed, although it is compressed.
    let mut sink = sink::Sink::open(&LogDestination::File(path), Some(rotation)).unwrap();
    sink.write("line 3\n", Level::INFO, 1_000_000).unwrap();
    drop(sink);
    assert!(!dir.join(expected[0]).exists());
    assert!(dir.join("etcd-1970-01-01T00-00-01.002.log.gz").exists());
    std::fs::remove_dir_all(&dir).unwrap();
}

proptest::proptest! {
    /// Whatever string a client supplies, the output is a single line of valid JSON.
    #[test]
    fn arbitrary_log_field_round_trips_as_single_json_line(text in ".*") {
        let log_text = || tracing::info!(key = %text, "m");
        let line = capture_log(LevelFilter::INFO, LogLineFormat::Json, log_text);
        assert_eq!(line.matches('\n').count(), 1);
        let value: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert_eq!(value["key"].as_str(), Some(text.as_str()));
    }
}
