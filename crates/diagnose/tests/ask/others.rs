//! Twelve more faults, written after the diagnosis rules of `orca ask` to test them on unseen cases. They are no longer
//! held out: the rules first identified 10 of these 12 and 39 of the 40 in `faults.rs`, and were then fixed for the
//! misses.

use orca_model::command::Command;
use orca_model::report::replica::{Cause, ProbeFailure, ProbeKind};

use super::faults::{Fault, shop, single_node};
use super::world::{Behavior, exit, out_of_memory, service};

pub const ADDITIONAL_FAULTS: &[Fault] = &[
    Fault {
        name: "Redis wants a password",
        question: "chat users cant sign in",
        build: || {
            let text = "[[service]]\nname = \"chat\"\nimage = \"acme/chat:3\"\nport = 3000\n";
            single_node(text, "talk/chat", Behavior::Exits(exit(1, &["ReplyError: NOAUTH Authentication required."])))
        },
        expected_words: &["password", "refused"],
    },
    Fault {
        name: "Python lacks a package",
        question: "was ist mit ml los?",
        build: || {
            let text = "[[service]]\nname = \"ml\"\nimage = \"acme/ml:3\"\nport = 8000\n";
            let lines = ["Traceback (most recent call last):", "ModuleNotFoundError: No module named 'torch'"];
            single_node(text, "lab/ml", Behavior::Exits(exit(1, &lines)))
        },
        expected_words: &["torch", "image"],
    },
    Fault {
        name: "a volume that another replica holds",
        question: "second database wont start",
        build: || {
            let text = "[[service]]\nname = \"replica-db\"\nimage = \"postgres:17\"\nport = 5432\n";
            let cause = Cause::VolumeBusy { volume: "shop/data".to_owned(), by: orca_model::id::ReplicaId(77) };
            single_node(text, "shop/replica-db", Behavior::CannotStart(cause))
        },
        expected_words: &["volume", "in use"],
    },
    Fault {
        name: "a program without execute permission",
        question: "why's the exporter failing to start",
        build: || {
            let text = "[[service]]\nname = \"exporter\"\nimage = \"acme/exporter:3\"\nport = 9100\n";
            let reason = "permission denied".to_owned();
            single_node(
                text,
                "ops/exporter",
                Behavior::CannotStart(Cause::NoSuchCommand { command: "/run.sh".to_owned(), reason }),
            )
        },
        expected_words: &["/run.sh", "executable"],
    },
    Fault {
        name: "a worker dies with its queue",
        question: "orders are not being processed",
        build: || {
            let text = "[[service]]\nname = \"consumer\"\nimage = \"acme/consumer:3\"\ndepends_on = [\"queue\"]\n\n\
                        [[service]]\nname = \"queue\"\nimage = \"rabbitmq:4\"\nport = 5672\n";
            let mut world = single_node(text, "shop/consumer", Behavior::Healthy);
            world.set_behavior("shop/queue", Behavior::Exits(out_of_memory()));
            world.set_behavior(
                "shop/consumer",
                Behavior::Exits(exit(1, &["dial tcp 10.210.0.4:5672: connect: connection refused"])),
            );
            world.advance_minutes(3);
            world
        },
        expected_words: &["queue", "memory"],
    },
    Fault {
        name: "a health check that wants a login",
        question: "nextcloud stays in starting",
        build: || {
            let text = "[[service]]\nname = \"nextcloud\"\nimage = \"nextcloud:31\"\nport = 80\nhealth = \"/status\"\n";
            let purpose = ProbeKind::Readiness;
            let check = "GET /status".to_owned();
            let probe_failure = ProbeFailure::Status(401);
            let cause =
                Cause::ProbeFailing { purpose, check, probe_failure, tries: 50, for_ms: 60_000, listening: None };
            single_node(text, "home/nextcloud", Behavior::Unready(cause))
        },
        expected_words: &["401", "login"],
    },
    Fault {
        name: "a bug in the new version",
        question: "pricing broke after todays release",
        build: || {
            let mut world = single_node(&pricing_toml(1), "shop/pricing", Behavior::Healthy);
            world.set_next_behavior(
                "shop/pricing",
                Behavior::Exits(exit(101, &["thread 'main' panicked at src/tax.rs:40:9: divide by zero"])),
            );
            world.deploy("shop", &pricing_toml(2));
            world.advance_minutes(15);
            world
        },
        expected_words: &["v2", "abandoned"],
    },
    Fault {
        name: "somebody stopped it",
        question: "status page offline??",
        build: || {
            let text = "[[service]]\nname = \"status-page\"\nimage = \"acme/status:3\"\nport = 80\n";
            let mut world = single_node(text, "ops/status-page", Behavior::Healthy);
            world.apply(Command::Stop { service: service("ops/status-page") });
            world.advance_minutes(5);
            world
        },
        expected_words: &["stopped", "orca start"],
    },
    Fault {
        name: "migrations that nobody ran",
        question: "crm throws 500",
        build: || {
            let text = "[[service]]\nname = \"crm\"\nimage = \"acme/crm:3\"\nport = 80\n";
            let mut world = single_node(text, "office/crm", Behavior::Healthy);
            world.set_load("office/crm", false, 20, 15);
            world.advance_minutes(3);
            world.add_log_lines("office/crm", &["ERROR:  relation \"leads\" does not exist at character 15"]);
            world
        },
        expected_words: &["leads", "migrations"],
    },
    Fault {
        name: "a library that Alpine lacks",
        question: "transcoder dead after switching base image",
        build: || {
            let text = "[[service]]\nname = \"transcoder\"\nimage = \"acme/transcoder:3\"\n";
            let line =
                "Error loading shared library libstdc++.so.6: No such file or directory (needed by /app/transcode)";
            single_node(text, "media/transcoder", Behavior::Exits(exit(127, &[line])))
        },
        expected_words: &["libstdc++.so.6"],
    },
    Fault {
        name: "a mail provider that throttles",
        question: "newsletter keeps dying",
        build: || {
            let text = "[[service]]\nname = \"newsletter\"\nimage = \"acme/newsletter:3\"\n";
            single_node(text, "shop/newsletter", Behavior::Exits(exit(1, &["smtp: 429 Too Many Requests, slow down"])))
        },
        expected_words: &["429"],
    },
    Fault {
        name: "the wrong port of a database",
        question: "reports can't talk to mysql",
        build: || {
            let mut world = shop();
            let text = "[[service]]\nname = \"reports\"\nimage = \"acme/reports:3\"\nport = 80\n";
            world.set_next_behavior(
                "shop/reports",
                Behavior::Exits(exit(1, &["could not connect to server: Connection refused (db:3306)"])),
            );
            world.deploy("shop", text);
            world.advance_minutes(2);
            world
        },
        expected_words: &["3306", "5432"],
    },
];

fn pricing_toml(tag: u32) -> String {
    format!("[[service]]\nname = \"pricing\"\nimage = \"acme/pricing:{tag}\"\nport = 80\n")
}
