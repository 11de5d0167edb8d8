//! Runs every command on randomly damaged files. No command may panic, read-only commands must
//! change nothing, and a repaired directory must be valid.

use std::fs;
use std::path::{Path, PathBuf};

use mainstay_testing::gate_or_soak;

use crate::fixture::{DataDirSpec, TempDir, read_all_files, run_etcdutl};

/// Commands that must not change the directory.
const READ_ONLY_COMMANDS: &[&str] = &[
    "hashkv $S",
    "verify --data-dir $D",
    "check v2store --data-dir $D",
    "repair --data-dir $D",
    "recover $D",
    "dump-logs $D",
    "dump-logs -start-index 5 $D",
    "dump-logs -raw $D",
    "dump-db list-bucket $D",
    "dump-db iterate-bucket $D key --decode",
    "dump-db iterate-bucket $D meta --decode",
    "dump-db iterate-bucket $D members --decode",
    "dump-db scan-keys $D 0",
    "dump-db hash $D",
    "bbolt check $S",
    "bbolt info $S",
    "bbolt buckets $S",
    "bbolt keys $S key",
    "bbolt get $S meta term",
    "bbolt pages $S",
    "bbolt page $S 0 1 2 3 4 5 6 7",
    "bbolt page $S --all",
    "bbolt stats $S",
];

/// Reproducible random numbers (xorshift).
struct XorShift64(u64);

impl XorShift64 {
    fn next_below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 % bound.max(1) as u64) as usize
    }
}

fn copy_dir(from: &Path, to: &Path) {
    for (path, bytes) in read_all_files(from) {
        let path = to.join(path);
        fs::create_dir_all(path.parent().expect("the file has a parent"))
            .expect("create the directory");
        fs::write(path, bytes).expect("write the file");
    }
}

/// Truncates a random file, overwrites part of it, or flips a bit. Returns a description.
fn damage_random_file(dir: &Path, files: &[PathBuf], rng: &mut XorShift64) -> String {
    let path = &files[rng.next_below(files.len())];
    let mut bytes = fs::read(dir.join(path)).expect("read the file");
    // Leave out the trailing zeros, so that the damage usually hits data that is in use.
    let used_len = bytes.iter().rposition(|byte| *byte != 0).map_or(1, |offset| offset + 1);
    let offset = rng.next_below(used_len);

    let action = match rng.next_below(8) {
        0 => {
            bytes.truncate(offset);
            "cut"
        }
        1 => {
            let end = (offset + 1 + rng.next_below(600)).min(bytes.len());
            bytes[offset..end].fill(0);
            "zeroed"
        }
        2 => {
            let end = (offset + 1 + rng.next_below(64)).min(bytes.len());
            for byte in &mut bytes[offset..end] {
                *byte = rng.next_below(256) as u8;
            }
            "scrambled"
        }
        _ => {
            bytes[offset] ^= 1 << rng.next_below(8);
            "flipped"
        }
    };

    fs::write(dir.join(path), bytes).expect("write the file");
    format!("{} {action} at {offset}", path.display())
}

/// Returns the log entries as `dump-logs` prints them.
fn dump_entries(dir: &Path) -> Vec<String> {
    let dump_from_snapshot = run_etcdutl(dir, "dump-logs $D").expect_success();
    let full_dump = run_etcdutl(dir, "dump-logs -start-index 1 $D");
    // A log that a repair has restarted lacks the first entries.
    let stdout = if full_dump.result.is_ok() { full_dump.stdout } else { dump_from_snapshot };
    let rows = stdout.lines().skip_while(|line| !line.starts_with("term\t")).skip(1);
    rows.take_while(|line| !line.is_empty()).map(str::to_owned).collect()
}

#[test]
fn commands_do_not_panic_on_randomly_damaged_files() {
    let intact_dir = DataDirSpec {
        entry_count: 60,
        applied_index: 57,
        snapshots: vec![20, 50],
        value_bytes: 150,
        ..DataDirSpec::default()
    }
    .create();
    let files: Vec<PathBuf> = read_all_files(&intact_dir).into_keys().collect();
    let original_entries = dump_entries(&intact_dir);
    assert_eq!(original_entries.len(), 60);

    let mut repair_count = 0;
    // `ETCDUTL_SEEDS` overrides the number of seeds. The final assertion assumes the default.
    let seed_count = std::env::var("ETCDUTL_SEEDS").ok().and_then(|text| text.parse().ok());
    for seed in 1..=seed_count.unwrap_or(gate_or_soak(15, 40)) {
        let mut rng = XorShift64(0x9e37_79b9_7f4a_7c15_u64.wrapping_mul(seed));
        let dir = TempDir::new();
        copy_dir(&intact_dir, &dir);
        let damage = damage_random_file(&dir, &files, &mut rng);

        let files_before = read_all_files(&dir);
        for command in READ_ONLY_COMMANDS {
            // The command may fail, but it must not panic.
            let _ = run_etcdutl(&dir, command);
            assert!(
                read_all_files(&dir) == files_before,
                "seed {seed}: {damage}: {command} changed something"
            );
        }

        let output = run_etcdutl(&dir, "repair --data-dir $D --apply");
        if output.result.is_err() {
            assert!(
                read_all_files(&dir) == files_before,
                "seed {seed}: {damage}: a failed repair changed the directory: {}",
                output.stdout
            );
        } else if output.stdout.ends_with("repaired\n") {
            repair_count += 1;
            let recheck = run_etcdutl(&dir, "repair --data-dir $D");
            assert_eq!(
                recheck.stdout, "nothing is damaged\n",
                "seed {seed}: {damage}: {}",
                output.stdout
            );
            run_etcdutl(&dir, "verify --data-dir $D").expect_success();

            let entries = dump_entries(&dir);
            let are_entries_intact = entries.iter().all(|entry| original_entries.contains(entry));
            assert!(are_entries_intact, "seed {seed}: {damage}: the repair altered an entry");

            // Truncation within the last write is indistinguishable from a crash, so it is not
            // reported as a loss.
            let last_entry = entries.last().map_or("", String::as_str);
            let is_lossless =
                output.stdout.contains("lost: nothing") && !output.stdout.contains("a write of");
            assert!(
                !is_lossless || original_entries.last().is_some_and(|entry| entry == last_entry),
                "seed {seed}: {damage}: {last_entry}"
            );
        }

        let _ = run_etcdutl(&dir, "defrag --data-dir $D");
        let _ = run_etcdutl(&dir, "migrate --data-dir $D --target-version 3.6");
    }

    assert!(repair_count > gate_or_soak(2, 8), "only {repair_count} were repaired");
}
