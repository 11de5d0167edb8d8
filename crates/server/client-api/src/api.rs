//! Parts that all protocols and services of the server share: calls, their streams and errors, and
//! the memory for their responses.

mod call;
mod into_status;
mod pieces;
mod stream;

pub(crate) use call::Protocol;
pub use call::{Call, ClientConn};
pub(crate) use into_status::IntoStatus;
pub(crate) use mainstay_limits::memory::bytes_with_source;
pub(crate) use pieces::{BuildPermits, PieceSender, ResponsePieces};
pub use stream::{RequestMessages, ResponseSink};
