//! Commands `member list`, `endpoint`, `alarm` and `defrag`.

use std::future::{Future, poll_fn};
use std::task::Poll;
use std::time::Instant;

use mainstay_client::Client;
use mainstay_proto::etcdserverpb as pb;
use mainstay_types::format_duration;

use crate::error::{BAD_FEATURE, Failure, status_text};
use crate::output::{Health, print_error, print_line};
use crate::session::Session;
use mainstay_cli::etcdctl::{EndpointHashKv, Endpoints, MemberList};

pub(crate) async fn member_list(session: &Session, line: &MemberList) -> Result<(), Failure> {
    let linearizable = match line.consistency.as_str() {
        "l" => true,
        "s" => false,
        other => {
            return Err(Failure::new(BAD_FEATURE, format!("unknown consistency flag {other:?}")));
        }
    };
    let client = session.client().await?;
    let request = pb::MemberListRequest { linearizable };
    let answer = session.with_command_timeout(client.cluster().member_list(request)).await?;
    session.printer.member_list(&answer.into_inner())
}

/// Returns the given endpoints, or with `--cluster` those of all members.
async fn endpoints(session: &Session, line: &Endpoints) -> Result<Vec<String>, Failure> {
    if !line.cluster {
        return Ok(session.endpoints());
    }
    Ok(members(session).await?.into_iter().flat_map(|m| m.client_ur_ls).collect())
}

/// Lists all members, for their endpoints.
async fn members(session: &Session) -> Result<Vec<pb::Member>, Failure> {
    let listing = async {
        let client = session.client().await?;
        let request = pb::MemberListRequest { linearizable: true };
        session.with_command_timeout(client.cluster().member_list(request)).await
    };
    let members = listing.await.map_err(|Failure { code, message, usage }| {
        let message = format!("failed to fetch endpoints from etcd cluster member list: {message}");
        Failure { code, message, usage }
    })?;
    Ok(members.into_inner().members)
}

/// Returns the endpoints like [`endpoints`], but with `--cluster` those of the leader come last. So
/// the leader's clients are disturbed only once, when the other members have finished.
async fn endpoints_leader_last(
    session: &Session,
    line: &Endpoints,
) -> Result<Vec<String>, Failure> {
    if !line.cluster {
        return Ok(session.endpoints());
    }
    let mut members = members(session).await?;
    let mut leader = None;
    for endpoint in members.iter().flat_map(|member| &member.client_ur_ls) {
        // An endpoint that does not answer is reported when its turn comes.
        let Ok(client) = session.connect(endpoint).await else { continue };
        let asked =
            session.with_command_timeout(client.maintenance().status(pb::StatusRequest {})).await;
        if let Ok(status) = asked
            && status.get_ref().leader != 0
        {
            leader = Some(status.get_ref().leader);
            break;
        }
    }
    // The sort is stable, so the other members keep the list's order.
    members.sort_by_key(|member| Some(member.id) == leader);
    Ok(members.into_iter().flat_map(|member| member.client_ur_ls).collect())
}

/// Checks all endpoints concurrently, and shows them in the order of their replies.
pub(crate) async fn health(session: &Session, line: &Endpoints) -> Result<(), Failure> {
    let endpoints = endpoints(session, line).await?;
    let asking = endpoints.into_iter().map(|endpoint| health_of(session, endpoint));
    let all = collect_as_completed(asking).await;
    session.printer.health(&all)?;
    if all.iter().any(|h| h.error.is_some()) {
        return Err(Failure::error("unhealthy cluster"));
    }
    Ok(())
}

/// Runs all futures concurrently, and returns their results in the order in which they end.
async fn collect_as_completed<T>(work: impl Iterator<Item = impl Future<Output = T>>) -> Vec<T> {
    let mut running: Vec<_> = work.map(Box::pin).collect();
    let mut ended = Vec::with_capacity(running.len());
    poll_fn(|context| {
        running.retain_mut(|future| match future.as_mut().poll(context) {
            Poll::Ready(value) => {
                ended.push(value);
                false
            }
            Poll::Pending => true,
        });
        if running.is_empty() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    ended
}

async fn health_of(session: &Session, endpoint: String) -> Health {
    let begun = Instant::now();
    let error = match session.connect(&endpoint).await {
        Err(failure) => Some(failure.message),
        Ok(client) => match session.with_command_timeout(probe(&client)).await {
            Ok(alarms) if alarms.is_empty() => None,
            Ok(alarms) => Some(format!("Active Alarm(s): {alarms}")),
            Err(failure) => Some(failure.message),
        },
    };
    Health { endpoint, took: begun.elapsed(), error }
}

/// Reads a key linearizably, then returns the names of the active alarms.
async fn probe(client: &Client) -> Result<String, tonic::Status> {
    let request = pb::RangeRequest { key: "health".into(), ..Default::default() };
    match client.kv().range(request).await {
        // A refusal for lack of permission also proves that the member is healthy.
        Err(status) if status.code() != tonic::Code::PermissionDenied => return Err(status),
        _ => {}
    }
    let alarms = client.maintenance().alarm(pb::AlarmRequest::default()).await?.into_inner().alarms;
    let name = |a: &pb::AlarmMember| match pb::AlarmType::try_from(a.alarm) {
        Ok(pb::AlarmType::Nospace) => "NOSPACE ",
        Ok(pb::AlarmType::Corrupt) => "CORRUPT ",
        _ => "UNKNOWN ",
    };
    Ok(alarms.iter().map(name).collect())
}

pub(crate) async fn status(session: &Session, line: &Endpoints) -> Result<(), Failure> {
    let mut all = Vec::new();
    let mut failed = None;
    for endpoint in endpoints(session, line).await? {
        let result = match session.connect(&endpoint).await {
            Err(failure) => Err(failure),
            Ok(client) => {
                session
                    .with_command_timeout(client.maintenance().status(pb::StatusRequest {}))
                    .await
            }
        };
        match result {
            Ok(answer) => all.push((endpoint, answer.into_inner())),
            Err(failure) => {
                let why = &failure.message;
                print_error(&format!("Failed to get the status of endpoint {endpoint} ({why})"));
                failed = Some(failure);
            }
        }
    }
    session.printer.status(&all)?;
    failed.map_or(Ok(()), |_| Err(Failure::error("")))
}

pub(crate) async fn hash_kv(session: &Session, line: &EndpointHashKv) -> Result<(), Failure> {
    let revision = line.rev;
    let mut all = Vec::new();
    let mut failed = None;
    for endpoint in endpoints(session, &line.endpoints).await? {
        let result = match session.connect(&endpoint).await {
            Err(failure) => Err(failure),
            Ok(client) => {
                session
                    .with_command_timeout(
                        client.maintenance().hash_kv(pb::HashKvRequest { revision }),
                    )
                    .await
            }
        };
        match result {
            Ok(answer) => all.push((endpoint, answer.into_inner())),
            Err(failure) => {
                print_error(&format!(
                    "Failed to get the hash of endpoint {endpoint} ({})",
                    failure.message
                ));
                failed = Some(failure);
            }
        }
    }
    session.printer.hash_kv(&all)?;
    failed.map_or(Ok(()), Err)
}

pub(crate) async fn alarm_list(session: &Session) -> Result<(), Failure> {
    let client = session.client().await?;
    let answer = session
        .with_command_timeout(client.maintenance().alarm(pb::AlarmRequest::default()))
        .await?;
    session.printer.alarms(&answer.into_inner())
}

pub(crate) async fn alarm_disarm(session: &Session) -> Result<(), Failure> {
    let client = session.client().await?;
    let mut maintenance = client.maintenance();
    let answer = session
        .with_command_timeout(async {
            let raised = maintenance.alarm(pb::AlarmRequest::default()).await?.into_inner();
            // The result joins the replies of several calls, so it has no header.
            let mut disarmed = pb::AlarmResponse::default();
            for alarm in raised.alarms {
                let request = pb::AlarmRequest {
                    action: pb::alarm_request::AlarmAction::Deactivate as i32,
                    member_id: alarm.member_id,
                    alarm: alarm.alarm,
                };
                let answer = maintenance.alarm(request).await?.into_inner();
                disarmed.alarms.extend(answer.alarms);
            }
            Ok(disarmed)
        })
        .await?;
    session.printer.alarms(&answer)
}

pub(crate) async fn defrag(session: &Session, line: &Endpoints) -> Result<(), Failure> {
    let mut failed = false;
    for endpoint in endpoints_leader_last(session, line).await? {
        let begun = Instant::now();
        // A large file takes longer than the default timeout, which therefore applies only if it
        // was given.
        let result = match session.connect(&endpoint).await {
            Err(failure) => Err(failure.message),
            Ok(client) => {
                let mut maintenance = client.maintenance();
                let work = maintenance.defragment(pb::DefragmentRequest {});
                if session.has_command_timeout {
                    session.with_command_timeout(work).await.map(drop).map_err(|f| f.message)
                } else {
                    work.await.map(drop).map_err(|s| status_text(&s))
                }
            }
        };
        let took = format_duration(begun.elapsed());
        match result {
            Ok(()) => {
                print_line(&format!("Finished defragmenting etcd member[{endpoint}]. took {took}"))
            }
            Err(why) => {
                print_error(&format!(
                    "Failed to defragment etcd member[{endpoint}]. took {took}. ({why})"
                ));
                failed = true;
            }
        }
    }
    if failed { Err(Failure::error("")) } else { Ok(()) }
}
