//! Reads the files that people write, in the forms that editors and templates save them in.
//!
//! [`text`] turns a file into a string, and [`yaml`] turns that into a value. These files can hold
//! secrets, so an error names a line and a cause, but never quotes a value.

pub mod text;
pub mod yaml;
