//! Differential testing: sends the same operations to Mainstay and upstream etcd and compares
//! every reply.
//!
//! Each seed generates a list of operations, called an episode, which runs against a fresh pair of
//! single-member clusters. The replies must match in every field, gRPC code and error message,
//! except for [`EXCEPTIONS`]. If they do not, the list is shrunk to a short one that still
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

pub use generate::Generator;
pub use known_differences::{EXCEPTIONS, Exception};
pub use op::Op;
pub use reply::{Delivered, Outcome, Reply, differences};
pub use run::{Plan, Report, run};
pub use shrink::shrink;
pub use stats::Tally;
pub use stream::Item;

use crate::{Directory, Kind, Member, Start};
use connection::MemberConnection;

/// Number of operations that are sent before their replies are compared.
const OPS_PER_CHUNK: usize = 250;

/// Alters the second member's outcome before the comparison, to test the comparison itself.
// RENAME Mutation=OutcomeMutation
pub type Mutation = fn(&Op, &mut Outcome);

/// Implementations to compare.
#[derive(Clone, Copy, Debug)]
// RENAME Pairing=ImplementationPair
pub struct Pairing {
    /// Implementation of the first member.
    pub left: Kind,
    /// Implementation of the second member.
    pub right: Kind,
    /// If set, applied to every outcome of the second member.
    pub mutation: Option<Mutation>,
}

impl Pairing {
    /// Compares Mainstay with upstream etcd.
    // RENAME OURS_AND_REAL=MAINSTAY_AND_UPSTREAM
    pub const OURS_AND_REAL: Pairing =
        Pairing { left: Kind::Ours, right: Kind::Real, mutation: None };
}

/// The first operation to which the two members replied differently.
#[derive(Clone, Debug)]
// RENAME Difference=ReplyDifference
pub struct Difference {
    /// Position of the operation in its episode.
    // RENAME at=op_index
    pub at: usize,
    /// The operation, with absolute revisions.
    pub op: Op,
    /// The fields that differ, one per line.
    pub lines: Vec<String>,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "operation {}: {}", self.at, self.op)?;
        for line in &self.lines {
            writeln!(f, "    {line}")?;
        }
        Ok(())
    }
}

/// Result of running one list of operations against a pair of members.
#[derive(Clone, Debug)]
// RENAME Verdict=EpisodeResult
pub struct Verdict {
    /// First difference; `None` when all replies were equal.
    pub difference: Option<Difference>,
    /// Statistics of the replies that matched.
    // RENAME tally=stats
    pub tally: Tally,
}

/// Two freshly started, empty members whose replies are compared.
// RENAME Pair=MemberPair
pub struct Pair {
    pairing: Pairing,
    left: Member,
    right: Member,
    _directory: Directory,
}

impl Pair {
    /// Starts both members. Returns `None` if upstream etcd is missing.
    ///
    /// # Panics
    /// Panics if a member does not start.
    pub fn start(pairing: Pairing) -> Option<Pair> {
        let directory = Directory::new("differential");
        let start_member = |kind: Kind, name: &str| {
            Start::new(kind, &directory.path().join(name))
                .flag("--unsafe-no-fsync")
                .flag("--log-level=error")
                .run()
        };

        let left = start_member(pairing.left, "left.etcd")?;
        let right = start_member(pairing.right, "right.etcd")?;
        Some(Pair { pairing, left, right, _directory: directory })
    }

    /// Sends `ops` to both members and compares the replies. Call this only once per pair.
    ///
    /// # Errors
    /// Fails if a member is unreachable.
    pub async fn run(&self, ops: &[Op]) -> anyhow::Result<Verdict> {
        let mut left_connection = MemberConnection::connect(&self.left).await?;
        let mut right_connection = MemberConnection::connect(&self.right).await?;
        let mut stats = Tally::default();
        let mut ops = ops.to_vec();
        ops.push(Op::WaitForWatchers);

        let mut chunk_start = 0;
        for chunk in ops.chunks(OPS_PER_CHUNK) {
            let (left_outcomes, right_outcomes) = tokio::join!(
                left_connection.execute_all(chunk),
                right_connection.execute_all(chunk)
            );
            let outcomes = left_outcomes.into_iter().zip(right_outcomes);
            for (index, (op, (mainstay, mut upstream))) in chunk.iter().zip(outcomes).enumerate() {
                if let Some(mutation) = self.pairing.mutation {
                    mutation(op, &mut upstream);
                }
                if let Err(mut difference) = compare_outcomes(op, mainstay, upstream, &mut stats) {
                    difference.at = chunk_start + index;
                    return Ok(Verdict { difference: Some(*difference), tally: stats });
                }
            }
            chunk_start += chunk.len();
        }

        Ok(Verdict { difference: None, tally: stats })
    }
}

/// Compares two outcomes, ignoring known differences, and adds them to `stats` if they match.
pub(crate) fn compare_outcomes(
    op: &Op,
    mut mainstay: Outcome,
    mut upstream: Outcome,
    stats: &mut Tally,
) -> Result<(), Box<Difference>> {
    let op = op.resolve_revisions(mainstay.now);
    if mainstay != upstream {
        match known_differences::normalize_until_equal(&op, &mut mainstay, &mut upstream) {
            Some(name) => stats.record_known_difference(name),
            None => {
                let lines = differences(&mainstay, &upstream);
                return Err(Box::new(Difference { at: 0, op, lines }));
            }
        }
    }

    stats.record_outcome(&op, &mainstay);
    Ok(())
}
