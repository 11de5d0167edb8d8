//! The restore procedure that all deployments share (`docs/design/backup-and-restore.md`).
//!
//! Start reading at `machine.rs`, which decides each step. [`run_restore`] executes the steps on a
//! [`RestoreTarget`]. That is [`LocalRestore`] for one host, and the `cluster` commands have one for
//! several hosts. This crate must not know how a deployment stops and starts a member.
//!
//! | What a target does | Code |
//! | --- | --- |
//! | Inspect a snapshot, an archive or [old data](OldData) | [`BackupSource`], [`Backup`] |
//! | Stage it next to the old data, and try it with the member's settings | [`stage_member`] |
//! | Show what it changes in the [current data](CurrentData) | [`ChangePreview`] |
//! | Check that Kubernetes can decrypt it | [`DecryptionCheck`] |
//! | Confirm that the old members have stopped | [`check_members_stopped`] |
//! | Switch, or put the old member back | [`MemberDir`] |
//! | Check what is served | [`DataFacts::read_member`] |
//!
//! [`save_backup`] writes the backups that a restore reads.
#![expect(clippy::missing_errors_doc, reason = "errors are messages that callers only print")]

mod backup;
mod changes;
mod current;
mod decryption;
mod earlier_record;
mod facts;
mod kubernetes;
mod local;
mod machine;
mod member_dir;
mod newest_copy;
mod old_data;
mod old_data_commands;
mod peers;
mod procedure;
mod record;
mod risk;
mod save;
mod settings;
mod stage;
mod time_in_name;

pub use backup::{ArchivePoint, Backup, BackupSource, describe_other_directory};
pub use changes::ChangePreview;
pub use current::CurrentData;
pub use decryption::{ApiServerKeys, DecryptionCheck};
pub use earlier_record::EarlierRecord;
pub use facts::{DataFacts, MemberFacts, describe_time, format_facts, read_corrupt_members};
pub use local::{LocalDeployment, LocalRestore};
pub use machine::{RestoreIntent, RestoreObservation, RestoreProgress};
pub use member_dir::{MemberDir, StagingDir, check_space, is_old_data_name, new_old_data_name};
pub use old_data::{OldData, format_old_data, split_old_data_path};
pub use old_data_commands::OldDataCommand;
pub use peers::{check_members_stopped, is_responding};
pub use procedure::{RestoreTarget, WayBack, run_restore};
pub use record::RestoreRecord;
pub use risk::{ConsentArgs, Risk};
pub use save::{SavedBackup, SnapshotSource, save_backup};
pub use settings::MemberSettings;
pub use stage::{StageOptions, StagedMember, stage_member, try_member};
