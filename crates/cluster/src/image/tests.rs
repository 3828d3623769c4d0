use orca_model::command::put::PutServices;
use orca_model::command::{Command, Entry};
use orca_model::event::Actor;
use orca_model::image::ImageAccess;
use orca_model::image::command::{AutoUpdateStep, ImageCommand};
use orca_model::secret::{OpaqueBytes, SealingPublicKey};
use orca_model::spec::Registry;
use orca_model::state::{Availability, Node};

use super::record::record_selections;
use super::*;
use crate::apply::Apply as _;
use crate::apply::put::tests::put;

const SERVER: NodeId = NodeId(1);
const AGENT: NodeId = NodeId(2);
const PUBLIC: Findings = Findings { push_holder: None, is_public: true };

/// A server and an agent, whose projects all deploy a service `web` with one image name.
struct Fixture {
    state: State,
    name: &'static str,
    copies: Copies,
    findings: Findings,
    now: Timestamp,
}

impl Fixture {
    fn new(name: &'static str) -> Fixture {
        let nodes = [(SERVER, node("n1", NodeRole::Server)), (AGENT, node("n2", NodeRole::Agent))].into();
        let state = State { nodes, ..State::default() };
        Fixture { state, name, copies: Copies::new(), findings: Findings::default(), now: Timestamp(0) }
    }

    fn tag(&mut self, node: NodeId, image: LocalImage) {
        self.now.0 += 10;
        self.copies.insert(node, LocalImage { changed_at: Some(self.now), ..image });
    }

    fn apply(&mut self, command: Command) {
        self.now.0 += 10;
        self.state.apply(1, Entry { at: self.now, actor: Actor::Orca, source: None, command });
    }

    fn push(&mut self, project: &str, content: &str) {
        self.tag(AGENT, owned_by(project, built(content)));
        self.apply(Command::Image(ImageCommand::RecordPush {
            name: self.name.to_owned(),
            project: Some(project.parse().unwrap()),
            content: content.to_owned(),
            architecture: "amd64".to_owned(),
        }));
    }

    fn command(&self, project: &str, keys: &str) -> PutServices {
        put(project, &format!("[[service]]\nname = \"web\"\nimage = \"{}\"\n{keys}\n", self.name))
    }

    fn select(&self, project: &str, keys: &str) -> Result<Selection, SelectionError> {
        let put = self.command(project, keys);
        let user = ImageUser { project: put.project.clone(), digests: self.state.image_digests_of(&put.project) };
        let selector = Selector::new(&self.state, &put.project, &user, self.name, put.services.values());
        let push_holder = selector.untagged_push(&self.copies).map(|_| AGENT);
        selector.select(&self.copies, Findings { push_holder, ..self.findings })
    }

    /// Returns the revision and the digest that the service has afterwards.
    fn deploy(&mut self, project: &str, keys: &str) -> (u64, Option<String>) {
        let mut put = self.command(project, keys);
        let selections = [(self.name.to_owned(), self.select(project, keys).unwrap())].into();
        record_selections(&self.state, &mut put, selections);
        self.apply(Command::PutServices(put));

        let deployed = &self.state.services[&format!("{project}/web").parse::<ServiceName>().unwrap()];
        (deployed.target.0, deployed.target_record().digest.clone())
    }
}

fn node(name: &str, role: NodeRole) -> Node {
    Node {
        name: name.to_owned(),
        address: "127.0.0.1:1".to_owned(),
        sealing_key: SealingPublicKey(OpaqueBytes(Vec::new())),
        admitted: Timestamp(0),
        dead: false,
        role,
        availability: Availability::Serve,
        root: None,
        witness: false,
    }
}

fn built(content: &str) -> LocalImage {
    let architecture = Some("amd64".to_owned());
    LocalImage { id: format!("id-{content}"), content: Some(content.to_owned()), architecture, ..LocalImage::default() }
}

fn pulled(digest: &str) -> LocalImage {
    LocalImage { digests: vec![digest.to_owned()], is_pulled: true, ..built(&format!("content-{digest}")) }
}

fn owned_by(project: &str, image: LocalImage) -> LocalImage {
    LocalImage { access: ImageAccess::Restricted([project.to_owned()].into()), ..image }
}

fn running(revision: u64, digest: &str) -> (u64, Option<String>) {
    (revision, Some(digest.to_owned()))
}

#[test]
fn a_deploy_does_not_undo_an_automatic_update() {
    let service: ServiceName = "shop/web".parse().unwrap();
    // Orca or an operator has pulled the tag.
    for is_pulled in [true, false] {
        let mut fixture = Fixture::new("example.com/web:1");
        fixture.tag(SERVER, LocalImage { is_pulled, ..pulled("old") });
        assert_eq!(fixture.deploy("shop", ""), running(1, "old"));

        let deployed = fixture.state.services.get_mut(&service).unwrap();
        deployed.rollout = None;
        deployed.updates.get_or_insert_default().may_start = true;
        let step = AutoUpdateStep::Start {
            from: deployed.target,
            digest: "new".to_owned(),
            backup: None,
            earlier_fault: None,
        };
        fixture.apply(Command::Image(ImageCommand::AutoUpdate { service: service.clone(), step }));

        assert_eq!(fixture.deploy("shop", ""), running(2, "new"));
        assert_eq!(fixture.deploy("shop", "env.A = '1'"), running(3, "new"));
    }
}

#[test]
fn a_built_image_is_refused_to_another_project_under_every_name() {
    for name in ["sha256:cf", "orca.invalid/c1/content:1", "alias:1"] {
        let mut fixture = Fixture::new(name);
        fixture.tag(SERVER, owned_by("shop", built("a")));
        assert_eq!(fixture.select("blog", ""), Err(SelectionError::Foreign { name: name.to_owned() }));
        assert_eq!(fixture.deploy("shop", ""), running(1, "a"));
    }
}

#[test]
fn an_id_that_does_not_exist_is_refused_like_that_of_another_project() {
    assert_eq!(
        Fixture::new("sha256:cf").select("blog", ""),
        Err(SelectionError::Foreign { name: "sha256:cf".to_owned() })
    );
}

#[test]
fn a_private_image_is_left_to_the_registry_unless_the_project_owns_or_runs_it() {
    let mut fixture = Fixture::new("registry.test/app:1");
    fixture.tag(SERVER, pulled("a"));
    assert_eq!(fixture.deploy("wiki", ""), running(1, "a"));

    fixture.tag(SERVER, owned_by("shop", pulled("a")));
    assert_eq!(fixture.deploy("shop", ""), running(1, "a"));
    assert_eq!(fixture.deploy("blog", ""), (1, None));
    assert_eq!(fixture.deploy("wiki", ""), running(1, "a"));
    assert_eq!(fixture.deploy("wiki", "command = ['other']"), running(2, "a"));
}

#[test]
fn an_image_from_before_the_upgrade_is_shared_if_it_was_pulled_without_credentials() {
    let login = Registry { username: "reader".parse().unwrap(), password: "${secrets.PASSWORD}".parse().unwrap() };
    for (registry, expected) in [(None, running(1, "a")), (Some(login), (1, None))] {
        let mut fixture = Fixture::new("registry.test/app:1");
        fixture.tag(SERVER, pulled("a"));
        fixture.deploy("shop", "");
        let shop = fixture.state.services.get_mut(&"shop/web".parse::<ServiceName>().unwrap()).unwrap();
        for record in shop.revisions.values_mut() {
            record.spec.registry.clone_from(&registry);
        }

        fixture.tag(SERVER, LocalImage { access: ImageAccess::Restricted(Default::default()), ..pulled("a") });
        assert_eq!(fixture.deploy("blog", ""), expected);
    }
}

#[test]
fn the_pull_of_one_project_changes_neither_the_plan_nor_the_next_revision_of_another() {
    let mut fixture = Fixture::new("registry.test/app:1");
    fixture.tag(SERVER, pulled("a"));
    fixture.deploy("shop", "");

    fixture.tag(SERVER, pulled("b"));
    assert_eq!(fixture.select("shop", "").unwrap().warnings, []);
    assert_eq!(fixture.deploy("shop", ""), running(1, "a"));
    assert_eq!(fixture.deploy("shop", "command = ['other']"), running(2, "a"));
    assert_eq!(fixture.deploy("shop", "pull_policy = 'always'"), (3, None));
}

#[test]
fn only_a_tag_on_a_server_replaces_a_registry_image() {
    let by_hand = LocalImage { is_pulled: false, ..pulled("b") };
    for image in [built("b"), by_hand] {
        let mut fixture = Fixture::new("app:1");
        fixture.tag(SERVER, pulled("a"));
        fixture.deploy("shop", "");

        fixture.tag(AGENT, image.clone());
        assert!(
            fixture.select("shop", "").unwrap().warnings[0].to_string().starts_with("the agent n2 has another image")
        );
        assert_eq!(fixture.deploy("shop", ""), running(1, "a"));

        fixture.tag(SERVER, image);
        assert_eq!(fixture.deploy("shop", ""), running(2, "b"));
    }
}

#[test]
fn a_build_on_an_agent_is_deployed_unless_a_registry_has_its_name() {
    let mut fixture = Fixture::new("app:1");
    fixture.tag(AGENT, built("a"));
    assert_eq!(fixture.deploy("shop", ""), running(1, "a"));
    fixture.tag(AGENT, built("b"));
    assert_eq!(fixture.deploy("shop", ""), running(2, "b"));

    fixture.findings = PUBLIC;
    let ambiguous = SelectionError::Ambiguous { name: "app:1".to_owned(), node: "n2".to_owned() };
    assert_eq!(fixture.select("blog", ""), Err(ambiguous));

    fixture.name = "registry.test/app:1";
    assert_eq!(fixture.deploy("blog", ""), (1, None));
    assert!(fixture.state.services[&"blog/web".parse::<ServiceName>().unwrap()].target_record().pull);
}

#[test]
fn a_pushed_image_is_replaced_neither_by_a_pull_nor_by_the_push_of_another_project() {
    let mut fixture = Fixture::new("registry.test/app:1");
    fixture.findings = PUBLIC;
    fixture.push("shop", "a");
    fixture.push("blog", "b");
    fixture.tag(SERVER, pulled("stranger"));
    assert_eq!(fixture.deploy("shop", "pull_policy = 'always'"), running(1, "a"));
    assert_eq!(fixture.deploy("blog", ""), running(1, "b"));

    assert_eq!(fixture.deploy("shop", "pull_policy = 'always'\ncommand = ['other']"), running(2, "a"));
    fixture.push("shop", "c");
    assert_eq!(fixture.deploy("blog", ""), running(1, "b"));
    assert_eq!(fixture.deploy("shop", ""), running(3, "c"));
}

#[test]
fn an_image_of_unknown_origin_is_pinned_only_until_its_registry_confirms_it() {
    let mut fixture = Fixture::new("acme/app:latest");
    fixture.tag(SERVER, LocalImage { has_unknown_origin: true, ..built("a") });
    assert_eq!(fixture.deploy("shop", ""), running(1, "a"));
    // The copy that the agent receives is newer, and has no origin.
    fixture.tag(AGENT, built("a"));
    assert!(matches!(fixture.select("shop", "").unwrap().image, Some(ResolvedImage::Pinned(_))));

    let put = fixture.command("shop", "");
    let user = ImageUser { project: put.project.clone(), digests: fixture.state.image_digests_of(&put.project) };
    let selector = Selector::new(&fixture.state, &put.project, &user, fixture.name, put.services.values());
    assert_eq!(selector.unconfirmed_ids(&fixture.copies), SortedSet::from(["id-a".to_owned()]));

    fixture.copies.get_mut(&SERVER).unwrap().digests = vec!["id-a".to_owned()];
    assert!(matches!(fixture.select("shop", "").unwrap().image, Some(ResolvedImage::Local(_))));
    assert_eq!(fixture.deploy("shop", ""), running(1, "a"));
}
