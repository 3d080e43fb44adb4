//! Progress lines on stderr, such as ` Container app-web-1  Started`.

use serde_json::json;

/// The value of `--progress`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Style {
    /// One line of text per step; builds on a terminal update their lines
    #[default]
    #[value(alias = "tty")]
    Auto,
    /// One line of text per step
    Plain,
    /// One JSON object per step
    Json,
    /// No progress output
    Quiet,
}

/// Reports the steps of a command in docker compose's wording.
#[derive(Debug, Clone, Copy)]
pub(super) struct Progress {
    pub(super) style: Style,
    /// If true, steps are reported but not performed.
    pub(super) dry_run: bool,
}

impl Progress {
    /// Returns a copy that prints nothing if `quiet` is true.
    pub(super) fn quiet_if(self, quiet: bool) -> Self {
        Self { style: if quiet { Style::Quiet } else { self.style }, ..self }
    }

    /// Reports that the object `name` of type `kind`, such as `Network`, has reached `status`.
    pub(super) fn report(self, kind: &str, name: &str, status: &str) {
        let id = format!("{kind} {name}");
        match (self.style, self.dry_run) {
            (Style::Quiet, _) => {}
            (Style::Auto | Style::Plain, false) => eprintln!(" {id}  {status}"),
            (Style::Auto | Style::Plain, true) => eprintln!(" DRY-RUN MODE -  {id}  {status}"),
            (Style::Json, false) => eprintln!("{}", json!({"id": id, "status": status})),
            (Style::Json, true) => eprintln!("{}", json!({"dry-run": true, "id": id, "status": status})),
        }
    }

    /// Reports `before`, calls `action` unless this is a dry run, and reports `after` or `Error`.
    pub(super) fn step<E>(
        self,
        kind: &str,
        name: &str,
        [before, after]: [&str; 2],
        action: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        self.report(kind, name, before);
        let result = if self.dry_run { Ok(()) } else { action() };
        self.report(kind, name, if result.is_ok() { after } else { "Error" });
        result
    }
}
