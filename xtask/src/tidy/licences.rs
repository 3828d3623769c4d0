//! Checks that every dependency comes from crates.io and can be used under an allowed licence.

use std::iter::Peekable;
use std::str::SplitWhitespace;

use anyhow::{Context as _, Result, bail, ensure};

use super::Finding;
use crate::metadata::Package;

/// Permissive licences, as SPDX identifiers. A licence with an exception must be listed with that exception.
const ALLOWED: [&str; 9] = [
    "0BSD",
    "Apache-2.0",
    "Apache-2.0 WITH LLVM-exception",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "ISC",
    "MIT",
    "Unicode-3.0",
    "Zlib",
];
/// Licences that are allowed for one package only.
const ALLOWED_FOR: [(&str, &str); 1] = [
    // A dependency of rustic_core. The copyleft covers only the package's own files, which are unmodified, and the
    // notices in the release archive link to their source.
    ("option-ext", "MPL-2.0"),
];
const CRATES_IO: &str = "registry+https://github.com/rust-lang/crates.io-index";

/// Evaluates an SPDX expression. `WITH` binds more tightly than `AND`, and `AND` more tightly than `OR`.
struct Evaluator<'a> {
    tokens: Peekable<SplitWhitespace<'a>>,
    is_allowed: &'a dyn Fn(&str) -> bool,
}

impl Evaluator<'_> {
    fn disjunction(&mut self) -> Result<bool> {
        let mut is_satisfied = self.conjunction()?;
        while self.tokens.next_if_eq(&"OR").is_some() {
            is_satisfied |= self.conjunction()?;
        }
        Ok(is_satisfied)
    }

    fn conjunction(&mut self) -> Result<bool> {
        let mut is_satisfied = self.term()?;
        while self.tokens.next_if_eq(&"AND").is_some() {
            is_satisfied &= self.term()?;
        }
        Ok(is_satisfied)
    }

    fn term(&mut self) -> Result<bool> {
        if self.tokens.next_if_eq(&"(").is_some() {
            let is_satisfied = self.disjunction()?;
            ensure!(self.tokens.next() == Some(")"), "expected `)`");
            return Ok(is_satisfied);
        }
        // `+` adds later versions to the choice, so the named version still applies.
        let mut licence = self.identifier()?.trim_end_matches('+').to_owned();
        if self.tokens.next_if_eq(&"WITH").is_some() {
            licence = format!("{licence} WITH {}", self.identifier()?);
        }
        Ok((self.is_allowed)(&licence))
    }

    fn identifier(&mut self) -> Result<&str> {
        let token = self.tokens.next().filter(|token| !["(", ")", "AND", "OR", "WITH"].contains(token));
        token.context("expected an identifier")
    }
}

pub fn check(packages: &[Package]) -> Vec<Finding> {
    packages.iter().filter_map(check_package).collect()
}

fn check_package(package: &Package) -> Option<Finding> {
    let message = format!("{} {}: {:#}", package.name, package.version, verify(package).err()?);
    Some(Finding { file: "Cargo.lock".into(), line: 0, message })
}

fn verify(package: &Package) -> Result<()> {
    if let Some(source) = package.source.as_deref().filter(|source| *source != CRATES_IO) {
        bail!("the source {source} is not allowed; use a release from crates.io");
    }
    let expression = package.licence.as_deref().context("the manifest has no `license` field")?;
    let is_allowed = |licence: &str| ALLOWED.contains(&licence) || ALLOWED_FOR.contains(&(&package.name, licence));
    ensure!(
        evaluate(expression, &is_allowed).with_context(|| format!("invalid licence expression `{expression}`"))?,
        "the licence `{expression}` is not allowed; replace the dependency, or allow it in xtask/src/tidy/licences.rs"
    );
    Ok(())
}

/// Whether the allowed licences satisfy the expression. Older manifests use `/` for `OR`.
fn evaluate(expression: &str, is_allowed: &dyn Fn(&str) -> bool) -> Result<bool> {
    let spaced = expression.replace('/', " OR ").replace('(', " ( ").replace(')', " ) ");
    let mut evaluator = Evaluator { tokens: spaced.split_whitespace().peekable(), is_allowed };
    let is_satisfied = evaluator.disjunction()?;
    if let Some(token) = evaluator.tokens.next() {
        bail!("unexpected `{token}`");
    }
    Ok(is_satisfied)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allows(expression: &str) -> Option<bool> {
        evaluate(expression, &|licence| ALLOWED.contains(&licence)).ok()
    }

    #[test]
    fn operators_follow_spdx_precedence() {
        for (expression, expected) in [
            ("MIT", true),
            ("Apache-2.0+", true),
            ("GPL-3.0-only", false),
            ("GPL-3.0-only OR MIT", true),
            ("GPL-3.0-only AND MIT", false),
            ("MIT OR ISC AND GPL-3.0-only", true),
            ("GPL-3.0-only AND ISC OR MIT", true),
            ("(MIT OR ISC) AND GPL-3.0-only", false),
            ("ISC AND (GPL-3.0-only OR (MIT AND Zlib))", true),
            ("Apache-2.0 WITH LLVM-exception AND MIT", true),
            ("Apache-2.0 WITH Commons-Clause", false),
            ("Unlicense/MIT", true),
            ("Unlicense / GPL-3.0-only", false),
        ] {
            assert_eq!(allows(expression), Some(expected), "{expression}");
        }
    }

    #[test]
    fn a_malformed_expression_is_an_error_even_if_it_starts_with_an_allowed_licence() {
        for expression in ["", "MIT OR", "MIT ISC", "(MIT", "MIT)", "MIT WITH", "MIT OR AND ISC", "(MIT) WITH X"] {
            assert_eq!(allows(expression), None, "{expression}");
        }
    }

    fn package(name: &str, licence: Option<&str>, source: &str) -> Package {
        Package {
            name: name.to_owned(),
            licence: licence.map(str::to_owned),
            source: Some(source.to_owned()),
            ..Package::default()
        }
    }

    #[test]
    fn a_package_needs_an_allowed_licence_and_source() {
        let findings = check(&[
            package("permissive", Some("MIT"), CRATES_IO),
            package("option-ext", Some("MPL-2.0"), CRATES_IO),
            package("copyleft", Some("MPL-2.0"), CRATES_IO),
            package("undeclared", None, CRATES_IO),
            package("fork", Some("MIT"), "git+https://example.com/fork"),
        ]);
        let names: Vec<&str> = findings.iter().filter_map(|finding| finding.message.split(' ').next()).collect();
        assert_eq!(names, ["copyleft", "undeclared", "fork"]);
    }
}
