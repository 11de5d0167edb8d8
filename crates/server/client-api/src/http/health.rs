//! The health endpoints `/health`, `/livez` and `/readyz`.

use bytes::Bytes;
use http::{Response, StatusCode};
use mainstay_grpc::{Status, errors};
use mainstay_member_runtime::DiskState;
use mainstay_proto::etcdserverpb::{AlarmType, RangeRequest};
use mainstay_types::MemberId;

use super::Http;
use super::request::HttpRequest;
use super::response::{SNIFF, TEXT, error, only_get, with_type};
use crate::authz::Authorized;
use crate::grpc::Body;
use crate::member::{DISK_IS_FULL, MemberApi};
use crate::metrics::health::{Check, ENDPOINTS};

/// Name of the check for stuck threads. etcd has no such check, so it shows only when it fails.
const PROGRESS: &str = "progress";
/// Name of the check for a full disk, which also shows only when it fails.
const DISK_SPACE: &str = "disk_space";
/// Name of the check for the end of the start, which also shows only when it fails.
const STARTED: &str = "started";

/// Answers a health endpoint. Returns `None` for other paths.
pub(super) async fn handle<M: MemberApi>(
    http: &Http<M>,
    asked: &HttpRequest,
) -> Option<Response<Body>> {
    let path = asked.path();
    if path == "/health" {
        return Some(match only_get(asked) {
            Some(refusal) => refusal,
            None => health(http, asked).await,
        });
    }
    for (position, (endpoint, checks)) in ENDPOINTS.iter().enumerate() {
        let Some(rest) = path.strip_prefix('/').and_then(|path| path.strip_prefix(endpoint)) else {
            continue;
        };
        let named = rest.strip_prefix('/');
        let chosen: Vec<usize> = match (rest, named) {
            ("", _) => {
                let excluded: Vec<String> = asked.query("exclude").collect();
                let keep = |n: &usize| !excluded.iter().any(|name| name == checks[*n].name());
                (0..checks.len()).filter(keep).collect()
            }
            (_, Some(name)) => (0..checks.len()).filter(|n| checks[*n].name() == name).collect(),
            _ => return None,
        };
        if !rest.is_empty() && chosen.is_empty() {
            return None;
        }
        if let Some(refusal) = only_get(asked) {
            return Some(refusal);
        }
        let is_checked =
            |name: &str| rest.is_empty() && !asked.query("exclude").any(|out| out == name);
        let is_liveness = *endpoint == "livez";
        let problems = [
            (DISK_SPACE, full_disk(&http.member, is_liveness)),
            (PROGRESS, stuck_threads(&http.member, is_liveness)),
            (STARTED, starting(http, is_liveness)),
        ];
        let failures: String = problems
            .into_iter()
            .filter(|(name, _)| is_checked(name))
            .filter_map(|(name, why)| Some(format!("[-]{name} failed: {}\n", why?)))
            .collect();
        // Answered at once, because the other checks would wait for the disk or the stuck thread.
        if !failures.is_empty() {
            return Some(error(StatusCode::SERVICE_UNAVAILABLE, &failures));
        }
        return Some(run(http, asked, position, &chosen).await);
    }
    None
}

/// Says why a member with a full disk is not ready. A member that the cluster needs stays
/// ready, as under the alarm of a quota, so that deletions reach it.
fn full_disk<M: MemberApi>(member: &M, is_liveness: bool) -> Option<String> {
    let is_full = member.disk_state() == DiskState::NotNeeded;
    let fails = !is_liveness && is_full;
    fails.then(|| DISK_IS_FULL.to_owned())
}

/// Says why a member is not ready before it accepts clients. Its initial corruption check may still
/// fail, for example.
fn starting<M: MemberApi>(http: &Http<M>, is_liveness: bool) -> Option<String> {
    let fails = !is_liveness && !*http.accepts_clients.borrow();
    fails.then(|| "this member does not accept clients yet".to_owned())
}

/// Names the stuck threads, if there are any. A liveness probe fails only after a minute, because
/// most stalls end by themselves.
fn stuck_threads<M: MemberApi>(member: &M, is_liveness: bool) -> Option<String> {
    let stuck = member.stats().stuck.load();
    let fails = if is_liveness { stuck.is_long } else { !stuck.names.is_empty() };
    fails.then(|| format!("stuck threads: {}", stuck.names.join(", ")))
}

async fn run<M: MemberApi>(
    http: &Http<M>,
    asked: &HttpRequest,
    endpoint: usize,
    chosen: &[usize],
) -> Response<Body> {
    let (_, checks) = ENDPOINTS[endpoint];
    let mut lines = String::new();
    let mut failed = false;
    for n in chosen.iter().copied() {
        let name = checks[n].name();
        let counters = &http.registry.health.checks[endpoint][n];
        match check(&http.member, checks[n]).await {
            Ok(()) => {
                lines.push_str(&format!("[+]{name} ok\n"));
                counters.success.inc();
                counters.last.set(1);
            }
            Err(why) => {
                lines.push_str(&format!("[-]{name} failed: {why}\n"));
                counters.failures.inc();
                counters.last.set(0);
                failed = true;
            }
        }
    }
    if failed {
        return error(StatusCode::SERVICE_UNAVAILABLE, &lines);
    }
    if asked.query("verbose").next().is_none() {
        lines.clear();
    }
    lines.push_str("ok\n");
    let mut response = with_type(TEXT, lines);
    response.headers_mut().insert(SNIFF, http::HeaderValue::from_static("nosniff"));
    response
}

/// Reason why a check fails.
#[derive(Debug, thiserror::Error)]
enum CheckError {
    #[error("alarm activated: CORRUPT")]
    Corrupt,
    #[error("not supported for learner")]
    Learner,
    #[error("{}", .0.message)]
    Call(#[from] Status),
}

async fn check<M: MemberApi>(member: &M, check: Check) -> Result<(), CheckError> {
    match check {
        Check::DataCorruption => {
            let alarms = member.alarms().await?;
            let corrupt = alarms.iter().any(|alarm| alarm.alarm() == AlarmType::Corrupt);
            if corrupt { Err(CheckError::Corrupt) } else { Ok(()) }
        }
        Check::SerializableRead => Ok(read(member, true).await?),
        Check::LinearizableRead => Ok(read(member, false).await?),
        Check::NonLearner => {
            if member.raft_status().learner {
                Err(CheckError::Learner)
            } else {
                Ok(())
            }
        }
    }
}

/// Reads one key, as a client would.
async fn read<M: MemberApi>(member: &M, serializable: bool) -> Result<(), Status> {
    let reading = async {
        if !serializable {
            member.linearizable().await?;
            // A cluster with one voter serves reads without the log. So the log is checked too,
            // since its disk may hang.
            member.wait_until_persisted().await?;
        }
        // The key is the smallest one, which stands for etcd's read of the empty key.
        let request = RangeRequest {
            key: Bytes::from_static(b"\0"),
            limit: 1,
            keys_only: true,
            serializable,
            ..RangeRequest::default()
        };
        member.range(&Authorized::from_member(request)).map(drop)
    };
    let timeout = member.settings().request_timeout;
    match tokio::time::timeout(timeout, reading).await {
        Ok(result) => result,
        Err(_) => Err(errors::TIMEOUT.status()),
    }
}

async fn health<M: MemberApi>(http: &Http<M>, asked: &HttpRequest) -> Response<Body> {
    let counters = &http.registry.health;
    match health_problem(http, asked).await {
        None => {
            counters.success.inc();
            with_type(TEXT, r#"{"health":"true","reason":""}"#)
        }
        Some(reason) => {
            counters.failures.inc();
            let reason = serde_json::Value::from(reason);
            let body = format!(r#"{{"health":"false","reason":{reason}}}"#);
            tracing::warn!(output = body, "/health error");
            error(StatusCode::SERVICE_UNAVAILABLE, &body)
        }
    }
}

/// Returns the reason why the member is not healthy, if it is not.
async fn health_problem<M: MemberApi>(http: &Http<M>, asked: &HttpRequest) -> Option<String> {
    let member = &http.member;
    let excluded: Vec<String> = asked.query("exclude").collect();
    let serializable = asked.query("serializable").next().is_some_and(|value| value == "true");
    let alarms = match member.alarms().await {
        Ok(alarms) => alarms,
        Err(status) => return Some(format!("RANGE ERROR:{}", status.message)),
    };
    for alarm in alarms {
        let name = match alarm.alarm() {
            AlarmType::Nospace => "NOSPACE",
            AlarmType::Corrupt => "CORRUPT",
            AlarmType::None => "UNKNOWN",
        };
        if !excluded.iter().any(|excluded| excluded == name) {
            tracing::warn!(alarm = name, "serving /health false due to an alarm");
            return Some(format!("ALARM {name}"));
        }
    }
    if !serializable && member.raft_status().leader == MemberId::NONE {
        tracing::warn!("serving /health false; no leader");
        return Some("RAFT NO LEADER".to_owned());
    }
    // Older manifests use the serializable check as their liveness probe.
    if let Some(why) = full_disk(member, serializable).or_else(|| starting(http, serializable)) {
        return Some(why);
    }
    if let Some(why) = stuck_threads(member, serializable) {
        return Some(format!("RANGE ERROR:{why}"));
    }
    let failed = read(member, serializable).await.err()?.message;
    tracing::warn!(error = &*failed, "serving /health false; Range fails");
    Some(format!("RANGE ERROR:{failed}"))
}
