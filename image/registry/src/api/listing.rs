//! Paginated listings of repositories, tags and referrers.

use super::auth::Visitor;
use super::reply::{Reply, document, json, set, value, with_link};
use super::{FILTERS, Registry};
use crate::error::{Code, Refusal};
use http::StatusCode;
use http::header::CONTENT_TYPE;
use oci::digest::Digest;
use oci::manifest::{MANIFEST_WEIGHT_MAX, media, weight};
use oci_spec::distribution::{RepositoryListBuilder, TagListBuilder};

/// Default and maximum number of names per page.
const PAGE_MAX: usize = 1000;
/// Maximum size of a page of referrers, equal to the manifest size limit.
const REFERRERS_BYTES_MAX: usize = 4 << 20;
/// The [`weight`] that is set aside for the index around the referrers.
const INDEX_WEIGHT: usize = 32;

impl Registry {
    /// Returns the repositories from which a client may pull.
    fn visible(&self, visitor: &Visitor) -> Result<Vec<String>, Refusal> {
        let mut names = self.storage.repositories()?;
        names.retain(|name| self.may_pull(visitor, name) && !self.storage.is_empty(name));
        Ok(names)
    }

    /// Answers `docker search`, with the repositories whose name contains the parameter `q`.
    pub(super) fn search(&self, visitor: &Visitor, query: &[(String, String)]) -> Reply {
        let term = value(query, "q").unwrap_or_default();
        let needle = term.to_lowercase();
        let mut names = self.visible(visitor)?;
        names.retain(|name| name.contains(&needle));
        let count = names.len();
        let (names, _) = page(names, query, "")?;
        let results: Vec<_> = names.iter().map(|name| serde_json::json!({"name": name, "description": ""})).collect();
        let list = serde_json::json!({"query": term, "num_results": count, "results": results});
        Ok(json(StatusCode::OK, document(&list)))
    }

    pub(super) fn catalog(&self, visitor: &Visitor, query: &[(String, String)]) -> Reply {
        let (page, next) = page(self.visible(visitor)?, query, "/v2/_catalog")?;
        let list = RepositoryListBuilder::default().repositories(page).build().expect("every field is set");
        Ok(with_link(json(StatusCode::OK, document(&list)), next))
    }

    pub(super) fn tag_list(&self, repository: &str, query: &[(String, String)]) -> Reply {
        if self.storage.is_empty(repository) {
            return Err(Refusal::new(Code::NameUnknown, "no such repository"));
        }
        tags_answer(repository, self.storage.tags(repository)?, query)
    }

    pub(super) fn referrers(&self, repository: &str, subject: &Digest, query: &[(String, String)]) -> Reply {
        referrers_answer(repository, subject, self.storage.referrers(repository, subject)?, query)
    }
}

/// Answers with the page of `tags` that `query` selects.
pub(super) fn tags_answer(repository: &str, tags: Vec<String>, query: &[(String, String)]) -> Reply {
    let (page, next) = page(tags, query, &format!("/v2/{repository}/tags/list"))?;
    let list = TagListBuilder::default().name(repository).tags(page).build().expect("every field is set");
    Ok(with_link(json(StatusCode::OK, document(&list)), next))
}

/// Answers with the referrers that `query` selects. `found` is ordered by digest.
pub(super) fn referrers_answer(
    repository: &str,
    subject: &Digest,
    found: impl Iterator<Item = std::io::Result<oci::Descriptor>>,
    query: &[(String, String)],
) -> Reply {
    let wanted = value(query, "artifactType");
    let last = value(query, "last");
    let is_wanted = |own: &oci::Descriptor| {
        wanted.is_none_or(|wanted| own.artifact_type.as_deref() == Some(wanted))
            && last.is_none_or(|last| own.digest.to_string().as_str() > last)
    };
    let (all, has_more) = page_of_referrers(found.filter(|own| own.as_ref().map_or(true, is_wanted)))?;
    let next = all.last().filter(|_| has_more).map(|last| {
        let mut next = url::form_urlencoded::Serializer::new(String::new());
        next.append_pair("last", &last.digest.to_string());
        next.extend_pairs(query.iter().filter(|(name, _)| name == "artifactType" || name == "ns"));
        format!("/v2/{repository}/referrers/{subject}?{}", next.finish())
    });
    let index = serde_json::json!({"schemaVersion": 2, "mediaType": media::OCI_INDEX, "manifests": all});
    let mut answer = with_link(json(StatusCode::OK, document(&index)), next);
    set(answer.headers_mut(), CONTENT_TYPE, media::OCI_INDEX);
    if wanted.is_some() {
        set(answer.headers_mut(), FILTERS, "artifactType");
    }
    Ok(answer)
}

/// Reads referrers until a page is full, and returns true if more follow. The distribution spec
/// requires pagination when the list is too large for one manifest.
fn page_of_referrers(
    found: impl Iterator<Item = std::io::Result<oci::Descriptor>>,
) -> std::io::Result<(Vec<oci::Descriptor>, bool)> {
    let mut page = Vec::new();
    let mut bytes = 0;
    let mut entries = INDEX_WEIGHT;
    for descriptor in found {
        let descriptor = descriptor?;
        let json = document(&descriptor);
        bytes += json.len() + 1;
        entries += weight(json.as_ref()) + 1;
        if !page.is_empty() && (bytes >= REFERRERS_BYTES_MAX || entries > MANIFEST_WEIGHT_MAX) {
            return Ok((page, true));
        }
        page.push(descriptor);
    }
    Ok((page, false))
}

/// Returns the sort key for a tag or repository name. Distribution-spec "Listing Tags" requires
/// case-insensitive order. Names that differ only in case are ordered by their bytes, so that
/// pagination has a total order.
fn lexical(name: &str) -> (String, &str) {
    (name.to_ascii_lowercase(), name)
}

/// Sorts the names and returns one page of them, plus the URL of the next page if there is one. The
/// query parameter `n` is the page size, and `last` is the last name of the previous page.
fn page(
    mut all: Vec<String>,
    query: &[(String, String)],
    path: &str,
) -> Result<(Vec<String>, Option<String>), Refusal> {
    let limit = match value(query, "n") {
        Some(text) => {
            let refusal = || Refusal::new(Code::Unsupported, "n must be a number");
            text.parse::<usize>().map_err(|_| refusal().status(StatusCode::BAD_REQUEST))?
        }
        None => PAGE_MAX,
    };
    if let Some(last) = value(query, "last") {
        all.retain(|name| lexical(name) > lexical(last));
    }
    all.sort_by(|one, other| lexical(one).cmp(&lexical(other)));
    let count = limit.min(PAGE_MAX);
    let next = (count > 0 && count < all.len()).then(|| {
        let mut next = url::form_urlencoded::Serializer::new(String::new());
        next.append_pair("n", &count.to_string()).append_pair("last", &all[count - 1]);
        next.extend_pairs(query.iter().filter(|(name, _)| name == "ns"));
        format!("{path}?{}", next.finish())
    });
    all.truncate(count);
    Ok((all, next))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_page_of_referrers_can_be_parsed() {
        let mut referrer = oci::Descriptor::of(media::OCI_MANIFEST, b"a");
        referrer.annotations = (0..400).map(|number| (number.to_string(), String::new())).collect();
        let (all, has_more) = page_of_referrers(std::iter::repeat(referrer).map(Ok)).unwrap();
        assert!(all.len() > 300 && has_more);
        let page = serde_json::to_vec(&oci::manifest::ImageIndex::new(all)).unwrap();
        oci::manifest::Manifest::parse(page, None).unwrap();
    }
}
