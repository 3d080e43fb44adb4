//! The kernel's boot id.

use std::sync::OnceLock;

/// Returns the id of the current boot, or `None` if it cannot be read.
///
/// Callers store the id in their state files. If the stored id differs from the current one, the
/// host has rebooted, and the processes and mounts in that file no longer exist.
pub fn id() -> Option<&'static str> {
    static ID: OnceLock<Option<String>> = OnceLock::new();
    let read = || {
        let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        Some(text.trim().to_owned()).filter(|id| !id.is_empty())
    };
    ID.get_or_init(read).as_deref()
}

#[cfg(test)]
mod tests {
    #[test]
    fn boot_id_is_trimmed_and_stable() {
        let id = super::id().expect("Linux has one");
        assert!(!id.contains(char::is_whitespace));
        assert_eq!(Some(id), super::id());
    }
}
