//! Lists, reads and writes the extended attributes of files. See `xattr(7)`.
#![expect(unsafe_code, reason = "I2: this crate makes the system calls of the others")]

use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

/// Lists the names of a file's extended attributes. See `flistxattr(2)`.
pub fn names(file: BorrowedFd<'_>) -> io::Result<Vec<CString>> {
    // The kernel never returns more than 64 KiB of attribute names (`XATTR_LIST_MAX`), so this
    // buffer is always large enough.
    let mut names = vec![0u8; 64 * 1024];
    // SAFETY: the kernel writes at most the given number of bytes into the buffer.
    let length = unsafe { libc::flistxattr(file.as_raw_fd(), names.as_mut_ptr().cast(), names.len()) };
    let length = usize::try_from(length).map_err(|_| io::Error::last_os_error())?;
    names.truncate(length);
    Ok(names
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty())
        .filter_map(|name| CString::new(name).ok())
        .collect())
}

/// Reads one extended attribute. See `fgetxattr(2)`.
pub fn read(file: BorrowedFd<'_>, name: &CStr) -> io::Result<Vec<u8>> {
    // The kernel limits an attribute's value to 64 KiB (`XATTR_SIZE_MAX`), so this buffer is always
    // large enough.
    let mut value = vec![0u8; 64 * 1024];
    // SAFETY: the name ends with NUL; the kernel writes at most the given number of bytes into the
    // buffer.
    let length = unsafe { libc::fgetxattr(file.as_raw_fd(), name.as_ptr(), value.as_mut_ptr().cast(), value.len()) };
    let length = usize::try_from(length).map_err(|_| io::Error::last_os_error())?;
    value.truncate(length);
    Ok(value)
}

/// Writes one extended attribute. See `fsetxattr(2)`.
pub fn write(file: BorrowedFd<'_>, name: &CStr, value: &[u8]) -> io::Result<()> {
    // SAFETY: the name ends with NUL; the kernel reads the given number of bytes from the slice.
    let answer = unsafe { libc::fsetxattr(file.as_raw_fd(), name.as_ptr(), value.as_ptr().cast(), value.len(), 0) };
    if answer < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
