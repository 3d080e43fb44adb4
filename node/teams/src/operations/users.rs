//! Operations for users, their passwords, sessions and personal tokens.

use crate::Context;
use access::directory::{Directory, Refusal, Write};
use access::password::{COST_MAX, Hash};
use access::{Limit, Role};
use client::view::{Done, ImportedUsers, IssuedToken, LoginMethod, PersonalTokenView, UserView};
use client::{Problem, request};
use fleet::Fleet;
use identity::{Issued, LOGIN_LIFETIME};
use kernel::time::now_ms;
use operation::accounts::{current, refused, store_problem};
use operation::context::given;
use operation::{Call, FleetOperation};
use std::sync::Arc;

/// Maximum number of users in one import, which is written as one batch.
const IMPORT_MAX: usize = 2000;

/// Plans a change of the directory, records it as `action` in the audit log, and makes it.
pub(super) async fn change<T>(
    fleet: &Fleet,
    call: &Call,
    action: String,
    plan: impl FnOnce(&Directory) -> Result<(T, Vec<Write>), Refusal>,
) -> Result<(T, Arc<Directory>), Problem> {
    let edit = fleet.identity().edit().await.map_err(store_problem)?;
    let (result, writes) = plan(&edit.directory).map_err(refused)?;
    let rows = edit.directory.rows();
    // A change that also deletes, such as the removal of a member, must always pass.
    let only_adds = writes.iter().all(|write| write.value.is_some());
    if !call.rights.is_operator() && only_adds && writes.iter().any(|write| !rows.contains_key(&write.key)) {
        operation::store_shares::check_reserve(
            "members, robots and tokens",
            rows.len() + 1,
            access::directory::ROWS_MAX,
        )?;
    }
    fleet.audit_about(&call.actor, action, &call.objects).await?;
    Ok((result, edit.commit(writes).await.map_err(store_problem)?))
}

/// Like [`change`], for a change whose answer names only `subject`.
pub(super) async fn change_one(
    fleet: &Fleet,
    call: &Call,
    action: String,
    subject: &str,
    plan: impl FnOnce(&Directory) -> Result<Vec<Write>, Refusal>,
) -> Result<Done, Problem> {
    change(fleet, call, action, |directory| Ok(((), plan(directory)?))).await?;
    Ok(Done { subject: subject.to_owned(), durability: None, count: None })
}

fn role_name(role: Option<Role>) -> &'static str {
    match role {
        None => "none",
        Some(Role::Reader) => "reader",
        Some(Role::Operator) => "administrator",
    }
}

/// Returns the user who has sent the password with this very request.
fn with_password(call: &Call) -> Result<&str, Problem> {
    let credential = call.credential.as_ref().filter(|credential| credential.session.is_none());
    let detail = "send a user's name and password as `Authorization: Basic`, as `shoal context login` does";
    credential.and_then(access::Credential::logged_in_user).ok_or_else(|| Problem::forbidden(detail))
}

pub(super) fn own_name(directory: &Directory, call: &Call) -> Option<String> {
    directory.user_of(&call.credential.as_ref()?.subject).map(str::to_owned)
}

impl FleetOperation<Context> for request::SignIn {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<IssuedToken, Problem> {
        with_password(call)?;
        let subject = call.credential.clone().ok_or_else(Problem::ending)?.subject;
        let issued = fleet.identity().issue_session(subject, LOGIN_LIFETIME, Limit::Login).await;
        issued.map(|Issued { token, expires_ms, .. }| IssuedToken { token, expires_ms }).map_err(store_problem)
    }
}

impl FleetOperation<Context> for request::SignOut {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<Done, Problem> {
        let session = call.credential.as_ref().and_then(|it| it.logged_in_user().zip(it.session.as_ref()));
        let (user, session) = session.ok_or_else(|| Problem::refused("the caller holds no session of a log-in"))?;
        let ended = fleet.identity().change(|directory| directory.end_session(user, session, now_ms())).await;
        ended.map(|_| Done { subject: user.to_owned(), durability: None, count: None }).map_err(store_problem)
    }
}

impl FleetOperation<Context> for request::PasswordChange {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<Done, Problem> {
        let user: &str = with_password(call)?;
        let hash = fleet.identity().hash_password(self.body.password).await.map_err(refused)?;
        change_one(fleet, call, format!("set the password of user {user}"), user, |it| it.set_password(user, hash))
            .await
    }
}

impl FleetOperation<Context> for request::PasswordSet {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<Done, Problem> {
        call.check_may_issue()?;
        let user = self.user.as_str();
        let hash = fleet.identity().hash_password(self.body.password).await.map_err(refused)?;
        change_one(fleet, call, format!("set the password of user {user}"), user, |it| it.reset_password(user, hash))
            .await
    }
}

impl FleetOperation<Context> for request::PersonalTokenList {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<Vec<PersonalTokenView>, Problem> {
        let directory = current(fleet).await?;
        let own = own_name(&directory, call);
        let shown = directory.tokens.values().filter(|it| call.rights.is_operator() || Some(&it.user) == own.as_ref());
        let mut views = Vec::from_iter(shown.map(|token| PersonalTokenView {
            user: token.user.clone(),
            name: token.name.clone(),
            created_ms: token.created_ms,
            expires_ms: token.expires_ms,
        }));
        views.sort_by(|a, b| (&a.user, &a.name).cmp(&(&b.user, &b.name)));
        Ok(views)
    }
}

impl FleetOperation<Context> for request::PersonalTokenCreate {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<IssuedToken, Problem> {
        let user = call.credential.as_ref().and_then(access::Credential::logged_in_user).ok_or_else(|| {
            Problem::forbidden("only a user who has logged in can create a personal token; use `shoal context login`")
        })?;
        operation::store_shares::count_addition(call, &format!("tokens of user {user}"))?;
        let name = &self.body.name;
        let plan = |directory: &Directory| directory.create_token(user, name, self.body.ttl_ms, now_ms());
        let (token, directory) = change(fleet, call, format!("create token {name} of user {user}"), plan).await?;
        let expires_ms = directory.tokens.get(token.id()).map_or(0, |token| token.expires_ms);
        Ok(IssuedToken { token: token.expose(), expires_ms })
    }
}

impl FleetOperation<Context> for request::PersonalTokenRemove {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<Done, Problem> {
        let own = own_name(&fleet.identity().directory(), call);
        let user = given(&self.user).or(own.as_deref());
        let user = user.filter(|user| call.rights.is_operator() || Some(*user) == own.as_deref());
        let user =
            user.ok_or_else(|| Problem::forbidden("users revoke their own tokens, and operators name the user"))?;
        let name = &self.token;
        change_one(fleet, call, format!("revoke token {name} of user {user}"), name, |it| it.remove_token(user, name))
            .await
    }
}

impl FleetOperation<Context> for request::UserList {
    async fn run(self, fleet: &Fleet, _: &Call) -> Result<Vec<UserView>, Problem> {
        let directory = current(fleet).await?;
        let views = directory.users.iter().map(|(name, user)| UserView {
            name: name.clone(),
            role: user.role,
            is_disabled: user.is_disabled,
            login: match (&user.provider, directory.password(name)) {
                (Some(_), _) => LoginMethod::Oidc,
                (None, Some(_)) => LoginMethod::Password,
                (None, None) => LoginMethod::None,
            },
            groups: directory.groups(name),
            projects: directory.rights(name).unwrap_or_default().projects,
            created_ms: user.created_ms,
        });
        Ok(views.collect())
    }
}

impl FleetOperation<Context> for request::UserCreate {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<Done, Problem> {
        call.check_may_issue()?;
        let client::view::NewUser { name, password, role } = self.body;
        let hash = fleet.identity().hash_password(password).await.map_err(refused)?;
        let action = format!("create user {name} with role {}", role_name(role));
        change_one(fleet, call, action, &name, |it| it.create_user(&name, hash, role, now_ms())).await
    }
}

impl FleetOperation<Context> for request::UserImport {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<ImportedUsers, Problem> {
        call.check_may_issue()?;
        let entries = parse_htpasswd(&self.body.htpasswd)?;
        let names: Vec<&str> = entries.iter().map(|(name, _)| *name).collect();
        let plan = |directory: &Directory| {
            let mut result = ImportedUsers::default();
            let mut writes = Vec::new();
            for (name, hash) in &entries {
                if directory.users.contains_key(*name) {
                    result.skipped.push((*name).to_owned());
                } else {
                    writes.extend(directory.create_user(name, (*hash).to_owned(), None, now_ms())?);
                    result.created.push((*name).to_owned());
                }
            }
            Ok((result, writes))
        };
        Ok(change(fleet, call, format!("import users {}", names.join(", ")), plan).await?.0)
    }
}

/// Returns the names and hashes in an htpasswd file. An error never quotes a line.
fn parse_htpasswd(text: &str) -> Result<Vec<(&str, &str)>, Problem> {
    let mut entries: Vec<(&str, &str)> = Vec::new();
    let lines = text.lines().map(str::trim).zip(1..).filter(|(line, _)| !line.is_empty() && !line.starts_with('#'));
    for (line, number) in lines {
        let invalid = |cause: &str| Problem::refused(format!("failed to import line {number}: {cause}"));
        let (name, hash) = line.split_once(':').ok_or_else(|| invalid("expected NAME:HASH"))?;
        let parsed = Hash::parse(hash).ok_or_else(|| invalid("the hash is not bcrypt, apr1 or SHA-1"))?;
        if parsed.bcrypt_cost() > Some(COST_MAX) {
            return Err(invalid(&format!("the cost of the hash is above {COST_MAX}")));
        }
        if entries.len() >= IMPORT_MAX || entries.iter().any(|(other, _)| *other == name) {
            return Err(invalid(&format!("the name occurs twice, or the file has more than {IMPORT_MAX} users")));
        }
        entries.push((name, hash));
    }
    Ok(entries)
}

impl FleetOperation<Context> for request::UserUpdate {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<Done, Problem> {
        let name = &self.user;
        let role = self.body.role.map(Option::<Role>::from);
        let is_disabled = self.body.is_disabled;
        let changes = [
            role.map(|role| format!("set role {}", role_name(role))),
            is_disabled.map(|is_disabled| if is_disabled { "disable" } else { "enable" }.to_owned()),
        ];
        let action = format!("update user {name}: {}", Vec::from_iter(changes.into_iter().flatten()).join(", "));
        let plan = |directory: &Directory| {
            let user = directory.user(name)?;
            directory.update_user(name, role.unwrap_or(user.role), is_disabled.unwrap_or(user.is_disabled))
        };
        change_one(fleet, call, action, name, plan).await
    }
}

impl FleetOperation<Context> for request::UserRemove {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<Done, Problem> {
        let name = &self.user;
        change_one(fleet, call, format!("remove user {name}"), name, |it| it.remove_user(name)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_htpasswd_file_is_taken_whole_or_not_at_all() {
        let anna = "anna:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=";
        assert_eq!(parse_htpasswd(&format!("# users\r\n\r\n{anna}\r\n")).unwrap().len(), 1);
        for line in ["secret", "ben:secret", anna, "ben:$2y$31$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW"] {
            let detail = parse_htpasswd(&format!("{anna}\n{line}")).unwrap_err().detail;
            assert!(detail.contains("line 2") && !detail.contains("secret"), "{detail}");
        }
    }
}
