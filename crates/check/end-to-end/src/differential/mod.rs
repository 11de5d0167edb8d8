//! Differential testing: sends the same operations to Mainstay and upstream etcd and compares
//! every reply.
//!
//! Each seed generates a list of operations, called an episode, which runs against a fresh pair of
//! single-member clusters. The replies must match in every field, gRPC code and error message,
//! except for [`KNOWN_DIFFERENCES`]. If they do not, the list is shrunk to a short one that still
//! reproduces the difference.

mod connection;
mod generate;
mod known_differences;
mod op;
mod reply;
mod rng;
mod run;
mod shrink;
mod stats;
mod stream;
#[cfg(test)]
mod tests;

use std::fmt;

pub use generate::OpGenerator;
pub use known_differences::{KNOWN_DIFFERENCES, KnownDifference};
pub use op::DifferentialOp;
pub use reply::{OpOutcome, OpReply, WatchDeliveries, diff_outcomes};
pub use run::{DifferentialPlan, DifferentialReport, run};
pub use shrink::shrink;
pub use stats::DifferentialStats;
pub use stream::WatchStreamItem;

use crate::{EtcdKind, LaunchSpec, StandaloneMember, TestDirectory, UpstreamVersion};
use connection::MemberConnection;

/// Number of operations that are sent before their replies are compared.
const OPS_PER_CHUNK: usize = 250;

/// Alters the second member's outcome before the comparison, to test the comparison itself.
pub type OutcomeMutation = fn(&DifferentialOp, &mut OpOutcome);

/// Implementations to compare.
#[derive(Clone, Copy, Debug)]
pub struct ImplementationPair {
    /// Implementation of the first member.
    pub left: EtcdKind,
    /// Implementation of the second member.
    pub right: EtcdKind,
    /// If set, applied to every outcome of the second member.
    pub mutation: Option<OutcomeMutation>,
}

impl ImplementationPair {
    /// Compares Mainstay with upstream etcd.
    pub const MAINSTAY_AND_UPSTREAM: ImplementationPair =
        ImplementationPair { left: EtcdKind::Mainstay, right: EtcdKind::Upstream, mutation: None };
}

/// The first operation to which the two members replied differently.
#[derive(Clone, Debug)]
pub struct ReplyDifference {
    /// Position of the operation in its episode.
    pub op_index: usize,
    /// The operation, with absolute revisions.
    pub op: DifferentialOp,
    /// The fields that differ, one per line.
    pub lines: Vec<String>,
}

impl fmt::Display for ReplyDifference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "operation {}: {}", self.op_index, self.op)?;
        for line in &self.lines {
            writeln!(f, "    {line}")?;
        }
        Ok(())
    }
}

/// Result of running one list of operations against a pair of members.
#[derive(Clone, Debug)]
pub struct EpisodeResult {
    /// First difference; `None` when all replies were equal.
    pub difference: Option<ReplyDifference>,
    /// Statistics of the replies that matched.
    pub stats: DifferentialStats,
}

/// Two freshly started, empty members whose replies are compared.
pub struct MemberPair {
    implementations: ImplementationPair,
    left: StandaloneMember,
    right: StandaloneMember,
    _directory: TestDirectory,
}

impl MemberPair {
    /// Starts both members.
    ///
    /// # Panics
    /// Panics if a member does not start.
    pub fn start(implementations: ImplementationPair) -> MemberPair {
        let directory = TestDirectory::new("differential");
        let start_member = |kind: EtcdKind, name: &str| {
            LaunchSpec::new(kind, &directory.path().join(name))
                .with_upstream(UpstreamVersion::default())
                .flag("--unsafe-no-fsync")
                .flag("--log-level=error")
                .run()
        };

        let left = start_member(implementations.left, "left.etcd");
        let right = start_member(implementations.right, "right.etcd");
        MemberPair { implementations, left, right, _directory: directory }
    }

    /// Sends `ops` to both members and compares the replies. Call this only once per pair.
    ///
    /// # Errors
    /// Fails if a member is unreachable.
    pub async fn run(&self, ops: &[DifferentialOp]) -> anyhow::Result<EpisodeResult> {
        let mut left_connection = MemberConnection::connect(&self.left).await?;
        let mut right_connection = MemberConnection::connect(&self.right).await?;
        let mut stats = DifferentialStats::default();
        let mut ops = ops.to_vec();
        ops.push(DifferentialOp::WaitForWatchers);

        let mut chunk_start = 0;
        for chunk in ops.chunks(OPS_PER_CHUNK) {
            let (left_outcomes, right_outcomes) = tokio::join!(
                left_connection.execute_all(chunk),
                right_connection.execute_all(chunk)
            );
            let outcomes = left_outcomes.into_iter().zip(right_outcomes);
            for (index, (op, (mainstay, mut upstream))) in chunk.iter().zip(outcomes).enumerate() {
                if let Some(mutation) = self.implementations.mutation {
                    mutation(op, &mut upstream);
                }
                if let Err(mut difference) = compare_outcomes(op, mainstay, upstream, &mut stats) {
                    difference.op_index = chunk_start + index;
                    return Ok(EpisodeResult { difference: Some(*difference), stats });
                }
            }
            chunk_start += chunk.len();
        }

        Ok(EpisodeResult { difference: None, stats })
    }
}

/// Compares two outcomes, ignoring known differences, and adds them to `stats` if they match.
pub(crate) fn compare_outcomes(
    op: &DifferentialOp,
    mut mainstay: OpOutcome,
    mut upstream: OpOutcome,
    stats: &mut DifferentialStats,
) -> Result<(), Box<ReplyDifference>> {
    let op = op.resolve_revisions(mainstay.current_revision);
    if mainstay != upstream {
        match known_differences::normalize_until_equal(&op, &mut mainstay, &mut upstream) {
            Some(name) => stats.record_known_difference(name),
            None => {
                let lines = diff_outcomes(&mainstay, &upstream);
                return Err(Box::new(ReplyDifference { op_index: 0, op, lines }));
            }
        }
    }

    stats.record_outcome(&op, &mainstay);
    Ok(())
}
