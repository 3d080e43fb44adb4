//! Generates BPF instructions from per-call verdicts.
//!
//! Each architecture's call numbers are split into intervals with one verdict each. A balanced tree
//! of `>=` comparisons finds the interval, and its leaf tests the argument conditions. See the
//! kernel's Documentation/userspace-api/seccomp_filter.rst and Documentation/networking/filter.rst.

use std::collections::BTreeMap;
use std::ops::Range;

use libc::sock_filter;

use super::{Arch, Condition, ERRNO, KILL_THREAD, Operator, enosys};

// Classic BPF opcodes, composed from the constants in `include/uapi/linux/bpf_common.h`.
const LOAD: u16 = 0x20;
const JUMP: u16 = 0x05;
const JUMP_EQUAL: u16 = 0x15;
const JUMP_GREATER: u16 = 0x25;
const JUMP_NOT_LESS: u16 = 0x35;
const AND: u16 = 0x54;
const RETURN: u16 = 0x06;

// Byte offsets of the system call number, the architecture and the first argument in
// `struct seccomp_data`.
const NUMBER_AT: u32 = 0;
const ARCH_AT: u32 = 4;
const ARGUMENTS_AT: u32 = 16;

/// The bit that is set in every system call number of the x32 ABI (`__X32_SYSCALL_BIT`).
const X32_BIT: u32 = 0x4000_0000;

/// The filter's decision for one system call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Verdict {
    Always(u32),
    /// A list of (argument conditions, action) pairs. The filter returns the action of the first
    /// pair whose conditions all hold.
    Conditional(Vec<(Vec<Condition>, u32)>),
}

/// The part of a seccomp filter that handles the system calls of one architecture.
#[derive(Debug)]
pub(super) struct Section {
    pub(super) arch: Arch,
    /// Ranges of call numbers with their verdicts, in ascending order.
    pub(super) calls: Vec<(Range<u32>, Verdict)>,
    pub(super) default: u32,
    /// The highest system call number in the profile. The filter returns ENOSYS for higher numbers.
    /// If `None`, they get the default action instead.
    pub(super) newest: Option<u32>,
}

/// Emits the complete BPF program. `sections` groups the per-architecture rules by `AUDIT_ARCH_*`
/// value. Only x86_64 and x32 share a value.
pub(super) fn program(sections: &BTreeMap<u32, Vec<Section>>, default: u32, host: Arch) -> Vec<sock_filter> {
    let mut code = vec![load(ARCH_AT)];
    // Test the host's architecture first, since it is the common case.
    let others = sections.iter().filter(|(audit, _)| **audit != host.audit());
    for (audit, sections) in sections.get_key_value(&host.audit()).into_iter().chain(others) {
        let body = body(sections, default);
        // If the architecture matches, skip the next instruction and run this architecture's code.
        // Otherwise that instruction jumps over the code. It is a separate, unconditional jump
        // because a conditional one can skip at most 255 instructions.
        code.push(instruction(JUMP_EQUAL, 1, 0, *audit));
        code.push(jump(body.len()));
        code.extend(body);
    }
    code.push(ret(KILL_THREAD));
    code
}

fn body(sections: &[Section], default: u32) -> Vec<sock_filter> {
    let mut code = vec![load(NUMBER_AT)];
    let x32 = sections.iter().find(|section| section.arch.is_x32());
    let plain = sections.iter().find(|section| !section.arch.is_x32());
    match (plain, x32) {
        (Some(plain), None) if plain.arch == Arch::X86_64 => {
            code.extend(tree(&intervals(plain, 0, Some(X32_BIT)), plain.arch, default))
        }
        (Some(plain), None) => code.extend(tree(&intervals(plain, 0, None), plain.arch, default)),
        (plain, Some(x32)) => {
            let low = match plain {
                Some(plain) => tree(&intervals(plain, 0, None), plain.arch, default),
                None => vec![ret(KILL_THREAD)],
            };
            code.push(instruction(JUMP_NOT_LESS, 0, 1, X32_BIT));
            code.push(jump(low.len()));
            code.extend(low);
            code.extend(tree(&intervals(x32, X32_BIT, None), x32.arch, default));
        }
        (None, None) => code.push(ret(default)),
    }
    code
}

/// Splits the system call numbers into ranges for which the filter makes the same decision. Returns
/// each range as (first number, decision).
///
/// `base` is an offset added to every call number, as the x32 ABI needs. `foreign` is the first
/// call number of an ABI that the profile does not allow, such as x32 on x86_64.
fn intervals(section: &Section, base: u32, foreign: Option<u32>) -> Vec<(u32, Verdict)> {
    let mut found: Vec<(u32, Verdict)> = Vec::new();
    let mut push = |start: u32, verdict: Verdict| match found.last_mut() {
        Some((_, last)) if *last == verdict => {}
        Some((at, last)) if *at == start => *last = verdict,
        _ => found.push((start, verdict)),
    };
    let mut next = 0;
    for (range, verdict) in &section.calls {
        let number = range.start + base;
        if number > next {
            push(next, Verdict::Always(section.default));
        }
        push(number, verdict.clone());
        next = range.end + base;
    }
    match section.newest {
        Some(newest) => {
            // `newest` is the highest system call number that the profile names. Calls up to that
            // number that have no rule get the default action. Higher numbers get ENOSYS.
            if newest + base >= next {
                push(next, Verdict::Always(section.default));
            }
            push((newest + base + 1).max(next), Verdict::Always(ERRNO | enosys()));
        }
        None => {
            push(next, Verdict::Always(section.default));
            if let Some(foreign) = foreign {
                push(foreign, Verdict::Always(KILL_THREAD));
                // System call number -1 lies in the range of the forbidden x32 ABI, which would
                // kill the thread. Apply the default action instead, because a ptrace tracer sets
                // that number to skip a call.
                push(u32::MAX, Verdict::Always(section.default));
            }
        }
    }
    found
}

fn tree(intervals: &[(u32, Verdict)], arch: Arch, default: u32) -> Vec<sock_filter> {
    let mut code = ReverseEmitter { code: Vec::with_capacity(2 * intervals.len()), answers: Vec::new(), arch, default };
    let entry = code.tree(&spans(intervals));
    if entry + 1 != code.code.len() {
        code.leap(entry);
    }
    code.code.reverse();
    code.code
}

/// An interval of call numbers, in which a few single numbers have another return value.
///
/// Such a hole costs one comparison, where an interval of its own would cost two. The kernel's time
/// to compile a filter grows with its length.
struct Span<'a> {
    start: u32,
    verdict: &'a Verdict,
    /// Pairs of (call number, return value).
    holes: Vec<(u32, u32)>,
}

/// Maximum number of holes in one span. They are tested one after the other.
const HOLES_MAX: usize = 4;

fn spans(mut intervals: &[(u32, Verdict)]) -> Vec<Span<'_>> {
    let mut found = Vec::new();
    while let [(start, verdict), rest @ ..] = intervals {
        let mut holes = Vec::new();
        intervals = rest;
        while let [(number, Verdict::Always(value)), (end, after), rest @ ..] = intervals
            && number.checked_add(1) == Some(*end)
            && after == verdict
            && holes.len() < HOLES_MAX
        {
            holes.push((*number, *value));
            intervals = rest;
        }
        found.push(Span { start: *start, verdict, holes });
    }
    found
}

/// Maximum distance of a conditional jump, in instructions.
const REACH: usize = 255;

/// A builder that emits instructions in reverse, so that the target of each forward jump already
/// exists. Positions count from the end of the program.
struct ReverseEmitter {
    code: Vec<sock_filter>,
    /// Pairs of (return value, position of the most recent instruction that returns it). Nearby
    /// comparisons jump to that instruction instead of emitting a duplicate.
    answers: Vec<(u32, usize)>,
    arch: Arch,
    default: u32,
}

impl ReverseEmitter {
    fn push(&mut self, instruction: sock_filter) -> usize {
        self.code.push(instruction);
        self.code.len() - 1
    }

    /// Returns the jump offset from the next instruction to be emitted to the instruction at index
    /// `place`.
    fn distance(&self, place: usize) -> usize {
        self.code.len() - place - 1
    }

    fn leap(&mut self, place: usize) -> usize {
        self.push(jump(self.distance(place)))
    }

    fn answer(&mut self, value: u32) -> usize {
        match self.answers.iter_mut().find(|(known, _)| *known == value) {
            // An instruction that returns `value` was already emitted. Reuse it only if it is less
            // than half the maximum jump distance (`REACH`) away. More instructions may be emitted
            // before the caller adds its jump, and the target should still be in range then.
            Some((_, place)) if self.code.len() - *place < REACH / 2 => *place,
            Some((_, place)) => {
                *place = self.code.len();
                self.push(ret(value))
            }
            None => {
                self.answers.push((value, self.code.len()));
                self.push(ret(value))
            }
        }
    }

    fn tree(&mut self, spans: &[Span<'_>]) -> usize {
        match spans {
            [] => self.answer(self.default),
            [span] => {
                let mut next = self.verdict(span.verdict);
                for (number, value) in &span.holes {
                    let answer = self.answer(*value);
                    next = self.branch(JUMP_EQUAL, *number, answer, next);
                }
                next
            }
            _ => {
                let (low, high) = spans.split_at(spans.len() / 2);
                let right = self.tree(high);
                let left = self.tree(low);
                self.branch(JUMP_NOT_LESS, high[0].start, right, left)
            }
        }
    }

    fn verdict(&mut self, verdict: &Verdict) -> usize {
        match verdict {
            Verdict::Always(value) => self.answer(*value),
            Verdict::Conditional(rules) => {
                if let Some(entry) = self.ranges(rules) {
                    return entry;
                }
                self.push(ret(self.default));
                for (conditions, value) in rules.iter().rev() {
                    self.code.extend(rule(conditions, *value, self.arch).into_iter().rev());
                }
                self.code.len() - 1
            }
        }
    }

    /// Emits several rules as one search over the ranges of an argument, which is much shorter than
    /// one test per rule. Returns `None` unless each rule only compares that argument, unmasked,
    /// with a 32-bit constant.
    fn ranges(&mut self, rules: &[(Vec<Condition>, u32)]) -> Option<usize> {
        let [(first, _), _, ..] = rules else { return None };
        let index = first.first()?.index;
        let mut starts = vec![0];
        for (conditions, _) in rules {
            let [condition] = conditions.as_slice() else { return None };
            let constant = u32::try_from(condition.value).ok()?;
            if condition.index != index || condition.mask != u64::MAX {
                return None;
            }
            // A comparison changes its result only at the constant or right after it.
            for start in [constant, constant.saturating_add(1)] {
                if let Err(at) = starts.binary_search(&start) {
                    starts.insert(at, start);
                }
            }
        }
        let default = self.default;
        let action = |argument: u64| {
            let matches = |(conditions, _): &&(Vec<Condition>, u32)| holds(&conditions[0], argument);
            rules.iter().find(matches).map_or(default, |(_, value)| *value)
        };
        let mut intervals: Vec<_> = starts.iter().map(|&at| (at, Verdict::Always(action(at.into())))).collect();
        intervals.dedup_by(|next, one| next.1 == one.1);
        let search = self.tree(&spans(&intervals));
        if search + 1 != self.code.len() {
            self.leap(search);
        }
        let (low_at, high_at) = argument_at(index, self.arch);
        let low = self.push(load(low_at));
        if !self.arch.is_wide() {
            return Some(low);
        }
        // An argument with a high half is greater than every constant.
        let greater = self.answer(action(u64::MAX));
        self.branch(JUMP_EQUAL, 0, low, greater);
        Some(self.push(load(high_at)))
    }

    /// Emits a comparison with `number` that continues at `yes` or `no`.
    fn branch(&mut self, comparison: u16, number: u32, mut yes: usize, mut no: usize) -> usize {
        // A conditional BPF jump can skip at most `REACH` instructions. For a more distant target,
        // `leap` emits an unconditional jump to use as a trampoline. `yes` is compared with `>=`,
        // because a trampoline for `no` would put it one instruction further away.
        if self.distance(yes) >= REACH {
            yes = self.leap(yes);
        }
        if self.distance(no) > REACH {
            no = self.leap(no);
        }
        let distance = |place| u8::try_from(self.distance(place)).expect("distant targets use a trampoline");
        let yes = distance(yes);
        let no = distance(no);
        self.push(instruction(comparison, yes, no, number))
    }
}

/// Returns true if `argument` satisfies an unmasked condition.
fn holds(condition: &Condition, argument: u64) -> bool {
    match condition.operator {
        Operator::Equal | Operator::MaskedEqual => argument == condition.value,
        Operator::NotEqual => argument != condition.value,
        Operator::Greater => argument > condition.value,
        Operator::GreaterOrEqual => argument >= condition.value,
        Operator::Less => argument < condition.value,
        Operator::LessOrEqual => argument <= condition.value,
    }
}

/// Returns the offsets of the low and the high half of an argument in `struct seccomp_data`.
fn argument_at(index: u8, arch: Arch) -> (u32, u32) {
    let at = ARGUMENTS_AT + 8 * u32::from(index);
    if arch.is_little_endian() { (at, at + 4) } else { (at + 4, at) }
}

/// A jump target: the next instruction, the next condition or the next rule.
#[derive(Clone, Copy, PartialEq, Eq)]
enum To {
    On,
    Holds,
    Fails,
}

/// Emits a rule's conditions and its return instruction. A failed condition jumps past the return.
fn rule(conditions: &[Condition], value: u32, arch: Arch) -> Vec<sock_filter> {
    let blocks: Vec<Vec<(sock_filter, To, To)>> = conditions.iter().map(|one| condition(one, arch)).collect();
    let total: usize = blocks.iter().map(Vec::len).sum();
    let mut code = Vec::with_capacity(total + 1);
    let mut end_of_block = 0;
    for block in blocks {
        end_of_block += block.len();
        for (mut step, yes, no) in block {
            let behind = code.len() + 1;
            let distance = |to| {
                let target = match to {
                    To::On => behind,
                    To::Holds => end_of_block,
                    To::Fails => total + 1,
                };
                u8::try_from(target - behind).expect("six conditions are at most 36 instructions")
            };
            if step.code & 0x07 == JUMP {
                (step.jt, step.jf) = (distance(yes), distance(no));
            }
            code.push(step);
        }
    }
    code.push(ret(value));
    code
}

/// Emits one condition with symbolic jump targets. 64-bit arguments are compared in two halves,
/// high half first.
fn condition(condition: &Condition, arch: Arch) -> Vec<(sock_filter, To, To)> {
    use To::{Fails, Holds, On};
    let (low_at, high_at) = argument_at(condition.index, arch);
    let (low, high) = halves(condition.value);
    let (low_mask, high_mask) = halves(condition.mask);
    let mut steps = Vec::with_capacity(6);
    if arch.is_wide() {
        steps.push((load(high_at), On, On));
        if high_mask != u32::MAX {
            steps.push((instruction(AND, 0, 0, high_mask), On, On));
        }
        match condition.operator {
            Operator::Equal | Operator::MaskedEqual => steps.push((test(JUMP_EQUAL, high), On, Fails)),
            Operator::NotEqual => steps.push((test(JUMP_EQUAL, high), On, Holds)),
            Operator::Greater | Operator::GreaterOrEqual => {
                steps.push((test(JUMP_GREATER, high), Holds, On));
                steps.push((test(JUMP_EQUAL, high), On, Fails));
            }
            Operator::Less | Operator::LessOrEqual => {
                steps.push((test(JUMP_GREATER, high), Fails, On));
                steps.push((test(JUMP_EQUAL, high), On, Holds));
            }
        }
    }
    steps.push((load(low_at), On, On));
    if low_mask != u32::MAX {
        steps.push((instruction(AND, 0, 0, low_mask), On, On));
    }
    steps.push(match condition.operator {
        Operator::Equal | Operator::MaskedEqual => (test(JUMP_EQUAL, low), Holds, Fails),
        Operator::NotEqual => (test(JUMP_EQUAL, low), Fails, Holds),
        Operator::Greater => (test(JUMP_GREATER, low), Holds, Fails),
        Operator::GreaterOrEqual => (test(JUMP_NOT_LESS, low), Holds, Fails),
        Operator::Less => (test(JUMP_NOT_LESS, low), Fails, Holds),
        Operator::LessOrEqual => (test(JUMP_GREATER, low), Fails, Holds),
    });
    steps
}

#[expect(clippy::cast_possible_truncation, reason = "the two halves are what is wanted")]
fn halves(value: u64) -> (u32, u32) {
    (value as u32, (value >> 32) as u32)
}

fn instruction(code: u16, jt: u8, jf: u8, k: u32) -> sock_filter {
    sock_filter { code, jt, jf, k }
}

fn test(code: u16, k: u32) -> sock_filter {
    instruction(code, 0, 0, k)
}

fn load(at: u32) -> sock_filter {
    instruction(LOAD, 0, 0, at)
}

fn jump(distance: usize) -> sock_filter {
    instruction(JUMP, 0, 0, u32::try_from(distance).expect("programs are checked to be short"))
}

fn ret(value: u32) -> sock_filter {
    instruction(RETURN, 0, 0, value)
}
