//! Operations for metrics, logs, alerts and risks, and for the containers and images of all hosts.

mod alerts;
mod forwarding;
mod hosts;
mod notifications;
pub(crate) mod observe;
mod panels;
pub(crate) mod query;
pub mod risks;
pub mod silences;

use operation::Operations;
use std::sync::Arc;

/// The handles that the operations of this crate use.
#[derive(Debug)]
pub struct Context {
    pub shared: Arc<operation::Context>,
    pub traffic: Arc<traffic::Context>,
    pub backups: Arc<dyn operation::BackupReports>,
    pub alerts: crate::alerts::Alerts,
}

operation::extend_context!(Context);

/// Adds the operations that need a node.
pub fn serve(operations: &mut Operations, context: &Arc<Context>) {
    operation::add! { operations, context:
        AlertList, RuleFileList, RuleFileGet, RuleFileLoad, RuleAdd, RuleFileRemove, ForwardList, ForwardAdd,
        ForwardRemove, ReceiverList, ReceiverAdd, ReceiverRemove, ReceiverTest, NotificationList, FiringList,
        AlertsPost, SilenceList, SilenceAdd, SilenceExpire, InhibitionList, InhibitionAdd, InhibitionRemove,
        RiskList, RiskAccept, RiskReopen
    }
}

/// Adds the operations that also work without a node.
pub fn serve_fleet(operations: &mut Operations) {
    operation::add! { operations:
        ContainerList, ContainerGet, ContainerStart, ContainerStop, ContainerRestart, ImageList, ImageRemove,
        HostNetworkList, Session, ObserveMetrics, ObserveTasks, ObserveLogs, NodeMetrics, ClusterMetrics, PanelList,
        PanelSave, PanelRemove, ObserveQuery
    }
}
