//! What the upstream images need from the templates of `orca init`. No test runs these images, so the facts here come from
//! their sources, with the exceptions in docs/guides/templates.md.
//! When a tag changes, read the new version's Dockerfile and entry point, and update `IMAGES` and the manual.

use orca_config::generate::{draft, templates};
use orca_model::resource::Memory;
use orca_model::spec::{Service, Source};

use crate::{label, project};

/// The requirements of one version of an image.
struct Image {
    reference: &'static str,
    port: u16,
    /// The variables without which it does not start, or loses a function without an error.
    variables: &'static str,
    /// The directories in which it stores data.
    data_paths: &'static [&'static str],
}

const TEMPLATES: [&str; 9] = [
    templates::MARIADB,
    templates::MONGODB,
    templates::MYSQL,
    templates::N8N,
    templates::POSTGRES,
    templates::RABBITMQ,
    templates::REDIS,
    templates::SUPABASE,
    templates::WORDPRESS,
];

const IMAGES: &[Image] = &[
    // `PGDATA` keeps the data on the volume in version 18, which has another default.
    Image {
        reference: "postgres:17-trixie",
        port: 5432,
        variables: "POSTGRES_PASSWORD PGDATA",
        data_paths: &["/data"],
    },
    Image { reference: "mysql:8.4", port: 3306, variables: "MYSQL_ROOT_PASSWORD", data_paths: &["/var/lib/mysql"] },
    Image {
        reference: "mariadb:11.8",
        port: 3306,
        variables: "MARIADB_ROOT_PASSWORD",
        data_paths: &["/var/lib/mysql"],
    },
    // MongoDB and RabbitMQ cannot skip a minor version, so their tags must include it.
    Image { reference: "mongo:7.0", port: 27017, variables: "", data_paths: &["/data/db"] },
    Image {
        reference: "rabbitmq:4.3",
        port: 5672,
        variables: "RABBITMQ_DEFAULT_USER RABBITMQ_DEFAULT_PASS RABBITMQ_NODENAME",
        data_paths: &["/var/lib/rabbitmq"],
    },
    Image { reference: "redis:7.4", port: 6379, variables: "REDISCLI_AUTH", data_paths: &["/data"] },
    Image {
        reference: "wordpress:7",
        port: 80,
        variables: "WORDPRESS_DB_HOST WORDPRESS_DB_USER WORDPRESS_DB_PASSWORD",
        data_paths: &["/var/www/html"],
    },
    Image {
        reference: "n8nio/n8n:2.40.7",
        port: 5678,
        variables: "N8N_ENCRYPTION_KEY N8N_PROXY_HOPS N8N_WEBHOOK_URL",
        data_paths: &["/home/node/.n8n"],
    },
    Image {
        reference: "kong:3.9",
        port: 8000,
        variables: "KONG_DATABASE KONG_DECLARATIVE_CONFIG KONG_NGINX_PROXY_PROXY_BUFFER_SIZE \
                    KONG_NGINX_PROXY_PROXY_BUFFERS KONG_TRUSTED_IPS",
        data_paths: &[],
    },
    Image {
        reference: "supabase/postgres:17.6.1.136",
        port: 5432,
        variables: "POSTGRES_HOST POSTGRES_PASSWORD",
        data_paths: &["/var/lib/postgresql/data", "/etc/postgresql-custom"],
    },
    Image {
        reference: "postgrest/postgrest:v14.12",
        port: 3000,
        variables: "PGRST_DB_URI PGRST_DB_ANON_ROLE PGRST_JWT_SECRET PGRST_ADMIN_SERVER_HOST PGRST_ADMIN_SERVER_PORT",
        data_paths: &[],
    },
    Image {
        reference: "supabase/gotrue:v2.189.0",
        port: 9999,
        variables: "API_EXTERNAL_URL GOTRUE_SITE_URL GOTRUE_API_PORT GOTRUE_DB_DRIVER GOTRUE_DB_DATABASE_URL \
                    GOTRUE_JWT_SECRET GOTRUE_JWT_DEFAULT_GROUP_NAME GOTRUE_RATE_LIMIT_HEADER",
        data_paths: &[],
    },
    Image {
        reference: "supabase/realtime:v2.102.3",
        port: 4000,
        variables: "APP_NAME SECRET_KEY_BASE API_JWT_SECRET METRICS_JWT_SECRET DB_HOST DB_PORT DB_PASSWORD DB_ENC_KEY \
                    ERL_AFLAGS SEED_SELF_HOST RUN_JANITOR",
        data_paths: &[],
    },
    Image {
        reference: "supabase/storage-api:v1.60.4",
        port: 5000,
        variables: "DATABASE_URL AUTH_JWT_SECRET STORAGE_BACKEND FILE_STORAGE_BACKEND_PATH FILE_SIZE_LIMIT",
        data_paths: &["/data"],
    },
    Image {
        reference: "supabase/postgres-meta:v0.96.6",
        port: 8080,
        variables: "PG_META_DB_HOST PG_META_DB_PASSWORD CRYPTO_KEY",
        data_paths: &[],
    },
    Image {
        reference: "supabase/studio:2026.08.03-sha-022b374",
        port: 3000,
        variables: "HOSTNAME STUDIO_PG_META_URL PG_META_CRYPTO_KEY POSTGRES_HOST POSTGRES_PASSWORD \
                    SNIPPETS_MANAGEMENT_FOLDER",
        data_paths: &["/app/snippets"],
    },
];

fn services(template: &str) -> impl Iterator<Item = Service> {
    project(template).expect("the template is valid").services.into_values()
}

fn service(template: &str, name: &str) -> Service {
    services(template).find(|service| service.name == label(name)).expect("the template has the service")
}

fn file_content(service: &Service) -> &str {
    &service.container.files.first().expect("the service has a file").content
}

#[test]
fn each_image_has_its_port_variables_and_volumes() {
    for service in TEMPLATES.into_iter().flat_map(services) {
        let image = IMAGES.iter().find(|image| service.source == Source::Image(image.reference.to_owned()));
        let image = image.unwrap_or_else(|| panic!("{:?} has not been checked against its source", service.source));

        assert_eq!(service.port, Some(image.port), "{}", image.reference);
        for variable in image.variables.split_whitespace() {
            assert!(service.env.contains_key(variable), "{} needs {variable}", image.reference);
        }

        let paths: Vec<&str> = service.volumes.iter().map(|volume| volume.path.as_str()).collect();
        assert_eq!(paths.len(), image.data_paths.len(), "{}", image.reference);
        assert!(image.data_paths.iter().all(|path| paths.contains(path)), "{}: {paths:?}", image.reference);
    }
}

#[test]
fn the_manual_lists_each_image() {
    let manual = include_str!("../../../../docs/guides/templates.md");
    for image in IMAGES {
        assert!(manual.contains(&format!("`{}`", image.reference)), "{}", image.reference);
    }
}

#[test]
fn the_limit_of_a_server_matches_the_memory_of_its_container() {
    for (name, template, setting) in [
        ("redis", templates::REDIS, "maxmemory 153mb\n"),
        ("rabbitmq", templates::RABBITMQ, "vm_memory_high_watermark.absolute = 307MiB\n"),
    ] {
        let server = service(template, name);
        assert!(file_content(&server).contains(setting), "{name}");

        // `orca generate` computes the setting from the memory.
        let Memory(bytes) = server.resources.memory.expect("it has a limit");
        let prompt = format!("{name} with {} MB memory", bytes >> 20);
        assert_eq!(draft(&prompt, &label("p")).file.as_deref(), Some(template));
    }
}

#[test]
fn postgresql_has_shared_memory_for_parallel_queries() {
    for database in [service(templates::POSTGRES, "postgres"), service(templates::SUPABASE, "supabase-db")] {
        assert_eq!(database.container.shm_size, Some(Memory(256 << 20)), "{}", database.name);
    }
}

#[test]
fn wordpress_accepts_large_uploads() {
    let wordpress = service(templates::WORDPRESS, "wordpress");
    assert_eq!(wordpress.container.files[0].path, "/usr/local/etc/php/conf.d/uploads.ini");
    assert_eq!(file_content(&wordpress), "upload_max_filesize = 64M\npost_max_size = 72M\n");
}

#[test]
fn supabase_limits_sign_ins_by_the_address_that_orca_reports() {
    // Orca's proxy sets X-Forwarded-For, and Kong overwrites X-Real-IP with the address that it derives from that.
    let gateway = service(templates::SUPABASE, "supabase");
    assert_eq!(gateway.env["KONG_REAL_IP_HEADER"].to_string(), "X-Forwarded-For");

    let auth = service(templates::SUPABASE, "supabase-auth");
    assert_eq!(auth.env["GOTRUE_RATE_LIMIT_HEADER"].to_string(), "X-Real-IP");
}

#[test]
fn supabase_creates_the_function_of_database_webhooks() {
    let database = service(templates::SUPABASE, "supabase-db");
    let script = file_content(&database);

    // The image runs this directory in alphabetical order, and the names of its own migrations start with a year.
    assert_eq!(database.container.files[0].path, "/docker-entrypoint-initdb.d/migrations/99-orca.sql");
    assert!(script.contains("FUNCTION supabase_functions.http_request() RETURNS trigger"), "{script}");
    assert_eq!(script.matches("$body$").count(), 2, "the quotes of the function are not taken for variables");
}
