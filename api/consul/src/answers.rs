//! The rendered answers to queries of the catalog. Each distinct query is rendered once for each
//! change, and all its watchers share the bytes.

use crate::filter::Filter;
use crate::reply::{Answer, Error, Reply};
use access::rights::owns;
use catalog::{Catalog, Index, Topic};
use client::Problem;
use kernel::sync::locked;
use serve::limiter::{Limiter, Party};
use serve::unsent::{Budget, Reservation};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;
use tokio::sync::OnceCell;

/// The cache starts again when it holds more answers or bytes.
const ANSWERS_MAX: usize = 8192;
const BYTES_MAX: usize = 16 << 20;
/// Maximum number of threads that render with a filter, and again without one. Costly filters thus
/// neither occupy the host nor delay other queries.
const RENDERS_MAX: usize = 1;
/// The most bytes in large answers that are cached or not yet sent. A client may read slowly.
const UNSENT_BYTES_MAX: usize = 512 << 20;
/// The part of [`UNSENT_BYTES_MAX`] that only operators can use.
const RESERVED_BYTES: usize = 64 << 20;
/// The largest answer that only the number of connections limits. Larger ones count in this unit.
const SMALL_BYTES_MAX: usize = 64 << 10;

/// An endpoint that reads the catalog.
pub(crate) struct View {
    /// Distinguishes the endpoint's answers in the cache.
    pub(crate) name: &'static str,
    /// The part of the catalog that `render` reads.
    pub(crate) topic: Topic,
    pub(crate) render: fn(&Catalog, &Arguments, &Filter) -> Answer,
}

/// All parameters on which an answer depends.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Arguments {
    /// The end of the path.
    pub(crate) name: String,
    pub(crate) selection: catalog::Filter,
    pub(crate) filter: String,
    pub(crate) is_pretty: bool,
    /// The projects whose services the caller sees, or `None` for all services.
    pub(crate) projects: Option<Vec<String>>,
}

impl Arguments {
    pub(crate) fn json(&self, value: &impl serde::Serialize) -> Answer {
        Ok(Reply::json(value, self.is_pretty))
    }

    /// Estimates the memory of a copy.
    fn bytes(&self) -> usize {
        let catalog::Filter { datacenter, tags, passing: _, node_meta, near } = &self.selection;
        let labels = node_meta.iter().flat_map(|(key, value)| [key, value]);
        let texts = [&self.name, &self.filter].into_iter().chain(datacenter).chain(tags).chain(labels).chain(near);
        texts.chain(self.projects.iter().flatten()).map(|text| size_of::<String>() + text.len()).sum()
    }
}

/// The latest answer to each query.
#[derive(Debug)]
pub(crate) struct Answers {
    cache: Mutex<Cache>,
    renders: Limiter,
    filtered_renders: Limiter,
    unsent: Budget,
    /// The last time at which this node was found to be a member.
    pub(crate) member_at: Mutex<Option<Instant>>,
}

type Key = (&'static str, Arguments);

#[derive(Debug, Default)]
struct Cache {
    answers: HashMap<Key, (Index, Arc<OnceCell<Reply>>)>,
    /// Counts replaced answers too, so it only errs towards an early fresh start.
    bytes: usize,
}

impl Cache {
    /// Returns the place of the answer to a query for the contents `index`.
    fn slot(&mut self, key: &Key, index: Index) -> Arc<OnceCell<Reply>> {
        if let Some((_, slot)) = self.answers.get(key).filter(|(known, _)| *known == index) {
            return Arc::clone(slot);
        }
        if self.answers.len() >= ANSWERS_MAX || self.bytes >= BYTES_MAX {
            *self = Self::default();
        }
        let slot = Arc::<OnceCell<Reply>>::default();
        self.bytes += key.1.bytes();
        self.answers.insert(key.clone(), (index, Arc::clone(&slot)));
        slot
    }
}

impl Default for Answers {
    fn default() -> Self {
        let [renders, filtered_renders] = [RENDERS_MAX; 2].map(|count| Limiter::new(count, 0));
        let unsent = Budget::new(UNSENT_BYTES_MAX, RESERVED_BYTES, SMALL_BYTES_MAX);
        Self { cache: Mutex::default(), renders, filtered_renders, unsent, member_at: Mutex::default() }
    }
}

impl Answers {
    /// Returns the answer to a query, and renders it unless another request has.
    pub(crate) async fn get(&self, party: Party, catalog: Arc<Catalog>, view: &View, key: Key) -> Answer {
        let slot = locked(&self.cache).slot(&key, catalog.index(&view.topic));
        if let Some(reply) = slot.get() {
            return Ok(reply.clone());
        }
        let render = view.render;
        let rendered = async move {
            let text = key.1.filter.clone();
            let work = move |filter: &Filter| match &key.1.projects {
                None => render(&catalog, &key.1, filter),
                Some(own) => render(&catalog.only(|name| own.iter().any(|it| owns(it, name))), &key.1, filter),
            };
            let reply = self.render(party, text, work).await?;
            locked(&self.cache).bytes += reply.body.len();
            Ok::<_, Error>(reply)
        };
        Box::pin(slot.get_or_try_init(|| rendered)).await.cloned()
    }

    /// Runs `work` with the parsed `filter` on another thread.
    pub(crate) async fn render(
        &self,
        party: Party,
        filter: String,
        work: impl FnOnce(&Filter) -> Answer + Send + 'static,
    ) -> Answer {
        let threads = if filter.is_empty() { &self.renders } else { &self.filtered_renders };
        let permit = threads.acquire(&party).await;
        let work = move || {
            let _permit = permit;
            work(&Filter::parse(&filter)?)
        };
        self.hold(&party, tokio::task::spawn_blocking(work).await.map_err(|_| Problem::ending())??)
    }

    /// Reserves the memory for an answer of about `bytes` bytes.
    pub(crate) fn reserve(&self, party: &Party, bytes: usize) -> Result<Reservation, Error> {
        self.unsent
            .reserve(party, bytes)
            .ok_or_else(|| Error::new(429, "too many large answers are being sent; try again"))
    }

    /// Counts a finished answer towards the memory for answers.
    pub(crate) fn hold(&self, party: &Party, reply: Reply) -> Answer {
        let reservation = self.reserve(party, reply.body.len())?;
        Ok(reply.counted(reservation))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use catalog::{Listing, Node};

    fn index(node: &str) -> Index {
        let nodes = vec![Node { name: node.to_owned(), ..Node::default() }];
        Catalog::from(Listing { nodes, ..Listing::default() }).index(&Topic::Nodes)
    }

    #[test]
    fn watchers_share_an_answer_until_the_contents_change() {
        let mut cache = Cache::default();
        let key = ("nodes", Arguments::default());
        let first = cache.slot(&key, index("a"));
        assert!(Arc::ptr_eq(&first, &cache.slot(&key, index("a"))));
        assert!(!Arc::ptr_eq(&first, &cache.slot(&("other", Arguments::default()), index("a"))));
        assert!(!Arc::ptr_eq(&first, &cache.slot(&key, index("b"))));
    }

    #[test]
    fn the_cache_is_bounded() {
        let mut cache = Cache::default();
        let index = index("a");
        for number in 0..=ANSWERS_MAX {
            cache.slot(&("service", Arguments { name: number.to_string(), ..Arguments::default() }), index);
        }
        assert_eq!(cache.answers.len(), 1);
    }

    #[test]
    fn a_project_leaves_memory_to_others() {
        let answers = Answers::default();
        let reserve = |name: &str| answers.reserve(&Party::Project(name.to_owned()), 1 << 20).ok();
        let held: Vec<_> = std::iter::from_fn(|| reserve("a")).collect();
        assert_eq!((held.len(), reserve("b").is_some()), (224, true));
    }
}
