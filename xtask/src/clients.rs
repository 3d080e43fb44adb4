//! `cargo xtask clients`: installs the Docker clients that the `clients` suite runs, the monitoring
//! programs of the `observe` suite, and the npm packages that the `page` suite needs.
//!
//! Everything goes below `target/clients`, with a link to each program in its `bin` folder.
//! Prometheus, docker-compose 1.29 and tmux are Debian packages, listed in `.ci/packages`.
//!
//! The tests run as root, so programs come only from Debian, conda-forge or their own makers.
//! Without micromamba, the tests that need a program from conda-forge are skipped.

pub(crate) mod dockerd;

use crate::shell::{self, Result, find};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The major version of the docker command line that the suite is written for.
const DOCKER_MAJOR: &str = "28";
const DOCKER_CONDA: &str = "docker-cli=28.3.1";

/// Packages of conda-forge.
pub(crate) const COMPOSE: &str = "docker-compose=2.40.1";
const TRAEFIK: &str = "traefik=3.7.1";
const CADDY: &str = "caddy=2.11.2";
/// Debian builds Prometheus without `consul_sd`.
const PROMETHEUS_WITH_CONSUL: &str = "prometheus=2.34";
const SEAWEEDFS: &str = "seaweedfs=4.18";
const CRANE: &str = "crane=0.21.6";
const ORAS: &str = "oras=1.2.3";
const COSIGN: &str = "cosign=3.0.4";
const OPENTOFU: &str = "opentofu=1.11.5";
const NODE: &str = "nodejs=22.22.3";

/// Packages of Debian forky. Debian 12 has only Prometheus 2. The last one holds the test data of
/// PromQL.
const MONITORING: &[&str] = &[
    "prometheus",
    "promtool",
    "prometheus-alertmanager",
    "victoria-metrics",
    "golang-github-prometheus-prometheus-dev",
];
const MAIL_SERVER: &str = "aiosmtpd==1.4.6";
const PATRONI: &[&str] = &["patroni[consul,psycopg3]==4.1.5"];

/// Testcontainers and the libraries that send its requests.
const PYTHON_LIBRARIES: &[&str] = &["testcontainers==4.15.0", "docker==7.2.0", "requests==2.34.2", "urllib3==2.8.1"];
const ANSIBLE_CORE: &str = "ansible-core==2.19.15";
/// The release of Ansible's collections from which `community.docker` is taken.
const ANSIBLE_COLLECTIONS: &str = "ansible==12.3.0";
const NODE_LIBRARIES: &[&str] = &["testcontainers@11.14.0", "dockerode@5.0.1", "@devcontainers/cli@0.91.0"];
const OIDC_PROVIDER: &str = "oidc-provider@9.13.3";
/// npm ignores releases after this day, which pins the indirect dependencies without a lock file.
const NODE_LIBRARIES_DATE: &str = "2026-12-01";
/// The libraries of the web page and the tools that test it. None of them has dependencies.
pub(crate) const PAGE_PACKAGES: &[&str] = &[
    "preact@11.3.0",
    "htm@3.1.1",
    "uplot@1.6.32",
    "@xterm/xterm@6.0.0",
    "@xterm/addon-fit@0.11.0",
    "playwright-core@1.66.1",
    "axe-core@4.14.1",
    "typescript@5.9.3",
];

/// Unpacks packages of the suite `$SUITE` into the folder `$0`. apt gets its own state, so the
/// machine's is unchanged.
const UNPACK: &str = r#"
mkdir -p "$0/apt/lists/partial" "$0/apt/parts" && cd "$0/apt"
echo "deb http://deb.debian.org/debian $SUITE main" > sources.list
touch status
cat > config <<END
Dir::Etc { SourceList "$PWD/sources.list"; SourceParts "$PWD/parts"; };
Dir::State { Lists "$PWD/lists"; status "$PWD/status"; };
Dir::Cache "$PWD";
END
apt-get -qq -c config update
apt-get -qq -c config download "$@"
for package in *.deb; do dpkg -x "$package" ..; done
cd .. && rm -r apt
"#;

/// Installs every client that is missing or has another version.
pub(crate) fn install() -> Result<()> {
    link("docker", &docker()?)?;
    // Neither Debian 12 nor conda-forge has lazydocker.
    if let Some(lazydocker) = find("lazydocker") {
        link("lazydocker", &lazydocker)?;
    }
    pip("python", PYTHON_LIBRARIES)?;
    ansible()?;
    monitoring()?;
    mail_server()?;
    link("consul", &consul()?)?;
    pip("patroni", PATRONI)?;
    link("restic", &restic()?)?;
    if find("micromamba").is_none() {
        println!("clients: docker compose, Traefik and Node.js are not installed, because they need micromamba");
        return Ok(());
    }
    link("docker-compose", &docker_compose()?)?;
    link("traefik", &program("traefik", TRAEFIK)?)?;
    program("prometheus", PROMETHEUS_WITH_CONSUL)?;
    link("weed", &program("weed", SEAWEEDFS)?)?;
    for (name, package) in [("crane", CRANE), ("oras", ORAS), ("cosign", COSIGN), ("tofu", OPENTOFU)] {
        link(name, &program(name, package)?)?;
    }
    page_packages()?;
    npm("oidc", &["--before", NODE_LIBRARIES_DATE, OIDC_PROVIDER])?;
    let libraries = npm("javascript", &[&["--before", NODE_LIBRARIES_DATE], NODE_LIBRARIES].concat())?;
    link("devcontainer", &libraries.join(".bin/devcontainer"))
}

/// Installs [`PAGE_PACKAGES`], and returns the `node_modules` folder that holds them.
pub(crate) fn page_packages() -> Result<PathBuf> {
    npm("page", PAGE_PACKAGES)
}

/// Installs crane and cosign for `bench transfer`, and returns their paths.
pub(crate) fn crane_and_cosign() -> Result<[PathBuf; 2]> {
    Ok([program("crane", CRANE)?, program("cosign", COSIGN)?])
}

/// Installs Traefik and Caddy for `bench proxy`, and returns their paths.
pub(crate) fn proxies() -> Result<[PathBuf; 2]> {
    Ok([program("traefik", TRAEFIK)?, program("caddy", CADDY)?])
}

/// Installs wireguard-go for `bench network`, and returns its path. Debian 12's build is from 2022,
/// and lacks segmentation offload.
pub(crate) fn wireguard_go() -> Result<PathBuf> {
    Ok(debian("forky", "wireguard-go", &["wireguard-go"])?.join("usr/bin/wireguard-go"))
}

/// Installs Prometheus 3, Alertmanager, vmalert and their tools, and returns the folder that holds
/// their `usr`.
pub(crate) fn monitoring() -> Result<PathBuf> {
    debian("forky", "monitoring", MONITORING)
}

/// Installs Consul 1.8.7, the last version that Debian built, and returns its path.
pub(crate) fn consul() -> Result<PathBuf> {
    Ok(debian("bullseye", "consul", &["consul"])?.join("usr/bin/consul"))
}

/// Installs restic and returns its path.
pub(crate) fn restic() -> Result<PathBuf> {
    Ok(debian("forky", "restic", &["restic"])?.join("usr/bin/restic"))
}

/// Installs aiosmtpd, and returns the folder for `PYTHONPATH`.
pub(crate) fn mail_server() -> Result<PathBuf> {
    pip("mail", &[MAIL_SERVER])
}

/// Installs the Python packages of `soak django`, and returns their folder.
pub(crate) fn django() -> Result<PathBuf> {
    pip("django", &["django==5.2.7", "gunicorn==23.0.0", "psycopg2-binary==2.9.10"])
}

/// Installs Ansible with only the collections for docker, because all of them are 20,000 files.
fn ansible() -> Result<()> {
    const UNPACK: &str = r#"
python3 -m pip download --quiet --no-deps --dest "$0" "$1"
cd "$0"
python3 -c 'import sys, zipfile
wheel = zipfile.ZipFile(sys.argv[1])
wheel.extractall(members=[name for name in wheel.namelist() if "/community/docker/" in name])' *.whl
rm *.whl
"#;
    pip("ansible", &[ANSIBLE_CORE])?;
    install_once("collections", &[ANSIBLE_COLLECTIONS], |place| {
        let mut command = Command::new("sh");
        command.args(["-ec", UNPACK]).arg(place).arg(ANSIBLE_COLLECTIONS);
        command
    })
    .map(drop)
}

fn folder() -> PathBuf {
    shell::target().join("clients")
}

/// Returns the machine's docker command if it has the right version, else conda-forge's.
fn docker() -> Result<PathBuf> {
    let local = find("docker");
    let version = shell::output("docker", &["--version"]).unwrap_or_default();
    let is_right = version.starts_with(&format!("Docker version {DOCKER_MAJOR}."));
    if !is_right && find("micromamba").is_some() {
        return Ok(conda("docker", DOCKER_CONDA)?.join("bin/docker"));
    }
    let local = local.ok_or("docker is not installed; run .ci/setup")?;
    if !is_right {
        println!("clients: using {}, because version {DOCKER_MAJOR} needs micromamba", version.trim());
    }
    Ok(local)
}

/// Installs docker compose and returns its path.
pub(crate) fn docker_compose() -> Result<PathBuf> {
    program("docker-compose", COMPOSE)
}

/// Installs a package of conda-forge, and returns the path of its program `name`.
fn program(name: &str, package: &str) -> Result<PathBuf> {
    Ok(conda(name, package)?.join("bin").join(name))
}

fn conda(name: &str, package: &str) -> Result<PathBuf> {
    install_once(name, &[package], |place| {
        let mut command = Command::new("micromamba");
        command.args(["create", "--quiet", "--yes", "--override-channels", "--channel", "conda-forge"]);
        command.arg("--root-prefix").arg(folder().join("conda")).arg("--prefix").arg(place).arg(package);
        command
    })
}

/// Unpacks packages of a suite of Debian into the folder `name`, and returns the folder.
fn debian(suite: &str, name: &str, packages: &[&str]) -> Result<PathBuf> {
    install_once(name, packages, |place| {
        let mut command = Command::new("sh");
        command.args(["-ec", UNPACK]).arg(place).args(packages).env("SUITE", suite);
        command
    })
}

fn pip(name: &str, packages: &[&str]) -> Result<PathBuf> {
    install_once(name, packages, |place| {
        let mut command = Command::new("python3");
        command.args(["-m", "pip", "install", "--quiet", "--no-warn-conflicts", "--target"]).arg(place).args(packages);
        command.env("PIP_ROOT_USER_ACTION", "ignore");
        command
    })
}

/// Installs Node.js, and runs its `npm install` with `args` in the folder `name`. Returns the
/// `node_modules` folder.
fn npm(name: &str, args: &[&str]) -> Result<PathBuf> {
    let node = program("node", NODE)?;
    link("node", &node)?;
    let place = install_once(name, args, |place| {
        let mut command = Command::new(&node);
        command.arg(node.with_file_name("../lib/node_modules/npm/bin/npm-cli.js"));
        // The install scripts only compile optional accelerators for SSH.
        command.args([
            "install",
            "--ignore-scripts",
            "--no-audit",
            "--no-fund",
            "--no-update-notifier",
            "--loglevel",
            "error",
        ]);
        command.arg("--prefix").arg(place).args(args);
        command
    })?;
    Ok(place.join("node_modules"))
}

/// Runs `installer` on the folder `name`, unless an earlier run has installed `packages` there.
/// Returns the folder.
fn install_once(name: &str, packages: &[&str], installer: impl Fn(&Path) -> Command) -> Result<PathBuf> {
    let place = folder().join(name);
    let record = place.join("installed.txt");
    let wanted = packages.join("\n");
    if fs::read_to_string(&record).is_ok_and(|installed| installed == wanted) {
        return Ok(place);
    }
    let attempt = || {
        if place.exists() {
            fs::remove_dir_all(&place).map_err(|error| format!("remove {}: {error}", place.display()))?;
        }
        shell::status(installer(&place))
    };
    // Try three times, because a download can fail for a moment.
    attempt().or_else(|_| attempt()).or_else(|_| attempt())?;
    fs::write(&record, wanted).map_err(|error| format!("write {}: {error}", record.display()))?;
    Ok(place)
}

/// Makes `bin/NAME` a symbolic link to `program`.
fn link(name: &str, program: &Path) -> Result<()> {
    link_into(&folder().join("bin"), name, program)
}

fn link_into(bin: &Path, name: &str, program: &Path) -> Result<()> {
    let program = program.canonicalize().map_err(|error| format!("find {}: {error}", program.display()))?;
    let path = bin.join(name);
    if fs::read_link(&path).is_ok_and(|target| target == program) {
        return Ok(());
    }
    // The link may not exist yet. Any other error is reported when the new link is created.
    let _ = fs::remove_file(&path);
    fs::create_dir_all(bin)
        .and_then(|()| std::os::unix::fs::symlink(program, &path))
        .map_err(|error| format!("link {}: {error}", path.display()))
}
