//! Describes a pull that failed for another reason than a missing login.

use orca_model::diagnosis::Code;
use orca_model::id::ServiceName;
use orca_model::image::is_rate_limit;

use crate::finding::Finding;
use orca_model::keys::Keys;

/// Distinguishes an unreachable registry from one that returns an error.
pub fn diagnose_pull_failure(keys: &Keys, name: &ServiceName, image: &str, reason: &str, present: bool) -> Finding {
    const UNREACHABLE: [&str; 8] = [
        "connection refused",
        "no such host",
        "i/o timeout",
        "no route to host",
        "network is unreachable",
        "connection reset",
        "name resolution",
        "Client.Timeout",
    ];
    let host = image.split_once('/').map(|(host, _)| host).filter(|host| host.contains(['.', ':']));
    let host = host.unwrap_or("docker.io");

    if present {
        let is_unreachable = UNREACHABLE.iter().any(|words| reason.contains(words));
        let (code, problem) = match is_unreachable {
            true => (Code::RegistryUnreachable, format!("the node cannot reach registry {host} to pull {image} again")),
            false => (Code::PullFailed, format!("image {image} could not be pulled again")),
        };
        let cause = format!("{problem}; the node still has its copy");
        return Finding::new(code, cause, local_copy_fix(name)).with_observations([reason.to_owned()]);
    }

    if UNREACHABLE.iter().any(|words| reason.contains(words)) {
        return Finding::new(
            Code::RegistryUnreachable,
            format!("the node cannot reach registry {host}, and does not have image {image}"),
            "check the registry's name, and the node's network and DNS; Orca keeps trying",
        )
        .with_observations([reason.to_owned()]);
    }

    let fix = match is_rate_limit(reason) {
        true => {
            format!("wait until the rate limit of {host} resets, or log in with {} or [[registry]]", keys.registry)
        }
        false => format!("check the image at {host}; Orca keeps trying"),
    };
    Finding::new(Code::PullFailed, format!("image {image} could not be pulled: {reason}"), fix)
}

/// The fix for an image that could not be pulled again but is present on the node.
pub fn local_copy_fix(name: &ServiceName) -> String {
    format!("to use the node's copy, such as an image built there: orca restart {name}")
}
