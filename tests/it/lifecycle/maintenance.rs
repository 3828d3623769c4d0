//! Steps that change each host in turn, as unattended upgrades do. They begin with the host of the given store.

use super::project::Role::{self, Db, Queue};
use super::shop::{NODES, Shop};

pub fn reboot(shop: &mut Shop, first: Role) {
    for machine in machines_from(shop, first) {
        eprintln!("        rebooting n{machine}");
        let others: Vec<u8> = NODES.into_iter().filter(|other| *other != machine).collect();
        let stores: Vec<Role> = [Db, Queue].into_iter().filter(|store| runs(shop, machine, *store)).collect();
        shop.send_requests_to(&others);

        shop.machines.machine(machine).reboot().unwrap();
        shop.machines.machine(machine).wait_until_healthy().unwrap();

        shop.check_after_host_change(&stores);
        shop.send_requests_to(&NODES);
    }
}

pub fn restart_docker(shop: &mut Shop, first: Role) {
    run_on_each_machine(shop, first, "systemctl restart docker");
}

/// Debian's configuration file flushes all rules.
pub fn restart_nftables(shop: &mut Shop, first: Role) {
    run_on_each_machine(shop, first, "systemctl restart nftables");
}

pub fn restart_networkd(shop: &mut Shop, first: Role) {
    let gateway = shop.machines.testbed().host();
    for machine in NODES {
        let address = shop.machines.machine(machine).address();
        // networkd keeps the machine's address only if all of its attributes match.
        let settings = format!(
            "[Match]\nName=eth0\n[Network]\nGateway={gateway}\nIPv6AcceptRA=no\n\
             [Address]\nAddress={address}/24\nBroadcast=no\n"
        );
        shop.machines.write(machine, "/etc/systemd/network/10-eth0.network", settings);
    }

    let wait = "/lib/systemd/systemd-networkd-wait-online --interface=eth0";
    run_on_each_machine(shop, first, &format!("systemctl restart systemd-networkd; {wait}"));
}

/// No request may fail, not even one that enters at the machine itself.
fn run_on_each_machine(shop: &mut Shop, first: Role, script: &str) {
    for machine in machines_from(shop, first) {
        shop.machines.shell(machine, script);
        shop.check_after_host_change(&[]);
    }
}

fn machines_from(shop: &Shop, store: Role) -> [u8; 3] {
    let mut machines = NODES;
    machines.rotate_left(NODES.into_iter().position(|machine| runs(shop, machine, store)).unwrap());
    machines
}

fn runs(shop: &Shop, machine: u8, store: Role) -> bool {
    let program = if store == Db { "postgres" } else { "redis-server" };
    shop.machines.run(machine, &["pgrep", "--exact", program]).code == 0
}
