//! Tests RUN steps for another processor, which an emulator runs.

use integration::{Cmd, Host, Scratch};
use std::fs;
use std::os::unix::fs::PermissionsExt;

/// The start of an ELF header. The word in its padding limits the test's emulator to the program
/// below, so that other programs for arm64 fail on this host as before.
const MAGIC: &[u8; 16] = b"\x7fELF\x02\x01\x01\0\0shoal\0\0";

/// Returns a program for arm64 that creates the directory `made` and prints `made`.
fn arm64_program() -> Vec<u8> {
    const ADDRESS: u64 = 0x40_0000;
    const HEADERS: u64 = 120;
    let code: [u32; 12] = [
        0x9280_0c60, // mov x0, #AT_FDCWD
        0x1000_0161, // adr x1, the word after the code
        0xd280_3da2, // mov x2, #0o755
        0xd280_0448, // mov x8, #mkdirat
        0xd400_0001, // svc #0
        0xd280_0020, // mov x0, #1
        0xd280_0082, // mov x2, #4
        0xd280_0808, // mov x8, #write
        0xd400_0001, // svc #0
        0xd280_0000, // mov x0, #0
        0xd280_0ba8, // mov x8, #exit
        0xd400_0001, // svc #0
    ];
    let size = HEADERS + 53;
    let mut file = MAGIC.to_vec();
    file.extend([2u16, 183, 1, 0].into_iter().flat_map(u16::to_le_bytes));
    file.extend([ADDRESS + HEADERS, 64, 0].into_iter().flat_map(u64::to_le_bytes));
    file.extend([0u16, 0, 64, 56, 1, 0, 0, 0].into_iter().flat_map(u16::to_le_bytes));
    file.extend([1 | 5 << 32, 0, ADDRESS, ADDRESS, size, size, 0x1_0000].into_iter().flat_map(u64::to_le_bytes));
    file.extend(code.into_iter().flat_map(u32::to_le_bytes));
    file.extend(b"made\0");
    file
}

/// QEMU as the interpreter of [`arm64_program`], until this is dropped.
struct Emulator(Scratch);

impl Emulator {
    const NAME: &str = "shoal-test-arm64";

    fn register() -> Self {
        let folder = Scratch::new("binfmt");
        let _ = Cmd::new("mount").args(["-t", "binfmt_misc", "none"]).arg(folder.path()).ok();
        let magic: String =
            MAGIC.iter().flat_map(|byte| format!("\\x{byte:02x}").into_bytes()).map(char::from).collect();
        let rule = format!(":{}:M::{magic}::/usr/bin/qemu-aarch64-static:F", Self::NAME);
        let _ = fs::write(folder.join(Self::NAME), "-1");
        fs::write(folder.join("register"), rule).expect("qemu-user-static is installed");
        Self(folder)
    }
}

impl Drop for Emulator {
    fn drop(&mut self) {
        let _ = fs::write(self.0.join(Self::NAME), "-1");
        let _ = Cmd::new("umount").arg(self.0.path()).run();
    }
}

#[test]
fn an_emulator_runs_the_steps_for_another_processor() {
    let _emulator = Emulator::register();
    let host = Host::new("emulation");
    let context = Scratch::new("emulation");
    fs::write(context.join("program"), arm64_program()).unwrap();
    fs::set_permissions(context.join("program"), fs::Permissions::from_mode(0o755)).unwrap();
    let text = "FROM scratch\nCOPY program /\nRUN [\"/program\"]\nWORKDIR /made\n\
                RUN --mount=source=program,target=/mounted [\"/mounted\"]\n";
    fs::write(context.join("Dockerfile"), text).unwrap();
    let out = Scratch::new("out");
    let build = host.shoal(["build", "--network", "none", "--platform", "linux/arm64", "-o"]);
    let _ = build.arg(out.path()).arg(context.path()).ok();
    assert!(out.join("made/made").is_dir());
}
