//! Addresses of git repositories, and the removal of credentials from addresses in messages.

use crate::error::BuildError;
use percent_encoding::percent_decode_str;
use url::Url;

/// A git repository with the revision and the directory to check out.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct GitAddress {
    /// The address for the `git` program. An HTTP address has no credentials.
    pub remote: String,
    /// The user and password of an HTTP address.
    pub login: Option<(String, String)>,
    /// A branch, tag, full reference or commit. `None` means the default branch.
    pub reference: Option<String>,
    /// The components of the directory within the repository.
    pub subdir: Vec<String>,
    /// The expected commit, or a prefix of it, in lower case.
    pub checksum: Option<String>,
    pub keep_git_dir: Option<bool>,
    pub skip_submodules: bool,
}

impl GitAddress {
    /// Parses `REMOTE[?KEY=VALUE&…][#REF[:DIRECTORY]]`.
    pub fn parse(text: &str) -> Result<Self, BuildError> {
        Self::from_text(text)
            .map_err(|reason| BuildError::invalid(format!("invalid git address {}: {reason}", redact(text))))
    }

    /// Returns true if git reaches the repository through ssh.
    #[must_use]
    pub fn uses_ssh(&self) -> bool {
        self.remote.starts_with("ssh://") || !self.remote.contains("://")
    }

    /// Sets the expected commit. Fails if the address names another one.
    pub fn expect(&mut self, checksum: &str) -> Result<(), BuildError> {
        self.set_checksum(checksum).map_err(BuildError::invalid)
    }

    fn from_text(text: &str) -> Result<Self, String> {
        let (rest, fragment) = text.split_once('#').unwrap_or((text, ""));
        let (remote, query) = rest.split_once('?').unwrap_or((rest, ""));
        let mut address = Self::default();
        address.set_remote(remote)?;
        let (reference, subdir) = fragment.split_once(':').unwrap_or((fragment, ""));
        address.set_reference("", reference)?;
        address.set_subdir(subdir)?;
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            address.set_option(key, &decode(value)?)?;
        }
        Ok(address)
    }

    fn set_remote(&mut self, text: &str) -> Result<(), String> {
        if text.chars().any(|c| c.is_control() || c.is_whitespace()) {
            return Err("it contains white space".to_owned());
        }
        if text.starts_with("github.com/") {
            return self.set_remote(&format!("https://{text}"));
        }
        if !text.contains("://") {
            self.remote = scp_form(text)?.to_owned();
            return Ok(());
        }
        let mut url = Url::parse(text).map_err(|error| error.to_string())?;
        if !matches!(url.scheme(), "http" | "https" | "ssh" | "git") {
            return Err(TRANSPORTS.to_owned());
        }
        let user = decode(url.username())?;
        let password = decode(url.password().unwrap_or_default())?;
        if user.starts_with('-') || url.host_str().is_none_or(|host| host.starts_with('-')) {
            return Err("it has no valid host".to_owned());
        }
        // Both calls succeed, because the address has a host.
        let _ = url.set_password(None);
        if url.scheme() != "ssh" && !(user.is_empty() && password.is_empty()) {
            let _ = url.set_username("");
            self.login = Some((user, password));
        }
        self.remote = url.into();
        Ok(())
    }

    fn set_option(&mut self, key: &str, value: &str) -> Result<(), String> {
        let flag = || match value {
            "" | "true" | "1" => Ok(true),
            "false" | "0" => Ok(false),
            _ => Err(format!("{key} must be true or false")),
        };
        match key {
            "keep-git-dir" => self.keep_git_dir = Some(flag()?),
            "submodules" => self.skip_submodules = !flag()?,
            "ref" | "branch" | "tag" | "subdir" | "checksum" | "commit" if value.is_empty() => {
                return Err(format!("{key} needs a value"));
            }
            "ref" => self.set_reference("", value)?,
            "branch" => self.set_reference("refs/heads/", value)?,
            "tag" => self.set_reference("refs/tags/", value)?,
            "subdir" => self.set_subdir(value)?,
            "checksum" | "commit" => self.set_checksum(value)?,
            _ => {
                let known = "branch, tag, ref, subdir, checksum, commit, keep-git-dir and submodules";
                return Err(format!("unknown option {key}; the options are {known}"));
            }
        }
        Ok(())
    }

    fn set_reference(&mut self, prefix: &str, name: &str) -> Result<(), String> {
        if name.is_empty() {
            return Ok(());
        }
        let is_forbidden = |c: char| c.is_control() || " ~^:?*[\\".contains(c);
        if name.starts_with(['-', '+']) || name.contains("..") || name.contains("@{") || name.contains(is_forbidden) {
            return Err(format!("{name:?} is not the name of a branch, tag or commit"));
        }
        let full = format!("{prefix}{}", name.strip_prefix(prefix).unwrap_or(name));
        if self.reference.as_ref().is_some_and(|other| *other != full && other != name) {
            return Err("it names two revisions".to_owned());
        }
        self.reference = Some(full);
        Ok(())
    }

    fn set_subdir(&mut self, path: &str) -> Result<(), String> {
        let parts: Vec<String> = path.split('/').filter(|part| !matches!(*part, "" | ".")).map(Into::into).collect();
        if parts.iter().any(|part| part == "..") {
            return Err(format!("the directory {path} is outside the repository"));
        }
        if !self.subdir.is_empty() && self.subdir != parts {
            return Err("it names two directories".to_owned());
        }
        self.subdir = parts;
        Ok(())
    }

    fn set_checksum(&mut self, text: &str) -> Result<(), String> {
        let text = text.to_ascii_lowercase();
        if text.is_empty() || text.len() > 64 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(format!("the checksum {text:?} is not the hash of a commit"));
        }
        match &self.checksum {
            Some(other) if other.starts_with(&text) => {}
            Some(other) if !text.starts_with(other) => return Err(format!("the checksums {other} and {text} differ")),
            _ => self.checksum = Some(text),
        }
        Ok(())
    }
}

const TRANSPORTS: &str = "it must start with https://, http://, ssh://, git:// or USER@HOST:";

/// Checks an address of the form `USER@HOST:PATH`.
fn scp_form(text: &str) -> Result<&str, String> {
    let is_name = |name: &str| {
        name.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_')
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
    };
    let parts = text.split_once('@').and_then(|(user, rest)| Some((user, rest.split_once(':')?)));
    match parts {
        Some((user, (host, path))) if is_name(user) && is_name(host) && !path.starts_with(['-', ':']) => Ok(text),
        _ => Err(TRANSPORTS.to_owned()),
    }
}

fn decode(text: &str) -> Result<String, String> {
    let decoded = percent_decode_str(text).decode_utf8().ok().filter(|text| !text.contains(char::is_control));
    decoded.map(Into::into).ok_or_else(|| "it contains an encoded control character or invalid UTF-8".to_owned())
}

/// Replaces the credentials of every URL in `text` by `xxxxx`. The user of an ssh address is no
/// secret and stays.
#[must_use]
pub fn redact(text: &str) -> String {
    let mut shown = String::new();
    let mut rest = text;
    while let Some(at) = rest.find("://") {
        let (head, tail) = rest.split_at(at + 3);
        shown.push_str(head);
        let end = tail.find(|c: char| c.is_whitespace() || "/?#".contains(c)).unwrap_or(tail.len());
        rest = match tail[..end].rfind('@') {
            Some(sign) if !head.ends_with("ssh://") || tail[..sign].contains(':') => {
                shown.push_str("xxxxx");
                &tail[sign..]
            }
            _ => tail,
        };
    }
    shown + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fragment_and_the_query_name_the_same_things() {
        let fragment = GitAddress::parse("https://host/a.git#refs/tags/v1:/x/./y/").unwrap();
        assert_eq!(fragment, GitAddress::parse("https://host/a.git?tag=v1&subdir=x%2Fy").unwrap());
        assert_eq!((fragment.remote.as_str(), fragment.subdir.join("/").as_str()), ("https://host/a.git", "x/y"));
        assert_eq!(GitAddress::parse("github.com/a/b").unwrap().remote, "https://github.com/a/b");
        assert!(GitAddress::parse("git@host:a/b.git#main").unwrap().uses_ssh());
    }

    #[test]
    fn options_other_transports_and_escapes_are_refused() {
        for text in [
            "ext::sh -c id",
            "ext::id@host:x",
            "file:///srv/a.git",
            "/srv/a.git",
            "--upload-pack=id",
            "-oProxyCommand=id@host:a",
            "ssh://-oProxyCommand=id/a",
            "ssh://%2DoProxyCommand=id@host/a",
            "git@host:--upload-pack=id",
            "https://host/a.git#--upload-pack=id",
            "https://host/a.git?ref=a:b",
            "https://host/a.git#main:a/../..",
            "https://u:a%0Ab@host/a.git",
            "https://host/a.git?branch=a&tag=b",
            "https://host/a.git?checksum=xyz",
            "https://host/a.git?depth=1",
        ] {
            assert!(GitAddress::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn credentials_leave_the_remote_and_the_messages() {
        let address = GitAddress::parse("https://me:p%40ss@host/a.git").unwrap();
        assert_eq!(
            (address.remote.as_str(), address.login),
            ("https://host/a.git", Some(("me".into(), "p@ss".into())))
        );
        assert_eq!(
            redact("ADD https://me:p@ss@host/a@b ssh://git@host/c http://token@host"),
            "ADD https://xxxxx@host/a@b ssh://git@host/c http://xxxxx@host"
        );
    }
}
