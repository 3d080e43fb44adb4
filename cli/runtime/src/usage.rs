//! The table of all commands and flags, used to print help and to validate command lines.
//!
//! Validation normalizes the arguments: `-bundle x`, `--bundle x` and `-b x` become `--bundle=x`,
//! and `--detach=false` is dropped. Invalid arguments produce runc's error messages.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};

/// The number of positional arguments that a command accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Arity {
    Exactly(usize),
    /// The minimum and maximum number of arguments, both inclusive.
    Between(usize, usize),
    /// At least this many arguments. Everything after the first positional argument is left
    /// unparsed, because it belongs to a subcommand or to another program.
    AtLeast(usize),
}

/// A flag as (long name, short name, takes a value, help text).
pub(crate) type Flag = (&'static str, &'static str, bool, &'static str);

/// The syntax and help text of one command.
#[derive(Debug)]
pub(crate) struct Usage {
    pub name: &'static str,
    /// One-line description shown in the help.
    pub about: &'static str,
    /// The synopsis and the allowed number of positional arguments.
    pub words: (&'static str, Arity),
    flags: &'static [&'static [Flag]],
}

/// The reason why argument parsing stopped.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ParseStop {
    /// The user passed `-h` or `--help`. This is not an error.
    Help,
    /// The arguments are invalid. Holds the error message.
    Invalid(String),
}

const ID: (&str, Arity) = ("<container-id>", Arity::Exactly(1));

const BUNDLE: &[Flag] = &[("bundle", "b", true, "the bundle's directory (default: the current directory)")];
const CONSOLE: &[Flag] = &[
    ("console-socket", "", true, "unix socket that receives the master end of the pseudoterminal"),
    ("pidfd-socket", "", true, "unix socket that receives a pidfd for the process"),
    ("pid-file", "", true, "file to write the process id to"),
];
const MAKE: &[Flag] = &[
    ("no-pivot", "", false, "do not use pivot_root (for a root file system on a ramdisk)"),
    ("no-new-keyring", "", false, "keep the caller's session keyring"),
    ("preserve-fds", "", true, "number of extra file descriptors to pass, after stdio and LISTEN_FDS"),
    ("plan", "", false, "print the setup steps as JSON without creating the container"),
];
const RUN: &[Flag] = &[
    ("detach", "d", false, "do not wait for the process to exit"),
    ("keep", "", false, "do not delete the container after it exits"),
    ("no-subreaper", "", false, "do not act as subreaper for the container's orphaned processes"),
    ("batch", "", false, "start one container per ID=BUNDLE argument (- reads them from stdin)"),
];
const EXEC: &[Flag] = &[
    ("cwd", "", true, "working directory inside the container"),
    ("env", "e", true, "set an environment variable, as NAME=VALUE (repeatable)"),
    ("tty", "t", false, "allocate a pseudoterminal"),
    ("user", "u", true, "user to run as, given as UID[:GID]"),
    ("additional-gids", "g", true, "add a supplementary group id (repeatable)"),
    ("process", "p", true, "JSON file that describes the process, in the format of config.json"),
    ("detach", "d", false, "do not wait for the process to exit"),
    ("process-label", "", true, "the SELinux label of the process"),
    ("apparmor", "", true, "the AppArmor profile of the process"),
    ("no-new-privs", "", false, "prevent the process from gaining privileges through execve"),
    ("cap", "c", true, "add a capability (repeatable)"),
    ("preserve-fds", "", true, "number of extra file descriptors to pass, after stdio"),
    ("cgroup", "", true, "run in a sub-cgroup of the container, given as [CONTROLLERS:]PATH"),
    ("ignore-paused", "", false, "allow exec in a paused container; the process runs after resume"),
];
const CHECKPOINT: &[Flag] = &[
    ("image-path", "", true, "directory for the checkpoint image files (default: checkpoint)"),
    ("work-path", "", true, "directory for CRIU's log files"),
    ("parent-path", "", true, "directory of the previous pre-dump, relative to --image-path"),
    ("tcp-established", "", false, "checkpoint and restore established TCP connections"),
    ("tcp-skip-in-flight", "", false, "skip TCP connections that are not yet established"),
    ("ext-unix-sk", "", false, "allow unix sockets connected to peers outside the container"),
    ("shell-job", "", false, "allow shell jobs, whose terminal is outside the container"),
    ("lazy-pages", "", false, "restore memory pages on demand"),
    ("file-locks", "", false, "checkpoint and restore file locks"),
    ("manage-cgroups-mode", "", true, "CRIU's cgroup mode: soft, full, strict or ignore (default: soft)"),
    ("empty-ns", "", true, "create this namespace without restoring its state (only: network)"),
    ("auto-dedup", "", false, "deduplicate memory pages in the checkpoint images"),
    ("link-remap", "", false, "let CRIU create hard links to open files that were unlinked"),
];
const DUMP: &[Flag] = &[
    ("leave-running", "", false, "keep the container running after the checkpoint"),
    ("page-server", "", true, "ADDRESS:PORT of CRIU's page server"),
    ("pre-dump", "", false, "dump only the memory and keep the container running"),
    ("status-fd", "", true, "file descriptor to notify when lazy pages are ready"),
];
const RESTORE: &[Flag] = &[
    ("detach", "d", false, "do not wait for the process to exit"),
    ("no-subreaper", "", false, "do not act as subreaper for the container's orphaned processes"),
    ("no-pivot", "", false, "do not use pivot_root (for a root file system on a ramdisk)"),
    ("lsm-profile", "", true, "TYPE:NAME of the security profile"),
    ("lsm-mount-context", "", true, "the SELinux context of mounts"),
];
const RESTORE_CONSOLE: &[Flag] = &[CONSOLE[0], CONSOLE[2]];
const UPDATE: &[Flag] = &[
    ("resources", "r", true, "JSON file with limits as in config.json (- for stdin); other flags are ignored"),
    ("blkio-weight", "", true, "relative block I/O weight, 10 to 1000"),
    ("cpu-period", "", true, "length of the CPU quota period, in µs"),
    ("cpu-quota", "", true, "CPU time allowed per period, in µs"),
    ("cpu-burst", "", true, "unused CPU quota that may accumulate for bursts, in µs"),
    ("cpu-share", "", true, "CPU shares (relative weight)"),
    ("cpu-rt-period", "", true, "length of the real-time scheduling period, in µs"),
    ("cpu-rt-runtime", "", true, "real-time CPU time allowed per period, in µs"),
    ("cpuset-cpus", "", true, "CPUs to use"),
    ("cpuset-mems", "", true, "memory nodes to use"),
    ("memory", "", true, "memory limit, in bytes"),
    ("memory-reservation", "", true, "soft memory limit, in bytes"),
    ("memory-swap", "", true, "limit on memory plus swap, in bytes; -1 for no limit"),
    ("kernel-memory", "", true, "ignored: the kernel memory limit is obsolete"),
    ("kernel-memory-tcp", "", true, "ignored: the kernel TCP memory limit is obsolete"),
    ("cpu-idle", "", true, "set to 1 to run the container only when the CPU is otherwise idle"),
    ("pids-limit", "", true, "maximum number of processes"),
    ("l3-cache-schema", "", true, "Intel RDT schema of the L3 cache"),
    ("mem-bw-schema", "", true, "Intel RDT schema of memory bandwidth"),
];
const FORMAT: &[Flag] = &[("format", "f", true, "output format: table or json (default: table)")];

/// The global flags, which precede the command.
pub(crate) const GLOBAL: Usage = Usage {
    name: "",
    about: "Open Container Initiative runtime",
    words: ("command [command options] [arguments...]", Arity::AtLeast(0)),
    flags: &[&[
        ("root", "", true, "directory for container state (default: /run/shoal-runtime)"),
        ("log", "", true, "file to write the log to (default: stderr)"),
        ("log-format", "", true, "log format: text or json (default: text)"),
        ("debug", "", false, "enable debug logging"),
        ("systemd-cgroup", "", false, "manage cgroups through systemd"),
        ("cgroup-manager", "", true, "cgroup manager: cgroupfs, systemd or disabled"),
        ("rootless", "", true, "rootless mode: true, false or auto (default: auto)"),
        ("criu", "", true, "ignored: criu is looked up in PATH"),
        ("version", "v", false, "print the version"),
    ]],
};

/// All commands, in the order that the help lists them.
pub(crate) const COMMANDS: &[Usage] = &[
    Usage { name: "create", about: "create a container from a bundle", words: ID, flags: &[BUNDLE, CONSOLE, MAKE] },
    Usage { name: "run", about: "create and start a container", words: ID, flags: &[BUNDLE, CONSOLE, MAKE, RUN] },
    Usage { name: "start", about: "execute the process of a created container", words: ID, flags: &[] },
    Usage {
        name: "exec",
        about: "execute another process in a container",
        words: ("<container-id> <command> [arguments...]", Arity::AtLeast(1)),
        flags: &[CONSOLE, EXEC],
    },
    Usage { name: "pause", about: "suspend all processes of a container", words: ID, flags: &[] },
    Usage { name: "resume", about: "resume all processes of a paused container", words: ID, flags: &[] },
    Usage {
        name: "ps",
        about: "list the processes of a container",
        words: ("<container-id> [ps options]", Arity::AtLeast(1)),
        flags: &[FORMAT],
    },
    Usage {
        name: "checkpoint",
        about: "save the state of a running container to disk with CRIU",
        words: ID,
        flags: &[CHECKPOINT, DUMP],
    },
    Usage {
        name: "restore",
        about: "restore a container from a checkpoint",
        words: ID,
        flags: &[BUNDLE, RESTORE_CONSOLE, CHECKPOINT, RESTORE],
    },
    Usage {
        name: "mounts",
        about: "add mounts to a running container, or remove them",
        words: ("add|remove <container-id> FILE|-|DESTINATION...", Arity::Between(3, usize::MAX)),
        flags: &[],
    },
    Usage { name: "update", about: "change the resource limits of a container", words: ID, flags: &[UPDATE] },
    Usage {
        name: "events",
        about: "stream a container's resource usage and out-of-memory events",
        words: ID,
        flags: &[&[
            ("interval", "", true, "time between resource usage samples (default: 5s)"),
            ("stats", "", false, "print one resource usage sample and exit"),
        ]],
    },
    Usage {
        name: "spec",
        about: "write a new config.json",
        words: ("", Arity::Exactly(0)),
        flags: &[BUNDLE, &[("rootless", "", false, "generate a configuration for a rootless container")]],
    },
    Usage {
        name: "features",
        about: "print the supported features as JSON",
        words: ("", Arity::Exactly(0)),
        flags: &[],
    },
    Usage { name: "state", about: "output the state of a container", words: ID, flags: &[] },
    Usage {
        name: "list",
        about: "list the containers in the state directory (--root)",
        words: ("", Arity::Exactly(0)),
        flags: &[FORMAT, &[("quiet", "q", false, "print only container ids")]],
    },
    Usage {
        name: "kill",
        about: "send a signal to a container's init process",
        words: ("<container-id> [signal]", Arity::Between(1, 2)),
        flags: &[&[("all", "a", false, "send the signal to every process of the container")]],
    },
    Usage {
        name: "delete",
        about: "delete a container and release its resources",
        words: ID,
        flags: &[&[("force", "f", false, "kill the container if it is running; succeed if it does not exist")]],
    },
    Usage { name: "man", about: "output the manual page", words: ("", Arity::Exactly(0)), flags: &[] },
    Usage {
        name: "completion",
        about: "print a shell completion script",
        words: ("bash|zsh|fish", Arity::Exactly(1)),
        flags: &[],
    },
];

impl Usage {
    /// Looks up a command by name.
    pub(crate) fn of(name: &str) -> Option<&'static Self> {
        COMMANDS.iter().find(|usage| usage.name == name)
    }

    /// Returns the command's flags.
    pub(crate) fn flags(&self) -> impl Iterator<Item = &Flag> {
        self.flags.iter().copied().flatten()
    }

    /// Returns the command's help text.
    pub(crate) fn help(&self) -> String {
        let name = self.name;
        let about = self.about;
        let words = self.words.0;
        let mut text = String::from("NAME:\n   shoal-runtime ");
        if name.is_empty() {
            text.push_str(&format!("- {about}\n\nUSAGE:\n   shoal-runtime [global options] {words}\n\nCOMMANDS:\n"));
            for usage in COMMANDS {
                text.push_str(&format!("   {:<10}  {}\n", usage.name, usage.about));
            }
            text.push_str("   help, h     show this list, or the help of one command\n\nGLOBAL OPTIONS:\n");
        } else {
            text.push_str(&format!(
                "{name} - {about}\n\nUSAGE:\n   shoal-runtime {name} [command options] {words}\n\nOPTIONS:\n"
            ));
        }
        let left = |(long, short, value, _): &Flag| {
            let value = if *value { " value" } else { "" };
            if short.is_empty() { format!("--{long}{value}") } else { format!("--{long}{value}, -{short}{value}") }
        };
        let help: Flag = ("help", "h", false, "show help");
        let width = self.flags().map(|flag| left(flag).len()).max().unwrap_or(0).max(left(&help).len());
        for flag in self.flags().chain([&help]) {
            text.push_str(&format!("   {:width$}  {}\n", left(flag), flag.3));
        }
        text
    }

    /// Validates the command's arguments and rewrites each flag to its long form.
    pub(crate) fn check(&self, given: Vec<OsString>) -> Result<Vec<OsString>, ParseStop> {
        let mut plain = Vec::new();
        let mut words = 0;
        let mut given = given.into_iter();
        let mut flags_end = false;
        while let Some(word) = given.next() {
            let is_flag = word.as_bytes().starts_with(b"-") && word != OsStr::new("-") && !flags_end;
            if !is_flag {
                words += 1;
                flags_end |= matches!(self.words.1, Arity::AtLeast(_));
                plain.push(word);
            } else if word == OsStr::new("--") {
                flags_end = true;
                plain.push(word);
            } else {
                self.flag(&word, &mut given, &mut plain)?;
            }
        }
        if plain.iter().any(|word| word == OsStr::new("--batch")) {
            return Ok(plain);
        }
        let name = self.name;
        let problem = match self.words.1 {
            Arity::Exactly(number) if words != number => format!("requires exactly {number} argument(s)"),
            Arity::Between(least, _) | Arity::AtLeast(least) if words < least => {
                format!("requires a minimum of {least} argument(s)")
            }
            Arity::Between(_, limit) if words > limit => format!("requires a maximum of {limit} argument(s)"),
            _ => return Ok(plain),
        };
        Err(ParseStop::Invalid(format!("shoal-runtime: {name:?} {problem}")))
    }

    fn flag(
        &self,
        word: &OsStr,
        given: &mut impl Iterator<Item = OsString>,
        plain: &mut Vec<OsString>,
    ) -> Result<(), ParseStop> {
        let bytes = word.as_bytes();
        let bare = bytes.strip_prefix(b"--").or_else(|| bytes.strip_prefix(b"-")).unwrap_or(bytes);
        let (name, value) = match bare.iter().position(|&byte| byte == b'=') {
            Some(at) => (&bare[..at], Some(&bare[at + 1..])),
            None => (bare, None),
        };
        if matches!(name, b"h" | b"help") {
            return Err(ParseStop::Help);
        }
        let shown = || String::from_utf8_lossy(name).into_owned();
        let known = self.flags().find(|(long, short, ..)| name == long.as_bytes() || name == short.as_bytes());
        let Some((long, _, takes_value, _)) = known else {
            return Err(ParseStop::Invalid(format!("flag provided but not defined: -{}", shown())));
        };
        let long_word = OsString::from(format!("--{long}"));
        match (takes_value, value) {
            (true, None) => {
                let value = given.next();
                let value = value.ok_or_else(|| ParseStop::Invalid(format!("flag needs an argument: -{}", shown())))?;
                plain.push(joined(&long_word, value.as_bytes()));
            }
            (true, Some(value)) => plain.push(joined(&long_word, value)),
            (false, None | Some(b"true" | b"1" | b"t" | b"T" | b"TRUE" | b"True")) => plain.push(long_word),
            // Treat `--flag=false` as if the flag were absent. The exception is
            // `--no-new-privs=false`, which is passed on because it must override a `true` in
            // config.json.
            (false, Some(b"false" | b"0" | b"f" | b"F" | b"FALSE" | b"False")) => {
                if *long == "no-new-privs" {
                    plain.push(joined(&long_word, b"false"));
                }
            }
            (false, Some(value)) => {
                let value = String::from_utf8_lossy(value).into_owned();
                return Err(ParseStop::Invalid(format!("invalid boolean value {value:?} for -{}", shown())));
            }
        }
        Ok(())
    }
}

/// Joins a flag and its value as `--flag=value`, so that the value may start with a dash.
fn joined(flag: &OsStr, value: &[u8]) -> OsString {
    OsString::from_vec([flag.as_bytes(), b"=", value].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(command: &str, words: &str) -> Result<String, ParseStop> {
        let words = words.split(' ').filter(|word| !word.is_empty()).map(OsString::from).collect();
        let plain = Usage::of(command).expect("a command").check(words)?;
        Ok(plain.iter().map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" "))
    }

    fn refusal(text: &str) -> Result<String, ParseStop> {
        Err(ParseStop::Invalid(text.to_owned()))
    }

    #[test]
    fn flag_spellings_are_normalized() {
        for words in ["-b dir -d x", "--b dir -detach x", "--bundle=dir --detach=true x", "-bundle dir --detach=1 x"] {
            assert_eq!(check("run", words), Ok("--bundle=dir --detach x".into()), "{words}");
        }
        assert_eq!(check("run", "--detach=false x"), Ok("x".into()));
        assert_eq!(check("update", "--memory-swap -1 x"), Ok("--memory-swap=-1 x".into()));
        assert_eq!(check("exec", "--no-new-privs=false x true"), Ok("--no-new-privs=false x true".into()));
        let global = GLOBAL.check(["-root", "/x", "run", "-b", "y"].map(OsString::from).to_vec());
        assert_eq!(global, Ok(["--root=/x", "run", "-b", "y"].map(OsString::from).to_vec()));
        assert_eq!(check("run", "--detach=maybe x"), refusal("invalid boolean value \"maybe\" for -detach"));
    }

    #[test]
    fn flags_after_the_container_id_are_passed_through() {
        assert_eq!(check("exec", "-t x ls -l --help"), Ok("--tty x ls -l --help".into()));
        assert_eq!(check("ps", "x -o pid"), Ok("x -o pid".into()));
    }

    #[test]
    fn invalid_arguments_produce_runcs_errors() {
        assert_eq!(check("run", ""), refusal("shoal-runtime: \"run\" requires exactly 1 argument(s)"));
        assert_eq!(check("exec", ""), refusal("shoal-runtime: \"exec\" requires a minimum of 1 argument(s)"));
        assert_eq!(check("kill", "x 9 9"), refusal("shoal-runtime: \"kill\" requires a maximum of 2 argument(s)"));
        assert_eq!(check("run", "--nothing x"), refusal("flag provided but not defined: -nothing"));
        assert_eq!(check("run", "x -b"), refusal("flag needs an argument: -b"));
        assert_eq!(check("run", "x -h"), Err(ParseStop::Help));
    }

    #[test]
    fn every_limit_of_update_is_a_flag() {
        let update = Usage::of("update").expect("a command");
        let flags: Vec<&str> = update.flags().map(|flag| flag.0).collect();
        for limit in runtime::host::update::FLAGS {
            assert!(flags.contains(&limit), "{limit}");
        }
        assert_eq!(flags.len(), runtime::host::update::FLAGS.len());
        assert!(update.help().contains("--resources value, -r value"));
    }
}
