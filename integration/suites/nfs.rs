//! Tests NFS volumes of services against the kernel's NFS server.
//!
//! The test is ignored by default, because it takes over the kernel's NFS server and hides
//! `/var/lib/nfs`. `suites/vm.rs` runs it in a virtual machine.

use crate::mesh::rig::{IMAGE, Mesh, Node};
use integration::{Cmd, Host, Scratch, binaries, eventually};
use std::fs;
use std::net::Ipv4Addr;
use std::time::Duration;

/// Timeout for one step in the slow virtual machine.
const PATIENCE: Duration = Duration::from_secs(120);

/// Exports the folder `$0` as the root of NFS 4, and under its own path for NFS 3. A short grace
/// period lets clients open files soon after the start.
const SERVE: &str = r#"
mount -t tmpfs state /var/lib/nfs && mkdir /var/lib/nfs/v4recovery && touch /var/lib/nfs/etab
mount -t tmpfs export "$0"
mount -t nfsd nfsd /proc/fs/nfsd
exportfs -i -o rw,no_root_squash,no_subtree_check,fsid=0 "*:$0"
mkdir -p /run/rpcbind && rpcbind </dev/null >/dev/null 2>&1
rpc.mountd </dev/null >/dev/null 2>&1
rpc.nfsd --grace-time 10 --lease-time 10 2
"#;

/// A host with an NFS server, on the switch of a mesh.
struct Server {
    _host: Host,
    address: Ipv4Addr,
    export: Scratch,
}

impl Server {
    fn start(mesh: &Mesh) -> Self {
        binaries::tool("rpc.nfsd", "nfs-kernel-server");
        let (host, export) = (Host::new("nfs"), Scratch::new("export"));
        let address = mesh.lan.plug(&host);
        let _ = host.cmd("sh").args(["-ec", SERVE]).arg(export.path()).deadline(PATIENCE).ok();
        Self { _host: host, address, export }
    }

    fn log(&self) -> String {
        fs::read_to_string(self.export.join("log")).unwrap_or_default()
    }

    /// Waits until the replica on `node` adds a line to its file.
    fn await_write(&self, node: &str) {
        let before = self.log().len();
        eventually(&format!("{node} writes to the server"), PATIENCE, || {
            self.log()[before..].contains(node).then_some(())
        });
    }
}

fn shoal(node: &Node, words: &str) -> Cmd {
    node.shoal(words.split(' ')).deadline(PATIENCE)
}

fn health(node: &Node) -> String {
    shoal(node, "mesh doctor").run().stdout
}

#[test]
#[ignore = "needs the kernel's NFS server: suites/vm.rs runs it in cargo xtask vm"]
fn a_service_follows_its_volume_and_outlasts_the_server() {
    let mesh = Mesh::with(&[&[], &[]]);
    let [first, second] = &mesh.nodes[..] else { panic!("two nodes") };
    let server = Server::start(&mesh);
    let connect = |is_up| mesh.lan.cable(server.address.octets()[3].into(), is_up);
    // The kernel of the virtual machine lacks the tables of nftables that other networks need.
    let stack = Scratch::new("stack");
    let file = format!(
        "services:
  app:
    image: {IMAGE}
    environment: {{NODE: '{{{{.Node.Hostname}}}}'}}
    command: [sh, -c, 'while echo $$NODE >> /data/log; do sleep 0.5; done']
    stop_grace_period: 1s
    network_mode: host
    volumes: ['data:/data']
    deploy: {{placement: {{constraints: [node.name==n1]}}}}
volumes:
  data: {{driver_opts: {{type: nfs, device: ':/', o: 'addr={},nfsvers=4'}}}}",
        server.address
    );
    fs::write(stack.join("stack.yaml"), file).unwrap();
    let _ = shoal(first, "stack deploy --detach shop -c").arg(stack.join("stack.yaml")).ok();
    server.await_write("n1");

    // NFS 3 reads the file too.
    let options = format!("-o type=nfs -o o=addr={},nfsvers=3,nolock", server.address);
    let _ = shoal(first, &format!("volume create old {options} -o device=:{}", server.export.path().display())).ok();
    let read =
        |volume: &str| shoal(first, &format!("run --rm --network none -v {volume}:/data {IMAGE} head -1 /data/log"));
    assert_eq!(read("old").ok().trim(), "n1");

    // Commands answer while the server is away, whether or not the volume is mounted already.
    connect(false);
    for volume in ["old", "shop_data"] {
        let error = read(volume).run().expect_failure().stderr;
        assert!(error.contains(&format!("NFS server {}:2049 does not answer", server.address)), "{error}");
    }
    for command in ["volume ls", "volume inspect shop_data", "system df", "ps", "volume rm old"] {
        let _ = shoal(first, command).ok();
    }
    eventually("the other node reports the server", PATIENCE, || {
        Some(health(second)).filter(|text| text.contains("volume-server-away") && text.contains("shop_data"))
    });
    connect(true);
    server.await_write("n1");
    eventually("the condition ends", PATIENCE, || (!health(second).contains("volume-server-away")).then_some(()));

    // The volume has no home, so the replica can leave its node even while the server is away.
    connect(false);
    let _ =
        shoal(first, "service update -d --constraint-rm node.name==n1 --constraint-add node.name==n2 shop_app").ok();
    eventually("the new replica says what it waits for", PATIENCE, || {
        Some(shoal(first, "service explain shop_app").run().stdout)
            .filter(|text| text.contains("failed to mount volume shop_data: the NFS server"))
    });
    connect(true);
    server.await_write("n2");
    let log = server.log();
    assert!(log.starts_with("n1\n") && log.lines().all(|line| ["n1", "n2"].contains(&line)), "{log:?}");
}
