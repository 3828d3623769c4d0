//! The machine of an operator, which reaches machines with systemd through the real `ssh` and OpenSSH's server.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::support::{Cluster, CommandOutput, RunningCommand, WAIT_TIMEOUT, orca_binary, wait_until};

/// Runs in the directory that all machines share. `$1` has the files of the server's package.
const CREATE_KEYS: &str = r#"
cp -a "$1/usr" usr
ssh-keygen -q -t ed25519 -N '' -f host_key
ssh-keygen -q -t ed25519 -N '' -f user_key
echo "* $(cat host_key.pub)" > known_hosts
"#;

/// Starts the SSH server, and leaves only Debian's Docker client.
const START_SSHD: &str = r#"
cp -a /srv/shared/usr/. /usr/
id sshd || useradd --system sshd
usermod -p '*' root
mkdir -p /run/sshd
install -m 644 /srv/shared/user_key.pub /etc/ssh/test_keys
/usr/sbin/sshd -f /dev/null -h /srv/shared/host_key -o AuthorizedKeysFile=/etc/ssh/test_keys -o StrictModes=no
rm -f /usr/local/bin/docker
"#;

/// `ssh` does not read HOME. Compressing a debug binary takes longer than sending it.
const SSH_WRAPPER_SCRIPT: &str = r#"#!/bin/sh
printf '%s\n' "$*" >> "$0.log"
exec /usr/bin/ssh -F "$HOME/config" -o Compression=no "$@"
"#;

pub const REMOVE_ORCA: &str = "umount /usr/local/bin/orca && rm /usr/local/bin/orca";

/// A machine behind ufw, without Docker, whose user has sudo and a login script that prints. The machines cannot reach
/// a package mirror, so `apt-get` is a script that restores Docker's files, or fails while `/root/offline` exists.
pub const BARE_MACHINE: &str = r#"
useradd -m -p '*' -s /bin/bash anna
echo 'printf Welcome' > /home/anna/.bashrc
printf 'Defaults logfile=/root/sudo.log\nanna ALL=(ALL) NOPASSWD: ALL\n' > /etc/sudoers.d/anna
ufw allow 22/tcp
ufw --force enable
systemctl stop docker.socket docker.service
rm -f /etc/docker/daemon.json /etc/init.d/docker /etc/systemd/system/multi-user.target.wants/docker.service
mv /usr/bin/docker /lib/systemd/system/docker.service /root
systemctl daemon-reload
ln -s /bin/true /usr/local/bin/dpkg
ln -s /bin/true /usr/local/bin/apt-cache
cat > /usr/local/bin/apt-get <<'SCRIPT'
#!/bin/sh -e
if [ -e /root/offline ]; then echo 'E: Failed to fetch'; exit 100; fi
case "$*" in *install*docker.io*)
    mv /root/docker /usr/bin
    mv /root/docker.service /lib/systemd/system
    systemctl daemon-reload
esac
SCRIPT
chmod 755 /usr/local/bin/apt-get
touch /root/offline
"#;

/// An operator's machine. It has no Docker engine, and its `ssh` records its arguments.
pub struct Workstation {
    pub home: PathBuf,
    /// Replaces the default limit for each command.
    pub command_timeout: Option<Duration>,
}

impl Workstation {
    /// Starts an SSH server on each machine, and gives machine N the alias `hostN`.
    pub fn connect(machines: &Cluster) -> Workstation {
        let package = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("sshd");
        assert!(package.exists(), "{} is missing; `cargo xtask test --full` creates it", package.display());
        let mut create = Command::new("sh");
        create.args(["-ec", CREATE_KEYS, "sh"]).arg(package).current_dir(machines.shared_directory());
        RunningCommand::start(create, b"").wait().assert_success();

        let mut config = format!(
            "IdentityFile \"{0}/user_key\"\nUserKnownHostsFile \"{0}/known_hosts\"\nIdentityAgent none\nUser root\n",
            machines.shared_directory().display()
        );
        for machine in machines.testbed().machines() {
            machines.shell(machine.number(), START_SSHD);
            wait_until("the SSH server", WAIT_TIMEOUT, || TcpStream::connect((machine.address(), 22)).is_ok());
            config.push_str(&format!("Host host{}\nHostName {}\n", machine.number(), machine.address()));
        }

        let home = machines.directory().join("workstation");
        fs::create_dir_all(home.join("shop")).unwrap();
        fs::write(home.join("config"), config).unwrap();
        fs::write(home.join("ssh"), SSH_WRAPPER_SCRIPT).unwrap();
        fs::set_permissions(home.join("ssh"), fs::Permissions::from_mode(0o755)).unwrap();
        let workstation = Workstation { home, command_timeout: None };

        // There must be no context yet. An Orca that is installed on this machine would act as one.
        workstation.orca("nodes").assert_exit_code(10);
        workstation
    }

    /// The directory in which commands run.
    pub fn project(&self) -> PathBuf {
        self.home.join("shop")
    }

    #[track_caller]
    pub fn orca(&self, line: &str) -> CommandOutput {
        let mut command = Command::new(orca_binary());
        command.args(line.split(' '));
        self.run(command, "")
    }

    /// Runs a command, and prints its output for the case that the test fails.
    #[track_caller]
    pub fn run(&self, mut command: Command, input: &str) -> CommandOutput {
        command.current_dir(self.project()).env_clear();
        command.env("HOME", &self.home).env("PATH", format!("{}:/usr/bin:/bin", self.home.display()));
        command.env("DOCKER_HOST", "unix:///nonexistent/docker.sock");

        let running = RunningCommand::start(command, input.as_bytes());
        let output = match self.command_timeout {
            Some(timeout) => running.wait_with_timeout(timeout),
            None => running.wait(),
        };
        eprintln!("{output}");
        output
    }

    /// Asserts that no token is in the arguments of `ssh`, or in the logs of a machine with [`BARE_MACHINE`].
    pub fn check_tokens_not_logged(&self, machines: &Cluster, machine: u8) {
        let local = fs::read_to_string(self.home.join("ssh.log")).unwrap();
        let logs = "tr -d ' \\n' < /root/sudo.log; cat /etc/systemd/system/orca.service; journalctl -u orca";
        let remote = machines.shell(machine, logs);
        assert!(local.contains("bs=1") && remote.contains("bs=1"), "{local}\n{remote}");
        assert!(!local.contains("orca1.") && !remote.contains("orca1."), "a token was logged: {local}\n{remote}");
    }
}
