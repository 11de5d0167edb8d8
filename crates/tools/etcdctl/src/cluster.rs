//! The `member list`, `endpoint`, `alarm` and `defrag` commands.

use std::future::{Future, poll_fn};
use std::task::Poll;
use std::time::Instant;

use mainstay_cli::etcdctl::{EndpointHashKvArgs, EndpointSelectionArgs, MemberListArgs};
use mainstay_client::Client;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::format_duration;

use crate::error::{EXIT_BAD_FEATURE, EtcdctlError, format_grpc_status};
use crate::output::{EndpointHealth, print_error, print_line};
use crate::session::Session;

pub(crate) async fn run_member_list(
    session: &Session,
    args: &MemberListArgs,
) -> Result<(), EtcdctlError> {
    let is_linearizable = match args.consistency.as_str() {
        "l" => true,
        "s" => false,
        other => {
            return Err(EtcdctlError::new(
                EXIT_BAD_FEATURE,
                format!("unknown consistency flag {other:?}"),
            ));
        }
    };

    let client = session.connect_to_cluster().await?;
    let request = pb::MemberListRequest { linearizable: is_linearizable };
    let response = session.with_command_timeout(client.cluster().member_list(request)).await?;
    session.printer.print_member_list(&response.into_inner())
}

/// Returns the configured endpoints or, with `--cluster`, the client URLs of all members.
async fn select_endpoints(
    session: &Session,
    args: &EndpointSelectionArgs,
) -> Result<Vec<String>, EtcdctlError> {
    if !args.cluster {
        return Ok(session.endpoints());
    }
    Ok(fetch_members(session).await?.into_iter().flat_map(|member| member.client_ur_ls).collect())
}

/// Fetches the member list from which `--cluster` takes its endpoints.
async fn fetch_members(session: &Session) -> Result<Vec<pb::Member>, EtcdctlError> {
    let list_future = async {
        let client = session.connect_to_cluster().await?;
        let request = pb::MemberListRequest { linearizable: true };
        session.with_command_timeout(client.cluster().member_list(request)).await
    };

    let response = list_future.await.map_err(|EtcdctlError { exit_code, message, usage }| {
        let message = format!("failed to fetch endpoints from etcd cluster member list: {message}");
        EtcdctlError { exit_code, message, usage }
    })?;
    Ok(response.into_inner().members)
}

/// Like [`select_endpoints`], but with `--cluster` the leader's endpoints come last, so that the
/// leader's clients are disrupted only once, after the other members have finished.
async fn select_endpoints_leader_last(
    session: &Session,
    args: &EndpointSelectionArgs,
) -> Result<Vec<String>, EtcdctlError> {
    if !args.cluster {
        return Ok(session.endpoints());
    }

    let mut members = fetch_members(session).await?;
    let mut leader_id = None;
    for endpoint in members.iter().flat_map(|member| &member.client_ur_ls) {
        // Skip unreachable endpoints here. The caller reports them when it connects.
        let Ok(client) = session.connect_to_endpoint(endpoint).await else { continue };
        let status_result =
            session.with_command_timeout(client.maintenance().status(pb::StatusRequest {})).await;
        if let Ok(status) = status_result
            && status.get_ref().leader != 0
        {
            leader_id = Some(status.get_ref().leader);
            break;
        }
    }

    // The sort is stable, so the other members keep the list's order.
    members.sort_by_key(|member| Some(member.id) == leader_id);
    Ok(members.into_iter().flat_map(|member| member.client_ur_ls).collect())
}

/// Checks all endpoints concurrently, and prints the results in order of completion.
pub(crate) async fn run_endpoint_health(
    session: &Session,
    args: &EndpointSelectionArgs,
) -> Result<(), EtcdctlError> {
    let endpoints = select_endpoints(session, args).await?;
    let health_checks =
        endpoints.into_iter().map(|endpoint| check_endpoint_health(session, endpoint));
    let results = collect_as_completed(health_checks).await;

    session.printer.print_health(&results)?;
    if results.iter().any(|health| health.error.is_some()) {
        return Err(EtcdctlError::general("unhealthy cluster"));
    }
    Ok(())
}

/// Runs all futures concurrently, and returns their results in order of completion.
async fn collect_as_completed<T>(futures: impl Iterator<Item = impl Future<Output = T>>) -> Vec<T> {
    let mut pending_futures: Vec<_> = futures.map(Box::pin).collect();
    let mut results = Vec::with_capacity(pending_futures.len());

    poll_fn(|context| {
        pending_futures.retain_mut(|future| match future.as_mut().poll(context) {
            Poll::Ready(value) => {
                results.push(value);
                false
            }
            Poll::Pending => true,
        });
        if pending_futures.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    results
}

async fn check_endpoint_health(session: &Session, endpoint: String) -> EndpointHealth {
    let start_time = Instant::now();
    let error = match session.connect_to_endpoint(&endpoint).await {
        Err(error) => Some(error.message),
        Ok(client) => match session.with_command_timeout(probe_health(&client)).await {
            Ok(alarms) if alarms.is_empty() => None,
            Ok(alarms) => Some(format!("Active Alarm(s): {alarms}")),
            Err(error) => Some(error.message),
        },
    };
    EndpointHealth { endpoint, elapsed: start_time.elapsed(), error }
}

/// Reads a key linearizably, then returns the names of the active alarms.
async fn probe_health(client: &Client) -> Result<String, tonic::Status> {
    let request = pb::RangeRequest { key: "health".into(), ..Default::default() };
    match client.kv().range(request).await {
        // A permission error also proves that the member is healthy.
        Err(status) if status.code() != tonic::Code::PermissionDenied => return Err(status),
        _ => {}
    }

    let alarms = client.maintenance().alarm(pb::AlarmRequest::default()).await?.into_inner().alarms;
    let alarm_name = |alarm: &pb::AlarmMember| match pb::AlarmType::try_from(alarm.alarm) {
        Ok(pb::AlarmType::Nospace) => "NOSPACE ",
        Ok(pb::AlarmType::Corrupt) => "CORRUPT ",
        _ => "UNKNOWN ",
    };
    Ok(alarms.iter().map(alarm_name).collect())
}

pub(crate) async fn run_endpoint_status(
    session: &Session,
    args: &EndpointSelectionArgs,
) -> Result<(), EtcdctlError> {
    let mut responses = Vec::new();
    let mut has_failed = false;
    for endpoint in select_endpoints(session, args).await? {
        let result = match session.connect_to_endpoint(&endpoint).await {
            Err(error) => Err(error),
            Ok(client) => {
                session
                    .with_command_timeout(client.maintenance().status(pb::StatusRequest {}))
                    .await
            }
        };

        match result {
            Ok(response) => responses.push((endpoint, response.into_inner())),
            Err(error) => {
                let reason = &error.message;
                print_error(&format!("Failed to get the status of endpoint {endpoint} ({reason})"));
                has_failed = true;
            }
        }
    }

    session.printer.print_endpoint_status(&responses)?;
    if has_failed { Err(EtcdctlError::general("")) } else { Ok(()) }
}

pub(crate) async fn run_endpoint_hash_kv(
    session: &Session,
    args: &EndpointHashKvArgs,
) -> Result<(), EtcdctlError> {
    let mut responses = Vec::new();
    let mut last_error = None;
    for endpoint in select_endpoints(session, &args.endpoints).await? {
        let result = match session.connect_to_endpoint(&endpoint).await {
            Err(error) => Err(error),
            Ok(client) => {
                let request = pb::HashKvRequest { revision: args.rev };
                session.with_command_timeout(client.maintenance().hash_kv(request)).await
            }
        };

        match result {
            Ok(response) => responses.push((endpoint, response.into_inner())),
            Err(error) => {
                print_error(&format!(
                    "Failed to get the hash of endpoint {endpoint} ({})",
                    error.message
                ));
                last_error = Some(error);
            }
        }
    }

    session.printer.print_hash_kv(&responses)?;
    last_error.map_or(Ok(()), Err)
}

pub(crate) async fn run_alarm_list(session: &Session) -> Result<(), EtcdctlError> {
    let client = session.connect_to_cluster().await?;
    let response = session
        .with_command_timeout(client.maintenance().alarm(pb::AlarmRequest::default()))
        .await?;
    session.printer.print_alarms(&response.into_inner())
}

pub(crate) async fn run_alarm_disarm(session: &Session) -> Result<(), EtcdctlError> {
    let client = session.connect_to_cluster().await?;
    let mut maintenance = client.maintenance();
    let response = session
        .with_command_timeout(async {
            let list_response = maintenance.alarm(pb::AlarmRequest::default()).await?.into_inner();

            // This merges the responses of several calls, so it has no header.
            let mut merged_response = pb::AlarmResponse::default();
            for alarm in list_response.alarms {
                let request = pb::AlarmRequest {
                    action: pb::alarm_request::AlarmAction::Deactivate as i32,
                    member_id: alarm.member_id,
                    alarm: alarm.alarm,
                };
                let response = maintenance.alarm(request).await?.into_inner();
                merged_response.alarms.extend(response.alarms);
            }
            Ok(merged_response)
        })
        .await?;

    session.printer.print_alarms(&response)
}

pub(crate) async fn run_defrag(
    session: &Session,
    args: &EndpointSelectionArgs,
) -> Result<(), EtcdctlError> {
    let mut has_failed = false;
    for endpoint in select_endpoints_leader_last(session, args).await? {
        let start_time = Instant::now();
        // Defragmenting a large database takes longer than the default timeout, so the timeout
        // applies only if it was set explicitly.
        let result = match session.connect_to_endpoint(&endpoint).await {
            Err(error) => Err(error.message),
            Ok(client) => {
                let mut maintenance = client.maintenance();
                let defrag_call = maintenance.defragment(pb::DefragmentRequest {});
                if session.has_command_timeout {
                    session
                        .with_command_timeout(defrag_call)
                        .await
                        .map(drop)
                        .map_err(|error| error.message)
                } else {
                    defrag_call.await.map(drop).map_err(|status| format_grpc_status(&status))
                }
            }
        };

        let elapsed = format_duration(start_time.elapsed());
        match result {
            Ok(()) => print_line(&format!(
                "Finished defragmenting etcd member[{endpoint}]. took {elapsed}"
            )),
            Err(reason) => {
                print_error(&format!(
                    "Failed to defragment etcd member[{endpoint}]. took {elapsed}. ({reason})"
                ));
                has_failed = true;
            }
        }
    }

    if has_failed { Err(EtcdctlError::general("")) } else { Ok(()) }
}
