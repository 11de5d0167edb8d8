//! Rewrites the membership rows of a stopped member to the stale state that other tools leave.
//!
//! A restore keeps the old cluster's `confState` row. etcd 3.5 writes a member's row only once, so
//! a promoted member is still stored as a learner. The next startup must correct both.

use bytes::Bytes;
use mainstay_backend::{Bucket, meta};
use mainstay_bolt::{Bolt, BoltOptions, WriteBatch};
use mainstay_membership::Member;
use mainstay_types::MemberId;

use super::Node;
use super::paths::db_path;
use crate::bug::Bug;
use crate::ctx::SimContext;
use crate::plan::new_member;

/// A `confState` row left over from a cluster with different members.
pub(super) const CONF_STATE_BEFORE_RESTORE: &[u8] = br#"{"voters":[8,9],"auto_leave":false}"#;

impl Node {
    /// Writes stale membership rows while the member is down. `members` lists the IDs of all nodes.
    pub(crate) fn write_stale_member_rows(
        &self,
        ctx: &mut SimContext,
        members: &[MemberId],
    ) -> anyhow::Result<()> {
        let mut bolt = Bolt::open(&self.disk, &db_path(), BoltOptions::default())?;
        let reader = bolt.reader();
        let mut batch = WriteBatch::new();
        let meta_bucket = Bucket::Meta.name();
        let members_bucket = Bucket::Members.name();
        let has_conf_state_row = reader.get(meta_bucket, meta::CONF_STATE)?.is_some();
        anyhow::ensure!(has_conf_state_row, "the db has no members yet");

        batch.put(meta_bucket, meta::CONF_STATE.into(), CONF_STATE_BEFORE_RESTORE.into());
        for &id in members.iter().filter(|_| ctx.plan.is_version_3_5) {
            let key = Bytes::from(id.to_string());
            if reader.get(members_bucket, &key)?.is_some() && ctx.rng.one_in(2) {
                let learner = Member { is_learner: true, ..new_member(id) };
                batch.put(members_bucket, key, learner.to_json().into());
            }
        }
        if ctx.has_bug(Bug::MembersFromRows) && ctx.plan.is_version_3_5 {
            // With this row, startup assumes that etcd 3.6 wrote the database, and therefore trusts
            // the stale member rows.
            batch.put(meta_bucket, meta::STORAGE_VERSION.into(), "3.6.0".into());
        }

        drop(reader);
        bolt.commit(batch)?;
        Ok(())
    }
}
