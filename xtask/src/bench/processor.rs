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
/// Neither shoal nor `ring` has an option for this. One patch makes shoal's test for the
/// instructions return false, so that blobs get its AVX2 routine. The other overwrites the start of
/// `ring`'s hardware routine with a jump to its SSSE3 routine, which takes the same arguments.
pub(super) fn copy_without_sha(program: &Path, copy: &Path) -> Result<()> {
    const WITH_SYMBOLS: &str = "cargo xtask build --symbols";
    const JUMP: u8 = 0xe9;
    const JUMP_BYTES: i64 = 5;
    /// `xor eax, eax` and `ret`.
    const RETURN_FALSE: [u8; 3] = [0x31, 0xc0, 0xc3];
    let path = program.to_string_lossy();
    let symbols = shell::output("nm", &[&path])?;
    let address = |name: &str| {
        let line = symbols.lines().find(|line| line.contains(name));
        line.and_then(|line| i64::from_str_radix(line.split(' ').next()?, 16).ok())
            .ok_or_else(|| format!("{path} has no symbol {name}: build it with `{WITH_SYMBOLS}`"))
    };
    let (from, to) = (address("sha256_block_data_order_hw")?, address("sha256_block_data_order_ssse3")?);
    let distance = i32::try_from(to - from - JUMP_BYTES).map_err(|error| error.to_string())?;
    let jump = [&[JUMP][..], &distance.to_le_bytes()].concat();
    let patches = [(from, &jump[..]), (address("has_sha_instructions")?, &RETURN_FALSE[..])];
    let failed = |error: std::io::Error| format!("failed to write {}: {error}", copy.display());
    let file = fs::copy(program, copy).and_then(|_| fs::File::options().write(true).open(copy)).map_err(failed)?;
    patches
        .into_iter()
        .try_for_each(|(address, code)| file.write_all_at(code, file_offset(&path, address)?).map_err(failed))
}

/// Returns the position in a program's file of the code at `address`.
fn file_offset(path: &str, address: i64) -> Result<u64> {
    let (start, stop) = (format!("--start-address={address}"), format!("--stop-address={}", address + 1));
    let listing = shell::output("env", &["LC_ALL=C", "objdump", "-dF", &start, &stop, path])?;
    let offset = listing
        .split_once("File Offset: 0x")
        .and_then(|(_, rest)| u64::from_str_radix(rest.split(')').next()?, 16).ok());
    offset.ok_or_else(|| format!("objdump printed no file offset for the address {address:#x} of {path}"))
}
