//! Recognizes whiteouts, the file names that delete files of lower layers.
//!
//! See "Whiteouts" in the image-spec's `layer.md`.

use super::tar::{Entry, Kind};

const PREFIX: &[u8] = b".wh.";
/// The marker that hides all lower-layer files in its directory.
const OPAQUE: &[u8] = b".wh..wh..opq";

/// The meaning of an entry's file name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Name<'a> {
    /// An ordinary file.
    Plain,
    /// A whiteout that deletes the given name.
    Removes(&'a [u8]),
    /// An opaque marker, which hides all lower-layer files in its directory.
    Opaque,
    /// A name with the whiteout prefix `.wh.` that is not a valid whiteout, such as metadata of the
    /// aufs file system. The entry is skipped.
    Reserved,
}

/// Classifies a layer's entry, whose path ends with `last`. The character device 0:0 is the
/// whiteout of overlayfs, so it deletes a file under dockerd too.
pub(crate) fn of<'a>(entry: &Entry, last: &'a [u8]) -> Name<'a> {
    match name(last) {
        Name::Plain if entry.kind == Kind::Char && entry.device == (0, 0) => Name::Removes(last),
        other => other,
    }
}

/// Classifies `name`, the last component of a path.
#[must_use]
pub fn name(name: &[u8]) -> Name<'_> {
    match name.strip_prefix(PREFIX) {
        None => Name::Plain,
        Some(_) if name == OPAQUE => Name::Opaque,
        Some(rest) if rest.starts_with(PREFIX) => Name::Reserved,
        Some(b"" | b"." | b"..") => Name::Reserved,
        Some(rest) => Name::Removes(rest),
    }
}

/// Returns `true` if this xattr from a layer may be set on the unpacked file.
///
/// Overlayfs xattrs are dropped because they could redirect or hide files of other layers. SELinux
/// labels are dropped because the host assigns them.
#[must_use]
pub fn is_kept_xattr(name: &[u8]) -> bool {
    !name.starts_with(b"trusted.overlay.") && !name.starts_with(b"user.overlay.") && name != b"security.selinux"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whiteout_names_follow_the_specification() {
        assert_eq!(name(b"file"), Name::Plain);
        assert_eq!(name(b".wh.file"), Name::Removes(b"file"));
        assert_eq!(name(b".wh..wh..opq"), Name::Opaque);
        assert_eq!(name(b".wh..wh.plnk"), Name::Reserved);
        assert_eq!(name(b".wh."), Name::Reserved);
        assert_eq!(name(b".wh..."), Name::Reserved, "the parent directory cannot be removed");
        assert_eq!(name(b".wh..hidden"), Name::Removes(b".hidden"));
    }
}
