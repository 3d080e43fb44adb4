//! Reads the values of secrets, and looks for them in the files that a step changed.

use crate::error::BuildError;
use crate::graph::{Mount, Run};
use crate::progress::Cancel;
use crate::request::SecretSource;
use kernel::sync::locked;
use memchr::memmem::Finder;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::sync::{Arc, Mutex};

/// Maximum size of a secret, as in BuildKit.
const SECRET_BYTES_MAX: u64 = 500 << 10;
/// A shorter value is not searched for, because many files contain it by chance.
const SEARCHED_BYTES_MIN: usize = 6;
/// The part of each file that is searched, so that a huge sparse file cannot stall the build.
const SEARCHED_BYTES_MAX: u64 = 256 << 20;
/// The size of one read while searching.
const CHUNK_BYTES: u64 = 256 << 10;

/// The values of secrets by their ids.
pub(super) type Values = BTreeMap<String, Arc<[u8]>>;

/// The secrets of a build. Each is read once, because its file may be a pipe.
pub(super) struct Secrets {
    sources: BTreeMap<String, SecretSource>,
    known: Mutex<Values>,
}

impl Secrets {
    pub(super) fn new(sources: BTreeMap<String, SecretSource>) -> Self {
        Self { sources, known: Mutex::default() }
    }

    /// Returns the secrets that a step mounts, without optional ones that were not given.
    pub(super) fn of(&self, run: &Run) -> Result<Values, BuildError> {
        let mut values = Values::new();
        for mount in &run.mounts {
            let Mount::Secret { id, required, env, .. } = mount else { continue };
            match self.value(id).map_err(BuildError::failed(format!("read the secret {id}")))? {
                Some(value) if env.is_some() && (value.contains(&0) || std::str::from_utf8(&value).is_err()) => {
                    let message = format!("the secret {id} is not text, so it cannot be a variable");
                    return Err(BuildError::Invalid { message, hint: Some("mount it as a file".to_owned()) });
                }
                Some(value) => drop(values.insert(id.clone(), value)),
                None if *required => {
                    let hint = Some(advice(id));
                    return Err(BuildError::Invalid { message: format!("the secret {id} is required"), hint });
                }
                None => {}
            }
        }
        Ok(values)
    }

    fn value(&self, id: &str) -> io::Result<Option<Arc<[u8]>>> {
        let mut known = locked(&self.known);
        if let Some(value) = known.get(id) {
            return Ok(Some(Arc::clone(value)));
        }
        let mut bytes = Vec::new();
        match self.sources.get(id) {
            None => return Ok(None),
            Some(SecretSource::File(path)) => {
                File::open(path)?.take(SECRET_BYTES_MAX + 1).read_to_end(&mut bytes)?;
            }
            Some(SecretSource::Value(value)) => bytes = value.clone().into_bytes(),
            Some(SecretSource::Env(name)) => match std::env::var_os(name) {
                Some(value) => bytes = value.into_vec(),
                None => return Ok(None),
            },
        }
        if bytes.len() as u64 > SECRET_BYTES_MAX {
            return Err(io::Error::other(format!("it is larger than {SECRET_BYTES_MAX} bytes")));
        }
        Ok(Some(Arc::clone(known.entry(id.to_owned()).or_insert_with(|| bytes.into()))))
    }
}

/// Fails if the file of a secret is missing. Cached steps would otherwise hide the mistake.
pub(in crate::host) fn check_files(sources: &BTreeMap<String, SecretSource>) -> Result<(), BuildError> {
    for (id, source) in sources {
        if let SecretSource::File(path) = source
            && !path.try_exists().unwrap_or(true)
        {
            let message = format!("the file {} of the secret {id} does not exist", path.display());
            return Err(BuildError::Invalid { message, hint: Some(advice(id)) });
        }
    }
    Ok(())
}

/// Returns a line for each optional secret that a step mounts and did not get.
pub(super) fn absent(run: &Run, given: &Values) -> String {
    let line = |mount: &Mount| match mount {
        Mount::Secret { id, .. } if !given.contains_key(id) => {
            Some(format!("The step ran without the secret {id}: {}\n", advice(id)))
        }
        _ => None,
    };
    run.mounts.iter().filter_map(line).collect()
}

fn advice(id: &str) -> String {
    format!("build with --secret id={id},src=FILE or --secret id={id},env=NAME")
}

/// Returns a warning for each secret that a file below `upper` contains.
pub(super) fn leaks(upper: &Path, secrets: &Values, cancel: &Cancel) -> Vec<String> {
    let values = secrets.iter().map(|(id, value)| (id.as_str(), value.trim_ascii()));
    let mut searched: Vec<(&str, Finder<'_>)> = values
        .filter(|(_, value)| value.len() >= SEARCHED_BYTES_MIN)
        .map(|(id, value)| (id, Finder::new(value)))
        .collect();
    let mut warnings = Vec::new();
    let mut directories = vec![upper.to_owned()];
    while let Some(directory) = directories.pop().filter(|_| !searched.is_empty()) {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten().take_while(|_| !cancel.is_cancelled()) {
            let (path, Ok(kind)) = (entry.path(), entry.file_type()) else { continue };
            if kind.is_dir() {
                directories.push(path);
            } else if let Some(Ok(file)) = kind.is_file().then(|| File::open(&path)) {
                let name = path.strip_prefix(upper).unwrap_or(&path).display();
                let found = search(file.take(SEARCHED_BYTES_MAX), &mut searched);
                warnings.extend(found.iter().map(|id| format!("the step wrote the secret {id} to /{name}")));
            }
        }
    }
    warnings
}

/// Removes the secrets that `input` contains from `searched`, and returns their ids.
fn search<'a>(mut input: impl Read, searched: &mut Vec<(&'a str, Finder<'_>)>) -> Vec<&'a str> {
    let mut found = Vec::new();
    let mut window = Vec::new();
    while let Some(longest) = searched.iter().map(|(_, finder)| finder.needle().len()).max() {
        window.drain(..window.len().saturating_sub(longest - 1));
        if !matches!(input.by_ref().take(CHUNK_BYTES).read_to_end(&mut window), Ok(1..)) {
            break;
        }
        found.extend(searched.extract_if(.., |(_, finder)| finder.find(&window).is_some()).map(|(id, _)| id));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_found_across_two_reads() {
        let input = io::repeat(b'x').take(CHUNK_BYTES - 3).chain(&b"hunter2 and more"[..]);
        let mut searched = vec![("a", Finder::new("hunter2")), ("b", Finder::new("absent"))];
        assert_eq!(search(input, &mut searched), ["a"]);
        assert_eq!(searched.len(), 1);
    }
}
