//! Reads the module tree of a crate, with the names that each module defines, imports and refers to.
//!
//! The source is read as tokens and not as syntax, so paths in macro arguments are included. Macros are not expanded,
//! and an import inside a function applies to its whole module.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow};
use proc_macro2::{Delimiter, Spacing, TokenStream, TokenTree};

/// Keywords that are followed by the name of the item that they define.
const DEFINITIONS: [&str; 8] = ["const", "enum", "fn", "static", "struct", "trait", "type", "union"];

/// The names from the crate root to a module.
pub type ModulePath = Vec<String>;
pub type Modules = BTreeMap<ModulePath, Module>;

/// A module without its children and its test code.
#[derive(Debug, Default)]
pub struct Module {
    pub file: PathBuf,
    pub bindings: Vec<Binding>,
    pub references: Vec<Reference>,
}

/// A name that a module defines or imports.
#[derive(Debug)]
pub struct Binding {
    /// `*` for a glob import.
    pub name: String,
    /// The imported path; `None` for a definition.
    pub import: Option<Vec<String>>,
    pub is_public: bool,
}

/// A path as it is written in the source.
#[derive(Debug)]
pub struct Reference {
    pub path: Vec<String>,
    pub line: usize,
}

/// The module that is being read, and the directories that its `mod` declarations are relative to.
struct Scope {
    module: ModulePath,
    file: PathBuf,
    children: PathBuf,
    path_attributes: PathBuf,
}

struct Parser<'a> {
    read: &'a dyn Fn(&Path) -> Option<String>,
    modules: Modules,
}

/// Reads the crate that has this root file. `read` returns the contents of a file, if it exists.
pub fn modules(root: &Path, read: &dyn Fn(&Path) -> Option<String>) -> Result<Modules> {
    let mut parser = Parser { read, modules: Modules::new() };
    parser.read_file(Vec::new(), root, true)?;
    Ok(parser.modules)
}

impl Parser<'_> {
    /// `owns_directory` is set if the children of the module are next to its file, as they are for `lib.rs`.
    fn read_file(&mut self, module: ModulePath, file: &Path, owns_directory: bool) -> Result<()> {
        let text = (self.read)(file).with_context(|| format!("cannot read {}", file.display()))?;
        let tokens = text.parse().map_err(|error| anyhow!("cannot parse {}: {error}", file.display()))?;
        let directory = file.parent().map(Path::to_owned).unwrap_or_default();
        let children = if owns_directory { directory.clone() } else { file.with_extension("") };
        self.scan(&Scope { module, file: file.to_owned(), children, path_attributes: directory }, tokens, true)
    }

    fn module(&mut self, scope: &Scope) -> &mut Module {
        self.modules
            .entry(scope.module.clone())
            .or_insert_with(|| Module { file: scope.file.clone(), ..Module::default() })
    }

    fn scan(&mut self, scope: &Scope, stream: TokenStream, is_top_level: bool) -> Result<()> {
        self.module(scope);
        let tokens: Vec<TokenTree> = stream.into_iter().collect();

        let mut position = 0;
        let mut is_public = false;
        let mut path_attribute = None;
        while position < tokens.len() {
            let rest = &tokens[position..];
            let word = identifier(&rest[0]).unwrap_or_default();
            let mut length = 1;
            match rest {
                [hash, bang, TokenTree::Group(attribute), ..]
                    if is_punct(hash, '#') && is_punct(bang, '!') && is_cfg_test(attribute.stream()) =>
                {
                    return Ok(());
                }
                [hash, TokenTree::Group(attribute), item @ ..] if is_punct(hash, '#') => {
                    if is_cfg_test(attribute.stream()) {
                        (length, path_attribute) = (2 + item_length(item), None);
                    } else {
                        path_attribute = parse_path_attribute(attribute.stream()).or(path_attribute);
                    }
                }
                [_, TokenTree::Ident(name), body, ..] if word == "mod" => {
                    self.read_child(scope, &name.to_string(), body, path_attribute.take())?;
                    length = 3;
                }
                // `use<'a>` is a capture list.
                [_, next, ..] if word == "use" && !is_punct(next, '<') => {
                    length = rest.iter().position(|token| is_punct(token, ';')).unwrap_or(rest.len());
                    record_imports(self.module(scope), Vec::new(), &rest[1..length], is_public);
                }
                [_, TokenTree::Ident(name), ..] if is_top_level && DEFINITIONS.contains(&word.as_str()) => {
                    self.module(scope).bindings.push(Binding { name: name.to_string(), import: None, is_public });
                }
                [TokenTree::Ident(_), ..] => {
                    is_public |= word == "pub";
                    length = record_reference(self.module(scope), &tokens[..position], rest);
                }
                [TokenTree::Group(group), ..] => self.scan(scope, group.stream(), false)?,
                _ => {}
            }

            position += length;
            is_public &= !ends_item(&tokens[position - 1]);
        }
        Ok(())
    }

    fn read_child(
        &mut self,
        parent: &Scope,
        name: &str,
        body: &TokenTree,
        path_attribute: Option<String>,
    ) -> Result<()> {
        let name = name.trim_start_matches("r#");
        let module = [parent.module.as_slice(), &[name.to_owned()]].concat();
        let children = parent.children.join(name);
        if let TokenTree::Group(body) = body {
            let scope = Scope { module, file: parent.file.clone(), path_attributes: children.clone(), children };
            return self.scan(&scope, body.stream(), true);
        }

        match path_attribute {
            Some(path) => self.read_file(module, &parent.path_attributes.join(path), true),
            None if (self.read)(&children.join("mod.rs")).is_some() => {
                self.read_file(module, &children.join("mod.rs"), true)
            }
            None => self.read_file(module, &children.with_extension("rs"), false),
        }
    }
}

/// Records the imports of a `use` tree, such as `a::{self, b::C as D, e::*}`.
fn record_imports(module: &mut Module, mut path: Vec<String>, tree: &[TokenTree], is_public: bool) {
    let Some(last) = tree.last() else { return };
    // A leading `::` selects another crate.
    if starts_with_separator(tree) {
        path.push("::".to_owned());
    }
    let mut words = tree.iter().filter_map(identifier);
    path.extend(words.by_ref().take_while(|word| word != "as"));

    if let TokenTree::Group(list) = last {
        let list: Vec<TokenTree> = list.stream().into_iter().collect();
        for subtree in list.split(|token| is_punct(token, ',')) {
            record_imports(module, path.clone(), subtree, is_public);
        }
        return;
    }

    path.pop_if(|segment| segment == "self");
    let name = if is_punct(last, '*') { Some("*".to_owned()) } else { words.next().or_else(|| path.last().cloned()) };
    module.references.push(Reference { path: path.clone(), line: last.span().start().line });
    module.bindings.extend(name.map(|name| Binding { name, import: Some(path), is_public }));
}

/// Records the path at the start of `tokens`, and returns its length in tokens.
fn record_reference(module: &mut Module, before: &[TokenTree], tokens: &[TokenTree]) -> usize {
    let mut length = 1;
    while starts_with_separator(&tokens[length..]) && matches!(tokens.get(length + 2), Some(TokenTree::Ident(_))) {
        length += 3;
    }
    let path: Vec<String> = tokens[..length].iter().filter_map(identifier).collect();

    let is_continuation = starts_with_separator(&before[before.len().saturating_sub(2)..]);
    // A single name can be an item from a glob import, but a lowercase one is usually a variable, a field or a method.
    let is_call = matches!(tokens.get(1), Some(TokenTree::Group(group)) if group.delimiter() == Delimiter::Parenthesis)
        && !before.last().is_some_and(|token| is_punct(token, '.') || is_word(token, "fn"));
    if !is_continuation && (path.len() > 1 || is_call || path[0].starts_with(char::is_uppercase)) {
        module.references.push(Reference { path, line: tokens[0].span().start().line });
    }
    length
}

/// Whether the contents of an attribute are a `cfg` condition that is only true in tests.
fn is_cfg_test(attribute: TokenStream) -> bool {
    let tokens: Vec<TokenTree> = attribute.into_iter().collect();
    tokens.first().is_some_and(|name| is_word(name, "cfg")) && requires_test(&tokens)
}

fn requires_test(condition: &[TokenTree]) -> bool {
    let [operator, TokenTree::Group(operands)] = condition else {
        return matches!(condition, [name] if is_word(name, "test"));
    };
    let operands: Vec<TokenTree> = operands.stream().into_iter().collect();
    let mut operands = operands.split(|token| is_punct(token, ',')).filter(|operand| !operand.is_empty());
    match identifier(operator).as_deref() {
        Some("cfg" | "all") => operands.any(requires_test),
        Some("any") => operands.all(requires_test),
        _ => false,
    }
}

/// The file name in a `path = "..."` attribute.
fn parse_path_attribute(attribute: TokenStream) -> Option<String> {
    let mut tokens = attribute.into_iter();
    tokens.next().filter(|name| is_word(name, "path"))?;
    Some(tokens.nth(1)?.to_string().trim_matches('"').to_owned())
}

/// The length in tokens of the item, statement, field, variant or match arm at the start of `tokens`.
fn item_length(tokens: &[TokenTree]) -> usize {
    let mut has_block = false;
    let mut has_semicolon = false;
    let mut generics_depth = 0_usize;
    for (position, token) in tokens.iter().enumerate() {
        match identifier(token).as_deref() {
            Some("fn" | "impl" | "struct" | "enum" | "trait")
                if position == 0 || !is_punct(&tokens[position - 1], ':') =>
            {
                (has_block, has_semicolon) = (true, false);
            }
            Some("const" | "static" | "let" | "type" | "use") if !has_block => has_semicolon = true,
            _ if is_punct(token, '<') => generics_depth += 1,
            _ if is_punct(token, '>') => generics_depth = generics_depth.saturating_sub(1),
            _ => {}
        }

        let is_pattern = tokens.get(position + 1).is_some_and(|next| is_punct(next, '='));
        let ends_field = is_punct(token, ',') && !has_block && generics_depth == 0;
        if is_punct(token, ';') || !has_semicolon && (ends_field || ends_item(token) && !is_pattern) {
            return position + 1;
        }
    }
    tokens.len()
}

fn ends_item(token: &TokenTree) -> bool {
    is_punct(token, ';') || matches!(token, TokenTree::Group(group) if group.delimiter() == Delimiter::Brace)
}

fn starts_with_separator(tokens: &[TokenTree]) -> bool {
    matches!(tokens, [TokenTree::Punct(first), second, ..]
        if first.as_char() == ':' && first.spacing() == Spacing::Joint && is_punct(second, ':'))
}

fn identifier(token: &TokenTree) -> Option<String> {
    let TokenTree::Ident(name) = token else { return None };
    Some(name.to_string().trim_start_matches("r#").to_owned())
}

fn is_word(token: &TokenTree, word: &str) -> bool {
    matches!(token, TokenTree::Ident(name) if name == word)
}

fn is_punct(token: &TokenTree, character: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == character)
}
