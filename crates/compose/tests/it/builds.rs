//! Services that name the image of another service's build.

use orca_compose::{ImportResult, Request, import};
use orca_config::toml::{self, SourceFile};
use orca_model::project::DeployedProject;
use orca_model::spec::Project;

use crate::support::{MemoryFiles, import_text, notes};

const FILE: &str = "services:
  web: {build: {context: api, target: app}, image: shop-app}
  worker: {image: 'shop-app:latest'}
  old: {image: 'shop-app:1'}
  admin: {build: admin}
  cron: {image: shop-admin}
";

fn parse(text: &str) -> Project {
    let file = SourceFile { name: "service.toml".to_owned(), text: text.to_owned() };
    toml::project(&file, &"shop".parse().expect("a label")).expect("a valid file")
}

fn import_deployed(text: &str, deployed: DeployedProject) -> ImportResult {
    let sources = vec![SourceFile { name: "compose.yaml".to_owned(), text: text.to_owned() }];
    let request = Request { sources, default_name: "shop".to_owned(), deployed, ..Request::default() };
    import(&request, &MemoryFiles::default()).expect("a valid project")
}

/// The path of each service's build, in alphabetical order of the services, and the notes.
fn convert(deployed: &str) -> (String, String) {
    let services = if deployed.is_empty() { Default::default() } else { parse(deployed).services };
    let imported = import_deployed(FILE, DeployedProject { services, ..DeployedProject::default() });

    let project = parse(&imported.text);
    let paths =
        project.services.values().map(|service| service.build.as_ref().map_or("-", |build| build.path.as_str()));
    (paths.collect::<Vec<_>>().join(" "), notes(&imported))
}

#[test]
fn a_service_keeps_the_shared_image_when_its_builder_is_removed() {
    let built = "build.orca.invalid/shop/image:1";
    let deployed = DeployedProject {
        services: parse(&format!("[[service]]\nname = \"worker\"\nimage = \"{built}\"")).services,
        record: import_text(FILE, &MemoryFiles::default()).unwrap().record,
        ..DeployedProject::default()
    };

    for (services, is_kept) in [
        ("worker: {image: shop-app}", true),
        ("worker: {image: shop-app}, web: {build: ., image: other}", true),
        ("worker: {image: shop-app}, web: {image: shop-app}", false),
        ("worker: {image: shop-app, pull_policy: always}", false),
        ("worker: {image: other}", false),
    ] {
        let imported = import_deployed(&format!("services: {{{services}}}"), deployed.clone());
        assert_eq!(imported.text.contains(built), is_kept, "{services}");
        assert_eq!(notes(&imported).contains("keeps the last image"), is_kept, "{services}");
        assert_eq!(imported.record.services.values().any(|record| record.shared_image.is_some()), is_kept);
    }
}

#[test]
fn a_service_that_names_a_built_image_shares_its_build() {
    let shared = "./admin ./admin - ./api ./api";
    assert_eq!(convert("").0, shared);

    let worker = "[[service]]\nname = \"worker\"\nimage = \"shop-app:latest\"\n";
    assert_eq!(convert(&format!("{worker}[[service]]\nname = \"web\"\nimage = \"shop-app\"")).0, shared);

    let built = "build.orca.invalid/shop/web:1";
    assert_eq!(convert(&format!("{worker}[[service]]\nname = \"web\"\nimage = \"{built}\"")).0, shared);
}
