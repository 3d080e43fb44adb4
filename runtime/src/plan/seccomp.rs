//! Compiles `linux.seccomp` to a classic BPF [`Filter`] that does a binary search on the system
//! call number.
//!
//! The verdicts match those of libseccomp as runc uses it (runtime-spec config-linux.md,
//! "Seccomp"):
//!
//! - The first unconditional rule for a call overrides all its other rules.
//! - All conditions of a rule must hold. If two test the same argument, each becomes a separate
//!   rule instead.
//! - If several conditional rules match, the first in the profile wins.
//! - 32-bit architectures compare only the low half of an argument.
//! - Rules with the default action are skipped. Unknown call names are skipped and reported.
//! - Calls numbered above all those in the profile return ENOSYS, unless the default action lets
//!   them through. This allows programs to fall back to older calls.
//! - A call from an unlisted architecture kills the thread.

mod arch;
mod emit;
#[cfg(test)]
mod machine;
mod table;

use std::collections::BTreeMap;
use std::ops::Range;

use libc::sock_filter;
use oci::spec::{LinuxSeccomp, LinuxSeccompArg};

pub use arch::Arch;
use emit::{Section, Verdict};

/// Maximum number of instructions that the kernel accepts in a seccomp filter (`BPF_MAXINSNS`).
const INSTRUCTIONS_MAX: usize = 4096;

/// Action names and their filter return values, without the errno part. See seccomp(2).
pub const ACTIONS: [(&str, u32); 9] = [
    ("SCMP_ACT_KILL", 0x0000_0000),
    ("SCMP_ACT_KILL_PROCESS", 0x8000_0000),
    ("SCMP_ACT_KILL_THREAD", 0x0000_0000),
    ("SCMP_ACT_TRAP", 0x0003_0000),
    ("SCMP_ACT_ERRNO", ERRNO),
    ("SCMP_ACT_TRACE", TRACE),
    ("SCMP_ACT_ALLOW", ALLOW),
    ("SCMP_ACT_LOG", LOG),
    ("SCMP_ACT_NOTIFY", NOTIFY),
];

const ERRNO: u32 = 0x0005_0000;
const TRACE: u32 = 0x7ff0_0000;
const LOG: u32 = 0x7ffc_0000;
const ALLOW: u32 = 0x7fff_0000;
const NOTIFY: u32 = 0x7fc0_0000;
const KILL_THREAD: u32 = 0;

/// Maps the `SCMP_CMP_*` names used in a seccomp profile to comparison operators.
pub const OPERATORS: [(&str, Operator); 7] = [
    ("SCMP_CMP_NE", Operator::NotEqual),
    ("SCMP_CMP_LT", Operator::Less),
    ("SCMP_CMP_LE", Operator::LessOrEqual),
    ("SCMP_CMP_EQ", Operator::Equal),
    ("SCMP_CMP_GE", Operator::GreaterOrEqual),
    ("SCMP_CMP_GT", Operator::Greater),
    ("SCMP_CMP_MASKED_EQ", Operator::MaskedEqual),
];

/// Maps the filter flag names used in a seccomp profile to their bit values. See seccomp(2).
pub const FLAGS: [(&str, u32); 4] = [
    ("SECCOMP_FILTER_FLAG_TSYNC", 1),
    ("SECCOMP_FILTER_FLAG_LOG", 2),
    ("SECCOMP_FILTER_FLAG_SPEC_ALLOW", SPEC_ALLOW),
    ("SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV", WAIT_KILLABLE),
];

const TSYNC: u32 = 1;
const SPEC_ALLOW: u32 = 4;
const NEW_LISTENER: u32 = 8;
const TSYNC_ESRCH: u32 = 16;
const WAIT_KILLABLE: u32 = 32;

/// System calls for which a seccomp profile may not use `SCMP_ACT_NOTIFY`.
///
/// After installing the filter, the container process calls `sendmsg` to pass the notification
/// descriptor on to the seccomp agent. If the filter intercepted that call, it would wait forever
/// for an agent that does not have the descriptor yet. `write` is rejected only for compatibility
/// with runc.
///
/// Fetching the descriptor with pidfd_getfd(2) would avoid the `sendmsg`, but a rootless parent may
/// not use that call on a non-dumpable child.
const BEFORE_HAND_OVER: [&str; 2] = ["sendmsg", "write"];

/// A comparison operator for a system call argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operator {
    NotEqual,
    Less,
    LessOrEqual,
    Equal,
    GreaterOrEqual,
    Greater,
    /// Matches if `(argument & value) == valueTwo`, where `value` and `valueTwo` come from the
    /// seccomp rule.
    MaskedEqual,
}

/// A comparison of one system call argument with a constant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Condition {
    index: u8,
    operator: Operator,
    value: u64,
    /// The mask applied to the argument. All ones except for `MaskedEqual`.
    mask: u64,
}

/// A compiled profile.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Filter {
    /// The program for seccomp(2).
    pub program: Vec<sock_filter>,
    /// The flags for seccomp(2).
    pub flags: u32,
    /// True if the profile uses `SCMP_ACT_NOTIFY`. Installing the filter then returns a descriptor
    /// on which a seccomp agent receives the intercepted calls.
    pub notify: bool,
    /// Unknown system call names that were skipped.
    pub unknown: Vec<String>,
}

/// An error in a seccomp profile.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SeccompError {
    /// An unknown action, operator, flag or architecture.
    #[error("linux.seccomp.{field}: unknown {what} {value:?}")]
    Unknown {
        /// The field's path below `linux.seccomp`.
        field: String,
        /// The kind of value, such as `action`.
        what: &'static str,
        value: String,
    },
    /// An invalid value or combination of settings.
    #[error("linux.seccomp.{field}: {reason}")]
    Invalid {
        /// The field's path below `linux.seccomp`.
        field: String,
        reason: String,
    },
    /// The host's architecture has no system call table.
    #[error("seccomp is not supported on this architecture")]
    Host,
    /// The program exceeds the kernel's instruction limit.
    #[error(
        "the seccomp filter has {found} instructions, the kernel accepts {INSTRUCTIONS_MAX}; name fewer calls or architectures"
    )]
    TooLong { found: usize },
}

/// Compiles a seccomp profile to a BPF filter. The filter covers the `host` architecture and any
/// others that the profile lists.
pub fn compile(profile: &LinuxSeccomp, host: Arch) -> Result<Filter, SeccompError> {
    let default = action("defaultAction", &profile.default_action, profile.default_errno_ret)?;
    if default == NOTIFY {
        return Err(invalid("defaultAction", "SCMP_ACT_NOTIFY cannot be used as default action"));
    }
    let rules = Rules::read(profile, default)?;
    let mut sections: BTreeMap<u32, Vec<Section>> = BTreeMap::new();
    for arch in architectures(profile, host)? {
        sections.entry(arch.audit()).or_default().push(rules.section(
            arch,
            default,
            needs_enosys_rule(profile, default),
        ));
    }
    let program = emit::program(&sections, default, host);
    if program.len() > INSTRUCTIONS_MAX {
        return Err(SeccompError::TooLong { found: program.len() });
    }
    if rules.notify && profile.listener_path.as_deref().unwrap_or("").is_empty() {
        return Err(invalid("listenerPath", "SCMP_ACT_NOTIFY needs the path of an agent's socket"));
    }
    Ok(Filter { program, flags: flags(profile, rules.notify)?, notify: rules.notify, unknown: rules.unknown })
}

/// Returns `true` if the filter needs an extra rule that returns ENOSYS for system calls numbered
/// above all those in the profile. As in runc, the rule is omitted if the default action lets calls
/// through or already returns ENOSYS.
fn needs_enosys_rule(profile: &LinuxSeccomp, default: u32) -> bool {
    let passes = matches!(default & 0xffff_0000, ALLOW | LOG | TRACE);
    !passes && profile.default_errno_ret != Some(enosys())
}

fn enosys() -> u32 {
    libc::ENOSYS.unsigned_abs()
}

fn architectures(profile: &LinuxSeccomp, host: Arch) -> Result<Vec<Arch>, SeccompError> {
    let mut found = vec![host];
    for (index, name) in profile.architectures.iter().enumerate() {
        let arch = Arch::parse(name).ok_or_else(|| SeccompError::Unknown {
            field: format!("architectures[{index}]"),
            what: "architecture",
            value: name.clone(),
        })?;
        if arch.is_little_endian() != host.is_little_endian() {
            return Err(invalid(
                &format!("architectures[{index}]"),
                format!("{name} has another byte order than this host"),
            ));
        }
        if !found.contains(&arch) {
            found.push(arch);
        }
    }
    Ok(found)
}

fn flags(profile: &LinuxSeccomp, notify: bool) -> Result<u32, SeccompError> {
    // If the seccomp profile has no `flags` field, default to `SECCOMP_FILTER_FLAG_SPEC_ALLOW`, as
    // runc does. An empty `flags` list means no flags.
    let mut bits = if profile.flags.is_none() { SPEC_ALLOW } else { 0 };
    for (index, name) in profile.flags.iter().flatten().enumerate() {
        let known = FLAGS.iter().find(|(known, _)| known == name);
        bits |= known.map(|(_, bit)| *bit).ok_or_else(|| SeccompError::Unknown {
            field: format!("flags[{index}]"),
            what: "flag",
            value: name.clone(),
        })?;
    }
    if !notify {
        // The profile does not use `SCMP_ACT_NOTIFY`, so the filter has no notification listener.
        // Drop the WAIT_KILLABLE_RECV flag, because the kernel rejects it without one.
        return Ok(bits & !WAIT_KILLABLE);
    }
    // The kernel accepts the TSYNC and NEW_LISTENER flags together only if TSYNC_ESRCH is set too.
    // Without that flag, a positive return value would be ambiguous: it could be the listener
    // descriptor or the id of a thread that failed to synchronize.
    let esrch = if bits & TSYNC != 0 { TSYNC_ESRCH } else { 0 };
    Ok(bits | NEW_LISTENER | esrch)
}

fn invalid(field: &str, reason: impl Into<String>) -> SeccompError {
    SeccompError::Invalid { field: field.to_owned(), reason: reason.into() }
}

/// Returns the filter's return value for an action.
fn action(field: &str, name: &str, errno: Option<u32>) -> Result<u32, SeccompError> {
    let known = ACTIONS.iter().find(|(known, _)| *known == name);
    let Some((_, value)) = known else {
        return Err(SeccompError::Unknown { field: field.to_owned(), what: "action", value: name.to_owned() });
    };
    match (*value, errno) {
        (ERRNO | TRACE, Some(errno)) if errno > 0xffff => Err(invalid(field, format!("errno {errno} is out of range"))),
        (ERRNO | TRACE, errno) => Ok(value | errno.unwrap_or(libc::EPERM.unsigned_abs())),
        (_, Some(errno)) => Err(invalid(field, format!("{name} takes no errno, but {errno} is given"))),
        (_, None) => Ok(*value),
    }
}

/// The parsed rules of a seccomp profile. They are parsed once and then used to generate the filter
/// code for each architecture.
struct Rules<'a> {
    rules: Vec<Rule<'a>>,
    unknown: Vec<String>,
    notify: bool,
}

struct Rule<'a> {
    /// The system calls that this rule names, each with its number on every architecture.
    calls: Vec<(&'a str, &'static [i32; table::COLUMNS])>,
    value: u32,
    /// The argument conditions. The rule matches if all conditions in any one inner list hold.
    /// Empty if the rule is unconditional.
    conditions: Vec<Vec<Condition>>,
    /// True if the rule's action equals the profile's default action, so no filter code is
    /// generated for it. Its system calls still count as known to the profile. That matters because
    /// the filter returns ENOSYS for numbers above the highest known call.
    redundant: bool,
}

impl<'a> Rules<'a> {
    fn read(profile: &'a LinuxSeccomp, default: u32) -> Result<Self, SeccompError> {
        let mut all = Self { rules: Vec::with_capacity(profile.syscalls.len()), unknown: Vec::new(), notify: false };
        for (index, rule) in profile.syscalls.iter().enumerate() {
            let field = format!("syscalls[{index}]");
            let value = action(&format!("{field}.action"), &rule.action, rule.errno_ret)?;
            if rule.names.is_empty() {
                return Err(invalid(&field, "names must not be empty"));
            }
            if value == NOTIFY {
                if let Some(name) = rule.names.iter().find(|name| BEFORE_HAND_OVER.contains(&name.as_str())) {
                    let reason = format!(
                        "SCMP_ACT_NOTIFY cannot be used for the {name} syscall: the agent would be asked before it has its descriptor"
                    );
                    return Err(invalid(&field, reason));
                }
                all.notify = true;
            }
            let conditions = conditions(&field, &rule.args)?;
            let mut calls = Vec::with_capacity(rule.names.len());
            let mut last = 0;
            for name in &rule.names {
                match table::find(name, last) {
                    Some(row) => {
                        calls.push((name.as_str(), &table::SYSCALLS[row].1));
                        last = row;
                    }
                    None => all.unknown.push(name.clone()),
                }
            }
            all.rules.push(Rule { calls, value, conditions, redundant: value == default });
        }
        Ok(all)
    }

    fn section(&self, arch: Arch, default: u32, enosys_rule: bool) -> Section {
        let column = arch.column();
        let multiplexes = arch.multiplexes();
        // Build a list with one entry per system call per rule: (call number, rule index, sub-call
        // number). The sub-call number is set only for calls made through `socketcall` or `ipc`.
        // Sorting it keeps the rules of each call in profile order.
        let mut mentions: Vec<(u32, usize, Option<u32>)> = Vec::with_capacity(512);
        let mut newest = 0;
        for (index, rule) in self.rules.iter().enumerate() {
            for (name, numbers) in &rule.calls {
                let number = u32::try_from(numbers[column]).ok();
                let multiplexed = if multiplexes { arch.multiplexed(name) } else { None };
                if let Some(number) = number.filter(|_| multiplexed.is_none()) {
                    newest = newest.max(number);
                }
                if rule.redundant {
                    continue;
                }
                mentions.extend(number.map(|number| (number, index, None)));
                mentions.extend(multiplexed.map(|(call, selector)| (call, index, Some(selector))));
            }
        }
        mentions.sort_unstable_by_key(|(number, index, _)| u64::from(*number) << 32 | *index as u64);
        // Neighbouring calls mostly share a verdict. Ranges of them take a tenth of the memory.
        let mut calls: Vec<(Range<u32>, Verdict)> = Vec::new();
        for same in mentions.chunk_by(|one, next| one.0 == next.0) {
            let number = same[0].0;
            let verdict = self.verdict(same);
            match calls.last_mut() {
                Some((range, last)) if range.end == number && *last == verdict => range.end += 1,
                _ => calls.push((number..number + 1, verdict)),
            }
        }
        let newest = Some(newest).filter(|newest| enosys_rule && *newest > 0);
        Section { arch, calls, default, newest }
    }

    /// Combines all rules that name one system call into the filter's decision for that call.
    fn verdict(&self, mentions: &[(u32, usize, Option<u32>)]) -> Verdict {
        let mut all = Vec::new();
        for (_, index, selector) in mentions {
            let rule = &self.rules[*index];
            let through = selector.map(|selector| selected(&rule.conditions, selector));
            let conditions = through.as_ref().unwrap_or(&rule.conditions);
            if conditions.is_empty() {
                return Verdict::Always(rule.value);
            }
            for one in conditions {
                if !all.iter().any(|(known, _)| known == one) {
                    all.push((one.clone(), rule.value));
                }
            }
        }
        Verdict::Conditional(all)
    }
}

/// Adapts a seccomp rule to a call that is made indirectly through socketcall(2) or ipc(2). Their
/// first argument selects the real call, so the rule gets the condition that argument 0 equals
/// `selector`.
///
/// Conditions on the other arguments are kept unchanged, as in libseccomp, even though `socketcall`
/// and `ipc` pass those arguments differently.
fn selected(conditions: &[Vec<Condition>], selector: u32) -> Vec<Vec<Condition>> {
    let first = Condition { index: 0, operator: Operator::Equal, value: u64::from(selector), mask: u64::MAX };
    if conditions.is_empty() {
        return vec![vec![first]];
    }
    let with = |rule: &Vec<Condition>| {
        let others = rule.iter().filter(|condition| condition.index != 0).copied();
        std::iter::once(first).chain(others).collect()
    };
    conditions.iter().map(with).collect()
}

fn conditions(field: &str, args: &[LinuxSeccompArg]) -> Result<Vec<Vec<Condition>>, SeccompError> {
    if args.is_empty() {
        return Ok(Vec::new());
    }
    let mut all = Vec::with_capacity(args.len());
    for (index, arg) in args.iter().enumerate() {
        all.push(condition(&format!("{field}.args[{index}]"), arg)?);
    }
    let twice = (0..all.len()).any(|at| all[..at].iter().any(|before| before.index == all[at].index));
    Ok(if twice { all.into_iter().map(|one| vec![one]).collect() } else { vec![all] })
}

fn condition(field: &str, arg: &LinuxSeccompArg) -> Result<Condition, SeccompError> {
    let index = u8::try_from(arg.index).ok().filter(|index| *index < 6);
    let index = index.ok_or_else(|| invalid(field, format!("a call has arguments 0 to 5, not {}", arg.index)))?;
    let known = OPERATORS.iter().find(|(name, _)| *name == arg.op);
    let Some((_, operator)) = known else {
        return Err(SeccompError::Unknown { field: format!("{field}.op"), what: "operator", value: arg.op.clone() });
    };
    let (value, mask) = match operator {
        Operator::MaskedEqual => (arg.value_two & arg.value, arg.value),
        _ => (arg.value, u64::MAX),
    };
    Ok(Condition { index, operator: *operator, value, mask })
}

#[cfg(test)]
mod tests;
