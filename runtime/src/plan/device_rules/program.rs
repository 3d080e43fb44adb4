//! Compiles device rules to an eBPF program of type `BPF_PROG_TYPE_CGROUP_DEVICE`. See bpf(2) and
//! the kernel's `include/uapi/linux/bpf.h`.
//!
//! The program checks the rules from last to first and exits at the first one that decides the
//! request. It has no loops or helper calls.
//!
//! The kernel's verifier follows every branch, which takes longer than creating the cgroup.
//! Adjacent rules therefore share comparisons, and numbers are loaded only where they are compared.

use super::{Access, Devices, Kind, Rule};

// eBPF opcodes. See the kernel's Documentation/bpf/standardization/instruction-set.rst.
const LOAD_WORD: u8 = 0x61;
const MOVE_IMM: u8 = 0xb7;
const AND_IMM: u8 = 0x57;
const OR32_REG: u8 = 0x4c;
const SHIFT_LEFT32_IMM: u8 = 0x64;
const SHIFT_RIGHT_IMM: u8 = 0x77;
const JUMP32_NOT_EQUAL_IMM: u8 = 0x56;
const JUMP32_EQUAL_IMM: u8 = 0x16;
const JUMP32_ANY_BIT_IMM: u8 = 0x46;
const JUMP: u8 = 0x05;
const EXIT: u8 = 0x95;

const RESULT: u8 = 0;
const CONTEXT: u8 = 1;
/// The register with the requested access that no rule has granted yet.
const ACCESS: u8 = 2;
const VALUE: u8 = 3;
const SCRATCH: u8 = 4;

// Offsets in `struct bpf_cgroup_dev_ctx`. Its first field is `access << 16 | type`.
const TYPE_AT: i16 = 0;
const MAJOR_AT: i16 = 4;
const MINOR_AT: i16 = 8;

/// The kernel's `dev_t` has 20 bits for the minor number, and the other 12 for the major number.
const MINOR_BITS: u32 = 20;

/// Encodes one `struct bpf_insn` in native byte order.
fn instruction(code: u8, target: u8, source: u8, offset: i16, immediate: i32) -> u64 {
    let [offset_low, offset_high] = offset.to_le_bytes();
    let [a, b, c, d] = immediate.to_le_bytes();
    let registers = if cfg!(target_endian = "little") { source << 4 | target } else { target << 4 | source };
    if cfg!(target_endian = "little") {
        u64::from_ne_bytes([code, registers, offset_low, offset_high, a, b, c, d])
    } else {
        u64::from_ne_bytes([code, registers, offset_high, offset_low, d, c, b, a])
    }
}

/// Compiles `rules` to eBPF instructions.
pub fn program(rules: &[Rule]) -> Vec<u64> {
    let mut code = vec![load(ACCESS, TYPE_AT), instruction(SHIFT_RIGHT_IMM, ACCESS, 0, 0, 16)];
    let mut last = false;
    let mut rest = rules.iter().rev().peekable();
    while let Some(rule) = rest.next() {
        let (allow, devices, access) = match *rule {
            Rule::Everything { allow } => {
                last = allow;
                break;
            }
            Rule::Some { allow, devices, access } => (allow, devices, access),
        };
        let mut block = Block::default();
        if let Some(first) = groupable(rule, allow, devices.kind) {
            let mut numbers = vec![first];
            while let Some(more) = rest.peek().and_then(|next| groupable(next, allow, devices.kind))
                && numbers.len() < GROUP_MAX
            {
                numbers.push(more);
                rest.next();
            }
            block.require_kind(devices.kind);
            block.require_one_of(&numbers);
        } else {
            let twin = Rule::Some { allow, devices: Devices { kind: other(devices.kind), ..devices }, access };
            if rest.next_if_eq(&&twin).is_none() {
                block.require_kind(devices.kind);
            }
            block.require_numbers(devices);
            block.require_access(allow, access);
        }
        let always = block.0.is_empty();
        code.extend(block.finish(allow));
        if always {
            // The verifier rejects unreachable instructions.
            return code;
        }
    }
    code.extend(answer(last));
    code
}

/// Maximum number of adjacent device rules that are compiled as one group. This keeps jump offsets
/// within eBPF's limit of 32,767 instructions.
const GROUP_MAX: usize = 1024;

/// Returns the major and minor number of a rule that can be compiled in one group with its
/// neighbours. The rule must cover read, write and mknod, have the given `kind` and `allow` values,
/// and name a major number. Its numbers must fit in a `dev_t`.
fn groupable(rule: &Rule, allow: bool, kind: Kind) -> Option<(u32, Option<u32>)> {
    match *rule {
        Rule::Some { allow: also, devices, access: Access::ALL } if also == allow && devices.kind == kind => {
            let major = devices.major.filter(|major| *major < 1 << (u32::BITS - MINOR_BITS))?;
            devices.minor.is_none_or(|minor| minor < 1 << MINOR_BITS).then_some((major, devices.minor))
        }
        _ => None,
    }
}

fn other(kind: Kind) -> Kind {
    if kind == Kind::Block { Kind::Char } else { Kind::Block }
}

fn load(register: u8, offset: i16) -> u64 {
    instruction(LOAD_WORD, register, CONTEXT, offset, 0)
}

fn answer(allow: bool) -> [u64; 2] {
    [instruction(MOVE_IMM, RESULT, 0, 0, i32::from(allow)), instruction(EXIT, 0, 0, 0, 0)]
}

/// The tests of one rule or group. A request that passes them all gets the verdict, and any other
/// continues after the block.
#[derive(Default)]
struct Block(Vec<Step>);

enum Step {
    Plain(u64),
    /// A jump with its opcode, register and operand.
    Jump(u8, u8, u32, To),
}

enum To {
    Verdict,
    NextBlock,
}

impl Block {
    fn require_kind(&mut self, kind: Kind) {
        // `BPF_DEVCG_DEV_BLOCK` is 1 and `BPF_DEVCG_DEV_CHAR` is 2.
        let other_bit = if kind == Kind::Block { 2 } else { 1 };
        self.0.extend([
            Step::Plain(load(VALUE, TYPE_AT)),
            Step::Jump(JUMP32_ANY_BIT_IMM, VALUE, other_bit, To::NextBlock),
        ]);
    }

    fn require_numbers(&mut self, devices: Devices) {
        for (offset, number) in [(MAJOR_AT, devices.major), (MINOR_AT, devices.minor)] {
            let Some(number) = number else { continue };
            self.0.extend([
                Step::Plain(load(VALUE, offset)),
                Step::Jump(JUMP32_NOT_EQUAL_IMM, VALUE, number, To::NextBlock),
            ]);
        }
    }

    /// Requires one of the (major, minor) pairs, with one comparison for each. This must be the
    /// block's last test.
    fn require_one_of(&mut self, numbers: &[(u32, Option<u32>)]) {
        let matches = |number| Step::Jump(JUMP32_EQUAL_IMM, VALUE, number, To::Verdict);
        self.0.push(Step::Plain(load(VALUE, MAJOR_AT)));
        self.0.extend(numbers.iter().filter(|(_, minor)| minor.is_none()).map(|(major, _)| matches(*major)));
        if numbers.iter().any(|(_, minor)| minor.is_some()) {
            let shift = instruction(SHIFT_LEFT32_IMM, VALUE, 0, 0, MINOR_BITS.cast_signed());
            self.0
                .extend([shift, load(SCRATCH, MINOR_AT), instruction(OR32_REG, VALUE, SCRATCH, 0, 0)].map(Step::Plain));
            self.0.extend(numbers.iter().filter_map(|(major, minor)| Some(matches(major << MINOR_BITS | (*minor)?))));
        }
        // The verdict follows the last comparison, which must therefore jump on a mismatch.
        if let Some(Step::Jump(operation, _, _, to)) = self.0.last_mut() {
            (*operation, *to) = (JUMP32_NOT_EQUAL_IMM, To::NextBlock);
        }
    }

    /// Requires that a rule for `access` decides the request. This must be the block's last test.
    fn require_access(&mut self, allow: bool, access: Access) {
        match (access == Access::ALL, allow) {
            (true, _) => {}
            // Grant the rule's part of the request. Earlier rules decide whatever is left.
            (false, true) => self.0.extend([
                Step::Plain(instruction(AND_IMM, ACCESS, 0, 0, Access::ALL.minus(access).bits().into())),
                Step::Jump(JUMP32_NOT_EQUAL_IMM, ACCESS, 0, To::NextBlock),
            ]),
            (false, false) => self.0.extend([
                Step::Jump(JUMP32_ANY_BIT_IMM, ACCESS, access.bits().into(), To::Verdict),
                Step::Jump(JUMP, 0, 0, To::NextBlock),
            ]),
        }
    }

    fn finish(self, allow: bool) -> impl Iterator<Item = u64> {
        let end = self.0.len();
        let verdict = answer(allow);
        let encode = move |(at, step)| match step {
            Step::Plain(code) => code,
            Step::Jump(operation, register, operand, to) => {
                let target: usize = match to {
                    To::Verdict => end,
                    To::NextBlock => end + verdict.len(),
                };
                let distance = i16::try_from(target - at - 1).expect("a group has a bound");
                instruction(operation, register, 0, distance, operand.cast_signed())
            }
        };
        self.0.into_iter().enumerate().map(encode).chain(verdict)
    }
}
