//! Finds import cycles between sibling modules, at every depth of every library and binary in the workspace. Without
//! cycles, a module can be understood from its dependencies alone.
//!
//! A module counts together with its descendants. A child may use the items of its ancestors, and a parent those of its
//! children. An item that an ancestor only imports or re-exports belongs to the module that it comes from. Comments,
//! strings and `#[cfg(test)]` code are ignored.

mod parse;
mod resolve;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::path::Path;

use anyhow::Result;

use self::parse::Modules;
use super::Finding;
use crate::metadata::Package;

/// For each module, the siblings that it uses, with the file and line of the first use. Keys are full module names.
type Graph<'a> = BTreeMap<String, BTreeMap<String, (&'a Path, usize)>>;

pub fn check(root: &Path, packages: &[Package]) -> Result<Vec<Finding>> {
    let read = |file: &Path| fs::read_to_string(root.join(file)).ok();
    let mut findings = Vec::new();
    for file in packages.iter().filter(|package| package.source.is_none()).flat_map(|package| &package.crate_roots) {
        findings.extend(find_cycles(&parse::modules(file.strip_prefix(root).unwrap_or(file), &read)?));
    }
    Ok(findings)
}

/// Reports the shortest cycle through each module that is not part of an earlier finding.
fn find_cycles(modules: &Modules) -> Vec<Finding> {
    let graph = graph(modules);
    let mut findings = Vec::new();
    let mut reported = BTreeSet::new();
    for module in graph.keys().map(String::as_str) {
        let Some(cycle) = shortest_cycle(&graph, module).filter(|_| !reported.contains(module)) else { continue };

        let mut message = format!("import cycle {}; move the shared items to a separate module", cycle.join(" -> "));
        for (from, to) in cycle.iter().zip(&cycle[1..]) {
            let (file, line) = graph[*from][*to];
            message.push_str(&format!("\n    {}:{line}: {from} uses {to}", file.display()));
        }

        let (file, line) = graph[module][cycle[1]];
        findings.push(Finding { file: file.to_owned(), line, message });
        reported.extend(cycle);
    }
    findings
}

fn graph(modules: &Modules) -> Graph<'_> {
    let mut graph = Graph::new();
    for (from, module) in modules {
        for reference in &module.references {
            let Some(to) = resolve::dependency(modules, from, &reference.path) else { continue };
            // The paths do not diverge if a parent uses its child.
            let Some(depth) = from.iter().zip(&to).position(|(from, to)| from != to) else { continue };
            let uses = graph.entry(from[..=depth].join("::")).or_default();
            uses.entry(to[..=depth].join("::")).or_insert((&module.file, reference.line));
        }
    }
    graph
}

/// The modules of the shortest cycle through `start`, which is both the first and the last.
fn shortest_cycle<'a>(graph: &'a Graph<'_>, start: &'a str) -> Option<Vec<&'a str>> {
    let mut paths = VecDeque::from([vec![start]]);
    let mut seen = BTreeSet::new();
    while let Some(path) = paths.pop_front() {
        for next in graph.get(*path.last()?).into_iter().flat_map(BTreeMap::keys) {
            let longer = [path.as_slice(), &[next.as_str()]].concat();
            if next == start {
                return Some(longer);
            }
            if seen.insert(next) {
                paths.push_back(longer);
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first file is the crate root.
    fn findings(files: &[(&str, &str)]) -> Result<Vec<Finding>> {
        let read = |path: &Path| files.iter().find(|(name, _)| path == *name).map(|(_, text)| (*text).to_owned());
        Ok(find_cycles(&parse::modules(Path::new(files[0].0), &read)?))
    }

    fn cycle_descriptions(source: &str) -> Vec<String> {
        let findings = findings(&[("lib.rs", source)]).unwrap();
        let cycle = |message: &str| message.split(';').next().unwrap().replace("import cycle ", "");
        findings.iter().map(|finding| cycle(&finding.message)).collect()
    }

    /// Whether the code in `a` uses its sibling `b`.
    fn a_uses_b(parent: &str, a: &str) -> bool {
        let b = "use super::a::A; pub struct B; pub fn run() {} pub mod inner { pub struct Inner; }";
        let cycles = cycle_descriptions(&format!("mod top {{ {parent} mod a {{ {a} }} mod b {{ {b} }} }}"));
        assert!(cycles.is_empty() || cycles == ["top::a -> top::b -> top::a"], "{cycles:?}");
        !cycles.is_empty()
    }

    #[test]
    fn a_finding_has_the_location_of_every_edge() {
        let findings = findings(&[
            ("crates/x/src/lib.rs", "mod plan;\nmod state;\n#[path = \"other.rs\"]\nmod view;"),
            ("crates/x/src/plan.rs", "use crate::{\n    state::State,\n};"),
            ("crates/x/src/state/mod.rs", "mod node;"),
            ("crates/x/src/state/node.rs", "fn f() {\n\n    crate::view::show()\n}"),
            ("crates/x/src/other.rs", "use super::plan;"),
        ]);
        assert_eq!(
            findings.unwrap().iter().map(ToString::to_string).collect::<Vec<_>>(),
            ["crates/x/src/plan.rs:2: import cycle plan -> state -> view -> plan; move the shared items to a separate module
    crates/x/src/plan.rs:2: plan uses state
    crates/x/src/state/node.rs:3: state uses view
    crates/x/src/other.rs:1: view uses plan"]
        );
    }

    #[test]
    fn every_form_of_path_counts() {
        for code in [
            "use crate::top::b::B;",
            "use super::b;",
            "use self::super::b::*;",
            "use crate::{top::{a, b::{self as other, inner}}};",
            "use {std::fmt, super::b::B as _};",
            "use crate::top::{self as up}; fn f() { up::b::run() }",
            "fn f() { use super::b::B; }",
            "struct S { field: Vec<super::b::inner::Inner> }",
            "fn f() -> impl Sized + use<> { format!(\"{}\", super::b::run()) }",
            "macro_rules! m { () => { $crate::top::b::run() } }",
            "mod child { use super::super::b::B; }",
            "use super::*; fn f() { b::run() }",
            "#[cfg(not(test))] use super::b;",
            "#[cfg(any(test, unix))] use super::b;",
        ] {
            assert!(a_uses_b("", code), "{code}");
        }
    }

    #[test]
    fn imports_of_the_parent_are_followed() {
        for (parent, code) in [
            ("pub use b::B;", "use super::B;"),
            ("use self::b::B as Renamed;", "fn f(_: crate::top::Renamed) {}"),
            ("pub use crate::top::b::{inner::{self}};", "use super::inner::Inner;"),
            ("pub use a::*; pub use b::*;", "use super::B;"),
            ("use b::B;", "use super::*; fn f(_: B) {}"),
            ("use b::run;", "use super::*; fn f() { run() }"),
        ] {
            assert!(a_uses_b(parent, code), "{parent} {code}");
        }
    }

    #[test]
    fn items_of_the_parent_and_of_other_crates_do_not_count() {
        for (parent, code) in [
            ("pub struct Own(b::B);", "use super::Own;"),
            ("pub use b::*; pub struct B;", "use super::B;"),
            ("use anyhow::anyhow; use b::*;", "use super::anyhow;"),
            ("use b::run;", "use super::*; fn f(b: u8, run: u8) { b.run() }"),
            ("", "use b::B; use other::b; fn f() { ::b::run() }"),
            ("", "mod b {} use b::B; use self::b::C;"),
        ] {
            assert!(!a_uses_b(parent, code), "{parent} {code}");
        }
    }

    #[test]
    fn comments_strings_and_test_code_do_not_count_but_the_code_after_them_does() {
        for code in [
            "// super::b::B\n /* /* nested */ super::b::B */",
            "/// [`super::b::B`]\n fn f() {}",
            r##"const S: (char, &str, &str) = ('"', "super::b::B", r#"" super::b::B"#);"##,
            "#[cfg(test)] mod tests { use crate::top::b; }",
            "#[cfg(test)] mod file_that_is_not_read;",
            "#[cfg(test)] use super::{b};",
            "#[cfg(all(unix, test))] #[inline] pub const fn f<X, Y>() where X: Copy, Y: Copy { super::b::run() }",
            "#[cfg(test)] const C: u8 = S { x: 1 }.get(super::b::B);",
            "struct S { #[cfg(test)] field: Map<u8, super::b::B>, other: u8 }",
            "fn f() { match x { #[cfg(test)] S { .. } => super::b::run(), _ => {} } }",
            "mod child { #![cfg(test)] use crate::top::b; }",
        ] {
            assert!(!a_uses_b("", code), "{code}");
            assert!(a_uses_b("", &format!("{code} use super::b;")), "{code}");
        }
        assert!(a_uses_b("", "struct S { #[cfg(test)] field: u8, other: super::b::B }"));
    }

    #[test]
    fn cycles_at_different_depths_are_reported_separately() {
        let source = "mod a { mod x { use super::y; } mod y { use super::x; use crate::b; } } mod b { use crate::a; }";
        assert_eq!(cycle_descriptions(source), ["a -> b -> a", "a::x -> a::y -> a::x"]);
    }

    #[test]
    fn a_missing_module_file_is_an_error() {
        assert_eq!(findings(&[("src/lib.rs", "mod a;")]).unwrap_err().to_string(), "cannot read src/a.rs");
    }
}
