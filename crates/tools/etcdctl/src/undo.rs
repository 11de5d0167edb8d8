//! The command `archive undo`, which puts keys of a past moment back into a live cluster.
//!
//! The command only uses ranges and transactions, so it works with upstream etcd too. Each key gets
//! a revision of its own, because a watch of Kubernetes resumes behind the last revision that it
//! saw.

mod cluster;
mod kinds;
mod kubernetes;
mod metadata;
mod namespace;
mod plan;
mod safety;
mod services;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mainstay_cli::archive::Undo;
use mainstay_cli::json::{Json, Object};
use mainstay_etcdutl::archive::{Past, Selector, show_key};
use mainstay_kube_objects::printable_text;
use tonic::Code;

use crate::error::Failure;
use crate::output::{OutputFormat, print_error, print_line};
use crate::session::Session;
use cluster::Cluster;
use metadata::{Metadata, NAMESPACES};
use namespace::Deletions;
use plan::{Action, Step};
use safety::LiveObjects;

/// Time between two stages, in which the garbage collector of Kubernetes sees the earlier one.
const STAGE_PAUSE: Duration = Duration::from_secs(2);
/// Time in which Kubernetes may delete an object again, before the keys are read once more.
const SETTLE_TIME: Duration = Duration::from_secs(5);

pub(crate) async fn run(session: &Session, line: &Undo) -> Result<(), Failure> {
    let selector = Selector::new(&line.selection).map_err(failure)?;
    let selector = selector
        .ok_or_else(|| Failure::bad_args("select keys with --namespace, --prefix or --match"))?;
    // Before the replay, which may take minutes.
    let cluster = Cluster { session, client: session.client().await? };
    let past = open_past(&cluster, line, &selector).await?;
    let mut live = BTreeMap::new();
    let header = cluster.scan(&selector, |kv| live.insert(kv.key.clone(), kv).is_none()).await?;
    if let Some(theirs) = past.cluster.filter(|id| *id != header.cluster_id && !line.force) {
        return Err(Failure::error(format!(
            "the archive belongs to cluster {theirs:x}, but the endpoint belongs to cluster \
             {:x}: check both, or pass --force",
            header.cluster_id
        )));
    }
    let mut steps = plan::steps(past.read(&selector).map_err(failure)?, live, line);
    let live = LiveObjects::read(&cluster, &steps).await?;
    kubernetes::arrange(&mut steps, &live);
    kubernetes::check(&cluster, &past, &steps, line.force).await?;
    services::check(&cluster, &steps).await?;
    if line.apply {
        let written = async {
            write(&cluster, &mut steps, &live).await?;
            read_again(&cluster, &selector, &mut steps).await
        };
        written.await.map_err(|it| Failure {
            message: format!("{}; run the command again to continue", it.message),
            ..it
        })?;
    }
    print(session, &steps, past.revision(), line.apply);
    if !line.apply && line.moment.to_time.is_some() {
        print_error(&format!("to apply this plan, pass --to-revision {} --apply", past.revision()));
    }
    result(&steps)
}

fn failure(error: impl std::fmt::Display) -> Failure {
    Failure::error(printable_text(&format!("{error:#}")))
}

async fn blocking<T: Send + 'static, E: std::fmt::Display + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, Failure> {
    tokio::task::spawn_blocking(work).await.map_err(failure)?.map_err(failure)
}

/// Replays the archive to the wanted moment, or else to the one before the namespace was deleted.
async fn open_past(
    cluster: &Cluster<'_>,
    args: &Undo,
    selector: &Selector,
) -> Result<Past, Failure> {
    let Undo { source, mut moment, selection, scratch, .. } = args.clone();
    let has_moment = moment.to_time.is_some() || moment.to_revision.is_some() || moment.latest;
    let mut deletions = None;
    if let Some(name) = selection.namespace.filter(|_| !has_moment) {
        let key = format!("{NAMESPACES}{name}").into_bytes();
        let live = cluster.get(&key).await?;
        let exists = live.is_some_and(|kv| {
            Metadata::of(&key, &kv.value).is_none_or(|object| !object.is_deleted)
        });

        let now = cluster.revision(&key).await?;
        let args = args.clone();
        let selector = selector.clone();
        deletions = blocking(move || Deletions::find(&args, &selector, &key, now)).await?;
        moment.to_revision = deletions.as_ref().map(Deletions::revision);
        match moment.to_revision {
            // The user may mean a later mistake, and would get the objects of an earlier namespace.
            Some(before) if exists => {
                return Err(Failure::error(format!(
                    "namespace {name} exists: pass --to-revision {before} for the state \
                     before its last deletion, or choose another point in time"
                )));
            }
            Some(before) => {
                print_error(&format!("namespace {name} was deleted at revision {}", before + 1))
            }
            None => {}
        }
    }

    let past = blocking(move || Past::open(&source, moment, &scratch)).await?;
    let doubt = match deletions {
        Some(deletions) => deletions.doubt(&past.read(selector).map_err(failure)?),
        None => past.doubt.clone(),
    };
    doubt.map_or(Ok(past), |why| Err(Failure::error(why)))
}

/// Writes the steps in their order, and marks those whose key has changed since the plan.
async fn write(
    cluster: &Cluster<'_>,
    steps: &mut [Step],
    live: &LiveObjects,
) -> Result<(), Failure> {
    services::reserve_node_ports(cluster, steps).await?;
    let progress = mainstay_cli::progress::percent();
    let mut stage = None;
    for at in 0..steps.len() {
        progress.set_position((at * 100 / steps.len()) as u64);
        let step = &mut steps[at];
        if !step.action.writes() {
            continue;
        }
        if stage.replace(step.stage).is_some_and(|before| before != step.stage) {
            tokio::time::sleep(STAGE_PAUSE).await;
        }
        let value = (step.action != Action::Delete).then(|| step.kv.value.clone());
        match cluster.replace(&step.kv.key, step.seen, value).await? {
            Ok(Some(revision)) => step.written = Some(revision),
            Ok(None) => step.action = Action::Conflict,
            Err(status)
                if matches!(status.code(), Code::InvalidArgument | Code::PermissionDenied) =>
            {
                (step.action, step.refusal) = (Action::Refused, Some(status))
            }
            Err(status) => return Err(status.into()),
        }
        if step.written.is_none() && step.old.is_some() {
            safety::restrict_after_failure(steps, live);
        }
    }
    Ok(())
}

/// Marks the keys that were written, and have been deleted since.
async fn read_again(
    cluster: &Cluster<'_>,
    selector: &Selector,
    steps: &mut [Step],
) -> Result<(), Failure> {
    let is_put = |step: &&mut Step| step.written.is_some() && step.action != Action::Delete;
    let mut put: BTreeMap<_, _> =
        steps.iter_mut().filter(is_put).map(|it| (it.kv.key.clone(), it)).collect();
    if put.values().any(|step| step.old.is_some()) {
        let _waiting = mainstay_cli::progress::wait("checking that Kubernetes keeps the objects");
        tokio::time::sleep(SETTLE_TIME).await;
    }
    let mut kept = BTreeSet::new();
    let visit = |kv: mainstay_proto::mvccpb::KeyValue| {
        let is_ours = put.get(&kv.key).is_some_and(|step| Some(kv.create_revision) <= step.written);
        if is_ours && Metadata::of(&kv.key, &kv.value).is_none_or(|it| !it.is_deleted) {
            kept.insert(kv.key);
        }
        true
    };
    cluster.scan(selector, visit).await?;
    put.retain(|key, _| !kept.contains(key));
    put.into_values().for_each(|step| step.action = Action::DeletedAgain);
    Ok(())
}

/// Fails if a key is not as the plan wanted it.
fn result(steps: &[Step]) -> Result<(), Failure> {
    let has = |action| steps.iter().any(|step| step.action == action);
    let refused = steps.iter().find_map(|step| Some((&step.kv.key, step.refusal.as_ref()?)));
    Err(match refused {
        Some((key, status)) => failure(format!(
            "some keys were rejected, such as {}: {}",
            show_key(key),
            status.message()
        )),
        None if has(Action::DeletedAgain) => Failure::error(
            "some keys were deleted again. Find out which client or controller deleted them \
             before you repeat this command. If it was the garbage collector of Kubernetes, \
             restart kube-controller-manager first",
        ),
        None if has(Action::Conflict) => Failure::error(
            "some keys have changed in the meantime or were recreated by a controller; run \
             the command again to make a new plan for them",
        ),
        None if has(Action::SkipUnknown) => Failure::error(
            "some Kubernetes objects are skipped, because they or related objects are encrypted, \
             cannot be decoded, or are not stored under /registry/: restore them with kubectl \
             (docs/archive.md)",
        ),
        None if has(Action::SkipOwnerMissing) => Failure::error(
            "some objects are skipped, because Kubernetes deletes an object without an owner: \
             select their owners too, or restore the owners first. An encrypted owner cannot be \
             identified",
        ),
        None if has(Action::SkipClaims) => Failure::error(
            "some objects are skipped, because stopping pods could delete a claim that is \
             terminating, encrypted, or subject to whenScaled: Delete. Set the volumes' reclaim \
             policy to Retain before you change these objects with kubectl",
        ),
        None => return Ok(()),
    })
}

fn print(session: &Session, steps: &[Step], revision: i64, is_applied: bool) {
    if session.printer.format == OutputFormat::Json {
        let step = |step: &Step| {
            Object::default()
                .text("action", step.action.words())
                .with("key", Json::bytes(&step.kv.key))
                .text("effect", step.effect().unwrap_or_default())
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
        let effect = step.effect().map(|effect| format!("  ({effect})")).unwrap_or_default();
        print_line(&format!("{:width$}  {}{effect}", step.action.words(), show_key(&step.kv.key)));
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
             {deleted}, skip {skipped}. Nothing was changed (pass --apply)"
        )
    });
}
