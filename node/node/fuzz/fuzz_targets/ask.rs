//! The libFuzzer entry point for scheduler requests. Run `cargo +nightly fuzz run ask` in `node/`.
#![no_main]

#[expect(dead_code, reason = "each program runs one of the targets")]
#[path = "../targets.rs"]
mod targets;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let _ = targets::ask(bytes);
});
