//! Plans the changes of users, their passwords and their personal tokens.

use super::records::{Login, Origin, PersonalToken, User};
use super::{DAY_MS, Directory, Refusal, Write, check_name, expiry};
use crate::Role;
use crate::token::{self, AccountToken, Holder};
use std::collections::BTreeSet;

/// Maximum number of personal tokens of one user.
const TOKENS_MAX: usize = 32;
/// The default lifetime of a personal token. It is also the maximum for a provider's user, because
/// shoal learns of changes at the provider only at a log-in.
const TOKEN_LIFETIME_MS: u64 = 30 * DAY_MS;
/// The maximum lifetime of a personal token.
const TOKEN_LIFETIME_MAX_MS: u64 = 366 * DAY_MS;
/// Maximum number of groups that are stored for a user, and maximum length of a group's name.
const GROUPS_MAX: usize = 256;
pub(super) const GROUP_BYTES_MAX: usize = 128;

/// The verified result of a log-in at an OIDC provider.
#[derive(Debug, Clone)]
pub struct ProviderLogin {
    pub name: String,
    pub origin: Origin,
    pub groups: BTreeSet<String>,
}

impl Directory {
    /// Returns a user, or the error for an unknown one.
    pub fn user(&self, name: &str) -> Result<&User, Refusal> {
        self.users.get(name).ok_or_else(|| {
            Refusal::NotFound(format!("there is no user {name:?}; an operator creates one with `shoal user create`"))
        })
    }

    /// Returns the groups that the provider reported at the user's latest log-in.
    pub fn groups(&self, name: &str) -> Vec<String> {
        self.logins.get(name).into_iter().flat_map(|login| login.groups.iter().cloned()).collect()
    }

    /// Creates a user with the hash of a password.
    pub fn create_user(
        &self,
        name: &str,
        hash: String,
        role: Option<Role>,
        now_ms: u64,
    ) -> Result<Vec<Write>, Refusal> {
        let user = self.new_user(name, role, None, now_ms)?;
        let login = Login { user_id: user.id.clone(), hash: Some(hash), ..Login::default() };
        Ok(vec![Write::put(format!("login/{name}"), &login), Write::put(format!("user/{name}"), &user)])
    }

    fn new_user(&self, name: &str, role: Option<Role>, provider: Option<Origin>, now_ms: u64) -> Result<User, Refusal> {
        check_name("user", name)?;
        if self.rows.contains_key(&format!("user/{name}")) {
            return Err(Refusal::Conflict(format!("a user {name} exists already")));
        }
        Ok(User { id: token::secret(), role, is_disabled: false, epoch: 0, created_ms: now_ms, provider })
    }

    /// Creates the user of a first log-in at a provider, or updates the groups. Refuses a name that
    /// belongs to somebody else. The result is empty if nothing has changed.
    pub fn record_login(&self, login: &ProviderLogin, now_ms: u64) -> Result<Vec<Write>, Refusal> {
        let ProviderLogin { name, origin, groups } = login;
        let mut writes = Vec::new();
        let user_id = match self.users.get(name).filter(|user| user.provider.as_ref() == Some(origin)) {
            Some(user) if user.is_disabled => return Err(Refusal::Conflict(format!("the user {name} is disabled"))),
            Some(user) => user.id.clone(),
            None => {
                let user = self.new_user(name, None, Some(origin.clone()), now_ms)?;
                writes.push(Write::put(format!("user/{name}"), &user));
                user.id
            }
        };
        let groups = groups.iter().filter(|group| group.len() <= GROUP_BYTES_MAX).take(GROUPS_MAX).cloned().collect();
        let login = Login { user_id, hash: None, groups, reset: None };
        if self.logins.get(name) != Some(&login) {
            writes.push(Write::put(format!("login/{name}"), &login));
        }
        Ok(writes)
    }

    /// Sets the role in the whole mesh, and disables or enables a user.
    pub fn update_user(&self, name: &str, role: Option<Role>, is_disabled: bool) -> Result<Vec<Write>, Refusal> {
        let user = self.user(name)?;
        if is_disabled || role != Some(Role::Operator) {
            self.check_not_last_operator(name)?;
        }
        let user = User { role, is_disabled, epoch: user.epoch.wrapping_add(is_disabled.into()), ..user.clone() };
        Ok(vec![self.update(format!("user/{name}"), &user)])
    }

    /// Replaces a user's password, which ends the user's sessions.
    pub fn set_password(&self, name: &str, hash: String) -> Result<Vec<Write>, Refusal> {
        let reset = self.logins.get(name).and_then(|login| login.reset.clone());
        Ok(vec![Write::put(format!("login/{name}"), &self.new_login(name, hash, reset)?)])
    }

    /// Replaces a password for an operator. This wins over the user's change on another node.
    pub fn reset_password(&self, name: &str, hash: String) -> Result<Vec<Write>, Refusal> {
        let login = self.new_login(name, hash, Some(token::secret()))?;
        Ok(vec![Write::put(format!("reset/{name}"), &login), Write::put(format!("login/{name}"), &login)])
    }

    fn new_login(&self, name: &str, hash: String, reset: Option<String>) -> Result<Login, Refusal> {
        let user = self.user(name)?;
        if user.provider.is_some() {
            return Err(Refusal::Conflict(format!("{name} logs in at the OIDC provider, and has no password here")));
        }
        Ok(Login { user_id: user.id.clone(), hash: Some(hash), groups: BTreeSet::new(), reset })
    }

    /// Removes a user with the memberships and tokens. It also removes an unreadable row.
    ///
    /// A project can lose its last administrator, or it could keep any user from being removed.
    pub fn remove_user(&self, name: &str) -> Result<Vec<Write>, Refusal> {
        let key = format!("user/{name}");
        if self.unreadable.contains(&key) {
            return Ok(vec![Write::delete(key)]);
        }
        let id = self.user(name)?.id.as_str();
        self.check_not_last_operator(name)?;
        Ok([vec![Write::delete(key)], self.delete_where(|_, row| row["user_id"] == id)].concat())
    }

    fn check_not_last_operator(&self, name: &str) -> Result<(), Refusal> {
        let is_operator = |user: &User| user.role == Some(Role::Operator) && !user.is_disabled;
        if !self.users.iter().filter(|(_, user)| is_operator(user)).map(|(name, _)| name).eq([name]) {
            return Ok(());
        }
        let remedy = "appoint another first: shoal user update NAME --role administrator";
        Err(Refusal::Conflict(format!("{name} is the last administrator; {remedy}")))
    }

    /// Creates a personal token, and deletes the user's expired ones.
    pub fn create_token(
        &self,
        user: &str,
        name: &str,
        ttl_ms: Option<u64>,
        now_ms: u64,
    ) -> Result<(AccountToken, Vec<Write>), Refusal> {
        check_name("token", name)?;
        let holder = self.user(user)?;
        let max_ms = if holder.provider.is_some() { TOKEN_LIFETIME_MS } else { TOKEN_LIFETIME_MAX_MS };
        let expires_ms = expiry(ttl_ms.unwrap_or(TOKEN_LIFETIME_MS), max_ms, now_ms)?;
        let own = self.tokens.iter().filter(|(_, token)| token.user == user);
        let (expired, valid): (Vec<_>, Vec<_>) = own.partition(|(_, token)| token.expires_ms <= now_ms);
        if valid.len() >= TOKENS_MAX || valid.iter().any(|(_, token)| token.name == name) {
            let remedy = "remove one with `shoal user token rm`";
            return Err(Refusal::Conflict(format!("{user} has a token {name}, or {TOKENS_MAX} tokens; {remedy}")));
        }
        let token = AccountToken::generate(Holder::User);
        let row = PersonalToken {
            user: user.to_owned(),
            user_id: holder.id.clone(),
            name: name.to_owned(),
            verifier: token.verifier(),
            created_ms: now_ms,
            expires_ms,
        };
        let mut writes = vec![Write::put(format!("token/{}", token.id()), &row)];
        writes.extend(expired.into_iter().map(|(id, _)| Write::delete(format!("token/{id}"))));
        Ok((token, writes))
    }

    /// Revokes a personal token.
    pub fn remove_token(&self, user: &str, name: &str) -> Result<Vec<Write>, Refusal> {
        let writes =
            self.delete_where(|key, row| key.starts_with("token/") && row["user"] == user && row["name"] == name);
        let missing = || Refusal::NotFound(format!("{user} has no token {name:?}; `shoal user token ls` lists them"));
        Some(writes).filter(|writes| !writes.is_empty()).ok_or_else(missing)
    }
}
