//! node_exporter's metrics of temperatures, memory errors, power supplies, bonds and RAID.

use super::files::Files;
use std::ffi::OsStr;
use text::prometheus::Exposition;

/// The ends of the files of a temperature sensor, with the end of their metric and their divisor.
const TEMPERATURE_FILES: [(&str, &str, f64); 6] = [
    ("input", "celsius", 1e3),
    ("max", "max_celsius", 1e3),
    ("crit", "crit_celsius", 1e3),
    ("crit_hyst", "crit_hyst_celsius", 1e3),
    // node_exporter divides this flag like a temperature, but public rules compare it with 1.
    ("crit_alarm", "crit_alarm_celsius", 1.0),
    ("alarm", "alarm", 1.0),
];

pub(super) fn temperatures(files: &Files, page: &mut Exposition) -> Option<()> {
    for entry in files.names("sys/class/hwmon")? {
        let folder = format!("sys/class/hwmon/{entry}");
        let driver = identifier(&files.text(&format!("{folder}/name")).unwrap_or(entry));
        // Reading the sensor of a hard disk can keep the disk from spinning down.
        if driver == "drivetemp" {
            continue;
        }
        let chip = bus_address(files, &folder).unwrap_or_else(|| driver.clone());
        let help = "1, with the driver of the chip in a label.";
        page.add("node_hwmon_chip_names", help, &[("chip", &chip), ("chip_name", &driver)], 1.0);
        for file in files.names(&folder).unwrap_or_default().iter().filter(|file| file.starts_with("temp")) {
            let Some((sensor, end)) = file.split_once('_') else { continue };
            let path = format!("{folder}/{file}");
            let labels = [("chip", chip.as_str()), ("sensor", sensor)];
            if end == "label" {
                let label = identifier(&files.text(&path).unwrap_or_default());
                let help = "1, with the name of the sensor in a label.";
                page.add("node_hwmon_sensor_label", help, &[labels[0], ("label", &label), labels[1]], 1.0);
            } else if let Some((_, name, divisor)) = TEMPERATURE_FILES.iter().find(|(known, ..)| *known == end)
                && let Some(value) = files.number(&path)
            {
                let help = format!("The value {end} of a temperature sensor.");
                page.add(&format!("node_hwmon_temp_{name}"), &help, &labels, value / divisor);
            }
        }
    }
    Some(())
}

/// Returns a name for the chip in `folder` that stays the same after a reboot.
fn bus_address(files: &Files, folder: &str) -> Option<String> {
    let device = files.path(folder).join("device").canonicalize().ok()?;
    let part = |name: &OsStr| identifier(&name.to_string_lossy());
    Some(format!("{}_{}", part(device.parent()?.file_name()?), part(device.file_name()?)))
}

fn identifier(text: &str) -> String {
    text.to_lowercase().replace(|c: char| !c.is_ascii_alphanumeric() && c != ':', "_").trim_matches('_').to_owned()
}

pub(super) fn cooling(files: &Files, page: &mut Exposition) -> Option<()> {
    for name in files.names("sys/class/thermal")?.iter().filter_map(|entry| entry.strip_prefix("cooling_device")) {
        let path = |file: &str| format!("sys/class/thermal/cooling_device{name}/{file}");
        let kind = files.text(&path("type")).unwrap_or_default();
        for (file, help) in [("cur_state", "Level of cooling."), ("max_state", "Highest level of cooling.")] {
            if let Some(level) = files.number(&path(file)) {
                page.add(&format!("node_cooling_device_{file}"), help, &[("name", name), ("type", &kind)], level);
            }
        }
    }
    Some(())
}

pub(super) fn power(files: &Files, page: &mut Exposition) -> Option<()> {
    for name in files.names("sys/class/power_supply")? {
        if let Some(online) = files.number(&format!("sys/class/power_supply/{name}/online")) {
            page.add("node_power_supply_online", "1 if the supply has power.", &[("power_supply", &name)], online);
        }
    }
    Some(())
}

pub(super) fn memory_errors(files: &Files, page: &mut Exposition) -> Option<()> {
    const FOLDER: &str = "sys/devices/system/edac/mc";
    for controller in files.names(FOLDER)?.iter().filter_map(|entry| entry.strip_prefix("mc")) {
        for (file, kind) in [("ce_count", "correctable"), ("ue_count", "uncorrectable")] {
            let count = files.number(&format!("{FOLDER}/mc{controller}/{file}"))?;
            let help = format!("Memory errors that were {kind}.");
            page.add(&format!("node_edac_{kind}_errors_total"), &help, &[("controller", controller)], count);
        }
    }
    Some(())
}

pub(super) fn bonds(files: &Files, page: &mut Exposition) -> Option<()> {
    let read = |device: &str, file: &str| files.text(&format!("sys/class/net/{device}/{file}")).unwrap_or_default();
    for bond in files.text("sys/class/net/bonding_masters")?.split_whitespace() {
        let links = read(bond, "bonding/slaves");
        let up = links.split_whitespace().filter(|link| read(link, "bonding_slave/mii_status") == "up").count();
        let labels = [("master", bond)];
        page.add("node_bonding_slaves", "Links of the bond.", &labels, links.split_whitespace().count() as f64);
        page.add("node_bonding_active", "Links of the bond that are up.", &labels, up as f64);
    }
    Some(())
}

pub(super) fn raid(files: &Files, page: &mut Exposition) -> Option<()> {
    for (name, about) in files.text("proc/mdstat")?.split("\nmd").skip(1).filter_map(|array| array.split_once(" : ")) {
        let device = format!("md{name}");
        let signs = [("inactive", "inactive"), ("recovery", "recovering"), ("resync", "resync"), ("check", "check")];
        let current = signs.iter().find(|(word, _)| about.contains(word)).map_or("active", |(_, state)| *state);
        for state in signs.map(|(_, state)| state).into_iter().chain(["active"]) {
            let labels = [("device", device.as_str()), ("state", state)];
            page.add("node_md_state", "1 for the state of the array.", &labels, f64::from(state == current));
        }
        let count = |mark: &str| about.lines().next().unwrap_or_default().matches(mark).count() as f64;
        // Only an array with redundancy states its numbers of disks.
        let listed = if current == "inactive" { 0.0 } else { count("[") };
        let (required, active) = about.split_whitespace().find_map(disk_counts).unwrap_or((listed, listed));
        page.add("node_md_disks_required", "Disks of the complete array.", &[("device", &device)], required);
        for (state, disks) in [("active", active), ("failed", count("(F)")), ("spare", count("(S)"))] {
            page.add("node_md_disks", "Disks in each state.", &[("device", &device), ("state", state)], disks);
        }
    }
    Some(())
}

/// Parses `[REQUIRED/ACTIVE]`.
fn disk_counts(word: &str) -> Option<(f64, f64)> {
    let (required, active) = word.strip_prefix('[')?.strip_suffix(']')?.split_once('/')?;
    Some((required.parse().ok()?, active.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_hardware_shows_in_stored_metrics() {
        let root = tempfile::tempdir().unwrap();
        let files = Files::below(root.path());
        for (path, text) in [
            ("proc/mdstat", "Personalities : [raid1]\nmd0 : active raid1 b[1](F) a[0]\n  9 blocks [2/1] [U_]\n"),
            ("sys/class/hwmon/hwmon0/name", "k10temp"),
            ("sys/class/hwmon/hwmon0/temp1_input", "91500"),
            ("sys/class/hwmon/hwmon0/temp1_label", "Tctl"),
            ("sys/class/net/bonding_masters", "bond0"),
            ("sys/class/net/bond0/bonding/slaves", "a b"),
            ("sys/class/net/a/bonding_slave/mii_status", "up"),
            ("sys/class/power_supply/AC/online", "0"),
            ("sys/class/thermal/cooling_device0/cur_state", "2"),
            ("sys/devices/system/edac/mc/mc0/ce_count", "3"),
        ] {
            std::fs::create_dir_all(files.path(path).parent().unwrap()).unwrap();
            std::fs::write(files.path(path), text).unwrap();
        }
        let page = crate::exposition::of_host(&files, &engine::Roots::below(root.path())).0.to_string();
        for line in [
            r#"node_md_disks{device="md0",state="active"} 1"#,
            r#"node_md_disks{device="md0",state="failed"} 1"#,
            r#"node_md_state{device="md0",state="inactive"} 0"#,
            r#"node_hwmon_temp_celsius{chip="k10temp",sensor="temp1"} 91.5"#,
            r#"node_hwmon_sensor_label{chip="k10temp",label="tctl",sensor="temp1"} 1"#,
            r#"node_bonding_active{master="bond0"} 1"#,
            r#"node_power_supply_online{power_supply="AC"} 0"#,
            r#"node_cooling_device_cur_state{name="0"} 2"#,
            r#"node_edac_correctable_errors_total{controller="0"} 3"#,
        ] {
            assert!(page.lines().any(|found| found == line), "{line} is not in\n{page}");
            assert!(crate::select::can_exist(line.split('{').next().unwrap()), "{line}");
        }
    }
}
