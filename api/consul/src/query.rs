//! Answers the queries of the catalog, at once or after a change.

use crate::answers::{Arguments, View};
use crate::reply::{Answer, Error};
use crate::request::Request;
use catalog::{Catalog, Topic};
use client::Request as _;
use kernel::sync::locked;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The time for which queries trust that this node is no reader. Asking costs more than an answer.
const ROLE_KEPT_FOR: Duration = Duration::from_secs(1);

impl Request {
    /// Returns the part of the current catalog that the caller sees.
    pub(crate) async fn catalog(&self) -> Result<Arc<Catalog>, Error> {
        Ok(cluster::catalog::seen_by(self.whole_catalog().await?, self.rights()))
    }

    async fn whole_catalog(&self) -> Result<Arc<Catalog>, Error> {
        let member_at = &self.shared.answers.member_at;
        if locked(member_at).is_none_or(|time| time.elapsed() > ROLE_KEPT_FOR) {
            // A worker lacks the rows, and an empty catalog would make proxies drop their backends.
            if self.context().needs_member(client::request::NodeList::ENDPOINT).await? {
                return Err(Error::denied("this node is a worker; ask a member"));
            }
            *locked(member_at) = Some(Instant::now());
        }
        Ok(self.context().catalog.current().await?)
    }

    /// Answers a blocking query of the catalog.
    pub(crate) async fn watch_catalog(&self, mut view: View) -> Answer {
        // The index of a foreign service must be that of a missing one.
        if matches!(&view.topic, Topic::Service(name) if !self.rights().sees(name)) {
            view.topic = Topic::service("");
        }
        let wait = self.wait()?;
        let arguments = arguments(self)?;
        self.filter()?;
        let mut catalog = Box::pin(self.whole_catalog()).await?;
        let site = arguments.selection.datacenter.as_deref().filter(|name| !name.is_empty());
        let site = site.unwrap_or_else(|| catalog.datacenter()).to_ascii_lowercase();
        let known = catalog::toggle_site(wait.known, &site);
        if catalog.index(&view.topic).matches(known) {
            drop(catalog);
            let changed = Box::pin(self.context().catalog.changed(&view.topic, known, wait.left()));
            catalog = wait.while_allowed(changed).await??;
        }
        let index = catalog::toggle_site(catalog.index(&view.topic).answer(known), &site);
        let reply = Box::pin(self.shared.answers.get(self.party(), catalog, &view, (view.name, arguments)))
            .await?
            .with_index(index);
        // Every answer comes from this node's memory and is current.
        Ok(if self.query.has("cached") { reply.with_header("x-cache", "HIT").with_header("age", 0) } else { reply })
    }
}

fn arguments(request: &Request) -> Result<Arguments, Error> {
    let query = &request.query;
    let label = |text: &str| {
        let (key, value) = text.split_once(':').unwrap_or((text, ""));
        (key.to_owned(), value.to_owned())
    };
    let selection = catalog::Filter {
        datacenter: query.get("dc").map(str::to_owned),
        tags: query.all("tag").filter(|tag| !tag.is_empty()).map(str::to_owned).collect(),
        passing: query.is_on("passing")?,
        node_meta: query.all("node-meta").map(label).collect(),
        near: query.get("near").map(str::to_owned),
    };
    let filter = query.get("filter").unwrap_or_default().to_owned();
    let rights = request.rights();
    let projects = rights.mesh.is_none().then(|| rights.projects.keys().cloned().collect());
    Ok(Arguments { name: request.rest.clone(), selection, filter, is_pretty: query.has("pretty"), projects })
}
