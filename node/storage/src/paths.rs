//! Keeps the folders of hosts out of the messages that a project reads.
//!
//! The messages come as text from another process or node, whose folders this node does not know.

/// The characters that messages put around a path.
const BOUNDS: [char; 8] = [' ', ':', '=', '"', '\'', '`', '(', '['];

/// Shortens each absolute path to `.../NAME`. A folder's name can contain spaces and quotes, so a
/// path reaches to the last slash before the next cause or line of the message.
pub fn without_folders(text: &str) -> String {
    let shorten = |part: &str| {
        // Two slashes follow the scheme of a URL.
        let is_start = |at: &usize| (*at == 0 || part[..*at].ends_with(BOUNDS)) && !part[*at..].starts_with("//");
        let start = part.match_indices('/').map(|(at, _)| at).find(is_start);
        let path = start.zip(part.rfind('/'));
        path.map_or_else(|| part.to_owned(), |(start, last)| format!("{}...{}", &part[..start], &part[last..]))
    };
    text.split_inclusive('\n').flat_map(|line| line.split_inclusive(": ")).map(shorten).collect()
}

/// Like [`without_folders`], and the node's log gets the original for operators.
pub fn hide_folders(text: &str) -> String {
    let shown = without_folders(text);
    if shown != text {
        tracing::warn!("a backup or restore of a project reported: {}", text::words::printable(text));
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_absolute_paths_are_shortened() {
        assert_eq!(hide_folders("read /srv/a/b: `/srv/c` in n1:/srv/d"), "read .../b: `.../d");
        assert_eq!(hide_folders("open /mnt/my disk/(old)/a: no input/output"), "open .../a: no input/output");
        let kept = "data/ab in s3:https://example.com:9000/bucket, .../b: Input/output error";
        assert_eq!(hide_folders(kept), kept);
    }
}
