//! `top` and `port`.

use crate::error::Error;
use crate::output::table::aligned_to;
use engine::Engine;

/// Show the processes of a container
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Container name or ID
    container: String,
    /// Options in `ps` style: aux, -ef or -o COLUMNS (pid, ppid, uid, user, pcpu, pmem, stat, time,
    /// comm, args, vsz, rss, nlwp)
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    options: Vec<String>,
}

/// List the published ports of a container
#[derive(Debug, clap::Args)]
pub(crate) struct PortArgs {
    /// Container name or ID
    container: String,
    /// Show only the mapping of this container port: PORT[/tcp|udp]
    port: Option<String>,
}

pub(crate) fn run(engine: &Engine, args: &Args) -> Result<(), Error> {
    let container = engine.find(&args.container)?;
    if !container.state.status.is_active() {
        return Err(Error::new(format!("container {} is not running", container.name())));
    }
    print!("{}", aligned_to(WIDTH_MIN, &engine.top(&container, &args.options)?));
    Ok(())
}

/// Minimum column width, as in `docker top`.
const WIDTH_MIN: usize = 20;

pub(crate) fn port(engine: &Engine, args: &PortArgs) -> Result<(), Error> {
    let container = engine.find(&args.container)?;
    let wanted = args.port.as_ref().map(|port| if port.contains('/') { port.clone() } else { format!("{port}/tcp") });
    let mut found = false;
    for port in engine.attachments(&container).iter().flat_map(|attachment| &attachment.ports) {
        let key = format!("{}/{}", port.container_port, port.protocol);
        for address in port.host_addresses() {
            let address = if address.is_ipv6() { format!("[{address}]") } else { address.to_string() };
            match &wanted {
                Some(wanted) if *wanted == key => println!("{address}:{}", port.host_port),
                None => println!("{key} -> {address}:{}", port.host_port),
                Some(_) => continue,
            }
            found = true;
        }
    }
    match wanted {
        Some(wanted) if !found => Err(Error::new(format!("no public port {wanted} published for {}", args.container))),
        _ => Ok(()),
    }
}
