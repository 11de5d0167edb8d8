//! The `move-leader`, `downgrade` and `upgrade` commands.

use mainstay_cli::etcdctl::{DowngradeCommand, MemberIdArgs, TargetVersionArgs};
use mainstay_cli::number::parse_uint;
use mainstay_proto::{etcdserverpb as pb, mainstaypb};
use pb::downgrade_request::DowngradeAction;

use crate::error::{EtcdctlError, require_utf8};
use crate::session::Session;

/// Transfers leadership. One of the endpoints must be the leader's.
pub(crate) async fn run_move_leader(
    session: &Session,
    args: &MemberIdArgs,
) -> Result<(), EtcdctlError> {
    let [target_id] = args.args.as_slice() else {
        return Err(EtcdctlError::bad_args("move-leader command needs 1 argument"));
    };
    let target_id = parse_uint(require_utf8(target_id)?, 16)
        .map_err(|error| EtcdctlError::bad_args(error.to_string()))?;

    let endpoints = session.endpoints();
    let mut last_error = None;
    for endpoint in &endpoints {
        let client = match session.connect_to_endpoint(endpoint).await {
            Ok(client) => client,
            Err(error) => {
                last_error = Some(error);
                continue;
            }
        };

        let mut maintenance = client.maintenance();
        let status =
            match session.with_command_timeout(maintenance.status(pb::StatusRequest {})).await {
                Ok(status) => status.into_inner(),
                Err(error) => {
                    last_error = Some(error);
                    continue;
                }
            };
        let leader_id = status.leader;
        if status.header.is_none_or(|header| header.member_id != leader_id) {
            continue;
        }

        let request = pb::MoveLeaderRequest { target_id };
        let response = session.with_command_timeout(maintenance.move_leader(request)).await?;
        return session.printer.print_move_leader(leader_id, target_id, &response.into_inner());
    }

    // An endpoint that did not respond may be the leader, so its error takes precedence.
    let endpoint_list = endpoints.join(" ");
    let no_leader_error =
        EtcdctlError::bad_args(format!("no leader endpoint given at [{endpoint_list}]"));
    Err(last_error.unwrap_or(no_leader_error))
}

pub(crate) async fn run_downgrade(
    session: &Session,
    command: &DowngradeCommand,
) -> Result<(), EtcdctlError> {
    let (action_name, action) = match command {
        DowngradeCommand::Validate(_) => ("validate", DowngradeAction::Validate),
        DowngradeCommand::Enable(_) => ("enable", DowngradeAction::Enable),
        DowngradeCommand::Cancel => ("cancel", DowngradeAction::Cancel),
    };
    let version = match command {
        DowngradeCommand::Validate(args) | DowngradeCommand::Enable(args) => {
            require_target_version(args)?
        }
        DowngradeCommand::Cancel => "",
    };

    let client = session.connect_to_cluster().await?;
    let request = pb::DowngradeRequest { action: action as i32, version: version.to_owned() };
    let response = session.with_command_timeout(client.maintenance().downgrade(request)).await?;
    session.printer.print_downgrade(action_name, &response.into_inner())
}

fn require_target_version(args: &TargetVersionArgs) -> Result<&str, EtcdctlError> {
    match args.args.as_slice() {
        [] => Err(EtcdctlError::bad_args("TARGET_VERSION not provided")),
        [target] if target.is_empty() => Err(EtcdctlError::bad_args("target version not provided")),
        [target] => require_utf8(target),
        _ => Err(EtcdctlError::bad_args("too many arguments")),
    }
}

/// Prints the member and cluster versions, and anything that blocks an upgrade.
pub(crate) async fn run_upgrade_status(session: &Session) -> Result<(), EtcdctlError> {
    let client = session.connect_to_cluster().await?;
    let result =
        session.call_with_timeout(client.upgrade().status(mainstaypb::StatusRequest {})).await;
    session.printer.print_upgrade_status(&result.map_err(explain_upgrade_error)?.into_inner())
}

/// Raises the cluster version to the lowest version that any member runs.
pub(crate) async fn run_upgrade_finalize(session: &Session) -> Result<(), EtcdctlError> {
    let client = session.connect_to_cluster().await?;
    let result =
        session.call_with_timeout(client.upgrade().finalize(mainstaypb::FinalizeRequest {})).await;
    session.printer.print_upgrade_finalize(&result.map_err(explain_upgrade_error)?.into_inner())
}

/// Replaces `Unimplemented` with a hint, because upstream members lack the upgrade service.
fn explain_upgrade_error(status: tonic::Status) -> EtcdctlError {
    if status.code() == tonic::Code::Unimplemented {
        return EtcdctlError::general(
            "the member at this endpoint does not run Mainstay: use the endpoint of one that does",
        );
    }
    status.into()
}
