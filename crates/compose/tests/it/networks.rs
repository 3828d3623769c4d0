//! The conversion of a service's `networks`.

use crate::support::{Texts, notes, read};

#[test]
fn network_aliases_become_aliases_unless_they_are_invalid_or_taken() {
    let text = "services:\n  db:\n    image: a\n    networks:\n      back:\n        aliases: [sql, db, web, db.local]\n      \
                front:\n        aliases: [sql]\n  web:\n    image: a\n";
    let imported = read(text, &Texts::default()).unwrap_or_else(|problems| panic!("{problems:#?}"));
    assert!(imported.text.contains("\naliases = [\"sql\"]\n"), "{}", imported.text);
    let notes = notes(&imported);
    assert!(notes.contains("the alias `web` is omitted: the name is already in use"), "{notes}");
    assert!(notes.contains("the alias `db.local` is omitted"), "{notes}");
}
