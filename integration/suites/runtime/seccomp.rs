//! Tests seccomp filters. See "Seccomp" in runtime-spec's config-linux.md.

use crate::case::cases;
use crate::subject::Subject;
use integration::bundle::Bundle;
use serde_json::{Value, json};

cases! { "seccomp":
    errno_and_kill_actions_are_applied,
    a_default_errno_is_used ["runc": "1.1.5 predates defaultErrnoRet in some builds"],
    a_profile_need_not_allow_brk,
    argument_conditions_are_evaluated,
    several_rules_of_one_call_are_alternatives,
    unknown_calls_of_a_profile_are_skipped,
    an_unknown_action_is_an_error,
    filter_that_denies_execve_and_exit_does_not_hang,
    thirty_two_bit_calls_do_not_slip_through,
    exec_gets_the_filter_too,
}

/// Invokes each system call number in `first..=last` in a container with the given `seccomp`
/// profile, and returns the results by number.
///
/// Callers use these x86_64 numbers: 83 (mkdir), 84 (rmdir), 85 (creat) and 140 (getpriority).
fn verdicts(subject: &Subject, seccomp: Value, first: u32, last: u32) -> Value {
    let mut bundle = Bundle::new(&["probe", "syscalls", &first.to_string(), &last.to_string()]);
    bundle.config["linux"]["seccomp"] = seccomp;
    subject.report(&bundle)
}

fn errno_and_kill_actions_are_applied(subject: &Subject) {
    let seen = verdicts(
        subject,
        json!({
            "defaultAction": "SCMP_ACT_ALLOW", "architectures": ["SCMP_ARCH_X86_64"],
            "syscalls": [
                {"names": ["mkdir"], "action": "SCMP_ACT_ERRNO", "errnoRet": 99},
                {"names": ["rmdir"], "action": "SCMP_ACT_KILL_PROCESS"},
                {"names": ["creat"], "action": "SCMP_ACT_ERRNO"}
            ]
        }),
        83,
        85,
    );
    assert_eq!(seen, json!({"83": "errno 99", "84": "signal 31", "85": "errno 1"}));
}

/// runc 1.4.1 fails `mkdir`, which no rule names, with the default errno.
fn a_default_errno_is_used(subject: &Subject) {
    let allowed = "access arch_prctl brk capget capset chdir clone close close_range epoll_ctl epoll_pwait execve \
        exit exit_group faccessat faccessat2 fchown fcntl fstat fstatfs futex getcwd getdents64 geteuid getgid getpid \
        getppid getrandom gettid getuid madvise mmap mprotect munmap nanosleep newfstatat open openat openat2 prctl \
        read readlink readlinkat recvmsg rt_sigaction rt_sigprocmask rt_sigreturn sched_yield sendmsg setgid \
        setgroups setresgid setresuid setuid stat statx tgkill write";
    let mut bundle = Bundle::new(&["mkdir", "/tmp/x"]);
    bundle.config["process"]["noNewPrivileges"] = true.into();
    bundle.config["linux"]["seccomp"] = json!({
        "defaultAction": "SCMP_ACT_ERRNO", "defaultErrnoRet": 31, "architectures": ["SCMP_ARCH_X86_64"],
        "syscalls": [{"names": allowed.split(' ').collect::<Vec<_>>(), "action": "SCMP_ACT_ALLOW"}]
    });
    let output = subject.run(&bundle).stderr;
    assert!(output.contains("'/tmp/x': Too many links"), "{output}");
}

/// Without no_new_privs, the runtime loads the filter before it copies the large environment.
fn a_profile_need_not_allow_brk(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "syscalls", "83", "83"]);
    let process = &mut bundle.config["process"];
    process["noNewPrivileges"] = false.into();
    let large = (0..60).map(|number| json!(format!("V{number}={}", "x".repeat(20_000))));
    process["env"].as_array_mut().expect("the bundle sets PATH").extend(large);
    bundle.config["linux"]["seccomp"] = json!({
        "defaultAction": "SCMP_ACT_ALLOW", "architectures": ["SCMP_ARCH_X86_64"],
        "syscalls": [{"names": ["brk", "mkdir"], "action": "SCMP_ACT_ERRNO"}]
    });
    assert_eq!(subject.report(&bundle), json!({"83": "errno 1"}));
}

fn argument_conditions_are_evaluated(subject: &Subject) {
    // The test program passes `u64::MAX` for every system call argument. `hit` is `true` if the
    // seccomp condition should match that value.
    for (op, value, value_two, hit) in [
        ("SCMP_CMP_EQ", u64::MAX, 0_u64, true),
        ("SCMP_CMP_EQ", 5, 0, false),
        ("SCMP_CMP_NE", 5, 0, true),
        ("SCMP_CMP_GT", 5, 0, true),
        ("SCMP_CMP_LT", 5, 0, false),
        ("SCMP_CMP_GE", u64::MAX, 0, true),
        ("SCMP_CMP_LE", 7, 0, false),
        ("SCMP_CMP_MASKED_EQ", 0xff00_0000_0000_0000_u64, 0xff00_0000_0000_0000_u64, true),
        ("SCMP_CMP_MASKED_EQ", 0xff, 0x0f, false),
    ] {
        let seen = verdicts(
            subject,
            json!({
                "defaultAction": "SCMP_ACT_ALLOW", "architectures": ["SCMP_ARCH_X86_64"],
                "syscalls": [{"names": ["getpriority"], "action": "SCMP_ACT_ERRNO", "errnoRet": 77,
                    "args": [{"index": 1, "value": value, "valueTwo": value_two, "op": op}]}]
            }),
            140,
            140,
        );
        assert_eq!(seen["140"] == "errno 77", hit, "{op} {value:#x}: {seen}");
    }
}

fn several_rules_of_one_call_are_alternatives(subject: &Subject) {
    let rule = |value: u64| json!({"names": ["getpriority"], "action": "SCMP_ACT_ERRNO", "errnoRet": 77, "args": [{"index": 0, "value": value, "op": "SCMP_CMP_EQ"}]});
    let seen = verdicts(
        subject,
        json!({
            "defaultAction": "SCMP_ACT_ALLOW", "architectures": ["SCMP_ARCH_X86_64"], "syscalls": [rule(1), rule(2), rule(u64::MAX)]
        }),
        140,
        140,
    );
    assert_eq!(seen["140"], "errno 77");
}

fn unknown_calls_of_a_profile_are_skipped(subject: &Subject) {
    let seen = verdicts(
        subject,
        json!({
            "defaultAction": "SCMP_ACT_ALLOW", "architectures": ["SCMP_ARCH_X86_64"],
            "syscalls": [{"names": ["call_of_the_future", "mkdir"], "action": "SCMP_ACT_ERRNO", "errnoRet": 99}]
        }),
        83,
        83,
    );
    assert_eq!(seen["83"], "errno 99");
}

fn an_unknown_action_is_an_error(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "true"]);
    bundle.config["linux"]["seccomp"] = json!({"defaultAction": "SCMP_ACT_SHRUG"});
    let _ = subject.run(&bundle).expect_failure();
}

fn filter_that_denies_execve_and_exit_does_not_hang(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "true"]);
    bundle.config["process"]["noNewPrivileges"] = json!(true);
    bundle.config["linux"]["seccomp"] =
        json!({"defaultAction": "SCMP_ACT_ERRNO", "architectures": ["SCMP_ARCH_X86_64"], "syscalls": []});
    let _ = subject.run(&bundle).expect_failure();
}

fn thirty_two_bit_calls_do_not_slip_through(subject: &Subject) {
    // x32 system calls have bit 30 set. They must not bypass a filter that lists only x86_64.
    let seen = verdicts(
        subject,
        json!({
            "defaultAction": "SCMP_ACT_ALLOW", "architectures": ["SCMP_ARCH_X86_64"],
            "syscalls": [{"names": ["mkdir"], "action": "SCMP_ACT_ERRNO", "errnoRet": 99}]
        }),
        0x4000_0053,
        0x4000_0053,
    );
    assert_ne!(seen["1073741907"], "errno 14", "{seen}");
}

fn exec_gets_the_filter_too(subject: &Subject) {
    let mut bundle = Bundle::new(&["probe", "pause"]);
    bundle.config["linux"]["seccomp"] = json!({
        "defaultAction": "SCMP_ACT_ALLOW", "architectures": ["SCMP_ARCH_X86_64"],
        "syscalls": [{"names": ["mkdir"], "action": "SCMP_ACT_ERRNO", "errnoRet": 99}]
    });
    let container = subject.start(&bundle);
    let seen: Value = serde_json::from_str(&container.exec(&["probe", "syscalls", "83", "83"]).expect_success().stdout)
        .expect("verdicts");
    assert_eq!(seen["83"], "errno 99");
}
