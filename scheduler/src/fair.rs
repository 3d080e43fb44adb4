//! Shortens a list so that one owner's entries cannot push out those of the others.
//!
//! All names of a project begin with the same words, so this needs no list of projects.

use std::collections::BTreeMap;

/// The number of words of a name that can tell its owner from others.
const WORDS_MAX: usize = 5;

/// Returns up to `max` items. If there are more, the first words of their names take turns, within
/// each the second words, and so on. Items with the same words keep their order.
pub fn take<T>(items: Vec<T>, max: usize, name: impl Fn(&T) -> String) -> Vec<T> {
    fit(items, max, name, |_| 1)
}

/// Like [`take`], for items whose `cost` may add up to `max`. The next turn goes to the word that
/// then has had the least.
pub fn fit<T>(items: Vec<T>, max: usize, name: impl Fn(&T) -> String, cost: impl Fn(&T) -> usize) -> Vec<T> {
    if items.iter().map(&cost).sum::<usize>() <= max {
        return items;
    }
    let named = items.into_iter().map(|item| Named { name: name(&item), cost: cost(&item), item }).collect();
    with_sums(in_turns(named, 0)).take_while(|(sum, _)| *sum <= max).map(|(_, named)| named.item).collect()
}

/// Returns all items in the order in which [`take`] gives them their turns.
pub fn order<T>(items: Vec<T>, name: impl Fn(&T) -> String) -> impl Iterator<Item = T> {
    let named = items.into_iter().map(|item| Named { name: name(&item), cost: 1, item }).collect();
    in_turns(named, 0).into_iter().map(|named| named.item)
}

struct Named<T> {
    name: String,
    cost: usize,
    item: T,
}

/// Returns each item with the sum of the costs up to it.
fn with_sums<T>(items: Vec<Named<T>>) -> impl Iterator<Item = (usize, Named<T>)> {
    items.into_iter().scan(0, |sum, named| {
        *sum += named.cost;
        Some((*sum, named))
    })
}

fn in_turns<T>(items: Vec<Named<T>>, depth: usize) -> Vec<Named<T>> {
    if depth == WORDS_MAX || items.len() < 2 {
        return items;
    }
    let mut groups: BTreeMap<String, Vec<Named<T>>> = BTreeMap::new();
    for item in items {
        let word = item.name.split(['_', '-', '.', '/']).nth(depth).unwrap_or_default().to_owned();
        groups.entry(word).or_default().push(item);
    }
    let mut ranked = Vec::from_iter(groups.into_values().flat_map(|group| with_sums(in_turns(group, depth + 1))));
    ranked.sort_by_key(|(sum, _)| *sum);
    ranked.into_iter().map(|(_, item)| item).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_owner_with_the_most_entries_loses_some() {
        let names = vec!["team-a_1", "team-a_2", "team-a_3", "team-b_db", "web"];
        assert_eq!(take(names.clone(), 5, |name| (*name).to_owned()), names);
        assert_eq!(take(names, 3, |name| (*name).to_owned()), ["team-a_1", "web", "team-b_db"]);
    }

    #[test]
    fn neither_long_nor_many_names_push_out_those_of_another_owner() {
        let fitting = |names: Vec<&'static str>| fit(names, 12, |name| (*name).to_owned(), |name| name.len());
        assert_eq!(fitting(vec!["a_long", "a_longer", "db"]), ["db", "a_long"]);
        assert_eq!(fitting(vec!["a_1", "a_2", "a_3", "a_4", "b_long"]), ["a_1", "a_2", "b_long"]);
    }
}
