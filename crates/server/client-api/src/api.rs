//! Parts that all protocols and services of the server share: calls, their streams and errors, and
//! the memory for their responses.

mod call;
mod into_status;
mod pieces;
mod response_budget;
mod stream;

pub use call::{Call, ClientConn};
pub(crate) use into_status::IntoStatus;
pub(crate) use pieces::{PieceSender, ResponsePieces};
pub(crate) use response_budget::{ResponseBudget, ResponseReservation};
pub(crate) use stream::bytes_with_source;
pub use stream::{RequestMessages, ResponseSink};
