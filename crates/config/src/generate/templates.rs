//! The templates for `orca init` and `orca generate`. A CLI test checks that each of them passes `orca plan`.

pub const HELLO: &str = include_str!("hello.toml");
pub const JOB: &str = include_str!("job.toml");
pub const MARIADB: &str = include_str!("mariadb.toml");
pub const MONGODB: &str = include_str!("mongodb.toml");
pub const MYSQL: &str = include_str!("mysql.toml");
pub const N8N: &str = include_str!("n8n.toml");
pub const POSTGRES: &str = include_str!("postgres.toml");
pub const RABBITMQ: &str = include_str!("rabbitmq.toml");
pub const REDIS: &str = include_str!("redis.toml");
pub const STATIC: &str = include_str!("static.toml");
pub const SUPABASE: &str = include_str!("supabase.toml");
pub const WASM: &str = include_str!("wasm.toml");
pub const WEB: &str = include_str!("web.toml");
pub const WORDPRESS: &str = include_str!("wordpress.toml");
pub const WORKER: &str = include_str!("worker.toml");
