//! The importer terminates without panicking on arbitrary input.

use orca_compose::keys::Section;
use orca_model::collections::SortedMap;
use proptest::prelude::*;

use crate::support::{MemoryFiles, import_text};

/// Generates text that resembles a Compose value.
fn value() -> impl Strategy<Value = String> {
    let words = [
        "80:80",
        "127.0.0.1:1-3:1-3/udp",
        "./a:/b:ro",
        "data:/data",
        "${A:-${B}}",
        "$$",
        "${",
        "-1",
        "1.5",
        "64m",
        "10s",
        "true",
        "no",
        "~",
        "''",
        "host",
        "*a",
        "&a x",
        "!reset []",
        "NONE",
        "é:é",
        "a=b",
        "\"\\0\"",
        "service_healthy",
        "0x10",
        "1e400",
    ];

    let word = prop::sample::select(words.to_vec()).prop_map(str::to_owned);
    word.prop_recursive(3, 12, 4, |inner| {
        let names: Vec<&str> = Section::ALL.iter().flat_map(|section| section.keys()).map(|key| key.name).collect();
        let key = prop::sample::select(names);
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(|items| format!("[{}]", items.join(", "))),
            prop::collection::vec((key, inner), 0..4).prop_map(|entries| {
                let entries: Vec<String> = entries.into_iter().map(|(key, value)| format!("{key}: {value}")).collect();
                format!("{{{}}}", entries.join(", "))
            }),
        ]
    })
}

fn entries(section: Section) -> impl Strategy<Value = SortedMap<&'static str, String>> {
    let names: Vec<&str> = section.keys().iter().map(|key| key.name).collect();
    prop::collection::btree_map(prop::sample::select(names), value(), 0..5).prop_map(SortedMap::from_iter)
}

proptest! {
    #[test]
    fn arbitrary_text_causes_no_panic(text in "\\PC*") {
        let _ = import_text(&text, &MemoryFiles::default());
    }

    #[test]
    fn yaml_like_text_causes_no_panic(text in "[a-c\\[\\]{}:,&*!|>'\"# \n\t?%@`$<-]{0,80}") {
        let _ = import_text(&text, &MemoryFiles::default());
    }

    #[test]
    fn any_value_of_any_key_yields_errors_or_valid_toml(top in entries(Section::File), service in entries(Section::Service)) {
        let mut text = String::from("services:\n  web:\n    image: web:1\n");
        for (key, value) in service {
            text.push_str(&format!("    {key}: {value}\n"));
        }
        for (key, value) in top {
            text.push_str(&format!("{key}: {value}\n"));
        }
        if let Ok(imported) = import_text(&text, &MemoryFiles::default()) {
            let generated = orca_config::toml::SourceFile { name: "service.toml".to_owned(), text: imported.text };
            let problems = orca_config::toml::project(&generated, &"p".parse().unwrap()).err().unwrap_or_default();
            let syntax_error = problems.iter().find(|problem| problem.kind == orca_config::toml::Kind::Syntax);
            prop_assert!(syntax_error.is_none(), "{syntax_error:?}\n{}", generated.text);
        }
    }
}
