//! `exclusive = true`.

use orca_model::command::requirement;
use orca_model::spec::change::change;
use orca_model::spec::{Service, Strategy};
use orca_model::version::ClusterVersion;

use crate::{project, rendered};

const BOT: &str = "[[service]]\nname = \"bot\"\nimage = \"bot\"\n";

fn parse(keys: &str) -> Service {
    project(&format!("{BOT}{keys}")).expect("a valid file").services.into_values().next().expect("one service")
}

#[test]
fn the_key_implies_recreate_replaces_the_replica_and_is_stored_only_if_used() {
    let plain = parse("deploy.strategy = \"recreate\"");
    let exclusive = parse("exclusive = true");

    assert_eq!(exclusive.deploy.strategy, Strategy::Recreate);
    assert_eq!(change(&plain, &exclusive).describe(), ["exclusive false -> true"]);
    assert!(change(&plain, &exclusive).needs_new_replicas());
    assert!(!serde_json::to_string(&plain).unwrap().contains("exclusive"));
    assert!(requirement::service(&exclusive).check(ClusterVersion::V4).is_err());
    assert_eq!(parse("exclusive = true\nreplicas = 0").replicas, 0);
}

#[test]
fn settings_that_run_a_second_replica_are_refused() {
    let with = |keys: &str| format!("{BOT}port = 80\nroutes = [\"/*\"]\n{keys}\n");
    for (keys, expected) in [
        (with("replicas = 2"), "use 1 replica"),
        (with("autoscale = { min = 1, max = 2, requests_per_second = 10 }"), "remove `autoscale`"),
        (with("deploy.strategy = \"rolling\""), "the default with `exclusive`"),
        (with("deploy.strategy = \"blue-green\""), "the default with `exclusive`"),
        (with("deploy.strategy = \"canary\""), "the default with `exclusive`"),
        (with("standby = true"), "cannot have a standby"),
        (BOT.replace("service", "job"), "a job cannot have `exclusive`"),
        (BOT.replace("image = \"bot\"", "module = \"./bot.wasm\""), "a module cannot have `exclusive`"),
    ] {
        let text = format!("{keys}exclusive = true\n");
        let problems = rendered(&text, &project(&text).expect_err(&text));
        assert!(problems.contains(expected), "{expected}: {problems}");
    }
}
