//! The entry point for libFuzzer. The variable `SHOAL_FUZZ` names the target.
#![no_main]

use std::sync::LazyLock;

static TARGET: LazyLock<fuzz::Target> = LazyLock::new(|| {
    let wanted = std::env::var("SHOAL_FUZZ").unwrap_or_default();
    fuzz::TARGETS.iter().find(|(name, _)| *name == wanted).expect("SHOAL_FUZZ names a target").1
});

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    TARGET(bytes);
});
