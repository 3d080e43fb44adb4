//! The operations on users, projects and repositories. Most of them also work without a node.

mod oidc;
mod projects;
pub mod registry;
mod users;

use cluster::Startup;
use operation::Operations;
use std::sync::Arc;

/// The handles that the operations of this crate use.
#[derive(Debug)]
pub struct Context {
    pub shared: Arc<operation::Context>,
    pub images: Arc<images::Context>,
    pub storage: Arc<storage::Context>,
    pub traffic: Arc<traffic::Context>,
    pub monitoring: Arc<monitoring::Context>,
    pub discovery: Arc<discovery::Context>,
    pub services: Arc<services::Context>,
    pub state: State,
}

operation::extend_context!(Context);

/// The state that operations keep between calls.
#[derive(Debug, Default)]
pub struct State {
    /// True while this node runs the scheduled retention of the registry.
    runs_retention: std::sync::atomic::AtomicBool,
}

/// Adds the operations that need a node.
pub fn serve(operations: &mut Operations, context: &Arc<Context>) {
    operation::add! { operations, context:
        ProjectGet, ProjectCreate, ProjectRemove, ProjectLimitsSet, ProjectAdopt, RegistryStatus, RegistryCollect,
        RegistryInUse, RegistryEnable, RegistryDisable, RepositoryList, RepositoryRemove, TagList, TagRemove,
        RetentionRun, StackImagesGet, StackImagesPrune
    }
}

/// Adds the operations that also work without a node.
pub fn serve_fleet(operations: &mut Operations) {
    operation::add! { operations:
        OidcGet, OidcProviderSet, OidcProviderRemove, OidcIssuerAdd, OidcIssuerRemove, TrustRuleList, TrustRuleSet,
        TrustRuleRemove, OidcOfferGet, OidcBegin, OidcFinish, JobExchange, ProjectList, ProjectGet, ProjectCreate,
        ProjectRemove, ProjectLimitsSet, ProjectSettingsGet, ProjectSettingsSet, ProjectMemberSet,
        ProjectMemberRemove, ProjectLeave, RobotList, RobotCreate, RobotRemove, ProjectAdopt, ProjectAudit,
        RegistryStatus, RegistryCollect, SignIn, SignOut, PasswordChange, PasswordSet, PersonalTokenList,
        PersonalTokenCreate, PersonalTokenRemove, UserList, UserCreate, UserImport, UserUpdate, UserRemove,
        RepositoryList, RepositoryRemove, TagList, TagRemove, RetentionRun
    }
}

/// Adds the tasks that run operations without a caller.
pub fn start(node: &Startup, context: &Arc<Context>) {
    registry::start(node, context);
}

#[cfg(test)]
mod tests;
