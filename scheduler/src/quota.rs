//! Measures the services of a stack or a project against its quota.
//!
//! A quota limits what the specs ask for, not what runs. A replica counts with its reservation, or
//! with its limit if it reserves nothing. The extra instances of an update do not count.

use container::Amount;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use service::{Quota, ServiceError, ServiceSpec};
use text::quantity::{show_cpus, show_memory};

/// The instances of a project can hold this many times its quota: its replicas, their successors,
/// and those of an update that has failed before.
const INSTANCES_FACTOR: u64 = 3;
/// The reason why a project gets no further instance.
pub(crate) const INSTANCES_EXCEEDED: &str = "the stopping, outdated and current replicas of its project would hold \
                                             more than three times its quota; wait, or finish its updates";

/// A service with the number of its replicas that may run at once.
#[derive(Debug, Clone, Copy)]
pub struct Demand<'a> {
    pub spec: &'a ServiceSpec,
    pub replicas: u64,
}

/// The sum of what the services of a stack ask for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "QuotaUsage")]
pub struct Usage {
    /// CPU in billionths of a core.
    pub cpu_nanos: u64,
    pub memory_bytes: u64,
    pub replicas: u64,
}

impl Usage {
    /// Sums up the services of a stack.
    #[must_use]
    pub fn of(stack: &[Demand<'_>]) -> Self {
        let [replicas, cpu_nanos, memory_bytes] = Resource::ALL.map(|resource| resource.total(stack));
        Self { cpu_nanos, memory_bytes, replicas }
    }
}

/// Checks a change of the services of `owner`, such as `stack shop`. It passes if each resource
/// stays within the quota or does not grow. The error names the service that grows most.
pub fn check(owner: &str, quota: &Quota, before: &[Demand<'_>], after: &[Demand<'_>]) -> Result<(), ServiceError> {
    for resource in Resource::ALL {
        let Some(limit) = resource.limit(quota) else { continue };
        let name = resource.name();
        let unmeasured = |demand: &Demand<'_>| if resource.of_replica(demand.spec) == 0 { demand.replicas } else { 0 };
        if let Some(demand) = grows_most(before, after, unmeasured) {
            let reason = format!("{owner} has a quota for {name}, so its services need a reservation or a limit");
            return Err(resource.error(demand, reason));
        }
        let total = resource.total(after);
        if total > limit
            && total > resource.total(before)
            && let Some(demand) = grows_most(before, after, |demand| resource.of_service(demand))
        {
            let reason = format!(
                "{owner} would exceed its quota for {name}: {} of {}, with {} for this service",
                resource.show(total),
                resource.show(limit),
                resource.show(resource.of_service(demand)),
            );
            return Err(resource.error(demand, reason));
        }
    }
    Ok(())
}

/// Returns the number of replicas of `spec` that fit into the quota beside the other services.
#[must_use]
pub fn replicas_within(quota: &Quota, stack: &[Demand<'_>], spec: &ServiceSpec) -> u64 {
    let others = Vec::from_iter(stack.iter().filter(|demand| demand.spec.name != spec.name).copied());
    let fitting = |resource: Resource| {
        resource.limit(quota)?.saturating_sub(resource.total(&others)).checked_div(resource.of_replica(spec))
    };
    Resource::ALL.into_iter().filter_map(fitting).min().unwrap_or(u64::MAX)
}

/// Returns the number of instances with the reservation `each` that fit beside those that are
/// `held`, into [`INSTANCES_FACTOR`] times the quota.
pub(crate) fn instances_within(quota: &Quota, held: impl Iterator<Item = Amount>, each: Amount) -> usize {
    let parts = |amount: Amount| [1, amount.cpu_nanos, amount.memory_bytes];
    let mut free =
        Resource::ALL.map(|own| own.limit(quota).map_or(u64::MAX, |limit| limit.saturating_mul(INSTANCES_FACTOR)));
    for amount in held {
        free.iter_mut().zip(parts(amount)).for_each(|(free, part)| *free = free.saturating_sub(part));
    }
    let fitting = free.into_iter().zip(parts(each)).filter_map(|(free, part)| free.checked_div(part)).min();
    fitting.and_then(|count| usize::try_from(count).ok()).unwrap_or(usize::MAX)
}

/// Describes the resources of which a stack asks for more than its quota, such as `replicas: 5 of
/// 4`. Returns `None` if there are none.
#[must_use]
pub fn excess(quota: &Quota, stack: &[Demand<'_>]) -> Option<String> {
    let describe = |resource: Resource| {
        let total = resource.total(stack);
        let limit = resource.limit(quota).filter(|limit| total > *limit)?;
        Some(format!("{}: {} of {}", resource.name(), resource.show(total), resource.show(limit)))
    };
    let parts: Vec<String> = Resource::ALL.into_iter().filter_map(describe).collect();
    (!parts.is_empty()).then(|| parts.join(", "))
}

/// Returns a warning for each limited resource for which some of a stack's `services` have neither
/// a reservation nor a limit. [`check`] refuses more replicas of these services.
#[must_use]
pub fn unmeasured_warnings(quota: &Quota, services: &[&ServiceSpec]) -> Vec<String> {
    let describe = |resource: Resource| {
        resource.limit(quota)?;
        let bare = services.iter().filter(|spec| resource.of_replica(spec) == 0);
        let names = bare.map(|spec| spec.name.as_str()).collect::<Vec<_>>().join(", ");
        let name = resource.name();
        (!names.is_empty())
            .then(|| format!("these services cannot grow until they have a reservation or a limit for {name}: {names}"))
    };
    Resource::ALL.into_iter().filter_map(describe).collect()
}

/// Returns the service whose `measure` grows most, or `None` if it grows for none.
fn grows_most<'a, 'b>(
    before: &[Demand<'_>],
    after: &'a [Demand<'b>],
    measure: impl Fn(&Demand<'_>) -> u64,
) -> Option<&'a Demand<'b>> {
    let growth = |demand: &Demand<'_>| {
        let old = before.iter().find(|old| old.spec.name == demand.spec.name);
        measure(demand).saturating_sub(old.map_or(0, &measure))
    };
    after.iter().max_by_key(|demand| growth(demand)).filter(|demand| growth(demand) > 0)
}

#[derive(Debug, Clone, Copy)]
enum Resource {
    Replicas,
    Cpu,
    Memory,
}

impl Resource {
    const ALL: [Self; 3] = [Self::Replicas, Self::Cpu, Self::Memory];

    fn name(self) -> &'static str {
        match self {
            Self::Replicas => "replicas",
            Self::Cpu => "cpus",
            Self::Memory => "memory",
        }
    }

    fn limit(self, quota: &Quota) -> Option<u64> {
        match self {
            Self::Replicas => quota.replicas,
            Self::Cpu => quota.cpu_nanos,
            Self::Memory => quota.memory_bytes,
        }
    }

    fn of_replica(self, spec: &ServiceSpec) -> u64 {
        let resources = &spec.template.container.resources;
        let (reserved, limit) = match self {
            Self::Replicas => return 1,
            Self::Cpu => (resources.reservations.cpu_nanos, resources.limits.cpu_nanos),
            Self::Memory => (resources.reservations.memory_bytes, resources.limits.memory_bytes),
        };
        if reserved == 0 { limit } else { reserved }
    }

    fn of_service(self, demand: &Demand<'_>) -> u64 {
        self.of_replica(demand.spec).saturating_mul(demand.replicas)
    }

    fn total(self, stack: &[Demand<'_>]) -> u64 {
        stack.iter().map(|demand| self.of_service(demand)).fold(0, u64::saturating_add)
    }

    fn show(self, value: u64) -> String {
        match self {
            Self::Replicas => value.to_string(),
            Self::Cpu => show_cpus(value),
            Self::Memory => show_memory(value),
        }
    }

    fn error(self, demand: &Demand<'_>, reason: String) -> ServiceError {
        let field = match self {
            Self::Replicas => self.name().to_owned(),
            Self::Cpu | Self::Memory => format!("resources.reservations.{}", self.name()),
        };
        ServiceError { service: demand.spec.name.clone(), field, reason }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUOTA: Quota = Quota { cpu_nanos: Some(4_000_000_000), memory_bytes: None, replicas: Some(10) };

    fn spec(name: &str, cpus: u64) -> ServiceSpec {
        let mut spec = ServiceSpec::new(name, "a");
        spec.template.container.resources.reservations.cpu_nanos = cpus * 1_000_000_000;
        spec
    }

    fn refusal(before: &[(&ServiceSpec, u64)], after: &[(&ServiceSpec, u64)]) -> Option<String> {
        fn demands<'a>(list: &[(&'a ServiceSpec, u64)]) -> Vec<Demand<'a>> {
            list.iter().map(|&(spec, replicas)| Demand { spec, replicas }).collect()
        }
        check("stack shop", &QUOTA, &demands(before), &demands(after)).err().map(|error| error.to_string())
    }

    #[test]
    fn growth_beyond_the_quota_names_the_service_and_the_field() {
        let web = &spec("web", 1);
        let db = &spec("db", 2);
        assert_eq!(refusal(&[], &[(web, 2), (db, 1)]), None);
        let expected = "service web: resources.reservations.cpus: stack shop would exceed its quota for cpus: 5 of \
                        4, with 3 for this service";
        assert_eq!(refusal(&[(web, 2), (db, 1)], &[(web, 3), (db, 1)]).unwrap(), expected);
        assert!(refusal(&[], &[(web, 11)]).unwrap().starts_with("service web: replicas: "));
    }

    #[test]
    fn a_warning_names_the_services_that_a_quota_cannot_measure() {
        let expected = "these services cannot grow until they have a reservation or a limit for cpus: web";
        assert_eq!(unmeasured_warnings(&QUOTA, &[&spec("db", 1), &spec("web", 0)]), [expected]);
        assert!(unmeasured_warnings(&QUOTA, &[&spec("db", 1)]).is_empty());
    }

    #[test]
    fn a_stack_over_its_quota_may_shrink_or_stay() {
        let web = &spec("web", 1);
        assert_eq!(refusal(&[(web, 20)], &[(web, 19)]), None);
        assert_eq!(refusal(&[(web, 20)], &[(web, 20)]), None);
        assert!(refusal(&[(web, 20)], &[(web, 21)]).is_some());
        assert_eq!(excess(&QUOTA, &[Demand { spec: web, replicas: 20 }]).unwrap(), "replicas: 20 of 10, cpus: 20 of 4");
    }

    #[test]
    fn a_service_without_a_reservation_counts_with_its_limit_or_may_not_grow() {
        let mut bare = spec("web", 0);
        assert!(refusal(&[], &[(&bare, 1)]).unwrap().ends_with("need a reservation or a limit"));
        assert!(refusal(&[(&spec("web", 1), 1)], &[(&bare, 1)]).is_some());
        assert_eq!(refusal(&[(&bare, 2)], &[(&bare, 2)]), None);
        bare.template.container.resources.limits.cpu_nanos = 2_000_000_000;
        assert_eq!(refusal(&[], &[(&bare, 2)]), None);
        assert!(refusal(&[], &[(&bare, 3)]).is_some());
    }

    #[test]
    fn instances_count_with_their_own_reservations() {
        let cpus = |count: u64| Amount { cpu_nanos: count * 1_000_000_000, ..Amount::default() };
        assert_eq!(instances_within(&QUOTA, [cpus(4), cpus(4)].into_iter(), cpus(2)), 2);
        assert_eq!(instances_within(&QUOTA, [cpus(20)].into_iter(), cpus(0)), 29);
    }
}
