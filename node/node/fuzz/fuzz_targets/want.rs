//! The libFuzzer entry point for image requests. Run `cargo +nightly fuzz run want` in `node/`.
#![no_main]

#[expect(dead_code, reason = "each program runs one of the targets")]
#[path = "../targets.rs"]
mod targets;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let _ = targets::want(bytes);
});
