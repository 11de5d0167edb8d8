//! The attacks, by subject. Each starts its own member, and returns what it could exploit.

pub(crate) mod authentication;
pub(crate) mod exhaustion;
pub(crate) mod keys;
pub(crate) mod login;
pub(crate) mod malformed;
pub(crate) mod tls;

/// Adds a description of the attack to `findings` if `is_vulnerable` is true.
pub(crate) fn report_if(
    findings: &mut Vec<String>,
    is_vulnerable: bool,
    describe: impl FnOnce() -> String,
) {
    if is_vulnerable {
        findings.push(describe());
    }
}
