//! Tests of the log as a whole.

mod crashes;
mod damage;
mod generated_types;
mod golden;
mod lost_end;
mod model;
mod recovery;
mod salvage;
mod snap_files;
mod support;
mod writing;
