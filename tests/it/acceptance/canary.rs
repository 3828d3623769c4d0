//! The last part of the acceptance test: a canary outlasts the loss of the old replica's node.

use std::net::Ipv4Addr;

use orca_model::collections::SortedMap;
use orca_test_bed::MachinePart;
use serde_json::Value;

use super::clients::http;
use super::{NODES, Shop};
use crate::support::{WAIT_TIMEOUT, wait_for, wait_until};

const HOST: &str = "preview.example.test";
const PROJECT: &str = "/root/trial";
const SERVICE: &str = "trial/web";

impl Shop {
    /// Leaves one machine switched off.
    pub(super) fn check_canary_survives_node_loss(&self) {
        for version in [1, 2] {
            let file = format!(
                "[[service]]\nname = \"web\"\nimage = \"orca-test/app:1\"\nport = 8080\ndomain = \"{HOST}\"\n\
                 tls = \"off\"\nenv.VERSION = \"{version}\"\ndeploy = {{ strategy = \"canary\", canary_weight = 10 }}\n"
            );
            self.machines.write(1, &format!("{PROJECT}/service.toml"), file);
            self.orca(&["deploy", "-y", "-f", PROJECT]).assert_success();
        }

        let (lost, _) = wait_for("the old replica", WAIT_TIMEOUT, || self.canary_nodes(1)?.get(&1).copied());
        let survivor = lost % 3 + 1;
        self.machines.machine(lost).kill(MachinePart::Machine).unwrap();

        wait_until("a waiting canary with both revisions on the remaining nodes", WAIT_TIMEOUT, || {
            self.canary_nodes(survivor)
                .is_some_and(|nodes| nodes.len() == 2 && nodes.values().all(|node| *node != lost))
        });

        let address = self.machines.machine(survivor).address();
        for expected in ["1", "2"] {
            wait_until("the proxy to reach both revisions", WAIT_TIMEOUT, || {
                get_version(address).is_ok_and(|body| body == expected)
            });
        }
        let share = count_canary_requests(address);
        assert!((1..30).contains(&share), "the canary got {share} of 100 requests");

        self.machines.orca(survivor, &["-y", "rollback", SERVICE]).assert_success();
        assert_eq!(count_canary_requests(address), 0, "the canary can still be cancelled");
        self.log("a node loss during a canary");
    }

    /// The node of each revision's ready replica, if this server reports a canary that waits for its promotion.
    fn canary_nodes(&self, server: u8) -> Option<SortedMap<u64, u8>> {
        // There is no status during an election.
        let status =
            Some(self.machines.orca(server, &["status", SERVICE, "--json"])).filter(|output| output.code == 0)?.json();
        let service = Some(&status["services"][0]).filter(|service| service["state"] == "canary")?;
        let replicas = service["replicas"].as_array()?.iter();
        replicas.filter(|replica| replica["phase"] == "ready").map(revision_and_node).collect()
    }
}

fn revision_and_node(replica: &Value) -> Option<(u64, u8)> {
    let node = NODES.into_iter().find(|node| replica["node_name"] == format!("n{node}"))?;
    Some((replica["revision"].as_u64()?, node))
}

fn get_version(address: Ipv4Addr) -> std::io::Result<String> {
    http(address, 80, HOST, "GET /version")
}

/// Sends 100 requests, and counts those that the canary serves.
fn count_canary_requests(address: Ipv4Addr) -> usize {
    (0..100).filter(|_| get_version(address).unwrap() == "2").count()
}
