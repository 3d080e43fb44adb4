//! libFuzzer entry point. Run `cargo +nightly fuzz run certificate` in `p2p/`.
#![no_main]

#[expect(dead_code, reason = "each program runs one of the targets")]
#[path = "../targets.rs"]
mod targets;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let _ = targets::certificate(bytes);
});
