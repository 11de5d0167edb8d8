//! Command line library of etcd's programs: a table of commands and flags that drives parser, help
//! and completion, and formatters for values in Go's style.

pub mod args;
pub mod completion;
pub mod duration;
pub mod json;
mod nearest;
pub mod number;
pub mod quote;
pub mod table;
