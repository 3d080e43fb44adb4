//! Coverage-guided libFuzzer target. Run `cargo +nightly fuzz run reference` from `image/`.
#![no_main]

#[path = "../targets.rs"]
mod targets;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let _ = targets::reference(bytes);
});
