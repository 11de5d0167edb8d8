//! The command `archive undo`, which puts keys of a past moment back into a live cluster.
//!
//! The command only uses ranges and transactions, so it works with Go's etcd too.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mainstay_cli::archive::Undo;
use mainstay_cli::json::{Json, Object};
use mainstay_client::Client;
use mainstay_etcdutl::archive::{Past, Selector, show_key};
use mainstay_proto::etcdserverpb as pb;
use mainstay_proto::mvccpb::KeyValue;
use mainstay_types::limits::TXN_OPS_DEFAULT;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;
use tonic::{Code, Status};

use crate::error::Failure;
use crate::output::{OutputFormat, print_line};
use crate::session::Session;

/// Keys of one read of the cluster.
const PAGE_KEYS: i64 = 500;
/// Bytes of keys and values in one transaction, unless it has only one key.
const TXN_BYTES: usize = 1 << 20;

/// What the command does with a key that differs from the past.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Action {
    PutBack,
    Overwrite,
    Delete,
    SkipLease,
    SkipChanged,
    SkipCreated,
    /// The key has changed between the plan and the write.
    Conflict,
    /// The user may not write the key, or its transaction is too large.
    Refused,
}

impl Action {
    fn words(self) -> &'static str {
        match self {
            Action::PutBack => "put back",
            Action::Overwrite => "overwrite",
            Action::Delete => "delete",
            Action::SkipLease => "skip, has a lease",
            Action::SkipChanged => "skip, needs --changed",
            Action::SkipCreated => "skip, needs --created",
            Action::Conflict => "conflict, changed just now",
            Action::Refused => "refused by the cluster",
        }
    }

    fn writes(self) -> bool {
        self <= Action::Delete
    }
}

struct Step {
    action: Action,
    /// The key as it was, or as it is if it did not exist.
    kv: KeyValue,
    /// The mod revision in the cluster, or 0 if the key is missing there.
    seen: i64,
    refusal: Option<Status>,
}

pub(crate) async fn run(session: &Session, line: &Undo) -> Result<(), Failure> {
    let selector = Selector::new(&line.selection)
        .ok_or_else(|| Failure::bad_args("choose keys with --prefix or --match"))?;
    // Before the replay, which may take minutes.
    let client = session.client().await?;
    let (wanted, chosen) = (line.clone(), selector.clone());
    let past = tokio::task::spawn_blocking(move || {
        let past = Past::open(&wanted.source, wanted.moment, &wanted.scratch)?;
        anyhow::Ok((past.read(&chosen)?, past.cluster, past.revision()))
    });
    let past = past.await.expect("the replay does not panic");
    let (old, cluster, revision) = past.map_err(|error| Failure::error(format!("{error:#}")))?;
    let mut live = BTreeMap::new();
    let header =
        scan(session, &client, &selector, |kv| live.insert(kv.key.clone(), kv).is_none()).await?;
    if let Some(theirs) = cluster.filter(|id| *id != header.cluster_id && !line.force) {
        return Err(Failure::error(format!(
            "the archive is of cluster {theirs:x}, and the endpoint of {:x}: check both, or give --force",
            header.cluster_id
        )));
    }
    let mut steps = plan(old, live, line);
    if !line.force {
        check_encryption(session, &client, &steps).await?;
    }
    let written = if line.apply { write(session, &client, &mut steps).await } else { Ok(()) };
    written.map_err(|it| Failure {
        message: format!("{}; a second run continues", it.message),
        ..it
    })?;
    print(session, &steps, revision, line.apply);
    if let Some((key, status)) =
        steps.iter().find_map(|it| Some((&it.kv.key, it.refusal.as_ref()?)))
    {
        let (key, why) = (show_key(key), status.message());
        return Err(Failure::error(format!("some keys were refused, such as {key}: {why}")));
    }
    if steps.iter().any(|step| step.action == Action::Conflict) {
        return Err(Failure::error(
            "some keys have changed meanwhile; a second run plans them anew",
        ));
    }
    Ok(())
}

/// Passes the selected keys of the cluster to `visit` while it returns true. Returns a header.
async fn scan(
    session: &Session,
    client: &Client,
    selector: &Selector,
    mut visit: impl FnMut(KeyValue) -> bool,
) -> Result<pb::ResponseHeader, Failure> {
    let mut header = pb::ResponseHeader::default();
    for range in selector.ranges() {
        // Pages may have different revisions. Each write compares the revision of its own key.
        let mut request = pb::RangeRequest { limit: PAGE_KEYS, ..range };
        loop {
            let page = session.with_command_timeout(client.kv().range(request.clone())).await?;
            let page = page.into_inner();
            header = page.header.unwrap_or(header);
            for kv in page.kvs {
                request.key = [&kv.key[..], &[0]].concat().into();
                if selector.has(&kv.key) && !visit(kv) {
                    return Ok(header);
                }
            }
            if !page.more {
                break;
            }
        }
    }
    Ok(header)
}

/// Returns a step for each key that differs. Older keys come first, so that namespaces, CRDs and
/// owners are back before what depends on them.
fn plan(mut old: Vec<KeyValue>, mut live: BTreeMap<Bytes, KeyValue>, line: &Undo) -> Vec<Step> {
    old.sort_by_key(|kv| kv.create_revision);
    let mut steps = Vec::new();
    for kv in old {
        let now = live.remove(&kv.key);
        let action = match &now {
            Some(now) if now.value == kv.value => continue,
            // Without its lease a lock would never end.
            _ if kv.lease != 0 || now.as_ref().is_some_and(|now| now.lease != 0) => {
                Action::SkipLease
            }
            None => Action::PutBack,
            Some(_) if line.changed => Action::Overwrite,
            Some(_) => Action::SkipChanged,
        };
        steps.push(Step { action, kv, seen: now.map_or(0, |now| now.mod_revision), refusal: None });
    }
    for kv in live.into_values() {
        let action = match (kv.lease, line.created) {
            (0, true) => Action::Delete,
            (_, true) => Action::SkipLease,
            (_, false) => Action::SkipCreated,
        };
        steps.push(Step { action, seen: kv.mod_revision, kv, refusal: None });
    }
    steps
}

/// Returns the first `count` parts of a text, each with the separator behind it.
fn head(bytes: &[u8], separator: u8, count: usize) -> &[u8] {
    let parts = bytes.split_inclusive(|byte| *byte == separator).take(count);
    &bytes[..parts.filter(|part| part.ends_with(&[separator])).map(<[u8]>::len).sum()]
}

/// Refuses values that kube-apiserver has encrypted with a key that no live value of their
/// resource uses. One such Secret makes every list of Secrets fail.
async fn check_encryption(
    session: &Session,
    client: &Client,
    steps: &[Step],
) -> Result<(), Failure> {
    let put =
        steps.iter().filter(|step| matches!(step.action, Action::PutBack | Action::Overwrite));
    let encrypted = put.filter(|step| step.kv.value.starts_with(b"k8s:enc:"));
    // Such as `/registry/secrets/` and `k8s:enc:aescbc:v1:key1:`.
    let needed: BTreeSet<_> =
        encrypted.map(|it| (head(&it.kv.key, b'/', 3), head(&it.kv.value, b':', 5))).collect();
    for (resource, key) in needed {
        let mut is_used = false;
        scan(session, client, &Selector::of_key(resource, true), |kv| {
            is_used = kv.value.starts_with(key);
            !is_used
        })
        .await?;
        if !is_used {
            let (resource, key) = (show_key(resource), show_key(key));
            return Err(Failure::error(format!(
                "values below {resource} are encrypted as {key}, and no live value is: check that \
                 kube-apiserver still has that key, and give --force"
            )));
        }
    }
    Ok(())
}

/// Writes the steps in their order, and marks those whose key has changed since the plan.
async fn write(session: &Session, client: &Client, steps: &mut [Step]) -> Result<(), Failure> {
    let mut steps: Vec<&mut Step> = steps.iter_mut().filter(|step| step.action.writes()).collect();
    let mut rest = &mut steps[..];
    while !rest.is_empty() {
        let mut bytes = 0;
        let fitting = rest.iter().take(TXN_OPS_DEFAULT).take_while(|step| {
            bytes += 2 * step.kv.key.len() + step.kv.value.len();
            bytes <= TXN_BYTES
        });
        let count = fitting.count().max(1);
        let (batch, later) = rest.split_at_mut(count);
        rest = later;
        // The cluster may also have lower limits. The single writes report any other error.
        if matches!(transact(session, client, batch).await, Ok(Ok(true))) {
            continue;
        }
        for step in batch.chunks_mut(1) {
            match transact(session, client, step).await? {
                Ok(true) => {}
                Ok(false) => step[0].action = Action::Conflict,
                Err(status)
                    if matches!(status.code(), Code::InvalidArgument | Code::PermissionDenied) =>
                {
                    step[0].refusal = Some(status);
                    step[0].action = Action::Refused;
                }
                Err(status) => return Err(status.into()),
            }
        }
    }
    Ok(())
}

/// Writes all steps if no key has changed, and returns whether it has.
async fn transact(
    session: &Session,
    client: &Client,
    steps: &[&mut Step],
) -> Result<Result<bool, Status>, Failure> {
    let mut txn = pb::TxnRequest::default();
    for Step { action, kv, seen, .. } in steps.iter().map(|step| &**step) {
        let (key, value) = (kv.key.clone(), kv.value.clone());
        txn.compare.push(pb::Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: key.clone(),
            target_union: Some(TargetUnion::ModRevision(*seen)),
            range_end: Bytes::new(),
        });
        let request = match action {
            Action::Delete => {
                Request::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() })
            }
            _ => Request::RequestPut(pb::PutRequest { key, value, ..Default::default() }),
        };
        txn.success.push(pb::RequestOp { request: Some(request) });
    }
    let response = session.with_command_timeout(async { Ok(client.kv().txn(txn).await) }).await?;
    Ok(response.map(|response| response.into_inner().succeeded))
}

fn print(session: &Session, steps: &[Step], revision: i64, is_applied: bool) {
    if session.printer.format == OutputFormat::Json {
        let step = |step: &Step| {
            Object::default()
                .text("action", step.action.words())
                .with("key", Json::bytes(&step.kv.key))
                .end()
        };
        let json =
            Object::default().number("revision", revision).with("applied", Json::Bool(is_applied));
        return print_line(
            &json.with("keys", Json::List(steps.iter().map(step).collect())).end().line(),
        );
    }
    let width = steps.iter().map(|step| step.action.words().len()).max().unwrap_or(0);
    for step in steps {
        print_line(&format!("{:width$}  {}", step.action.words(), show_key(&step.kv.key)));
    }
    let count = |action| steps.iter().filter(|step| step.action == action).count();
    let [put, overwritten, deleted] =
        [Action::PutBack, Action::Overwrite, Action::Delete].map(count);
    let skipped = steps.len() - put - overwritten - deleted;
    print_line(&if is_applied {
        format!(
            "as of revision {revision}: put back {put}, overwrote {overwritten}, deleted {deleted}, skipped {skipped}"
        )
    } else {
        format!(
            "as of revision {revision}: would put back {put}, overwrite {overwritten}, delete \
             {deleted}, skip {skipped}. Nothing was changed (--apply)"
        )
    });
}
