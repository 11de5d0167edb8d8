//! Compatibility with upstream bbolt: each side opens, checks and modifies the other's files. These
//! tests need `go` and the module `go.etcd.io/bbolt`.

use std::assert_matches;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use bytes::Bytes;
use mainstay_bolt::{Bolt, BoltReader, Error, ShrinkGoal, WriteBatch, write_compacted};
use mainstay_env_sim::SimDisk;
use mainstay_testing::{lock_across_tests, require_tool};

use crate::support::{BatchGenerator, DB_PATH, DbModel, open, options, read_all_rows};

/// The compiled `gobolt` helper, which accesses files through upstream bbolt.
struct UpstreamBboltTool {
    dir: PathBuf,
}

impl UpstreamBboltTool {
    fn build() -> Self {
        let _lock = lock_across_tests("gobolt");
        let dir = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("gobolt");
        std::fs::create_dir_all(&dir).unwrap();
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/gobolt");
        let output = Command::new(require_tool("go"))
            .args(["build", "-buildvcs=false", "-o"])
            .arg(dir.join("gobolt"))
            .arg(".")
            .current_dir(source)
            .output()
            .expect("failed to run `go build`");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "check that go can reach its module proxy: {stderr}");
        Self { dir }
    }

    /// Runs a command on a file with these bytes. Returns the output and the file's new content.
    fn run(&self, name: &str, bytes: &[u8], command: &str, args: &[&str]) -> (String, Vec<u8>) {
        let path = self.dir.join(name);
        std::fs::write(&path, bytes).unwrap();
        let output = Command::new(self.dir.join("gobolt"))
            .env("BBOLT_VERIFY", "all")
            .arg(command)
            .arg(&path)
            .args(args)
            .output()
            .unwrap();

        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "gobolt {command} {}: {stderr}", path.display());
        (String::from_utf8(output.stdout).unwrap(), std::fs::read(&path).unwrap())
    }
}

/// Returns the expected output of `gobolt check`.
fn expected_listing(model: &DbModel) -> String {
    let mut text = String::new();
    for (name, rows) in model {
        writeln!(text, "{}", to_hex(name)).unwrap();
        for (key, value) in rows {
            writeln!(text, "{} {} {:016x}", to_hex(name), to_hex(key), fnv1a(value)).unwrap();
        }
    }
    text
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").unwrap();
        text
    })
}

fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

#[test]
#[ignore = "needs Go"]
fn db_files_round_trip_through_upstream_bbolt() {
    let gobolt = UpstreamBboltTool::build();
    for seed in 0..6 {
        let disk = SimDisk::new(seed);
        let mut generator = BatchGenerator::new(seed);
        let mut model = DbModel::new();
        for iteration in 0..4 {
            let mut bolt = open(&disk, 4096);
            for i in 0..12 {
                if seed % 2 == 1 && i % 4 == 0 {
                    let bytes = bolt.reader().bytes_in_use();
                    bolt.start_shrinking(ShrinkGoal { bytes, pack_leaves: i == 4 });
                }
                bolt.commit_and_shrink(generator.next_batch(&mut model), 64 << 10).unwrap();
            }
            drop(bolt);

            let name = format!("db-{seed}");
            let mainstay_file = disk.contents(DB_PATH).unwrap();
            let (listing, _) = gobolt.run(&name, &mainstay_file, "check", &[]);
            assert!(listing == expected_listing(&model), "seed {seed}, iteration {iteration}");

            let iteration = format!("{iteration}");
            let (_, mut upstream_file) =
                gobolt.run(&name, &mainstay_file, "change", &[&iteration, "20"]);
            if seed % 2 == 0 {
                (_, upstream_file) = gobolt.run(&name, &upstream_file, "freelist", &[]);
                disk.install("/stored", &upstream_file);
                let reader = BoltReader::open(&disk, "/stored".as_ref()).unwrap();
                assert_eq!(reader.check().unwrap(), [], "against the stored free list");
            }

            let (listing, upstream_file) = gobolt.run(&name, &upstream_file, "check", &[]);
            disk.install(DB_PATH, &upstream_file);
            let bolt = Bolt::open(&disk, DB_PATH.as_ref(), options(4096)).unwrap();
            assert_eq!(bolt.check().unwrap(), []);
            model = read_all_rows(&bolt.reader());
            assert!(listing == expected_listing(&model), "seed {seed}, iteration {iteration}");
        }
    }
}

#[test]
#[ignore = "needs Go"]
fn upstream_nested_buckets_survive_commits_and_shrinking() {
    let gobolt = UpstreamBboltTool::build();
    let disk = SimDisk::new(1);
    drop(open(&disk, 4096));
    let (_, upstream_file) = gobolt.run("nested", &disk.contents(DB_PATH).unwrap(), "nest", &[]);
    disk.install(DB_PATH, &upstream_file);
    let mut bolt = open(&disk, 4096);

    let assert_nested_buckets_intact = |reader: &BoltReader| {
        let outer_bucket = reader.bucket(b"outer").unwrap().unwrap();
        assert_eq!(outer_bucket.buckets().unwrap(), ["deep", "inner"]);
        let inner_bucket = outer_bucket.bucket(b"inner").unwrap().unwrap();
        assert_eq!(inner_bucket.sequence(), 42);
        assert_eq!(inner_bucket.get(b"k").unwrap().unwrap(), "v");
        assert_eq!(outer_bucket.get(b"inner").unwrap(), None);
        let deep_bucket = outer_bucket.bucket(b"deep").unwrap().unwrap();
        assert_eq!(deep_bucket.buckets().unwrap(), ["deeper"]);
        let deeper_bucket = deep_bucket.bucket(b"deeper").unwrap().unwrap();
        let mut cursor = deeper_bucket.cursor();
        let mut row_count = 0;
        while cursor.next().unwrap().is_some() {
            row_count += 1;
        }
        assert_eq!(row_count, 100);
    };
    assert_nested_buckets_intact(&bolt.reader());

    let mut batch = WriteBatch::new();
    for i in 0..300 {
        let key = Bytes::from(format!("row-{i:03}"));
        batch.put(b"outer", key, Bytes::from(vec![1; 200]));
    }
    bolt.commit(batch).unwrap();
    assert_nested_buckets_intact(&bolt.reader());

    bolt.start_shrinking(ShrinkGoal { bytes: 0, pack_leaves: true });
    for _ in 0..8 {
        bolt.commit_and_shrink(WriteBatch::new(), 64 << 10).unwrap();
    }
    assert_nested_buckets_intact(&bolt.reader());
    assert_eq!(bolt.check().unwrap(), []);

    let (listing, _) = gobolt.run("nested", &disk.contents(DB_PATH).unwrap(), "check", &[]);
    assert_eq!(listing.lines().count(), 1 + 2 + 300);

    let mut batch = WriteBatch::new();
    batch.delete(b"outer", Bytes::from_static(b"inner"));
    assert_matches!(bolt.commit(batch), Err(Error::Incompatible { .. }));
    let compact_result = write_compacted(&bolt.reader(), &disk, "/small".as_ref(), options(4096));
    assert_matches!(compact_result, Err(Error::NestedBuckets { .. }));

    let mut batch = WriteBatch::new();
    batch.delete_bucket(b"outer");
    bolt.commit(batch).unwrap();
    assert_eq!(bolt.check().unwrap(), [], "the pages of nested buckets are free");
    assert_eq!(bolt.reader().bytes_in_use(), 3 * 4096);
}
