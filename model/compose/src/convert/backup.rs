//! Translates `x-mesh.backup`, for one host and for a mesh.

use crate::Report;
use crate::model::{Backup, BackupKeep, FileSource, Nanos, Project, Service};
use container::Mount;
use service::{BackupPolicy, BackupPolicyError, Retention};

/// The place where a service runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Runs {
    OnHost,
    OnMesh,
}

impl Project {
    /// Returns the backup policy of the service `name`, whose container has these `mounts`.
    pub(crate) fn backup_policy(
        &self,
        (name, service): (&str, &Service),
        mounts: &[Mount],
        runs: Runs,
        report: &mut Report,
    ) -> Option<BackupPolicy> {
        let section = service.mesh.as_ref()?.backup.as_ref()?;
        let checked = self.translate_backup(section, mounts, runs).and_then(|policy| {
            match runs {
                Runs::OnHost => policy.check_on_host(mounts)?,
                Runs::OnMesh => policy.check(mounts)?,
            }
            Ok(policy)
        });
        let fail = |BackupPolicyError { key, reason }| {
            report.error(section.origin.of(key), format!("services.{name}.x-mesh.backup.{key}: {reason}"));
        };
        checked.map_err(fail).ok()
    }

    fn translate_backup(
        &self,
        section: &Backup,
        mounts: &[Mount],
        runs: Runs,
    ) -> Result<BackupPolicy, BackupPolicyError> {
        let Backup {
            schedule,
            time_zone,
            keep,
            to,
            credentials,
            before,
            after,
            verify,
            volumes,
            extensions: _,
            origin: _,
        } = section;
        let invalid = |key| move |reason| BackupPolicyError { key, reason };
        let usual = BackupPolicy::default();
        let or = |text: &String, usual| if text.is_empty() { usual } else { text.clone() };
        let secret = (!credentials.is_empty()).then(|| self.backup_credentials(credentials, runs));
        let paths = volumes.iter().map(|volume| self.mount_point(volume, mounts));
        Ok(BackupPolicy {
            schedule: or(schedule, usual.schedule),
            time_zone: or(time_zone, usual.time_zone),
            keep: keep.as_ref().map(retention).unwrap_or_default(),
            to: to.iter().map(|text| text.parse()).collect::<Result<_, _>>().map_err(invalid("to"))?,
            credentials: secret.transpose().map_err(invalid("credentials"))?,
            before: before.clone(),
            after: after.clone(),
            verify_ms: verify.map_or(usual.verify_ms, Nanos::millis),
            volumes: paths.collect::<Result<_, _>>().map_err(invalid("volumes"))?,
        })
    }

    /// Returns the name of a secret in the mesh, or its file on one host.
    fn backup_credentials(&self, key: &str, runs: Runs) -> Result<String, String> {
        let FileSource { name, file, .. } =
            self.secrets.get(key).ok_or_else(|| format!("{key} is not declared under the top-level `secrets`"))?;
        match runs {
            Runs::OnMesh => Ok(name.clone()),
            Runs::OnHost if file.is_empty() => Err(format!("on one host, the secret {key} needs a `file`")),
            Runs::OnHost => Ok(file.clone()),
        }
    }

    /// Returns the path at which the container has `volume`, which is a key or already that path.
    fn mount_point(&self, volume: &str, mounts: &[Mount]) -> Result<String, String> {
        let name = self.volumes.get(volume).map(|declared| &declared.name);
        let mount = mounts.iter().find(|mount| mount.target == volume || Some(&mount.source) == name);
        mount.map(|mount| mount.target.clone()).ok_or_else(|| format!("the service does not mount {volume}"))
    }
}

fn retention(keep: &BackupKeep) -> Retention {
    let BackupKeep { last, hourly, daily, weekly, monthly, yearly, extensions: _, origin: _ } = *keep;
    Retention { last, hourly, daily, weekly, monthly, yearly }
}
