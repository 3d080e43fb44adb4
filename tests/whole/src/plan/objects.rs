//! The objects that the operator adds and removes beside the shop. In their command lines, `NAME`
//! stands for a name, `FILE` for a small file, `TEMPLATE` for a template that fails, `IMAGE` for
//! the shop's image, and `HOST` for the action's host.

use super::{Feature, Setup};
use scheduler::condition::Kind;

/// The name of the objects that a mistake makes.
pub(crate) const MISTAKE: &str = "extra-mistake";

/// A type of object that causes no problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Object {
    /// The command that has the subcommands `ls` and `rm`.
    pub(crate) noun: &'static str,
    /// The subcommand that adds one.
    pub(crate) add: &'static str,
}

pub(crate) const SERVICE: Object = Object { noun: "service", add: "create --detach --name NAME IMAGE" };
pub(crate) const ROBOT: Object = Object { noun: "robot", add: "create NAME" };
pub(super) const OBJECTS: &[Object] = &[
    SERVICE,
    ROBOT,
    Object { noun: "secret", add: "create NAME FILE" },
    Object { noun: "config", add: "create NAME FILE" },
    Object { noun: "project", add: "create NAME" },
    Object { noun: "job", add: "create --name NAME --schedule @daily IMAGE" },
    Object { noun: "route", add: "create NAME.example.com --name NAME --service shop_app:80 --tls off" },
    Object { noun: "alert rules", add: "create NAME --expr vector(0)>1" },
    Object { noun: "kv", add: "put NAME 0" },
    Object { noun: "kv --consistent", add: "put NAME 0" },
];

/// Commands that must raise a condition, and those that must end it. Both are separated by `;`.
/// Until the repair, the host also has the defect of that kind, if the model knows one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Mistake {
    pub(crate) kind: Kind,
    pub(crate) make: &'static str,
    pub(crate) undo: &'static str,
}

impl Mistake {
    /// Returns true if the defect is in the settings or the files with which a node starts.
    pub(crate) fn needs_restart(self) -> bool {
        use Kind::*;
        matches!(
            self.kind,
            NameShared
                | VersionsDiffer
                | WorkerRefused
                | GelfFailing
                | ConsulApiFailing
                | ConsulDnsFailing
                | RegistrationFailing
                | RegistratorInvalid
        )
    }

    /// Returns the hosts that have the defect, if the mesh has all that the mistake needs.
    pub(crate) fn hosts(self, setup: &Setup, host: usize) -> Option<std::ops::Range<usize>> {
        use Kind::*;
        let member = host % setup.members();
        let (is_possible, hosts) = match self.kind {
            BackupDamaged | BackupOverdue | BackupUpkeepFailed => (setup.has(Feature::Backup), 0..setup.nodes),
            MoveFailed => (setup.has(Feature::Database) && setup.nodes > 1, 0..setup.nodes),
            WorkerRefused => (setup.has(Feature::Worker), setup.members()..setup.nodes),
            PathBroken => (setup.has(Feature::Network) && setup.nodes > 1, host..host + 1),
            NameShared | VersionsDiffer | RebalanceFailed => (setup.members() > 1, member..member + 1),
            RegistryProjectFailing => (setup.has(Feature::MeshRegistry), member..member + 1),
            ProxyFailing | PortHeld | RouteErrors | RouteInvalid | RouteNoBackend | AccessLogIncomplete => {
                (setup.has(Feature::Network), member..member + 1)
            }
            _ => (true, member..member + 1),
        };
        is_possible.then_some(hosts)
    }
}

const fn of_service(kind: Kind, make: &'static str) -> Mistake {
    Mistake { kind, make, undo: "service rm NAME" }
}

const fn of_host(kind: Kind) -> Mistake {
    Mistake { kind, make: "", undo: "" }
}

const fn of_proxy(kind: Kind) -> Mistake {
    let make = "route create NAME.example.com --name NAME --service shop_app:80 --tls off";
    Mistake { kind, make, undo: "route rm NAME" }
}

/// A second row of a service arrives, which this build's commands would refuse.
const fn of_copy(kind: Kind, undo: &'static str) -> Mistake {
    Mistake { kind, make: "service create -d --name NAME --publish 8000:80 IMAGE", undo }
}

/// The defect hits the projects that have a container on its host.
const fn of_project(kind: Kind) -> Mistake {
    let make = "project create third; \
                service create -d --name third_NAME --container-label shoal.project=third --network none \
                --mode global IMAGE";
    Mistake { kind, make, undo: "service rm third_NAME" }
}

pub(super) const MISTAKES: &[Mistake] = &[
    of_host(Kind::InventoryFailing),
    of_host(Kind::ProjectLimitsFailing),
    of_host(Kind::UserNamespaceMissing),
    of_host(Kind::NetworkFailing),
    of_host(Kind::HostNetworkConflict),
    of_host(Kind::ConntrackFull),
    of_host(Kind::ConnectionLimitsFailing),
    of_host(Kind::ControllerFailing),
    of_host(Kind::KernelLimitReached),
    of_host(Kind::VolumeServerAway),
    of_host(Kind::PathBroken),
    of_host(Kind::NameShared),
    of_host(Kind::VersionsDiffer),
    of_host(Kind::WorkerRefused),
    of_host(Kind::GelfFailing),
    of_host(Kind::ConsulApiFailing),
    of_host(Kind::ConsulDnsFailing),
    of_host(Kind::RegistrationFailing),
    of_host(Kind::BackupOverdue),
    of_host(Kind::BackupUpkeepFailed),
    of_proxy(Kind::ProxyFailing),
    of_proxy(Kind::PortHeld),
    of_proxy(Kind::RouteErrors),
    of_proxy(Kind::AccessLogIncomplete),
    of_copy(Kind::PortConflict, "service rm NAME-b; service rm NAME"),
    of_copy(Kind::RowsUnreadable, "service rm NAME-b; service rm NAME"),
    of_copy(Kind::NameUnresolvable, "service rm NAME.com; service rm NAME"),
    Mistake { kind: Kind::BackupDamaged, make: "backup create HOST:shop_data; backup verify", undo: "backup verify" },
    Mistake { kind: Kind::MoveFailed, make: "node drain --move-volumes HOST", undo: "node activate HOST" },
    Mistake { kind: Kind::RobotExpiring, make: "robot create other/NAME --ttl 1d", undo: "robot rm other/NAME" },
    Mistake {
        kind: Kind::LocksStoreFull,
        make: "kv put --consistent NAME{1..120} 512KiB",
        undo: "kv rm --consistent NAME{1..120}",
    },
    Mistake {
        kind: Kind::RouteNoBackend,
        make: "route create NAME.example.com --name NAME --service absent:80 --tls off",
        undo: "route rm NAME",
    },
    Mistake { kind: Kind::OidcFailing, make: "", undo: "oidc unset" },
    Mistake {
        kind: Kind::RegistryProjectFailing,
        make: "project webhook create images NAME http://192.0.2.1:1",
        undo: "project webhook rm images NAME",
    },
    of_service(Kind::ImageUnavailable, "service create -d --name NAME --no-resolve-image localhost/missing:1"),
    of_service(
        Kind::RouteInvalid,
        "service create -d --name NAME --label traefik.enable=true --label traefik.http.routers.NAME.rule=Host(`a`) \
         --label traefik.http.routers.NAME.middlewares=absent --label traefik.http.services.NAME.loadbalancer.server.port=80 IMAGE",
    ),
    of_service(
        Kind::RegistratorInvalid,
        "service create -d --name NAME --mode global --publish mode=host,target=80,published=8000 --env SERVICE_CHECK_TTL=never IMAGE",
    ),
    of_service(
        Kind::BackupIncomplete,
        "service create -d --name NAME --replicas 0 --mount type=bind,source=/srv,target=/srv \
         --mount type=volume,source=NAME,target=/data --backup @daily IMAGE",
    ),
    of_service(
        Kind::PromotionBlocked,
        "service create --wait-timeout 30s --name NAME --rollout-strategy canary --rollout-auto-promote 1s --rollout-min-requests 5 IMAGE; \
         service update -d NAME --env-add A=1",
    ),
    of_service(
        Kind::RebalanceFailed,
        "service create --wait-timeout 30s --name NAME --replicas 6 --env RELEASE=homebound --constraint node.name==n1 IMAGE; \
         service update NAME --wait-timeout 30s --constraint-rm node.name==n1; mesh rebalance --detach",
    ),
    of_project(Kind::DiskShareExceeded),
    of_project(Kind::ConnectionShareUsed),
    of_service(Kind::FallbackSite, "service create -d --name NAME --sites nowhere,site1 IMAGE"),
    Mistake {
        kind: Kind::TemplateFailing,
        make: "config create NAME TEMPLATE; service create -d --name NAME --config source=NAME,keys=absent IMAGE",
        undo: "service rm NAME; config rm NAME",
    },
    Mistake {
        kind: Kind::RangeOverlap,
        make: "network create --driver overlay --subnet 10.99.0.0/24 NAME",
        undo: "network rm NAME",
    },
    of_service(Kind::OutOfMemory, "service create -d --name NAME --env RELEASE=hungry IMAGE"),
    of_service(Kind::ReplicaNotListening, "service create -d --name NAME --env RELEASE=deaf IMAGE"),
    of_service(Kind::ReplicaNotReady, "service create -d --name NAME --env RELEASE=unready --health-cmd check IMAGE"),
    Mistake {
        kind: Kind::QuotaExceeded,
        make: "service create -d --name NAME --label com.docker.stack.namespace=NAME --replicas 2 IMAGE; \
               stack quota set --replicas 1 NAME",
        undo: "stack quota rm NAME; service rm NAME",
    },
    Mistake {
        kind: Kind::RuleFailing,
        make: r#"alert rules create NAME --interval 5s --expr vector(1)+on()(label_replace(vector(1),"a","b","","")or(vector(2)))"#,
        undo: "alert rules rm NAME",
    },
    of_service(Kind::Unschedulable, "service create -d --name NAME --reserve-memory 100g IMAGE"),
    of_service(
        Kind::ScalingLimited,
        "service create -d --name NAME --autoscale-max 1 --autoscale-query vector(9) IMAGE",
    ),
    of_service(Kind::MetricsMissing, "service create -d --name NAME --autoscale-max 2 --autoscale-query nothing IMAGE"),
    of_service(Kind::SchedulePaused, "job create --name NAME --schedule @daily IMAGE; job pause NAME"),
    of_service(Kind::RunSkipped, "job create --name NAME --schedule R//PT2S --env RELEASE=endless IMAGE"),
    Mistake {
        kind: Kind::ScheduleBlocked,
        make: "job create --name NAME --schedule @daily IMAGE; job create --name NAME-b --after NAME IMAGE; job rm NAME",
        undo: "job rm NAME-b; job rm NAME",
    },
    Mistake {
        kind: Kind::Preempted,
        make: "service create --wait-timeout 30s --name NAME --reserve-memory 3g --constraint node.name==n1 IMAGE; \
               service create -d --name NAME-b --reserve-memory 3g --constraint node.name==n1 --priority 90 IMAGE",
        undo: "service rm NAME; service rm NAME-b",
    },
    Mistake {
        kind: Kind::CertificateFailing,
        make: "route create NAME.example.com --name NAME --service api@shoal",
        undo: "route rm NAME",
    },
    Mistake {
        kind: Kind::MirrorFailing,
        make: "image mirror create NAME 127.0.0.1:1/from 127.0.0.1:1/to",
        undo: "image mirror rm NAME",
    },
    Mistake {
        kind: Kind::ReceiverFailing,
        make: "alert receiver create NAME http://127.0.0.1:1; alert rules create NAME --expr vector(1)",
        undo: "alert rules rm NAME; alert receiver rm NAME",
    },
    Mistake {
        kind: Kind::ForwardFailing,
        make: "forward create NAME http://127.0.0.1:1/api/v1/write",
        undo: "forward rm NAME",
    },
];
