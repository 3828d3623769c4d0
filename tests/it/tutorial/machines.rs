//! Prepares the machines that the manual assumes. They cannot reach the internet, so pebble replaces Let's Encrypt, a local
//! registry replaces Docker Hub, and test images replace the public ones.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use orca_tests::pebble::{self, Pebble};

use crate::support::{Cluster, Registry, orca_binary};
use crate::workstation::{REMOVE_ORCA, Workstation};

/// The last machine is not a node. It is the server from which a Compose project is moved.
pub const COUNT: u8 = 4;

const IMAGES: [&str; 5] = [
    "orca-test/busybox:1",
    "orca-test/node:1",
    "orca-test/postgres-conda:17",
    "orca-test/postgres-conda:18",
    "orca-example/redis:7",
];

/// Gives the test images the names of the public ones. The libraries are in the Node.js image, so its `npm` only checks
/// that they can be loaded.
const NAME_IMAGES: &str = r#"
docker tag orca-test/busybox:1 busybox:1.37
docker tag orca-test/postgres-conda:17 postgres:17-trixie
docker tag orca-test/postgres-conda:18 postgres:18-trixie
mkdir /root/node && cd /root/node
cat > npm <<'SCRIPT'
#!/bin/sh
exec node -e 'Object.keys(require("./package.json").dependencies).forEach((name) => require(name))'
SCRIPT
chmod 755 npm
printf 'FROM orca-test/node:1\nCOPY npm /usr/bin/\n' > Dockerfile
docker build --quiet --tag node:22-slim .
cp /srv/shared/oauth2-proxy .
printf 'FROM orca-test/node:1\nCOPY oauth2-proxy /bin/\nUSER 65532\nENTRYPOINT ["/bin/oauth2-proxy"]\n' > Dockerfile
docker build --quiet --tag quay.io/oauth2-proxy/oauth2-proxy:v7.15.2 .
"#;

/// Installs the Compose plugin, and makes the directory of the backups a share.
const INSTALL_FILES: &str = "
mkdir -p /usr/local/lib/docker/cli-plugins /srv/shared/backups /mnt/backups
ln -sf /srv/shared/docker-compose /usr/local/lib/docker/cli-plugins/
mount --bind /srv/shared/backups /mnt/backups
";

pub fn prepare_servers(machines: &Cluster) {
    machines.load_images(&IMAGES);
    for (variable, name) in [("ORCA_TEST_COMPOSE", "docker-compose"), ("ORCA_TEST_OAUTH2_PROXY", "oauth2-proxy")] {
        let program = std::env::var_os(variable).expect("run this with `cargo xtask long tutorial`");
        fs::copy(program, machines.shared_directory().join(name)).unwrap();
    }

    for machine in 1..=COUNT {
        for script in [REMOVE_ORCA, NAME_IMAGES, INSTALL_FILES] {
            machines.shell(machine, script);
        }
    }
}

pub fn start_ca(machines: &Cluster) -> Pebble {
    let setup = pebble::Setup { address: machines.machine(1).address(), http: 80, tls: 443, rejected_nonce_percent: 0 };
    let pebble = Pebble::start_at(machines.testbed().host(), setup);

    for machine in 1..=COUNT {
        machines.write(machine, "/etc/pebble.pem", fs::read(pebble.root()).unwrap());
        let environment = "[Service]\nEnvironment=ORCA_ACME_ROOT=/etc/pebble.pem\n";
        machines.write(machine, "/etc/systemd/system/orca.service.d/pebble.conf", environment);
    }
    pebble
}

/// Starts a mirror of Docker Hub. Its `redis:7` is newer than the one that the machines have pulled.
pub fn start_mirror(machines: &Cluster) -> Registry {
    let mirror = Registry::start_at(machines.testbed().host(), None);
    let address = &mirror.address;
    let configure = format!(
        r#"jq '."registry-mirrors" = ["http://{address}"] | ."insecure-registries" = ["{address}"]' \
            /etc/docker/daemon.json > /root/daemon.json
        mv /root/daemon.json /etc/docker/daemon.json
        systemctl restart docker"#
    );
    let publish = |release: u8| {
        let tag = format!("{address}/library/redis:7");
        let build = format!("printf 'FROM orca-example/redis:7\\nLABEL release={release}' | docker build -t {tag} -");
        machines.shell(COUNT, &format!("{build} && docker push {tag}"));
    };

    for machine in 1..=COUNT {
        machines.shell(machine, &configure);
    }
    publish(1);
    for machine in 1..=COUNT {
        machines.shell(machine, "docker pull redis:7");
    }
    publish(2);
    mirror
}

/// The workstation has `orca`, the examples of a clone, and a `curl` that trusts only pebble and connects to a server.
pub fn prepare_workstation(machines: &Cluster, pebble: &Pebble) -> Workstation {
    let workstation = Workstation::connect(machines);
    let home = &workstation.home;
    symlink(orca_binary(), home.join("orca")).unwrap();
    fs::create_dir(home.join("clone")).unwrap();
    symlink(Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples"), home.join("clone/examples")).unwrap();

    let root = home.join("root.pem");
    fs::write(&root, pebble.issuing_root()).unwrap();
    let options = format!("cacert = \"{}\"\nconnect-to = \"::{}:\"\n", root.display(), machines.machine(1).address());
    fs::write(home.join(".curlrc"), options).unwrap();
    workstation
}
