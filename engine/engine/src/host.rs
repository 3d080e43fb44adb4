//! All operating system access of this crate: files, processes, sockets and the clock.

pub mod apparmor;
pub mod cdi;
pub mod cgroup;
pub mod clock;
pub mod container;
pub(crate) mod copy;
pub mod events;
pub mod images;
pub mod init;
pub mod lease;
pub mod log;
pub mod monitor;
pub(crate) mod nss;
pub mod objects;
pub(crate) mod observe;
pub mod process;
pub mod program;
pub mod record;
pub mod rootfs;
pub mod rootless;
pub mod roots;
pub mod selinux;
pub(crate) mod shift;
pub mod terminal;
pub mod userns;
pub mod volume;
