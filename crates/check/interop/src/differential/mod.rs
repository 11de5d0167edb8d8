//! Differential test: sends equal operations to Mainstay and to the real etcd, and compares all
//! replies.
//!
//! Each seed gives a list of operations. A new pair of single members gets the list, and the
//! replies must be equal in every field, gRPC code and text, apart from [`EXCEPTIONS`]. A list with
//! a difference is reduced to the shortest one that still has it, on new pairs.

mod answer;
mod exceptions;
mod generate;
mod op;
mod rng;
mod run;
mod shrink;
mod side;
mod stream;
mod tally;
#[cfg(test)]
mod tests;

use std::fmt;

pub use answer::{Delivered, Outcome, Reply, differences};
pub use exceptions::{EXCEPTIONS, Exception};
pub use generate::Generator;
pub use op::Op;
pub use run::{Plan, Report, run};
pub use shrink::shrink;
pub use stream::Item;
pub use tally::Tally;

use crate::{Directory, Kind, Member, Start};
use side::MemberConnection;

/// Number of operations that are sent before their replies are compared.
const CHUNK: usize = 250;

/// Changes a reply of the second member before the comparison, to test the comparison itself.
pub type Mutation = fn(&Op, &mut Outcome);

/// Implementations to compare.
#[derive(Clone, Copy, Debug)]
pub struct Pairing {
    /// Implementation of the first member.
    pub left: Kind,
    /// Implementation of the second member.
    pub right: Kind,
    /// Change of the second member's replies.
    pub mutation: Option<Mutation>,
}

impl Pairing {
    /// Mainstay and the real etcd.
    pub const OURS_AND_REAL: Pairing =
        Pairing { left: Kind::Ours, right: Kind::Real, mutation: None };
}

/// First operation with different replies.
#[derive(Clone, Debug)]
pub struct Difference {
    /// Index of the operation.
    pub at: usize,
    /// The operation, with absolute revisions.
    pub op: Op,
    /// Differing fields of the replies, one on each line.
    pub lines: Vec<String>,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "operation {}: {}", self.at, self.op)?;
        self.lines.iter().try_for_each(|line| writeln!(f, "    {line}"))
    }
}

/// Result of a list of operations.
#[derive(Clone, Debug)]
pub struct Verdict {
    /// First difference; `None` when all replies were equal.
    pub difference: Option<Difference>,
    /// Statistics of the equal replies.
    pub tally: Tally,
}

/// Two new members without data.
pub struct Pair {
    pairing: Pairing,
    members: (Member, Member),
    _directory: Directory,
}

impl Pair {
    /// Starts both members. `None` when the real etcd is missing.
    ///
    /// # Panics
    /// A member does not start.
    pub fn start(pairing: Pairing) -> Option<Pair> {
        let directory = Directory::new("differential");
        let run = |kind: Kind, name: &str| {
            Start::new(kind, &directory.path().join(name))
                .flag("--unsafe-no-fsync")
                .flag("--log-level=error")
                .run()
        };
        let members = (run(pairing.left, "left.etcd")?, run(pairing.right, "right.etcd")?);
        Some(Pair { pairing, members, _directory: directory })
    }

    /// Sends these operations to both members and compares the replies. Must be called only once.
    ///
    /// # Errors
    /// Connecting to a member fails.
    pub async fn run(&self, ops: &[Op]) -> anyhow::Result<Verdict> {
        let mut left = MemberConnection::connect(&self.members.0).await?;
        let mut right = MemberConnection::connect(&self.members.1).await?;
        let mut tally = Tally::default();
        let mut ops = ops.to_vec();
        ops.push(Op::WaitForWatchers);
        let mut done = 0;
        for chunk in ops.chunks(CHUNK) {
            let (ours, real) = tokio::join!(left.perform(chunk), right.perform(chunk));
            for (at, ((op, ours), mut real)) in chunk.iter().zip(ours).zip(real).enumerate() {
                if let Some(mutation) = self.pairing.mutation {
                    mutation(op, &mut real);
                }
                if let Err(mut difference) = compare(op, ours, real, &mut tally) {
                    difference.at = done + at;
                    return Ok(Verdict { difference: Some(*difference), tally });
                }
            }
            done += chunk.len();
        }
        Ok(Verdict { difference: None, tally })
    }
}

/// Compares two results, and counts them if they are equal.
pub(crate) fn compare(
    op: &Op,
    mut ours: Outcome,
    mut real: Outcome,
    tally: &mut Tally,
) -> Result<(), Box<Difference>> {
    let op = op.at(ours.now);
    if ours != real {
        match exceptions::same(&op, &mut ours, &mut real) {
            Some(name) => tally.accept(name),
            None => {
                let lines = differences(&ours, &real);
                return Err(Box::new(Difference { at: 0, op, lines }));
            }
        }
    }
    tally.count(&op, &ours);
    Ok(())
}
