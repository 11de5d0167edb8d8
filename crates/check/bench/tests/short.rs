//! Short runs of the built program against our server, and against the real etcd.

mod servers;

use std::path::Path;
use std::process::{Command, Output};

use mainstay_testing::{RealProgram, real_program};
use servers::{Directory, our_etcd};

/// Rows with every kind of load and of loop.
const ROWS: &str = "put@1,put@200/s,range@8,range-serializable@2,txn@4,page500@2,page500-pinned@2,\
    count@2,keepalive@8,watch20s4@50/s,watch20s1@2,watchkeys20s2@50/s,kube100@200/s";

/// Flag with which no request to a lone member times out on a slow machine.
const PATIENT: &str = "--election-timeout=50000";

fn bench(args: &[&str]) -> Output {
    let output = Command::new(env!("CARGO_BIN_EXE_bench")).args(args).output();
    output.expect("the built program starts")
}

/// Returns the lines on standard output of a successful run.
fn lines(output: &Output) -> Vec<String> {
    let out = String::from_utf8_lossy(&output.stdout).into_owned();
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{out}\n{err}");
    out.lines().map(str::to_owned).collect()
}

/// Returns the cells of each table line, without the headers.
fn table(lines: &[String]) -> Vec<Vec<String>> {
    let cells = |line: &String| -> Vec<String> {
        line.trim_matches('|').split('|').map(|cell| cell.trim().to_owned()).collect()
    };
    let is_row = |line: &&String| line.starts_with("| ") && !line.contains("---");
    let heads = ["row", "figure"];
    lines.iter().filter(is_row).map(cells).filter(|c| !heads.contains(&c[0].as_str())).collect()
}

fn compare(theirs: &Path, transport: &str, rows: &str, seconds: f64) -> Vec<Vec<String>> {
    let directory = Directory::new("bench");
    let ours = our_etcd();
    let output = bench(&[
        "compare",
        "--ours",
        &ours.display().to_string(),
        "--theirs",
        &theirs.display().to_string(),
        "--dir",
        &directory.path().display().to_string(),
        transport,
        "--rows",
        rows,
        "--rounds",
        "1",
        "--seconds",
        &seconds.to_string(),
        "--ours-flags",
        PATIENT,
        // The real etcd would wait that long for its first election.
        "--theirs-flags",
        if theirs == ours { PATIENT } else { "--election-timeout=1000" },
        "--warm-up",
        "0.05",
        "--keys",
        "500",
        "--value",
        "64",
    ]);
    table(&lines(&output))
}

/// Returns whether both sides of `a / b` are positive.
fn both_positive(cell: &str) -> bool {
    cell.split(" / ").filter(|side| side.parse::<f64>().is_ok_and(|n| n > 0.0)).count() == 2
}

#[test]
fn every_row_runs_against_our_member() {
    let (mut names, mut seconds): (Vec<&str>, f64) = (ROWS.split(',').collect(), 0.2);
    // A stall can cover a whole measurement. A row that has measured nothing gets a longer one.
    while !names.is_empty() {
        assert!(seconds < 60.0, "no CPU time or no p99: {names:?}");
        let rows = compare(&our_etcd(), "--plain", &names.join(","), seconds);
        assert_eq!(rows.len(), names.len(), "{rows:?}");
        for row in &rows {
            assert_eq!(row.last().map(String::as_str), Some("0 / 0"), "errors: {row:?}");
            assert!(both_positive(&row[14]), "RSS: {row:?}");
        }
        let mut measured = rows.iter().map(|row| both_positive(&row[1]) && both_positive(&row[6]));
        names.retain(|_| measured.next() == Some(false));
        seconds *= 4.0;
    }
}

#[test]
fn rows_run_over_mutual_tls() {
    let rows = compare(&our_etcd(), "--tls", "put@4,range@200/s,watch20s4@50/s", 0.2);
    assert_eq!(rows.len(), 3, "{rows:?}");
    assert!(rows.iter().all(|row| row.last().is_some_and(|errors| errors == "0 / 0")), "{rows:?}");
}

#[test]
fn rows_run_against_the_real_etcd() {
    let Some(real) = real_program(RealProgram::Etcd) else { return };
    let rows = compare(
        &real,
        "--tls",
        "put@4,txn@2,page500-pinned@1,watch20s4@50/s,keepalive@2,kube100@4",
        0.2,
    );
    assert_eq!(rows.len(), 6, "{rows:?}");
    assert!(rows.iter().all(|row| row.last().is_some_and(|errors| errors == "0 / 0")), "{rows:?}");
}

/// Runs one short turn of our side alone.
fn alone(command: &str, more: &[&str]) -> Output {
    let directory = Directory::new("bench-alone");
    let ours = our_etcd().display().to_string();
    let dir = directory.path().display().to_string();
    let place = [command, "--ours", &ours, "--dir", &dir, "--alone", "--plain"];
    bench(&[&place[..], &["--rounds", "1", "--seconds", "0.4", "--warm-up", "0"], more].concat())
}

#[test]
fn a_cluster_runs_the_kubernetes_mix_and_shows_its_threads() {
    // A change of the leader would fail requests.
    let flags = "--election-timeout=5000";
    let more = ["--rows", "idle,kube100@300/s", "--threads", "--ours-flags", flags];
    let lines = lines(&alone("cluster", &more));
    let has = |text: &str| lines.iter().any(|line| line.contains(text));
    for text in [" events, ", "| CPU ms/minute", "| ours | leader |", "| ours | followers |"] {
        assert!(has(text), "{text}: {lines:#?}");
    }
    assert!(!has("| theirs |"), "{lines:#?}");
}

#[test]
fn flags_reach_the_member_and_refused_requests_fail_the_command() {
    let flags = "--max-txn-ops=200 --max-request-bytes=100";
    let output = alone("compare", &["--rows", "kube100@1", "--ours-flags", flags]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains("large"), "{error}");
}

#[test]
#[ignore = "soak: measures in windows of 0.2 s, and waits for an idle machine"]
fn the_big_run_loads_kills_hashes_and_reads() {
    let directory = Directory::new("bench-big");
    let ours = our_etcd().display().to_string();
    let directory = directory.path().display().to_string();
    let output = bench(&[
        "big",
        "--ours",
        &ours,
        "--theirs",
        &ours,
        "--dir",
        &directory,
        "--plain",
        "--keys",
        "3000",
        "--seconds",
        "0.2",
        "--warm-up",
        "0.05",
    ]);
    let figures = table(&lines(&output));
    for name in [
        "RssAnon after loading, MB",
        "ready after a kill, s",
        "RSS after restart and HashKV, MB",
        "longest wait of a read during HashKV, ms",
        "pinned page of 500 under writes, CPU us",
        "count, CPU us",
    ] {
        let row = figures.iter().find(|row| row[0] == name);
        let row = row.unwrap_or_else(|| panic!("{name} is missing: {figures:?}"));
        assert!(row[1].parse::<f64>().is_ok_and(|n| n > 0.0), "{row:?}");
    }
}

#[test]
fn the_run_for_scale_lists_writes_and_restarts() {
    let directory = Directory::new("bench-scale");
    let ours = our_etcd().display().to_string();
    let dir = directory.path().display().to_string();
    let sides = ["scale", "--ours", &ours, "--alone", "--ours-flags", PATIENT];
    let size = ["--dir", &dir, "--keys", "1000", "--seconds", "0.2"];
    let figures = table(&lines(&bench(&[&sides[..], &size].concat())));
    for name in ["lists: CPU, s", "ready after a kill, s", "written for a put by the process, KB"] {
        assert!(figures.iter().any(|row| row[0] == name), "{name} is missing: {figures:?}");
    }
}

#[test]
fn refuses_what_it_does_not_know() {
    for args in [
        &["compare", "--dir", "x", "--ours", "a", "--theirs", "b", "--rowz", "put@1"][..],
        &["run", "--target", "127.0.0.1:1", "--rows", "put"],
        &["dance"],
    ] {
        let output = bench(args);
        assert!(!output.status.success(), "{args:?}");
        let wrong = args.last().filter(|word| !word.contains('@')).unwrap_or(&"--rowz");
        assert!(String::from_utf8_lossy(&output.stderr).contains(wrong), "{args:?}");
    }
}
