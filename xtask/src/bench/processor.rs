//! Prints the CPU's model and features, and patches a shoal binary to simulate a CPU without SHA
//! instructions.

use crate::shell::{self, Result};
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Prints the processor's name and the features that decide the speed of hashing and encryption.
pub(super) fn print() {
    let text = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let field = |name: &str| text.lines().find_map(|line| Some(line.strip_prefix(name)?.split_once(':')?.1.trim()));
    let features = ["sha_ni", "aes", "avx2", "avx512f", "vaes"].map(|feature| {
        let present = field("flags").is_some_and(|flags| flags.split(' ').any(|flag| flag == feature));
        format!("{feature}={}", if present { "yes" } else { "no" })
    });
    println!("processor {:?} {}", field("model name").unwrap_or("unknown"), features.join(" "));
}

/// Copies an x86-64 `shoal` binary and patches the copy so that it does not use the CPU's SHA
/// instructions.
///
/// The `ring` crate has no option for this. The patch overwrites the start of its hardware SHA-256
/// routine with a jump to its SSSE3 routine, which takes the same arguments.
pub(super) fn copy_without_sha(program: &Path, copy: &Path) -> Result<()> {
    const JUMP: u8 = 0xe9;
    const JUMP_BYTES: i64 = 5;
    let path = program.to_string_lossy();
    let symbols = shell::output("nm", &[&path])?;
    let address = |name: &str| {
        let line = symbols.lines().find(|line| line.ends_with(name));
        line.and_then(|line| i64::from_str_radix(line.split(' ').next()?, 16).ok())
            .ok_or_else(|| format!("{path} has no symbol {name}"))
    };
    let (from, to) = (address("sha256_block_data_order_hw")?, address("sha256_block_data_order_ssse3")?);
    let (start, stop) = (format!("--start-address={from}"), format!("--stop-address={}", from + JUMP_BYTES));
    let listing = shell::output("env", &["LC_ALL=C", "objdump", "-dF", &start, &stop, &path])?;
    let offset = listing
        .split_once("File Offset: 0x")
        .and_then(|(_, rest)| u64::from_str_radix(rest.split(')').next()?, 16).ok());
    let offset = offset.ok_or("objdump printed no file offset for the SHA routine")?;
    let distance = i32::try_from(to - from - JUMP_BYTES).map_err(|error| error.to_string())?;
    fs::copy(program, copy)
        .and_then(|_| fs::File::options().write(true).open(copy))
        .and_then(|file| file.write_all_at(&[&[JUMP][..], &distance.to_le_bytes()].concat(), offset))
        .map_err(|error| format!("failed to write {}: {error}", copy.display()))
}
