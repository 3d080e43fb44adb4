//! Decides where `cp` puts the copy, depending on the file type at the target path.

/// The type of the existing file at the target path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TargetKind {
    Nothing,
    File,
    Directory,
}

/// The location of the copy relative to the target path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    /// The copy is created at the target path itself.
    As,
    /// The copy is created inside the target directory, under the source's name.
    Into,
    /// The contents of the source directory are copied into the target directory.
    Content,
}

/// Chooses the location of the copy by the rules of `docker cp`.
pub(crate) fn place(
    source_is_directory: bool,
    content: bool,
    existing: TargetKind,
    as_directory: bool,
) -> Result<Place, &'static str> {
    match (source_is_directory, existing) {
        (false, TargetKind::Nothing) if as_directory => Err("no such directory"),
        (false, TargetKind::File) if as_directory => Err("not a directory"),
        (true, TargetKind::File) => Err("cannot copy a directory over a file"),
        (_, TargetKind::Nothing) | (false, TargetKind::File) => Ok(Place::As),
        (true, TargetKind::Directory) if content => Ok(Place::Content),
        (_, TargetKind::Directory) => Ok(Place::Into),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destination_follows_the_rules_of_docker_cp() {
        use TargetKind::{Directory, File, Nothing};
        for (directory, content, existing, as_directory, wanted) in [
            (false, false, Nothing, false, Some(Place::As)),
            (false, false, Nothing, true, None),
            (false, false, File, false, Some(Place::As)),
            (false, false, File, true, None),
            (false, false, Directory, false, Some(Place::Into)),
            (true, false, Nothing, false, Some(Place::As)),
            (true, false, Nothing, true, Some(Place::As)),
            (true, false, File, false, None),
            (true, false, Directory, false, Some(Place::Into)),
            (true, true, Directory, false, Some(Place::Content)),
            (true, true, Nothing, false, Some(Place::As)),
        ] {
            let got = place(directory, content, existing, as_directory).ok();
            assert_eq!(got, wanted, "{directory} {content} {existing:?} {as_directory}");
        }
    }
}
