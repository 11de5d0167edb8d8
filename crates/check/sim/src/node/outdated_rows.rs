//! Rewrites the membership in the db of a stopped member, as other programs leave it.
//!
//! A restore keeps the row `confState` of the old cluster. etcd 3.5 writes the row of a member only
//! once, so a promoted member stays a learner there. The next start must correct both.

use bytes::Bytes;
use mainstay_backend::{Bucket, meta};
use mainstay_bolt::{Bolt, Options, WriteBatch};
use mainstay_membership::Member;
use mainstay_types::MemberId;

use super::Node;
use super::paths::db_path;
use crate::bug::Bug;
use crate::ctx::Ctx;
use crate::plan::member;

/// The row `confState` of a cluster with other members.
pub(super) const CONF_STATE_BEFORE_RESTORE: &[u8] = br#"{"voters":[8,9],"auto_leave":false}"#;

impl Node {
    /// Outdates the rows of a member that is down. `members` are the ids of all nodes.
    pub(crate) fn outdate_rows(&self, ctx: &mut Ctx, members: &[MemberId]) -> anyhow::Result<()> {
        let mut bolt = Bolt::open(&self.disk, &db_path(), Options::default())?;
        let reader = bolt.reader();
        let mut batch = WriteBatch::new();
        let of_meta = Bucket::Meta.name();
        let of_members = Bucket::Members.name();
        let has_row = reader.get(of_meta, meta::CONF_STATE)?.is_some();
        anyhow::ensure!(has_row, "the db has no members yet");
        batch.put(of_meta, meta::CONF_STATE.into(), CONF_STATE_BEFORE_RESTORE.into());
        for &id in members.iter().filter(|_| ctx.plan.is_version_3_5) {
            let key = Bytes::from(id.to_string());
            if reader.get(of_members, &key)?.is_some() && ctx.rng.one_in(2) {
                let learner = Member { is_learner: true, ..member(id) };
                batch.put(of_members, key, learner.to_json().into());
            }
        }
        if ctx.has(Bug::MembersFromRows) && ctx.plan.is_version_3_5 {
            // With this row, a start takes the db for one of a newer etcd.
            batch.put(of_meta, meta::STORAGE_VERSION.into(), "3.6.0".into());
        }
        drop(reader);
        bolt.commit(batch)?;
        Ok(())
    }
}
