//! Computes the SELinux labels of a container's processes and files.
//!
//! A label combines the host's default contexts, a category pair unique to the container, and
//! `--security-opt label=` options. This module also decides which host paths must never be
//! relabelled. It performs no I/O.

use image::store::label::Contexts;
use std::fmt;
use std::path::Path;

/// Number of SELinux categories in the container policy: c0 to c1023.
const CATEGORIES: u32 = 1024;
/// Number of SELinux category pairs (such as `c1,c2`) that can be assigned to containers. One more
/// pair exists, but it is reserved for the files of containers that SELinux does not confine.
pub(crate) const PAIRS: u32 = CATEGORIES * (CATEGORIES - 1) / 2 - 1;
/// The SELinux level of files shared by all containers.
const SHARED: &str = "s0";

/// Host directories whose SELinux label must never be changed for a container, because the host
/// might then fail to boot.
const KEPT: [&str; 28] = [
    "/",
    "/bin",
    "/etc",
    "/etc/pki",
    "/home",
    "/lib",
    "/lib64",
    "/media",
    "/mnt",
    "/opt",
    "/root",
    "/run",
    "/sbin",
    "/srv",
    "/tmp",
    "/usr",
    "/usr/bin",
    "/usr/lib",
    "/usr/lib64",
    "/usr/libexec",
    "/usr/local",
    "/usr/sbin",
    "/usr/share",
    "/var",
    "/var/lib",
    "/var/log",
    "/var/run",
    "/var/tmp",
];
/// Host directory trees in which no SELinux label may be changed for a container: kernel file
/// systems and boot files.
const KEPT_WHOLE: [&str; 4] = ["/boot", "/dev", "/proc", "/sys"];

/// The SELinux labels of one container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Labels {
    /// The SELinux label of the container's processes. If `None`, they inherit the label of the
    /// shoal process that starts them.
    pub process: Option<String>,
    /// The label of the container's files.
    pub files: Option<String>,
}

/// An SELinux label split into user, role, type and level.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Label([String; 4]);

impl Label {
    const PARTS: [&'static str; 4] = ["user", "role", "type", "level"];

    /// Parses `USER:ROLE:TYPE:LEVEL`. The level may contain colons.
    fn parse(text: &str) -> Result<Self, String> {
        let parts: Vec<String> = text.splitn(4, ':').map(str::to_owned).collect();
        parts
            .try_into()
            .map(Self)
            .map_err(|_| format!("{text:?} is not an SELinux label: expected USER:ROLE:TYPE:LEVEL"))
    }

    fn set(&mut self, part: &str, value: &str) {
        let at = Self::PARTS.iter().position(|known| *known == part).expect("`part` is one of PARTS");
        value.clone_into(&mut self.0[at]);
    }
}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join(":"))
    }
}

impl Labels {
    /// Builds a container's SELinux labels. `pair` is the index of the MCS category pair (such as
    /// `c1,c2`) that isolates it from other containers. `options` are the values of
    /// `--security-opt label=`; later ones override earlier ones.
    pub(crate) fn new(contexts: &Contexts, pair: u32, options: &[&str]) -> Result<Self, String> {
        let level = level(pair);
        let mut process = Label::parse(&contexts.process)?;
        let mut files = Label::parse(&contexts.file)?;
        process.set("level", &level);
        files.set("level", &level);
        Self { process: Some(process.to_string()), files: Some(files.to_string()) }.changed(contexts, options)
    }

    /// Returns the labels with the `label=` options applied.
    pub(crate) fn changed(self, contexts: &Contexts, options: &[&str]) -> Result<Self, String> {
        let (Some(process), Some(files)) = (&self.process, &self.files) else { return Ok(self) };
        let mut process = Label::parse(process)?;
        let mut files = Label::parse(files)?;
        for option in options {
            if *option == "disable" {
                return Self::separate_from_none(contexts);
            }
            match option.split_once(':').filter(|(_, value)| !value.is_empty()) {
                Some(("filetype", value)) => files.set("type", value),
                Some((part @ ("user" | "level"), value)) => {
                    process.set(part, value);
                    files.set(part, value);
                }
                Some((part @ ("role" | "type"), value)) => process.set(part, value),
                _ => {
                    let known = "use label=disable, or label=user:, role:, type:, level: or filetype: with a value";
                    return Err(format!("label={option}: {known}"));
                }
            }
        }
        Ok(Self { process: Some(process.to_string()), files: Some(files.to_string()) })
    }

    /// Returns the SELinux labels for a container that SELinux does not confine. Its processes
    /// inherit the caller's label. Its files get a reserved category pair, so that confined
    /// containers cannot access them.
    pub(crate) fn separate_from_none(contexts: &Contexts) -> Result<Self, String> {
        let mut files = Label::parse(&contexts.file)?;
        files.set("level", &level(PAIRS));
        Ok(Self { process: None, files: Some(files.to_string()) })
    }

    /// Returns the label for files that this container shares with all others.
    pub(crate) fn shared(&self) -> Option<String> {
        let mut files = self.files.as_deref().and_then(|files| Label::parse(files).ok())?;
        files.set("level", SHARED);
        Some(files.to_string())
    }
}

/// Returns true if both labels have the same SELinux type.
pub(crate) fn same_type(one: &str, other: &str) -> bool {
    Label::parse(one).is_ok_and(|one| Label::parse(other).is_ok_and(|other| one.0[2] == other.0[2]))
}

/// Converts the index of an SELinux category pair to an SELinux level. Index 0 is `s0:c0,c1`, index
/// 1 is `s0:c0,c2`, and the last index is `s0:c1022,c1023`.
fn level(pair: u32) -> String {
    let mut first = 0;
    let mut rest = pair % (PAIRS + 1);
    while rest >= CATEGORIES - 1 - first {
        rest -= CATEGORIES - 1 - first;
        first += 1;
    }
    format!("{SHARED}:c{first},c{}", first + 1 + rest)
}

/// Returns the reason why a host path must not be relabelled, if any. `path` must be canonical.
/// `home` is the caller's home directory.
pub(crate) fn keeps_label(path: &Path, home: Option<&Path>) -> Option<&'static str> {
    if KEPT.iter().any(|kept| path == Path::new(kept)) || KEPT_WHOLE.iter().any(|kept| path.starts_with(kept)) {
        return Some("the host's own programs rely on its label");
    }
    let is_home = path.parent() == Some(Path::new("/home")) || Some(path) == home;
    is_home.then_some("it is a user's home, and logging in relies on its label")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    fn labels(pair: u32, options: &[&str]) -> (String, String) {
        let labels = Labels::new(&Contexts::default(), pair, options).unwrap();
        (labels.process.unwrap_or_default(), labels.files.unwrap_or_default())
    }

    #[test]
    fn each_index_maps_to_a_distinct_category_pair() {
        let levels: HashSet<String> = (0..=PAIRS).map(level).collect();
        assert_eq!(levels.len(), 523_776);
        assert_eq!((level(0), level(1022), level(1023)), ("s0:c0,c1".into(), "s0:c0,c1023".into(), "s0:c1,c2".into()));
        assert_eq!(level(PAIRS), "s0:c1022,c1023");
    }

    #[test]
    fn processes_and_files_of_a_container_have_its_categories() {
        let (process, files) = labels(1023, &[]);
        assert_eq!(process, "system_u:system_r:container_t:s0:c1,c2");
        assert_eq!(files, "system_u:object_r:container_file_t:s0:c1,c2");
    }

    #[test]
    fn options_change_the_parts_they_name_and_the_last_one_wins() {
        let (process, files) =
            labels(0, &["type:a_t", "type:b_t", "filetype:c_t", "level:s0:c5,c6", "user:u", "role:r"]);
        assert_eq!((process.as_str(), files.as_str()), ("u:r:b_t:s0:c5,c6", "u:object_r:c_t:s0:c5,c6"));
        assert_eq!(
            labels(0, &["disable"]),
            (String::new(), "system_u:object_r:container_file_t:s0:c1022,c1023".into())
        );
        for wrong in ["spc_t", "type:", "colour:red", ""] {
            let refused = Labels::new(&Contexts::default(), 0, &[wrong]).unwrap_err();
            assert!(refused.contains("label=user:"), "{refused}");
        }
    }

    #[test]
    fn shared_label_has_no_categories() {
        let labels = Labels::new(&Contexts::default(), 7, &["filetype:web_t"]).unwrap();
        assert_eq!(labels.shared().as_deref(), Some("system_u:object_r:web_t:s0"));
        assert_eq!(Labels::default().shared(), None);
        assert!(
            same_type("system_u:object_r:web_t:s0:c1,c2", "u:r:web_t:s0") && !same_type("u:r:web_t:s0", "u:r:t:s0")
        );
        assert!(!same_type("", ""), "empty labels must not match");
    }

    #[test]
    fn the_hosts_own_directories_keep_their_labels() {
        let home = Some(Path::new("/srv/me"));
        for kept in
            ["/", "/usr", "/etc", "/home", "/home/you", "/srv/me", "/var/lib", "/proc/1", "/usr/lib", "/boot/grub"]
        {
            assert!(keeps_label(Path::new(kept), home).is_some(), "{kept}");
        }
        for given in
            ["/home/me/site", "/srv/www", "/etc/nginx", "/usr/share/nginx/html", "/var/lib/postgres", "/mnt/disk"]
        {
            assert_eq!(keeps_label(Path::new(given), home), None, "{given}");
        }
    }
}
