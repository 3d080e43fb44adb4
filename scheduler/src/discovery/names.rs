//! Builds the DNS names of services (`web`, `tasks.web`, `web.shop.mesh`) and their addresses,
//! which each node's resolver serves.

use crate::discovery::endpoint::Endpoint;
use crate::discovery::table::RouteTable;
use service::{DOMAIN, EXTERNAL_NETWORKS_LABEL, STACK_LABEL, ServiceSpec, check_new_name};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The label that lists the overlay networks of a service of the Docker API, separated by commas.
pub const OVERLAY_NETWORKS_LABEL: &str = "shoal.overlay-networks";
/// The most networks that count in one label. Each gets a copy of the service's names.
const NETWORKS_MAX: usize = 256;

/// The DNS names of all services, in lower case.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Names {
    /// Maps each DNS name to its IP addresses. The list can be empty if the service has no healthy
    /// instance.
    pub addresses: BTreeMap<String, Vec<IpAddr>>,
    /// Maps each unqualified DNS name, such as `shop_web`, to the domain of its service's stack.
    /// The value is empty for a service outside any stack.
    pub stacks: BTreeMap<String, String>,
    /// For each external network, the services that name it, each with its short names. These
    /// services know each other's short names across stacks.
    pub shared: BTreeMap<String, BTreeMap<String, Vec<String>>>,
}

/// Returns the DNS search domain for a service's containers, `STACK.mesh`. Returns an empty string
/// for a service outside any stack.
#[must_use]
pub fn domain(spec: &ServiceSpec) -> String {
    spec.stack_and_name().map(|(stack, _)| format!("{stack}.{DOMAIN}").to_ascii_lowercase()).unwrap_or_default()
}

/// Returns the networks through which a service shares its short names with other stacks.
pub fn external_networks(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let lists = [EXTERNAL_NETWORKS_LABEL, OVERLAY_NETWORKS_LABEL].into_iter().filter_map(|key| spec.labels.get(key));
    lists.flat_map(|list| list.split(',').take(NETWORKS_MAX)).filter(|name| !name.is_empty())
}

/// Returns the names of a service that have no dot.
fn short_names(spec: &ServiceSpec) -> Vec<String> {
    let inner = spec.stack_and_name().map(|(_, inner)| inner);
    let own = inner.into_iter().chain([spec.name.as_str()]).filter(|name| check_new_name(name).is_ok());
    let aliases = spec.aliases.iter().map(String::as_str).filter(|alias| !alias.contains('.'));
    own.chain(aliases).map(str::to_ascii_lowercase).collect()
}

/// Returns the DNS names of all services.
///
/// - A service `web` gets `web` and `web.mesh`.
/// - A service `shop_web` in the stack `shop` also gets `web.shop.mesh`. The resolver appends a
///   container's domain, so the short name `web` resolves only in that stack.
/// - A legacy service with dots in its name gets only the `.mesh` name, so that it cannot shadow a
///   public domain.
/// - An alias is treated like the short name `web`, but never hides a service's own name.
///
/// Each name resolves to the service's virtual addresses, if it has any. With the prefix `tasks.`,
/// it resolves to the addresses of the instances.
#[must_use]
pub fn all<'a>(
    table: &RouteTable,
    endpoints: &BTreeMap<String, Endpoint>,
    services: impl Iterator<Item = &'a ServiceSpec>,
) -> Names {
    let known = Known { table, endpoints };
    let services: Vec<&ServiceSpec> = services.collect();
    let stacks: BTreeSet<&str> =
        services.iter().filter_map(|spec| spec.labels.get(STACK_LABEL)).map(String::as_str).collect();
    let mut names = Names::default();
    let mut aliases = Aliases::new();
    for spec in services {
        let lower = spec.name.to_ascii_lowercase();
        names.put(&known, spec, &format!("{lower}.{DOMAIN}"), None);
        let of_stack = spec.stack_and_name().filter(|(stack, _)| stacks.contains(stack));
        let home = if of_stack.is_some() { domain(spec) } else { String::new() };
        if check_new_name(&lower).is_ok() {
            names.put(&known, spec, &lower, Some(&home));
        }
        add_aliases(&mut aliases, spec, &home);
        if let Some((_, inner)) = spec.stack_and_name().filter(|(_, inner)| check_new_name(inner).is_ok()) {
            let inner = inner.to_ascii_lowercase();
            names.put(&known, spec, &format!("{inner}.{}", domain(spec)), None);
        }
        for network in external_networks(spec) {
            names.shared.entry(network.to_owned()).or_default().insert(lower.clone(), short_names(spec));
        }
    }
    for (name, owners) in aliases {
        let home = owners[0].1.as_deref();
        if !names.addresses.contains_key(&name) && owners.iter().all(|(_, other)| other.as_deref() == home) {
            owners.iter().for_each(|(owner, _)| names.add(&known, owner, &name, home));
        }
    }
    names
}

/// Maps each DNS name that comes from an alias to the services that have it, each with the `home`
/// argument of [`Names::put`]. Services of one stack may share an alias.
type Aliases<'a> = BTreeMap<String, Vec<(&'a ServiceSpec, Option<String>)>>;

/// Adds the DNS names for the aliases of a service. An alias with a dot gets only a name in its
/// stack's domain, so that it cannot shadow a public domain for other stacks.
fn add_aliases<'a>(aliases: &mut Aliases<'a>, spec: &'a ServiceSpec, home: &str) {
    let domain = domain(spec);
    for alias in spec.aliases.iter().map(|alias| alias.to_ascii_lowercase()).collect::<BTreeSet<_>>() {
        let is_short = !alias.contains('.');
        if !domain.is_empty() {
            aliases.entry(format!("{alias}.{domain}")).or_default().push((spec, None));
        } else if is_short {
            aliases.entry(format!("{alias}.{DOMAIN}")).or_default().push((spec, None));
        }
        if is_short && home.is_empty() {
            aliases.entry(alias).or_default().push((spec, Some(home.to_owned())));
        }
    }
}

/// The addresses of all services.
struct Known<'a> {
    table: &'a RouteTable,
    endpoints: &'a BTreeMap<String, Endpoint>,
}

impl Names {
    /// Adds the DNS entries `name` and `tasks.name` for a service. `home` is the domain of the
    /// service's stack if `name` is unqualified, and `None` if `name` ends in `.mesh`.
    fn put(&mut self, known: &Known<'_>, spec: &ServiceSpec, name: &str, home: Option<&str>) {
        self.addresses.remove(name);
        self.addresses.remove(&format!("tasks.{name}"));
        self.add(known, spec, name, home);
    }

    /// Like [`Self::put`], but keeps the addresses that the entries already have.
    fn add(&mut self, known: &Known<'_>, spec: &ServiceSpec, name: &str, home: Option<&str>) {
        let backends = known.table.services.get(&spec.name).into_iter().flatten();
        let instances: Vec<IpAddr> = backends.flat_map(|backend| backend.addresses.iter().copied()).collect();
        let endpoint = known.endpoints.get(&spec.name);
        let own = endpoint.map_or_else(|| instances.clone(), |endpoint| endpoint.keys().copied().collect());
        for (name, addresses) in [(name.to_owned(), own), (format!("tasks.{name}"), instances)] {
            if let Some(home) = home {
                self.stacks.insert(name.clone(), home.to_owned());
            }
            self.addresses.entry(name).or_default().extend(addresses);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::discovery::table::Backend;

    fn spec(name: &str, stack: Option<&str>) -> ServiceSpec {
        let mut spec = ServiceSpec::new(name, "a");
        spec.labels.extend(stack.map(|stack| (STACK_LABEL.to_owned(), stack.to_owned())));
        spec
    }

    #[test]
    fn a_service_answers_to_all_its_names_and_each_belongs_to_its_stack() {
        let mut table = RouteTable::default();
        let address = IpAddr::from([10, 0, 0, 1]);
        let backend = |service: &str| Backend {
            instance: service.to_owned(),
            node: "a".into(),
            site: String::new(),
            addresses: vec![address],
        };
        table.services.insert("my_shop_db".to_owned(), vec![backend("my_shop_db")]);
        let specs = [spec("my_shop_db", Some("my_shop")), spec("api", None)];
        let names = all(&table, &BTreeMap::new(), specs.iter());
        for name in ["my_shop_db", "tasks.my_shop_db", "db.my_shop.mesh", "tasks.db.my_shop.mesh"] {
            assert_eq!(names.addresses.get(name), Some(&vec![address]), "{name}");
        }
        for name in ["api", "tasks.api", "api.mesh"] {
            assert_eq!(names.addresses.get(name), Some(&Vec::new()), "{name}");
        }
        let home = |name: &str| names.stacks.get(name).map(String::as_str);
        assert_eq!([home("db"), home("tasks.my_shop_db"), home("api")], [None, Some("my_shop.mesh"), Some("")]);
        assert_eq!([home("api.mesh"), home("db.my_shop.mesh")], [None, None], "names below .mesh belong to no stack");
        assert_eq!((domain(&specs[0]), domain(&specs[1])), ("my_shop.mesh".to_owned(), String::new()));

        let own = IpAddr::from([10, 223, 0, 1]);
        let endpoints = BTreeMap::from([("my_shop_db".to_owned(), Endpoint::from([(own, [address].into())]))]);
        let names = all(&table, &endpoints, specs.iter()).addresses;
        assert_eq!((&names["db.my_shop.mesh"], &names["tasks.db.my_shop.mesh"]), (&vec![own], &vec![address]));
    }

    #[test]
    fn aliases_belong_to_their_stack_and_hide_no_service() {
        let aliased = |name, stack, aliases: &[&str]| ServiceSpec {
            aliases: aliases.iter().map(ToString::to_string).collect(),
            ..spec(name, stack)
        };
        let specs = [
            aliased("shop_db", Some("shop"), &["SQL", "store", "web", "db.example.com"]),
            aliased("shop_web", Some("shop"), &["store"]),
            aliased("blog_db", Some("blog"), &["sql"]),
            aliased("api", None, &["rest", "api.example.com"]),
        ];
        let address = |last| IpAddr::from([10, 223, 0, last]);
        let own = |(spec, last): (&ServiceSpec, u8)| (spec.name.clone(), Endpoint::from([(address(last), [].into())]));
        let names = all(&RouteTable::default(), &specs.iter().zip(1..).map(own).collect(), specs.iter());
        for (name, expected) in [
            ("sql.shop.mesh", &[1][..]),
            ("sql.blog.mesh", &[3]),
            ("store.shop.mesh", &[1, 2]),
            ("web.shop.mesh", &[2]),
            ("db.example.com.shop.mesh", &[1]),
            ("rest", &[4]),
        ] {
            assert_eq!(names.addresses[name], expected.iter().copied().map(address).collect::<Vec<_>>(), "{name}");
        }
        assert_eq!(names.stacks["rest"], "");
        for name in ["sql", "store", "tasks.store", "db.example.com", "api.example.com"] {
            assert!(!names.addresses.contains_key(name), "{name}");
        }
    }

    #[test]
    fn old_dotted_service_name_does_not_shadow_public_dns() {
        let specs = [spec("api.stripe.com", None), spec("shop_api.stripe.com", Some("shop")), spec("localhost", None)];
        let names = all(&RouteTable::default(), &BTreeMap::new(), specs.iter()).addresses;
        assert!(names.contains_key("api.stripe.com.mesh") && names.contains_key("localhost.mesh"));
        assert!(names.keys().all(|name| name.ends_with(".mesh")), "{names:?}");
        assert!(!names.contains_key("api.stripe.com.shop.mesh"), "the search domain must not shadow the name");
    }
}
