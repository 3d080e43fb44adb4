//! The properties of this host that stay the same while a process runs. Queries add them to stored
//! series.

use super::files::{Files, processors, value_of};
use super::{disks, system};
use crate::series::Labels;
use engine::Roots;
use text::prometheus::{Exposition, Line, parse};

#[derive(Debug, Default)]
pub(crate) struct Facts {
    /// The labels of `node_uname_info`.
    pub(crate) uname: Labels,
    /// The labels of `node_exporter_build_info`.
    pub(crate) build: Labels,
    /// The labels of the file system that holds the data directory.
    pub(crate) filesystem: Labels,
    pub(crate) boot_seconds: f64,
    pub(crate) processors: usize,
}

impl Facts {
    pub(super) fn read(roots: &Roots) -> Self {
        let files = Files::below("/");
        let mut page = Exposition::default();
        system::uname(&files, &mut page);
        let page = page.to_string();
        let labels_of = |name: &str| {
            let labels = parse(&page).find_map(|line| match line {
                Ok(Line::Sample(sample)) if sample.name == name => Some(sample.labels),
                _ => None,
            });
            labels.unwrap_or_default()
        };
        let stat = files.text("proc/stat").unwrap_or_default();
        Self {
            uname: labels_of("node_uname_info"),
            build: labels_of("node_exporter_build_info"),
            filesystem: disks::labels_of_data(&files, roots).unwrap_or_default(),
            boot_seconds: value_of(&stat, "btime").unwrap_or(f64::INFINITY),
            processors: processors(&stat).count().max(1),
        }
    }
}
