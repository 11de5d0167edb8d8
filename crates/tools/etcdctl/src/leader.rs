//! Commands `move-leader`, `downgrade` and `upgrade`.

use mainstay_proto::{etcdserverpb as pb, mainstaypb};
use pb::downgrade_request::DowngradeAction;

use crate::error::{Failure, text};
use crate::session::Session;
use mainstay_cli::etcdctl::{Downgrade, MemberId, TargetVersion};
use mainstay_cli::number::parse_uint;

/// Transfers leadership. One of the endpoints must be the leader's.
pub(crate) async fn move_leader(session: &Session, line: &MemberId) -> Result<(), Failure> {
    let [target] = line.args.as_slice() else {
        return Err(Failure::bad_args("move-leader command needs 1 argument"));
    };
    let target = parse_uint(text(target)?, 16).map_err(|e| Failure::bad_args(e.to_string()))?;
    let endpoints = session.endpoints();
    let mut failed = None;
    for endpoint in &endpoints {
        let client = match session.connect(endpoint).await {
            Ok(client) => client,
            Err(failure) => {
                failed = Some(failure);
                continue;
            }
        };
        let mut maintenance = client.maintenance();
        let status =
            match session.with_command_timeout(maintenance.status(pb::StatusRequest {})).await {
                Ok(status) => status.into_inner(),
                Err(failure) => {
                    failed = Some(failure);
                    continue;
                }
            };
        let leader = status.leader;
        if status.header.is_none_or(|header| header.member_id != leader) {
            continue;
        }
        let request = pb::MoveLeaderRequest { target_id: target };
        let answer = session.with_command_timeout(maintenance.move_leader(request)).await?;
        return session.printer.move_leader(leader, target, &answer.into_inner());
    }
    // An endpoint that did not answer may be the leader's, so its error comes first.
    let given = endpoints.join(" ");
    let none = Failure::bad_args(format!("no leader endpoint given at [{given}]"));
    Err(failed.unwrap_or(none))
}

pub(crate) async fn downgrade(session: &Session, line: &Downgrade) -> Result<(), Failure> {
    let (name, action, version) = match line {
        Downgrade::Validate(line) => ("validate", DowngradeAction::Validate, target(line)?),
        Downgrade::Enable(line) => ("enable", DowngradeAction::Enable, target(line)?),
        Downgrade::Cancel => ("cancel", DowngradeAction::Cancel, ""),
    };
    let client = session.client().await?;
    let request = pb::DowngradeRequest { action: action as i32, version: version.to_owned() };
    let answer = session.with_command_timeout(client.maintenance().downgrade(request)).await?;
    session.printer.downgrade(name, &answer.into_inner())
}

fn target(line: &TargetVersion) -> Result<&str, Failure> {
    match line.args.as_slice() {
        [] => Err(Failure::bad_args("TARGET_VERSION not provided")),
        [target] if target.is_empty() => Err(Failure::bad_args("target version not provided")),
        [target] => text(target),
        _ => Err(Failure::bad_args("too many arguments")),
    }
}

/// Shows the versions of the members and the cluster, and what prevents an upgrade.
pub(crate) async fn upgrade_status(session: &Session) -> Result<(), Failure> {
    let client = session.client().await?;
    let answer = session.call(client.upgrade().status(mainstaypb::StatusRequest {})).await;
    session.printer.upgrade(&answer.map_err(not_ours)?.into_inner())
}

/// Raises the cluster's version to the lowest of its members'.
pub(crate) async fn upgrade_finalize(session: &Session) -> Result<(), Failure> {
    let client = session.client().await?;
    let answer = session.call(client.upgrade().finalize(mainstaypb::FinalizeRequest {})).await;
    session.printer.finalized(&answer.map_err(not_ours)?.into_inner())
}

/// Explains the error of an etcd member, which lacks these calls.
fn not_ours(status: tonic::Status) -> Failure {
    if status.code() == tonic::Code::Unimplemented {
        return Failure::error(
            "the member at this endpoint does not run Mainstay: use the endpoint of one that does",
        );
    }
    status.into()
}
