//! Parses the options of the `local` volume driver: `type`, `device` and `o`.

use super::Error;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The storage that backs a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Source {
    /// The volume's own `_data` directory.
    Folder,
    /// A directory of the host: `type=none,o=bind,device=/path`.
    Bind { device: PathBuf },
    /// A file system: `type=nfs,device=:/export,o=addr=…` or `type=tmpfs,device=tmpfs,o=size=…`.
    Mount {
        /// The file system's type.
        kind: String,
        /// The source argument of mount(2).
        device: String,
        /// The mount options from `o`.
        options: Vec<String>,
    },
}

/// Parses driver options, rejecting unknown or incomplete ones.
pub(crate) fn parse(options: &BTreeMap<String, String>) -> Result<Source, Error> {
    let invalid = |reason: String| Err(Error::Invalid { reason });
    if let Some(name) = options.keys().find(|name| !matches!(name.as_str(), "type" | "device" | "o" | "size")) {
        return invalid(format!("invalid option: {name:?}; the local driver supports type, device and o"));
    }
    if options.contains_key("size") {
        return invalid(
            "option size needs a file system with project quotas, which this driver does not set up".to_owned(),
        );
    }
    let value = |name: &str| options.get(name).map(String::as_str).unwrap_or_default();
    let kind = value("type");
    let device = value("device");
    let text = value("o");
    if options.is_empty() {
        return Ok(Source::Folder);
    }
    if device.is_empty() && kind != "tmpfs" {
        return invalid("missing device in volume options".to_owned());
    }
    let words: Vec<&str> = text.split(',').filter(|word| !word.is_empty()).collect();
    if words.contains(&"bind") || words.contains(&"rbind") {
        if !device.starts_with('/') {
            return invalid(format!("device {device:?} of a bind volume must be an absolute path"));
        }
        return Ok(Source::Bind { device: PathBuf::from(device) });
    }
    if kind.is_empty() || kind == "none" {
        return invalid("missing type in volume options (or o=bind for a directory of the host)".to_owned());
    }
    let options = words.into_iter().filter(|word| !matches!(*word, "rw" | "defaults")).map(str::to_owned).collect();
    Ok(Source::Mount { kind: kind.to_owned(), device: device.to_owned(), options })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(pairs: &[(&str, &str)]) -> Result<Source, Error> {
        parse(&pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect())
    }

    #[test]
    fn the_documented_forms_are_read() {
        assert_eq!(read(&[]).expect("valid"), Source::Folder);
        assert_eq!(
            read(&[("type", "none"), ("o", "bind"), ("device", "/srv")]).expect("valid"),
            Source::Bind { device: "/srv".into() }
        );
        let expected = Source::Mount {
            kind: "tmpfs".to_owned(),
            device: "tmpfs".to_owned(),
            options: ["size=1m", "noexec", "uid=1000"].map(str::to_owned).to_vec(),
        };
        assert_eq!(
            read(&[("type", "tmpfs"), ("device", "tmpfs"), ("o", "size=1m,noexec,uid=1000")]).expect("valid"),
            expected
        );
        assert!(matches!(
            read(&[("type", "nfs"), ("device", ":/export"), ("o", "addr=192.0.2.1,rw")]).expect("valid"),
            Source::Mount { options, .. } if options == ["addr=192.0.2.1"]
        ));
    }

    #[test]
    fn incomplete_or_unknown_options_are_rejected() {
        for wrong in [
            &[("type", "nfs")][..],
            &[("device", "/x")],
            &[("o", "bind"), ("device", "x")],
            &[("colour", "red")],
            &[("size", "1g")],
        ] {
            assert!(read(wrong).is_err(), "{wrong:?}");
        }
    }
}
