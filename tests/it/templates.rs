//! Deploys the templates of `orca init`, unchanged, on three systemd machines. `cargo xtask long templates` runs these
//! tests, and builds the images that stand in for the official ones.

#![expect(clippy::unwrap_used, reason = "a test that cannot continue fails")]

#[expect(dead_code, unused_imports, unused_macros, reason = "it is shared with the normal suite, which uses all of it")]
mod support;

use orca_test_bed::Init;
use serde_json::json;

use crate::support::{Cluster, CommandOutput};

const NODES: [u8; 3] = [1, 2, 3];

/// A database template, with the commands that store one value in it.
struct Database {
    /// The template name, which is also the service name.
    template: &'static str,
    /// The replica's variable that contains the password.
    password: &'static str,
    /// Reads statements from its input, and the password from `$PASSWORD`.
    client: &'static str,
    /// Stores `first`, replaces it with `second`, and reads the value.
    statements: [&'static str; 3],
    /// The client's error for a wrong password.
    refusal: &'static str,
    /// Prints the dump that a backup wrote.
    dump: &'static str,
}

const SQL: [&str; 3] = [
    "CREATE TABLE notes (note text); INSERT INTO notes VALUES ('first');",
    "UPDATE notes SET note = 'second';",
    "SELECT note FROM notes;",
];

const DATABASES: [Database; 4] = [
    Database {
        template: "postgres",
        password: "POSTGRES_PASSWORD",
        client: "PGPASSWORD=$PASSWORD psql -At -v ON_ERROR_STOP=1 -h postgres -U postgres app",
        statements: SQL,
        refusal: "password authentication failed",
        dump: "pg_restore --file=- /data/app.dump",
    },
    Database {
        template: "mysql",
        password: "MYSQL_PASSWORD",
        client: "MYSQL_PWD=$PASSWORD mysql -N -h mysql -u app app",
        statements: SQL,
        refusal: "Access denied",
        dump: "cat /var/lib/mysql/dump.sql",
    },
    Database {
        template: "mariadb",
        password: "MARIADB_PASSWORD",
        client: "MYSQL_PWD=$PASSWORD mariadb -N -h mariadb -u app app",
        statements: SQL,
        refusal: "Access denied",
        dump: "cat /var/lib/mysql/dump.sql",
    },
    Database {
        template: "redis",
        password: "REDISCLI_AUTH",
        client: "REDISCLI_AUTH=$PASSWORD redis-cli -e -h redis",
        statements: ["SET note first", "SET note second", "GET note"],
        refusal: "NOAUTH",
        dump: "cat /data/backup.rdb",
    },
];

/// A deployed template.
struct Project<'a> {
    machines: &'a Cluster,
    name: String,
    /// The commands that `orca init` printed.
    steps: Vec<String>,
}

#[test]
fn debian_packages_keep_their_data_through_a_restart_and_a_restore() {
    let machines = install(&["postgres", "mariadb", "redis", "wordpress"]);
    for database in &DATABASES {
        check_database(&machines, database);
    }
    check_wordpress(&machines);
}

#[test]
fn n8n_keeps_its_owner_through_a_restart_and_a_restore() {
    let machines = install(&["n8n"]);
    let project = Project::deploy(&machines, "n8n");
    let email = "ann@example.test";
    let password = "Template-test-1";
    let owner = json!({ "email": email, "firstName": "Ann", "lastName": "Lee", "password": password });
    post_json(&project, 1, "/rest/owner/setup", &owner.to_string()).assert_success();
    let login = json!({ "emailOrLdapLoginId": email, "password": password }).to_string();

    project.back_up("n8n");
    project.orca(&["restart"], "n8n").assert_success();
    post_json(&project, 2, "/rest/login", &login).assert_success().assert_stdout_contains(&[email]);
    project.orca(&["backup", "restore"], "n8n").assert_success();
    post_json(&project, 3, "/rest/login", &login).assert_success().assert_stdout_contains(&[email]);
}

fn post_json(project: &Project<'_>, node: u8, path: &str, body: &str) -> CommandOutput {
    project.curl(node, path, &["--header", "Content-Type: application/json", "--data", body])
}

fn install(images: &[&str]) -> Cluster {
    let machines = Cluster::create_machines(3, Init::Systemd);
    let tags: Vec<String> = images.iter().copied().map(local_substitute_image).collect();
    machines.load_images(&tags.iter().map(String::as_str).collect::<Vec<_>>());
    for node in NODES {
        machines.install(node, &[]);
    }
    machines.wait_for_voters(3, NODES.len());
    machines.write(1, "/root/cluster.toml", "[backup]\nrepository = \"/var/backups/orca\"\nimages = false\n");
    machines.orca(1, &["deploy", "-y", "-f", "/root/cluster.toml"]).assert_success();
    machines
}

/// The local image that replaces an official one. Debian has no MySQL.
fn local_substitute_image(image: &str) -> String {
    let name = image.rsplit('/').next().unwrap().split(':').next().unwrap();
    format!("orca-test/template-{}:1", if name == "mysql" { "mariadb" } else { name })
}

fn check_database(machines: &Cluster, database: &Database) {
    let Database { template: service, password, client, statements: [create, update, read], refusal, dump } = *database;
    let project = Project::deploy(machines, service);
    let password = format!("${password}");
    let query = |statement: &str| {
        connect_to_database(&project, service, client, &password, statement).assert_success().stdout.trim().to_owned()
    };

    query(create);
    let refused = connect_to_database(&project, service, client, "wrong", read);
    assert!(refused.stdout.contains(refusal) || refused.stderr.contains(refusal), "{refused}");
    project.back_up(service);
    query(update);

    // A new password would lock the client out.
    project.run_steps();
    project.orca(&["restart"], service).assert_success();
    assert_eq!(query(read), "second");

    project.orca(&["backup", "restore"], service).assert_success();
    assert_eq!(query(read), "first");
    project.exec(service, &format!("{dump} | grep -aq first"));
    project.orca(&["rm"], "").assert_success();
}

/// Runs a statement from another container, as an application would.
fn connect_to_database(
    project: &Project<'_>,
    service: &str,
    client: &str,
    password: &str,
    statement: &str,
) -> CommandOutput {
    let script = format!("PASSWORD={password}; echo \"$0\" | {client}");
    project.machines.orca(1, &["run", &project.service(service), "--", "sh", "-c", &script, statement])
}

fn check_wordpress(machines: &Cluster) {
    let project = Project::deploy(machines, "wordpress");
    let form = "weblog_title=first&user_name=ann&admin_email=ann@example.test&blog_public=0\
                &admin_password=template-test&admin_password2=template-test";
    project
        .curl(1, "/wp-admin/install.php?step=2", &["--data", form])
        .assert_success()
        .assert_stdout_contains(&["Success!"]);
    let services = ["db", "wordpress"];

    write_note(&project, "first");
    assert_site_content(&project, "first");
    for service in services {
        project.back_up(service);
    }

    write_note(&project, "second");
    let rename = "UPDATE wp_options SET option_value = 'second' WHERE option_name = 'blogname'";
    project.exec("db", &format!("MYSQL_PWD=$MARIADB_PASSWORD mariadb -u wordpress wordpress -e \"{rename}\""));
    for service in services {
        project.orca(&["restart"], service).assert_success();
    }
    assert_site_content(&project, "second");

    for service in services {
        project.orca(&["backup", "restore"], service).assert_success();
    }
    assert_site_content(&project, "first");
}

fn write_note(project: &Project<'_>, text: &str) {
    project.exec("wordpress", &format!("echo {text} >/var/www/html/wp-content/note.txt"));
}

fn assert_site_content(project: &Project<'_>, expected: &str) {
    for node in NODES {
        assert_eq!(project.curl(node, "/?rest_route=/", &[]).assert_success().json()["name"], expected);
        assert_eq!(project.curl(node, "/wp-content/note.txt", &[]).assert_success().stdout.trim(), expected);
    }
}

impl<'a> Project<'a> {
    /// Runs `orca init` and the commands that it prints.
    fn deploy(machines: &'a Cluster, template: &str) -> Project<'a> {
        let name = format!("demo-{template}");
        let file = format!("/root/{name}/service.toml");
        let written = machines.orca(1, &["init", template, "--file", &file, "--json"]).assert_success().json();
        let text = machines.run(1, &["cat", &file]).assert_success().stdout;
        for image in text.lines().filter_map(|line| line.strip_prefix("image = \"")?.strip_suffix('"')) {
            for node in NODES {
                machines.run(node, &["docker", "tag", &local_substitute_image(image), image]).assert_success();
            }
        }

        // A template with a set-up page admits only the addresses that its user adds.
        let addresses = NODES.map(|node| format!("\"{}\", ", machines.machine(node).address())).concat();
        machines.write(1, &file, text.replace("allow = [", &format!("allow = [{addresses}")));

        let project = Project { machines, name, steps: serde_json::from_value(written["next"].clone()).unwrap() };
        project.run_steps();
        eprintln!("deployed {template}");
        project
    }

    fn run_steps(&self) {
        for step in &self.steps {
            self.machines.shell(1, step);
        }
    }

    /// Creates a backup, and runs the template's `check` on it.
    #[track_caller]
    fn back_up(&self, service: &str) {
        self.orca(&["backup", "create"], service).assert_success();
        self.orca(&["backup", "drill"], service).assert_success().assert_stdout_contains(&["restorable as of"]);
    }

    #[track_caller]
    fn exec(&self, service: &str, script: &str) {
        self.machines.orca(1, &["exec", &self.service(service), "--", "sh", "-c", script]).assert_success();
    }

    /// Sends a request through the proxy of a node.
    fn curl(&self, node: u8, path: &str, options: &[&str]) -> CommandOutput {
        let url = format!("http://{}{path}", self.machines.machine(node).address());
        let curl = ["curl", "--silent", "--show-error", "--fail-with-body", "--max-time", "120", url.as_str()];
        self.machines.run(node, &[curl.as_slice(), options].concat())
    }

    /// Runs a command for a service, or for the whole project if `service` is empty.
    fn orca(&self, command: &[&str], service: &str) -> CommandOutput {
        let service = self.service(service);
        self.machines.orca(1, &[command, &["-y", service.as_str()]].concat())
    }

    fn service(&self, service: &str) -> String {
        format!("{}/{service}", self.name)
    }
}
