//! Makes the C library look up names as Go's static programs do: hosts in `/etc/hosts` and then in
//! DNS, users in `/etc/passwd`.
//!
//! glibc loads a shared library for every other source in `/etc/nsswitch.conf`, also into a static
//! program. That library belongs to the host's glibc, and may crash a program with another version.
//! Since glibc 2.34, `files` and `dns` are built in. The setting also covers the lookups of HTTP
//! libraries, which a resolver of our own would miss.

/// Replaces `/etc/nsswitch.conf` for this process. Must be called before the first lookup.
#[cfg(target_env = "gnu")]
#[expect(unsafe_code, reason = "no crate has a safe form of this function")]
pub fn use_builtin_sources() {
    use std::ffi::{c_char, c_int};

    // SAFETY: the signature is that of nss.h.
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
    }
    for (database, sources) in
        [(c"hosts", c"files dns"), (c"passwd", c"files"), (c"group", c"files")]
    {
        // SAFETY: both are valid strings, which the function only reads. It fails only for an
        // unknown database or without memory.
        unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) };
    }
}

/// Does nothing, because other C libraries have no other sources.
#[cfg(not(target_env = "gnu"))]
pub fn use_builtin_sources() {}
