//! Stores contexts, which are named remote hosts, in the user's configuration directory.

use super::endpoint::Endpoint;
use crate::error::Error;
use client::remote::{Target, Trust};
use client::view::ApiMember;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

/// The name of the built-in context that stands for this host.
pub(crate) const DEFAULT: &str = "default";
/// The format version of a context file.
const VERSION: u32 = 1;
/// Maximum size of a context file, which may contain CA certificates.
const BYTES_MAX: u64 = 2 << 20;
/// Maximum length of a context's name.
const NAME_BYTES_MAX: usize = 128;
/// Maximum number of addresses that are tried when the host of a context does not answer.
const ADDRESSES_MAX: usize = 16;
/// The file with the name of the current context. It does not exist while that is [`DEFAULT`].
const CURRENT_FILE: &str = "current-context";

/// A remote host with its credentials.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Context {
    version: u32,
    pub(crate) description: String,
    pub(crate) host: String,
    pub(crate) token: Option<String>,
    pub(crate) trust: Option<Trust>,
    /// The URLs of further members that the user has named. The mesh may not know these addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) other_hosts: Vec<String>,
    /// The members as one of them has last listed them. Their keys replace a pin in `trust`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) members: Vec<ApiMember>,
    /// The `[USER@]HOST[:PORT]` by which `mesh add` has reached each node, by the node's name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) logins: BTreeMap<String, String>,
}

impl Context {
    /// Returns a context that has no host yet.
    pub(crate) fn empty() -> Self {
        Self {
            version: VERSION,
            description: String::new(),
            host: String::new(),
            token: None,
            trust: None,
            other_hosts: Vec::new(),
            members: Vec::new(),
            logins: BTreeMap::new(),
        }
    }

    /// Reads a stored or exported context.
    pub(crate) fn read(input: impl Read) -> Result<Self, Error> {
        let context: Self = serde_json::from_reader(io::BufReader::new(input.take(BYTES_MAX)))?;
        if context.version != VERSION {
            return Err(Error::new(format!("this shoal reads version {VERSION} of context files")));
        }
        Ok(context)
    }

    pub(crate) fn endpoint(&self) -> Result<Endpoint, Error> {
        self.endpoint_at(&self.host)
    }

    /// Returns the endpoint of another member of the same mesh.
    pub(crate) fn endpoint_at(&self, url: &str) -> Result<Endpoint, Error> {
        Endpoint::new(url, self.token.clone(), self.keys())
    }

    /// Returns the way to recognize the nodes of the context.
    pub(crate) fn keys(&self) -> Option<Trust> {
        let pins = Vec::from_iter(self.members.iter().map(|member| member.pin.clone()));
        if pins.is_empty() { self.trust.clone() } else { Some(Trust::Members(pins)) }
    }

    /// Returns the URLs that may lead to a member, with `host` first. Each member's first address
    /// comes before the second one of any.
    fn urls(&self) -> Vec<&String> {
        let nth = |at| self.members.iter().filter_map(move |member| member.urls.get(at));
        let mut urls = vec![&self.host];
        for url in self.other_hosts.iter().chain((0..ADDRESSES_MAX).flat_map(nth)) {
            if urls.len() < ADDRESSES_MAX && !urls.contains(&url) {
                urls.push(url);
            }
        }
        urls
    }
}

/// The contexts of one user.
#[derive(Debug)]
pub(crate) struct Store {
    folder: PathBuf,
}

impl Store {
    /// Returns the store in `$XDG_CONFIG_HOME/shoal` or `~/.config/shoal`.
    pub(crate) fn of_user() -> Result<Self, Error> {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let base = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")));
        let base = base.ok_or_else(|| Error::new("contexts need the variable HOME or XDG_CONFIG_HOME"))?;
        Ok(Self { folder: base.join("shoal") })
    }

    /// Returns the name that `context use` has stored. A user who cannot read the configuration
    /// directory, as after `su` without a new `HOME`, has the default context.
    pub(crate) fn current(&self) -> Result<String, Error> {
        use io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};
        let path = self.folder.join(CURRENT_FILE);
        match fs::File::open(&path).and_then(|file| io::read_to_string(file.take(BYTES_MAX))) {
            Ok(name) => Ok(name.trim().to_owned()),
            Err(error) if matches!(error.kind(), NotFound | NotADirectory | PermissionDenied) => Ok(DEFAULT.to_owned()),
            Err(error) => Err(Error::from(error).context(format!("failed to read {}", path.display()))),
        }
    }

    pub(crate) fn set_current(&self, name: &str) -> Result<(), Error> {
        let path = self.folder.join(CURRENT_FILE);
        let written = match name {
            DEFAULT if !path.exists() => Ok(()),
            DEFAULT => fs::remove_file(&path),
            _ => kernel::file::replace_private(&path, format!("{name}\n").as_bytes()),
        };
        written.map_err(|error| Error::from(error).context(format!("failed to write {}", path.display())))
    }

    /// Returns the names of the stored contexts, sorted.
    pub(crate) fn names(&self) -> Vec<String> {
        let entries = fs::read_dir(self.folder.join("contexts")).into_iter().flatten().flatten();
        let name = |entry: fs::DirEntry| Some(entry.file_name().to_str()?.strip_suffix(".json")?.to_owned());
        let mut names: Vec<String> = entries.filter_map(name).filter(|name| self.path(name).is_ok()).collect();
        names.sort();
        names
    }

    pub(crate) fn load(&self, name: &str) -> Result<Context, Error> {
        let path = self.existing(name)?;
        let context = fs::File::open(&path).map_err(Error::from).and_then(Context::read);
        context.map_err(|error| error.context(format!("failed to read {}", path.display())))
    }

    /// Returns the URL of a member that answers, preferably the host of the context. It also stores
    /// the members that this one knows. A context without a pin has only its host.
    pub(crate) fn reach(&self, name: &str) -> Result<String, Error> {
        let context = self.load(name)?;
        if !matches!(context.trust, Some(Trust::Pin(_))) {
            return Ok(context.host);
        }
        let target = |url: &String| match context.endpoint_at(url) {
            Ok(Endpoint::Https(target)) => Some((url.clone(), target)),
            Ok(Endpoint::Ssh(_)) | Err(_) => None,
        };
        let (mut urls, targets): (Vec<String>, Vec<Target>) = context.urls().into_iter().filter_map(target).unzip();
        let (at, members) = match client::remote::reach(&targets) {
            Ok(answer) => answer,
            // The command itself reports this, in its own words.
            Err(_) if urls.len() < 2 => return Ok(context.host),
            Err(error) => {
                let tried = format!("no member of the context {name:?} answers at {}", urls.join(", "));
                return Err(Error::from(error).context(format!("failed to connect to {}", urls[0])).context(tried));
            }
        };
        if let Some(members) = members.filter(|members| *members != context.members) {
            // Another command may have changed the context meanwhile. A read-only one still works.
            let stored = self.load(name).ok().filter(|now| now.host == context.host && now.trust == context.trust);
            let _ = stored.map(|stored| self.save(name, &Context { members, ..stored }));
        }
        Ok(urls.swap_remove(at))
    }

    /// Checks a context and writes it with mode 0600.
    pub(crate) fn save(&self, name: &str, context: &Context) -> Result<(), Error> {
        context.endpoint()?;
        let path = self.path(name)?;
        let text = serde_json::to_vec_pretty(context)?;
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(self.folder.join("contexts"));
        created
            .and_then(|()| kernel::file::replace_private(&path, &text))
            .map_err(|error| Error::from(error).context(format!("failed to write {}", path.display())))
    }

    /// Returns the file of a context, and fails if there is none.
    pub(crate) fn existing(&self, name: &str) -> Result<PathBuf, Error> {
        Some(self.path(name)?).filter(|path| path.exists()).ok_or_else(|| {
            Error::new(format!("context {name:?} does not exist"))
                .hint("`shoal context ls` lists contexts; `shoal context use default` selects this host")
        })
    }

    /// Checks a name and returns the path of its file.
    pub(crate) fn path(&self, name: &str) -> Result<PathBuf, Error> {
        if name == DEFAULT {
            return Err(Error::new("the context \"default\" is built in: it always stands for this host"));
        }
        let is_valid = name.len() <= NAME_BYTES_MAX
            && name.starts_with(|letter: char| letter.is_ascii_alphanumeric())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.+-".contains(&byte));
        if !is_valid {
            let hint = "use letters, digits, '_', '.', '+' and '-', and start with a letter or digit";
            return Err(Error::new(format!("invalid context name {name:?}")).hint(hint).code(2));
        }
        Ok(self.folder.join("contexts").join(format!("{name}.json")))
    }
}
