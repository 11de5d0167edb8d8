//! Shrinks a list of operations to a short one that still reproduces a difference.

use std::time::{Duration, Instant};

use super::{DifferentialOp, ImplementationPair, MemberPair, ReplyDifference};

/// Removes ever smaller chunks of operations, testing each candidate on a fresh pair of members,
/// until nothing more can be removed or `time_limit` has passed.
///
/// Returns the shortest failing list and its difference, or `None` if `ops` does not reproduce one.
///
/// # Errors
/// Fails if a member is unreachable.
pub async fn shrink(
    implementations: ImplementationPair,
    ops: &[DifferentialOp],
    time_limit: Duration,
) -> anyhow::Result<Option<(Vec<DifferentialOp>, ReplyDifference)>> {
    let deadline = Instant::now() + time_limit;
    let mut ops = ops.to_vec();
    let Some(mut last_difference) = find_difference(implementations, &ops).await? else {
        return Ok(None);
    };
    ops.truncate(last_difference.op_index + 1);

    let mut chunk_len = ops.len().div_ceil(2);
    loop {
        let mut chunk_start = 0;
        let mut has_shrunk = false;
        while chunk_start < ops.len() && Instant::now() < deadline {
            let mut candidate = ops.clone();
            candidate.drain(chunk_start..(chunk_start + chunk_len).min(ops.len()));
            match find_difference(implementations, &candidate).await? {
                Some(difference) => {
                    candidate.truncate(difference.op_index + 1);
                    ops = candidate;
                    last_difference = difference;
                    has_shrunk = true;
                }
                None => chunk_start += chunk_len,
            }
        }

        if Instant::now() >= deadline || (chunk_len == 1 && !has_shrunk) {
            return Ok(Some((ops, last_difference)));
        }
        chunk_len = chunk_len.div_ceil(2);
    }
}

async fn find_difference(
    implementations: ImplementationPair,
    ops: &[DifferentialOp],
) -> anyhow::Result<Option<ReplyDifference>> {
    let pair = MemberPair::start(implementations);
    Ok(pair.run(ops).await?.difference)
}
