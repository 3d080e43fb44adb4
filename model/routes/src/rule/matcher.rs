//! The single tests of a rule, such as `Host` and `PathPrefix`.

use crate::expression::{Expression, Work};
use http::{HeaderMap, HeaderName, Method};
use ipnet::IpNet;
use std::borrow::Cow;
use std::net::IpAddr;

/// The matchers that an error message may suggest.
const NAMES: &[&str] = &[
    "Host",
    "HostRegexp",
    "HostSNI",
    "HostSNIRegexp",
    "Path",
    "PathPrefix",
    "PathRegexp",
    "PathUnder",
    "Method",
    "Header",
    "HeaderRegexp",
    "Query",
    "QueryRegexp",
    "ClientIP",
];

/// Returns true for a DNS name or IPv4 address. The name may start with `*.` and end with a dot.
pub(crate) fn is_host_name(name: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let name = name.strip_suffix('.').unwrap_or(name);
    let mut labels = name.strip_prefix("*.").unwrap_or(name).split('.');
    name.len() <= 253 && labels.all(|label| (1..=63).contains(&label.len()) && label.bytes().all(allowed))
}

/// Parses a network such as `10.0.0.0/8`, or a single address.
pub(crate) fn parse_network(text: &str) -> Result<IpNet, String> {
    let network = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    network.map_err(|_| format!("\"{text}\" is no IP address or network"))
}

/// The request or connection that a rule is tested on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Subject<'a> {
    /// The host of a request, or the TLS name of a connection.
    pub(crate) host: &'a str,
    /// Normalised and decoded.
    pub(crate) path: &'a str,
    pub(crate) query: &'a str,
    /// `None` for a TCP connection.
    pub(crate) head: Option<(&'a Method, &'a HeaderMap)>,
    pub(crate) client: IpAddr,
    pub(crate) work: &'a Work,
}

/// One test. A list matches if any of its items does, unless its comment says otherwise.
#[derive(Debug)]
pub(super) enum Matcher {
    AnyHost,
    /// In lower case. `*.` stands for exactly one label.
    Host(Vec<String>),
    HostPattern(Vec<Pattern>),
    Path(Vec<Pattern>),
    Method(Vec<Method>),
    Header(HeaderName, Pattern),
    Query(String, Pattern),
    /// The form of Traefik v2. The first value of each parameter must match.
    QueryPairs(Vec<(String, Pattern)>),
    Client(Vec<IpNet>),
}

/// A test of one text.
#[derive(Debug)]
pub(super) enum Pattern {
    Exact(String),
    Prefix(String),
    /// A prefix that ends at a slash or at the end of the text.
    Segments(String),
    Regex(Expression),
}

impl Matcher {
    /// Builds the matcher `name`. An error is the cause alone.
    pub(super) fn new(name: &str, arguments: &[String]) -> Result<Self, String> {
        let lower = name.to_ascii_lowercase();
        let matcher = match (lower.as_str(), arguments) {
            _ if arguments.is_empty() || arguments.iter().any(String::is_empty) => Err("a value is missing".into()),
            ("host" | "hostheader" | "hostsni", _) if arguments.iter().any(|host| host == "*") => Ok(Self::AnyHost),
            ("host" | "hostheader" | "hostsni", _) => each(arguments, host).map(Self::Host),
            ("hostregexp" | "hostsniregexp", [pattern]) if !is_template(pattern) => {
                ascii(pattern).and_then(regex).map(|pattern| Self::HostPattern(vec![pattern]))
            }
            ("hostregexp" | "hostsniregexp", _) => each(arguments, host_template).map(Self::HostPattern),
            ("path", _) => each(arguments, |text| path(text, "$", Pattern::Exact)).map(Self::Path),
            ("pathprefix", _) => each(arguments, |text| path(text, "", Pattern::Prefix)).map(Self::Path),
            ("pathunder", _) => each(arguments, segments).map(Self::Path),
            ("pathregexp", _) => each(arguments, regex).map(Self::Path),
            ("method", _) => each(arguments, method).map(Self::Method),
            ("header" | "headers", [name, value]) => header(name, Pattern::Exact(value.clone())),
            ("headerregexp" | "headersregexp", [name, value]) => regex(value).and_then(|value| header(name, value)),
            ("header" | "headers" | "headerregexp" | "headersregexp", _) => Err("expected a name and a value".into()),
            ("query", [first, ..]) if first.contains('=') => each(arguments, query_pair).map(Self::QueryPairs),
            ("query" | "queryregexp", [name]) => Ok(Self::Query(name.clone(), Pattern::Exact(String::new()))),
            ("query", [name, value]) => Ok(Self::Query(name.clone(), Pattern::Exact(value.clone()))),
            ("queryregexp", [name, value]) => regex(value).map(|value| Self::Query(name.clone(), value)),
            ("query" | "queryregexp", _) => Err("expected a name and at most one value".into()),
            ("clientip", _) => each(arguments, parse_network).map(Self::Client),
            _ => return Err(unknown(name)),
        };
        matcher.map_err(|cause| format!("in {name}, {cause}"))
    }

    /// Returns the names of a `Host` or `HostSNI` matcher.
    pub(super) fn hosts(&self) -> Option<&[String]> {
        if let Self::Host(hosts) = self { Some(hosts) } else { None }
    }

    pub(super) fn expressions(&self) -> impl Iterator<Item = &Expression> {
        let patterns = match self {
            Self::HostPattern(patterns) | Self::Path(patterns) => patterns.iter().collect(),
            Self::Header(_, pattern) | Self::Query(_, pattern) => vec![pattern],
            Self::QueryPairs(pairs) => pairs.iter().map(|(_, pattern)| pattern).collect(),
            Self::AnyHost | Self::Host(_) | Self::Method(_) | Self::Client(_) => Vec::new(),
        };
        patterns.into_iter().filter_map(|pattern| if let Pattern::Regex(regex) = pattern { Some(regex) } else { None })
    }

    pub(super) fn matches(&self, subject: &Subject<'_>) -> bool {
        let Subject { host, path, query, head, client, work } = *subject;
        match self {
            Self::AnyHost => true,
            Self::Host(names) => names.iter().any(|name| match name.strip_prefix("*.") {
                Some(parent) => {
                    work.spend(host.len() / 16)
                        && host.split_once('.').is_some_and(|(first, rest)| !first.is_empty() && rest == parent)
                }
                None => name == unbracketed(host),
            }),
            Self::HostPattern(patterns) => patterns.iter().any(|pattern| pattern.matches(unbracketed(host), work)),
            Self::Path(patterns) => patterns.iter().any(|pattern| pattern.matches(path, work)),
            Self::Method(methods) => head.is_some_and(|(method, _)| methods.contains(method)),
            Self::Header(name, pattern) => head.is_some_and(|(_, headers)| {
                headers.get_all(name).iter().any(|value| {
                    work.spend(value.len()) && pattern.matches(&String::from_utf8_lossy(value.as_bytes()), work)
                })
            }),
            Self::Query(name, pattern) => values(query, name, work).any(|value| pattern.matches(&value, work)),
            Self::QueryPairs(pairs) => pairs.iter().all(|(name, pattern)| {
                values(query, name, work).next().is_some_and(|value| pattern.matches(&value, work))
            }),
            Self::Client(networks) => networks.iter().any(|network| network.contains(&client.to_canonical())),
        }
    }
}

impl Pattern {
    fn matches(&self, text: &str, work: &Work) -> bool {
        work.spend(1)
            && match self {
                Self::Exact(exact) => text == exact,
                Self::Prefix(prefix) => text.starts_with(prefix),
                Self::Segments(prefix) => {
                    prefix.is_empty()
                        || text.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
                }
                Self::Regex(regex) => regex.is_match(text, work),
            }
    }
}

/// Removes the brackets around an IPv6 address.
pub(crate) fn unbracketed(host: &str) -> &str {
    host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
}

/// Returns the decoded values of the parameter `name` in `query`.
fn values<'a>(query: &'a str, name: &'a str, work: &'a Work) -> impl Iterator<Item = Cow<'a, str>> {
    // Decoding allocates, so a byte takes several steps.
    let query = if work.spend(4 * query.len()) { query } else { "" };
    let pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.filter(move |(key, _)| form_decoded(key) == name).map(|(_, value)| form_decoded(value))
}

fn form_decoded(text: &str) -> Cow<'_, str> {
    if !text.contains(['+', '%']) {
        return text.into();
    }
    percent_encoding::percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned().into()
}

fn each<T>(arguments: &[String], parse: impl Fn(&str) -> Result<T, String>) -> Result<Vec<T>, String> {
    arguments.iter().map(|argument| parse(argument)).collect()
}

fn unknown(name: &str) -> String {
    match text::words::closest(name, NAMES.iter().copied(), 2) {
        Some(known) => format!("unknown matcher {name}; did you mean {known}?"),
        None => format!("unknown matcher {name}; the matchers are {}", NAMES.join(", ")),
    }
}

fn ascii(host: &str) -> Result<&str, String> {
    if host.is_ascii() { Ok(host) } else { Err(format!("\"{host}\" is not ASCII; write the name in Punycode")) }
}

fn host(name: &str) -> Result<String, String> {
    let name = unbracketed(ascii(name)?);
    Ok(name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase())
}

fn host_template(text: &str) -> Result<Pattern, String> {
    regex(&format!("(?i)^{}$", template(ascii(text)?, "[^.]+")?))
}

/// Parses a path that may be a template. `end` follows the regular expression of a template.
fn path(text: &str, end: &str, literal: fn(String) -> Pattern) -> Result<Pattern, String> {
    match is_template(absolute(text)?) {
        true => regex(&format!("^{}{end}", template(text, "[^/]+")?)),
        false => Ok(literal(text.to_owned())),
    }
}

fn segments(text: &str) -> Result<Pattern, String> {
    Ok(Pattern::Segments(absolute(text)?.trim_end_matches('/').to_owned()))
}

fn absolute(path: &str) -> Result<&str, String> {
    if path.starts_with('/') { Ok(path) } else { Err(format!("the path \"{path}\" does not start with /")) }
}

fn method(name: &str) -> Result<Method, String> {
    name.to_ascii_uppercase().parse().map_err(|_| format!("\"{name}\" is no HTTP method"))
}

fn header(name: &str, value: Pattern) -> Result<Matcher, String> {
    Ok(Matcher::Header(name.parse().map_err(|_| format!("\"{name}\" is no header name"))?, value))
}

fn query_pair(pair: &str) -> Result<(String, Pattern), String> {
    let (name, value) = pair.split_once('=').ok_or_else(|| format!("\"{pair}\" is not NAME=VALUE"))?;
    let pattern = match value {
        "" => Pattern::Prefix(String::new()),
        _ if is_template(value) => regex(&format!("^{}$", template(value, ".*")?))?,
        _ => Pattern::Exact(value.to_owned()),
    };
    Ok((name.to_owned(), pattern))
}

fn regex(pattern: &str) -> Result<Pattern, String> {
    let regex = Expression::new(pattern).map(Pattern::Regex);
    regex.map_err(|error| format!("\"{pattern}\" is no valid regular expression: {error}"))
}

/// Returns true if `text` has a variable of Traefik v2, `{name}` or `{name:regex}`. In a regular
/// expression, a brace is followed by a digit or belongs to an escape such as `\x{ab}`.
fn is_template(text: &str) -> bool {
    text.match_indices('{').any(|(at, _)| {
        let escaped = ["\\", "\\p", "\\P", "\\x"].iter().any(|escape| text[..at].ends_with(escape));
        !escaped && text[at + 1..].starts_with(|next: char| next.is_ascii_alphabetic() || next == '_')
    })
}

/// Translates a template to a regular expression. A variable without one matches `default`.
fn template(text: &str, default: &str) -> Result<String, String> {
    let mut pattern = String::new();
    let mut rest = text;
    while let Some((literal, variable)) = rest.split_once('{') {
        let mut depth = 1;
        let end = variable.find(|character| {
            depth += i32::from(character == '{') - i32::from(character == '}');
            depth == 0
        });
        let end = end.ok_or_else(|| format!("a closing brace is missing in \"{text}\""))?;
        let inner = variable[..end].split_once(':').map_or(default, |(_, inner)| inner);
        pattern.extend([&regex_lite::escape(literal), "(?:", inner, ")"]);
        rest = &variable[end + 1..];
    }
    Ok(pattern + &regex_lite::escape(rest))
}
