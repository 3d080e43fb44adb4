//! Chains and sets as a value, so that a transaction can be derived from two of them.

use super::{Batch, Element, Hook, Kind, Rule, Type};
use std::collections::{BTreeMap, BTreeSet};

/// Some of the chains and sets of a table. A name must always have the same hook or type.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ruleset {
    chains: BTreeMap<String, (Option<Hook>, Vec<Rule>)>,
    sets: BTreeMap<String, (Type, Kind, BTreeSet<Element>)>,
}

impl Ruleset {
    /// Returns true if there is no chain and no set.
    pub fn is_empty(&self) -> bool {
        self.chains.is_empty() && self.sets.is_empty()
    }

    /// Defines a chain.
    pub fn chain(&mut self, name: &str, hook: Option<Hook>, rules: impl IntoIterator<Item = Rule>) {
        self.chains.insert(name.to_owned(), (hook, rules.into_iter().collect()));
    }

    /// Defines a set or a map, which must not consist of ranges.
    pub fn set(&mut self, name: &str, key: Type, kind: Kind, elements: impl IntoIterator<Item = Element>) {
        self.sets.insert(name.to_owned(), (key, kind, elements.into_iter().collect()));
    }

    /// Adds the operations that turn `before` into this ruleset. Nothing is removed while a rule or
    /// an element refers to it.
    pub fn write(&self, before: &Self, batch: &mut Batch<'_>) {
        for (name, (key, kind, _)) in self.sets.iter().filter(|(name, _)| !before.sets.contains_key(*name)) {
            batch.set(name, *key, *kind);
        }
        for (name, (hook, _)) in self.chains.iter().filter(|(name, _)| !before.chains.contains_key(*name)) {
            batch.chain(name, *hook);
        }
        for (name, _) in before.chains.iter().filter(|(name, chain)| self.chains.get(*name) != Some(chain)) {
            batch.chain_flush(name);
        }
        for (name, (_, rules)) in self.chains.iter().filter(|(name, chain)| before.chains.get(*name) != Some(chain)) {
            for rule in rules {
                batch.rule(name, rule);
            }
        }
        for name in before.sets.keys() {
            batch.remove(name, &before.surplus(self, name));
        }
        for name in self.sets.keys() {
            batch.add(name, &self.surplus(before, name), false);
        }
        for name in before.sets.keys().filter(|name| !self.sets.contains_key(*name)) {
            batch.set_remove(name);
        }
        for name in before.chains.keys().filter(|name| !self.chains.contains_key(*name)) {
            batch.chain_remove(name);
        }
    }

    /// Returns the elements of the set `name` that it lacks in `other`.
    fn surplus(&self, other: &Self, name: &str) -> Vec<Element> {
        let is_missing = |element: &&Element| other.sets.get(name).is_none_or(|(.., all)| !all.contains(element));
        self.sets[name].2.iter().filter(is_missing).cloned().collect()
    }
}
