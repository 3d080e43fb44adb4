//! Shortens a list so that one owner's entries cannot push out those of the others.
//!
//! All names of a project begin with the same words, so this needs no list of projects.

use std::collections::BTreeMap;

/// The number of words of a name that can tell its owner from others.
const WORDS_MAX: usize = 5;

/// Returns up to `max` items. If there are more, the first words of their names take turns, within
/// each the second words, and so on. Items with the same words keep their order.
pub fn take<T>(items: Vec<T>, max: usize, name: impl Fn(&T) -> String) -> Vec<T> {
    if items.len() <= max {
        return items;
    }
    let named = items.into_iter().map(|item| (name(&item), item)).collect();
    in_turns::<T>(named, 0).into_iter().take(max).map(|(_, item)| item).collect()
}

/// Drops the items with the longest names until all names fit into `bytes_max`.
pub fn shortest<T>(mut items: Vec<T>, bytes_max: usize, length: impl Fn(&T) -> usize) -> Vec<T> {
    items.sort_by_key(&length);
    let mut bytes = 0;
    items.retain(|item| {
        bytes += length(item);
        bytes <= bytes_max
    });
    items
}

fn in_turns<T>(items: Vec<(String, T)>, depth: usize) -> Vec<(String, T)> {
    if depth == WORDS_MAX || items.len() < 2 {
        return items;
    }
    let mut groups: BTreeMap<String, Vec<(String, T)>> = BTreeMap::new();
    for item in items {
        let word = item.0.split(['_', '-', '.', '/']).nth(depth).unwrap_or_default().to_owned();
        groups.entry(word).or_default().push(item);
    }
    let mut ranked =
        Vec::from_iter(groups.into_values().flat_map(|group| in_turns(group, depth + 1).into_iter().enumerate()));
    ranked.sort_by_key(|(turn, _)| *turn);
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
    fn long_names_push_out_no_short_ones() {
        assert_eq!(shortest(vec!["a_long", "a_longer", "db"], 10, |name| name.len()), ["db", "a_long"]);
    }
}
