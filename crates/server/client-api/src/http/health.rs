//! The health endpoints `/health`, `/livez` and `/readyz`.

use bytes::Bytes;
use http::{Response, StatusCode};
use mainstay_grpc::{Status, errors};
use mainstay_member_runtime::DiskState;
use mainstay_proto::etcdserverpb::{AlarmType, RangeRequest};
use mainstay_types::MemberId;

use super::HttpEndpoints;
use super::request::HttpRequest;
use super::response::{
    CONTENT_TYPE_OPTIONS_HEADER, TEXT_CONTENT_TYPE, ok_response, plain_text_error,
    reject_unless_get,
};
use crate::grpc::ResponseBody;
use crate::local_member::{DISK_FULL_MESSAGE, LocalMember};
use crate::metrics::health::{PROBE_ENDPOINTS, ProbeCheck};

/// Name of the check for stuck threads. Upstream has no such check, so responses list it only when
/// it fails.
const PROGRESS_CHECK: &str = "progress";
/// Name of the check for a full disk, which is listed only when it fails.
const DISK_SPACE_CHECK: &str = "disk_space";
/// Name of the check for completed startup, which is listed only when it fails.
const STARTED_CHECK: &str = "started";

/// Serves a health endpoint. Returns `None` for other paths.
pub(super) async fn handle(
    http: &HttpEndpoints,
    request: &HttpRequest,
) -> Option<Response<ResponseBody>> {
    let path = request.path();
    if path == "/health" {
        return Some(match reject_unless_get(request) {
            Some(refusal) => refusal,
            None => handle_health(http, request).await,
        });
    }

    for (endpoint_index, (endpoint, checks)) in PROBE_ENDPOINTS.iter().enumerate() {
        let Some(path_suffix) = path.strip_prefix('/').and_then(|path| path.strip_prefix(endpoint))
        else {
            continue;
        };

        // `/readyz` runs all checks that are not excluded, and `/readyz/NAME` runs a single one.
        let check_name = path_suffix.strip_prefix('/');
        let check_indices: Vec<usize> = match (path_suffix, check_name) {
            ("", _) => {
                let excluded_names: Vec<String> = request.query("exclude").collect();
                let is_included = |index: &usize| {
                    !excluded_names.iter().any(|name| name == checks[*index].name())
                };
                (0..checks.len()).filter(is_included).collect()
            }
            (_, Some(name)) => {
                (0..checks.len()).filter(|index| checks[*index].name() == name).collect()
            }
            _ => return None,
        };
        if !path_suffix.is_empty() && check_indices.is_empty() {
            return None;
        }
        if let Some(refusal) = reject_unless_get(request) {
            return Some(refusal);
        }

        let is_check_enabled = |name: &str| {
            path_suffix.is_empty()
                && !request.query("exclude").any(|excluded_name| excluded_name == name)
        };
        let is_liveness_probe = *endpoint == "livez";
        let problems = [
            (DISK_SPACE_CHECK, diagnose_full_disk(&http.member, is_liveness_probe)),
            (PROGRESS_CHECK, diagnose_stuck_threads(&http.member, is_liveness_probe)),
            (STARTED_CHECK, diagnose_startup(http, is_liveness_probe)),
        ];
        let failures: String = problems
            .into_iter()
            .filter(|(name, _)| is_check_enabled(name))
            .filter_map(|(name, reason)| Some(format!("[-]{name} failed: {}\n", reason?)))
            .collect();
        // Respond immediately, because the other checks would wait for the disk or a stuck thread.
        if !failures.is_empty() {
            return Some(plain_text_error(StatusCode::SERVICE_UNAVAILABLE, &failures));
        }
        return Some(run_checks(http, request, endpoint_index, &check_indices).await);
    }
    None
}

/// Returns a failure reason if a full disk makes the member unready. A member that the cluster
/// needs stays ready, as it does during a NOSPACE alarm, so that deletions can still reach it.
fn diagnose_full_disk(member: &LocalMember, is_liveness_probe: bool) -> Option<String> {
    let is_disk_full = member.disk_state() == DiskState::FullAndNotNeeded;
    let is_failing = !is_liveness_probe && is_disk_full;
    is_failing.then(|| DISK_FULL_MESSAGE.to_owned())
}

/// Returns a readiness failure reason until the member accepts clients, since startup may still
/// fail, for example in the initial corruption check.
fn diagnose_startup(http: &HttpEndpoints, is_liveness_probe: bool) -> Option<String> {
    let is_failing = !is_liveness_probe && !*http.accepts_clients.borrow();
    is_failing.then(|| "this member does not accept clients yet".to_owned())
}

/// Returns a failure reason that lists the stuck threads, if any. A liveness probe fails only after
/// a minute, because most stalls resolve themselves.
fn diagnose_stuck_threads(member: &LocalMember, is_liveness_probe: bool) -> Option<String> {
    let stuck_threads = member.stats().stuck.load();
    let is_failing = if is_liveness_probe {
        stuck_threads.fails_liveness
    } else {
        !stuck_threads.names.is_empty()
    };
    is_failing.then(|| format!("stuck threads: {}", stuck_threads.names.join(", ")))
}

async fn run_checks(
    http: &HttpEndpoints,
    request: &HttpRequest,
    endpoint_index: usize,
    check_indices: &[usize],
) -> Response<ResponseBody> {
    let (_, checks) = PROBE_ENDPOINTS[endpoint_index];
    let mut report = String::new();
    let mut has_failed = false;
    for index in check_indices.iter().copied() {
        let name = checks[index].name();
        let counters = &http.registry.health.checks[endpoint_index][index];
        match run_check(&http.member, checks[index]).await {
            Ok(()) => {
                report.push_str(&format!("[+]{name} ok\n"));
                counters.success.inc();
                counters.last_result.set(1);
            }
            Err(reason) => {
                report.push_str(&format!("[-]{name} failed: {reason}\n"));
                counters.failures.inc();
                counters.last_result.set(0);
                has_failed = true;
            }
        }
    }

    if has_failed {
        return plain_text_error(StatusCode::SERVICE_UNAVAILABLE, &report);
    }

    if request.query("verbose").next().is_none() {
        report.clear();
    }
    report.push_str("ok\n");
    let mut response = ok_response(TEXT_CONTENT_TYPE, report);
    response
        .headers_mut()
        .insert(CONTENT_TYPE_OPTIONS_HEADER, http::HeaderValue::from_static("nosniff"));
    response
}

/// Reason why a check fails.
#[derive(Debug, thiserror::Error)]
enum HealthCheckError {
    #[error("alarm activated: CORRUPT")]
    Corrupt,
    #[error("not supported for learner")]
    Learner,
    #[error("{}", .0.message)]
    Call(#[from] Status),
}

async fn run_check(member: &LocalMember, check: ProbeCheck) -> Result<(), HealthCheckError> {
    match check {
        ProbeCheck::DataCorruption => {
            let alarms = member.alarms();
            let is_corrupt = alarms.iter().any(|alarm| alarm.alarm() == AlarmType::Corrupt);
            if is_corrupt { Err(HealthCheckError::Corrupt) } else { Ok(()) }
        }
        ProbeCheck::SerializableRead => Ok(read_one_key(member, true).await?),
        ProbeCheck::LinearizableRead => Ok(read_one_key(member, false).await?),
        ProbeCheck::NonLearner => {
            if member.is_learner() {
                Err(HealthCheckError::Learner)
            } else {
                Ok(())
            }
        }
    }
}

/// Reads one key, as a client would.
async fn read_one_key(member: &LocalMember, is_serializable: bool) -> Result<(), Status> {
    let read_future = async {
        if !is_serializable {
            member.read_barrier().await?;
            // A single-voter cluster serves reads without touching the WAL, so check separately
            // that its disk is not hanging.
            member.wait_until_persisted().await?;
        }

        // Upstream reads the empty key. The smallest valid key is the equivalent here.
        let request = RangeRequest {
            key: Bytes::from_static(b"\0"),
            limit: 1,
            keys_only: true,
            serializable: is_serializable,
            ..RangeRequest::default()
        };
        member.probe_range(request).await
    };

    let timeout = member.request_timeout();
    match tokio::time::timeout(timeout, read_future).await {
        Ok(result) => result,
        Err(_) => Err(errors::TIMEOUT.status()),
    }
}

async fn handle_health(http: &HttpEndpoints, request: &HttpRequest) -> Response<ResponseBody> {
    let counters = &http.registry.health;
    match find_health_problem(http, request).await {
        None => {
            counters.success.inc();
            ok_response(TEXT_CONTENT_TYPE, r#"{"health":"true","reason":""}"#)
        }
        Some(reason) => {
            counters.failures.inc();
            let reason = serde_json::Value::from(reason);
            let body = format!(r#"{{"health":"false","reason":{reason}}}"#);
            tracing::warn!(output = body, "/health error");
            plain_text_error(StatusCode::SERVICE_UNAVAILABLE, &body)
        }
    }
}

/// Returns the reason why the member is unhealthy, or `None` if it is healthy.
async fn find_health_problem(http: &HttpEndpoints, request: &HttpRequest) -> Option<String> {
    let member = &http.member;
    let excluded_names: Vec<String> = request.query("exclude").collect();
    let is_serializable = request.query("serializable").next().is_some_and(|value| value == "true");

    for alarm in member.alarms() {
        let name = match alarm.alarm() {
            AlarmType::Nospace => "NOSPACE",
            AlarmType::Corrupt => "CORRUPT",
            AlarmType::None => "UNKNOWN",
        };
        if !excluded_names.iter().any(|excluded_name| excluded_name == name) {
            tracing::warn!(alarm = name, "serving /health false due to an alarm");
            return Some(format!("ALARM {name}"));
        }
    }

    if !is_serializable && member.raft_status().leader == MemberId::NONE {
        tracing::warn!("serving /health false; no leader");
        return Some("RAFT NO LEADER".to_owned());
    }

    // Older pod manifests use `/health?serializable=true` as their liveness probe, so treat it as
    // one.
    if let Some(reason) = diagnose_full_disk(member, is_serializable)
        .or_else(|| diagnose_startup(http, is_serializable))
    {
        return Some(reason);
    }
    if let Some(reason) = diagnose_stuck_threads(member, is_serializable) {
        return Some(format!("RANGE ERROR:{reason}"));
    }

    let message = read_one_key(member, is_serializable).await.err()?.message;
    tracing::warn!(error = &*message, "serving /health false; Range fails");
    Some(format!("RANGE ERROR:{message}"))
}
