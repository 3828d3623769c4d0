//! A step in which a web service, a worker and a migration job of a second project follow one tag. They get a good
//! release, one whose migration fails, one whose worker crashes, a redeploy, and one that the worker's
//! node refuses.

use serde_json::Value;

use super::auto_update::{UPDATE_TIMEOUT, allow_plain_http};
use super::node_loss::configure_repository;
use super::project::Role;
use super::shop::Shop;
use crate::support::{Cluster, CommandOutput, Registry, wait_for};

/// Each release adds a table. The job fails after that if `FAILS` names it, as a migration without a transaction does.
const SERVICES: &str = r#"
[[service]]
name = "db"
image = "orca-test/postgres:15"
port = 5432
stop_signal = "SIGINT"
readiness = { exec = ["pg_isready", "--host=127.0.0.1", "--username=postgres"] }
env = { POSTGRES_HOST_AUTH_METHOD = "trust" }
volume = { name = "data", path = "/var/lib/postgresql/data" }

[[job]]
name = "migrate"
image = "@IMAGE@"
command = ["sh", "-ec", "psql -c \"CREATE TABLE IF NOT EXISTS release_$RELEASE ()\"; test \"$FAILS\" != migrate"]
depends_on = ["db"]

[[service]]
name = "web"
image = "@IMAGE@"
command = ["sh", "-ec", "psql -c \"TABLE release_$RELEASE\"; exec httpd -f -p 8080"]
port = 8080
depends_on = ["migrate"]
auto_update = { schedule = "* * * * *", apply = true }

[[service]]
name = "worker"
image = "@IMAGE@"
command = ["sh", "-ec", "psql -c \"TABLE release_$RELEASE\"; test \"$FAILS\" != worker; exec sleep 86400"]
depends_on = ["web"]
volume = { name = "queue", path = "/queue" }
auto_update = { schedule = "* * * * *", apply = true }
"#;

struct Application<'a> {
    machines: &'a Cluster,
    project: String,
    image: String,
}

pub fn update_application(shop: &mut Shop, _: Role) {
    let registry = Registry::start_at(shop.machines.testbed().host(), None);
    allow_plain_http(shop);
    configure_repository(shop);

    let project = format!("crm-{}", shop.next_number());
    let image = format!("{}/{project}:stable", registry.address);
    let application = Application { machines: &shop.machines, project, image };
    application.publish(1, "nothing");
    application.deploy(SERVICES);

    assert_eq!(application.update_to(2, "nothing")["status"], "succeeded");
    application.assert_release(2);

    assert_eq!(application.update_to(3, "migrate")["status"], "failed");
    application.assert_release(2);
    assert_eq!(application.tables(), "release_1 release_2 release_3");
    application.restore_named_backup();
    assert_eq!(application.tables(), "release_1 release_2");

    assert_eq!(application.update_to(4, "worker")["status"], "failed");
    application.assert_release(2);
    // The failed releases must not affect the next deploy.
    application.deploy(&SERVICES.replace("port = 8080", "port = 8080\nenv.EDITED = \"1\""));
    application.assert_release(2);

    application.deploy(&SERVICES.replace("apply = true", "apply = false"));
    let web = application.name("web");
    application.machines.orca(1, &["redeploy", &web]).assert_exit_code(7);
    application.assert_release(2);
    application.publish(5, "nothing");
    application.machines.orca(1, &["redeploy", &web]).assert_success();
    application.assert_release(5);

    // The worker's node refuses this image, so its migration must not run.
    application.machines.orca(1, &["exec", &application.name("worker"), "--", "touch", "/queue/1"]).assert_success();
    application.publish_with(6, "nothing", "/var/queue");
    application.machines.orca(1, &["redeploy", &web]).assert_exit_code(6);
    assert!(!application.tables().contains("release_6"));

    // The same applies to a deploy of a tag that no node has.
    let next = application.with_tag("next");
    next.publish_with(7, "nothing", "/var/queue");
    let refused = next.try_deploy(&SERVICES.replace("apply = true", "apply = false"));
    assert!(refused.code == 6 && refused.stderr.contains("/var/queue"), "{refused}");
    assert!(!application.tables().contains("release_7"));

    let fixed = application.with_tag("fixed");
    fixed.publish(8, "nothing");
    fixed.deploy(&SERVICES.replace("apply = true", "apply = false"));
    application.assert_release(8);

    application.machines.orca(1, &["rm", "-y", "--volumes", &application.name("")]).assert_success();
}

impl Application<'_> {
    fn name(&self, service: &str) -> String {
        format!("{}/{service}", self.project)
    }

    fn with_tag(&self, tag: &str) -> Application<'_> {
        let image = self.image.replace(":stable", &format!(":{tag}"));
        Application { machines: self.machines, project: self.project.clone(), image }
    }

    fn deploy(&self, services: &str) {
        self.try_deploy(services).assert_success();
    }

    fn try_deploy(&self, services: &str) -> CommandOutput {
        let file = format!("/root/{}/service.toml", self.project);
        self.machines.write(1, &file, services.replace("@IMAGE@", &self.image));
        self.machines.orca(1, &["deploy", "-y", "-f", &file])
    }

    fn publish(&self, release: u32, failing: &str) {
        self.publish_with(release, failing, "/queue");
    }

    /// The machine keeps no tag, as when CI publishes the image.
    fn publish_with(&self, release: u32, failing: &str, volume: &str) {
        let variables = format!("RELEASE={release} FAILS={failing} PGHOST=db PGUSER=postgres");
        self.machines.write(
            1,
            "/root/release",
            format!("FROM orca-test/postgres:15\nENV {variables}\nVOLUME {volume}\nENTRYPOINT []\n"),
        );

        let image = &self.image;
        let script = format!("docker build -q -t {image} - </root/release; docker push -q {image}; docker rmi {image}");
        self.machines.shell(1, &script);
    }

    /// Publishes a release, and returns the operation of its deploy when that has finished.
    fn update_to(&self, release: u32, failing: &str) -> Value {
        let earlier = self.automatic_deploys().len();
        self.publish(release, failing);

        let finished =
            || self.automatic_deploys().into_iter().nth(earlier).filter(|deploy| deploy["status"] != "running");
        wait_for("the update", UPDATE_TIMEOUT, finished).0
    }

    fn automatic_deploys(&self) -> Vec<Value> {
        let mut operations = self.machines.json_on_host(&["operation", "ls"])["operations"].as_array().unwrap().clone();
        operations.retain(|operation| {
            operation["project"] == *self.project && operation["deploy"]["origin"] == "auto_update"
        });
        operations.sort_by_key(|operation| operation["created_at"].as_u64());
        operations
    }

    /// Waits for the end of all rollouts. The job must then have the digest of the two services.
    fn assert_release(&self, release: u32) {
        let (digests, _) = wait_for("the rollouts", UPDATE_TIMEOUT, || {
            let digests = ["migrate", "web", "worker"].map(|service| {
                let history = self.machines.json_on_host(&["history", &self.name(service)]);
                let mut revisions = history["revisions"].as_array()?.iter();
                let target = revisions.find(|revision| revision["is_target"] == true)?;
                (target["is_settled"] == true).then(|| target["digest"].as_str().map(str::to_owned))?
            });
            digests.into_iter().collect::<Option<Vec<String>>>()
        });
        assert!(digests.iter().all(|digest| *digest == digests[0]), "{digests:?}");

        for service in ["web", "worker"] {
            wait_for("the release", UPDATE_TIMEOUT, || {
                let output = self.machines.orca(1, &["exec", &self.name(service), "--", "sh", "-c", "echo $RELEASE"]);
                (output.stdout.trim() == release.to_string()).then_some(())
            });
        }
    }

    fn tables(&self) -> String {
        let query = "SELECT string_agg(tablename, ' ' ORDER BY tablename) FROM pg_tables WHERE schemaname = 'public'";
        let output = self.machines.orca(1, &["exec", &self.name("db"), "--", "psql", "-AtU", "postgres", "-c", query]);
        output.assert_success().stdout.trim().to_owned()
    }

    /// Runs the command in the last report of a failed update.
    fn restore_named_backup(&self) {
        let events = self.machines.orca(1, &["events", "--last", "200"]).assert_success().stdout;
        let (_, command) = events.rsplit_once("before the update: ").unwrap_or_else(|| panic!("no report in {events}"));
        let command: Vec<&str> = command.split_whitespace().take(6).collect();
        self.machines.shell(1, &format!("{} -y", command.join(" ")));
    }
}
