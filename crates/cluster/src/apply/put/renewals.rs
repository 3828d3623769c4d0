//! Keeps a mounted certificate and its key together in all revisions. New replicas always receive the current secrets, so
//! a rollback would pair the new key with the certificate that an earlier specification has as plain text. A deploy
//! therefore gives those specifications the renewed certificate.

use orca_model::id::ServiceName;
use orca_model::spec::container::File;
use orca_model::state::{RevisionRecord, State};

const CERTIFICATE_HEADER: &str = "-----BEGIN CERTIFICATE-----";

pub(super) fn renew_certificates(state: &mut State, name: &ServiceName) {
    let Some(deployed) = state.services.get(name) else { return };
    let current_files = &deployed.spec().container.files;

    let mut renewals = Vec::new();
    for (revision, record) in &deployed.revisions {
        let files = record.spec.container.files.iter().enumerate();
        for (index, file) in files.filter(|(_, file)| is_plain_certificate(file)) {
            let Some(current) = current_files.iter().find(|current| current.path == file.path) else { continue };
            let is_renewed = current.template().as_secret().is_some()
                || current.content != file.content
                    && is_plain_certificate(current)
                    && has_newer_key(state, name, record);
            if is_renewed {
                renewals.push((*revision, index, current.content.clone()));
            }
        }
    }

    for (revision, index, content) in renewals {
        if let Some(record) = state.services.get_mut(name).and_then(|deployed| deployed.revisions.get_mut(&revision)) {
            record.spec.container.files[index].content = content;
        }
    }
}

fn is_plain_certificate(file: &File) -> bool {
    file.content.contains(CERTIFICATE_HEADER) && file.secrets().next().is_none()
}

/// Whether a key from the project's files has been replaced since this revision was created. A secret that only the user
/// sets does not count, because the user can also set it back.
fn has_newer_key(state: &State, name: &ServiceName, record: &RevisionRecord) -> bool {
    let Some(project) = state.projects.get(&name.project) else { return false };
    let keys =
        record.spec.container.files.iter().filter(|file| file.path.contains("key") || file.path.contains(".pem"));

    keys.flat_map(File::secrets).any(|secret| {
        project.inputs.secrets.contains_key(secret)
            && state.secret(&name.project, secret).is_some_and(|(_, stored)| stored.at > record.at)
    })
}

#[cfg(test)]
mod tests {
    use orca_model::command::Command;
    use orca_model::event::Actor;
    use orca_model::id::Revision;
    use orca_model::project::ProjectRecord;
    use orca_model::project::inputs::RecordedSecret;
    use orca_model::secret::{Ciphertext, DataKeyId, OpaqueBytes, Scope, SealedValue};
    use orca_model::state::SecretRecord;
    use orca_model::time::Timestamp;
    use orca_model::version::ClusterVersion;

    use super::*;
    use crate::apply::service::tests::{apply, deploy, deployed, settle, web};

    fn store_secret(state: &mut State, name: &str, at: Timestamp) {
        let value = Ciphertext { nonce: OpaqueBytes(vec![]), bytes: OpaqueBytes(vec![0; 32]) };
        let value = SealedValue { key: DataKeyId { scope: Scope::Cluster, version: 1 }, version: 1, value };
        let record = SecretRecord::new(value, at, Actor::Orca);
        state.secrets.insert(name.parse().unwrap(), record);
    }

    fn deploy_certificate(state: &mut State, content: &str) {
        let files = format!(
            "{{ path = '/a.crt', content = '{content}' }}, {{ path = '/a.key', content = '${{secrets.KEY}}' }}"
        );
        deploy(state, "shop", &format!("[[service]]\nname = 'web'\nimage = 'a'\nfile = [{files}]\n"));
        settle(state);
    }

    /// The certificate that a rollback mounts after a deploy of this one, with a key that was stored at this time.
    fn certificate_after_rollback(renewed: &str, key_time: Timestamp) -> String {
        let mut state = State { version: ClusterVersion::V3, ..State::default() };
        store_secret(&mut state, "shop/KEY", key_time);
        store_secret(&mut state, "shop/CERTIFICATE", key_time);
        deploy_certificate(&mut state, CERTIFICATE_HEADER);

        let mut record = ProjectRecord::default();
        let key = RecordedSecret {
            origin: String::new(),
            value_digest: OpaqueBytes(vec![]),
            passwords_digest: None,
            deployed_version: None,
            earlier: Vec::new(),
        };
        record.inputs.secrets.insert("KEY".to_owned(), key);
        state.projects.insert(web().project, record);
        deploy_certificate(&mut state, renewed);

        apply(&mut state, Command::Rollback { service: web(), to: Some(Revision(1)), if_generation: None });
        assert_eq!(deployed(&mut state).target, Revision(3));
        let files = &deployed(&mut state).spec().container.files;
        files.iter().find(|file| file.path == "/a.crt").unwrap().content.clone()
    }

    #[test]
    fn a_rollback_keeps_the_certificate_of_the_current_key() {
        let renewed = format!("{CERTIFICATE_HEADER} renewed");
        assert_eq!(certificate_after_rollback("${secrets.CERTIFICATE}", Timestamp(0)), "${secrets.CERTIFICATE}");
        assert_eq!(certificate_after_rollback(&renewed, Timestamp(100)), renewed);
        assert_eq!(certificate_after_rollback(&renewed, Timestamp(0)), CERTIFICATE_HEADER);
    }
}
