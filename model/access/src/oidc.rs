//! The settings of log-in by OpenID Connect, and the rules by which projects trust CI jobs.
//!
//! Only an operator names an [`Issuer`], because nodes send requests to it. A project's
//! [`TrustRule`] can only refer to one of them.

use crate::{ProjectRole, Role};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use text::wildcard::Pattern;

/// The path to which the provider sends a browser back, for the page and the command line.
pub const CALLBACK_PATH: &str = "/login/oidc";
/// Maximum number of issuers of CI tokens.
pub const ISSUERS_MAX: usize = 16;
/// Maximum number of trust rules of one project.
pub const RULES_MAX: usize = 32;
/// Maximum size of an ID token. Those of CI systems have about 2 KiB, and groups add to that.
pub const TOKEN_BYTES_MAX: usize = 32 << 10;
/// The longest session of a CI job.
const JOB_TTL_MS_MAX: u64 = 60 * 60 * 1000;
/// Maximum number of claims in a rule, and of scopes or groups in a list of the provider.
const ITEMS_MAX: usize = 16;
/// Maximum length of a URL, a name or a pattern.
const TEXT_BYTES_MAX: usize = 512;
/// Maximum number of wildcards in all patterns of a rule.
const WILDCARDS_MAX: usize = 16;
/// The cost of looking at a value, in bytes of its text.
const VALUE_BYTES: usize = 16;
/// Maximum work of matching a rule, which anybody can cause with an unsigned token. A value costs
/// its bytes once, and again for each wildcard. Only a claim that is a list can reach the limit.
const MATCH_BYTES_MAX: usize = (VALUE_BYTES + TEXT_BYTES_MAX) * (ITEMS_MAX + WILDCARDS_MAX);
/// Maximum size of an issuer's CA certificates.
const CA_BYTES_MAX: usize = 16 << 10;
/// Claims that do not tell one job of an issuer from another, because a job can choose them or
/// all jobs share them.
const COMMON_CLAIMS: [&str; 6] = ["iss", "aud", "exp", "iat", "nbf", "jti"];

/// The reason why settings are refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Invalid {
    #[error("an issuer must be an https:// URL without a user, query or fragment; http:// works only for loopback")]
    Url,
    #[error("the CA must be PEM certificates of at most {CA_BYTES_MAX} bytes")]
    Ca,
    #[error("{0} must have 1 to {TEXT_BYTES_MAX} bytes, and no control characters")]
    Text(&'static str),
    #[error("at most {ITEMS_MAX} {0} are allowed")]
    TooMany(&'static str),
    #[error("the pattern of the claim `{0}` has an incomplete character class or escape")]
    Pattern(String),
    #[error("the patterns of a rule can have {WILDCARDS_MAX} wildcards together; `[a-z0-9]` counts as two")]
    Wildcards,
    #[error(
        "the rule would admit every job of the issuer; require a claim whose pattern does not begin with a wildcard, \
         such as repository=acme/shop"
    )]
    Unrestricted,
    #[error("a CI job can be a viewer or a developer, but not an administrator")]
    Role,
    #[error("the session of a CI job must last between one second and one hour")]
    Ttl,
}

/// A server that signs ID tokens.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "OidcIssuer", extend("x-public" = true))]
pub struct Issuer {
    /// The value of the claim `iss`.
    pub url: String,
    /// The certificates that replace the system's roots for this issuer, as PEM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
}

impl Issuer {
    /// Checks the URL and the certificates.
    pub fn validate(&self) -> Result<(), Invalid> {
        check_text("the issuer", &self.url)?;
        if !is_protected(&self.url) || self.url.contains(['?', '#', ' ']) {
            return Err(Invalid::Url);
        }
        let is_pem = |ca: &String| ca.len() <= CA_BYTES_MAX && ca.contains("-----BEGIN CERTIFICATE-----");
        if self.ca.as_ref().is_none_or(is_pem) { Ok(()) } else { Err(Invalid::Ca) }
    }
}

/// Returns the host of an HTTP or HTTPS URL that has no user.
fn host(url: &str) -> Option<&str> {
    let rest = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"))?;
    let authority = rest.split(['/', '?', '#']).next().filter(|text| !text.contains(['@', '\\', ' ']))?;
    let host = match authority.strip_prefix('[') {
        Some(rest) => rest.split_once(']')?.0,
        None => authority.split(':').next()?,
    };
    Some(host).filter(|host| !host.is_empty())
}

/// Returns true if `url` names this host by a loopback address or as `localhost`.
pub fn is_loopback(url: &str) -> bool {
    host(url).is_some_and(|host| host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback()))
}

/// Returns true if no other host can read a request to `url`.
pub fn is_protected(url: &str) -> bool {
    is_loopback(url) || (url.starts_with("https://") && host(url).is_some())
}

fn check_text(what: &'static str, text: &str) -> Result<(), Invalid> {
    let is_valid = (1..=TEXT_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control);
    if is_valid { Ok(()) } else { Err(Invalid::Text(what)) }
}

/// The provider at which users log in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "OidcProvider", extend("x-public" = true))]
pub struct Provider {
    pub issuer: Issuer,
    pub client_id: String,
    /// The scopes to request besides `openid`.
    pub scopes: BTreeSet<String>,
    /// The claim from which a new account gets its name.
    pub name_claim: String,
    /// The claim that lists a user's groups.
    pub groups_claim: String,
    /// The role in the whole mesh of the members of some groups.
    #[serde(default)]
    pub mesh_roles: BTreeMap<String, Role>,
    /// True if a user gets an account although none of its groups has a role.
    #[serde(default)]
    pub admits_all: bool,
}

impl Provider {
    /// Checks the issuer, and the lengths of all texts and lists.
    pub fn validate(&self) -> Result<(), Invalid> {
        let Self { issuer, client_id, scopes, name_claim, groups_claim, mesh_roles, admits_all: _ } = self;
        issuer.validate()?;
        check_text("the client id", client_id)?;
        [name_claim, groups_claim].into_iter().try_for_each(|claim| check_text("the name of a claim", claim))?;
        if scopes.len().max(mesh_roles.len()) > ITEMS_MAX {
            return Err(Invalid::TooMany("scopes or groups"));
        }
        scopes.iter().chain(mesh_roles.keys()).try_for_each(|text| check_text("a scope or group", text))
    }

    /// Returns the text that identifies the user whose claim `sub` is `id`, among all issuers.
    pub fn subject(&self, id: &str) -> String {
        format!("{} {id}", self.issuer.url)
    }

    /// Returns the highest role in the whole mesh that one of `groups` has.
    pub fn mesh_role<'a>(&self, groups: impl IntoIterator<Item = &'a String>) -> Option<Role> {
        groups.into_iter().filter_map(|group| self.mesh_roles.get(group).copied()).max()
    }
}

/// The right of some CI jobs to act in a project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct TrustRule {
    /// The URL of an issuer that an operator has added.
    pub issuer: String,
    /// The value that the claim `aud` must contain.
    pub audience: String,
    /// The pattern that each of these claims must match. `*` stops at `/`, and a final `**` does
    /// not.
    pub claims: BTreeMap<String, String>,
    pub role: ProjectRole,
    /// The lifetime of a job's session.
    pub ttl_ms: u64,
}

impl TrustRule {
    /// Refuses a rule that gives too much, or gives it to everybody.
    pub fn validate(&self) -> Result<(), Invalid> {
        let Self { issuer, audience, claims, role, ttl_ms } = self;
        check_text("the issuer", issuer)?;
        check_text("the audience", audience)?;
        if claims.len() > ITEMS_MAX {
            return Err(Invalid::TooMany("claims"));
        }
        let mut wildcards = 0;
        for (name, pattern) in claims {
            check_text("the name of a claim", name)?;
            check_text("a pattern", pattern)?;
            wildcards += Pattern::recursive(pattern).map_err(|_| Invalid::Pattern(name.clone()))?.wildcards();
        }
        if wildcards > WILDCARDS_MAX {
            return Err(Invalid::Wildcards);
        }
        let restricts = |(name, pattern): (&String, &String)| {
            !COMMON_CLAIMS.contains(&name.as_str()) && !pattern.starts_with(['*', '?', '['])
        };
        if !claims.iter().any(restricts) {
            return Err(Invalid::Unrestricted);
        }
        if *role == ProjectRole::Administrator {
            return Err(Invalid::Role);
        }
        if (1000..=JOB_TTL_MS_MAX).contains(ttl_ms) { Ok(()) } else { Err(Invalid::Ttl) }
    }

    /// Returns true if a token with these claims meets the rule. It checks no signature or time.
    pub fn admits(&self, claims: &Claims) -> bool {
        let mut work = 0;
        let matches = |(name, pattern): (&String, &String)| {
            let Ok(pattern) = Pattern::recursive(pattern) else { return false };
            let passes = 1 + pattern.wildcards();
            let mut affordable = claims.values(name).take_while(|value| {
                work += (VALUE_BYTES + value.len()) * passes;
                work <= MATCH_BYTES_MAX
            });
            affordable.any(|value| pattern.matches(value.as_bytes()))
        };
        self.validate().is_ok()
            && claims.text("iss") == Some(&self.issuer)
            && claims.values("aud").take(ITEMS_MAX).any(|audience| audience == self.audience)
            && self.claims.iter().all(matches)
    }
}

/// The claims of a token, or the answer of a userinfo endpoint.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct Claims(Map<String, Value>);

impl Claims {
    /// Returns the claim `name`. If there is none, dots in the name select nested objects.
    fn get(&self, name: &str) -> Option<&Value> {
        self.0.get(name).or_else(|| {
            let mut parts = name.split('.');
            let first = self.0.get(parts.next()?)?;
            parts.try_fold(first, |value, part| value.get(part))
        })
    }

    /// Returns a claim that is a text.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.get(name)?.as_str()
    }

    /// Returns the items of a list, or a single value, as texts.
    pub fn values(&self, name: &str) -> impl Iterator<Item = String> {
        let items = match self.get(name) {
            Some(Value::Array(items)) => items.as_slice(),
            other => other.map(std::slice::from_ref).unwrap_or_default(),
        };
        let text = |item: &Value| match item {
            Value::String(text) => Some(text.clone()),
            Value::Bool(_) | Value::Number(_) => Some(item.to_string()),
            Value::Null | Value::Array(_) | Value::Object(_) => None,
        };
        items.iter().filter_map(text).filter(|text| text.len() <= TEXT_BYTES_MAX)
    }

    /// Returns true if the claim exists.
    pub fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// Returns false if the claim `nbf` is later than `now_s`, in seconds since 1970.
    pub fn has_begun(&self, now_s: u64) -> bool {
        let now = Value::from(now_s).as_f64();
        self.get("nbf").is_none_or(|start| start.as_f64().is_some_and(|start| Some(start) <= now))
    }

    /// Returns true unless the claim `exp` is later than `now_s`, in seconds since 1970.
    pub fn has_ended(&self, now_s: u64) -> bool {
        self.get("exp").and_then(Value::as_f64).is_none_or(|end| Some(end) <= Value::from(now_s).as_f64())
    }

    /// Adds the claims of `other` that are missing here.
    pub fn complete(&mut self, other: Self) {
        for (name, value) in other.0 {
            self.0.entry(name).or_insert(value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn rule(claims: &[(&str, &str)]) -> TrustRule {
        TrustRule {
            issuer: "https://ci.example".to_owned(),
            audience: "shoal".to_owned(),
            claims: claims.iter().map(|(name, pattern)| ((*name).to_owned(), (*pattern).to_owned())).collect(),
            role: ProjectRole::Developer,
            ttl_ms: 60_000,
        }
    }

    #[test]
    fn only_loopback_issuers_may_lack_tls() {
        let is_valid = |url: &str| Issuer { url: url.to_owned(), ca: None }.validate().is_ok();
        for url in ["https://a.example/realms/b", "http://127.0.0.1:9400", "http://[::1]/", "http://localhost"] {
            assert!(is_valid(url), "{url}");
        }
        let disguised = ["http://localhost@a.example", "http://127.0.0.1:1@a.example", "http://localhost.a.example"];
        for url in disguised.into_iter().chain(["http://a.example", "https://", "file:///a", "https://a/?b", ""]) {
            assert!(!is_valid(url), "{url}");
        }
    }

    #[test]
    fn a_rule_must_tell_jobs_apart_and_give_little() {
        for claims in [&[][..], &[("sub", "*")], &[("sub", "**/shop")], &[("aud", "shoal")]] {
            assert_eq!(rule(claims).validate(), Err(Invalid::Unrestricted));
        }
        let good = rule(&[("repository", "acme/*")]);
        assert_eq!(good.validate(), Ok(()));
        assert_eq!(TrustRule { role: ProjectRole::Administrator, ..good.clone() }.validate(), Err(Invalid::Role));
        assert_eq!(TrustRule { ttl_ms: JOB_TTL_MS_MAX + 1, ..good }.validate(), Err(Invalid::Ttl));
    }

    #[test]
    fn every_claim_of_a_rule_must_match() {
        let rule = rule(&[("repository", "acme/*"), ("ref", "refs/tags/**"), ("job.protected", "true")]);
        let good = json!({"iss": "https://ci.example", "aud": ["other", "shoal"], "repository": "acme/shop",
            "ref": "refs/tags/v1/a", "job": {"protected": true}});
        let admits = |claims: Value| rule.admits(&serde_json::from_value(claims).unwrap());
        assert!(admits(good.clone()));
        for (name, value) in [
            ("iss", json!("https://ci.example/")),
            ("aud", json!("other")),
            ("repository", json!("acme/shop/fork")),
            ("repository", json!("acme2/shop")),
            ("ref", Value::Null),
            ("job", json!({"protected": false})),
        ] {
            let mut claims = good.clone();
            claims[name] = value;
            assert!(!admits(claims), "{name}");
        }
    }

    #[test]
    fn the_work_of_matching_a_rule_is_bounded() {
        let stars = "a*".repeat(WILDCARDS_MAX);
        for more in ["a?", "a*", "a[bc]"] {
            assert_eq!(rule(&[("a", &stars), ("b", more)]).validate(), Err(Invalid::Wildcards));
        }
        assert_eq!(rule(&[("a", "a[abcdefghijklmnopq]")]).validate(), Err(Invalid::Wildcards));
        let admits = |pattern: &str, values: Vec<String>| {
            let claims = json!({"iss": "https://ci.example", "aud": "shoal", "a": values});
            rule(&[("a", pattern)]).admits(&serde_json::from_value(claims).unwrap())
        };
        let [good, bad] = ["a", "b"].map(|letter| letter.repeat(TEXT_BYTES_MAX));
        assert!(admits(&stars, vec![good.clone()]));
        assert!(!admits(&stars, vec![bad, good]));
        assert!(admits("group-299", (0..300).map(|number| format!("group-{number}")).collect()));
    }
}
