//! Operations for the OIDC provider, the log-in at it, and the trust rules for CI jobs.

use super::users::change_one;
use crate::Context;
use access::directory::Directory;
use client::permission::role_name;
use client::view::{Done, IssuedToken, OidcAddress, OidcFlow, OidcOffer, OidcRegistration, OidcView, TrustRuleView};
use client::{Problem, ProblemKind, request};
use fleet::Fleet;
use identity::Issued;
use identity::oidc::settings::{self, Registration};
use identity::oidc::{Flow, OidcError, probe};
use operation::accounts::{current, store_problem};
use operation::{Call, FleetOperation};
use p2p::mesh::Actor;

fn problem(error: OidcError) -> Problem {
    match error {
        OidcError::Origin => Problem::refused(error),
        OidcError::Refused(_) | OidcError::Untrusted => Problem::unauthenticated(error),
        OidcError::NoRole => Problem::forbidden(error),
        OidcError::Busy => Problem::new(ProblemKind::TooMany, "too many log-ins", error),
        OidcError::Unavailable { .. } => Problem::new(ProblemKind::Unreachable, "the issuer failed", error),
        OidcError::Store(error) => store_problem(error),
    }
}

impl FleetOperation<Context> for request::OidcGet {
    async fn run(self, fleet: &Fleet, _: &Call) -> Result<OidcView, Problem> {
        let directory = current(fleet).await?;
        let provider = settings::registration(&directory).map(|registration| registration.provider);
        Ok(OidcView { provider, issuers: settings::issuers(&directory) })
    }
}

impl FleetOperation<Context> for request::OidcProviderSet {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<Done, Problem> {
        call.check_may_issue()?;
        let OidcRegistration { provider, client_secret } = self.body;
        probe(&provider.issuer).await.map_err(problem)?;
        let url = provider.issuer.url.clone();
        let roles = serde_json::to_string(&provider.mesh_roles).unwrap_or_default();
        let plan = |_: &Directory| settings::set_provider(&Registration { provider, client_secret });
        change_one(fleet, call, format!("set OIDC provider {url} with the roles {roles}"), &url, plan).await
    }
}

impl FleetOperation<Context> for request::OidcProviderRemove {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<Done, Problem> {
        change_one(fleet, call, "remove OIDC provider".to_owned(), "provider", settings::remove_provider).await
    }
}

impl FleetOperation<Context> for request::OidcIssuerAdd {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<Done, Problem> {
        let issuer = &self.body;
        probe(issuer).await.map_err(problem)?;
        let plan = |directory: &Directory| settings::add_issuer(directory, issuer);
        change_one(fleet, call, format!("add OIDC issuer {}", issuer.url), &issuer.url, plan).await
    }
}

impl FleetOperation<Context> for request::OidcIssuerRemove {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<Done, Problem> {
        let plan = |directory: &Directory| settings::remove_issuer(directory, &self.url);
        change_one(fleet, call, format!("remove OIDC issuer {}", self.url), &self.url, plan).await
    }
}

impl FleetOperation<Context> for request::TrustRuleList {
    async fn run(self, fleet: &Fleet, _: &Call) -> Result<Vec<TrustRuleView>, Problem> {
        let directory = current(fleet).await?;
        let mut views = Vec::new();
        for project in directory.projects.keys() {
            let rules = settings::rules(&directory, project).into_iter();
            views.extend(rules.map(|(name, rule)| TrustRuleView { project: project.clone(), name, rule }));
        }
        Ok(views)
    }
}

impl FleetOperation<Context> for request::TrustRuleSet {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<Done, Problem> {
        operation::store_shares::count_addition(call, "trust rules")?;
        call.check_may_issue()?;
        let Self { project, rule: name, body: rule } = self;
        let claims = serde_json::to_string(&rule.claims).unwrap_or_default();
        let role = role_name(rule.role);
        let action = format!("update project {project}: set trust rule {name}: {role} for {claims} of {}", rule.issuer);
        let plan = |directory: &Directory| settings::set_rule(directory, &project, &name, rule);
        change_one(fleet, call, action, &format!("{project}/{name}"), plan).await
    }
}

impl FleetOperation<Context> for request::TrustRuleRemove {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<Done, Problem> {
        let Self { project, rule } = &self;
        let action = format!("update project {project}: remove trust rule {rule}");
        let plan = |directory: &Directory| settings::remove_rule(directory, project, rule);
        change_one(fleet, call, action, &format!("{project}/{rule}"), plan).await
    }
}

impl FleetOperation<Context> for request::OidcOfferGet {
    async fn run(self, fleet: &Fleet, _: &Call) -> Result<OidcOffer, Problem> {
        let registration = settings::registration(&fleet.identity().directory());
        Ok(OidcOffer { issuer: registration.map(|registration| registration.provider.issuer.url) })
    }
}

fn flow(OidcFlow { origin, secret }: OidcFlow) -> Result<Flow, Problem> {
    Flow::new(secret, &origin).map_err(problem)
}

impl FleetOperation<Context> for request::OidcBegin {
    async fn run(self, fleet: &Fleet, _: &Call) -> Result<OidcAddress, Problem> {
        let flow = flow(self.body)?;
        Ok(OidcAddress { url: fleet.identity().begin_login(&flow).await.map_err(problem)?, state: flow.state() })
    }
}

impl FleetOperation<Context> for request::OidcFinish {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<IssuedToken, Problem> {
        let address = call.actor.from.parse::<std::net::SocketAddr>().ok().map(|from| from.ip());
        let issued =
            fleet.identity().finish_login(&flow(self.body.flow)?, &self.body.code, address).await.map_err(problem)?;
        hand_out(fleet, call, issued, "log in by OIDC".to_owned()).await
    }
}

impl FleetOperation<Context> for request::JobExchange {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<IssuedToken, Problem> {
        let project = &self.body.project;
        let issued = fleet.identity().admit_job(project, self.body.token.trim()).await.map_err(problem)?;
        hand_out(fleet, &call.about([project]), issued, format!("enter project {project} with an ID token")).await
    }
}

/// Records a new session in the audit log, under the name of its holder.
async fn hand_out(fleet: &Fleet, call: &Call, issued: Issued, action: String) -> Result<IssuedToken, Problem> {
    let actor = Actor { who: issued.caller.name, from: call.actor.from.clone() };
    fleet.audit_about(&actor, action, &call.objects).await?;
    Ok(IssuedToken { token: issued.token, expires_ms: issued.expires_ms })
}
