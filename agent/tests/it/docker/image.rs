//! Obtaining an image: locally, from a registry, or failing to.
//!
//! An image's *ID* identifies it in the local engine, and its *digest* in a registry. A replica with a digest is
//! *pinned* to that image, wherever its tag points. `TestBed::fetch` returns the ID, the digest and whether it pulled.

use std::time::Duration;

use orca_cluster::reconciler::ActionResult;
use orca_model::collections::SortedSet;
use orca_model::desired::{DesiredReplica, Workload};
use orca_model::report::replica::{Cause, PullProgress};
use orca_model::spec::Registry as Credentials;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::bed::{Registry, TestBed, run, unseal};

/// The hash of `p?>~~~???w`, the value of the test secret `REGISTRY_PASSWORD`. This password checks the encoding of the
/// credentials: in standard base64 they would contain `+` and `/`, which the engine cannot decode.
const PASSWORD_HASH: &str = "$2b$05$abcdefghijklmnopqrstuufNWTq9mSgOPNieerXLd5jRtarfgMCU2";

fn replica_with_image(bed: &TestBed, image: &str, digest: Option<&str>) -> DesiredReplica {
    bed.desired_with(|desired, _| {
        let Workload::Container(container) = &mut desired.workload else {
            unreachable!("the test workload is a container")
        };
        container.image = image.to_owned();
        container.digest = digest.map(str::to_owned);
    })
}

fn image_id(name: &str) -> String {
    run("docker", &["image", "inspect", "--format", "{{.Id}}", name]).unwrap().trim().to_owned()
}

#[tokio::test]
async fn a_local_image_is_used_and_identified_by_its_id() {
    requires_docker!();
    let bed = TestBed::new("local");
    let id = run("docker", &["image", "inspect", "--format", "{{.Id}}", "orca-test/app:1"]).unwrap();
    let id = id.trim();
    // An image that comes from no registry has its ID as its digest.
    let expected = Ok((id.to_owned(), Some(id.to_owned()), false));
    assert_eq!(bed.fetch(&replica_with_image(&bed, "orca-test/app:1", None)).await, expected);
    // A replica that is pinned to this image gets it even if its tag names another one.
    assert_eq!(bed.fetch(&replica_with_image(&bed, "orca-test/app:2", Some(id))).await, expected);
}

#[tokio::test]
async fn only_the_names_of_existing_images_are_resolved() {
    requires_docker!();
    let bed = TestBed::new("meaning");
    let known = ["orca-test/app:1", "docker.io/orca-test/app:2"].map(str::to_owned);
    let unknown = (0..10).map(|number| format!("orca-test/none:{number}"));

    // With more than eight names, the client first filters them by the engine's list of images. Both cases are tested.
    for names in [known.clone().into(), unknown.chain(known.clone()).collect::<SortedSet<String>>()] {
        let images = bed.docker.images().find_by_name(&names).await.unwrap();
        let expected = known.clone().map(|name| {
            let id = image_id(name.trim_start_matches("docker.io/"));
            (name, id)
        });
        assert!(images.values().all(|image| image.digests.is_empty() && image.content.is_some()), "{images:?}");
        assert_ne!(images[&known[0]].content, images[&known[1]].content);
        let ids: SortedSet<_> = images.into_iter().map(|(name, image)| (name, image.id)).collect();
        assert_eq!(ids, expected.into());
    }
}

#[tokio::test]
async fn a_missing_pinned_image_is_reported_instead_of_using_its_tag() {
    requires_docker!();
    let bed = TestBed::new("gone");
    let name = format!("orca-test/{}:1", bed.config.cluster);
    // The image must be in no registry. Other tests push the shared images, so this test commits its own.
    let container = run("docker", &["create", "orca-test/app:2"]).unwrap().trim().to_owned();
    run("docker", &["commit", "--change", "LABEL test=gone", &container, &name]).unwrap();
    run("docker", &["rm", &container]).unwrap();

    let digest = format!("sha256:{}", "0".repeat(64));
    let expected = Cause::ImageGone { image: name.clone(), digest: digest.clone() };
    assert_eq!(bed.fetch(&replica_with_image(&bed, &name, Some(&digest))).await, Err(expected));
    let _ = run("docker", &["rmi", &name]);
}

#[tokio::test]
async fn an_image_for_another_architecture_is_refused() {
    requires_docker!();
    let bed = TestBed::new("arch");
    let wrong = bed.fetch(&replica_with_image(&bed, "orca-test/app:wrongarch", None)).await;
    assert!(matches!(&wrong, Err(Cause::WrongArchitecture { has, needs, .. }) if has != needs), "{wrong:?}");
}

#[tokio::test]
async fn an_image_is_pulled_by_name_then_by_digest() {
    requires_docker!();
    let bed = TestBed::new("pull");
    let storage = tempfile::tempdir().unwrap();
    let registry = Registry::start(storage.path(), None).await;
    let name = format!("{}/org/app", registry.address);
    let tag = format!("{name}:1");
    run("docker", &["tag", "orca-test/app:1", &tag]).unwrap();
    run("docker", &["push", &tag]).unwrap();
    run("docker", &["rmi", &tag]).unwrap();

    let missing = Cause::ImageMissing { image: format!("{name}:2"), present: false };
    assert_eq!(bed.fetch(&replica_with_image(&bed, &format!("{name}:2"), None)).await, Err(missing));

    // The first fetch pulls the image, and the second finds it locally.
    let (id, digest, pulled) = bed.fetch(&replica_with_image(&bed, &tag, None)).await.unwrap();
    let digest = digest.unwrap();
    assert!(pulled && digest.starts_with("sha256:") && digest != id);
    let (_, second_digest, pulled) = bed.fetch(&replica_with_image(&bed, &tag, None)).await.unwrap();
    assert_eq!((second_digest.as_ref(), pulled), (Some(&digest), false));

    // Another image is pushed under the same tag. A replica that is pinned to the first digest keeps the first image.
    run("docker", &["rmi", &tag]).unwrap();
    run("docker", &["tag", "orca-test/app:2", &tag]).unwrap();
    run("docker", &["push", &tag]).unwrap();
    run("docker", &["rmi", &tag]).unwrap();
    let (pinned, _, _) = bed.fetch(&replica_with_image(&bed, &tag, Some(&digest))).await.unwrap();
    assert_eq!(pinned, id);

    // With the older image present under that tag, only `pull` checks for a newer one.
    run("docker", &["tag", &id, &tag]).unwrap();
    let mut desired = replica_with_image(&bed, &tag, None);
    assert_eq!(bed.fetch(&desired).await.unwrap().0, id);
    if let Workload::Container(container) = &mut desired.workload {
        container.pull = true;
    }
    let (newer, newer_digest, pulled) = bed.fetch(&desired).await.unwrap();
    assert!(pulled && newer != id && newer_digest.is_some_and(|newer| newer != digest));
    let _ = run("docker", &["rmi", &format!("{name}@{digest}")]);

    let address = registry.address.clone();
    drop(registry);
    // A newer image may exist, so the local one is not used while the registry is unreachable.
    let unchecked = bed.fetch(&desired).await;
    assert!(matches!(&unchecked, Err(Cause::Refused { reason }) if reason.contains("refused")), "{unchecked:?}");

    // Without a local image, the unreachable registry is a failure.
    let _ = run("docker", &["rmi", &tag]);
    let unreachable = bed.fetch(&replica_with_image(&bed, &format!("{address}/org/other:1"), None)).await;
    assert!(
        matches!(&unreachable, Err(Cause::PullFailed { reason, .. }) if reason.contains("refused")),
        "{unreachable:?}"
    );
}

#[tokio::test]
async fn a_stalled_pull_fails_and_reports_the_cause() {
    requires_docker!();
    let bed = TestBed::new("silent");
    let response =
        pull_response("{\"status\":\"Downloading\",\"id\":\"a\",\"progressDetail\":{\"current\":5,\"total\":10}}");
    let (docker, _relay) = bed.with_relay(move |request| request.contains("/images/create?").then(|| response.clone()));

    let desired = replica_with_image(&bed, "127.0.0.1:1/silent:1", None);
    let pull_started = Notify::new();
    let fetching = docker.images().fetch(&desired, &unseal, |pulled| {
        assert_eq!(pulled, PullProgress::transfer(5, Some(10)));
        pull_started.notify_one();
    });
    let pause_clock = async {
        pull_started.notified().await;
        // Only timers remain from here on, so the clock can advance instantly.
        tokio::time::pause();
        std::future::pending::<()>().await;
    };

    let result = tokio::select! {
        result = fetching => result,
        () = pause_clock => unreachable!("this future never completes"),
    };
    let ActionResult::Failed(Cause::PullFailed { image, reason, .. }) = result else { panic!("{result:?}") };
    assert_eq!(image, "127.0.0.1:1/silent:1");
    assert!(reason.contains("the registry sent no data"), "{reason}");
}

#[tokio::test]
async fn a_private_registry_requires_the_correct_password() {
    requires_docker!();
    let bed = TestBed::new("denied");
    let storage = tempfile::tempdir().unwrap();
    // The image is pushed without a login. A second registry then serves the same storage with a password.
    let open_registry = Registry::start(storage.path(), None).await;
    let pushed = format!("{}/private:1", open_registry.address);
    run("docker", &["tag", "orca-test/app:1", &pushed]).unwrap();
    run("docker", &["push", &pushed]).unwrap();
    run("docker", &["rmi", &pushed]).unwrap();
    drop(open_registry);

    let registry = Registry::start(storage.path(), Some(PASSWORD_HASH)).await;
    let image = format!("{}/private:1", registry.address);
    let mut desired = replica_with_image(&bed, &image, None);
    let denied = ActionResult::Failed(Cause::ImageDenied { image: image.clone(), login: None });
    assert_eq!(bed.docker.images().fetch(&desired, &unseal, |_| {}).await, denied);

    let mut with_password = |password: &str| {
        let Workload::Container(container) = &mut desired.workload else {
            unreachable!("the test workload is a container")
        };
        let username = "reader".parse().unwrap();
        let password = password.parse().unwrap();
        container.registry = Some(Credentials { username, password });
        desired.secrets = [("REGISTRY_PASSWORD".to_owned(), "REGISTRY_PASSWORD".parse().unwrap())].into();
        desired.clone()
    };

    assert_eq!(bed.docker.images().fetch(&with_password("wrong"), &unseal, |_| {}).await, denied);
    let fetched = bed.docker.images().fetch(&with_password("${secrets.REGISTRY_PASSWORD}"), &unseal, |_| {}).await;
    assert!(matches!(fetched, ActionResult::Fetched { pulled: Some(_), .. }), "{fetched:?}");
    let _ = run("docker", &["rmi", &image]);
}

/// A response that reports one step of a pull and never finishes. The size of its chunk includes the step's `\r\n`.
fn pull_response(step: &str) -> String {
    let head = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ntransfer-encoding: chunked\r\n\r\n";
    format!("{head}{:x}\r\n{step}\r\n\r\n", step.len() + 2)
}

#[tokio::test]
async fn a_pull_that_is_queued_behind_another_does_not_count_as_stalled() {
    requires_docker!();
    let bed = TestBed::new("queue");
    let queued_response = pull_response("{\"status\":\"Pulling fs layer\",\"id\":\"a\",\"progressDetail\":{}}");
    let active_response =
        pull_response("{\"status\":\"Downloading\",\"id\":\"b\",\"progressDetail\":{\"current\":5,\"total\":10}}");
    let (docker, _relay) = bed.with_relay(move |request| {
        let is_pull = request.contains("/images/create?");
        is_pull.then(|| if request.contains("waits") { queued_response.clone() } else { active_response.clone() })
    });

    let [queued_replica, active_replica] =
        ["127.0.0.1:1/waits:1", "127.0.0.1:1/comes:1"].map(|image| replica_with_image(&bed, image, None));
    let started_at = Instant::now();
    let queued = Notify::new();
    let queued_pull = async {
        docker.images().fetch(&queued_replica, &unseal, |_| queued.notify_one()).await;
        started_at.elapsed().as_secs()
    };

    // The active pull starts 60 s after the queued one.
    let active_pull = async {
        queued.notified().await;
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(60)).await;
        tokio::time::resume();
        // After the pull's first step only timers remain, so the clock can advance instantly.
        docker.images().fetch(&active_replica, &unseal, |_| tokio::time::pause()).await;
        started_at.elapsed().as_secs()
    };

    let (queued_secs, active_secs) = tokio::join!(queued_pull, active_pull);
    // A pull times out after 120 s without progress. The active pull last progressed at 60 s, so it fails at 180 s. The
    // queued pull is given another 120 s at its first timeout because of that progress, so it fails at 240 s.
    assert!((180..190).contains(&active_secs), "{active_secs}");
    assert!((240..250).contains(&queued_secs), "the queued pull timed out too early or too late: {queued_secs}");
}

#[tokio::test]
async fn an_invalid_image_name_is_refused() {
    requires_docker!();
    let bed = TestBed::new("name");
    for name in ["Not A Name", "UPPER/case:1"] {
        let refused = bed.fetch(&replica_with_image(&bed, name, None)).await;
        assert!(matches!(&refused, Err(Cause::Refused { reason }) if reason.contains(name)), "{refused:?}");
    }
}
