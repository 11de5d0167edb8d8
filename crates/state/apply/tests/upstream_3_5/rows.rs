//! Compares the database file written by upstream etcd with the one written by Mainstay.

use std::path::Path;

use bytes::Bytes;
use mainstay_backend::Bucket;
use mainstay_backend::bolt::BoltReader;
use mainstay_env_sim::SimDisk;

fn read_bucket(reader: &BoltReader, bucket: Bucket) -> Vec<(Bytes, Bytes)> {
    let mut rows = Vec::new();
    if reader.bucket(bucket.name()).unwrap().is_some() {
        let mut cursor = reader.cursor(bucket.name()).unwrap();
        let mut next_row = cursor.first().unwrap();
        while let Some(row) = next_row {
            rows.push(row);
            next_row = cursor.next().unwrap();
        }
    }
    rows
}

/// Asserts that both databases have identical rows in every bucket, and returns the number of rows.
pub(crate) fn assert_rows_match_and_count(disk: &SimDisk, is_3_5_16: bool) -> usize {
    let upstream_db = BoltReader::open(disk, Path::new("/upstream/db")).unwrap();
    let mainstay_db = BoltReader::open(disk, Path::new("/snap/db")).unwrap();

    let mut bucket_names = upstream_db.buckets().unwrap();
    bucket_names.sort();
    let expected_names: Vec<&[u8]> = Bucket::ALL.iter().map(|bucket| bucket.name()).collect();
    assert_eq!(bucket_names, expected_names, "etcd 3.5 has the same buckets");

    let mut row_count = 0;
    for bucket in Bucket::ALL {
        let name = String::from_utf8_lossy(bucket.name());
        let upstream_rows = read_bucket(&upstream_db, bucket);
        let mainstay_rows = read_bucket(&mainstay_db, bucket);
        for (upstream_row, mainstay_row) in upstream_rows.iter().zip(&mainstay_rows) {
            // etcd 3.5.16 never updates member rows, because it loads the membership from the v2
            // store. They keep the original URLs and learner status, so compare only their keys.
            if bucket == Bucket::Members && is_3_5_16 {
                assert_eq!(upstream_row.0, mainstay_row.0, "bucket {name}");
            } else {
                assert_eq!(upstream_row, mainstay_row, "bucket {name}");
            }
        }
        assert_eq!(
            upstream_rows.len(),
            mainstay_rows.len(),
            "bucket {name}: {:?}",
            upstream_rows.last()
        );
        row_count += upstream_rows.len();
    }
    row_count
}
