//! Output of `repair` and `recover` with `-w`, progress on a terminal, and warnings about a damaged
//! snapshot file.

use std::fs;
use std::sync::Arc;

use mainstay_env_os::OsDisk;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::fixture::{DirSpec, Directory, Screen, damaged, flip, run, run_with_screen};

fn object(text: &str) -> Value {
    assert_eq!(text.lines().count(), 1, "one object, one line: {text}");
    serde_json::from_str(text).expect("JSON")
}

#[test]
fn repair_has_every_form() {
    let directory = damaged();
    let (_, _, simple) = run(&directory.0, "repair --data-dir $D").failed();
    let (_, _, text) = run(&directory.0, "repair --data-dir $D -w json").failed();
    let told = object(&text);
    assert_eq!(told["repaired"], json!(false));
    assert_eq!(told["refused"], json!([]));
    let found = &told["damaged"][0];
    let path = directory.0.join("member/snap/db").display().to_string();
    assert_eq!(found["path"], json!(path));
    assert!(found["offset"].as_u64().is_some_and(|at| at.is_multiple_of(4096)), "{text}");
    let lost = told["lost"][0].as_str().expect("a text");
    assert!(simple.contains(&format!("lost: {lost}\n")), "{simple}{text}");
    let (_, _, fields) = run(&directory.0, "repair --data-dir $D -w fields").failed();
    assert!(fields.contains(&format!("\"Lost\" : \"{lost}\"\n")), "{fields}");
    let (_, _, table) = run(&directory.0, "repair --data-dir $D -w table").failed();
    assert!(table.contains("FINDING") && table.contains(lost), "{table}");
    assert_eq!(run(&directory.0, "repair --data-dir $D -w protobuf").failed().0, 4);

    let told = object(&run(&directory.0, "repair --data-dir $D --apply -w json").ok());
    assert_eq!(told["repaired"], json!(true));
    assert!(fs::exists(told["kept"].as_str().expect("a path")).expect("looked at"));
    let told = object(&run(&directory.0, "repair --data-dir $D -w json").ok());
    assert_eq!((&told["damaged"], &told["repaired"]), (&json!([]), &json!(false)));
}

#[test]
fn recover_has_every_form() {
    let directory = Directory::new();
    DirSpec { voters: 3, applied: 35, ..DirSpec::default() }.make(&directory.0);
    let told = object(&run(&directory.0, "recover $D -w json").failed().2);
    let root = directory.0.display().to_string();
    let survivor = json!({
        "directory": root, "member": 1, "term": 2, "lastTerm": 2, "lastIndex": 40,
        "committed": 40, "applied": 35, "revision": 33
    });
    assert_eq!(told["survivors"], json!([survivor]));
    assert_eq!(told["longest"], json!(format!("{root}, up to index 40 of term 2")));
    assert!(told["missing"][0].as_str().is_some_and(|what| what.contains("2 of 3")), "{told}");
    assert_eq!(told.get("made"), None);
    let (_, _, fields) = run(&directory.0, "recover $D -w fields").failed();
    assert!(fields.contains("\"Last index\" : 40\n"), "{fields}");
    assert!(fields.contains("\"Longest\" : \""), "{fields}");
    assert_eq!(run(&directory.0, "recover $D -w protobuf").failed().0, 4);
    let made = run(&directory.0, "recover $D --to $D/new --apply -w json").ok();
    assert_eq!(object(&made)["made"], json!(format!("{root}/new")));
}

#[test]
fn a_restore_tells_a_terminal_what_is_left_to_do() {
    let directory = Directory::new();
    DirSpec::default().make(&directory.0);
    let told = |screen, flags: &str| {
        let line = format!("snapshot restore $S --skip-hash-check {flags}");
        run_with_screen(screen, Arc::new(OsDisk::new()), "etcdutl", &directory.0, &line).log
    };
    let terminal = || Some(Screen::default());
    let plain = told(terminal(), "--data-dir $D/a");
    assert!(plain.contains("no member uses it yet") && plain.contains("Pending"), "{plain}");
    let raised = told(terminal(), "--data-dir $D/b --bump-revision 5 --mark-compacted");
    assert!(raised.contains("no member uses it yet") && !raised.contains("Pending"), "{raised}");
    assert!(!told(None, "--data-dir $D/c").contains("no member uses it yet"));
}

#[test]
fn long_work_shows_how_far_it_is() {
    let directory = Directory::new();
    DirSpec { entries: 400, applied: 400, value_bytes: 300, ..DirSpec::default() }
        .make(&directory.0);
    let shown = |line: &str| {
        let screen = Screen::default();
        run_with_screen(
            Some(screen.clone()),
            Arc::new(OsDisk::new()),
            "etcdutl",
            &directory.0,
            line,
        )
        .ok();
        screen.0.lock().expect("nobody panics with it").clone()
    };
    for (line, what) in [
        ("defrag --data-dir $D", "rewriting every row"),
        ("defrag --data-dir $D", "comparing the new file with the old"),
        ("verify --data-dir $D", "checking every page of the database"),
        ("repair --data-dir $D", "checking every page of the database"),
        ("hashkv $S", "reading every revision"),
        ("snapshot status $S", "checking every page and counting every key"),
        ("snapshot restore $S --skip-hash-check --data-dir $D/a", "copying the snapshot"),
        (
            "snapshot restore $S --skip-hash-check --data-dir $D/b",
            "checking every page and every revision",
        ),
    ] {
        let shown = shown(line);
        let steps = shown.matches(&format!("{what} ")).count();
        // The file is small enough for a single copy.
        let least = if what.starts_with("copying") { 1 } else { 4 };
        assert!(steps >= least, "{line} shows {steps} steps of {what}: {shown}");
        assert!(shown.ends_with('\r'), "{line} leaves a half line: {shown:?}");
        let percents = shown.split("(").skip(1).filter_map(|text| text.split_once("%)"));
        assert!(percents.clone().all(|(n, _)| n.parse::<u64>().is_ok_and(|n| n <= 100)));
    }
    let said = run(&directory.0, "verify --data-dir $D");
    assert!(!said.log.contains("checking every page"), "nothing of it anywhere else: {}", said.log);
}

#[test]
fn the_status_of_a_damaged_snapshot_says_so() {
    let directory = Directory::new();
    DirSpec::default().make(&directory.0);
    let mut bytes = fs::read(directory.0.join("member/snap/db")).expect("a db");
    let sum = Sha256::digest(&bytes);
    bytes.extend_from_slice(&sum);
    let file = directory.0.join("s.db");
    fs::write(&file, &bytes).expect("written");
    let sound = run(&directory.0, "snapshot status $D/s.db");
    assert!(!sound.log.contains("damaged"), "{}", sound.log);
    // Damage in an unreachable page does not change the rows.
    let last = bytes.len() - 40;
    flip(&file, last, 1);
    let said = run(&directory.0, "snapshot status $D/s.db");
    assert_eq!(said.out, sound.out, "what etcd prints stays");
    assert!(said.log.contains("s.db is damaged") && said.result.is_ok(), "{}", said.log);
    let (_, message, _) = run(&directory.0, "snapshot restore $D/s.db --data-dir $D/r").failed();
    assert!(message.starts_with("expected sha256"), "{message}");
}
