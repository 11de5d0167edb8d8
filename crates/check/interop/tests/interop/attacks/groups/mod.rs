//! Groups of attacks, by subject.

pub(crate) mod authentication;
pub(crate) mod exhaustion;
pub(crate) mod keys;
pub(crate) mod login;
pub(crate) mod malformed;
pub(crate) mod tls;

/// Records a successful attack if `is_hole` is true.
pub(crate) fn record_hole(holes: &mut Vec<String>, is_hole: bool, what: impl FnOnce() -> String) {
    if is_hole {
        holes.push(what());
    }
}
