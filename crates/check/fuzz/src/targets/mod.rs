//! Fuzz targets, one per file.

pub mod archive;
pub mod bolt;
pub mod certificates;
pub mod config;
pub mod discovery;
pub mod encodings;
pub mod entries;
pub mod json;
pub mod objects;
pub mod peer;
pub mod raft;
pub mod requests;
pub mod rows;
pub mod snap;
pub mod tokens;
pub mod wal;
pub mod wire;
