//! Tests of the `PutServices` command (a "put"): its dry run, its conflicts, and their positions in the file.

use orca_config::toml::{SourceFile, project};
use orca_model::certificate::UntrustedReason;
use orca_model::collections::{SortedMap, SortedSet};
use orca_model::command::{CommandDetail, CommandResult, Entry};
use orca_model::event::Actor;
use orca_model::id::NodeId;
use orca_model::image::LocalImage;
use orca_model::spec::{Allowance, Project, Settings};
use orca_model::time::Timestamp;
use orca_rules::check::Kind;

use super::*;
use crate::apply::Apply as _;
use crate::image::record::changed_images;

/// The command that deploys the services in `text` as the named project, overriding any active rollout.
pub(crate) fn put(name: &str, text: &str) -> PutServices {
    let file = SourceFile { name: "service.toml".to_owned(), text: text.to_owned() };
    let Project { name, services, .. } = project(&file, &name.parse().unwrap()).unwrap();
    PutServices {
        project: name,
        services,
        prune: false,
        replace: true,
        if_generation: None,
        settings: None,
        cancels_removal: true,
        allocates_addresses: true,
        record: None,
        secrets: None,
        images: SortedMap::new(),
        built_images: SortedMap::new(),
        resolved_images: SortedMap::new(),
        may_move_data: false,
        host_nodes: Default::default(),
    }
}

#[test]
fn all_conflicts_are_reported_together() {
    let mut state = State::default();
    let hello = put("hello", "[[service]]\nname = \"web\"\nmodule = \"./web.wasm\"\n");
    let command = Command::PutServices(hello.clone());
    state.apply(1, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });

    // A module without routes receives `/*`, so this service has two conflicts: that route and a missing secret.
    let api =
        "[[service]]\nname = \"api\"\nimage = \"a\"\nport = 1\nroutes = [\"/*\"]\nenv = { A = \"${secrets.A}\" }\n";
    let refusal = dry_run(&state, &put("shop", api), &Rights::CLUSTER_ADMIN).unwrap_err();
    assert_eq!(
        refusal.to_string(),
        "/* is already routed to hello/web; give shop/api another domain or path; \
         shop/api needs secret A, which is not set: `orca secrets set A --project shop`"
    );

    // A service does not conflict with its own route. No replica has run, so its first rollout is still in progress.
    let again = dry_run(&state, &hello, &Rights::CLUSTER_ADMIN).unwrap().services.into_values().next();
    let unchanged =
        ServiceOutcome::Unchanged { revision: Revision(1), rolling_out: true, is_known_to_become_ready: false };
    assert_eq!(again, Some(unchanged));
}

#[test]
fn a_domain_with_tls_passthrough_is_not_shared_in_either_order() {
    let service = "[[service]]\nname = \"web\"\nimage = \"a\"\nport = 80\ndomain = \"a.test\"\n";
    let passthrough = put("one", &format!("{service}tls_passthrough = 443\n"));
    let path_route = put("two", &format!("{service}routes = [\"/api/*\"]\n"));

    for [first, second] in [[&passthrough, &path_route], [&path_route, &passthrough]] {
        let mut state = State { version: ClusterVersion::NEWEST, ..State::default() };
        let command = Command::PutServices(first.clone());
        state.apply(1, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });

        let refusal = dry_run(&state, second, &Rights::CLUSTER_ADMIN).unwrap_err().to_string();
        assert!(refusal.contains("`a.test` cannot be shared with"), "{refusal}");
        dry_run(&state, first, &Rights::CLUSTER_ADMIN).unwrap();
    }
}

#[test]
fn missing_secrets_of_commands_and_probes_are_reported() {
    let state = State::default();
    let text = "[[service]]\nname = \"api\"\nimage = \"a\"\nport = 1\ncommand = [\"run\", \"${HOME}\", \"${secrets.A}\"]\n\
        liveness.exec = [\"check\", \"${secrets.B}\"]\nreadiness = { path = \"/\", headers = { X = \"${secrets.C}\" } }\n";
    let request = put("shop", text);
    let refusal = dry_run(&state, &request, &Rights::CLUSTER_ADMIN).unwrap_err();
    let project = Project::new(request.project.clone(), request.services.clone());
    let errors = validation_errors_of(&project, conflicts_of(&refusal));
    let locations: Vec<String> = errors.iter().map(|(_, error)| error.to_string()).collect();
    assert_eq!(
        locations,
        [
            "command[2]: `api` needs secret A, which is not set",
            "liveness.exec[1]: `api` needs secret B, which is not set",
            "readiness.headers.X: `api` needs secret C, which is not set",
        ]
    );

    // Orca's first release did not check these secrets. Replaying its log must give the same state, so the command
    // itself is accepted although the dry run refuses it.
    let entry = Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command: Command::PutServices(request) };
    assert!(matches!(State::default().apply(1, entry), CommandResult::Done { .. }));
}

#[test]
fn missing_tls_and_basic_auth_secrets_are_reported_at_their_keys() {
    let text = "[[service]]\nname = \"api\"\nimage = \"a\"\nport = 1\ndomain = \"a.example.com\"\n\
                tls = { cert = \"${secrets.CERT}\", key = \"${secrets.KEY}\" }\nbasic_auth = [\"ann:${secrets.ANN}\"]\n";
    let request = put("shop", text);
    let refusal = dry_run(&State::default(), &request, &Rights::CLUSTER_ADMIN).unwrap_err();
    let project = Project::new(request.project, request.services);
    let locations: Vec<String> =
        validation_errors_of(&project, conflicts_of(&refusal)).iter().map(|(_, error)| error.at.to_string()).collect();
    assert_eq!(locations, ["basic_auth[0]", "tls.cert", "tls.key"]);
}

/// A state in which the services in `text`, if any, are deployed. Setting `email` enables the ordering of certificates.
fn state_with(email: Option<&str>, project: &str, text: &str) -> State {
    let mut state = State::default();
    state.settings.acme_email = email.map(str::to_owned);
    if !text.is_empty() {
        let command = Command::PutServices(put(project, text));
        state.apply(1, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });
    }
    state
}

fn web(keys: &str) -> String {
    format!("[[service]]\nname = \"web\"\nimage = \"a\"\nport = 1\n{keys}\n")
}

/// The hosts that would get no trusted certificate if `web` were deployed with these keys, each with the reason.
fn untrusted_hosts(state: &State, keys: &str) -> Vec<(String, UntrustedReason)> {
    let outcome = dry_run(state, &put("shop", &web(keys)), &Rights::CLUSTER_ADMIN).unwrap();
    outcome.untrusted.into_iter().collect::<Vec<_>>()
}

fn single_host(host: &str, reason: UntrustedReason) -> Vec<(String, UntrustedReason)> {
    vec![(host.to_owned(), reason)]
}

#[test]
fn untrusted_hosts_are_reported_when_their_service_changes() {
    use UntrustedReason::{NoEmail, NotPublic, Wildcard};
    let without_email = state_with(None, "shop", "");
    let with_email = state_with(Some("ops@example.com"), "shop", "");
    let public = "domain = \"shop.example.com\"";
    assert_eq!(untrusted_hosts(&without_email, public), single_host("shop.example.com", NoEmail));
    assert_eq!(untrusted_hosts(&with_email, public), []);
    assert_eq!(untrusted_hosts(&without_email, "domain = \"*.example.com\""), single_host("*.example.com", Wildcard));

    // A host that is not public is reported only once the ordering of certificates is enabled.
    assert_eq!(untrusted_hosts(&without_email, "domain = \"shop.test\""), []);
    assert_eq!(untrusted_hosts(&with_email, "domain = \"shop.test\""), single_host("shop.test", NotPublic));

    // A local host, a route without a host, and a host without TLS are never reported.
    for keys in ["domain = \"shop.localhost\"", "routes = [\"/*\"]", "domain = \"a.example.com\"\ntls = \"off\""] {
        assert_eq!(untrusted_hosts(&without_email, keys), [], "{keys}");
        assert_eq!(untrusted_hosts(&with_email, keys), [], "{keys}");
    }
    assert_eq!(
        untrusted_hosts(&state_with(None, "shop", &web(public)), public),
        [],
        "an unchanged service is not reported"
    );

    // A settings change affects every service.
    let state = state_with(None, "blog", &web("domain = \"*.example.com\""));
    let settings = Settings { acme_email: Some("ops@example.com".to_owned()), ..Settings::default() };
    assert_eq!(
        find_untrusted_hosts(&state, Some(&settings), None).into_iter().collect::<Vec<_>>(),
        single_host("*.example.com", Wildcard)
    );
    assert_eq!(find_untrusted_hosts(&state, Some(&Settings::default()), None), SortedMap::new());
}

#[test]
fn a_new_wildcard_without_a_certificate_is_refused_and_one_that_is_served_stays() {
    let wildcard = web("domains = [\"example.com\", \"*.example.com\"]");
    let with_email = state_with(Some("ops@example.com"), "shop", "");
    let request = put("shop", &wildcard);
    let refusal = dry_run(&with_email, &request, &Rights::CLUSTER_ADMIN).unwrap_err();
    let project = Project::new(request.project.clone(), request.services.clone());
    let (_, error) = validation_errors_of(&project, conflicts_of(&refusal)).remove(0);
    assert_eq!((error.at.to_string().as_str(), error.kind), ("domain.*.example.com", Kind::Value));

    // `state_with` skips the dry run, as if the wildcard had been deployed before certificates were ordered. It works
    // over HTTP, so a later change of its service is accepted.
    let served = state_with(Some("ops@example.com"), "shop", &wildcard);
    let other = put("shop", &wildcard.replace("port = 1", "port = 2"));
    let outcome = dry_run(&served, &other, &Rights::CLUSTER_ADMIN).unwrap();
    assert_eq!(outcome.untrusted, SortedMap::from([("*.example.com".to_owned(), UntrustedReason::Wildcard)]));
}

/// The first error in a deploy of the service `api` with these additional keys.
fn first_error(state: &State, text: &str) -> Option<String> {
    let request = put("shop", &format!("[[service]]\nname = \"api\"\nimage = \"a\"\n{text}"));
    let refusal = dry_run(state, &request, &Rights::CLUSTER_ADMIN).err()?;
    let project = Project::new(request.project.clone(), request.services);
    Some(validation_errors_of(&project, conflicts_of(&refusal)).remove(0).1.to_string())
}

#[test]
fn a_value_that_is_too_long_after_secret_substitution_is_refused_at_its_key() {
    let mut state = State::default();
    let key = orca_model::secret::DataKeyId { scope: orca_model::secret::Scope::Global, version: 1 };
    let value = orca_model::secret::Ciphertext {
        nonce: orca_model::secret::OpaqueBytes(vec![]),
        // A secret of 64 KiB, and the 16 bytes of its authentication tag.
        bytes: orca_model::secret::OpaqueBytes(vec![0; 64 * 1024 + 16]),
    };

    let value = orca_model::secret::SealedValue { key, version: 1, value };
    assert_eq!(value.length(), 64 * 1024);
    let record = orca_model::state::SecretRecord::new(value, Timestamp(1), Actor::Orca);
    state.secrets.insert("LONG".parse().unwrap(), record);

    // The secret fits into a variable once. Twice, with the two bytes of `A=`, it takes 2 * 65536 + 2 bytes.
    assert_eq!(first_error(&state, "env.A = \"${secrets.LONG}\"\n"), None);
    assert_eq!(
        first_error(&state, "env.A = \"${secrets.LONG}${secrets.LONG}\"\n").as_deref(),
        Some(
            "env.A: the variable `A` has 131074 bytes, including its name and substituted secrets; Linux accepts at \
             most 131071 for one variable"
        )
    );

    // The limit does not apply to a file, but it does to an argument.
    assert_eq!(first_error(&state, "secrets_as = \"files\"\nenv.A = \"${secrets.LONG}${secrets.LONG}\"\n"), None);
    assert!(
        first_error(&state, "command = [\"a\", \"${secrets.LONG}${secrets.LONG}\"]\n")
            .unwrap()
            .starts_with("command[1]: ")
    );
}

/// Applies the put, and returns its result with a copy of the state after it.
fn apply_and_snapshot(state: &mut State, index: u64, put: PutServices) -> (CommandResult, State) {
    let command = Command::PutServices(put);
    let applied = state.apply(index, Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command });
    (applied, state.clone())
}

#[test]
fn settings_and_services_are_applied_atomically() {
    let settings = Settings { allow_host: [Allowance::from("/srv".to_owned())].into(), ..Settings::default() };
    let with_settings = |text: &str| PutServices { settings: Some(Box::new(settings.clone())), ..put("shop", text) };
    let mut state = State::default();

    // A refused put does not change the settings.
    let missing_secret = "[[service]]\nname = \"api\"\nimage = \"a\"\nenv = { A = \"${secrets.A}\" }\n";
    let (applied, after) = apply_and_snapshot(&mut state, 1, with_settings(missing_secret));
    assert!(matches!(applied, CommandResult::Refused(Refusal::SecretsMissing { .. })), "{applied:?}");
    assert_eq!(after.settings, Settings::default());

    // An accepted put changes the settings and the services together.
    let web = "[[service]]\nname = \"web\"\nmodule = \"./web.wasm\"\n";
    let (done, after) = apply_and_snapshot(&mut state, 2, with_settings(web));
    let CommandResult::Done { detail: CommandDetail::Put(outcome), .. } = done else { panic!("{done:?}") };
    assert_eq!((outcome.settings, outcome.services.len()), (vec!["allow_host /srv added".to_owned()], 1));
    assert_eq!(after.settings, settings);
    let events: Vec<&str> = after.events.iter().map(|event| event.text.as_str()).collect();
    assert_eq!(events, ["cluster settings changed: allow_host /srv added", "created as v1"]);

    // Repeating it has no effect.
    let (again, _) = apply_and_snapshot(&mut state, 3, with_settings(web));
    assert!(matches!(again, CommandResult::Unchanged { .. }), "{again:?}");

    // A file without settings leaves them unchanged.
    let (_, after) =
        apply_and_snapshot(&mut state, 4, put("shop", "[[service]]\nname = \"web\"\nmodule = \"./other.wasm\"\n"));
    assert_eq!(after.settings, settings);
}

fn services(names: &[&str]) -> String {
    names.iter().map(|name| format!("[[service]]\nname = \"{name}\"\nimage = \"a\"\n")).collect::<String>()
}

#[test]
fn unlisted_services_are_pruned_or_reported() {
    let mut state = State::default();
    apply_put(&mut state, put("blog", &services(&["web"])));
    apply_put(&mut state, put("shop", &services(&["api", "old", "older"])));
    let without_pruning = put("shop", &services(&["api"]));
    let with_pruning = PutServices { prune: true, ..without_pruning.clone() };
    let names: SortedSet<ServiceName> = ["shop/old", "shop/older"].map(|name| name.parse().unwrap()).into();

    let outcome = dry_run(&state, &without_pruning, &Rights::CLUSTER_ADMIN).unwrap();
    assert_eq!((&outcome.unlisted, outcome.services.len(), outcome.changes_anything()), (&names, 1, false));
    assert!(outcome.without_unlisted().unlisted.is_empty());
    let outcome = dry_run(&state, &with_pruning, &Rights::CLUSTER_ADMIN).unwrap();
    assert!(outcome.unlisted.is_empty());
    assert!(names.iter().all(|name| outcome.services[name] == ServiceOutcome::Removed));
    // A service that is already being removed counts as neither.
    apply_put(&mut state, with_pruning);
    assert!(dry_run(&state, &without_pruning, &Rights::CLUSTER_ADMIN).unwrap().unlisted.is_empty());
}

fn apply_put(state: &mut State, put: PutServices) -> CommandResult {
    let entry = Entry { at: Timestamp(1), actor: Actor::Orca, source: None, command: Command::PutServices(put) };
    state.apply(1, entry)
}

fn first_outcome(state: &State, put: &PutServices) -> ServiceOutcome {
    dry_run(state, put, &Rights::CLUSTER_ADMIN).unwrap().services.into_values().next().unwrap()
}

/// A put for which a node has reported that its `web:latest` has this image ID and these registry digests.
fn put_with_local_image(text: &str, id: &str, digests: &[&str]) -> PutServices {
    let digests = digests.iter().map(|digest| (*digest).to_owned()).collect();
    let image = LocalImage { id: id.to_owned(), digests, ..LocalImage::default() };
    let images = SortedMap::from([("web:latest".to_owned(), image)]);
    PutServices { images: SortedMap::from([(NodeId(1), images)]), ..put("shop", text) }
}

#[test]
fn a_tag_that_resolves_to_another_image_is_a_change() {
    let old = format!("sha256:{}", "1".repeat(64));
    let new = format!("sha256:{}", "2".repeat(64));
    let text = "[[service]]\nname = \"web\"\nimage = \"web:latest\"\n";
    let name: ServiceName = "shop/web".parse().unwrap();
    let mut state = State::default();

    // `mutable_image_names` lists the tags that must be resolved to tell whether the put changes an image.
    assert!(put("shop", text).mutable_image_names(&state).is_empty(), "the service is not deployed yet");
    apply_put(&mut state, put("shop", text));
    let unchanged = put("shop", text);
    assert!(unchanged.mutable_image_names(&state).is_empty(), "the digest is not known yet");

    // Once the digest of the deployed image is known, a put can be compared with it.
    let digest = Some(old.clone());
    state.services.get_mut(&name).unwrap().revisions.get_mut(&Revision(1)).unwrap().digest = digest;
    assert_eq!(unchanged.mutable_image_names(&state), ["web:latest"].into());
    let other_tag = put("shop", &text.replace("latest", "2"));
    assert!(other_tag.mutable_image_names(&state).is_empty(), "a different tag is a change in any case");

    // The image is the same if its ID or one of its digests matches, or if no node has reported it. The report of an
    // unchanged image is dropped from the command.
    for same_image in
        [put_with_local_image(text, &old, &[]), put_with_local_image(text, &new, &[&old]), put("shop", text)]
    {
        assert!(matches!(first_outcome(&state, &same_image), ServiceOutcome::Unchanged { .. }));
        assert!(changed_images(&state, &same_image).is_empty());
    }

    // The tag now names another image.
    let retagged = put_with_local_image(text, &new, &[]);
    assert_eq!(changed_images(&state, &retagged), retagged.images);
    let expected = ServiceOutcome::Changed {
        from: Revision(1),
        revision: Revision(2),
        replaces: true,
        differences: vec!["image changed: sha256:111111111111 -> sha256:222222222222".to_owned()],
        stopped: false,
        downtime_ms: None,
        pinned: false,
    };
    assert_eq!(first_outcome(&state, &retagged), expected);
    apply_put(&mut state, retagged);
    let deployed = &state.services[&name];
    assert_eq!((deployed.target, deployed.template()), (Revision(2), Revision(2)));
    assert_eq!(deployed.target_record().digest, None, "the first replica resolves the digest");
    assert_eq!(deployed.revisions[&Revision(1)].digest, Some(old), "a rollback returns to the old digest");
}

fn service_with_host_mount(path: &str) -> String {
    format!("[[service]]\nname = \"web\"\nimage = \"web:1\"\n[[service.volume]]\nhost = \"{path}\"\npath = \"/m\"\n")
}

fn settings_allowing(paths: &[&str]) -> Settings {
    let allow_host = paths.iter().map(|path| Allowance::from((*path).to_owned())).collect();
    Settings { allow_host, ..Settings::default() }
}

fn host_access_refusals(state: &State, put: &PutServices) -> Vec<String> {
    forbidden_host_access(state, put).iter().map(ToString::to_string).collect::<Vec<_>>()
}

#[test]
fn forbidden_host_access_is_refused_unless_the_service_is_unchanged() {
    let mut state = State { settings: settings_allowing(&["/srv"]), ..State::default() };
    crate::apply::service::tests::deploy(&mut state, "shop", &service_with_host_mount("/srv/a"));

    // Only a path under `/srv` may be mounted, unless the put's own settings allow another.
    assert!(host_access_refusals(&state, &put("blog", &service_with_host_mount("/srv/b"))).is_empty());
    let opt = put("blog", &service_with_host_mount("/opt"));
    assert_eq!(
        host_access_refusals(&state, &opt),
        ["blog/web needs the host's /opt, which this cluster does not allow"]
    );
    assert!(
        host_access_refusals(&state, &PutServices { settings: Some(Box::new(settings_allowing(&["/opt"]))), ..opt })
            .is_empty()
    );

    // The settings in another project's put no longer allow the mount of shop/web, which is reported as revoked.
    let narrower = PutServices {
        settings: Some(Box::new(settings_allowing(&["/opt"]))),
        ..put("blog", &service_with_host_mount("/opt"))
    };
    let outcome = dry_run(&state, &narrower, &Rights::CLUSTER_ADMIN).unwrap();
    let revoked =
        SortedMap::from([(crate::apply::service::tests::web(), SortedSet::from(["/srv/a".to_owned().into()]))]);
    assert_eq!(outcome.revoked_host_access, revoked);
    assert_eq!(revoked_host_access(&state, &settings_allowing(&[]), None), revoked);
    assert!(revoked_host_access(&state, &settings_allowing(&["/srv/a"]), None).is_empty());

    // shop itself can still be deployed unchanged.
    let unchanged = PutServices {
        settings: Some(Box::new(settings_allowing(&[]))),
        ..put("shop", &service_with_host_mount("/srv/a"))
    };
    assert!(forbidden_host_access(&state, &unchanged).is_empty());
    assert_eq!(dry_run(&state, &unchanged, &Rights::CLUSTER_ADMIN).unwrap().revoked_host_access, revoked);

    // A service that stops using the allowance is not affected.
    let without_mount = PutServices {
        settings: Some(Box::new(settings_allowing(&[]))),
        ..put("shop", "[[service]]\nname = \"web\"\nimage = \"web:1\"\n")
    };
    assert!(dry_run(&state, &without_mount, &Rights::CLUSTER_ADMIN).unwrap().revoked_host_access.is_empty());
}
