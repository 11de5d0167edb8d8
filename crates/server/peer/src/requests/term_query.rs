//! Asks other members for their terms, for a member that has lost the end of its log.
//!
//! All members are asked at once. The asking member is not running yet.

use std::time::Duration;

use http_body_util::{BodyExt as _, Limited};
use mainstay_member_runtime::{FetchError, TermQuery, TermReport};
use mainstay_membership::Member;
use mainstay_types::limits::PEER_RESPONSE_BYTES_MAX;
use mainstay_types::url::Origin;
use mainstay_types::{MemberId, Term};
use serde_json::Value;
use tokio::time::timeout;

use crate::paths::TERM_PATH;
use crate::requests::db_fetch::{QueryClient, Refusal, join_all};
use crate::url::parse_peer_url;

/// Timeout of the query at one URL. The other member first reads the newest state of the cluster.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// The responses of all members.
pub(crate) type TermReports = Vec<(MemberId, Result<TermReport, FetchError>)>;

/// Asks all members.
pub(crate) async fn query_all(caller: &QueryClient<'_>, ask: &TermQuery) -> TermReports {
    let answers = ask.others.iter().map(|(id, urls)| query_member(caller, urls, *id));
    join_all(answers).await
}

async fn query_member(
    caller: &QueryClient<'_>,
    urls: &[String],
    id: MemberId,
) -> (MemberId, Result<TermReport, FetchError>) {
    let mut last = Refusal::temporary("the peer has no URL that can be dialed");
    for origin in urls.iter().filter_map(|url| parse_peer_url(url)) {
        match timeout(ANSWER_TIMEOUT, query_url(caller, &origin, id)).await {
            Ok(Ok(answer)) => return (id, Ok(answer)),
            Ok(Err(no)) => last = no,
            Err(_) => last = Refusal::temporary(format!("{origin}: no answer")),
        }
    }
    let reason = format!("member {id}: {}", last.why);
    (
        id,
        Err(if last.is_permanent { FetchError::Never(reason) } else { FetchError::NotYet(reason) }),
    )
}

async fn query_url(
    caller: &QueryClient<'_>,
    origin: &Origin,
    id: MemberId,
) -> Result<TermReport, Refusal> {
    let (_connection, response) = caller.get(origin, TERM_PATH).await?;
    let (_, body) = caller.check_response(response).await?;
    let body = Limited::new(body, PEER_RESPONSE_BYTES_MAX).collect().await;
    let body = body.map_err(|error| Refusal::temporary(error.to_string()))?.to_bytes();
    from_json(&body, id).map_err(Refusal::temporary)
}

/// Encodes the response of member `from` as JSON.
pub(crate) fn to_json(answer: &TermReport, from: MemberId) -> Vec<u8> {
    let mut json =
        format!(r#"{{"from":{},"term":{},"members":["#, from.0, answer.term.0).into_bytes();
    for (at, member) in answer.members.iter().enumerate() {
        json.extend_from_slice(if at > 0 { b"," } else { b"" });
        json.extend_from_slice(&member.to_json());
    }
    json.extend_from_slice(b"]}");
    json
}

/// Reason why the body of a peer's response is no report.
#[derive(Debug, thiserror::Error)]
enum ReportError {
    #[error("a response without a term")]
    NoTerm,
    #[error("member {0} answers at this URL")]
    OtherMember(MemberId),
    #[error("a response without members")]
    NoMembers,
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

fn from_json(body: &[u8], asked: MemberId) -> Result<TermReport, ReportError> {
    let json: Value = serde_json::from_slice(body)?;
    // A URL may have passed to another member. Earlier builds do not name themselves.
    if let Some(from) = json.get("from").and_then(Value::as_u64).filter(|id| *id != asked.0) {
        return Err(ReportError::OtherMember(MemberId(from)));
    }
    let term = json.get("term").and_then(Value::as_u64).ok_or(ReportError::NoTerm)?;
    let members = json.get("members").and_then(Value::as_array);
    let members = members.ok_or(ReportError::NoMembers)?.iter();
    let members = members.map(|member| Member::from_json(member.to_string().as_bytes()));
    let members = members.collect::<Result<_, _>>()?;
    Ok(TermReport { term: Term(term), members })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_comes_back() {
        let member = |id| Member { id: MemberId(id), name: "a\"b".into(), ..Member::default() };
        for members in [vec![], vec![member(1)], vec![member(u64::MAX), member(7)]] {
            let answer = TermReport { term: Term(u64::MAX), members };
            let json = to_json(&answer, MemberId(7));
            assert!(from_json(&json, MemberId(8)).is_err());
            assert_eq!(from_json(&json, MemberId(7)).expect("a report"), answer);
        }
        for nonsense in ["", "[]", "{}", r#"{"term":-1,"members":[]}"#, r#"{"term":1}"#] {
            assert!(from_json(nonsense.as_bytes(), MemberId(7)).is_err(), "{nonsense}");
        }
    }
}
