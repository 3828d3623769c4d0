//! Writes the project directory for a [`Project`]. The services declare no probes and no deploy settings, so that the
//! defaults are tested. The API is built from a Dockerfile, and the other services mount their code as files.

use std::fs;
use std::path::Path;

use super::project::{Defect, Project, Role};

const STORES_SOURCE: &str = include_str!("../../long/lifecycle/stores.py");

pub fn write(project: &Project, directory: &Path) {
    let mut toml = "project = \"shop\"\n".to_owned();
    for role in Role::ALL.into_iter().filter(|role| project[*role].is_deployed) {
        let service = &project[role];
        toml += &format!("\n[[service]]\nname = \"{}\"\nreplicas = {}", service.name, service.replicas);
        toml += &substitute(&with_followed_image(service_keys(role), project, role), project, role);
        toml += &environment(project, role);

        let source_directory = directory.join(role.to_string());
        fs::create_dir_all(&source_directory).unwrap();
        for (index, (name, template)) in sources(role).iter().enumerate() {
            let mut content = substitute(template, project, role);
            if let Some(defect) = service.defect.filter(|_| index == 0) {
                content += defective_code(role, defect);
            }
            fs::write(source_directory.join(name), content).unwrap();

            if role != Role::Api {
                toml += &format!("[[service.file]]\npath = \"/srv/{name}\"\nsource = \"./{role}/{name}\"\n");
            }
        }
    }

    fs::write(directory.join("service.toml"), toml).unwrap();
}

/// Replaces the first key, which is `image` or `build`, if the service follows a tag.
fn with_followed_image(keys: &str, project: &Project, role: Role) -> String {
    let Some(image) = &project[role].followed_image else { return keys.to_owned() };
    let (_, other_keys) = keys.trim_start().split_once('\n').unwrap();
    let schedule = "auto_update = { schedule = \"* * * * *\", apply = true }";
    let dependency =
        if role == Role::Api { format!("depends_on = [\"{}\"]", project[Role::Db].name) } else { String::new() };

    format!("\nimage = \"{image}\"\n{schedule}\n{dependency}\n{other_keys}")
}

fn substitute(template: &str, project: &Project, role: Role) -> String {
    let service = &project[role];
    template
        .replace("@CODE@", &format!("code-{}", service.code))
        .replace("@VERSION@", &service.version(&secret_reference(role)))
        .replace("@VOLUME@", &service.volume)
        .replace("@API@", &project[Role::Api].name)
        .replace("@PHP@", &project[Role::Php].name)
}

fn secret_reference(role: Role) -> String {
    format!("${{secrets.{}}}", role.secret_name())
}

/// The stop signals are those of the official images. php-fpm has no `port`, as in most Compose files.
fn service_keys(role: Role) -> &'static str {
    match role {
        Role::Nginx => {
            r#"
image = "orca-test/nginx-php:1"
command = ["nginx", "-e", "stderr", "-c", "/srv/nginx.conf"]
stop_signal = "SIGQUIT"
port = 80
domain = "shop.test"
depends_on = ["@PHP@", "@API@"]
"#
        }
        Role::Php => {
            r#"
image = "orca-test/nginx-php:1"
command = ["php-fpm8.2", "--fpm-config", "/srv/php-fpm.conf"]
stop_signal = "SIGQUIT"
"#
        }
        Role::Api => {
            r#"
build = "./api"
command = ["python3", "-m", "gunicorn", "--bind=0.0.0.0:8000", "--threads=16", "--keep-alive=0", "api:application"]
port = 8000
domain = "api.test"
"#
        }
        Role::Chat => {
            r#"
image = "orca-test/node:1"
command = ["node", "chat.mjs"]
port = 3000
domain = "chat.test"
sticky = "cookie"
"#
        }
        Role::Worker => {
            r#"
image = "orca-test/gunicorn:1"
command = ["python3", "worker.py"]
"#
        }
        Role::Queue => {
            r#"
image = "orca-example/redis:7"
command = ["--include", "/srv/redis.conf"]
port = 6379
volume = { name = "@VOLUME@", path = "/data" }
"#
        }
        Role::Db => {
            r#"
image = "orca-test/postgres:15"
stop_signal = "SIGINT"
port = 5432
volume = { name = "@VOLUME@", path = "/var/lib/postgresql/data" }
"#
        }
    }
}

fn environment(project: &Project, role: Role) -> String {
    let mut variables =
        vec![("SETTING", format!("setting-{}", project[role].setting)), ("TOKEN", secret_reference(role))];
    let password = "${secrets.DB_PASSWORD}".to_owned();
    match role {
        Role::Api | Role::Worker => variables.extend([
            ("DB_HOST", project[Role::Db].name.clone()),
            ("QUEUE_HOST", project[Role::Queue].name.clone()),
            ("PGPASSWORD", password),
        ]),
        Role::Db => variables.push(("POSTGRES_PASSWORD", password)),
        Role::Nginx | Role::Php | Role::Chat | Role::Queue => {}
    }

    variables.iter().map(|(name, value)| format!("env.{name} = \"{value}\"\n")).collect()
}

/// The names and templates of the files in `/srv`. A defect is appended to the first one.
fn sources(role: Role) -> &'static [(&'static str, &'static str)] {
    match role {
        Role::Nginx => &[("nginx.conf", include_str!("../../long/lifecycle/nginx.conf"))],
        Role::Php => &[
            ("php-fpm.conf", include_str!("../../long/lifecycle/php-fpm.conf")),
            ("index.php", include_str!("../../long/lifecycle/index.php")),
        ],
        Role::Api => &[
            ("api.py", include_str!("../../long/lifecycle/api.py")),
            ("stores.py", STORES_SOURCE),
            ("Dockerfile", "FROM orca-test/gunicorn:1\nCOPY *.py /srv/\n"),
        ],
        Role::Chat => &[("chat.mjs", include_str!("../../long/lifecycle/chat.mjs"))],
        Role::Worker => &[("worker.py", include_str!("../../long/lifecycle/worker.py")), ("stores.py", STORES_SOURCE)],
        // `syslog-ident` is free text that a client can read.
        Role::Queue => &[("redis.conf", "appendonly yes\nsyslog-ident \"@VERSION@\"\n")],
        Role::Db => &[("version", "@VERSION@")],
    }
}

fn defective_code(role: Role, defect: Defect) -> &'static str {
    match (role, defect) {
        // gunicorn's port is open during this slow import.
        (Role::Api, Defect::BootFailure) => "import select\nselect.select([], [], [], 4)\nimport missing_module\n",
        (Role::Nginx | Role::Php | Role::Chat | Role::Worker | Role::Queue, Defect::BootFailure) => "syntax = error(\n",
        (Role::Chat, Defect::EarlyCrash) => "setTimeout(() => process.exit(1), 2000);\n",
        (Role::Api, Defect::ServerErrors) => "del route\n",
        _ => panic!("{role} has no code for {defect:?}"),
    }
}
