//! Regression tests for questions that got wrong answers on a real cluster. All must pass.

use orca_model::backup::{BackupFailure, Record};
use orca_model::command::Command;

use super::faults::{Fault, shop, single_node};
use super::world::{Behavior, World, exit, out_of_memory, service};

/// A service that is unrelated to the question and has the most severe problem.
fn unrelated_failure() -> World {
    let text = "[[service]]\nname = \"encoder\"\nimage = \"acme/encoder:1\"\n";
    single_node(text, "media/encoder", Behavior::Exits(out_of_memory()))
}

fn two_apis() -> World {
    let text = "[[service]]\nname = \"api\"\nimage = \"acme/api:1\"\nport = 80\n";
    let mut world = single_node(text, "south/api", Behavior::Exits(out_of_memory()));
    world.set_next_behavior("north/api", Behavior::Exits(exit(1, &["KeyError: 'LICENCE_KEY'"])));
    world.deploy("north", text);
    world.advance_minutes(10);
    world
}

/// `app` depends on `store`, and prints `line` when it exits.
fn app_and_store(line: &str) -> World {
    let text = "[[service]]\nname = \"app\"\nimage = \"acme/app:1\"\nport = 80\n[service.env]\nREDIS = \
                \"redis://store:6379\"\n\n[[service]]\nname = \"store\"\nimage = \"redis:7\"\nport = 6379\n";
    let mut world = single_node(text, "shop/app", Behavior::Healthy);
    world.set_behavior("shop/app", Behavior::Exits(exit(1, &[line])));
    world
}

fn world_scaled_yesterday() -> World {
    let mut world = shop();
    world.apply(Command::Scale { service: service("shop/api"), replicas: 3 });
    world.advance_hours(20);
    world
}

pub const REPORTED_FAULTS: &[Fault] = &[
    Fault {
        name: "a resolver that does not say for which name",
        question: "why is app down",
        build: || {
            let mut world = app_and_store("socket.gaierror: [Errno -2] Name or service not known");
            world.apply(Command::Stop { service: service("shop/store") });
            world.advance_minutes(5);
            world
        },
        expected_words: &["shop/store", "stopped", "orca start"],
    },
    Fault {
        name: "a store that ends its connections, because it crashes",
        question: "app keeps crashing",
        build: || {
            let mut world = app_and_store("ConnectionResetError: [Errno 104] Connection reset by peer");
            world.set_behavior("shop/store", Behavior::Exits(exit(3, &["cannot load the module search.so"])));
            world.advance_minutes(5);
            world
        },
        expected_words: &["shop/store exits", "search.so"],
    },
    Fault {
        name: "of two services with one name, that of a project",
        question: "why is north api down",
        build: two_apis,
        expected_words: &["north/api", "licence_key"],
    },
    Fault {
        name: "the other one, as services call it",
        question: "api.south down",
        build: two_apis,
        expected_words: &["south/api", "memory"],
    },
    Fault {
        name: "a service that does not exist",
        question: "why is api down",
        build: unrelated_failure,
        expected_words: &["nothing is called `api`"],
    },
    Fault {
        name: "a domain that no service has",
        question: "why is nosuch.example.test not found",
        build: unrelated_failure,
        expected_words: &["no service has a route for nosuch.example.test"],
    },
    Fault {
        name: "no words at all",
        question: "asdf qwer",
        build: unrelated_failure,
        expected_words: &["nothing is called `asdf`"],
    },
    Fault {
        name: "scaled to nothing",
        question: "zero returns 503",
        build: || {
            let text = "[[service]]\nname = \"zero\"\nimage = \"acme/zero:1\"\nport = 80\n";
            let mut world = single_node(text, "home/zero", Behavior::Healthy);
            world.apply(Command::Scale { service: service("home/zero"), replicas: 0 });
            world.advance_minutes(5);
            world
        },
        expected_words: &["scaled to 0", "orca scale home/zero 1"],
    },
    Fault {
        name: "a backup whose preparation fails",
        question: "did the backup fail?",
        build: || {
            let mut world = shop();
            world.set_behavior("shop/worker", Behavior::Exits(out_of_memory()));
            world.settings("[backup]\nrepository = \"/var/backups/orca\"\n");
            let reason = "the command before the backup ended with exit code 3".to_owned();
            let record = Record { failure: Some(BackupFailure { at: world.now, reason }), ..Record::default() };
            world.change_state(|state| _ = state.backups.volumes.insert("shop/data".parse().unwrap(), record));
            world.advance_minutes(5);
            world
        },
        expected_words: &["shop/data", "exit code 3"],
    },
    Fault {
        name: "more requests than the file allows",
        question: "getting 429 on limit.example.test",
        build: || {
            let text = "[[service]]\nname = \"limit\"\nimage = \"acme/limit:1\"\nport = 80\ndomain = \
                        \"limit.example.test\"\nrate_limit = { requests_per_second = 5 }\n";
            single_node(text, "home/limit", Behavior::Healthy)
        },
        expected_words: &["`rate_limit`", "429"],
    },
    Fault {
        name: "a C library that is too old",
        question: "resizer doesnt start",
        build: || {
            let text = "[[service]]\nname = \"resizer\"\nimage = \"acme/resizer:1\"\n";
            let line = "/app/resizer: /lib/libc.so.6: version `GLIBC_2.38' not found (required by /app/resizer)";
            single_node(text, "media/resizer", Behavior::Exits(exit(1, &[line])))
        },
        expected_words: &["glibc_2.38", "too old"],
    },
    Fault {
        name: "a traceback behind every 500",
        question: "notes answers 500",
        build: || {
            let text = "[[service]]\nname = \"notes\"\nimage = \"acme/notes:1\"\nport = 80\n";
            let mut world = single_node(text, "home/notes", Behavior::Healthy);
            world.set_load("home/notes", false, 20, 20);
            world.advance_minutes(3);
            let traceback = ["Traceback (most recent call last):", "ZeroDivisionError: division by zero"];
            world.add_log_lines("home/notes", &traceback);
            world
        },
        expected_words: &["home/notes", "zerodivisionerror"],
    },
    Fault {
        name: "a job that is not due yet",
        question: "why didnt the nightly job run",
        build: || {
            let text = "[[job]]\nname = \"report\"\nimage = \"acme/report:1\"\nschedule = \"0 3 * * *\"\n";
            single_node(text, "ops/report", Behavior::Healthy)
        },
        expected_words: &["ops/report runs next", "0 3 * * *"],
    },
    Fault {
        name: "what was changed",
        question: "what changed yesterday?",
        build: world_scaled_yesterday,
        expected_words: &["shop/api", "from 2 to 3", "alice"],
    },
    Fault {
        name: "who changed it",
        question: "who scaled the api",
        build: world_scaled_yesterday,
        expected_words: &["shop/api", "from 2 to 3", "alice"],
    },
    Fault {
        name: "the last deploy",
        question: "what was deployed last",
        build: world_scaled_yesterday,
        expected_words: &["deployed", "created as v1"],
    },
];
