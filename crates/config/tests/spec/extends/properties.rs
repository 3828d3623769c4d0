//! Properties of the merge for random chains of files. The seed is fixed, so every run checks the same cases.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use orca_config::toml::{self, FileReadError, ProjectsWithBases, SourceFile};
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use proptest::test_runner::RngSeed;

use crate::{label, project};

const NAMES: [&str; 3] = ["a", "b", "c"];
/// Each key with the form of its value. `N` becomes a number that identifies the file.
const KEYS: [(&str, &str); 9] = [
    ("command", "['x', 'N']"),
    ("domain", "'NAME.N.test'"),
    ("env.A", "'N'"),
    ("env.B", "'N'"),
    ("expose", "['NPORT:80/tcp']"),
    ("placement.labels.a", "'N'"),
    ("placement.labels.b", "'N'"),
    ("replicas", "N"),
    ("resources.cpu", "N"),
];

/// The values of each service by their dotted keys. In this form, a merge is the union of maps.
type Services = BTreeMap<&'static str, BTreeMap<&'static str, String>>;

/// For each name, whether a file omits the service, and the keys that it sets.
type Changes = Vec<(bool, Option<Vec<(&'static str, &'static str)>>)>;

fn changes() -> impl Strategy<Value = Changes> {
    let keys = prop::option::of(subsequence(&KEYS[..], 0..=KEYS.len()));
    prop::collection::vec((prop::bool::weighted(0.2), keys), NAMES.len())
}

fn write(services: &Services) -> String {
    let mut text = String::new();
    for (name, keys) in services {
        writeln!(text, "[[service]]\nname = '{name}'").expect("a string");
        keys.iter().for_each(|(key, value)| writeln!(text, "{key} = {value}").expect("a string"));
    }
    text
}

/// Reads the last text. Each is named after its index.
fn read(texts: &[String]) -> ProjectsWithBases {
    let source = |index: usize| {
        (SourceFile { name: index.to_string(), text: texts[index].clone() }, label(&format!("p{index}")))
    };
    let read_base = |_: &SourceFile, path: &str| {
        path.parse().ok().filter(|index| *index < texts.len()).map(source).ok_or(FileReadError::Absent)
    };
    toml::projects_with_bases(&[source(texts.len() - 1)], &|_, _| Err(FileReadError::Absent), &read_base)
}

/// The text of each file, and the services that the last one should have.
fn build(chain: &[Changes]) -> (Vec<String>, Services) {
    let mut texts = Vec::new();
    let mut expected = Services::new();

    for (index, changes) in chain.iter().enumerate() {
        expected.values_mut().for_each(|keys| keys.retain(|key, _| !["domain", "expose"].contains(key)));
        let mut omitted = Vec::new();
        let mut own = Services::new();

        for (port, (name, (is_omitted, keys))) in NAMES.into_iter().zip(changes).enumerate() {
            if *is_omitted && expected.remove(name).is_some() {
                omitted.push(name);
            }
            let Some(keys) = keys else { continue };
            let value = |form: &str| {
                form.replace("NAME", name).replace("PORT", &format!("00{port}")).replace('N', &(index + 1).to_string())
            };
            let mut values: BTreeMap<_, _> = keys.iter().map(|(key, form)| (*key, value(form))).collect();
            if !expected.contains_key(name) {
                values.extend([("image", value("'a:N'")), ("port", "80".to_owned())]);
            }
            expected.entry(name).or_default().extend(values.clone());
            own.insert(name, values);
        }

        let header = index.checked_sub(1).map(|base| format!("extends = '{base}'\nomit = {omitted:?}\n"));
        texts.push(header.unwrap_or_default() + &write(&own));
    }
    (texts, expected)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_chain_equals_the_file_with_the_last_value_of_each_key(chain in prop::collection::vec(changes(), 1..=5)) {
        let (texts, expected) = build(&chain);
        prop_assume!(!expected.is_empty());
        let merged = read(&texts).projects.map(|mut projects| projects.remove(0).services);
        prop_assert_eq!(merged, Ok(project(&write(&expected)).unwrap().services), "{:#?}", texts);
    }

    #[test]
    fn every_problem_of_a_corrupt_chain_has_a_position_in_its_file(
        chain in prop::collection::vec(changes(), 2..=4),
        (file, line) in any::<(prop::sample::Index, prop::sample::Index)>(),
        inserted in select(&[
            "é = 'ü'", "env = 1", "[service]", "job = 1", "job = [1, {}]", "omit = ['a.', '.', 'a.name']", "extends = '1'",
            "build = {}", "file = [1]", "redirects = 1", "name = 1", "[[service]]", "x = [", "env.C = '${'",
        ][..]),
    ) {
        let (mut texts, _) = build(&chain);
        let text = file.get_mut(&mut texts);
        let mut lines: Vec<&str> = text.lines().collect();
        lines.insert(line.index(lines.len() + 1), inserted);
        *text = lines.join("\n");

        for problem in read(&texts).projects.err().unwrap_or_default() {
            let text = &texts[problem.file.parse::<usize>().unwrap()];
            prop_assert!(text.get(problem.span.clone()).is_some(), "{:?}", problem);
            prop_assert_eq!(problem.line, text[..problem.span.start].matches('\n').count() + 1);
        }
    }
}
