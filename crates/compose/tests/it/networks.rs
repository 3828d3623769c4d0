//! The conversion of a service's `networks`.

use crate::support::{MemoryFiles, import_text, notes};

#[test]
fn a_second_internal_port_is_reported_as_reachable_without_a_placement_constraint() {
    let text = "services:\n  api:\n    image: a\n    ports: ['8080:80']\n    expose: ['9000', '9001']\n  \
                web:\n    image: a\n    environment:\n      API_URL: http://api:9000\n";
    let imported = import_text(text, &MemoryFiles::default()).unwrap_or_else(|problems| panic!("{problems:#?}"));
    let notes = notes(&imported);
    assert!(notes.contains("reach all of its ports by name") && !notes.contains("placement"), "{notes}");
}

#[test]
fn network_aliases_become_aliases_unless_they_are_invalid_or_taken() {
    let text = "services:\n  db:\n    image: a\n    networks:\n      back:\n        aliases: [sql, db, web, db.local, db..x]\n      \
                front:\n        aliases: [sql]\n  web:\n    image: a\n";
    let imported = import_text(text, &MemoryFiles::default()).unwrap_or_else(|problems| panic!("{problems:#?}"));
    assert!(imported.text.contains("\naliases = [\"sql\", \"db.local\"]\n"), "{}", imported.text);
    let notes = notes(&imported);
    assert!(notes.contains("the alias `web` is omitted: the name is already in use"), "{notes}");
    assert!(notes.contains("the alias `db..x` is omitted"), "{notes}");
}
