//! Parses the values of `--annotation`: `[LEVEL,…:]KEY=VALUE`.

use crate::error::BuildError;
use oci::Platform;
use std::collections::BTreeMap;

/// The document or descriptor that gets an annotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    Manifest,
    ManifestDescriptor,
    Index,
    IndexDescriptor,
}

/// The annotations of one build.
#[derive(Debug, Clone, Default)]
pub struct Annotations(Vec<Annotation>);

#[derive(Debug, Clone)]
struct Annotation {
    level: Level,
    /// `None` means every platform.
    platform: Option<Platform>,
    key: String,
    value: String,
}

impl Annotations {
    /// Parses values such as `index,manifest[linux/arm64]:KEY=VALUE`.
    pub fn parse(texts: &[String]) -> Result<Self, BuildError> {
        let mut all = Vec::new();
        for text in texts {
            let invalid = |reason: &str| BuildError::invalid(format!("invalid annotation `{text}`: {reason}"));
            let (name, value) = text.split_once('=').ok_or_else(|| invalid("expected [LEVEL:]KEY=VALUE"))?;
            let (levels, key) = name.split_once(':').unwrap_or(("manifest", name));
            if key.is_empty() {
                return Err(invalid("the key is empty"));
            }
            for word in levels.split(',') {
                let (level, platform) = level(word).map_err(invalid)?;
                all.push(Annotation { level, platform, key: key.to_owned(), value: value.to_owned() });
            }
        }
        Ok(Self(all))
    }

    /// Returns the annotations of one level. The levels of the index have no platform.
    #[must_use]
    pub fn at(&self, level: Level, platform: Option<&Platform>) -> BTreeMap<String, String> {
        let fits =
            |one: &&Annotation| one.level == level && (one.platform.is_none() || one.platform.as_ref() == platform);
        self.0.iter().filter(fits).map(|one| (one.key.clone(), one.value.clone())).collect()
    }

    /// Returns true if an annotation is meant for an index.
    #[must_use]
    pub fn need_index(&self) -> bool {
        self.0.iter().any(|one| matches!(one.level, Level::Index | Level::IndexDescriptor))
    }
}

fn level(word: &str) -> Result<(Level, Option<Platform>), &'static str> {
    let (name, platform) = match word.strip_suffix(']').and_then(|word| word.split_once('[')) {
        Some((name, platform)) => (name, Some(platform.parse().map_err(|_| "the platform is invalid")?)),
        None => (word, None),
    };
    let level = match name {
        "manifest" => Level::Manifest,
        "manifest-descriptor" => Level::ManifestDescriptor,
        "index" | "index-descriptor" if platform.is_some() => return Err("an index has no platform"),
        "index" => Level::Index,
        "index-descriptor" => Level::IndexDescriptor,
        _ => return Err("the levels are manifest, manifest-descriptor, index and index-descriptor"),
    };
    Ok((level, platform))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_and_platforms_select_annotations() {
        let texts = ["a=1:2=3", "index,manifest[linux/arm64]:b=2"].map(String::from);
        let all = Annotations::parse(&texts).unwrap();
        let keys = |level, platform: Option<&str>| {
            let platform = platform.map(|text| text.parse().unwrap());
            all.at(level, platform.as_ref()).into_iter().map(|(key, value)| key + &value).collect::<Vec<_>>()
        };
        assert_eq!(keys(Level::Manifest, Some("linux/amd64")), ["a1:2=3"]);
        assert_eq!(keys(Level::Manifest, Some("linux/arm64")), ["a1:2=3", "b2"]);
        assert_eq!(keys(Level::Index, None), ["b2"]);
    }

    #[test]
    fn malformed_annotations_are_refused() {
        for text in ["a", "=1", "layer:a=1", "index[linux/amd64]:a=1", "manifest[]:a=1"] {
            assert!(Annotations::parse(&[text.to_owned()]).is_err(), "{text}");
        }
    }
}
