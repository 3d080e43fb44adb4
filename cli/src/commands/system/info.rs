//! `info` and `version`.

use crate::commands::Global;
use crate::error::Error;
use crate::output::template::Template;
use docker::document;
use engine::Engine;
use serde_json::{Value, json};

/// Show system information
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Output format: json or a Go template
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
}

pub(crate) fn version(_global: &Global, args: &Args) -> Result<(), Error> {
    let version = env!("CARGO_PKG_VERSION");
    let kernel = document::info::kernel_version();
    let arch = oci::platform::Platform::host().architecture;
    let one = json!({"Version": version, "Os": "linux", "Arch": arch, "KernelVersion": kernel});
    let value = json!({"Client": one, "Server": one});
    show(&value, args.format.as_deref(), || {
        format!("shoal version {version}\nOS/Arch:  linux/{arch}\nKernel:   {kernel}\n")
    })
}

pub(crate) fn info(engine: &Engine, args: &Args) -> Result<(), Error> {
    let mut value = document::info::info(engine)?;
    // Scripts written for Docker read this field to detect swarm mode. shoal's equivalent is the
    // mesh, so report "active" if the mesh node's socket exists on this host.
    let state = if engine.roots().run.join("node.sock").exists() { "active" } else { "inactive" };
    value["Swarm"] = json!({"LocalNodeState": state});
    show(&value, args.format.as_deref(), || {
        let text = |key: &str| value[key].as_str().map_or_else(|| value[key].to_string(), str::to_owned);
        let memory = text::quantity::show_memory(value["MemTotal"].as_u64().unwrap_or(0));
        let lines = |key: &str, prefix: &str| -> String {
            let texts = value[key].as_array().into_iter().flatten().filter_map(Value::as_str);
            texts.map(|line| format!("{prefix}{line}\n")).collect()
        };
        format!(
            "Containers: {}\n Running: {}\n Paused: {}\n Stopped: {}\nImages: {}\nServer Version: {}\nStorage Driver: {}\nLogging Driver: {}\nCgroup Driver: {}\nCgroup Version: {}\nDefault Runtime: {}\nKernel Version: {}\nOperating System: {}\nOSType: {}\nArchitecture: {}\nCPUs: {}\nTotal Memory: {memory}\nName: {}\nData: {}\nRun: {}\n",
            text("Containers"),
            text("ContainersRunning"),
            text("ContainersPaused"),
            text("ContainersStopped"),
            text("Images"),
            text("ServerVersion"),
            text("Driver"),
            text("LoggingDriver"),
            text("CgroupDriver"),
            text("CgroupVersion"),
            text("DefaultRuntime"),
            text("KernelVersion"),
            text("OperatingSystem"),
            text("OSType"),
            text("Architecture"),
            text("NCPU"),
            text("Name"),
            text("DockerRootDir"),
            text("RunRoot"),
        ) + "Security Options:\n"
            + &lines("SecurityOptions", " ")
            + &lines("Warnings", "WARNING: ")
    })
}

fn show(value: &Value, format: Option<&str>, text: impl FnOnce() -> String) -> Result<(), Error> {
    match format {
        None => print!("{}", text()),
        Some("json") => println!("{value}"),
        Some(format) => println!("{}", Template::parse(format)?.render(value)?),
    }
    Ok(())
}
