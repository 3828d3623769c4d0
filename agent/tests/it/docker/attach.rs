//! Attaching to the output of a container before it starts.

use orca_agent::docker::Error;
use orca_model::id::ReplicaId;

use super::bed::TestBed;

/// The agent retries an attachment after `NoReplica`. After any other error, the CLI loses the container's output.
#[tokio::test]
async fn attaching_to_a_container_that_docker_is_still_creating_returns_no_replica() {
    requires_docker!();
    let bed = TestBed::new("attach");
    let replica = ReplicaId(1);
    let desired = bed.desired();
    bed.fetch(&desired).await.unwrap();
    bed.create(replica, &desired).await;

    // The relay imitates Docker during a creation: the container is found, but attaching to it fails with 404.
    let not_found = "HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n";
    let (docker, _relay) = bed.with_relay(|request| request.contains("/attach?").then(|| not_found.to_owned()));
    assert!(docker.containers().has_container(replica).await.unwrap());
    let attached = docker.containers().attach(replica).await;
    assert!(matches!(attached, Err(Error::NoReplica(_))), "{attached:?}");
}
