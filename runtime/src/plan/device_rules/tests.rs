//! Tests the generated v1 lines and eBPF programs against simulations of the kernel.

use super::*;

fn device(allow: bool, kind: &str, major: Option<i64>, minor: Option<i64>, access: &str) -> LinuxDeviceCgroup {
    LinuxDeviceCgroup { allow, kind: Some(kind.to_owned()), major, minor, access: Some(access.to_owned()) }
}

fn one(kind: Kind, major: u32, minor: u32) -> Devices {
    Devices { major: Some(major), minor: Some(minor), kind }
}

/// Runs a device program as the kernel would.
fn run(program: &[u64], device: &Devices, access: Access) -> bool {
    let kind = if device.kind == Kind::Block { 1u64 } else { 2 };
    let context =
        [u64::from(access.bits()) << 16 | kind, u64::from(device.major.unwrap()), u64::from(device.minor.unwrap())];
    let mut registers = [0u64; 11];
    let mut at = 0usize;
    for _ in 0..program.len() + 1 {
        let bytes = program[at].to_le_bytes();
        let target = usize::from(bytes[1] & 15);
        let source = usize::from(bytes[1] >> 4);
        let offset = i16::from_le_bytes([bytes[2], bytes[3]]);
        let immediate = i32::from_le_bytes([bytes[4], bytes[5], bytes[6], bytes[7]]);
        at += 1;
        let low = |value: u64| u32::try_from(value & 0xffff_ffff).unwrap();
        match bytes[0] {
            0x61 => registers[target] = context[usize::try_from(offset).unwrap() / 4],
            0x4c => registers[target] = u64::from(low(registers[target] | registers[source])),
            0x64 => registers[target] = u64::from(low(registers[target] << immediate)),
            0xb7 => registers[target] = i64::from(immediate) as u64,
            0x57 => registers[target] &= i64::from(immediate) as u64,
            0x77 => registers[target] >>= immediate,
            0x56 if low(registers[target]) != immediate as u32 => at += usize::try_from(offset).unwrap(),
            0x16 if low(registers[target]) == immediate as u32 => at += usize::try_from(offset).unwrap(),
            0x46 if low(registers[target]) & immediate as u32 != 0 => at += usize::try_from(offset).unwrap(),
            0x05 => at += usize::try_from(offset).unwrap(),
            0x56 | 0x16 | 0x46 => {}
            0x95 => return registers[0] == 1,
            other => panic!("operation {other:#x}"),
        }
    }
    panic!("the program does not end");
}

/// A simulation of the kernel's cgroup v1 devices controller. As in the kernel, a write removes an
/// exception only if the device type and numbers match exactly.
#[derive(Default)]
struct KernelV1 {
    allow: bool,
    exceptions: Vec<(Devices, Access)>,
}

impl KernelV1 {
    fn write(&mut self, line: &Line) {
        if line.text == "a" {
            *self = Self { allow: line.allow, exceptions: Vec::new() };
            return;
        }
        let mut words = line.text.split(' ');
        let kind = if words.next() == Some("c") { Kind::Char } else { Kind::Block };
        let (major, minor) = words.next().unwrap().split_once(':').unwrap();
        let devices = Devices { major: major.parse().ok(), minor: minor.parse().ok(), kind };
        let access = Access::parse(words.next().unwrap()).unwrap();
        if line.allow == self.allow {
            for (_, has) in self.exceptions.iter_mut().filter(|(found, _)| *found == devices) {
                *has = has.minus(access);
            }
        } else {
            self.exceptions.push((devices, access));
        }
    }

    /// Returns `true` if the device may be accessed. `access` must be exactly one of read, write or
    /// mknod, because the kernel does not combine permissions from different rules.
    fn allows(&self, device: &Devices, access: Access) -> bool {
        let hit = self.exceptions.iter().any(|(devices, has)| devices.covers(device) && !has.and(access).is_empty());
        hit != self.allow
    }
}

#[test]
fn a_config_without_devices_denies_all_but_the_defaults() {
    let rules = rules(&[]).unwrap();
    assert!(allowed(&rules, &one(Kind::Char, 1, 3), Access::ALL));
    assert!(allowed(&rules, &one(Kind::Char, 136, 77), Access::READ));
    assert!(allowed(&rules, &one(Kind::Block, 8, 0), Access::MKNOD));
    assert!(!allowed(&rules, &one(Kind::Block, 8, 0), Access::READ));
    assert!(!allowed(&rules, &one(Kind::Char, 1, 1), Access::READ));
    assert!(allowed(&rules, &one(Kind::Char, 10, 200), Access::ALL), "/dev/net/tun");
}

#[test]
fn the_last_matching_rule_decides_each_access_alone() {
    let list = [device(true, "c", Some(10), None, "rw"), device(false, "c", Some(10), Some(5), "w")];
    let rules = rules(&list).unwrap();
    assert!(allowed(&rules, &one(Kind::Char, 10, 5), Access::READ));
    assert!(!allowed(&rules, &one(Kind::Char, 10, 5), Access::READ.or(Access::WRITE)));
    assert!(allowed(&rules, &one(Kind::Char, 10, 6), Access::READ.or(Access::WRITE)));
}

#[test]
fn a_rule_for_all_types_with_numbers_means_both_types() {
    let rules = rules(&[device(true, "a", Some(9), None, "r")]).unwrap();
    assert!(allowed(&rules, &one(Kind::Char, 9, 1), Access::READ));
    assert!(allowed(&rules, &one(Kind::Block, 9, 1), Access::READ));
    assert!(!allowed(&rules, &one(Kind::Block, 9, 1), Access::WRITE));
    assert!(!allowed(&rules, &one(Kind::Block, 8, 1), Access::READ));
}

#[test]
fn errors_name_the_invalid_rule_and_field() {
    for (list, text) in [
        (device(true, "x", None, None, "rwm"), "devices[0]: type \"x\""),
        (device(true, "c", Some(-2), None, "rwm"), "devices[0]: major \"-2\""),
        (device(true, "c", None, Some(1 << 40), "rwm"), "devices[0]: minor"),
        (device(true, "c", None, None, "rx"), "devices[0]: access \"rx\""),
    ] {
        let error = rules(&[list]).unwrap_err().to_string();
        assert!(error.contains(text), "{error}");
    }
}

#[test]
fn a_hole_in_a_wildcard_rule_is_rejected_on_v1() {
    let list = rules(&[device(true, "c", Some(10), None, "rwm"), device(false, "c", Some(10), Some(5), "w")]).unwrap();
    let error = Emulated::from_rules(&list).unwrap_err().to_string();
    assert!(error.contains("c 10:5 w") && error.contains("c 10:* rwm"), "{error}");
}

#[test]
fn a_wide_deny_takes_narrow_allows_with_it() {
    let list = rules(&[device(true, "c", Some(10), Some(5), "rwm"), device(false, "c", None, None, "rwm")]).unwrap();
    let state = Emulated::from_rules(&list).unwrap();
    assert!(state.transition(&state).is_empty());
    let fresh = Emulated::from_list("a *:* rwm\n").unwrap();
    assert!(!fresh.transition(&state).iter().any(|line| line.text.contains("10:5")));
}

#[test]
fn only_what_changes_is_written() {
    let before = Emulated::from_rules(&rules(&[device(true, "c", Some(10), Some(5), "rwm")]).unwrap()).unwrap();
    let after = Emulated::from_rules(
        &rules(&[device(true, "c", Some(10), Some(5), "r"), device(true, "b", Some(8), None, "r")]).unwrap(),
    )
    .unwrap();
    let lines = before.transition(&after);
    let text: Vec<String> =
        lines.iter().map(|line| format!("{}{}", if line.allow { '+' } else { '-' }, line.text)).collect();
    assert_eq!(text, ["-c 10:5 wm", "+b 8:* r"]);
}

#[test]
fn a_cgroup_that_allows_all_starts_over_with_a_deny() {
    let shown = Emulated::from_list("a *:* rwm\n").unwrap();
    let target = Emulated::from_rules(&rules(&[]).unwrap()).unwrap();
    let lines = shown.transition(&target);
    assert_eq!(lines[0], Line { allow: false, text: "a".to_owned() });
    assert_eq!(lines.len(), 1 + DEFAULTS.len());
}

#[test]
fn devices_list_is_read_back_and_compared() {
    let target = Emulated::from_rules(&rules(&[]).unwrap()).unwrap();
    let text = "c *:* m\nb *:* m\nc 1:3 rwm\nc 1:5 rwm\nc 1:7 rwm\nc 1:8 rwm\nc 1:9 rwm\nc 5:0 rwm\nc 5:2 rwm\nc 136:* rwm\nc 10:200 rwm\n";
    assert!(target.is_shown_by(&Emulated::from_list(text).unwrap()));
    assert!(!target.is_shown_by(&Emulated::from_list(&text.replace("c 1:9 rwm\n", "")).unwrap()));
    for line in ["x 1:3 rwm", "c 1 rwm", "c 1:3", "c 1:3 x", "c 1:3 "] {
        assert!(Emulated::from_list(line).is_err(), "{line}");
    }
}

/// A xorshift random number generator. Failing assertions print the seed, so that a failure can be
/// reproduced.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }
}

fn random_list(rng: &mut Rng) -> Vec<LinuxDeviceCgroup> {
    let number = |rng: &mut Rng| match rng.below(4) {
        0 => None,
        other => Some(i64::try_from(other).unwrap()),
    };
    (0..rng.below(9))
        .map(|_| {
            let kind = ["a", "b", "c"][usize::try_from(rng.below(3)).unwrap()];
            // Generate `rwm` more often than other permissions. The eBPF compiler combines adjacent
            // `rwm` rules, and that code should be tested too.
            let access = ["r", "w", "m", "rw", "rm", "wm", "rwm", "rwm", "rwm", "rwm"];
            let access = access[usize::try_from(rng.below(10)).unwrap()];
            device(rng.below(2) == 0, kind, number(rng), number(rng), access)
        })
        .collect()
}

#[test]
fn ebpf_and_v1_agree_with_the_reference_implementation() {
    let mut expressible = 0;
    for seed in 1..3000u64 {
        let mut rng = Rng(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
        let rules = rules(&random_list(&mut rng)).unwrap();
        let program = program(&rules);
        let fresh = Emulated::from_list("a *:* rwm").unwrap();
        let v1 = Emulated::from_rules(&rules).ok().map(|target| {
            let mut kernel = KernelV1 { allow: true, exceptions: Vec::new() };
            fresh.transition(&target).iter().for_each(|line| kernel.write(line));
            kernel
        });
        expressible += usize::from(v1.is_some());
        for kind in [Kind::Char, Kind::Block] {
            for numbers in 0..25u32 {
                let device = one(kind, numbers / 5, numbers % 5);
                for bits in 1..8 {
                    let expected = allowed(&rules, &device, Access(bits));
                    assert_eq!(
                        run(&program, &device, Access(bits)),
                        expected,
                        "seed {seed}: {device} {}",
                        Access(bits)
                    );
                    if let Some(kernel) = v1.as_ref().filter(|_| bits.is_power_of_two()) {
                        assert_eq!(
                            kernel.allows(&device, Access(bits)),
                            expected,
                            "seed {seed}: v1 {device} {}",
                            Access(bits)
                        );
                    }
                }
            }
        }
    }
    assert!(expressible > 500, "{expressible} of 2999 were expressible in v1");
}

#[test]
fn adjacent_rules_share_comparisons() {
    let jumps = |program: &[u64]| program.iter().filter(|one| one.to_le_bytes()[0] & 7 == 6).count();
    assert_eq!(jumps(&program(&rules(&[]).unwrap())), 11, "ten comparisons for nine rules, one for two");
}

#[test]
fn numbers_that_overflow_a_dev_t_match_no_other_device() {
    for (major, minor) in [(4096 + 8, 1), (0, 8 << 20 | 1)] {
        let program = program(&rules(&[device(true, "b", Some(major), Some(minor), "rwm")]).unwrap());
        assert!(!run(&program, &one(Kind::Block, 8, 1), Access::READ), "{major}:{minor}");
    }
}

#[test]
fn no_instruction_follows_rules_that_cover_everything() {
    let all = |kind| device(true, kind, None, None, "rwm");
    let covered = program(&rules(&[device(false, "c", Some(7), None, "r"), all("b"), all("c")]).unwrap());
    assert_eq!(covered, program(&rules(&[all("a")]).unwrap()));
}
