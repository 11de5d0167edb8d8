//! Reduces a list of operations to the shortest one that still shows a difference.

use std::time::{Duration, Instant};

use anyhow::Context as _;

use super::{Difference, Op, Pair, Pairing};

/// Removes operations, and tests each shorter list on a new pair, until `time` is over. Returns the
/// shortest list with its difference, or `None` if the difference does not occur again.
///
/// # Errors
/// Connecting to a member fails.
pub async fn shrink(
    pairing: Pairing,
    ops: &[Op],
    time: Duration,
) -> anyhow::Result<Option<(Vec<Op>, Difference)>> {
    let end = Instant::now() + time;
    let mut ops = ops.to_vec();
    let Some(mut found) = try_once(pairing, &ops).await? else { return Ok(None) };
    ops.truncate(found.at + 1);
    let mut width = ops.len().div_ceil(2);
    loop {
        let mut at = 0;
        let mut removed = false;
        while at < ops.len() && Instant::now() < end {
            let mut fewer = ops.clone();
            fewer.drain(at..(at + width).min(ops.len()));
            match try_once(pairing, &fewer).await? {
                Some(difference) => {
                    fewer.truncate(difference.at + 1);
                    (ops, found, removed) = (fewer, difference, true);
                }
                None => at += width,
            }
        }
        if Instant::now() >= end || (width == 1 && !removed) {
            return Ok(Some((ops, found)));
        }
        width = width.div_ceil(2);
    }
}

async fn try_once(pairing: Pairing, ops: &[Op]) -> anyhow::Result<Option<Difference>> {
    let pair = Pair::start(pairing).context("the real etcd has gone missing")?;
    Ok(pair.run(ops).await?.difference)
}
