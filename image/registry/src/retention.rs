//! Decides which tags and manifests of a repository retention deletes. It does no I/O.

use crate::cluster::InUse;
use crate::contents::{Contents, Tag};
use access::registry::{Retention, Settings};
use oci::Digest;
use std::collections::BTreeSet;
use text::time::Nanos;

/// Minimum age of an untagged manifest that is deleted. A client pushes the manifests of its
/// platforms without a tag, and their index last.
const UNTAGGED_MS_MIN: u64 = 3_600_000;
/// Maximum number of references visited to order the deletions. Nested indexes multiply them.
const ORDER_VISITS_MAX: usize = 1_000_000;

/// The deletions in one repository.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) tags: Vec<(String, Digest)>,
    /// An index comes before its children, so that an interruption leaves no broken image.
    pub(crate) manifests: Vec<Digest>,
}

/// The facts that decide about one repository.
#[derive(Clone, Copy)]
pub(crate) struct Facts<'a> {
    pub(crate) repository: &'a str,
    pub(crate) contents: &'a Contents,
    pub(crate) settings: &'a Settings,
    pub(crate) in_use: &'a InUse,
    pub(crate) now: Nanos,
}

pub(crate) fn plan(facts: Facts<'_>, rules: &Retention) -> Plan {
    let contents = facts.contents;
    let attached = contents.attachments();
    let kept_tags = facts.kept_tags(rules);
    let tagged = contents.tags.iter().filter(|tag| kept_tags.contains(tag.name.as_str())).map(|tag| tag.digest);
    let roots = tagged.chain(facts.used()).chain(facts.kept_untagged(rules));
    let kept = contents.closure(roots, &attached);
    let is_kept = |tag: &Tag| {
        kept_tags.contains(tag.name.as_str()) || tag.subject().is_some_and(|subject| kept.contains(&subject))
    };
    let tags = contents.tags.iter().filter(|tag| !is_kept(tag)).map(|tag| (tag.name.clone(), tag.digest)).collect();
    let mut manifests: Vec<Digest> =
        contents.manifests.keys().filter(|digest| !kept.contains(digest)).copied().collect();
    // An image includes everything that its children and attachments include, and so has more.
    let mut left = ORDER_VISITS_MAX;
    manifests.sort_by_cached_key(|digest| {
        if left == 0 {
            return std::cmp::Reverse(0);
        }
        let reached = contents.closure([*digest], &attached);
        let stored = reached.iter().filter_map(|digest| contents.manifests.get(digest));
        left = left.saturating_sub(stored.map(|own| own.parts().count()).sum());
        std::cmp::Reverse(reached.len())
    });
    if left == 0 {
        // An index is pushed after its children, unless they were pushed again.
        manifests.sort_by_key(|digest| std::cmp::Reverse(contents.manifests.get(digest).map(|own| own.pushed)));
    }
    Plan { tags, manifests }
}

impl<'a> Facts<'a> {
    fn age_ms(&self, pushed: Nanos) -> u64 {
        self.now.saturating_sub(pushed) / 1_000_000
    }

    /// Returns the manifests in use, and the indexes that list them. A host may know only the
    /// manifest of its platform, but the signatures belong to the index.
    fn used(&self) -> Vec<Digest> {
        let manifests = &self.contents.manifests;
        // A layer is no image, and many images share it.
        let is_used = |part: Digest| manifests.contains_key(&part) && self.in_use.has(self.repository, part);
        let listing = manifests.iter().filter(|(_, own)| own.parts().any(|(part, _)| is_used(part)));
        // Signatures may be stored apart from their image.
        let signed = self.contents.attachments().into_keys().filter(|image| self.in_use.has(self.repository, *image));
        listing.map(|(digest, _)| *digest).chain(signed).collect()
    }

    /// Returns the tags that stay for their own sake. The tags of signatures do not count as
    /// images. They stay if their image is elsewhere, since nothing is known about it.
    fn kept_tags(&self, rules: &Retention) -> BTreeSet<&'a str> {
        let (signatures, mut images): (Vec<&Tag>, Vec<&Tag>) =
            self.contents.tags.iter().partition(|tag| tag.subject().is_some());
        images.sort_by_key(|tag| std::cmp::Reverse((tag.pushed, &tag.name)));
        let ages = Vec::from_iter(images.into_iter().map(|tag| (tag.name.as_str(), self.age_ms(tag.pushed))));
        let is_foreign = |tag: &&Tag| tag.subject().is_some_and(|image| !self.contents.manifests.contains_key(&image));
        let is_protected = |tag: &&Tag| {
            self.settings.is_immutable(&tag.name)
                || self.in_use.has(self.repository, tag.digest)
                || self.in_use.tags.contains(&(self.repository.to_owned(), tag.name.clone()))
        };
        let others = signatures.into_iter().filter(is_foreign).chain(self.contents.tags.iter().filter(is_protected));
        others.map(|tag| tag.name.as_str()).chain(rules.kept(&ages)).collect()
    }

    /// Returns the manifests that have no tag, belong to no other manifest, and are not too old.
    fn kept_untagged(&self, rules: &Retention) -> Vec<Digest> {
        let manifests = &self.contents.manifests;
        // A platform that was just pushed again belongs to an index that is still to come.
        let is_awaited = |child: &Digest, index: Nanos| {
            manifests.get(child).is_some_and(|own| own.pushed > index && self.age_ms(own.pushed) < UNTAGGED_MS_MIN)
        };
        let children = manifests.values().flat_map(|stored| {
            let children = stored.references.children.iter().map(|(child, _)| *child);
            children.filter(move |child| !is_awaited(child, stored.pushed))
        });
        let named: BTreeSet<Digest> = children.chain(self.contents.tags.iter().map(|tag| tag.digest)).collect();
        let age_max = rules.untagged_after_ms.map_or(u64::MAX, |after| after.max(UNTAGGED_MS_MIN));
        let kept = manifests.iter().filter(|(digest, stored)| {
            let is_attached = stored.references.subject.is_some_and(|subject| manifests.contains_key(&subject));
            !named.contains(digest) && !is_attached && self.age_ms(stored.pushed) < age_max
        });
        kept.map(|(digest, _)| *digest).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contents::{References, Stored};
    use oci::Descriptor;
    use std::sync::Arc;

    const DAY: u64 = 24 * 3_600_000_000_000;

    fn digest(name: &str) -> Digest {
        Digest::sha256(name.as_bytes())
    }

    fn push(
        contents: &mut Contents,
        name: &str,
        tag: Option<&str>,
        day: u64,
        children: &[&str],
        subject: Option<&str>,
    ) {
        let children = children.iter().map(|child| (digest(child), 1)).collect();
        let references = Arc::new(References { children, subject: subject.map(digest) });
        let descriptor = Descriptor::new("", digest(name), 1);
        contents.manifests.insert(digest(name), Stored { descriptor, pushed: day * DAY, references });
        contents.tags.extend(tag.map(|tag| Tag { name: tag.to_owned(), digest: digest(name), pushed: day * DAY }));
    }

    /// Returns the images `1` to `3`. Each has an own and a shared platform, and three attachments.
    fn repository() -> Contents {
        let mut contents = Contents::default();
        push(&mut contents, "shared", None, 0, &[], None);
        for (day, name) in (1..).zip(["1", "2", "3"]) {
            let [platform, referrer, nested, signature] = ["p", "r", "n", "s"].map(|kind| format!("{kind}{name}"));
            push(&mut contents, &platform, None, day, &[], None);
            push(&mut contents, name, Some(&format!("t{name}")), day, &[&platform, "shared"], None);
            push(&mut contents, &referrer, None, day, &[], Some(name));
            push(&mut contents, &nested, None, day, &[], Some(&referrer));
            push(&mut contents, &signature, Some(&format!("sha256-{}.sig", digest(name).hex())), 9, &[], None);
        }
        push(&mut contents, "old", None, 1, &["layer"], None);
        push(&mut contents, "new", None, 10, &[], None);
        contents
    }

    /// Returns the names of the deleted manifests, and the number of deleted tags.
    fn deleted(settings: serde_json::Value, used: &[&str]) -> (String, usize) {
        let settings: Settings = serde_json::from_value(settings).unwrap();
        let mut in_use = InUse::default();
        used.iter().for_each(|image| in_use.add(image));
        let facts =
            Facts { repository: "a/b", contents: &repository(), settings: &settings, in_use: &in_use, now: 10 * DAY };
        let plan = plan(facts, settings.retention.as_ref().unwrap());
        let names = "1 p1 r1 n1 s1 2 p2 r2 n2 s2 3 p3 r3 n3 s3 shared old new".split(' ');
        let place = |name: &str| plan.manifests.iter().position(|found| *found == digest(name));
        assert!(place("1") <= place("p1"), "an index goes before its children");
        (names.filter(|name| place(name).is_some()).collect::<Vec<_>>().join(" "), plan.tags.len())
    }

    #[test]
    fn a_layer_or_a_reference_to_another_repository_keeps_nothing() {
        let rules = serde_json::json!({"retention": {"untagged_after_ms": 0}});
        for (start, name) in [("", "layer"), ("r.example/a/b@", "layer"), ("r.example/c/d@", "old")] {
            assert_eq!(deleted(rules.clone(), &[&format!("{start}{}", digest(name))]).0, "old");
        }
    }

    #[test]
    fn an_image_goes_with_its_platforms_and_signatures_and_others_keep_theirs() {
        let first = ("1 p1 r1 n1 s1".to_owned(), 2);
        for rules in [
            serde_json::json!({"keep_last": 2}),
            serde_json::json!({"keep_within_ms": 9 * DAY / 1_000_000}),
            serde_json::json!({"keep_last": 1, "keep_tags": ["*2"]}),
            serde_json::json!({"keep_last_of": {"t[12]": 1, "t[13]": 1}}),
        ] {
            assert_eq!(deleted(serde_json::json!({"retention": rules}), &[]), first, "{rules}");
        }
    }

    #[test]
    fn used_and_immutable_images_stay() {
        let last = serde_json::json!({"retention": {"keep_last": 1}});
        let pinned = format!("elsewhere.example/a/b@{}", digest("1"));
        assert_eq!(deleted(last.clone(), &[&pinned, "r.example:5000/a/b:t2"]), (String::new(), 0));
        assert_eq!(deleted(last, &[&pinned, "r.example/a/other:t2"]).0, "2 p2 r2 n2 s2");
        let immutable = serde_json::json!({"immutable_tags": ["t*"], "retention": {"keep_last": 1}});
        assert_eq!(deleted(immutable, &[]), (String::new(), 0));
    }

    #[test]
    fn a_platform_that_was_just_pushed_again_outlasts_its_old_index() {
        let mut contents = repository();
        push(&mut contents, "p1", None, 10, &[], None);
        let settings = Settings::default();
        let in_use = InUse::default();
        let facts =
            Facts { repository: "a/b", contents: &contents, settings: &settings, in_use: &in_use, now: 10 * DAY };
        let gone = plan(facts, &Retention { keep_last: Some(2), ..Retention::default() }).manifests;
        assert!(gone.contains(&digest("1")) && !gone.contains(&digest("p1")));
    }

    #[test]
    fn untagged_images_go_only_if_they_are_old_and_belong_to_nothing() {
        let rules = serde_json::json!({"retention": {"untagged_after_ms": 0}});
        assert_eq!(deleted(rules.clone(), &[]), ("old".to_owned(), 0));
        assert_eq!(deleted(rules, &[&digest("old").to_string()]), (String::new(), 0));
    }
}
