//! A set of repositories: `HOST/NAME`, all below a prefix as `HOST/PREFIX/*`, or `HOST/*`.

use crate::reference::{Reference, ReferenceError};
use std::fmt;
use std::str::FromStr;

/// One repository, or all repositories of a registry whose names start with a prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scope {
    registry: String,
    /// The repository, or the prefix. A prefix is empty or ends with a slash.
    path: String,
}

impl Scope {
    /// Returns the registry's host and port.
    #[must_use]
    pub fn registry(&self) -> &str {
        &self.registry
    }

    /// Returns `true` if the scope ends with `/*`.
    #[must_use]
    pub fn is_prefix(&self) -> bool {
        self.path.is_empty() || self.path.ends_with('/')
    }

    /// Returns the part of `repository` that `*` stands for, which is empty if the scope is one
    /// repository. Returns `None` for a repository outside of the scope.
    #[must_use]
    pub fn suffix<'a>(&self, repository: &'a str) -> Option<&'a str> {
        repository.strip_prefix(&self.path).filter(|rest| rest.is_empty() != self.is_prefix())
    }

    /// Returns the repository that has `suffix` in place of `*`. Fails if that name is invalid.
    pub fn join(&self, suffix: &str) -> Result<Reference, ReferenceError> {
        format!("{}/{}{suffix}", self.registry, self.path).parse()
    }

    /// Returns `true` if every repository of `other` is in this scope.
    #[must_use]
    pub fn contains(&self, other: &Self) -> bool {
        self == other || (self.registry == other.registry && self.suffix(&other.path).is_some())
    }

    /// Returns `true` if a repository can be in both scopes.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.contains(other) || other.contains(self)
    }

    /// Returns the names at `to` of those repositories of this scope that are in `from`.
    #[must_use]
    pub fn moved(&self, from: &Self, to: &Self) -> Option<Self> {
        if self.contains(from) {
            return Some(to.clone());
        }
        let suffix = from.suffix(&self.path).filter(|_| self.registry == from.registry)?;
        Some(Self { registry: to.registry.clone(), path: format!("{}{suffix}", to.path) })
    }
}

impl From<&Reference> for Scope {
    fn from(reference: &Reference) -> Self {
        Self { registry: reference.registry().to_owned(), path: reference.repository().to_owned() }
    }
}

impl FromStr for Scope {
    type Err = ReferenceError;

    fn from_str(text: &str) -> Result<Self, ReferenceError> {
        let Some(prefix) = text.strip_suffix("/*") else { return Ok(Self::from(&text.parse::<Reference>()?)) };
        // With two components, the sample never gets the prefix `library/`.
        const SAMPLE: &str = "name/name";
        let mut scope = Self::from(&format!("{prefix}/{SAMPLE}").parse::<Reference>()?);
        scope.path.truncate(scope.path.len().saturating_sub(SAMPLE.len()));
        Ok(scope)
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}{}", self.registry, self.path, if self.is_prefix() { "*" } else { "" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scope(text: &str) -> Scope {
        text.parse().unwrap()
    }

    #[test]
    fn a_prefix_ends_at_a_slash() {
        for text in ["r.example/*", "r.example:5000/a/*", "r.example/a/b", "docker.io/*"] {
            assert_eq!(scope(text).to_string(), text);
        }
        assert!(["*", "/*", "r.example/a*", "r.example/*/*"].iter().all(|text| text.parse::<Scope>().is_err()));
        let project = scope("r.example/a/*");
        assert_eq!(["a/b/c", "ab/c", "a"].map(|name| project.suffix(name)), [Some("b/c"), None, None]);
        assert_eq!(["a", "a/b"].map(|name| scope("r.example/a").suffix(name)), [Some(""), None]);
        assert!(project.overlaps(&scope("r.example/*")) && !project.overlaps(&scope("s.example/*")));
        let moved = |text| scope(text).moved(&project, &scope("s.example/x/*")).map(|scope| scope.to_string());
        assert_eq!(moved("r.example/a/b").as_deref(), Some("s.example/x/b"));
        assert_eq!(moved("r.example/*").as_deref(), Some("s.example/x/*"));
        assert_eq!(moved("r.example/b/*"), None);
    }
}
