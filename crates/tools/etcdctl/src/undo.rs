//! `etcdctl archive undo`: restores keys from an earlier point in time into a live cluster.
//!
//! The command uses only range requests and transactions, so it also works with upstream etcd.
//! Each key is written in its own revision, because a Kubernetes watch resumes after the last
//! revision it saw and could otherwise miss the rest of a transaction.
//!
//! The plan has one step for each key that differs between the archived ("old") state and the live
//! cluster. Steps are grouped into stages, which are written in order with a pause between them.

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

use mainstay_cli::archive::ArchiveUndoArgs;
use mainstay_cli::json::{Json, JsonObjectBuilder};
use mainstay_etcdutl::archive::{HistoricalKeyspace, KeySelector, format_key};
use mainstay_kube_objects::printable_text;
use mainstay_proto::mvccpb::KeyValue;
use tonic::Code;

use crate::error::EtcdctlError;
use crate::output::{OutputFormat, print_error, print_line};
use crate::session::Session;
use cluster::LiveCluster;
use metadata::{NAMESPACES_PREFIX, ObjectMetadata};
use namespace::NamespaceDeletions;
use plan::{UndoAction, UndoStep};
use safety::LiveObjects;

/// Pause between stages, so that the Kubernetes garbage collector sees the earlier stage first.
const STAGE_PAUSE: Duration = Duration::from_secs(2);
/// How long to wait before checking whether Kubernetes has deleted restored objects again.
const SETTLE_TIME: Duration = Duration::from_secs(5);

pub(crate) async fn run(session: &Session, args: &ArchiveUndoArgs) -> Result<(), EtcdctlError> {
    let selector =
        KeySelector::new(&args.selection).map_err(to_etcdctl_error)?.ok_or_else(|| {
            EtcdctlError::bad_args("select keys with --namespace, --prefix or --match")
        })?;

    // Connect first, so that an error is reported before the replay, which may take minutes.
    let cluster = LiveCluster { session, client: session.connect_to_cluster().await? };
    let archived_keyspace = replay_archive(&cluster, args, &selector).await?;

    let mut live_kvs = BTreeMap::new();
    let collect_kv = |kv: KeyValue| {
        let previous_kv = live_kvs.insert(kv.key.clone(), kv);
        previous_kv.is_none()
    };
    let header = cluster.scan(&selector, collect_kv).await?;
    if let Some(archive_cluster_id) =
        archived_keyspace.cluster_id.filter(|id| *id != header.cluster_id && !args.force)
    {
        return Err(EtcdctlError::general(format!(
            "the archive belongs to cluster {archive_cluster_id:x}, but the endpoint belongs \
             to cluster {:x}: check both, or pass --force",
            header.cluster_id
        )));
    }

    let old_kvs = archived_keyspace.read(&selector).map_err(to_etcdctl_error)?;
    let mut steps = plan::build_steps(old_kvs, live_kvs, args);
    let live_objects = LiveObjects::read(&cluster, &steps).await?;
    kubernetes::order_and_filter_steps(&mut steps, &live_objects);
    kubernetes::check_plan(&cluster, &archived_keyspace, &steps, args.force).await?;
    services::check_address_conflicts(&cluster, &steps).await?;

    if args.apply {
        let apply_and_verify = async {
            apply_steps(&cluster, &mut steps, &live_objects).await?;
            detect_keys_deleted_again(&cluster, &selector, &mut steps).await
        };
        apply_and_verify.await.map_err(|error| EtcdctlError {
            message: format!("{}; run the command again to continue", error.message),
            ..error
        })?;
    }

    print_steps(session, &steps, archived_keyspace.revision(), args.apply);
    if !args.apply && args.point_in_time.to_time.is_some() {
        print_error(&format!(
            "to apply this plan, pass --to-revision {} --apply",
            archived_keyspace.revision()
        ));
    }
    check_outcome(&steps)
}

fn to_etcdctl_error(error: impl std::fmt::Display) -> EtcdctlError {
    EtcdctlError::general(printable_text(&format!("{error:#}")))
}

async fn run_blocking<T: Send + 'static, E: std::fmt::Display + Send + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, EtcdctlError> {
    tokio::task::spawn_blocking(work).await.map_err(to_etcdctl_error)?.map_err(to_etcdctl_error)
}

/// Replays the archive to the requested point in time. With `--namespace`, the default is just
/// before the namespace was deleted.
async fn replay_archive(
    cluster: &LiveCluster<'_>,
    args: &ArchiveUndoArgs,
    selector: &KeySelector,
) -> Result<HistoricalKeyspace, EtcdctlError> {
    let ArchiveUndoArgs { source, mut point_in_time, selection, scratch, .. } = args.clone();
    let has_explicit_target = point_in_time.to_time.is_some()
        || point_in_time.to_revision.is_some()
        || point_in_time.latest;

    let mut deletions = None;
    if let Some(name) = selection.namespace.filter(|_| !has_explicit_target) {
        let key = format!("{NAMESPACES_PREFIX}{name}").into_bytes();
        let live_namespace = cluster.get(&key).await?;
        let namespace_exists = live_namespace.is_some_and(|kv| {
            ObjectMetadata::decode(&key, &kv.value).is_none_or(|object| !object.is_terminating)
        });

        let current_revision = cluster.revision(&key).await?;
        let args = args.clone();
        let selector = selector.clone();
        deletions = run_blocking(move || {
            NamespaceDeletions::find(&args, &selector, &key, current_revision)
        })
        .await?;
        point_in_time.to_revision = deletions.as_ref().map(NamespaceDeletions::target_revision);
        match point_in_time.to_revision {
            // The namespace exists again, so the user may want to undo a more recent mistake in it.
            // Refuse the default, which would restore an earlier namespace with the same name.
            Some(target_revision) if namespace_exists => {
                return Err(EtcdctlError::general(format!(
                    "namespace {name} exists: pass --to-revision {target_revision} for the state \
                     before its last deletion, or choose another point in time"
                )));
            }
            Some(target_revision) => print_error(&format!(
                "namespace {name} was deleted at revision {}",
                target_revision + 1
            )),
            None => {}
        }
    }

    let archived_keyspace =
        run_blocking(move || HistoricalKeyspace::open(&source, point_in_time, &scratch)).await?;
    let ambiguity_message = match deletions {
        Some(deletions) => deletions
            .describe_ambiguity(&archived_keyspace.read(selector).map_err(to_etcdctl_error)?),
        None => archived_keyspace.staleness_warning.clone(),
    };
    match ambiguity_message {
        Some(message) => Err(EtcdctlError::general(message)),
        None => Ok(archived_keyspace),
    }
}

/// Writes the steps in order, marking those that are rejected or conflict with a newer write.
async fn apply_steps(
    cluster: &LiveCluster<'_>,
    steps: &mut [UndoStep],
    live_objects: &LiveObjects,
) -> Result<(), EtcdctlError> {
    services::reserve_node_ports(cluster, steps).await?;

    let progress = mainstay_cli::progress::new_percent_bar();
    let mut current_stage = None;
    for index in 0..steps.len() {
        progress.set_position((index * 100 / steps.len()) as u64);
        let step = &mut steps[index];
        if !step.action.is_write() {
            continue;
        }

        let previous_stage = current_stage.replace(step.stage);
        if previous_stage.is_some_and(|stage| stage != step.stage) {
            tokio::time::sleep(STAGE_PAUSE).await;
        }

        let value = (step.action != UndoAction::Delete).then(|| step.kv.value.clone());
        match cluster.compare_and_swap(&step.kv.key, step.live_mod_revision, value).await? {
            Ok(Some(revision)) => step.write_revision = Some(revision),
            Ok(None) => step.action = UndoAction::Conflict,
            Err(status)
                if matches!(status.code(), Code::InvalidArgument | Code::PermissionDenied) =>
            {
                step.action = UndoAction::Refused;
                step.rejection = Some(status);
            }
            Err(status) => return Err(status.into()),
        }

        if step.write_revision.is_none() && step.old_object.is_some() {
            safety::reapply_safety_rules(steps, live_objects);
        }
    }
    Ok(())
}

/// Reads the restored keys back, and marks those that have been deleted since they were written.
async fn detect_keys_deleted_again(
    cluster: &LiveCluster<'_>,
    selector: &KeySelector,
    steps: &mut [UndoStep],
) -> Result<(), EtcdctlError> {
    let was_put =
        |step: &&mut UndoStep| step.write_revision.is_some() && step.action != UndoAction::Delete;
    let put_steps: BTreeMap<_, _> =
        steps.iter_mut().filter(was_put).map(|step| (step.kv.key.clone(), step)).collect();
    if put_steps.values().any(|step| step.old_object.is_some()) {
        let _spinner =
            mainstay_cli::progress::start_spinner("checking that Kubernetes keeps the objects");
        tokio::time::sleep(SETTLE_TIME).await;
    }

    let mut surviving_keys = BTreeSet::new();
    let record_survivor = |kv: KeyValue| {
        // A later create revision means that the key was deleted and then recreated.
        let is_restored_key = put_steps
            .get(&kv.key)
            .is_some_and(|step| Some(kv.create_revision) <= step.write_revision);
        if is_restored_key
            && ObjectMetadata::decode(&kv.key, &kv.value)
                .is_none_or(|object| !object.is_terminating)
        {
            surviving_keys.insert(kv.key);
        }
        true
    };
    cluster.scan(selector, record_survivor).await?;

    for (key, step) in put_steps {
        if !surviving_keys.contains(&key) {
            step.action = UndoAction::DeletedAgain;
        }
    }
    Ok(())
}

/// Fails if a step did not succeed, or was skipped for a reason that the user must resolve.
fn check_outcome(steps: &[UndoStep]) -> Result<(), EtcdctlError> {
    let has_action = |action| steps.iter().any(|step| step.action == action);
    let first_rejection =
        steps.iter().find_map(|step| Some((&step.kv.key, step.rejection.as_ref()?)));

    Err(match first_rejection {
        Some((key, status)) => to_etcdctl_error(format!(
            "some keys were rejected, such as {}: {}",
            format_key(key),
            status.message()
        )),
        None if has_action(UndoAction::DeletedAgain) => EtcdctlError::general(
            "some keys were deleted again. Find out which client or controller deleted them \
             before you repeat this command. If it was the garbage collector of Kubernetes, \
             restart kube-controller-manager first",
        ),
        None if has_action(UndoAction::Conflict) => EtcdctlError::general(
            "some keys have changed in the meantime or were recreated by a controller; run \
             the command again to make a new plan for them",
        ),
        None if has_action(UndoAction::SkipUnknown) => EtcdctlError::general(
            "some Kubernetes objects are skipped, because they or related objects are encrypted, \
             cannot be decoded, or are not stored under /registry/: restore them with kubectl \
             (docs/guides/archive.md)",
        ),
        None if has_action(UndoAction::SkipOwnerMissing) => EtcdctlError::general(
            "some objects are skipped, because Kubernetes deletes an object without an owner: \
             select their owners too, or restore the owners first. An encrypted owner cannot be \
             identified",
        ),
        None if has_action(UndoAction::SkipClaims) => EtcdctlError::general(
            "some objects are skipped, because stopping pods could delete a claim that is \
             terminating, encrypted, or subject to whenScaled: Delete. Set the volumes' reclaim \
             policy to Retain before you change these objects with kubectl",
        ),
        None => return Ok(()),
    })
}

fn print_steps(session: &Session, steps: &[UndoStep], revision: i64, is_applied: bool) {
    if session.printer.format == OutputFormat::Json {
        let step_to_json = |step: &UndoStep| {
            JsonObjectBuilder::default()
                .text("action", step.action.label())
                .with("key", Json::from_bytes(&step.kv.key))
                .text("effect", step.effect().unwrap_or_default())
                .build()
        };
        let document = JsonObjectBuilder::default()
            .number("revision", revision)
            .with("applied", Json::Bool(is_applied))
            .with("keys", Json::List(steps.iter().map(step_to_json).collect()))
            .build();
        print_line(&document.to_compact_string());
        return;
    }

    let width = steps.iter().map(|step| step.action.label().len()).max().unwrap_or(0);
    for step in steps {
        let effect = step.effect().map(|effect| format!("  ({effect})")).unwrap_or_default();
        print_line(&format!(
            "{:width$}  {}{effect}",
            step.action.label(),
            format_key(&step.kv.key)
        ));
    }

    let count_steps = |action| steps.iter().filter(|step| step.action == action).count();
    let put_count = count_steps(UndoAction::PutBack);
    let overwrite_count = count_steps(UndoAction::Overwrite);
    let delete_count = count_steps(UndoAction::Delete);
    let skip_count = steps.len() - put_count - overwrite_count - delete_count;
    let summary = if is_applied {
        format!(
            "as of revision {revision}: put back {put_count}, overwrote {overwrite_count}, \
             deleted {delete_count}, skipped {skip_count}"
        )
    } else {
        format!(
            "as of revision {revision}: would put back {put_count}, overwrite {overwrite_count}, \
             delete {delete_count}, skip {skip_count}. Nothing was changed (pass --apply)"
        )
    };
    print_line(&summary);
}
