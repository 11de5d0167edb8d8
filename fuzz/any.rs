//! The libFuzzer entry point. The `FUZZ_TARGET` environment variable selects the target.

#![no_main]

use std::sync::LazyLock;

use mainstay_fuzz::FuzzTarget;

static TARGET: LazyLock<&FuzzTarget> = LazyLock::new(|| {
    let name = std::env::var("FUZZ_TARGET").unwrap_or_default();
    mainstay_fuzz::find_target(&name)
        .expect("FUZZ_TARGET names a file of crates/check/fuzz/src/targets")
});

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    (TARGET.run_input)(input);
});
