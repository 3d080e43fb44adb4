//! Evaluates placement constraints and preferences for a node.

use crate::node::Node;
use crate::spec::{Constraint, Field, Placement, Preference, Test};

/// Maximum length of [`Placement::sites`]. That many names fit into one constraint.
const SITES_MAX: usize = 8;

impl Placement {
    /// Returns the position of the node's site in [`Self::sites`]. Lower is better. Without sites,
    /// all nodes have the same.
    #[must_use]
    pub fn site_rank(&self, node: &Node) -> usize {
        self.sites.iter().take_while(|site| **site != node.facts.site).count()
    }

    /// Checks [`Self::sites`], and returns the constraint that excludes all other sites.
    pub(crate) fn site_constraint(&self) -> Result<Option<Constraint>, String> {
        if self.sites.len() > SITES_MAX {
            return Err(format!("at most {SITES_MAX} sites are allowed"));
        }
        for (index, site) in self.sites.iter().enumerate() {
            crate::check_name(site).map_err(|error| error.to_string())?;
            if self.sites[..index].contains(site) {
                return Err(format!("the site {site} is named twice"));
            }
        }
        let text = (!self.sites.is_empty()).then(|| format!("node.site in ({})", self.sites.join(", ")));
        text.map(|text| text.parse::<Constraint>().map_err(|error| error.to_string())).transpose()
    }
}

impl Field {
    /// Returns the value of this field for a node, if it is set.
    #[must_use]
    pub fn of<'a>(&self, node: &'a Node) -> Option<&'a str> {
        match self {
            Self::Id => Some(&node.id),
            Self::Name => Some(node.name()),
            Self::Site => Some(&node.facts.site).filter(|site| !site.is_empty()).map(String::as_str),
            Self::Role => Some(if node.is_worker { "worker" } else { "manager" }),
            Self::Os => Some(&node.facts.os),
            Self::Arch => Some(&node.facts.arch),
            Self::Label(key) => node.label(key),
        }
    }
}

impl Constraint {
    /// Returns true if the constraint is too large to evaluate. It then holds everywhere, so that
    /// no instance has to leave its node, and the caller must place no new one.
    #[must_use]
    pub fn is_too_costly(&self) -> bool {
        matches!(self.test, Test::TooCostly)
    }

    /// Returns true if the node meets the constraint. A missing value satisfies only `!=` and `!~`.
    #[must_use]
    pub fn holds(&self, node: &Node) -> bool {
        // A member is both a manager and a worker.
        if self.field == Field::Role && !node.is_worker {
            return true;
        }
        let value = self.field.of(node);
        match (&self.test, value) {
            (Test::IsSet, value) => value.is_some(),
            (Test::TooCostly, _) | (Test::Differ(_) | Test::NoMatch(_), None) => true,
            (_, None) => false,
            (Test::Equal(wanted), Some(value)) => value == wanted,
            (Test::Differ(wanted), Some(value)) => value != wanted,
            (Test::Match(regex), Some(value)) => regex.is_match(value),
            (Test::NoMatch(regex), Some(value)) => !regex.is_match(value),
            (Test::In(list), Some(value)) => list.iter().any(|entry| entry == value),
            (Test::Order(operator, wanted), Some(value)) => in_order(operator, value, wanted),
        }
    }
}

impl Preference {
    /// Returns the node's value for the attribute that replicas are spread over, such as its site.
    /// Returns an empty string if it is unset, so all such nodes form one group.
    #[must_use]
    pub fn value<'a>(&self, node: &'a Node) -> &'a str {
        self.0.of(node).unwrap_or("")
    }
}

/// Compares as numbers when both are numbers, else as text.
fn in_order(operator: &str, value: &str, wanted: &str) -> bool {
    let order = match (value.parse::<f64>(), wanted.parse::<f64>()) {
        (Ok(value), Ok(wanted)) => value.partial_cmp(&wanted),
        _ => Some(value.cmp(wanted)),
    };
    let Some(order) = order else { return false };
    match operator {
        "<" => order.is_lt(),
        "<=" => order.is_le(),
        ">" => order.is_gt(),
        _ => order.is_ge(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node() -> Node {
        let mut node = Node { id: "id1".into(), ..Node::default() };
        node.facts.name = "alpha".to_owned();
        node.facts.site = "dc1".to_owned();
        node.facts.arch = "amd64".to_owned();
        node.facts.labels.insert("disk".to_owned(), "ssd".to_owned());
        node.facts.labels.insert("cores".to_owned(), "16".to_owned());
        node
    }

    fn holds(text: &str) -> bool {
        text.parse::<Constraint>().unwrap().holds(&node())
    }

    #[test]
    fn every_operator_is_evaluated() {
        for text in [
            "node.labels.disk == ssd",
            "node.labels.disk==ssd",
            "node.site != dc3",
            "node.labels.cores > 9",
            "node.labels.cores <= 16",
            "node.name =~ ^al",
            "node.name !~ beta",
            "node.site in (dc1, dc2)",
            "node.labels.disk is_set",
            "node.labels.none != x",
            "node.hostname == 'alpha'",
            "node.role == manager",
            "node.Labels.disk==ssd",
            "Node.Hostname==alpha",
            "node.platform.arch==x86_64",
        ] {
            assert!(holds(text), "{text}");
        }
        for text in ["node.labels.cores < 9", "node.labels.none == x", "node.labels.none is_set", "node.site in (a)"] {
            assert!(!holds(text), "{text}");
        }
    }

    #[test]
    fn sites_exclude_all_others_and_are_checked() {
        let accept = |sites: &[&str]| {
            let mut spec = crate::ServiceSpec::new("web", "a");
            spec.placement.sites = sites.iter().map(ToString::to_string).collect();
            spec.accept()
        };
        let second = accept(&["dc0", "dc1"]).unwrap();
        assert!(second.constraints[0].holds(&node()));
        assert_eq!(second.spec.placement.site_rank(&node()), 1);
        assert!(!accept(&["dc0"]).unwrap().constraints[0].holds(&node()));
        for wrong in [&["a", "a"][..], &["a, dc1"], &[""], &["a", "b", "c", "d", "e", "f", "g", "h", "i"]] {
            assert_eq!(accept(wrong).unwrap_err().field, "placement.sites");
        }
    }
}
