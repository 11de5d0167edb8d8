//! Auth service requests and permission checks.

mod execute;
pub mod permission;
mod request;

pub use request::AuthRequest;

#[cfg(test)]
mod tests;
