//! Warnings of a plan about secrets. They name a secret and never contain a part of its value.

use std::collections::BTreeSet;

use super::put::PutServices;
use crate::spec::template::UrlPart;

/// Secrets whose values change the meaning of a URL. The caller has the keys: `is_invalid` tests the value that a name has
/// in the project.
pub fn of_urls(put: &PutServices, is_invalid: impl Fn(&str, UrlPart) -> bool) -> BTreeSet<String> {
    let mut warnings = BTreeSet::new();
    for (label, spec) in &put.services {
        for template in spec.templates() {
            for (name, _) in template.unencoded_in_urls().into_iter().filter(|(name, part)| is_invalid(name, *part)) {
                warnings.insert(format!(
                    "{}/{label} uses secret {name} in a URL, and its value has characters that must be encoded there; \
                     write ${{secrets.{name}|urlencode}}",
                    put.project
                ));
            }
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::put::tests::put;
    use crate::requirement::spec::service;
    use crate::version::ClusterVersion;

    const WEB: &str = "[[service]]\nname = \"web\"\nimage = \"web:1\"\n";

    #[test]
    fn a_value_that_breaks_a_url_is_reported_wherever_the_url_is() {
        for key in [
            "env.DB = \"URL\"",
            "command = [\"run\", \"--db=URL\"]",
            "liveness.exec = [\"check\", \"URL\"]",
            "file = [{ path = \"/etc/db\", content = \"db: URL\" }]",
        ] {
            let with = |url: &str| put("shop", &format!("{WEB}{}\n", key.replace("URL", url)));
            let warnings = |put: &PutServices, value: &str| of_urls(put, |_, part| !part.accepts(value.as_bytes()));
            let version = |put: &PutServices| service(put.services.values().next().unwrap()).version;

            let plain = with("postgres://app:${secrets.PW}@db/app");
            let expected = "shop/web uses secret PW in a URL, and its value has characters that must be encoded there; \
                            write ${secrets.PW|urlencode}";
            assert_eq!(Vec::from_iter(warnings(&plain, "a/b")), [expected], "{key}");
            assert!(warnings(&plain, "ab").is_empty(), "{key}");
            let encoded = with("postgres://app:${secrets.PW|urlencode}@db/app");
            assert!(warnings(&encoded, "a/b").is_empty(), "{key}");
            assert_eq!((version(&plain), version(&encoded)), (ClusterVersion::V1, ClusterVersion::V2), "{key}");
        }
    }
}
