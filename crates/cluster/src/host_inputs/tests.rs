use orca_model::command::{Command, CommandResult};

use super::warning::unprotected_input_warnings;
use super::*;
use crate::apply::put::tests::put;
use crate::apply::service::tests::{apply, deploy};

const HOST_PATH: &str = "[[service.volume]]\nhost = \"/srv\"\npath = \"/host\"\n";

fn service_file(name: &str, keys: &str) -> String {
    format!("[[service]]\nname = \"{name}\"\nimage = \"app:1\"\n{keys}")
}

fn mount(volume: &str, keys: &str) -> String {
    format!("[[service.volume]]\nname = \"{volume}\"\npath = \"/{volume}\"\n{keys}\n")
}

fn command_with_secret(name: &str) -> String {
    format!("command = [\"run\", \"${{secrets.{name}}}\"]\n")
}

fn spec(name: &str, keys: &str) -> Service {
    put("shop", &service_file(name, keys)).services.into_values().next().unwrap()
}

fn name(service: &str) -> ServiceName {
    format!("shop/{service}").parse().unwrap()
}

/// Deploys a service of `shop`, and completes its rollout.
fn deploy_settled(state: &mut State, service: &str, keys: &str) {
    let result = deploy(state, "shop", &service_file(service, keys));
    assert!(matches!(result, CommandResult::Done { .. }), "{result:?}");

    let deployed = state.services.get_mut(&name(service)).unwrap();
    deployed.rollout = None;
    deployed.settled = Some(deployed.target);
}

/// `agent` has host access and reads `scripts`, which `sync` writes from `sources`. `web` only reads `scripts`.
fn state_with_host_service() -> State {
    let mut state = State::default();
    let scripts = mount("scripts", "read_only = true");
    let sources = mount("sources", "read_only = true");

    deploy_settled(&mut state, "sync", &format!("{}{}{sources}", command_with_secret("URL"), mount("scripts", "")));
    deploy_settled(&mut state, "agent", &format!("{}{HOST_PATH}{scripts}", command_with_secret("TASK")));
    deploy_settled(&mut state, "web", &format!("{}{scripts}{}", command_with_secret("KEY"), mount("cache", "")));
    state
}

fn secret_restriction(state: &State, secret: &str) -> Option<String> {
    HostInputs::of(state).secret_change(&secret.parse().unwrap()).map(|restriction| restriction.to_string())
}

#[test]
fn the_secrets_of_a_host_service_and_of_its_writers_are_restricted_also_while_it_is_stopped() {
    let mut state = state_with_host_service();
    apply(&mut state, Command::Stop { service: name("agent") });

    for secret in ["TASK", "shop/TASK", "shop/URL"] {
        let expected = format!("secret {secret} is an input of shop/agent, which has host access");
        assert_eq!(secret_restriction(&state, secret), Some(expected));
    }
    for secret in ["blog/TASK", "shop/KEY", "KEY"] {
        assert_eq!(secret_restriction(&state, secret), None, "{secret}");
    }
}

#[test]
fn the_secrets_of_a_revision_that_a_rollback_restores_stay_restricted() {
    let mut state = State::default();
    deploy_settled(&mut state, "agent", &format!("{}{HOST_PATH}{}", command_with_secret("OLD"), mount("data", "")));
    deploy_settled(&mut state, "agent", &format!("{HOST_PATH}{}", mount("data", "")));
    assert!(secret_restriction(&state, "shop/OLD").is_some());

    deploy_settled(&mut state, "agent", &format!("{}{}", command_with_secret("NEW"), mount("data", "")));
    let inputs = HostInputs::of(&state);
    let restriction = inputs.secret_change(&"shop/OLD".parse().unwrap());
    assert!(matches!(restriction, Some(Restriction::FormerSecret { revision: Revision(1), .. })), "{restriction:?}");
    assert_eq!(inputs.code_change(&name("agent")), Some(Restriction::FormerHostAccess(name("agent"))));

    // An admin has removed the host access, so deployers deploy the service again.
    assert_eq!(secret_restriction(&state, "shop/NEW"), None);
    assert_eq!(inputs.spec_change(&name("agent"), &spec("agent", &mount("data", ""))), None);
}

#[test]
fn only_services_that_can_write_to_an_input_are_restricted() {
    let state = state_with_host_service();
    let inputs = HostInputs::of(&state);

    for volume in ["scripts", "sources"] {
        let restriction = inputs.spec_change(&name("job"), &spec("job", &mount(volume, ""))).unwrap();
        let expected =
            format!("shop/job writes to volume shop/{volume}, an input of shop/agent, which has host access");
        assert_eq!(restriction.to_string(), expected);
        assert!(inputs.volume_change(&format!("shop/{volume}").parse().unwrap()).is_some());
    }
    assert!(matches!(inputs.code_change(&name("sync")), Some(Restriction::Writer { .. })));

    assert_eq!(inputs.spec_change(&name("job"), &spec("job", &mount("scripts", "read_only = true"))), None);
    assert_eq!(inputs.spec_change(&"blog/job".parse().unwrap(), &spec("job", &mount("scripts", ""))), None);
    assert_eq!(inputs.code_change(&name("web")), None);
    assert_eq!(inputs.volume_change(&"shop/cache".parse().unwrap()), None);
}

#[test]
fn a_separate_directory_of_a_volume_is_not_an_input() {
    let mut state = State::default();
    deploy_settled(&mut state, "agent", &format!("{HOST_PATH}{}", mount("data", "subpath = \"a/b\"")));
    let inputs = HostInputs::of(&state);

    for (subpath, is_restricted) in [("a", true), ("a/b", true), ("a/b/c", true), ("a/bc", false), ("c", false)] {
        let writer = spec("job", &mount("data", &format!("subpath = \"{subpath}\"")));
        assert_eq!(inputs.spec_change(&name("job"), &writer).is_some(), is_restricted, "{subpath}");
    }
}

#[test]
fn replacing_or_removing_a_host_service_does_not_free_its_inputs() {
    let mut state = state_with_host_service();
    deploy_settled(&mut state, "plain", HOST_PATH);
    let inputs = HostInputs::of(&state);

    let restriction = Some(Restriction::HostAccess(name("agent")));
    assert_eq!(inputs.spec_change(&name("agent"), &spec("agent", "")), restriction);
    assert_eq!(inputs.removal(&name("agent")), restriction);

    assert_eq!(inputs.spec_change(&name("plain"), &spec("plain", "")), None);
    assert_eq!(inputs.removal(&name("plain")), None);
    assert_eq!(inputs.removal(&name("sync")), None);

    let with_command = spec("plain", &format!("backup.before = [\"sh\"]\n{}", mount("other", "")));
    assert_eq!(inputs.spec_change(&name("plain"), &with_command), Some(Restriction::HostAccess(name("plain"))));
}

#[test]
fn only_adding_raw_sockets_is_restricted() {
    let keys = "cap_add = [\"NET_RAW\"]\n";
    let mut state = State::default();
    deploy_settled(&mut state, "ping", keys);
    let inputs = HostInputs::of(&state);

    assert_eq!(inputs.spec_change(&name("web"), &spec("web", keys)), Some(Restriction::RawSockets(name("web"))));
    assert_eq!(inputs.spec_change(&name("ping"), &spec("ping", &format!("{keys}port = 80\n"))), None);
}

#[test]
fn only_adding_or_changing_a_ban_is_restricted() {
    let keys = "port = 80\ndomain = \"a.test\"\nban = { statuses = [401] }\n";
    let mut state = State::default();
    deploy_settled(&mut state, "web", keys);
    let inputs = HostInputs::of(&state);

    let changed = spec("web", &keys.replace("401", "404"));
    assert_eq!(inputs.spec_change(&name("web"), &changed), Some(Restriction::Ban(name("web"))));
    assert_eq!(inputs.spec_change(&name("api"), &spec("api", keys)), Some(Restriction::Ban(name("api"))));
    assert_eq!(inputs.spec_change(&name("web"), &spec("web", &format!("{keys}compress = true\n"))), None);
}

#[test]
fn a_plan_names_existing_writers_only_when_they_become_restricted() {
    let mut state = State::default();
    deploy_settled(&mut state, "sync", &mount("scripts", ""));
    let keys = format!("{HOST_PATH}{}", mount("scripts", "read_only = true"));
    let request = put("shop", &service_file("agent", &keys));

    let expected = "shop/agent has host access and mounts volume scripts, to which shop/sync writes; from now on only an \
                    admin can change shop/sync";
    assert_eq!(crate::warning::render(&unprotected_input_warnings(&state, &request)), [expected]);

    deploy_settled(&mut state, "agent", &keys);
    assert_eq!(crate::warning::render(&unprotected_input_warnings(&state, &request)), Vec::<String>::new());
}
