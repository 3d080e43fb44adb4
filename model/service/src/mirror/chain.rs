//! Follows images from policy to policy, to find the copies at a site and to find loops.

use super::Policy;
use oci::{Reference, Scope};

/// Maximum number of places that one search visits.
const PLACES_MAX: usize = 256;

/// One direction of a policy.
struct Link<'a> {
    policy: &'a Policy,
    from: Scope,
    to: Scope,
    /// The site of the registry `to`.
    site: Option<&'a str>,
}

fn links(policy: &Policy) -> Vec<Link<'_>> {
    let Ok((from, to)) = policy.scopes() else { return Vec::new() };
    let back = Link { policy, from: to.clone(), to: from.clone(), site: policy.from_site.as_deref() };
    let forth = Link { policy, from, to, site: policy.to_site.as_deref() };
    std::iter::once(forth).chain(policy.two_way.then_some(back)).collect()
}

/// Returns the places to which `links` carry the images of `start`, nearest first, each with the
/// last link on its way.
fn reach<'a>(links: &'a [Link<'a>], start: &Scope) -> Vec<(Scope, &'a Link<'a>)> {
    let mut found: Vec<(Scope, &Link<'_>)> = Vec::new();
    let mut place = start.clone();
    for next in 0..PLACES_MAX {
        for link in links {
            let moved = place.moved(&link.from, &link.to);
            let is_new = |moved: &Scope| moved != start && found.iter().all(|(known, _)| known != moved);
            let moved = moved.filter(is_new);
            found.extend(moved.map(|moved| (moved, link)));
        }
        let Some((scope, _)) = found.get(next) else { break };
        place = scope.clone();
    }
    found
}

/// Returns the repositories at `site` to which policies copy the repository of `image`, each with
/// the policy that writes it.
#[must_use]
pub fn copies_at<'a>(policies: &'a [Policy], site: &str, image: &Reference) -> Vec<(Reference, &'a Policy)> {
    let links: Vec<Link<'a>> = policies.iter().flat_map(links).collect();
    let near = reach(&links, &Scope::from(image)).into_iter().filter(|(_, link)| link.site == Some(site));
    let writer = |link: &Link<'_>| policies.iter().find(|policy| policy.name == link.policy.name);
    near.filter_map(|(scope, link)| Some((scope.join("").ok()?, writer(link)?))).collect()
}

/// Returns the name of a policy that would carry the images that `new` copies back to their source.
/// Policies that select different tags are taken to have no tag in common.
#[must_use]
pub fn closes_loop(policies: &[Policy], new: &Policy) -> Option<String> {
    let takes_all = |policy: &Policy| policy.include.is_empty() && policy.exclude.is_empty();
    let shares_tags = |other: &&Policy| {
        takes_all(new) || takes_all(other) || (other.include == new.include && other.exclude == new.exclude)
    };
    let others: Vec<Link<'_>> = policies.iter().filter(shares_tags).flat_map(links).collect();
    links(new).iter().find_map(|own| {
        let back = reach(&others, &own.to).into_iter().find(|(scope, _)| scope.overlaps(&own.from));
        back.map(|(_, link)| link.policy.name.clone())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(from: &str, to: &str) -> Policy {
        let to_site = to.split('.').next().map(str::to_owned);
        Policy { name: to.to_owned(), from: from.to_owned(), to: to.to_owned(), to_site, ..Policy::default() }
    }

    #[test]
    fn a_site_finds_its_copy_at_the_end_of_a_chain() {
        let policies = [policy("b.x/from-a/*", "c.x/*"), policy("a.x/shop/*", "b.x/from-a/*")];
        let at = |site: &str, image: &str| -> Vec<String> {
            copies_at(&policies, site, &image.parse().unwrap()).iter().map(|(copy, _)| copy.name()).collect()
        };
        assert_eq!(at("c", "a.x/shop/web:1"), ["c.x/web"]);
        assert_eq!(at("b", "a.x/shop/web:1"), ["b.x/from-a/web"]);
        assert!(at("a", "a.x/shop/web:1").is_empty() && at("c", "a.x/other/web:1").is_empty());
    }

    #[test]
    fn rings_are_found_and_chains_are_not() {
        let two_way = |from, to| Policy { two_way: true, ..policy(from, to) };
        let policies = [policy("a.x/*", "b.x/*"), two_way("c.x/*", "b.x/*")];
        assert!(closes_loop(&policies, &policy("b.x/shop/web", "a.x/shop/web")).is_some());
        assert!(closes_loop(&policies, &policy("c.x/shop/*", "a.x/shop/*")).is_some());
        assert!(closes_loop(&policies, &two_way("a.x/*", "c.x/*")).is_some());
        assert_eq!(closes_loop(&policies, &two_way("c.x/*", "d.x/*")), None);
        assert_eq!(closes_loop(&policies, &policy("a.x/*", "c.x/*")), None);
        let only = |glob: &str, from, to| Policy { include: vec![glob.to_owned()], ..policy(from, to) };
        assert_eq!(closes_loop(&[only("a-*", "a.x/*", "b.x/*")], &only("b-*", "b.x/*", "a.x/*")), None);
    }
}
