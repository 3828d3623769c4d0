//! Changes to the `[public_dns]` table of the cluster settings.

use orca_model::spec::change::{Change, Effect};
use orca_model::spec::public_dns::PublicDns;

pub(super) fn compare(change: &mut Change, old: Option<&PublicDns>, new: Option<&PublicDns>) {
    const EFFECT: Effect = Effect::Remember;

    let unset = PublicDns::default();
    let old = old.unwrap_or(&unset);
    let PublicDns { names, types, ttl_secs, allow_private, addresses } = new.unwrap_or(&unset);

    for name in names.difference(&old.names) {
        change.note(EFFECT, format!("the address records of {name} will be replaced with the nodes' addresses"));
    }
    for name in old.names.difference(names) {
        change.note(EFFECT, format!("the address records of {name} are kept, and no longer updated"));
    }
    if names.is_empty() {
        return;
    }

    change.compare_sets(EFFECT, "public_dns type", &old.types, types);
    change.compare(EFFECT, "public_dns.ttl_secs", &old.ttl_secs, ttl_secs, ToString::to_string);
    change.compare(EFFECT, "public_dns.allow_private", &old.allow_private, allow_private, ToString::to_string);
    change.compare_maps(EFFECT, "public address of", &old.addresses, addresses);
}
