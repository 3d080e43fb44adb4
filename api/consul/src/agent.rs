//! The endpoints that register outside services, their checks, and external nodes.

mod body;

use crate::document::{AgentDocument, CheckDocument};
use crate::filter::Filter;
use crate::reply::{Answer, Error, Reply, TEXT};
use crate::request::Request;
use body::{CheckBody, ExternalBody, ServiceBody, given};
use catalog::external::Edit;
use catalog::{Check, Instance, Status};
use discovery::{AgentChange, Context};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

/// The interval at which a query with `?hash` looks at its service.
const HASH_POLL: Duration = Duration::from_secs(1);

impl Request {
    async fn change(&self, change: AgentChange) -> Answer {
        Box::pin(self.context().change_agent(self.principal(), &self.caller.owner, change)).await?;
        Ok(Reply::empty(200))
    }
}

/// Consul answers with 500 if a check or its service is unknown, and clients rely on that.
fn unknown_as_failure(error: Error) -> Error {
    if error.status == 404 { Error { status: 500, ..error } } else { error }
}

pub(crate) async fn register(request: Request) -> Answer {
    let definition = request.parse_body::<ServiceBody>()?.definition()?;
    let replaces_checks = request.query.is_on("replace-existing-checks")?;
    request.change(AgentChange::Register { definition, replaces_checks }).await
}

pub(crate) async fn deregister(request: Request) -> Answer {
    request.change(AgentChange::Deregister { service: request.name("service ID")?.to_owned() }).await
}

pub(crate) async fn service_maintenance(request: Request) -> Answer {
    maintenance(&request, Some(request.name("service ID")?.to_owned())).await
}

pub(crate) async fn node_maintenance(request: Request) -> Answer {
    maintenance(&request, None).await
}

async fn maintenance(request: &Request, service: Option<String>) -> Answer {
    let text = request.query.get("enable").ok_or_else(|| Error::bad_request("Missing value for enable"))?;
    let is_on = request.query.is_on("enable");
    let is_on = is_on.map_err(|_| Error::bad_request(format_args!("Invalid value for enable: {text:?}")))?;
    let reason = is_on.then(|| request.query.get("reason").unwrap_or_default().to_owned());
    request.change(AgentChange::Maintenance { service, reason }).await
}

pub(crate) async fn register_check(request: Request) -> Answer {
    let body: CheckBody = request.parse_body()?;
    let service = given(body.service_id.clone());
    let mut check = body.definition()?;
    if check.name.is_empty() {
        return Err(Error::bad_request("Missing check name"));
    }
    if check.id.is_empty() {
        check.id.clone_from(&check.name);
    }
    request.change(AgentChange::AddCheck { service, check }).await.map_err(unknown_as_failure)
}

pub(crate) async fn deregister_check(request: Request) -> Answer {
    request.change(AgentChange::RemoveCheck { check: request.name("check ID")?.to_owned() }).await
}

pub(crate) async fn pass(request: Request) -> Answer {
    report(&request, Status::Passing, request.query.get("note")).await
}

pub(crate) async fn warn(request: Request) -> Answer {
    report(&request, Status::Warning, request.query.get("note")).await
}

pub(crate) async fn fail(request: Request) -> Answer {
    report(&request, Status::Critical, request.query.get("note")).await
}

pub(crate) async fn update(request: Request) -> Answer {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct Update {
        status: String,
        output: String,
    }
    let Update { status, output } = request.parse_body()?;
    let invalid = || Error::bad_request(format_args!("Invalid check status: '{status}'"));
    report(&request, Status::from_word(&status).ok_or_else(invalid)?, Some(&output)).await
}

async fn report(request: &Request, status: Status, output: Option<&str>) -> Answer {
    let check = request.name("check ID")?.to_owned();
    let change = AgentChange::Report { check, status, output: output.unwrap_or_default().to_owned() };
    request.change(change).await.map_err(unknown_as_failure)
}

pub(crate) async fn register_external(request: Request) -> Answer {
    change_external(&request, ExternalBody::addition).await
}

pub(crate) async fn deregister_external(request: Request) -> Answer {
    change_external(&request, |body| Ok(body.removal())).await
}

async fn change_external(request: &Request, edit: fn(ExternalBody) -> Result<Edit, Error>) -> Answer {
    let body: ExternalBody = request.parse_body()?;
    let name = given(body.node.clone()).ok_or_else(|| Error::new(500, "Must provide node"))?;
    let site = given(body.datacenter.clone());
    let node = (name.as_str(), site.as_deref().or_else(|| request.query.get("dc")));
    request.context().change_external(request.principal(), &request.caller.owner, node, edit(body)?).await?;
    Ok(request.json(&true))
}

/// The registrations of this node.
struct Local {
    node: String,
    instances: Vec<Instance>,
    /// The checks that belong to no service.
    checks: Vec<Check>,
}

impl Local {
    async fn node_name(request: &Request) -> Result<String, Error> {
        Ok(request.catalog().await?.local().map(|node| node.name.clone()).unwrap_or_default())
    }

    /// Answers on another thread, because a filter can take seconds.
    async fn render(request: &Request, render: impl FnOnce(&Self, &Filter, bool) -> Answer + Send + 'static) -> Answer {
        let node = Self::node_name(request).await?;
        let context = Arc::clone(request.context());
        let is_pretty = request.query.has("pretty");
        let filter = request.query.get("filter").unwrap_or_default().to_owned();
        let rights = request.rights().clone();
        let work = move |filter: &Filter| render(&Self::new(node, &context, &rights), filter, is_pretty);
        request.shared.answers.render(request.party(), filter, work).await
    }

    fn new(node: String, context: &Context, rights: &access::Rights) -> Self {
        let mut local = Self { node, instances: Vec::new(), checks: Vec::new() };
        for row in context.registered(rights) {
            match row.service {
                Some(service) => local.instances.push(service.instance(&local.node, row.checks)),
                None => local.checks.extend(row.checks),
            }
        }
        local
    }

    fn node_checks(&self) -> impl Iterator<Item = CheckDocument<'_>> {
        self.checks.iter().map(|check| CheckDocument::new(&self.node, None, check))
    }

    /// Returns the worst state among the checks of an instance and of the node, with its document.
    fn health(&self, instance: &Instance) -> (Health, Value) {
        let of =
            |check: &Check| if check.kind == "maintenance" { Health::Maintenance } else { Health::Of(check.status) };
        let health = instance.checks.iter().chain(&self.checks).map(of).max().unwrap_or(Health::Of(Status::Passing));
        let checks = Vec::from_iter(CheckDocument::of_instance(instance).chain(self.node_checks()));
        (health, json!({"AggregatedStatus": health.word(), "Service": AgentDocument::from(instance), "Checks": checks}))
    }
}

pub(crate) async fn services(request: Request) -> Answer {
    fn render(local: &Local, filter: &Filter, is_pretty: bool) -> Answer {
        let documents = filter.apply(local.instances.iter().map(AgentDocument::from))?;
        Ok(Reply::json(&BTreeMap::from_iter(documents.iter().map(|document| (document.id, document))), is_pretty))
    }
    Local::render(&request, render).await
}

pub(crate) async fn checks(request: Request) -> Answer {
    fn render(local: &Local, filter: &Filter, is_pretty: bool) -> Answer {
        let all = local.instances.iter().flat_map(CheckDocument::of_instance).chain(local.node_checks());
        let documents = filter.apply(all)?;
        Ok(Reply::json(&BTreeMap::from_iter(documents.iter().map(|document| (document.check_id, document))), is_pretty))
    }
    Local::render(&request, render).await
}

/// With `?hash`, the query waits while the service has that hash.
pub(crate) async fn service(request: Request) -> Answer {
    let id = request.name("service ID")?;
    let wait = request.wait()?;
    loop {
        let service = request.context().registered_service(request.rights(), id);
        let service = service.ok_or_else(|| Error::new(404, format_args!("unknown service ID: {id}")))?;
        let mut document = json!(AgentDocument::from(&service.instance("", Vec::new())));
        let mut hasher = DefaultHasher::new();
        document.hash(&mut hasher);
        let hash = format!("{:x}", hasher.finish());
        if request.query.get("hash") != Some(&hash) || wait.until(tokio::time::sleep(HASH_POLL)).await?.is_none() {
            document["ContentHash"] = hash.clone().into();
            return Ok(request.json(&document).with_header("x-consul-contenthash", hash));
        }
    }
}

/// The summary of some checks. Worse ones sort last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    Of(Status),
    Maintenance,
}

impl Health {
    fn word(self) -> &'static str {
        match self {
            Self::Of(status) => status.word(),
            Self::Maintenance => "maintenance",
        }
    }
}

pub(crate) async fn health_by_name(request: Request) -> Answer {
    let name = request.name("service Name")?.to_owned();
    health_reply(&request, move |local| {
        let named = local.instances.iter().filter(|instance| instance.name.eq_ignore_ascii_case(&name));
        let (healths, documents): (Vec<_>, Vec<_>) = named.map(|instance| local.health(instance)).unzip();
        (healths.into_iter().max(), documents.into())
    })
    .await
}

pub(crate) async fn health_by_id(request: Request) -> Answer {
    let id = request.name("serviceID")?.to_owned();
    health_reply(&request, move |local| {
        let (health, document) = local.instances.iter().find(|it| it.id == id).map(|it| local.health(it)).unzip();
        let absent = || json!({"AggregatedStatus": "critical", "Service": null, "Checks": null});
        (health, document.unwrap_or_else(absent))
    })
    .await
}

/// Answers with the state and the document that `find` returns. Load balancers read only the status
/// code.
async fn health_reply(
    request: &Request,
    find: impl FnOnce(&Local) -> (Option<Health>, Value) + Send + 'static,
) -> Answer {
    let is_text = request.query.get("format") == Some("text");
    Local::render(request, move |local, _, is_pretty| {
        let (health, document) = find(local);
        let status = match health {
            None => 404,
            Some(Health::Of(Status::Passing)) => 200,
            Some(Health::Of(Status::Warning)) => 429,
            Some(Health::Of(Status::Critical) | Health::Maintenance) => 503,
        };
        let reply = match is_text {
            true => Reply::bytes(TEXT, health.map_or("critical", Health::word)),
            false => Reply::json(&document, is_pretty),
        };
        Ok(reply.with_status(status))
    })
    .await
}
