//! Keeps the folders of hosts out of the messages that a project reads.
//!
//! The messages come as text from another process or node, whose folders this node does not know.

/// The characters that messages put around a path.
const BOUNDS: [char; 9] = [' ', '\n', ':', '=', '"', '\'', '`', '(', '['];

/// Shortens each absolute path to `.../NAME`.
pub(crate) fn without_folders(text: &str) -> String {
    let shorten = |word: &str| match word.rsplit_once('/') {
        // Two slashes follow the scheme of a URL.
        Some((_, name)) if word.starts_with('/') && !word.starts_with("//") => format!(".../{name}"),
        _ => word.to_owned(),
    };
    text.split_inclusive(BOUNDS).map(shorten).collect()
}

/// Like [`without_folders`], and the node's log gets the original for operators.
pub(crate) fn hide_folders(text: &str) -> String {
    let shown = without_folders(text);
    if shown != text {
        tracing::warn!("a backup or restore of a project reported: {}", text.replace(char::is_control, " "));
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_absolute_paths_are_shortened() {
        assert_eq!(hide_folders("read /srv/a/b: `/srv/c` in n1:/srv/d"), "read .../b: `.../c` in n1:.../d");
        let kept = "data/ab in s3:https://example.com:9000/bucket, .../b: Input/output error";
        assert_eq!(hide_folders(kept), kept);
    }
}
