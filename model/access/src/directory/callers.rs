//! Finds the subject of a token, and computes the current rights of a credential.

use super::records::{Ended, GROUP_PREFIX, MemberRow, Origin, Robot};
use super::{Directory, Refusal, Write};
use crate::caller::{Caller, Credential, Session, Subject};
use crate::oidc::Provider;
use crate::password::Hash;
use crate::token::{AccountToken, Holder};
use crate::{ProjectRole, Rights};
use std::collections::BTreeMap;

/// Maximum number of sessions that one user has ended and that have not expired yet.
const ENDED_MAX: usize = 64;

impl Directory {
    /// Returns the caller with its current rights, or `None` if the credential has expired or was
    /// revoked. It knows neither API tokens nor the keys of sessions.
    pub fn caller(&self, credential: &Credential, now_ms: u64) -> Option<Caller> {
        let (name, rights) = match &credential.subject {
            Subject::User { name, .. } => {
                self.user_subject(name).filter(|current| *current == credential.subject)?;
                (format!("user {name}"), self.rights(name)?)
            }
            Subject::Token { id } => {
                let token = self.tokens.get(id).filter(|token| now_ms < token.expires_ms)?;
                (format!("user {} with token {}", token.user, token.name), self.rights(&token.user)?)
            }
            Subject::Robot { id } => {
                let robot = self.robots.get(id).filter(|robot| now_ms < robot.expires_ms)?;
                (format!("robot {}/{}", robot.project, robot.name), self.robot_rights(id, robot))
            }
            Subject::Job { name, document, project, role, .. } => {
                self.job_subject(name, document, project, *role).filter(|current| *current == credential.subject)?;
                (name.clone(), self.machine_rights(project, *role))
            }
            Subject::ApiToken { .. } => return None,
        };
        let is_current = credential.session.as_ref().is_none_or(|session| self.is_current(session, now_ms));
        is_current.then(|| Caller { name, rights, credential: credential.clone() })
    }

    /// Returns true if a session has neither expired nor been ended.
    pub fn is_current(&self, session: &Session, now_ms: u64) -> bool {
        now_ms < session.expires_ms && !self.ended.contains_key(&session.id)
    }

    /// Returns the rights of a user, or `None` if the user cannot log in.
    pub fn rights(&self, name: &str) -> Option<Rights> {
        let user = self.users.get(name).filter(|user| !user.is_disabled)?;
        let login = self.logins.get(name)?;
        let role_of_groups = match &user.provider {
            Some(origin) => self.provider_of(origin)?.mesh_role(&login.groups),
            None => None,
        };
        let groups = login.groups.iter().map(|group| format!("{GROUP_PREFIX}{group}"));
        let names: Vec<String> = groups.chain([name.to_owned()]).collect();
        let mut projects = BTreeMap::new();
        for (name, project) in &self.projects {
            let role = names.iter().filter_map(|member| project.members.get(member)).max();
            projects.extend(role.filter(|_| self.overlapping(name).is_none()).map(|role| (name.clone(), *role)));
        }
        Some(Rights { mesh: user.role.max(role_of_groups), projects })
    }

    /// Returns the provider of a user, unless it was removed or has another issuer now.
    fn provider_of(&self, origin: &Origin) -> Option<Provider> {
        self.document(&origin.document).filter(|provider: &Provider| origin.subject.starts_with(&provider.subject("")))
    }

    /// Adds the projects that a robot may read. After a partition two robots can have one name, so
    /// the id decides.
    fn robot_rights(&self, id: &str, robot: &Robot) -> Rights {
        let mut rights = self.machine_rights(&robot.project, robot.role);
        let member = robot.member_name();
        for (name, _) in self.projects.iter().filter(|(_, project)| project.members.contains_key(&member)) {
            let row = self.document::<MemberRow>(&format!("member/{name}/{member}"));
            if row.is_some_and(|row| row.user_id.as_deref() == Some(id)) && self.overlapping(name).is_none() {
                rights.projects.entry(name.clone()).or_insert(ProjectRole::Viewer);
            }
        }
        rights
    }

    /// A program is never an administrator, so it cannot make its access last.
    fn machine_rights(&self, project: &str, role: ProjectRole) -> Rights {
        let grant = self.overlapping(project).is_none().then(|| (project.to_owned(), role.min(ProjectRole::Developer)));
        Rights { mesh: None, projects: grant.into_iter().collect() }
    }

    /// Returns the hash of a user's password.
    pub fn password(&self, name: &str) -> Option<Hash> {
        Hash::parse(self.logins.get(name)?.hash.as_ref()?)
    }

    /// Returns the subject of a user's sessions. It changes with the password.
    pub fn user_subject(&self, name: &str) -> Option<Subject> {
        let user = self.users.get(name)?;
        let hash = self.logins.get(name)?.hash.as_deref().unwrap_or_default();
        Some(Subject::User { name: name.to_owned(), stamp: stamp(&format!("{} {} {hash}", user.id, user.epoch)) })
    }

    /// Returns the subject of a CI job with `name` in the audit log. Its sessions end when the
    /// trust rule in the row `document` changes, or when the project is removed.
    pub fn job_subject(&self, name: &str, document: &str, project: &str, role: ProjectRole) -> Option<Subject> {
        let stamp = stamp(&format!("{} {}", self.projects.get(project)?.id, self.rows.get(document)?));
        Some(Subject::Job { name: name.into(), document: document.into(), project: project.into(), role, stamp })
    }

    /// Returns the subject of a personal token or of a robot's token, if the secret is right.
    pub fn token_subject(&self, token: &AccountToken) -> Option<Subject> {
        let id = token.id().to_owned();
        match token.holder() {
            Holder::User => token.matches(&self.tokens.get(&id)?.verifier).then_some(Subject::Token { id }),
            Holder::Robot => token.matches(&self.robots.get(&id)?.verifier).then_some(Subject::Robot { id }),
        }
    }

    /// Returns the user for whom a subject acts.
    pub fn user_of<'a>(&'a self, subject: &'a Subject) -> Option<&'a str> {
        match subject {
            Subject::User { name, .. } => Some(name),
            Subject::Token { id } => Some(&self.tokens.get(id)?.user),
            Subject::Robot { .. } | Subject::ApiToken { .. } | Subject::Job { .. } => None,
        }
    }

    /// Ends a session of `user`, and forgets the ended sessions that have expired.
    pub fn end_session(&self, user: &str, session: &Session, now_ms: u64) -> Result<Vec<Write>, Refusal> {
        let (expired, current): (Vec<_>, Vec<_>) = self.ended.iter().partition(|(_, ended)| ended.expires_ms <= now_ms);
        if current.iter().filter(|(_, ended)| ended.user == user).count() >= ENDED_MAX {
            let remedy = "`shoal user password` ends all sessions";
            return Err(Refusal::Conflict(format!("{user} has recently ended {ENDED_MAX} sessions; {remedy}")));
        }
        let ended = Ended { user: user.to_owned(), expires_ms: session.expires_ms };
        let deletions = expired.into_iter().map(|(id, _)| Write::delete(format!("ended/{id}")));
        Ok([Write::put(format!("ended/{}", session.id), &ended)].into_iter().chain(deletions).collect())
    }
}

fn stamp(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex()[..32].to_owned()
}
