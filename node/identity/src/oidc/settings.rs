//! The rows that hold the provider, the issuers of CI tokens and the trust rules, and the plans
//! that change them.

use access::directory::{Directory, Origin, ProviderLogin, Refusal, Write};
use access::oidc::{Claims, ISSUERS_MAX, Invalid, Issuer, Provider, RULES_MAX, TrustRule};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

const PROVIDER_KEY: &str = "oidc/provider";
/// The start of the key of an issuer. The hash of its URL follows.
const ISSUER_PREFIX: &str = "oidc/issuer/";
/// The start of the key of a trust rule. `PROJECT/NAME` follows.
const RULE_PREFIX: &str = "oidc/trust/";
/// The end of the name of each account of the provider. Many providers let users choose their
/// names, so these must not look like the names that an operator gave.
const NAME_SUFFIX: &str = "@oidc";
/// Maximum length of a rule's name, and of the part of an account's name that a claim supplies.
const NAME_BYTES_MAX: usize = 40;
/// Maximum length of the client's secret.
const SECRET_BYTES_MAX: usize = 4 << 10;

/// The row of the provider.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_debug_implementations, reason = "the secret must not be printed")]
pub struct Registration {
    #[serde(flatten)]
    pub provider: Provider,
    /// `None` for a public client.
    pub client_secret: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct RuleRow {
    /// A random id, so that a new rule does not revive the sessions of an equal, removed one.
    id: String,
    project_id: String,
    #[serde(flatten)]
    rule: TrustRule,
}

fn refusal(error: &Invalid) -> Refusal {
    Refusal::Invalid(error.to_string())
}

/// Returns the provider at which users log in.
pub fn registration(directory: &Directory) -> Option<Registration> {
    directory.document(PROVIDER_KEY)
}

/// Replaces the provider.
pub fn set_provider(registration: &Registration) -> Result<Vec<Write>, Refusal> {
    registration.provider.validate().map_err(|error| refusal(&error))?;
    if registration.client_secret.as_ref().is_some_and(|secret| !(1..=SECRET_BYTES_MAX).contains(&secret.len())) {
        return Err(Refusal::Invalid(format!("the client secret must have 1 to {SECRET_BYTES_MAX} bytes")));
    }
    Ok(vec![Write::put(PROVIDER_KEY, registration)])
}

/// Removes the provider. Its users keep their accounts, but have no rights.
pub fn remove_provider(directory: &Directory) -> Result<Vec<Write>, Refusal> {
    delete(directory, PROVIDER_KEY.to_owned(), "there is no OIDC provider")
}

fn delete(directory: &Directory, key: String, missing: &str) -> Result<Vec<Write>, Refusal> {
    let exists = directory.rows().contains_key(&key);
    exists.then(|| vec![Write::delete(key)]).ok_or_else(|| Refusal::NotFound(missing.to_owned()))
}

/// Returns the issuers that trust rules may name.
pub fn issuers(directory: &Directory) -> Vec<Issuer> {
    directory.documents(ISSUER_PREFIX).into_values().collect()
}

pub(crate) fn issuer(directory: &Directory, url: &str) -> Option<Issuer> {
    directory.document(&issuer_key(url))
}

fn issuer_key(url: &str) -> String {
    format!("{ISSUER_PREFIX}{}", &blake3::hash(url.as_bytes()).to_hex()[..32])
}

/// Adds an issuer of CI tokens, or replaces its certificates.
pub fn add_issuer(directory: &Directory, new: &Issuer) -> Result<Vec<Write>, Refusal> {
    new.validate().map_err(|error| refusal(&error))?;
    if issuers(directory).len() >= ISSUERS_MAX && issuer(directory, &new.url).is_none() {
        return Err(Refusal::Conflict(format!(
            "there are {ISSUERS_MAX} issuers; remove one with `shoal oidc issuer rm`"
        )));
    }
    Ok(vec![Write::put(issuer_key(&new.url), new)])
}

/// Removes an issuer and the rules that name it.
pub fn remove_issuer(directory: &Directory, url: &str) -> Result<Vec<Write>, Refusal> {
    let rules = directory.documents::<RuleRow>(RULE_PREFIX).into_iter().filter(|(_, row)| row.rule.issuer == url);
    let rules = rules.map(|(key, _)| Write::delete(format!("{RULE_PREFIX}{key}")));
    let issuer = delete(directory, issuer_key(url), &format!("there is no issuer {url}; `shoal oidc ls` lists them"))?;
    Ok(rules.chain(issuer).collect())
}

/// Returns the trust rules of a project by name.
pub fn rules(directory: &Directory, project: &str) -> BTreeMap<String, TrustRule> {
    let Some(owner) = directory.projects.get(project) else { return BTreeMap::new() };
    let rows = directory.documents::<RuleRow>(&rule_key(project, "")).into_iter();
    rows.filter(|(_, row)| row.project_id == owner.id).map(|(name, row)| (name, row.rule)).collect()
}

pub(crate) fn rule_key(project: &str, name: &str) -> String {
    format!("{RULE_PREFIX}{project}/{name}")
}

/// Adds or replaces a trust rule. The sessions of a replaced rule end.
pub fn set_rule(directory: &Directory, project: &str, name: &str, rule: TrustRule) -> Result<Vec<Write>, Refusal> {
    let project_id = directory.project(project)?.id.clone();
    if name.is_empty() || account_part(name) != name {
        let expected =
            format!("use up to {NAME_BYTES_MAX} letters, digits and `._-`, and start with a letter or digit");
        return Err(Refusal::Invalid(format!("invalid rule name {name:?}: {expected}")));
    }
    rule.validate().map_err(|error| refusal(&error))?;
    if issuer(directory, &rule.issuer).is_none() {
        let url = &rule.issuer;
        return Err(Refusal::Invalid(format!(
            "{url} is not an allowed issuer; an operator runs: shoal oidc issuer create {url}"
        )));
    }
    let existing = rules(directory, project);
    if existing.len() >= RULES_MAX && !existing.contains_key(name) {
        return Err(Refusal::Conflict(format!(
            "{project} has {RULES_MAX} rules; remove one with `shoal oidc trust rm`"
        )));
    }
    Ok(vec![Write::put(rule_key(project, name), &RuleRow { id: access::token::secret(), project_id, rule })])
}

/// Removes a trust rule, which ends its sessions.
pub fn remove_rule(directory: &Directory, project: &str, name: &str) -> Result<Vec<Write>, Refusal> {
    directory.project(project)?;
    delete(
        directory,
        rule_key(project, name),
        &format!("{project} has no rule {name:?}; `shoal oidc trust ls` lists them"),
    )
}

/// Finds or names the account of the user with these verified claims. Only the issuer and the
/// claim `sub` identify a user. Returns `None` for a new user whom the provider does not admit.
pub(crate) fn account(directory: &Directory, provider: &Provider, claims: &Claims) -> Option<ProviderLogin> {
    let id = claims.text("sub").filter(|id| (1..=255).contains(&id.len()))?;
    let origin = Origin { document: PROVIDER_KEY.to_owned(), subject: provider.subject(id) };
    let groups: BTreeSet<String> = claims.values(&provider.groups_claim).collect();
    let known = directory.users.iter().find(|(_, user)| user.provider.as_ref() == Some(&origin));
    if let Some((name, _)) = known {
        return Some(ProviderLogin { name: name.clone(), origin, groups });
    }
    if !provider.admits_all && provider.mesh_role(&groups).is_none() && !has_project(directory, &groups) {
        return None;
    }
    let wanted = account_part(claims.text(&provider.name_claim).or_else(|| claims.text("email")).unwrap_or_default());
    let mut name = format!("{wanted}{NAME_SUFFIX}");
    if wanted.is_empty() || directory.users.contains_key(&name) {
        let hash = blake3::hash(origin.subject.as_bytes()).to_hex();
        name = format!("{}-{}{NAME_SUFFIX}", if wanted.is_empty() { "user" } else { &wanted }, &hash[..10]);
    }
    Some(ProviderLogin { name, origin, groups })
}

fn has_project(directory: &Directory, groups: &BTreeSet<String>) -> bool {
    let mut members = directory.projects.values().flat_map(|project| project.members.keys());
    members.any(|member| member.strip_prefix(access::directory::GROUP_PREFIX).is_some_and(|name| groups.contains(name)))
}

/// Reduces a name or a mail address to the characters that an account's name may have.
fn account_part(text: &str) -> String {
    let letters = text.chars().take_while(|letter| *letter != '@').skip_while(|letter| !letter.is_ascii_alphanumeric());
    letters.filter(|letter| letter.is_ascii_alphanumeric() || "._-".contains(*letter)).take(NAME_BYTES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    fn provider(url: &str, mesh_roles: &serde_json::Value) -> Registration {
        from_value(json!({"issuer": {"url": url}, "client_id": "shoal", "scopes": [], "name_claim": "name",
            "groups_claim": "groups", "mesh_roles": mesh_roles}))
        .unwrap()
    }

    fn apply(directory: &Directory, writes: Result<Vec<Write>, Refusal>) -> Directory {
        let mut rows = directory.rows().clone();
        rows.extend(writes.unwrap().into_iter().map(|write| (write.key, write.value.unwrap())));
        Directory::from_rows(rows)
    }

    #[test]
    fn an_account_belongs_to_one_subject_of_one_issuer() {
        let first = provider("https://a.example", &json!({"ops": "operator"}));
        let login = |directory: &Directory, at: &Registration, id: &str, name: &str, group: &str| {
            let claims = from_value(json!({"sub": id, "name": name, "groups": [group]})).unwrap();
            account(directory, &at.provider, &claims)
        };
        let directory = apply(&Directory::default(), set_provider(&first));
        assert!(login(&directory, &first, "1", "anna", "guests").is_none());
        let anna = login(&directory, &first, "1", "anna@a.example", "ops").unwrap();
        let directory = apply(&directory, directory.record_login(&anna, 0));
        assert!(directory.rights("anna@oidc").unwrap().is_operator());
        assert_eq!(login(&directory, &first, "1", "renamed", "guests").unwrap().name, "anna@oidc");
        assert_ne!(login(&directory, &first, "2", "anna", "ops").unwrap().name, "anna@oidc");

        let demoted = apply(&directory, set_provider(&provider("https://a.example", &json!({}))));
        assert_eq!(demoted.rights("anna@oidc").unwrap().mesh, None);
        let second = provider("https://b.example", &json!({"ops": "operator"}));
        let moved = apply(&directory, set_provider(&second));
        assert_eq!(moved.rights("anna@oidc"), None);
        assert_ne!(login(&moved, &second, "1", "anna", "ops").unwrap().name, "anna@oidc");
    }
}
