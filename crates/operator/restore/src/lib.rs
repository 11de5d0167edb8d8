//! The restore procedure that all deployments share (`docs/design/backup-and-restore.md`).
//!
//! | Step | Code |
//! | --- | --- |
//! | 1. Inspect the backup | [`Backup`] |
//! | 2. Stage it next to the old data | [`stage_member`] |
//! | 3. Try it with the member's real settings | [`stage_member`] |
//! | 4. Confirm that the old members have stopped | [`check_members_stopped`] |
//! | 5. Switch | [`MemberDir::install_member`] |
//! | 6. Check what is served | [`DataFacts::read_member`] |
//!
//! [`LocalRestore`] runs these steps on one host, and undoes them. Start reading there. The
//! `cluster` commands run them on several hosts. This crate must not know how a deployment stops
//! and starts a member.
//!
//! It also has what both products of `mainstay-operator` need besides: the [`etcd`] client, and
//! helpers for [`files`], child processes ([`process`]) and the [`terminal`].
#![expect(clippy::missing_errors_doc, reason = "errors are messages that callers only print")]

mod backup;
pub mod crash;
pub mod etcd;
mod facts;
pub mod files;
mod local;
mod member_dir;
mod peers;
pub mod process;
mod record;
mod risk;
mod settings;
mod stage;
pub mod terminal;

pub use backup::{ArchivePoint, Backup};
pub use facts::{DataFacts, MemberFacts, format_facts};
pub use local::{LocalDeployment, LocalRestore, PreparedRestore};
pub use member_dir::{MemberDir, SetAsideMember, check_space};
pub use peers::{check_members_stopped, is_responding};
pub use record::{RestoreRecord, UndoArgs, describe_needless_undo};
pub use risk::{ConsentArgs, Risk};
pub use settings::{MemberInvocation, MemberSettings};
pub use stage::{StageOptions, StagedMember, stage_member};
