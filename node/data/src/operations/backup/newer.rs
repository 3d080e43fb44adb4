//! Keeps a restore from undoing a rotation unasked, or from cutting the history of a stack. The
//! module does no I/O.

use super::SecretVersions;
use base::tables::shared::{SERVICES, STACKS};
use p2p::table::{Key, Row, Table};
use secrets::Record;
use service::FileKind;
use service::stack::FileVersion;
use std::collections::{BTreeMap, BTreeSet};

/// The mesh that a backup is restored into.
pub(super) struct Present {
    /// The rows of the tables that the backup has.
    pub(super) rows: BTreeMap<Key, Row>,
    pub(super) is_same_mesh: bool,
}

impl Present {
    /// Returns true if `own` has followed `saved`. A certificate or the like that a new mesh has
    /// made for itself follows nothing.
    fn is_newer(&self, own: &Record, saved: &Record) -> bool {
        let is_related = self.is_same_mesh || own.id == saved.id || FileKind::Secret.check_name(&own.name).is_ok();
        is_related && (own.updated_ms >= saved.updated_ms || own.generation > saved.generation)
    }

    /// Takes the secrets that have changed since the backup out of `wanted`, unless `replace` is
    /// set, and names every value that differs. Returns the version of each secret that stays.
    pub(super) fn keep_secrets(
        &self,
        rows: &[Row],
        wanted: &mut BTreeSet<Key>,
        replace: bool,
        warnings: &mut Vec<String>,
    ) -> BTreeMap<String, String> {
        let mut staying = BTreeMap::new();
        let mut kept = Vec::new();
        let mut replaced = Vec::new();
        let mut returned = Vec::new();
        for row in rows {
            let kind = match row.key.table {
                Table::SECRET => FileKind::Secret,
                Table::CONFIG => FileKind::Config,
                _ => continue,
            };
            let Some(saved) = Record::parse(row) else { continue };
            let Some(own) = self.rows.get(&row.key).and_then(Record::parse) else {
                returned.extend((self.is_same_mesh && kind == FileKind::Secret).then_some(saved.name));
                continue;
            };
            if kind == FileKind::Secret && !replace && self.is_newer(&own, &saved) {
                wanted.remove(&row.key);
            }
            let differs = own.version != saved.version;
            if differs && wanted.contains(&row.key) {
                replaced.push(format!("{kind} {}", saved.name));
            } else if kind == FileKind::Secret {
                kept.extend(differs.then_some(saved.name));
                staying.insert(own.name, own.version);
            }
        }
        for (mut names, subject) in [
            (kept, "these secrets keep their present values, also in restored services, unless you add --replace"),
            (replaced, "the saved values replace the present ones, so rotate those again that you have revoked"),
            (returned, "the mesh lacks these secrets and gets them back, so remove those that you have revoked"),
        ] {
            names.retain(|name| !secrets::is_internal(name));
            warnings.extend((!names.is_empty()).then(|| format!("{subject}: {}", names.join(", "))));
        }
        staying
    }

    /// Gives a saved service the versions that it uses now of the `staying` secrets, or else their
    /// current ones, which it adds to `rotated`. As in a rotation, a job that runs once is left
    /// alone.
    pub(super) fn keep_versions(
        &self,
        row: &mut Row,
        staying: &BTreeMap<String, String>,
        secrets: &mut SecretVersions,
    ) {
        let Some(saved) = SERVICES.parse(row).ok().filter(|it| !it.spec.runs_once()) else { return };
        let own = self.rows.get(&row.key).and_then(|own| SERVICES.parse(own).ok());
        let used = own.map(|own| own.spec.template.files).unwrap_or_default();
        let mut changed = saved.clone();
        for file in changed.spec.template.files.iter_mut().filter(|file| file.kind == FileKind::Secret) {
            let Some(current) = staying.get(&file.source) else { continue };
            if let Some(own) = used.iter().find(|own| own.refers_to(file.kind, &file.source)) {
                file.version.clone_from(&own.version);
            } else if file.version != *current && !secrets.settled.contains(current) {
                file.version.clone_from(current);
                secrets.rotated.push(FileVersion {
                    kind: file.kind,
                    name: file.source.clone(),
                    version: current.clone(),
                });
            }
        }
        if changed != saved {
            row.body = SERVICES.body(&changed);
        }
    }

    /// Takes the saved releases of the stacks that the mesh has out of `wanted`, unless they
    /// continue those of the mesh.
    pub(super) fn keep_releases(&self, rows: &[Row], wanted: &mut BTreeSet<Key>) {
        for row in rows {
            let Some(own) = self.rows.get(&row.key).and_then(|own| STACKS.parse(own).ok()) else { continue };
            if STACKS.parse(row).is_ok_and(|saved| saved.past.iter().any(|release| release.id == own.current.id)) {
                continue;
            }
            // A damaged table may lack a definition that it refers to.
            wanted.retain(|key| {
                let mut parts = key.id.split('/');
                key.table != Table::STACK
                    || parts.next() != Some(own.name.as_str())
                    || parts.next().is_some_and(|id| own.definitions().any(|place| place.id == id))
            });
        }
    }
}
