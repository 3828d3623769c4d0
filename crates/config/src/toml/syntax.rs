//! Builds the tree of one file. The limits of size and nesting are checked first, because the parser has none.

use std::ops::Range;

use ::toml::de::{DeTable, DeValue};
use orca_model::collections::SortedMap;
use toml_parser::lexer::TokenKind;

use super::position::Positions;
use super::problem::{Kind, Problem};
use super::{FILE_BYTES_MAX, NESTING_MAX, PROBLEMS_MAX, SourceFile};

/// Returns the tree, and the syntax errors by line number. The parser recovers from them, so that the rest of the file
/// can still be checked. The error is an exceeded limit.
pub(super) fn parse(file: &SourceFile) -> Result<(DeValue<'_>, SortedMap<usize, Problem>), Problem> {
    let size_problem =
        |span, message: String, hint| Positions::new([file]).problem(span, Kind::Size, &message, Some(hint));

    if file.text.len() > FILE_BYTES_MAX {
        let message = format!("the file has {} bytes; the limit is {FILE_BYTES_MAX}", file.text.len());
        return Err(size_problem(0..0, message, "service files are usually small; check that this is the right file"));
    }

    if let Some(span) = find_excessive_nesting(&file.text) {
        let message = format!("nested more than {NESTING_MAX} levels deep");
        return Err(size_problem(span, message, "check for an unclosed bracket earlier in the file"));
    }

    let (tree, errors) = DeTable::parse_recoverable(&file.text);
    let positions = Positions::new([file]);

    // Report one error per line. Later errors on a line usually follow from the first, and a hostile line could have a
    // million.
    let mut first_errors = SortedMap::new();
    for error in &errors {
        first_errors.entry(positions.own().line_of(error.span().unwrap_or_default().start)).or_insert(error);
    }

    let problems = first_errors.into_iter().map(|(line, error)| (line, syntax_problem(&positions, error)));
    Ok((DeValue::Table(tree.into_inner()), problems.take(PROBLEMS_MAX).collect()))
}

/// The first position at which brackets and dotted keys nest too deeply. Depth is counted on tokens, before a tree is
/// built. A bracket is closed only by its own kind, so invalid input can be overcounted but never undercounted.
fn find_excessive_nesting(text: &str) -> Option<Range<usize>> {
    // The brackets that are not closed yet, outermost first.
    let mut open = Vec::new();
    // The number of dots in the current key, for the line itself and for each open bracket. Each dot of `a.b.c` nests a
    // table. The key ends with its entry: at a comma, or at the end of a line outside all brackets.
    let mut dots = vec![0_usize];
    for token in toml_parser::Source::new(text).lex() {
        let innermost = open.last().copied();
        match token.kind() {
            kind @ (TokenKind::LeftSquareBracket | TokenKind::LeftCurlyBracket) => {
                open.push(kind);
                dots.push(0);
            }
            TokenKind::RightSquareBracket if innermost == Some(TokenKind::LeftSquareBracket) => {
                open.pop();
                dots.pop();
            }
            TokenKind::RightCurlyBracket if innermost == Some(TokenKind::LeftCurlyBracket) => {
                open.pop();
                dots.pop();
            }
            TokenKind::Dot => *dots.last_mut().expect("the line's counter is never popped") += 1,
            TokenKind::Comma => *dots.last_mut().expect("the line's counter is never popped") = 0,
            TokenKind::Newline if open.is_empty() => dots[0] = 0,
            _ => continue,
        }

        if open.len() + dots.iter().sum::<usize>() > NESTING_MAX {
            let span = token.span();
            return Some(span.start()..span.end());
        }
    }

    None
}

/// Converts an error of the `toml` crate, adding the text that it refers to.
fn syntax_problem(positions: &Positions<'_>, error: &::toml::de::Error) -> Problem {
    let span = error.span().unwrap_or_default();
    let text = positions.own().file.text.get(span.clone()).unwrap_or_default();

    match error.message() {
        "duplicate key" => {
            let hint = match text {
                "module" => Some("put the path in the `[service.module]` table: `path = \"./api.wasm\"`"),
                _ => Some("keep one of them"),
            };
            positions.problem(span, Kind::Conflict, &format!("`{text}` is given twice"), hint)
        }
        message => positions.problem(span, Kind::Syntax, message, None),
    }
}
