//! The endpoints for users, projects and robot accounts. They also work on a host without a mesh.

use crate::endpoint::endpoints;
use crate::view::{
    AuditEntry, CreatedProject, Done, Htpasswd, ImportedUsers, IssuedToken, Membership, NewPassword, NewPersonalToken,
    NewProject, NewRobot, NewUser, PersonalTokenView, ProjectLimits, ProjectSettings, ProjectView, RobotView,
    UserChange, UserView,
};

endpoints! {
    list account_endpoints;

    /// Exchange a password for a session
    ///
    /// Send the user's name and password as `Authorization: Basic`. The session is a bearer token
    /// that every member accepts for 24 hours.
    SignIn: SignedIn POST "/v1/account/session" => IssuedToken where
        needs_all_rows: false, creates: true, for_page: false;

    /// End the caller's session on all nodes
    SignOut: SignedIn DELETE "/v1/account/session" => Done where needs_all_rows: false;

    /// Change the caller's password, and end the caller's sessions
    ///
    /// Send the user's name and current password as `Authorization: Basic`.
    PasswordChange: SignedIn PUT "/v1/account/password" (NewPassword) => Done where
        for_page: false,
        example: r#"{"password": "several random words"}"#;

    /// List personal tokens, without their secrets
    ///
    /// Operators see the tokens of all users.
    PersonalTokenList: SignedIn GET "/v1/account/tokens" => Vec<PersonalTokenView>;

    /// Create a personal token, which has the caller's rights
    ///
    /// Needs the session of a log-in.
    PersonalTokenCreate: SignedIn POST "/v1/account/tokens" (NewPersonalToken) => IssuedToken where
        creates: true,
        example: r#"{"name": "laptop", "ttl_ms": 86400000}"#;

    /// Revoke a personal token
    PersonalTokenRemove(token): SignedIn DELETE "/v1/account/tokens/{token}" => Done, {
        /// The token's user, for operators (default: the caller)
        user: Option<String>,
    };

    /// End the caller's membership in a project
    ProjectLeave(project): SignedIn DELETE "/v1/account/projects/{project}" => Done;

    /// List users
    UserList: Operator GET "/v1/users" => Vec<UserView> where needs_member: true;

    /// Create a user with a password
    UserCreate: Operator POST "/v1/users" (NewUser) => Done where
        creates: true,
        for_page: false,
        example: r#"{"name": "anna", "password": "several random words"}"#;

    /// Create the users of an htpasswd file
    UserImport: Operator POST "/v1/user-imports" (Htpasswd) => ImportedUsers where
        for_page: false,
        example: r#"{"htpasswd": "anna:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=\n"}"#;

    /// Set a user's role in the whole mesh, or disable the user
    UserUpdate(user): Operator PATCH "/v1/users/{user}" (UserChange) => Done where
        for_page: false,
        example: r#"{"role": "reader", "is_disabled": false}"#;

    /// Set a user's password, and end the user's sessions
    PasswordSet(user): Operator PUT "/v1/users/{user}/password" (NewPassword) => Done where
        for_page: false,
        example: r#"{"password": "several random words"}"#;

    /// Remove a user with the memberships and tokens
    UserRemove(user): Operator DELETE "/v1/users/{user}" => Done;

    /// List projects
    ProjectList: Viewer[*] GET "/v1/projects" => Vec<ProjectView>;

    /// Set a project's host names, ports or quota
    ProjectLimitsSet(project): Operator PATCH "/v1/projects/{project}/limits" (ProjectLimits) => ProjectView where
        example: r#"{"hosts": ["*.shop.example.com"], "ports": [{"first": 8000, "last": 8099}]}"#;

    /// Get a project's visibility and registry settings, including the secrets of webhooks
    ProjectSettingsGet(project): Administrator[project] GET "/v1/projects/{project}/settings" => ProjectSettings where
        needs_member: true;

    /// Set a project's visibility or registry settings
    ProjectSettingsSet(project): Administrator[project] PATCH "/v1/projects/{project}/settings" (ProjectSettings)
        => ProjectView where example: r#"{"is_public": true, "registry": {"immutable_tags": ["v*"]}}"#;

    /// List the entries of the audit log that concern a project, oldest first
    ProjectAudit(project): Administrator[project] GET "/v1/projects/{project}/audit" => Vec<AuditEntry> where
        needs_member: true;

    /// Add a user, or a group as `group:NAME`, to a project, or change its role
    ProjectMemberSet(project, member): Administrator[project] PUT "/v1/projects/{project}/members/{member}" (Membership)
        => ProjectView where example: r#"{"role": "developer"}"#;

    /// Remove a member from a project
    ProjectMemberRemove(project, member): Administrator[project] DELETE "/v1/projects/{project}/members/{member}"
        => ProjectView;

    /// List robot accounts, without their secrets
    RobotList: Administrator[*] GET "/v1/robots" => Vec<RobotView> where needs_member: true;

    /// Create a robot account in a project
    RobotCreate(project): Administrator[project] POST "/v1/projects/{project}/robots" (NewRobot) => IssuedToken where
        creates: true,
        for_page: false,
        example: r#"{"name": "ci", "role": "developer", "ttl_ms": 86400000}"#;

    /// Remove a robot account
    RobotRemove(project, robot): Administrator[project] DELETE "/v1/projects/{project}/robots/{robot}" => Done;
}

endpoints! {
    list project_endpoints;

    /// Get a project
    ProjectGet(project): Viewer[project] GET "/v1/projects/{project}" => ProjectView;

    /// Create a project
    ///
    /// The project owns all objects with its name. If some exist already, this needs `adopt`.
    ProjectCreate: Operator POST "/v1/projects" (NewProject) => CreatedProject, {
        /// Only list the objects that the project would own
        dry_run: bool,
        /// Give the existing objects with its name to the project
        adopt: bool,
    } where creates: true, needs_member: true, example: r#"{"name": "shop", "hosts": ["shop.example.com"]}"#;

    /// Give a node's volume to the project that owns its name
    ProjectAdopt(project, node, volume): Operator POST "/v1/projects/{project}/volumes/{node}/{volume}" => Done where
        needs_member: true;

    /// Remove a project with its members and robot accounts
    ///
    /// Fails while the project owns objects.
    ProjectRemove(project): Operator DELETE "/v1/projects/{project}" => Done where needs_member: true;
}
