use orca_model::command::{Command, NewNode};
use orca_model::secret::{OpaqueBytes, SealingPublicKey};
use orca_model::spec::Allowance;
use orca_model::time::Timestamp;
use orca_model::version::ClusterVersion;
use orca_model::volume::VolumeKind;

use super::*;
use crate::apply::put::tests::put;
use crate::apply::service::tests::{apply, deploy};

const MEDIA: &str = "/opt/media";
const FILES: HostPathContent = HostPathContent::Directory { modified_ns: 1 };

fn cluster() -> State {
    let mut state = State { version: ClusterVersion::NEWEST, ..State::default() };
    state.settings.allow_host.insert(Allowance::PathTree("/opt".to_owned()));
    for name in ["n1", "n2", "n3"] {
        apply(&mut state, Command::Admit(NewNode::server(name, "", SealingPublicKey(OpaqueBytes(Vec::new())))));
    }
    state
}

fn service(name: &str, host: &str, keys: &str) -> String {
    format!("[[service]]\nname = '{name}'\nimage = 'app:1'\nvolume = {{ host = '{host}', path = '/data' }}\n{keys}\n")
}

/// What each of the three nodes has at [`MEDIA`].
fn reports(contents: [Option<HostPathContent>; 3]) -> Reports {
    let paths =
        |content: Option<HostPathContent>| content.map(|content| (MEDIA.to_owned(), content)).into_iter().collect();
    (1..).map(NodeId).zip(contents).map(|(node, content)| (node, Some(paths(content)))).collect()
}

fn nodes_of_writer(state: &State, file: &str, reports: &Reports) -> Result<Vec<u64>, String> {
    let selected = select_nodes(state, &put("shop", file), reports).map_err(|hazard| hazard.message)?;
    Ok(match selected.get(&Label::new("writer").unwrap()) {
        Some(HostNodes::Only(nodes)) => nodes.iter().map(|node| node.0).collect(),
        Some(HostNodes::All) => vec![1, 2, 3],
        None => Vec::new(),
    })
}

#[test]
fn a_service_runs_where_its_directory_is() {
    let (state, file) = (cluster(), service("writer", MEDIA, ""));
    let nodes = |contents| nodes_of_writer(&state, &file, &reports(contents));
    let empty = Some(HostPathContent::EmptyDirectory);

    assert_eq!(nodes([empty, Some(FILES), None]), Ok(vec![2]));
    assert_eq!(nodes([None, None, empty]), Ok(vec![3]));
    assert_eq!(nodes([None; 3]), Ok(vec![]));
    assert_eq!(nodes([Some(FILES); 3]), Ok(vec![1, 2, 3]), "a network file system");
}

#[test]
fn only_a_new_mount_is_refused_if_its_node_is_ambiguous() {
    let (mut state, file) = (cluster(), service("writer", MEDIA, ""));
    let different = reports([Some(FILES), Some(HostPathContent::Directory { modified_ns: 2 }), None]);
    let mut silent = reports([None; 3]);
    silent.insert(NodeId(3), None);
    assert!(nodes_of_writer(&state, &file, &different).unwrap_err().contains("n1 and n2 each have"));
    assert!(nodes_of_writer(&state, &file, &silent).unwrap_err().contains("may be on n3"));

    let pinned_elsewhere = file.clone() + &service("reader", MEDIA, "placement = { node = 'n3' }");
    let conflict = nodes_of_writer(&state, &pinned_elsewhere, &reports([Some(FILES), None, None])).unwrap_err();
    assert!(conflict.contains("/opt/media is on n1, but shop/reader is on n3"), "{conflict}");
    assert_eq!(nodes_of_writer(&state, &service("writer", MEDIA, "shared_paths = ['/data']"), &different), Ok(vec![]));

    deploy(&mut state, "shop", &file);
    assert_eq!(nodes_of_writer(&state, &file, &different), Ok(vec![]));
}

#[test]
fn services_follow_the_others_that_use_their_directory() {
    let mut state = cluster();
    let file = service("a", "/opt/media/films", "") + &service("b", MEDIA, "") + &service("c", "/opt/media/music", "");
    deploy(&mut state, "shop", &(file + &service("other", "/opt/mediawiki", "")));
    deploy(&mut state, "blog", &service("reader", MEDIA, ""));
    let first: ServiceName = "shop/a".parse().unwrap();
    let allowed = |state: &State, name: &str, planned: &SortedMap<&ServiceName, NodeId>| {
        let name: ServiceName = name.parse().unwrap();
        allowed_nodes(state, &name, state.services[&name].spec(), planned).map(Vec::from_iter)
    };

    let planned = SortedMap::from([(&first, NodeId(2))]);
    assert_eq!(allowed(&state, "shop/c", &planned), Some(vec![NodeId(2)]), "it is connected through shop/b");
    assert_eq!(allowed(&state, "shop/other", &planned), None);

    let kind = VolumeKind::Host { service: Label::new("b").unwrap(), path: "/data".to_owned() };
    let copy = (NodeId(3), Location::Host(MEDIA.to_owned()));
    state.put_volume(&"shop/media".parse().unwrap(), copy, kind, VolumeStatus::Ready, Timestamp(1));
    assert_eq!(allowed(&state, "blog/reader", &SortedMap::new()), Some(vec![NodeId(3)]));
}
