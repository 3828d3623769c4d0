//! An emulated machine that runs one test of this binary. Its kernel is the one that `cargo xtask test --full` unpacks into
//! `target/qemu`, and its only file system is an initramfs.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};
use std::{fs, thread};

use tempfile::TempDir;

use crate::topology::Host;

/// The environment variable that is set only in the guest.
const GUEST_VARIABLE: &str = "ORCA_TEST_IN_GUEST";
/// Precedes each line that the host waits for.
const STEP_MARKER: &str = "orca-step: ";
/// The timeout of a step. The longest ones include the boot or the verifier, on an emulated processor of a busy machine.
const STEP_TIME_MAX: Duration = Duration::from_secs(240);
/// The kernel modules to load, in dependency order, relative to the kernel's module directory.
const MODULES: [&str; 24] = [
    "drivers/virtio/virtio_ring",
    "drivers/virtio/virtio",
    "drivers/virtio/virtio_pci_legacy_dev",
    "drivers/virtio/virtio_pci_modern_dev",
    "drivers/virtio/virtio_pci",
    "net/core/failover",
    "drivers/net/net_failover",
    "drivers/net/virtio_net",
    "drivers/net/veth",
    "net/llc/llc",
    "net/802/stp",
    "net/bridge/bridge",
    "net/sched/sch_ingress",
    "net/sched/cls_bpf",
    "net/ipv4/udp_tunnel",
    "net/ipv6/ip6_udp_tunnel",
    "drivers/net/vxlan/vxlan",
    "lib/crypto/libchacha",
    "arch/x86/crypto/chacha-x86_64",
    "arch/x86/crypto/poly1305-x86_64",
    "lib/crypto/libchacha20poly1305",
    "lib/crypto/libcurve25519-generic",
    "arch/x86/crypto/curve25519-x86_64",
    "drivers/net/wireguard/wireguard",
];

/// The host's handle to the virtual machine. Dropping it stops the machine.
pub struct Guest {
    qemu: Child,
    console: Receiver<String>,
    _files: TempDir,
}

pub fn is_guest() -> bool {
    std::env::var_os(GUEST_VARIABLE).is_some()
}

/// In the guest: announces a step and waits until the host has done its part.
pub fn step(name: &str) {
    eprintln!("{STEP_MARKER}{name}");
    std::io::stdin().read_line(&mut String::new()).unwrap();
}

impl Guest {
    /// Boots a machine whose only network device is connected to a tap device of `host`.
    pub fn boot(host: &Host, tap: &str, test: &str) -> Guest {
        let package = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("qemu");
        let mut releases = fs::read_dir(package.join("lib/modules")).unwrap_or_else(|error| {
            panic!("no kernel in {}: {error}; run `cargo xtask test --full`", package.display())
        });
        let release = releases.next().unwrap().unwrap();
        let files = tempfile::tempdir().unwrap();
        let initramfs = build_initramfs(files.path(), &release.path().join("kernel"), test);

        let mut qemu = Command::new("qemu-system-x86_64");
        qemu.args(["-accel", "tcg", "-m", "1024", "-nodefaults", "-display", "none", "-serial", "stdio", "-no-reboot"]);
        qemu.arg("-kernel").arg(package.join(format!("boot/vmlinuz-{}", release.file_name().display())));
        // The boot's timer check fails when the host is too busy to deliver interrupts in time.
        qemu.args(["-append", "console=ttyS0 quiet panic=-1 mitigations=off no_timer_check cryptomgr.notests"]);
        qemu.arg("-initrd").arg(initramfs);
        qemu.args(["-netdev", &format!("tap,id=net,ifname={tap},script=no,downscript=no")]);
        qemu.args(["-device", "virtio-net-pci,netdev=net,romfile="]);
        let mut qemu = host.run_in_namespace(|| qemu.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()).unwrap();

        let (lines, console) = mpsc::channel();
        let output = BufReader::new(qemu.stdout.take().unwrap());
        let started = Instant::now();
        thread::spawn(move || {
            for line in output.split(b'\n').map_while(Result::ok) {
                let line = String::from_utf8_lossy(&line).trim_end().to_owned();
                eprintln!("guest {:5.1} s: {line}", started.elapsed().as_secs_f32());
                if lines.send(line).is_err() {
                    return;
                }
            }
        });
        Guest { qemu, console, _files: files }
    }

    /// Waits until the guest announces a step, does the host's part of it, and lets the guest continue.
    pub fn at_step<T>(&mut self, step: &str, work: impl FnOnce() -> T) -> T {
        self.wait_for(step);
        let result = work();
        self.qemu.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
        result
    }

    /// Waits until the guest's test has passed.
    pub fn finish(self) {
        self.wait_for("exit 0");
    }

    fn wait_for(&self, step: &str) {
        let deadline = Instant::now() + STEP_TIME_MAX;
        loop {
            let line = self.console.recv_timeout(deadline.saturating_duration_since(Instant::now()));
            let line = line.unwrap_or_else(|error| panic!("the guest did not reach `{step}`: {error}"));
            if let Some((_, reached)) = line.split_once(STEP_MARKER) {
                return assert_eq!(reached, step, "the guest's console output is above");
            }
        }
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.qemu.kill();
        self.qemu.wait().unwrap();
    }
}

/// Writes an archive with this binary, the programs that it runs, their libraries and the kernel modules.
fn build_initramfs(directory: &Path, modules: &Path, test: &str) -> PathBuf {
    let root = directory.join("root");

    let programs = ["busybox", "ip", "tc"].map(|name| (name, find_program(name)));
    for (name, program) in programs.into_iter().chain([("tests", std::env::current_exe().unwrap())]) {
        copy_into(&root, &program, &format!("bin/{name}"));
        // A static program has no libraries, and `ldd` then prints no path.
        let libraries = String::from_utf8(Command::new("ldd").arg(&program).output().unwrap().stdout).unwrap();
        libraries
            .split_whitespace()
            .filter(|word| word.starts_with('/'))
            .for_each(|path| copy_into(&root, path.as_ref(), path));
    }
    for (index, module) in MODULES.iter().enumerate() {
        copy_into(&root, &modules.join(format!("{module}.ko")), &format!("modules/{index:02}.ko"));
    }

    let init = format!(
        "#!/bin/busybox sh
        export PATH=/bin {GUEST_VARIABLE}=1
        busybox mkdir -p /proc /sys /dev /run /var
        busybox ln -s /run /var/run
        busybox mount -t proc proc /proc
        busybox mount -t sysfs sysfs /sys
        busybox mount -t devtmpfs devtmpfs /dev
        busybox mount -t cgroup2 cgroup2 /sys/fs/cgroup
        for module in /modules/*; do busybox insmod $module; done
        /bin/tests --exact {test} --include-ignored --nocapture
        echo \"{STEP_MARKER}exit $?\"
        busybox poweroff -f\n"
    );
    fs::write(root.join("init"), init).unwrap();
    fs::set_permissions(root.join("init"), fs::Permissions::from_mode(0o755)).unwrap();

    let mut archive = Command::new("sh");
    archive.args(["-c", "find . | cpio --quiet --create --format=newc > ../initramfs"]).current_dir(&root);
    assert!(archive.status().unwrap().success());
    directory.join("initramfs")
}

fn copy_into(root: &Path, from: &Path, to: &str) {
    let to = root.join(to.trim_start_matches('/'));
    fs::create_dir_all(to.parent().unwrap()).unwrap();
    fs::copy(from, to).unwrap_or_else(|error| panic!("cannot copy {}: {error}", from.display()));
}

fn find_program(program: &str) -> PathBuf {
    let mut paths = ["/usr/bin", "/usr/sbin", "/bin", "/sbin"].into_iter().map(|path| Path::new(path).join(program));
    paths.find(|path| path.is_file()).unwrap_or_else(|| panic!("`{program}` is missing; run `cargo xtask test --full`"))
}
