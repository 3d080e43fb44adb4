//! The objects that the operator adds and removes beside the shop. In their command lines, `NAME`
//! stands for a name, `FILE` for a small file, `TEMPLATE` for a template that fails, and `IMAGE`
//! for the shop's image.

use scheduler::condition::Kind;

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
/// Until the repair, the engine of the host also has the defect of that kind, if it knows one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Mistake {
    pub(crate) kind: Kind,
    pub(crate) make: &'static str,
    pub(crate) undo: &'static str,
}

const fn of_service(kind: Kind, make: &'static str) -> Mistake {
    Mistake { kind, make, undo: "service rm NAME" }
}

const fn of_engine(kind: Kind) -> Mistake {
    Mistake { kind, make: "", undo: "" }
}

/// The defect hits the projects that have a container on its host.
const fn of_project(kind: Kind) -> Mistake {
    let make = "project create third; \
                service create -d --name third_NAME --container-label shoal.project=third --network none \
                --mode global IMAGE";
    Mistake { kind, make, undo: "service rm third_NAME" }
}

pub(super) const MISTAKES: &[Mistake] = &[
    of_engine(Kind::InventoryFailing),
    of_engine(Kind::ProjectLimitsFailing),
    of_engine(Kind::UserNamespaceMissing),
    of_engine(Kind::NetworkFailing),
    of_engine(Kind::HostNetworkConflict),
    of_engine(Kind::ConntrackFull),
    of_engine(Kind::ConnectionLimitsFailing),
    of_engine(Kind::ControllerFailing),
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
        make: "service create --name NAME --reserve-memory 3g --constraint node.name==n1 IMAGE; \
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
