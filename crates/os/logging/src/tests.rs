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

fn written(level: LevelFilter, format: Format, act: impl FnOnce()) -> String {
    let page = SharedBuffer::default();
    let logger =
        Logger::with_sinks(level, format, vec![sink::Sink::Writer(Box::new(page.clone()))]);
    tracing::subscriber::with_default(logger, act);
    let bytes = page.0.lock().unwrap().clone();
    String::from_utf8(bytes).unwrap()
}

/// Sampling as in zap: each second the first 100 lines of one text, then every 100th.
#[test]
fn lines_that_repeat_are_left_out() {
    let begun = std::time::Instant::now();
    let text = written(LevelFilter::INFO, Format::Json, || {
        for n in 0..1000 {
            tracing::warn!(n, "rejected connection on client endpoint");
        }
        tracing::warn!("another");
    });
    let lines = text.lines().filter(|line| line.contains("rejected")).count();
    // The lines may be spread over several seconds.
    let seconds = usize::try_from(begun.elapsed().as_secs()).unwrap() + 2;
    assert!((109..=109 * seconds).contains(&lines), "{lines}");
    assert!(text.contains("another"));
}

/// One object per line with level, ts, caller and msg, in the order of zap.
#[test]
fn a_line_is_what_zap_writes() {
    let line = written(LevelFilter::INFO, Format::Json, || {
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
    assert!(caller.starts_with("\"log/tests.rs:"), "{caller}");
    assert_eq!(
        tail,
        "\"msg\":\"starting now\",\"snapshot-catchup-entries\":5000,\"pre-vote\":true,\
         \"ratio\":0.5,\"delta\":-3,\"name\":\"m \\\"1\\\"\\n\",\
         \"listen-client-urls\":[\"http://a:1\",\"http://b:2\"]}\n"
    );
    serde_json::from_str::<serde_json::Value>(&line).unwrap();
}

#[test]
fn lesser_lines_are_dropped() {
    let say_all = || {
        tracing::debug!("d");
        tracing::info!("i");
        tracing::warn!("w");
        tracing::error!("e");
    };
    for (name, lines) in [("debug", 4), ("info", 3), ("warn", 2), ("error", 1), ("fatal", 0)] {
        let text = written(level_named(name).unwrap(), Format::Json, say_all);
        assert_eq!(text.lines().count(), lines, "{name}");
    }
    assert_eq!(level_named("loud"), None);
}

#[test]
fn console_lines_have_tabs_and_stay_single() {
    let line = written(LevelFilter::INFO, Format::Console, || tracing::warn!(n = 1, "a\nb"));
    let parts: Vec<&str> = line.split('\t').collect();
    assert_eq!(parts[1], "warn");
    assert_eq!(&parts[3..], ["a\\nb", "{\"n\":1}\n"]);
}

#[test]
fn a_value_may_log_while_it_is_formatted() {
    struct Loud;
    impl std::fmt::Display for Loud {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            tracing::info!("inner");
            f.write_str("loud")
        }
    }
    let text = written(LevelFilter::INFO, Format::Json, || tracing::info!(v = %Loud, "outer"));
    assert!(text.lines().any(|line| line.contains("\"msg\":\"outer\",\"v\":\"loud\"")), "{text}");
}

const TINY: Rotation =
    Rotation { bytes_max: 10, backups_max: 0, days_max: 0, compress: false, local_time: false };

#[test]
fn rotation_makes_the_directory_of_its_file() {
    let dir = std::env::temp_dir().join(format!("mainstay-log-new-{}", std::process::id()));
    sink::Sink::open(&Output::File(dir.join("etcd/etcd.log")), Some(TINY)).unwrap();
    std::fs::remove_dir_all(&dir).unwrap();
}

#[test]
fn full_files_are_put_aside_and_old_ones_go() {
    let dir = std::env::temp_dir().join(format!("mainstay-log-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    let path = dir.join("etcd.log");
    std::fs::write(dir.join("etcd-notes.log"), "not ours").unwrap();
    let rotation = Rotation { backups_max: 2, ..TINY };
    let mut sink = sink::Sink::open(&Output::File(path.clone()), Some(rotation)).unwrap();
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

/// The names are those of lumberjack, and `gunzip` can read the files.
#[test]
fn files_put_aside_are_compressed_and_counted_once() {
    let dir = std::env::temp_dir().join(format!("mainstay-log-gz-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    let path = dir.join("etcd.log");
    // Files of an earlier process: one that is not compressed yet, and one that is incomplete. The
    // last file belongs to another program.
    std::fs::write(dir.join("etcd-1970-01-01T00-00-00.500.log"), "early\n").unwrap();
    std::fs::write(dir.join("etcd-1970-01-01T00-00-00.400.log.gz.tmp"), "half").unwrap();
    std::fs::write(dir.join("etcd-notes.log"), "not ours").unwrap();
    let rotation = Rotation { backups_max: 3, compress: true, ..TINY };
    let mut sink = sink::Sink::open(&Output::File(path.clone()), Some(rotation)).unwrap();
    for n in 0..3 {
        sink.write(&format!("line {n}\n"), Level::INFO, 1_000_000).unwrap();
    }
    // Waits until the files are compressed.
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
    let mut sink = sink::Sink::open(&Output::File(path), Some(rotation)).unwrap();
    sink.write("line 3\n", Level::INFO, 1_000_000).unwrap();
    drop(sink);
    assert!(!dir.join(expected[0]).exists());
    assert!(dir.join("etcd-1970-01-01T00-00-01.002.log.gz").exists());
    std::fs::remove_dir_all(&dir).unwrap();
}

proptest::proptest! {
    /// For any text of a client, the log line stays one line and valid JSON.
    #[test]
    fn any_text_survives(text in ".*") {
        let line = written(LevelFilter::INFO, Format::Json, || tracing::info!(key = %text, "m"));
        assert_eq!(line.matches('\n').count(), 1);
        let value: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert_eq!(value["key"].as_str(), Some(text.as_str()));
    }
}
