//! Far more projects on one node than Docker's default address pools allow.

use std::fs;
use std::net::Ipv4Addr;
use std::time::Instant;

use orca_model::collections::SortedSet;
use orca_model::network::overlay::CONTAINER_CIDR;

use crate::support::Cluster;

const PROJECTS: usize = 250;
/// Docker creates networks one at a time, so one deploy of all projects could exceed the timeout for readiness.
const BATCH: usize = 25;

#[test]
fn one_node_runs_250_projects() {
    let machine = Cluster::start(1, 0);
    let start_time = Instant::now();
    for first in (0..PROJECTS).step_by(BATCH) {
        for number in first..first + BATCH {
            let directory = machine.testbed().directory().join(format!("shared/{first}/services/p{number}"));
            fs::create_dir_all(&directory).unwrap();
            let service = format!(
                "project = \"p{number}\"\n[[service]]\nname = \"web\"\nimage = \"orca-test/app:1\"\nport = 8080\n\
                 internal = true\nenv.VERSION = \"{number}\"\n"
            );
            fs::write(directory.join("service.toml"), service).unwrap();
        }
        machine.orca(1, &["deploy", "-y", "-f", &format!("/srv/shared/{first}")]).assert_success();
        eprintln!("{:>6.1?} {} projects", start_time.elapsed(), first + BATCH);
    }

    let status = machine.orca(1, &["status", "--json"]).assert_success().json();
    let ready = status["services"].as_array().unwrap().iter().filter(|service| service["ready"] == 1);
    assert_eq!(ready.count(), PROJECTS);

    let listed = machine.run(1, &["docker", "ps", "--format", "{{.ID}} {{.Label \"orca.service\"}}"]).assert_success();
    let mut subnets = SortedSet::new();
    for number in 0..PROJECTS {
        let label = format!(" p{number}/web");
        let container = listed.stdout.lines().find_map(|line| line.strip_suffix(label.as_str())).unwrap();
        // Only Orca's resolver can resolve the service of the next project.
        let next = (number + 1) % PROJECTS;
        let other = format!("tcp:web.p{next}:8080");
        let reached = machine.run(1, &["docker", "exec", container, "/orca-test-app", "reach", "tcp:web:8080", &other]);
        let words: Vec<&str> = reached.stdout.split_whitespace().collect();
        let [own_version, address, other, _] = words[..] else { panic!("{reached}") };
        assert_eq!([own_version, other], [number.to_string(), next.to_string()], "{reached}");
        let address: Ipv4Addr = address.parse().unwrap();
        assert!(CONTAINER_CIDR.contains(&address), "{reached}");
        subnets.insert(address.octets()[2]);
    }
    assert_eq!(subnets.len(), PROJECTS);
    eprintln!("{:>6.1?} all names resolved", start_time.elapsed());
}
