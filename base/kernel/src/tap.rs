//! Opens TAP devices. See `Documentation/networking/tuntap.rst` in Linux.
#![expect(unsafe_code, reason = "I2: this crate makes the system calls of the others")]

use nix::errno::Errno;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;

/// The length of the `virtio_net_hdr` that precedes each frame.
pub const HEADER_BYTES: usize = 10;

/// Attaches to the TAP device `name` in non-blocking mode, and creates it if it is missing.
///
/// The device outlives the file, so its routes stay. The kernel leaves checksums and the
/// segmentation of TCP to the reader.
pub fn open(name: &str) -> io::Result<File> {
    /// `struct ifreq` with its member `ifr_flags`.
    #[repr(C, align(8))]
    struct Request {
        name: [u8; libc::IFNAMSIZ],
        flags: libc::c_short,
        padding: [u8; 22],
    }
    let flags = libc::c_short::try_from(libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR).expect("the flags fit");
    let mut request = Request { name: [0; libc::IFNAMSIZ], flags, padding: [0; 22] };
    request.name.iter_mut().zip(name.bytes().take(libc::IFNAMSIZ - 1)).for_each(|(place, byte)| *place = byte);
    let file = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun")?;
    // SAFETY: the kernel reads and writes one `struct ifreq`, and `request` is at least as large.
    Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) })?;
    let offloads = libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO6;
    for (command, value) in [(libc::TUNSETOFFLOAD, offloads), (libc::TUNSETPERSIST, 1)] {
        // SAFETY: both commands take a number, not a pointer.
        Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), command, libc::c_ulong::from(value)) })?;
    }
    Ok(file)
}
