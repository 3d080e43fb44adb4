//! The secret part of a receiver: its URL and password.
//!
//! No error and no `Debug` output contains either.

use super::receiver::Kind;
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};
use url::{Host, Url};

/// The most bytes in the URL, the password and the certificates together.
const BYTES_MAX: usize = 64 * 1024;
/// The most recipients of a mail.
const RECIPIENTS_MAX: usize = 32;
/// Shorter parts of a URL, such as `v2` or `api`, are no secrets.
const SECRET_BYTES_MIN: usize = 4;
/// The length to which the answer of a receiver is cut.
const ANSWER_CHARS_MAX: usize = 300;

/// The value of a receiver's secret.
#[derive(Clone, Serialize, Deserialize)]
#[expect(missing_debug_implementations, reason = "it holds credentials")]
pub struct Access {
    pub url: String,
    /// Replaces the password in the URL.
    pub password: Option<String>,
    /// The certificates in PEM that replace the roots of the system.
    pub ca: Option<String>,
    /// True if a password may be sent without TLS.
    pub allow_plaintext: bool,
}

/// A checked [`Access`].
#[expect(missing_debug_implementations, reason = "it holds credentials")]
pub struct Target {
    pub kind: Kind,
    /// Without user, password and the prefix that selects the kind.
    pub url: Url,
    pub user: String,
    /// Without a user, this is a bearer token.
    pub password: Option<String>,
    pub ca: Option<String>,
    /// Set for the kind [`Kind::Mail`].
    pub mail: Option<Mail>,
}

/// The settings in the URL of a mail server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mail {
    pub host: String,
    pub port: u16,
    pub encryption: Encryption,
    pub from: String,
    pub to: Vec<String>,
    /// The name with which a node greets the server, instead of its own.
    pub hello: Option<String>,
}

/// The use of TLS on the connection to a mail server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encryption {
    /// TLS from the first byte.
    Implicit,
    /// STARTTLS, or no mail.
    Required,
    /// STARTTLS if the server offers it.
    IfOffered,
    Off,
}

/// The reason why a URL names no receiver.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TargetError {
    #[error("invalid URL: {0}; write smtp://HOST?to=ADDRESS or https://HOST/PATH")]
    Url(url::ParseError),
    #[error("a mail address needs a server that takes the mail; write smtp://HOST?to=ADDRESS")]
    Address,
    #[error(
        "invalid URL: the scheme must be smtp, smtps, http or https; before http or https, one of webhook+, slack+, \
         discord+, ntfy+, gotify+, telegram+ and alertmanager+ may stand"
    )]
    Scheme,
    #[error("invalid URL: {0}")]
    Part(&'static str),
    #[error("the password would be sent without encryption; use TLS, or accept that with --allow-plaintext")]
    Plaintext,
    #[error("the URL, the password and the certificates have more than {BYTES_MAX} bytes")]
    TooLarge,
}

impl Access {
    /// Parses the URL.
    pub fn target(&self) -> Result<Target, TargetError> {
        let Self { url, password, ca, allow_plaintext } = self;
        if url.len() + [password, ca].into_iter().flatten().map(String::len).sum::<usize>() > BYTES_MAX {
            return Err(TargetError::TooLarge);
        }
        let prefixed = |kind: Kind| Some((Some(kind), url.trim().strip_prefix(kind.as_str())?.strip_prefix('+')?));
        let (named, rest) = Kind::ALL.into_iter().find_map(prefixed).unwrap_or((None, url));
        if rest.starts_with("mailto:") || (rest.contains('@') && !rest.contains([':', '/'])) {
            return Err(TargetError::Address);
        }
        let mut url = Url::parse(rest).map_err(TargetError::Url)?;
        let kind = kind_of(named, &url)?;
        let user = decoded(url.username());
        let password = password.clone().or_else(|| url.password().map(decoded));
        url.set_username("").and_then(|()| url.set_password(None)).map_err(|()| TargetError::Part("it has no host"))?;
        let mail = (kind == Kind::Mail).then(|| mail(&url, &user, password.is_some())).transpose()?;
        let is_plain = mail.as_ref().map_or_else(|| url.scheme() == "http", |mail| mail.encryption == Encryption::Off);
        if is_plain && (password.is_some() || !user.is_empty()) && !allow_plaintext {
            return Err(TargetError::Plaintext);
        }
        let target = Target { kind, url, user, password, ca: ca.clone(), mail };
        if kind == Kind::Telegram && target.parameter("chat_id").is_none() {
            return Err(TargetError::Part("write https://api.telegram.org/botTOKEN/sendMessage?chat_id=ID"));
        }
        Ok(target)
    }
}

impl Target {
    /// Returns the scheme, the end of the host and the port, which may be shown.
    pub fn server(&self) -> String {
        let server = &self.url[..url::Position::AfterPort];
        match self.subdomain() {
            Some(subdomain) => server.replacen(&format!("://{subdomain}"), "://*", 1),
            None => server.to_owned(),
        }
    }

    /// Returns the labels of a web server's name before the last two. They can hold a token.
    fn subdomain(&self) -> Option<&str> {
        let is_public = |name: &str| self.mail.is_some() || matches!(name, "hooks.slack.com" | "api.telegram.org");
        self.url.domain().filter(|name| !is_public(name))?.trim_end_matches('.').rsplitn(3, '.').nth(2)
    }

    /// Makes one short line of an answer or an error. A server may quote the request, so the
    /// password, the parts of an HTTP URL and `more` are removed.
    pub fn scrub(&self, answer: &str, more: &[&str]) -> String {
        let tail = if self.mail.is_some() { "" } else { &self.url[url::Position::BeforePath..] };
        let parts = tail.split(['/', '?', '&', '=', '#']).flat_map(|part| [part.to_owned(), decoded(part)]);
        let parts = parts.chain(self.subdomain().unwrap_or_default().split('.').map(str::to_owned));
        let mut secrets: Vec<String> = parts.filter(|part| part.len() >= SECRET_BYTES_MIN).collect();
        secrets.extend(self.password.iter().cloned().chain(more.iter().map(|text| (*text).to_owned())));
        secrets.retain(|secret| !secret.is_empty());
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        let clean = secrets.iter().fold(answer.to_owned(), |text, secret| text.replace(secret, "…"));
        super::message::abridged(&clean, ANSWER_CHARS_MAX)
    }

    pub(super) fn parameter(&self, name: &str) -> Option<String> {
        self.url.query_pairs().find(|(key, _)| key == name).map(|(_, value)| value.into_owned())
    }
}

fn kind_of(named: Option<Kind>, url: &Url) -> Result<Kind, TargetError> {
    Ok(match (url.scheme(), named) {
        ("smtp" | "smtps", None) => Kind::Mail,
        ("http" | "https", None) => match url.host_str() {
            Some("hooks.slack.com") => Kind::Slack,
            Some("discord.com" | "ptb.discord.com" | "canary.discord.com" | "discordapp.com") => Kind::Discord,
            Some("ntfy.sh") => Kind::Ntfy,
            Some("api.telegram.org") => Kind::Telegram,
            _ => Kind::Webhook,
        },
        ("http" | "https", Some(kind)) if kind != Kind::Mail => kind,
        _ => return Err(TargetError::Scheme),
    })
}

fn mail(url: &Url, user: &str, has_password: bool) -> Result<Mail, TargetError> {
    let require = |holds: bool, fault| if holds { Ok(()) } else { Err(TargetError::Part(fault)) };
    let is_implicit = url.scheme() == "smtps";
    // An attacker on the path can hide the offer of STARTTLS, so a password requires it.
    let (mut encryption, port) = match (is_implicit, has_password) {
        (true, _) => (Encryption::Implicit, 465),
        (false, true) => (Encryption::Required, 587),
        (false, false) => (Encryption::IfOffered, 25),
    };
    let mut from = user.contains('@').then(|| user.to_owned());
    let mut to = Vec::new();
    let mut hello = None;
    // Unlike in a form, a plus sign stands for itself, as in `ops+alerts@example.org`.
    for pair in url.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
        match pair.split_once('=') {
            Some(("to", list)) => to.extend(decoded(list).split(',').map(str::to_owned)),
            Some(("from", address)) => from = Some(decoded(address)),
            Some(("hello", name)) => {
                let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-".contains(&byte));
                require(is_name && !name.is_empty(), "hello must be a host name")?;
                hello = Some(name.to_owned());
            }
            Some(("tls", "required")) if !is_implicit => encryption = Encryption::Required,
            Some(("tls", "off")) if !is_implicit => encryption = Encryption::Off,
            _ => {
                return Err(TargetError::Part(
                    "the parameters are to, from, hello, and for smtp tls=required or tls=off",
                ));
            }
        }
    }
    require(matches!(url.path(), "" | "/"), "a mail server has no path; write a slash in a password as %2F")?;
    require((1..=RECIPIENTS_MAX).contains(&to.len()), "add ?to=ADDRESS, or up to 32 addresses with commas")?;
    require(user.is_empty() != has_password, "a mail server needs both a user and a password, or neither")?;
    let host = match url.host().ok_or(TargetError::Part("it has no host"))? {
        Host::Ipv6(address) => address.to_string(),
        host => host.to_string(),
    };
    let from = from.unwrap_or_else(|| to[0].clone());
    Ok(Mail { host, port: url.port().unwrap_or(port), encryption, from, to, hello })
}

fn decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::notify) fn target(url: &str) -> Result<Target, TargetError> {
        Access { url: url.to_owned(), password: None, ca: None, allow_plaintext: false }.target()
    }

    #[test]
    fn the_url_selects_the_kind() {
        for (url, kind, server) in [
            ("https://u:hunter2@a.example:8443/x?k=v", Kind::Webhook, "https://a.example:8443"),
            ("https://hooks.slack.com/services/T/B/X\n", Kind::Slack, "https://hooks.slack.com"),
            ("ntfy+http://[::1]/topic", Kind::Ntfy, "http://[::1]"),
            ("alertmanager+http://am:9093", Kind::Alertmanager, "http://am:9093"),
            ("smtps://u:hunter2@mail?to=a@b", Kind::Mail, "smtps://mail"),
        ] {
            let target = target(url).unwrap();
            assert_eq!((target.kind, target.server().as_str()), (kind, server));
        }
    }

    #[test]
    fn a_password_requires_tls() {
        let mail = |url| target(url).unwrap().mail.unwrap();
        let Mail { port, encryption, from, to, .. } = mail("smtp://me%40b:p@mail?to=a+x@b,c@d");
        assert_eq!((port, encryption, from.as_str()), (587, Encryption::Required, "me@b"));
        assert_eq!(to, ["a+x@b", "c@d"]);
        assert_eq!(mail("smtp://mail?to=a@b").encryption, Encryption::IfOffered);
        for url in ["smtp://u:p@mail?to=a@b&tls=off", "http://u:p@host", "ntfy+http://:token@host/topic"] {
            assert_eq!(target(url).err(), Some(TargetError::Plaintext));
        }
    }

    #[test]
    fn a_mail_address_alone_asks_for_a_server() {
        for url in ["ops@example.org", "mailto:ops@example.org"] {
            assert_eq!(target(url).err(), Some(TargetError::Address));
        }
    }

    #[test]
    fn errors_do_not_quote_the_url() {
        for url in [
            "hunter2",
            "hunter2://a",
            "mail+https://hunter2",
            "smtp:hunter2",
            "smtp://u:hunter2@mail",
            "smtp://u:hunter2/@mail?to=a@b",
            "smtp://hunter2@mail?to=a@b",
            "smtp://mail?to=a@b&hunter2=1",
            "smtp://mail?to=a@b&hello=hunter2%0A",
            "https://api.telegram.org/bothunter2/sendMessage",
        ] {
            assert!(!target(url).err().expect(url).to_string().contains("hunter2"), "{url}");
        }
    }

    #[test]
    fn an_answer_that_quotes_the_request_is_scrubbed() {
        let target = target("https://u:pw@host/v1/hunter2?k=s%2Bcret").unwrap();
        let answer = "Cannot POST /v1/hunter2?k=s%2Bcret\n(s+cret, pw, dTpwdw==)\x1b[2J";
        assert_eq!(target.scrub(answer, &["dTpwdw=="]), "Cannot POST /v1/…?k=… (…, …, …) [2J");
    }

    #[test]
    fn a_token_in_the_host_name_is_hidden() {
        assert_eq!(target("http://10.0.0.1/").unwrap().server(), "http://10.0.0.1");
        let target = target("https://hunter2.m.a.example:8443/").unwrap();
        assert_eq!(target.server(), "https://*.a.example:8443");
        assert_eq!(target.scrub("no address for hunter2.m.a.example", &[]), "no address for ….m.a.example");
    }
}
