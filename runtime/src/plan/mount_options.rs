//! Parses `mounts[].options`. The option tables here also provide the list that the `features`
//! command prints. See "Linux mount options" in the runtime-spec's config.md.

use libc::{
    MOUNT_ATTR__ATIME, MOUNT_ATTR_NOATIME, MOUNT_ATTR_NODEV, MOUNT_ATTR_NODIRATIME, MOUNT_ATTR_NOEXEC,
    MOUNT_ATTR_NOSUID, MOUNT_ATTR_NOSYMFOLLOW, MOUNT_ATTR_RDONLY, MOUNT_ATTR_RELATIME, MOUNT_ATTR_STRICTATIME,
};

/// A mount propagation type. See mount_namespaces(7).
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum PropagationFlag {
    /// Mount events propagate in both directions.
    Shared,
    /// Mounts made below the source also appear in this mount, but not the other way round.
    Slave,
    /// Mount events do not propagate.
    Private,
    /// Private, and cannot be bind-mounted.
    Unbindable,
}

/// A request to change a mount's propagation type, from an option such as `rslave`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
pub struct Propagation {
    pub flag: PropagationFlag,
    /// Apply to submounts too.
    pub recursive: bool,
}

impl Propagation {
    /// Parses a propagation option such as `rslave`.
    pub fn parse(word: &str) -> Option<Self> {
        read([word]).propagation.first().copied()
    }

    /// Returns the equivalent mount_setattr(2) attributes.
    pub fn attr(self) -> Attr {
        let bits = match self.flag {
            PropagationFlag::Shared => libc::MS_SHARED,
            PropagationFlag::Slave => libc::MS_SLAVE,
            PropagationFlag::Private => libc::MS_PRIVATE,
            PropagationFlag::Unbindable => libc::MS_UNBINDABLE,
        };
        Attr { propagation: bits, ..Attr::default() }
    }
}

/// The arguments for mount_setattr(2): the `MOUNT_ATTR_*` bits to set and to clear, and a
/// propagation type.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
pub struct Attr {
    /// Bits to set.
    pub set: u64,
    /// Bits to clear.
    pub clear: u64,
    /// The new propagation type: `MS_SHARED`, `MS_SLAVE`, `MS_PRIVATE` or `MS_UNBINDABLE`. 0 leaves
    /// the propagation unchanged.
    pub propagation: u64,
}

impl Attr {
    /// Returns `true` if applying these attributes would leave a mount unchanged.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The effect of one mount option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OptionEffect {
    /// No effect, as for `defaults`.
    Nothing,
    /// A mount(2) flag with no equivalent in the new mount API. Accepted for compatibility, but
    /// ignored and not listed by `features`.
    Obsolete,
    /// Changes mount attributes: first clears the `MOUNT_ATTR_*` bits in `clear`, then sets those
    /// in `set`.
    Attribute {
        /// Bits to set.
        set: u64,
        /// Bits to clear.
        clear: u64,
    },
    /// A bind mount.
    Bind {
        /// Include submounts.
        recursive: bool,
    },
    /// Set the mount propagation.
    Propagate(PropagationFlag),
    /// A superblock flag such as `sync`. It is passed unchanged to fsconfig(2).
    Filesystem,
    /// Fill a new tmpfs with the contents of the directory it covers.
    CopyUp,
    /// Change an existing mount.
    Remount,
    /// Create an id-mapped mount.
    IdMap {
        /// Include submounts.
        recursive: bool,
    },
}

const fn set(bits: u64) -> OptionEffect {
    OptionEffect::Attribute { set: bits, clear: 0 }
}

const fn clear(bits: u64) -> OptionEffect {
    OptionEffect::Attribute { set: 0, clear: bits }
}

const fn atime(bits: u64) -> OptionEffect {
    OptionEffect::Attribute { set: bits, clear: MOUNT_ATTR__ATIME }
}

/// Options that set mount attributes. Each has a recursive variant with an `r` prefix.
const ATTRIBUTES: [(&str, OptionEffect); 18] = [
    ("ro", set(MOUNT_ATTR_RDONLY)),
    ("rw", clear(MOUNT_ATTR_RDONLY)),
    ("nosuid", set(MOUNT_ATTR_NOSUID)),
    ("suid", clear(MOUNT_ATTR_NOSUID)),
    ("nodev", set(MOUNT_ATTR_NODEV)),
    ("dev", clear(MOUNT_ATTR_NODEV)),
    ("noexec", set(MOUNT_ATTR_NOEXEC)),
    ("exec", clear(MOUNT_ATTR_NOEXEC)),
    ("nodiratime", set(MOUNT_ATTR_NODIRATIME)),
    ("diratime", clear(MOUNT_ATTR_NODIRATIME)),
    ("nosymfollow", set(MOUNT_ATTR_NOSYMFOLLOW)),
    ("symfollow", clear(MOUNT_ATTR_NOSYMFOLLOW)),
    ("noatime", atime(MOUNT_ATTR_NOATIME)),
    ("atime", atime(MOUNT_ATTR_RELATIME)),
    ("relatime", atime(MOUNT_ATTR_RELATIME)),
    ("norelatime", atime(MOUNT_ATTR_RELATIME)),
    ("strictatime", atime(MOUNT_ATTR_STRICTATIME)),
    ("nostrictatime", atime(MOUNT_ATTR_RELATIME)),
];

/// Mount options that cancel an earlier atime option in the same list, without selecting a new
/// atime mode. A bind mount then keeps the atime mode of its source, and a new file system gets
/// `relatime`. This matches mount(2) and runc 1.4. Each row has the option, and the mask and the
/// value of the attribute that it cancels.
///
/// Recursive variants such as `rnorelatime` are not treated this way.
const ATIME_RESETS: [(&str, u64, u64); 4] = [
    ("atime", MOUNT_ATTR__ATIME, MOUNT_ATTR_NOATIME),
    ("norelatime", MOUNT_ATTR__ATIME, MOUNT_ATTR_RELATIME),
    ("nostrictatime", MOUNT_ATTR__ATIME, MOUNT_ATTR_STRICTATIME),
    ("diratime", MOUNT_ATTR_NODIRATIME, MOUNT_ATTR_NODIRATIME),
];

/// The known options that are not mount attributes.
const WORDS: [(&str, OptionEffect); 28] = [
    ("defaults", OptionEffect::Nothing),
    ("bind", OptionEffect::Bind { recursive: false }),
    ("rbind", OptionEffect::Bind { recursive: true }),
    ("private", OptionEffect::Propagate(PropagationFlag::Private)),
    ("shared", OptionEffect::Propagate(PropagationFlag::Shared)),
    ("slave", OptionEffect::Propagate(PropagationFlag::Slave)),
    ("unbindable", OptionEffect::Propagate(PropagationFlag::Unbindable)),
    ("rprivate", OptionEffect::Propagate(PropagationFlag::Private)),
    ("rshared", OptionEffect::Propagate(PropagationFlag::Shared)),
    ("rslave", OptionEffect::Propagate(PropagationFlag::Slave)),
    ("runbindable", OptionEffect::Propagate(PropagationFlag::Unbindable)),
    ("sync", OptionEffect::Filesystem),
    ("async", OptionEffect::Filesystem),
    ("dirsync", OptionEffect::Filesystem),
    ("lazytime", OptionEffect::Filesystem),
    ("nolazytime", OptionEffect::Filesystem),
    ("mand", OptionEffect::Filesystem),
    ("nomand", OptionEffect::Filesystem),
    ("silent", OptionEffect::Obsolete),
    ("loud", OptionEffect::Obsolete),
    ("iversion", OptionEffect::Obsolete),
    ("noiversion", OptionEffect::Obsolete),
    ("acl", OptionEffect::Obsolete),
    ("noacl", OptionEffect::Obsolete),
    ("remount", OptionEffect::Remount),
    ("tmpcopyup", OptionEffect::CopyUp),
    ("idmap", OptionEffect::IdMap { recursive: false }),
    ("ridmap", OptionEffect::IdMap { recursive: true }),
];

/// A parsed list of mount options.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Options {
    /// `Some(false)` for `bind`, `Some(true)` for `rbind`, and `None` if neither option is given.
    pub bind: Option<bool>,
    /// The `MOUNT_ATTR_*` flags to set or clear, from options such as `ro` and `nosuid`.
    pub attr: Attr,
    /// True if any option such as `ro` or `nosuid` was given. A bind mount then gets the listed
    /// flags instead of inheriting those of its source.
    pub replaces_source_flags: bool,
    /// Attributes that apply to the mount and all its submounts, from options such as `rro`.
    pub recursive_attr: Attr,
    /// The propagation options such as `rslave`, in the order they are applied.
    pub propagation: Vec<Propagation>,
    /// Options that are passed on to the file system, as (key, optional value), such as `size=64m`.
    pub filesystem: Vec<(String, Option<String>)>,
    /// Fill the tmpfs with the contents of the directory it covers.
    pub copy_up: bool,
    /// Change the existing mount at the destination.
    pub remount: bool,
    /// `Some(false)` for `idmap`, `Some(true)` for the recursive `ridmap`, and `None` if neither
    /// option is given.
    pub idmap: Option<bool>,
}

/// Parses mount options. Unknown ones are passed to the file system.
pub fn read<'a>(words: impl IntoIterator<Item = &'a str>) -> Options {
    let mut options = Options::default();
    for word in words.into_iter().filter(|word| !word.is_empty()) {
        if let Some(meaning) = find(&WORDS, word) {
            options.apply(word, meaning);
        } else if let Some(OptionEffect::Attribute { set, clear }) = find(&ATTRIBUTES, word) {
            options.replaces_source_flags = true;
            let attr = options.attr;
            options.attr = match ATIME_RESETS.into_iter().find(|row| row.0 == word) {
                Some((_, mask, opposite)) if attr.set & mask == opposite => {
                    Attr { set: attr.set & !mask, clear: attr.clear & !mask, ..attr }
                }
                Some(_) => attr,
                None => with(attr, set, clear),
            };
        } else if let Some(OptionEffect::Attribute { set, clear }) =
            word.strip_prefix('r').and_then(|word| find(&ATTRIBUTES, word))
        {
            options.recursive_attr = with(options.recursive_attr, set, clear);
        } else {
            let (key, value) = word.split_once('=').map_or((word, None), |(key, value)| (key, Some(value)));
            options.filesystem.push((key.to_owned(), value.map(str::to_owned)));
        }
    }
    if options.attr.set & MOUNT_ATTR_NODIRATIME != 0 {
        // As in mount(2), this flag also replaces the source's atime mode, by default with
        // `relatime`.
        options.attr.clear |= MOUNT_ATTR__ATIME;
    }
    options
}

/// Returns the sorted list of supported options, for `features`.
pub fn known() -> Vec<String> {
    let works = WORDS.iter().filter(|row| row.1 != OptionEffect::Obsolete);
    let plain = works.chain(&ATTRIBUTES).map(|row| row.0.to_owned());
    let mut words: Vec<String> = plain.chain(ATTRIBUTES.iter().map(|row| format!("r{}", row.0))).collect();
    words.sort_unstable();
    words.dedup();
    words
}

fn find(table: &[(&str, OptionEffect)], word: &str) -> Option<OptionEffect> {
    table.iter().find(|row| row.0 == word).map(|row| row.1)
}

/// Returns `attr` with the mount flags in `set` and `clear` added. They override conflicting flags
/// from earlier mount options.
fn with(attr: Attr, set: u64, clear: u64) -> Attr {
    Attr { set: attr.set & !clear | set, clear: attr.clear & !set | clear, ..attr }
}

impl Options {
    fn apply(&mut self, word: &str, meaning: OptionEffect) {
        match meaning {
            OptionEffect::Nothing | OptionEffect::Obsolete | OptionEffect::Attribute { .. } => {}
            // If both `bind` and `rbind` are given, the mount is recursive regardless of their
            // order. This matches mount(2), where the flags are ORed together.
            OptionEffect::Bind { recursive } => self.bind = Some(recursive || self.bind == Some(true)),
            OptionEffect::Propagate(flag) => {
                self.propagation.push(Propagation { flag, recursive: word.starts_with('r') });
            }
            OptionEffect::Filesystem => self.filesystem.push((word.to_owned(), None)),
            OptionEffect::CopyUp => self.copy_up = true,
            OptionEffect::Remount => self.remount = true,
            OptionEffect::IdMap { recursive } => self.idmap = Some(recursive),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_later_of_two_opposites_wins() {
        let options = read(["ro", "nosuid", "rw"]);
        assert_eq!((options.attr.set, options.attr.clear), (MOUNT_ATTR_NOSUID, MOUNT_ATTR_RDONLY));
    }

    #[test]
    fn access_time_words_replace_each_other() {
        let options = read(["noatime", "strictatime"]);
        assert_eq!((options.attr.set, options.attr.clear), (MOUNT_ATTR_STRICTATIME, MOUNT_ATTR__ATIME));
    }

    #[test]
    fn atime_resets_keep_the_source_setting_unless_recursive() {
        let options = read(["noatime", "atime"]);
        assert!(options.attr.is_empty() && options.replaces_source_flags);
        let tree = read(["rnorelatime"]);
        assert_eq!((tree.recursive_attr.set, tree.recursive_attr.clear), (MOUNT_ATTR_RELATIME, MOUNT_ATTR__ATIME));
    }

    #[test]
    fn an_r_before_an_attribute_means_the_whole_tree_and_relatime_stays_itself() {
        let options = read(["rro", "rnosuid", "relatime", "rbind", "rslave"]);
        assert_eq!(options.recursive_attr.set, MOUNT_ATTR_RDONLY | MOUNT_ATTR_NOSUID);
        assert_eq!(options.bind, Some(true));
        assert_eq!(options.propagation, [Propagation { flag: PropagationFlag::Slave, recursive: true }]);
        assert_eq!(options.attr.clear, MOUNT_ATTR__ATIME);
    }

    #[test]
    fn a_bind_mount_is_recursive_if_one_word_says_so() {
        for words in [["bind", "rbind"], ["rbind", "bind"]] {
            assert_eq!(read(words).bind, Some(true));
        }
        assert_eq!(read(["bind"]).bind, Some(false));
    }

    #[test]
    fn obsolete_flags_are_accepted_but_not_listed() {
        assert_eq!(read(["acl", "noacl", "iversion", "silent", "loud"]), Options::default());
        assert!(known().iter().all(|word| !["acl", "iversion", "silent"].contains(&word.as_str())));
    }

    #[test]
    fn unknown_options_go_to_the_file_system() {
        let options = read(["mode=755", "size=1m", "inode64"]);
        let want = [("mode", Some("755")), ("size", Some("1m")), ("inode64", None)];
        assert_eq!(options.filesystem, want.map(|(key, value)| (key.to_owned(), value.map(str::to_owned))));
    }
}
