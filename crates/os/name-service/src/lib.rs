//! Makes the C library resolve names like a static Go binary: hosts from `/etc/hosts` and then DNS,
//! and users from `/etc/passwd`.
//!
//! For any other source in `/etc/nsswitch.conf`, glibc loads a shared library, even into a static
//! binary. That library belongs to the host's glibc, and may crash a binary built with a different
//! version. Since glibc 2.34, `files` and `dns` are built in. Configuring glibc also covers lookups
//! made by HTTP libraries, which a custom resolver would miss.
//!
//! The only function is [`use_builtin_sources`]. This crate keeps its unsafe call out of `env-os`,
//! and depends on no other Mainstay crate.

/// Overrides `/etc/nsswitch.conf` for this process. Must be called before the first lookup.
#[cfg(target_env = "gnu")]
#[expect(unsafe_code, reason = "no crate provides a safe wrapper for this function")]
pub fn use_builtin_sources() {
    use std::ffi::{c_char, c_int};

    // SAFETY: the signature matches nss.h.
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
    }

    for (database, sources) in
        [(c"hosts", c"files dns"), (c"passwd", c"files"), (c"group", c"files")]
    {
        // SAFETY: both arguments are valid C strings, which the function only reads. It fails only
        // if the database is unknown or memory is exhausted.
        unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) };
    }
}

/// Does nothing, because only glibc loads name service libraries.
#[cfg(not(target_env = "gnu"))]
pub fn use_builtin_sources() {}
