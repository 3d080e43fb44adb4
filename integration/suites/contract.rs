//! The simulator's models of the engine and of a disk behave as the real ones do. The probes are in
//! `tests/whole/src/contract.rs`.
#![cfg(target_arch = "x86_64")]

use integration::image::Builder;
use integration::{Cmd, Disk, Host, Scratch, binaries, eventually};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(120);

fn observations(output: &str) -> Vec<&str> {
    output.lines().filter(|line| line.starts_with("= ")).collect()
}

fn probe(host: &Host, contract: &str) -> Cmd {
    host.cmd(binaries::built("sim_whole")).args(["--seed", "1", "--contract", contract, "--real"]).arg(host.root())
}

#[track_caller]
fn expect_model(contract: &str, real: &str) {
    let model = Cmd::new(binaries::built("sim_whole")).args(["--seed", "1", "--contract", contract]).ok();
    let differences = observations(real).into_iter().zip(observations(&model)).filter(|(real, model)| real != model);
    assert_eq!(Vec::from_iter(differences), [], "{contract}: the real line comes first");
    assert!(real.contains("= end") && model.contains("= end"), "{real}{model}");
}

#[test]
fn the_model_of_the_engine_behaves_as_the_engine() {
    let host = Host::new("contract");
    let scratch = Scratch::new("image");
    let _ = host.shoal(["load", "-q", "-i"]).arg(Builder::busybox("localhost/shop:1").archive_in(scratch.path())).ok();
    expect_model("engine", &probe(&host, "engine").deadline(PATIENCE).ok());
}

#[test]
fn the_model_of_a_disk_fails_as_ext4_does() {
    let causes: [fn(&Disk); 3] = [Disk::fill, Disk::make_read_only, Disk::freeze];
    for (contract, cause) in ["full-disk", "read-only-disk", "hung-disk"].into_iter().zip(causes) {
        let host = Host::new("contract").with_disk(64);
        let _ = probe(&host, "files").ok();
        cause(host.disk());
        // A process cannot end while its threads wait for a frozen disk.
        let path = host.root().join("output");
        let output = std::fs::File::create(&path).expect("the folder is writable");
        let mut child = probe(&host, contract).command().stdout(output).spawn().expect("the program exists");
        let read = || std::fs::read_to_string(&path).ok().filter(|text| text.contains("= end"));
        let real = integration::soon(PATIENCE, read);
        if contract == "hung-disk" {
            host.disk().thaw();
        }
        eventually("the probe ends", PATIENCE, || child.try_wait().expect("it is a child"));
        expect_model(contract, &real.expect("the probe has run all operations"));
    }
}
