//! The condition under which a route takes a request, in the syntax of Traefik's rules.
//!
//! The syntax is that of Traefik v3. The forms of v2 are recognised by their shape, so a rule needs
//! no version. `PathUnder` is shoal's own matcher.

mod matcher;
mod parse;

pub(crate) use matcher::{Subject, is_host_name, parse_network, unbracketed};

use crate::expression::Expression;
use crate::path;
use matcher::Matcher;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::sync::Arc;

/// A rule such as ``Host(`shop.example.com`) && PathPrefix(`/api`)``. It is stored as its text.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Rule {
    text: Arc<str>,
    condition: Arc<Condition>,
}

/// A text that is no valid rule.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("failed to parse the rule \"{rule}\": {cause}")]
pub struct RuleError {
    /// The start of the text.
    pub rule: String,
    pub cause: String,
}

impl RuleError {
    /// The most characters of a rule that a message repeats.
    const QUOTED_MAX: usize = 200;

    fn new(rule: &str, cause: impl Into<String>) -> Self {
        Self { rule: rule.chars().take(Self::QUOTED_MAX).collect(), cause: cause.into() }
    }
}

impl Rule {
    /// Builds the rule for `HOST`, `HOST/PATH` or `/PATH`. The host may be `*.example.com`, or `*`
    /// for every host. The path `/api` matches `/api` and `/api/users`, but not `/apix`.
    pub fn from_address(address: &str) -> Result<Self, RuleError> {
        let refuse = |cause: &str| RuleError::new(address, cause);
        if address.contains("://") {
            return Err(refuse("write HOST or HOST/PATH without a scheme, as in shop.example.com/api"));
        }
        let (host, path) = address.split_at(address.find('/').unwrap_or(address.len()));
        if !host.is_ascii()
            && let Some(ascii) = idna::domain_to_ascii(host).ok().filter(|ascii| is_host_name(ascii))
        {
            return Err(refuse(&format!("write the host name in its ASCII form, {ascii}")));
        }
        if address.is_empty() || !(matches!(host, "" | "*") || is_host_name(host)) {
            return Err(refuse("expected a host name in ASCII without a port, such as shop.example.com"));
        }
        if path.contains(['?', '#', '*']) {
            return Err(refuse("the path is a prefix and cannot contain ?, # or *"));
        }
        let path = path::decoded(path).map_err(|error| refuse(&error.to_string()))?;
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        let text = match (host.as_str(), path.trim_end_matches('/')) {
            ("" | "*", "") => call("PathUnder", "/"),
            ("" | "*", path) => call("PathUnder", path),
            (host, "") => call("Host", host),
            (host, path) => format!("{} && {}", call("Host", host), call("PathUnder", path)),
        };
        text.parse()
    }

    /// Refuses a host that no request can have. Call this only for user input, because a stored
    /// rule must stay readable.
    pub fn check_hosts(&self) -> Result<(), RuleError> {
        let mut hosts = Vec::new();
        self.condition.visit(false, &mut |_, matcher, _| hosts.extend(matcher.hosts().into_iter().flatten()));
        let is_valid = |host: &str| is_host_name(host) || host.parse::<std::net::Ipv6Addr>().is_ok();
        let Some(host) = hosts.into_iter().find(|host| !is_valid(host)) else { return Ok(()) };
        let cause = format!("{host:?} never matches; write a host name without a scheme, a port or a path");
        Err(RuleError::new(&text::words::printable(&self.text), cause))
    }

    /// Returns the rule as it was written.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the host names that the rule asks for, in lower case. They may start with `*.`.
    #[must_use]
    pub fn hosts(&self) -> Vec<String> {
        let mut hosts = Vec::new();
        let mut seen = std::collections::BTreeSet::new();
        self.condition.visit(false, &mut |_, matcher, negated| {
            for host in matcher.hosts().filter(|_| !negated).into_iter().flatten() {
                if seen.insert(host) {
                    hosts.push(host.clone());
                }
            }
        });
        hosts
    }

    /// Returns names of which the host must match one, or `None` if other hosts can match too.
    #[must_use]
    pub fn required_hosts(&self) -> Option<Vec<&str>> {
        self.condition.required_hosts()
    }

    /// Returns the names of the rule's matchers in lower case, each with its text.
    pub(crate) fn matchers(&self) -> Vec<(String, &str)> {
        let mut found = Vec::new();
        self.condition.visit(false, &mut |text, _, _| {
            found.push((text.split('(').next().unwrap_or(text).trim().to_ascii_lowercase(), text));
        });
        found
    }

    /// Returns the length that the rule would have with only its host and path matchers. `host`
    /// takes the place of all hosts. A rule without such matchers has its own length.
    pub(crate) fn address_length(&self, host: Option<&str>) -> usize {
        let matchers = self.matchers();
        let named = |kind: &'static str| matchers.iter().filter(move |(name, _)| name.starts_with(kind));
        let mut terms: Vec<String> = match host {
            Some(host) if named("hostsni").next().is_some() => vec![call("HostSNI", host)],
            Some(host) => vec![call("Host", host)],
            None => named("host").map(|(_, text)| (*text).to_owned()).collect(),
        };
        terms.extend(named("path").map(|(_, text)| (*text).to_owned()));
        if terms.is_empty() { self.text.len() } else { terms.join(" && ").len() }
    }

    /// Returns the number of matchers that test neither host nor path.
    pub(crate) fn other_conditions(&self) -> usize {
        self.matchers().iter().filter(|(name, _)| !name.starts_with("host") && !name.starts_with("path")).count()
    }

    /// Returns true if the rule is just ``HostSNI(`*`)``.
    pub(crate) fn takes_every_connection(&self) -> bool {
        matches!(*self.condition, Condition::Test { matcher: Matcher::AnyHost, .. })
    }

    pub(crate) fn matches(&self, subject: &Subject<'_>) -> bool {
        subject.work.spend(self.text.len() / 4) && self.condition.holds(subject)
    }

    pub(crate) fn expressions(&self) -> Vec<&Expression> {
        let mut found = Vec::new();
        self.condition.visit(false, &mut |_, matcher, _| found.extend(matcher.expressions()));
        found
    }

    /// Returns a sentence that names the matchers because of which the rule does not match.
    pub(crate) fn mismatch(&self, subject: &Subject<'_>) -> String {
        let mut reasons = Vec::new();
        self.condition.reasons(subject, false, &mut reasons);
        reasons.join(", and ")
    }
}

/// Writes a matcher with one argument, which may contain any characters.
fn call(matcher: &str, argument: &str) -> String {
    format!("{matcher}({})", quoted(argument))
}

pub(crate) fn quoted(argument: &str) -> String {
    match argument.contains('`') {
        true => format!("\"{}\"", argument.replace('\\', "\\\\").replace('"', "\\\"")),
        false => format!("`{argument}`"),
    }
}

/// A parsed rule or a part of it.
#[derive(Debug)]
enum Condition {
    Test { text: String, matcher: Matcher },
    Not(Box<Self>),
    All(Vec<Self>),
    Any(Vec<Self>),
}

impl Condition {
    fn holds(&self, subject: &Subject<'_>) -> bool {
        match self {
            Self::Test { text: _, matcher } => matcher.matches(subject),
            Self::Not(inner) => !inner.holds(subject),
            Self::All(parts) => parts.iter().all(|part| part.holds(subject)),
            Self::Any(parts) => parts.iter().any(|part| part.holds(subject)),
        }
    }

    /// Calls `visitor` for each matcher with its text, and with whether the rule negates it.
    fn visit<'a>(&'a self, negated: bool, visitor: &mut impl FnMut(&'a str, &'a Matcher, bool)) {
        match self {
            Self::Test { text, matcher } => visitor(text, matcher, negated),
            Self::Not(inner) => inner.visit(!negated, visitor),
            Self::All(parts) | Self::Any(parts) => parts.iter().for_each(|part| part.visit(negated, visitor)),
        }
    }

    fn required_hosts(&self) -> Option<Vec<&str>> {
        match self {
            Self::Test { text: _, matcher } => Some(matcher.hosts()?.iter().map(String::as_str).collect()),
            Self::Not(_) => None,
            Self::All(parts) => parts.iter().find_map(Self::required_hosts),
            Self::Any(parts) => Some(parts.iter().map(Self::required_hosts).collect::<Option<Vec<_>>>()?.concat()),
        }
    }

    /// Collects the matchers that give this condition the value `outcome`.
    fn reasons(&self, subject: &Subject<'_>, outcome: bool, reasons: &mut Vec<String>) {
        match self {
            _ if self.holds(subject) != outcome => {}
            Self::Test { text, matcher: _ } if outcome => reasons.push(format!("{text} is excluded")),
            Self::Test { text, matcher: _ } => reasons.push(format!("{text} does not match")),
            Self::Not(inner) => inner.reasons(subject, !outcome, reasons),
            Self::All(parts) | Self::Any(parts) => {
                parts.iter().for_each(|part| part.reasons(subject, outcome, reasons));
            }
        }
    }
}

impl std::str::FromStr for Rule {
    type Err = RuleError;

    fn from_str(text: &str) -> Result<Self, RuleError> {
        let condition = parse::parse(text).map_err(|cause| RuleError::new(text, cause))?;
        Ok(Self { text: text.into(), condition: Arc::new(condition) })
    }
}

impl TryFrom<String> for Rule {
    type Error = RuleError;

    fn try_from(text: String) -> Result<Self, RuleError> {
        text.parse()
    }
}

impl From<Rule> for String {
    fn from(rule: Rule) -> Self {
        rule.as_str().to_owned()
    }
}

impl PartialEq for Rule {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for Rule {}

impl std::fmt::Display for Rule {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(&self.text)
    }
}

impl std::fmt::Debug for Rule {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.text.fmt(f)
    }
}

impl JsonSchema for Rule {
    fn schema_name() -> Cow<'static, str> {
        "Rule".into()
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({"type": "string", "x-public": true})
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cause(text: &str) -> String {
        text.parse::<Rule>().unwrap_err().cause
    }

    #[test]
    fn an_address_becomes_a_rule() {
        for (address, rule) in [
            ("Shop.Example.com.", "Host(`shop.example.com`)"),
            ("shop.test/", "Host(`shop.test`)"),
            ("*.shop.test/api/", "Host(`*.shop.test`) && PathUnder(`/api`)"),
            ("/a%20b//c", "PathUnder(`/a b/c`)"),
            ("*", "PathUnder(`/`)"),
        ] {
            assert_eq!(Rule::from_address(address).unwrap().as_str(), rule);
        }
        for address in ["", "https://a.test", "a.test:80", "a b", "a.test/x?y", "a.test/*", "a.*.test", "a`)||Host(`b"]
        {
            assert!(Rule::from_address(address).is_err(), "{address}");
        }
    }

    #[test]
    fn an_international_name_gets_its_ascii_form_as_a_hint() {
        assert!(Rule::from_address("*.Bücher.test/a").unwrap_err().cause.ends_with(" *.xn--bcher-kva.test"));
    }

    #[test]
    fn a_host_that_never_matches_is_readable_but_refused() {
        let check = |host: &str| format!("Path(`/`) && !Host(`{host}`)").parse::<Rule>().unwrap().check_hosts();
        for host in ["A.test.", "*.a.test", "*", "a_b", "127.0.0.1", "[::1]"] {
            assert_eq!(check(host), Ok(()));
        }
        for host in ["a.test\n", "a.test/x", "a.test:80", "a.test,b.test", "a.*.test", "."] {
            assert!(!check(host).unwrap_err().to_string().contains('\n'));
        }
    }

    #[test]
    fn a_path_cannot_change_the_rest_of_the_rule() {
        let rule = Rule::from_address(r#"a.test/`) || Host("b"#).unwrap();
        assert_eq!((rule.required_hosts().unwrap(), rule.matchers().len()), (vec!["a.test"], 2));
    }

    #[test]
    fn hosts_omit_negated_names_and_patterns() {
        let rule = "Host(`A.test`, `*.b.test`) && !Host(`c.test`) || HostRegexp(`d`) || Host(`a.test`, `*`)";
        assert_eq!(rule.parse::<Rule>().unwrap().hosts(), ["a.test", "*.b.test"]);
    }

    #[test]
    fn a_rule_is_stored_as_text_and_checked_when_read() {
        let rule: Rule = serde_json::from_str("\"Path(`/`)\"").unwrap();
        assert_eq!(serde_json::to_string(&rule).unwrap(), "\"Path(`/`)\"");
        assert!(serde_json::from_str::<Rule>("\"Path(\"").is_err());
    }

    #[test]
    fn errors_say_what_to_write() {
        assert_eq!(cause("Hots(`a`)"), "unknown matcher Hots; did you mean Host?");
        assert_eq!(cause("Host('a')"), "expected a value in backticks at character 6");
        assert!(cause("Host:a.test").contains("Traefik v1"));
    }

    #[test]
    fn depth_and_length_are_bounded() {
        assert!(cause(&"(".repeat(5_000)).contains("nested"));
        assert!(cause(&"!".repeat(5_000)).contains("nested"));
        assert!(cause(&"Path(`/`) || ".repeat(5_000)).contains("longer"));
        let route = crate::Route::new("a", "PathRegexp(`((a{99}){99}){99}`)".parse().unwrap());
        assert!(route.check().unwrap_err().cause.contains("regular expression"));
    }

    proptest::proptest! {
        #[test]
        fn no_text_makes_the_parser_panic(
            text in r#"(Host|Path|Query|HostRegexp|\(`|`\)|\("|&&|\|\||[(){}`"\\!,:=/é a]){0,16}"#
        ) {
            let _ = text.parse::<Rule>();
            let _ = Rule::from_address(&text);
        }
    }
}
