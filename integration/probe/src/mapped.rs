//! A program that changes files only through `mmap`, to test that backups see such writes.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::process::ExitCode;
use std::time::Duration;

const FILE_BYTES: usize = 1 << 20;

/// Runs `probe mapped FILE…`: writes a growing number to the first and the last word of each file
/// in turn. At any moment, the words are therefore equal up to one step down.
pub fn run(paths: &[&str]) -> ExitCode {
    let mut words = Vec::new();
    for path in paths {
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path);
        let Ok(file) = file.and_then(|file| file.set_len(FILE_BYTES as u64).map(|()| file)) else {
            return ExitCode::FAILURE;
        };
        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: the kernel chooses the address, so no existing mapping is replaced.
        let start =
            unsafe { libc::mmap(std::ptr::null_mut(), FILE_BYTES, access, libc::MAP_SHARED, file.as_raw_fd(), 0) };
        if start == libc::MAP_FAILED {
            return ExitCode::FAILURE;
        }
        words.extend([0, FILE_BYTES / 8 - 1].map(|index| start.cast::<u64>().wrapping_add(index)));
    }
    for number in 1_u64.. {
        for word in &words {
            // SAFETY: the word is aligned and inside a mapping that is never removed.
            unsafe { word.write_volatile(number.to_le()) };
            std::thread::sleep(Duration::from_micros(200));
        }
    }
    ExitCode::SUCCESS
}
