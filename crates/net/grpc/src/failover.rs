//! How an unavailable member sends a client to another one (docs/design/elections.md).

use crate::status::{Code, Status};

/// The metadata key by which a client states that it has another endpoint to try. Any value counts.
///
/// Go's client need not send it. It is recognized by `client-api-version`.
pub const HEADER: &str = "mainstay-failover";

/// The message of [`turned_away_status`]. It begins like that of upstream's `DeadlineExceeded`.
pub const TURNED_AWAY_MESSAGE: &str =
    "context deadline exceeded: this member is unavailable, and has not executed the request";

/// Returns the status of a unary call that was not executed and never will be. `DeadlineExceeded`
/// is the only code for which Go's client repeats a write on its next endpoint.
pub fn turned_away_status() -> Status {
    Status::new(Code::DeadlineExceeded, TURNED_AWAY_MESSAGE)
}

/// Returns the status that closes a watch stream. Go's client then resumes its watchers on its next
/// endpoint, which it does not do after "no leader" or `DeadlineExceeded`.
pub fn watch_closed_status() -> Status {
    Status::new(Code::Unavailable, "mainstay: this member is unavailable; watch another one")
}
