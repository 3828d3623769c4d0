use super::*;

/// A secret in a cluster, through a series of deploys.
struct Secret {
    stored: String,
    recorded: Option<RecordedSecret>,
    renews_certificate: bool,
    user_with_data: Option<ServiceName>,
    drops_missing: bool,
}

impl Secret {
    fn without_digests(stored: &str) -> Secret {
        Secret {
            stored: stored.to_owned(),
            recorded: None,
            renews_certificate: false,
            user_with_data: None,
            drops_missing: false,
        }
    }

    fn deployed(value: SecretValue) -> Secret {
        let mut secret = Secret::without_digests(value.text().unwrap());
        assert_eq!(secret.deploy(value, SecretUpdate::None), None);
        secret
    }

    /// A conflict without a choice refuses the deploy, which then changes nothing.
    fn deploy(&mut self, value: SecretValue, update: SecretUpdate) -> Option<Remark> {
        let comparison = Comparison {
            input: &SecretInput { origin: "variable A".to_owned(), value },
            stored: self.stored.as_bytes(),
            recorded: self.recorded.as_ref(),
            update,
            drops_missing: self.drops_missing,
            renews_certificate: self.renews_certificate,
            user_with_data: self.user_with_data.clone(),
            can_restore: true,
            digest: &|bytes| OpaqueBytes(bytes.to_vec()),
        };
        let decision = comparison.decide();
        if update == SecretUpdate::None && matches!(decision.remark, Some(Remark::Conflict(_))) {
            return decision.remark;
        }

        self.recorded = decision.record;
        if let Some(value) = decision.value {
            assert_ne!(value, self.stored, "storing the same value would restart services");
            self.stored = value;
        }
        decision.remark
    }

    #[track_caller]
    fn assert_deploy(&mut self, value: SecretValue, update: SecretUpdate, stored: &str, remark: Option<Remark>) {
        let actual = self.deploy(value, update);
        assert_eq!((self.stored.as_str(), actual), (stored, remark));
    }
}

fn password(text: &str) -> SecretValue {
    SecretValue::Password(text.to_owned())
}

fn file(text: &str) -> SecretValue {
    SecretValue::File(text.to_owned())
}

const SET_IN_CLUSTER: Option<Remark> = Some(Remark::Conflict(Conflict::SetInCluster));

#[test]
fn an_edited_value_is_deployed_unless_it_is_an_earlier_one() {
    let mut secret = Secret::without_digests("");
    for value in ["one", "two", "three"] {
        secret.assert_deploy(password(value), SecretUpdate::None, value, None);
    }

    for stale in ["one", "two"] {
        secret.assert_deploy(
            password(stale),
            SecretUpdate::None,
            "three",
            Some(Remark::Conflict(Conflict::EarlierValue)),
        );
    }
    secret.assert_deploy(password("one"), SecretUpdate::Changed, "one", None);
}

#[test]
fn a_missing_value_is_no_edit() {
    let mut secret = Secret::deployed(password("one"));
    for update in [SecretUpdate::None, SecretUpdate::Changed, SecretUpdate::All] {
        secret.assert_deploy(SecretValue::Missing, update, "one", None);
        secret.assert_deploy(SecretValue::Unset, update, "one", Some(Remark::Missing));
        secret.assert_deploy(password(""), update, "one", Some(Remark::Missing));
    }

    secret.drops_missing = true;
    secret.assert_deploy(SecretValue::Unset, SecretUpdate::None, "", Some(Remark::Empty));
}

#[test]
fn a_value_that_was_set_in_the_cluster_needs_one_choice_for_each_edit() {
    let mut secret = Secret::without_digests("cluster");
    secret.assert_deploy(password("local"), SecretUpdate::None, "cluster", SET_IN_CLUSTER);
    secret.assert_deploy(password("local"), SecretUpdate::Keep, "cluster", SET_IN_CLUSTER);
    secret.assert_deploy(password("local"), SecretUpdate::None, "cluster", None);
    secret.assert_deploy(password("local"), SecretUpdate::Changed, "cluster", None);

    // A deploy without the variable does not forget the choice.
    secret.assert_deploy(SecretValue::Unset, SecretUpdate::All, "cluster", None);
    secret.assert_deploy(password("local"), SecretUpdate::None, "cluster", None);

    secret.assert_deploy(password("edited"), SecretUpdate::None, "cluster", SET_IN_CLUSTER);
    secret.assert_deploy(password("local"), SecretUpdate::All, "local", None);
}

#[test]
fn the_password_of_a_service_with_data_needs_a_choice() {
    let database: ServiceName = "shop/db".parse().unwrap();
    let conflict = Some(Remark::Conflict(Conflict::UsedWithData(database.clone())));
    let mut secret = Secret { user_with_data: Some(database), ..Secret::deployed(password("one")) };

    secret.assert_deploy(password("two"), SecretUpdate::None, "one", conflict);
    secret.assert_deploy(password("two"), SecretUpdate::Changed, "two", None);
}

#[test]
fn a_value_that_failed_is_deployed_again() {
    let mut secret = Secret::deployed(password("one"));
    for _ in 0..2 {
        secret.assert_deploy(password("two"), SecretUpdate::None, "two", None);
        secret.stored = "one".to_owned();
        secret.recorded = secret.recorded.and_then(RecordedSecret::before_deploy);
    }
}

#[test]
fn an_edited_file_keeps_the_passwords_that_were_set_in_the_cluster() {
    let mut secret = Secret::deployed(file("A=1\nPASS=x"));
    secret.assert_deploy(file("A=2\nPASS=x"), SecretUpdate::None, "A=2\nPASS=x", None);
    secret.assert_deploy(file("A=3\nPASS=y"), SecretUpdate::None, "A=3\nPASS=y", None);

    secret.stored = "A=3\nPASS=cluster".to_owned();
    secret.assert_deploy(file("A=4\nPASS=y"), SecretUpdate::None, "A=4\nPASS=cluster", None);
    secret.assert_deploy(file("A=5\nPASS=z"), SecretUpdate::None, "A=4\nPASS=cluster", SET_IN_CLUSTER);
    secret.assert_deploy(file("A=5\nPASS=z"), SecretUpdate::Keep, "A=5\nPASS=cluster", SET_IN_CLUSTER);
    secret.assert_deploy(file("A=6\nPASS=z"), SecretUpdate::None, "A=6\nPASS=cluster", None);
}

#[test]
fn a_key_without_digests_is_replaced_only_together_with_its_certificate() {
    let old = "-----BEGIN PRIVATE KEY-----\nold=";
    let new = "-----BEGIN PRIVATE KEY-----\nnew=";
    Secret::without_digests(old).assert_deploy(file(new), SecretUpdate::None, old, SET_IN_CLUSTER);

    let mut secret = Secret { renews_certificate: true, ..Secret::without_digests(old) };
    secret.assert_deploy(file(new), SecretUpdate::None, new, None);
}
