//! Reads the state of a damaged db, and saves its valid rows.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::anyhow;
use bytes::Bytes;
use mainstay_apply::parse_conf_state;
use mainstay_backend::bolt::page_file::{BRANCH, BucketValue, LEAF, Node, PageFile};
use mainstay_backend::bolt::{self, Bolt, Options, Reader, WriteBatch};
use mainstay_backend::{Bucket, KeyValueRef, decode_revision, meta};
use mainstay_membership::Membership;
use mainstay_proto::{Message as _, authpb, leasepb};
use mainstay_raft::{ConfState, Entry};
use mainstay_types::{Index, MemberId, Term, Version};

use super::{BACKUP_ADVICE, Plan, Step};
use crate::data_dir::{DataDir, check_damage_marker, open_db, open_member_db, to_failure};
use crate::{Context, Failure};

/// Maximum depth of a tree.
const DEPTH_MAX: usize = 64;
/// Maximum rows in one commit of the new file.
const ROWS: usize = 10_000;
/// Maximum bytes in one commit of the new file, which are in memory together.
const BYTES: usize = 16 << 20;

/// State that a db describes.
#[derive(Default)]
pub(crate) struct Db {
    /// Index and term up to which the db has applied the log.
    pub(crate) applied: (u64, u64),
    pub(super) conf_state: Option<ConfState>,
    pub(crate) storage: Option<Version>,
    pub(crate) membership: Membership,
    compacted: i64,
}

impl Db {
    /// Reads the state of a database whose pages are intact. Returns `None` if a row is invalid.
    pub(super) fn read_intact(reader: &Reader) -> Result<Option<Db>, bolt::Error> {
        let mut db = Db::default();
        for bucket in reader.buckets()? {
            let mut cursor = reader.cursor(&bucket)?;
            let mut row = cursor.first()?;
            while let Some((key, value)) = row {
                if row_fault(&bucket, &key, &value).is_some() {
                    return Ok(None);
                }
                db.add_row(&bucket, &key, &value);
                row = cursor.next()?;
            }
        }
        Ok(Some(db))
    }

    /// Returns whether the db has applied an entry that replaced one of `entries`.
    pub(crate) fn contradicts(&self, entries: &[Entry], commit: Index) -> bool {
        let applied = (Index(self.applied.0), Term(self.applied.1));
        mainstay_wal::has_replaced_entry(entries, commit, applied)
    }

    /// Returns whether any row names this member.
    pub(crate) fn names(&self, id: MemberId) -> bool {
        let has = |state: &ConfState| state.voters.contains(&id) || state.learners.contains(&id);
        self.membership.member(id).is_some() || self.conf_state.as_ref().is_some_and(has)
    }

    pub(super) fn voters(&self) -> usize {
        match self.current_conf_state() {
            Some(state) => state.voters.len(),
            None => self.membership.voters().len(),
        }
    }

    /// Returns the row `confState` if it agrees with the member rows. A restore by upstream etcd
    /// leaves the row of the old cluster.
    pub(super) fn current_conf_state(&self) -> Option<&ConfState> {
        let members: BTreeSet<_> = self.membership.members().map(|member| member.id).collect();
        let has_same_members = |state: &&ConfState| {
            members == state.voters.iter().chain(&state.learners).copied().collect()
        };
        self.conf_state.as_ref().filter(has_same_members)
    }

    /// Reads a row of any bucket but `key`. Invalid rows are skipped.
    fn add_row(&mut self, bucket: &[u8], key: &[u8], value: &[u8]) {
        let number = || value.try_into().map_or(0, u64::from_be_bytes);
        if bucket == Bucket::Meta.name() {
            match key {
                meta::CONSISTENT_INDEX => self.applied.0 = number(),
                meta::TERM => self.applied.1 = number(),
                meta::CONF_STATE => self.conf_state = parse_conf_state(value),
                meta::STORAGE_VERSION => {
                    self.storage = std::str::from_utf8(value).ok().and_then(|v| v.parse().ok());
                }
                meta::SCHEDULED_COMPACT_REV | meta::FINISHED_COMPACT_REV => {
                    let main = decode_revision(value).map_or(0, |(revision, _)| revision.main);
                    self.compacted = self.compacted.max(main);
                }
                _ => {}
            }
            return;
        }
        // An invalid row shows when the members are compared.
        let _ = match bucket {
            b if b == Bucket::Members.name() => self.membership.load_member(key, value),
            b if b == Bucket::MembersRemoved.name() => self.membership.load_removed(key),
            b if b == Bucket::Cluster.name() && key == b"clusterVersion" => {
                self.membership.load_version(value)
            }
            _ => Ok(()),
        };
    }
}

/// Unreadable part of a bucket.
#[derive(Clone, Debug)]
struct UnreadableRange {
    bucket: Vec<u8>,
    page: u64,
    why: String,
    from: Option<Vec<u8>>,
    until: Option<Vec<u8>>,
}

impl UnreadableRange {
    fn describe(&self) -> String {
        if self.bucket == Bucket::Key.name() {
            let revision = |key: &Option<Vec<u8>>| {
                let key = key.as_ref()?;
                Some(decode_revision(key).ok()?.0.to_string())
            };
            let from = revision(&self.from).unwrap_or_else(|| "the first".to_owned());
            let until = revision(&self.until).unwrap_or_else(|| "the last".to_owned());
            return format!(
                "revisions of the key space from {from} to {until} that are stored on or \
                 below page {}; a key whose latest revision is among them reverts to an older \
                 one",
                self.page
            );
        }
        let bucket = self.bucket.escape_ascii();
        let key = |key: &Option<Vec<u8>>, none: &str| {
            key.as_ref().map_or(none.to_owned(), |key| key.escape_ascii().to_string())
        };
        format!(
            "rows of bucket {bucket} from {} to {}",
            key(&self.from, "the first"),
            key(&self.until, "the last")
        )
    }
}

/// Reads the state of an undamaged db.
pub(crate) fn describe(run: &Context<'_>, dir: &DataDir) -> Result<Db, Failure> {
    let pages = PageFile::open(&*run.disk, &dir.db)?;
    let mut db = Db::default();
    Salvage::of(run, dir, &pages).all(&mut |bucket, key, value| {
        if bucket != Bucket::Key.name() {
            db.add_row(bucket, key, value);
        }
        Ok(())
    })?;
    Ok(db)
}

/// Returns whether the member has recorded that its db is damaged.
pub(super) fn has_damage_marker(run: &Context<'_>, dir: &DataDir) -> Result<bool, Failure> {
    Ok(run.disk.metadata(&dir.damage_marker()).map_err(to_failure)?.is_some())
}

/// Checks the db. Returns `None` if it is missing or unreadable.
pub(super) fn examine(
    run: &mut Context<'_>,
    dir: &DataDir,
    plan: &mut Plan,
) -> Result<Option<Db>, Failure> {
    let missing = |what: &str| {
        format!(
            "{}: {what}, and the log cannot recreate the data. {BACKUP_ADVICE}",
            dir.db.display()
        )
    };
    if run.disk.metadata(&dir.db).map_err(to_failure)?.is_none_or(|file| file.len == 0) {
        plan.damaged.push((dir.db.clone(), None, "the file is missing or empty".to_owned()));
        plan.refused.push(missing("there is no database file"));
        return Ok(None);
    }
    let pages = PageFile::open(&*run.disk, &dir.db)?;
    if pages.valid_metas().is_empty() {
        plan.damaged.push((dir.db.clone(), Some(0), "neither meta page can be used".to_owned()));
        plan.refused.push(missing(
            "without a meta page the current pages are unknown (etcdutl dump-db scan-keys still \
             shows rows)",
        ));
        return Ok(None);
    }
    if has_damage_marker(run, dir)? {
        plan.damaged.push((dir.db.clone(), None, "its member has recorded damage".to_owned()));
    }
    if let Err(failure) = check_damage_marker(run, &dir.db) {
        plan.refused.push(failure.message);
        return Ok(None);
    }
    run.start_progress("checking every page of the database", &dir.db, 2);
    let mut db = Db::default();
    let mut salvage = Salvage::of(run, dir, &pages);
    salvage.all(&mut |bucket, key, value| {
        if bucket != Bucket::Key.name() {
            db.add_row(bucket, key, value);
        }
        Ok(())
    })?;
    if salvage.unreadable.is_empty() {
        check_whole_tree(run, dir, &pages, plan)?;
        if !plan.damaged.is_empty() {
            plan.steps.push(Step::RebuildDb);
        }
        return Ok(Some(db));
    }
    for unreadable in &salvage.unreadable {
        plan.damaged.push(damage(&pages, unreadable));
        if unreadable.bucket.is_empty() {
            plan.refused.push(missing("the page with the bucket names cannot be read"));
        } else if unreadable.bucket == Bucket::Meta.name() {
            plan.refused.push(missing("the database has lost its applied index"));
        } else if unreadable.bucket == Bucket::Key.name() && unreadable.until.is_none() {
            plan.warn(reused_revisions_warning(dir));
        }
        plan.lost.push(unreadable.describe());
    }
    let found = salvage.orphans(db.compacted)?;
    if found > 0 {
        plan.warnings
            .push(format!("{found} rows of the lost part were recovered from unreferenced pages"));
    }
    plan.steps.push(Step::RebuildDb);
    Ok(Some(db))
}

/// Adds the faults that no single page reveals.
fn check_whole_tree(
    run: &Context<'_>,
    dir: &DataDir,
    pages: &PageFile,
    plan: &mut Plan,
) -> Result<(), Failure> {
    let problems = open_member_db(run, &dir.db)?.check().map_err(to_failure)?;
    for problem in problems {
        let unreadable = UnreadableRange {
            bucket: Vec::new(),
            page: problem.page,
            why: problem.what,
            from: None,
            until: None,
        };
        plan.damaged.push(damage(pages, &unreadable));
    }
    Ok(())
}

pub(super) fn reused_revisions_warning(dir: &DataDir) -> String {
    format!(
        "the latest revisions may be lost, and their numbers would be reused. Before clients \
         reconnect, start this member and stop it cleanly, so that its database contains the \
         whole log. Then create a new member from that database: etcdutl snapshot restore {} \
         --skip-hash-check --bump-revision 1000000000 --mark-compacted --data-dir NEW",
        dir.db.display()
    )
}

fn damage(
    pages: &PageFile,
    unreadable: &UnreadableRange,
) -> (std::path::PathBuf, Option<u64>, String) {
    let offset = unreadable.page.saturating_mul(pages.page_size);
    (pages.path.clone(), Some(offset), format!("page {}: {}", unreadable.page, unreadable.why))
}

/// Callback for a row: bucket, key, value.
type Visit<'v> = dyn FnMut(&[u8], &[u8], &[u8]) -> Result<(), Failure> + 'v;

/// Traversal of all readable rows.
struct Salvage<'p> {
    pages: &'p PageFile,
    /// Reader with the checksums of the reachable pages, if the member has them.
    checksums: Option<Reader>,
    reached: BTreeSet<u64>,
    unreadable: Vec<UnreadableRange>,
    /// Rows of the bucket `key` on unreachable pages.
    orphans: Vec<(Vec<u8>, Vec<u8>)>,
    /// Depth of the leaves of the bucket `key`, which is the same for all.
    leaf_depth: Option<usize>,
    /// Depth of each page that cannot be read.
    unreadable_depths: BTreeMap<u64, usize>,
}

/// Part of a bucket that a page may contain.
#[derive(Clone, Default)]
struct Span {
    bucket: Vec<u8>,
    from: Option<Vec<u8>>,
    until: Option<Vec<u8>>,
}

impl Span {
    fn holds(&self, key: &[u8]) -> bool {
        self.from.as_ref().is_none_or(|from| from.as_slice() <= key)
            && self.until.as_ref().is_none_or(|until| key < until.as_slice())
    }
}

impl<'p> Salvage<'p> {
    /// Returns a traversal of the member's own db. If the root is invalid, pages are not compared
    /// with checksums, and the traversal reports the damage.
    fn of(run: &Context<'_>, dir: &DataDir, pages: &'p PageFile) -> Salvage<'p> {
        let checksums = open_member_db(run, &dir.db).ok();
        Salvage {
            pages,
            checksums,
            reached: BTreeSet::new(),
            unreadable: Vec::new(),
            orphans: Vec::new(),
            leaf_depth: None,
            unreadable_depths: BTreeMap::new(),
        }
    }

    fn all(&mut self, visit: &mut Visit<'_>) -> Result<(), Failure> {
        let metas = self.pages.valid_metas();
        let Some(meta) = metas.first() else { return Ok(()) };
        self.tree(meta.root, &Span::default(), 0, visit)
    }

    fn add_unreadable(&mut self, span: &Span, page: u64, why: impl Into<String>) {
        let Span { bucket, from, until } = span.clone();
        self.unreadable.push(UnreadableRange { bucket, page, why: why.into(), from, until });
    }

    fn tree(
        &mut self,
        id: u64,
        span: &Span,
        depth: usize,
        visit: &mut Visit<'_>,
    ) -> Result<(), Failure> {
        let node = match self.pages.node(id)? {
            _ if depth > DEPTH_MAX || id < 2 => Err(anyhow!("not a tree page")),
            Ok(_) if !self.reached.insert(id) => Err(anyhow!("reached twice")),
            Ok(node) => self.verified(id, node),
            Err(why) => Err(why.into()),
        };
        let node = match node {
            Ok(node) => node,
            Err(why) => {
                self.unreadable_depths.insert(id, depth);
                self.add_unreadable(span, id, why.to_string());
                return Ok(());
            }
        };
        self.reached.extend(id..=id + u64::from(node.header.overflow));
        if node.header.flags == LEAF && span.bucket == Bucket::Key.name() {
            self.leaf_depth = Some(depth);
        }
        match (node.header.flags, node.fault()) {
            (LEAF, fault) => self.leaf(id, &node, fault, span, visit),
            (BRANCH, None) => self.branch(id, &node, span, depth, visit),
            (_, fault) => {
                self.add_unreadable(
                    span,
                    id,
                    fault.unwrap_or_else(|| "not a tree page".to_owned()),
                );
                Ok(())
            }
        }
    }

    /// Returns the page, or the fault if its checksum is wrong.
    fn verified(&self, id: u64, node: Node) -> anyhow::Result<Node> {
        match self.checksums.as_ref().and_then(|checksums| checksums.check_pages(id, &node.bytes)) {
            None => Ok(node),
            Some(why) => Err(anyhow!(why)),
        }
    }

    fn branch(
        &mut self,
        id: u64,
        node: &Node,
        span: &Span,
        depth: usize,
        visit: &mut Visit<'_>,
    ) -> Result<(), Failure> {
        let count = usize::from(node.header.count);
        for i in 0..count {
            let Some((key, child)) = node.child(i) else { continue };
            // In bbolt, the first child may have keys below its own.
            let from = if i == 0 { span.from.clone() } else { Some(key.to_vec()) };
            let next = node.child(i + 1).filter(|_| i + 1 < count);
            let until = next.map_or_else(|| span.until.clone(), |(key, _)| Some(key.to_vec()));
            if !span.holds(key) && i > 0 {
                self.add_unreadable(
                    span,
                    id,
                    format!("the key of child {i} is outside the key range of the page"),
                );
                continue;
            }
            let part = Span { bucket: span.bucket.clone(), from, until };
            self.tree(child, &part, depth + 1, visit)?;
        }
        Ok(())
    }

    fn leaf(
        &mut self,
        id: u64,
        node: &Node,
        fault: Option<String>,
        span: &Span,
        visit: &mut Visit<'_>,
    ) -> Result<(), Failure> {
        // Values have no checksum of their own. If one row of a page is invalid, no other row can
        // be trusted.
        if let Some(why) = fault.or_else(|| leaf_fault(node, span)) {
            self.add_unreadable(span, id, why);
            return Ok(());
        }
        for row in (0..usize::from(node.header.count)).filter_map(|i| node.row(i)) {
            if !row.is_bucket {
                visit(&span.bucket, row.key, row.value)?;
                continue;
            }
            let inner = Span { bucket: row.key.to_vec(), ..Span::default() };
            match row.bucket() {
                Some(BucketValue::Root { page, .. }) => self.tree(page, &inner, 0, visit)?,
                Some(BucketValue::Inline { page, .. }) => match Node::inline(page) {
                    Some(inline) => {
                        let fault = inline.fault();
                        self.leaf(id, &inline, fault, &inner, visit)?;
                    }
                    None => self.add_unreadable(&inner, id, "an inline bucket without a page"),
                },
                None => self.add_unreadable(&inner, id, "a bucket without a header"),
            }
        }
        Ok(())
    }

    /// Searches unreachable leaves for rows of the lost parts of the bucket `key`, and returns
    /// their number.
    ///
    /// Checksums tell which leaves are in use. Without them, a leaf may be a free one. Then only
    /// parts that end before the newest rows count, because newer rows may never have been committed.
    /// Only revisions above the last compaction count then, because others may have been deleted.
    fn orphans(&mut self, compacted: i64) -> Result<usize, Failure> {
        let key = Bucket::Key.name();
        let mut ids = 2..self.pages.high_water();
        let checksums =
            self.checksums.as_ref().filter(|it| ids.clone().any(|id| it.has_checksum(id)));
        let compacted = if checksums.is_some() { 0 } else { compacted };
        // No leaf in use lies below a leaf, but a client's value in it may look like one.
        let is_leaf =
            |page| self.leaf_depth.is_some_and(|it| self.unreadable_depths.get(&page) == Some(&it));
        let lost: Vec<Span> = self
            .unreadable
            .iter()
            .filter(|it| it.bucket == key)
            .filter(|it| if checksums.is_some() { !is_leaf(it.page) } else { it.until.is_some() })
            .map(|unreadable| Span {
                bucket: unreadable.bucket.clone(),
                from: unreadable.from.clone(),
                until: unreadable.until.clone(),
            })
            .collect();
        if lost.is_empty() {
            return Ok(0);
        }
        let mut rows = BTreeMap::new();
        let may_be_lost = |id: &u64| {
            (!self.reached.contains(id) || self.unreadable_depths.contains_key(id))
                && checksums.is_none_or(|it| it.has_checksum(*id))
        };
        while let Some(id) = ids.find(may_be_lost) {
            let Ok(node) = self.pages.node(id)? else { continue };
            let first_page = &node.bytes[..self.pages.page_size as usize];
            if checksums.is_some_and(|it| {
                it.check_pages(id, first_page).is_none() || node.fills_its_pages(first_page.len())
            }) {
                // The further pages of a long value may look like leaves.
                ids.start += u64::from(node.header.overflow);
            }
            let Ok(node) = self.verified(id, node) else { continue };
            if node.header.flags != LEAF || node.fault().is_some() {
                continue;
            }
            let all = (0..usize::from(node.header.count)).filter_map(|i| node.row(i));
            for row in all.filter(|row| !row.is_bucket) {
                let is_new = decode_revision(row.key).is_ok_and(|(at, _)| at.main > compacted);
                let is_lost = lost.iter().any(|span| span.holds(row.key));
                if is_new && is_lost && row_fault(key, row.key, row.value).is_none() {
                    rows.insert(row.key.to_vec(), row.value.to_vec());
                }
            }
        }
        self.orphans = rows.into_iter().collect();
        Ok(self.orphans.len())
    }
}

/// Returns the first fault in the rows of a leaf.
fn leaf_fault(node: &Node, span: &Span) -> Option<String> {
    (0..usize::from(node.header.count)).find_map(|i| {
        let row = node.row(i)?;
        if !span.holds(row.key) {
            return Some(format!("element {i} is outside the key range of the page"));
        }
        // In etcd the root has only buckets, and buckets have only rows.
        if row.is_bucket != span.bucket.is_empty() {
            return Some(format!("element {i} does not belong on this page"));
        }
        let fault = row_fault(&span.bucket, row.key, row.value).filter(|_| !row.is_bucket)?;
        Some(format!("row {}: {fault}", row.key.escape_ascii()))
    })
}

/// Returns the fault of a row, as far as its bytes show one.
fn row_fault(bucket: &[u8], key: &[u8], value: &[u8]) -> Option<String> {
    if bucket == Bucket::Key.name() {
        let Ok((revision, tombstone)) = decode_revision(key) else {
            return Some("not a revision".to_owned());
        };
        // A row that only advances the revision has an empty value (disk.md 8.1).
        if value.is_empty() {
            return None;
        }
        let Some(kv) = KeyValueRef::decode(value) else {
            return Some("the value is not a key-value pair".to_owned());
        };
        let fits = tombstone || kv.mod_revision == revision.main;
        return (!fits).then(|| format!("the value belongs to revision {}", kv.mod_revision));
    }
    let is_json = || serde_json::from_slice::<serde_json::Value>(value).is_ok();
    let fits = match bucket {
        b if b == Bucket::Meta.name() => match key {
            meta::CONSISTENT_INDEX | meta::TERM => value.len() == 8,
            meta::CONF_STATE => parse_conf_state(value).is_some(),
            meta::SCHEDULED_COMPACT_REV | meta::FINISHED_COMPACT_REV => {
                decode_revision(value).is_ok()
            }
            _ => true,
        },
        b if b == Bucket::Lease.name() => {
            leasepb::Lease::decode(value).is_ok_and(|lease| key == lease.id.to_be_bytes())
        }
        b if b == Bucket::AuthUsers.name() => {
            mainstay_proto::lenient::decode::<authpb::User>(value.to_vec().into())
                .is_ok_and(|user| user.name == key)
        }
        b if b == Bucket::AuthRoles.name() => {
            mainstay_proto::lenient::decode::<authpb::Role>(value.to_vec().into())
                .is_ok_and(|role| role.name == key)
        }
        b if b == Bucket::Members.name() => is_json(),
        _ => true,
    };
    (!fits).then(|| "the value cannot be read".to_owned())
}

/// Writes a new db to `to`, with every readable row of the damaged one.
pub(super) fn rebuild(
    run: &Context<'_>,
    dir: &DataDir,
    to: &std::path::Path,
) -> Result<(), Failure> {
    run.start_progress("rewriting every intact row", &dir.db, 2);
    let pages = PageFile::open(&*run.disk, &dir.db)?;
    let page_size = pages.page_size as usize;
    let options = Options { page_size, no_sync: true };
    let mut bolt = Bolt::open(&*run.disk, to, options).map_err(to_failure)?;
    let mut batch = WriteBatch::new();
    for bucket in Bucket::ALL {
        batch.create_bucket(bucket.name());
    }
    let mut bytes = 0;
    let mut seen = BTreeSet::new();
    let mut put = |bucket: &[u8], key: &[u8], value: &[u8]| -> Result<(), Failure> {
        if seen.insert(bucket.to_vec()) {
            batch.create_bucket(bucket);
        }
        bytes += key.len() + value.len();
        batch.put(bucket, Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        if batch.len() >= ROWS || bytes >= BYTES {
            bolt.commit(std::mem::take(&mut batch)).map_err(to_failure)?;
            bytes = 0;
        }
        Ok(())
    };
    let mut db = Db::default();
    let mut salvage = Salvage::of(run, dir, &pages);
    salvage.all(&mut |bucket, key, value| {
        if bucket == Bucket::Meta.name() {
            db.add_row(bucket, key, value);
        }
        put(bucket, key, value)
    })?;
    salvage.orphans(db.compacted)?;
    for (key, value) in &salvage.orphans {
        put(Bucket::Key.name(), key, value)?;
    }
    bolt.commit(batch).map_err(to_failure)?;
    bolt.sync().map_err(to_failure)?;
    drop(bolt);
    match open_db(run, to)?.check().map_err(to_failure)?.first() {
        None => Ok(()),
        Some(problem) => Err(to_failure(format!(
            "the new database is inconsistent: page {}: {}",
            problem.page, problem.what
        ))),
    }
}
