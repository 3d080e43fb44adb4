//! `shoal login`.

use super::registry_args::{RegistryArgs, block_on, environment};
use crate::commands::Global;
use crate::error::Error;
use image::remote::Settings;
use image::remote::auth::{AuthFile, Credentials, registry_host};
use image::remote::transport::Identity;
use std::io::{BufRead as _, IsTerminal as _, Read as _, Write as _};

/// Log in to a registry and store the credentials
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Registry address: HOST[:PORT]
    #[arg(value_name = "REGISTRY", default_value = "docker.io")]
    server: String,
    /// User name for the registry
    #[arg(short, long)]
    username: Option<String>,
    /// Password for the registry (visible to other processes; prefer --password-stdin)
    #[arg(short, long, conflicts_with = "password_stdin")]
    password: Option<String>,
    /// Read the password from stdin
    #[arg(long, requires = "username")]
    password_stdin: bool,
    #[command(flatten)]
    registry: RegistryArgs,
}

pub(crate) fn run(_global: &Global, args: &Args) -> Result<(), Error> {
    let server = registry_host(&args.server);
    let user = match &args.username {
        Some(user) => user.clone(),
        None => ask("Username: ")?,
    };
    let password = match &args.password {
        Some(password) => password.clone(),
        None if args.password_stdin => {
            let mut text = String::new();
            std::io::stdin().take(64 << 10).read_to_string(&mut text)?;
            text.trim_end_matches(['\n', '\r']).to_owned()
        }
        None => ask_hidden("Password: ")?,
    };
    if user.is_empty() || password.is_empty() {
        return Err(Error::new("user and password must not be empty").code(2));
    }
    let credentials = Credentials::Basic { user: user.clone(), password: password.clone() };
    let identity = Identity { explicit: Some(credentials), ..Identity::default() };
    let settings = Settings { identity, ..args.registry.settings()? };
    block_on(settings.check_login(&server))?.map_err(|error| {
        // The hint for wrong credentials is this very command.
        let hint = error.hint().filter(|_| !matches!(error, image::remote::Error::Unauthorized { .. }));
        Error::of(&error).maybe_hint(hint)
    })?;
    let file = AuthFile::pick_for(&server, args.registry.authfile.as_deref(), environment);
    file.store(&server, &user, &password)?;
    println!("Login Succeeded");
    Ok(())
}

fn ask(prompt: &str) -> Result<String, Error> {
    if !std::io::stdin().is_terminal() {
        return Err(Error::new("cannot prompt for credentials: stdin is not a terminal")
            .hint("shoal login -u USER --password-stdin REGISTRY")
            .code(2));
    }
    eprint!("{prompt}");
    std::io::stderr().flush()?;
    let mut line = String::new();
    std::io::stdin().lock().read_line(&mut line)?;
    Ok(line.trim().to_owned())
}

/// Prompts for input with terminal echo disabled.
pub(crate) fn ask_hidden(prompt: &str) -> Result<String, Error> {
    let stdin = std::io::stdin();
    let before = nix::sys::termios::tcgetattr(&stdin).ok();
    if let Some(before) = &before {
        let mut silent = before.clone();
        silent.local_flags.remove(nix::sys::termios::LocalFlags::ECHO);
        nix::sys::termios::tcsetattr(&stdin, nix::sys::termios::SetArg::TCSAFLUSH, &silent)?;
    }
    let answer = ask(prompt);
    if let Some(before) = before {
        nix::sys::termios::tcsetattr(&stdin, nix::sys::termios::SetArg::TCSAFLUSH, &before)?;
        eprintln!();
    }
    answer
}
