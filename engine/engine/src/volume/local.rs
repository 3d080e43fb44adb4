//! Classifies file system types as local and persistent, shared (such as NFS) or volatile (such as
//! tmpfs).

/// Types of network and cluster file systems, whose data other hosts can access too.
const SHARED: &[&str] = &[
    "9p",
    "afs",
    "beegfs",
    "ceph",
    "cifs",
    "fuse.ceph",
    "fuse.cephfs",
    "fuse.gcsfuse",
    "fuse.glusterfs",
    "fuse.juicefs",
    "fuse.rclone",
    "fuse.s3fs",
    "fuse.sshfs",
    "gfs2",
    "glusterfs",
    "lustre",
    "ncpfs",
    "nfs",
    "nfs4",
    "ocfs2",
    "smb3",
    "smbfs",
];

/// File systems whose data is lost when the host restarts.
const VOLATILE: &[&str] =
    &["cgroup", "cgroup2", "debugfs", "devpts", "devtmpfs", "hugetlbfs", "mqueue", "proc", "ramfs", "sysfs", "tmpfs"];

pub(crate) fn stays(kind: &str) -> bool {
    !SHARED.contains(&kind) && !VOLATILE.contains(&kind)
}

/// Looks up the file system type of a device number in the text of `/proc/self/mountinfo`.
pub(crate) fn type_of(mountinfo: &str, (major, minor): (u32, u32)) -> Option<&str> {
    let wanted = format!("{major}:{minor}");
    mountinfo.lines().find_map(|line| {
        let (before, after) = line.split_once(" - ")?;
        (before.split(' ').nth(2)? == wanted).then(|| after.split(' ').next())?
    })
}
