//! Builds a YAML tree with source positions from parser events. Anchors, merge keys and size limits are handled here,
//! because a short malicious file could otherwise exhaust memory.

use orca_config::toml::Kind;
use orca_model::collections::{SortedMap, SortedSet};
use saphyr_parser::{Event, Marker, Parser, ScalarStyle, ScanError};

use crate::problem::{ImportError, SourceSpan};

/// The maximum size of one file.
pub const FILE_BYTES_MAX: usize = 1 << 20;
/// The maximum nesting depth of lists and mappings, because the tree is read and freed recursively.
pub const NESTING_MAX: usize = 48;
/// The maximum size of a file with all aliases expanded, including an overhead for each node.
pub const EXPANDED_BYTES_MAX: usize = 16 << 20;
const NODE_BYTES: usize = 64;
/// The maximum number of entries in a list, a mapping or an env file. Merging takes quadratic time in this number.
pub const ENTRIES_MAX: usize = 4096;
/// The parser rejects under-indented closing brackets, which Compose accepts. This limits how often such a bracket is
/// indented by one more space and the file is parsed again.
const REPAIRS_MAX: usize = 128;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    pub span: SourceSpan,
    pub value: Value,
    pub tag: Tag,
    /// A quoted scalar is a string, even if it looks like a number.
    pub is_quoted: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    Null,
    Text(Text),
    List(Vec<Node>),
    Map(Vec<Entry>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub key: String,
    pub key_span: SourceSpan,
    pub node: Node,
}

/// How Compose treats a value when files are merged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tag {
    None,
    /// `!reset`: the key is removed.
    Reset,
    /// `!override`: the value replaces the earlier one instead of being added to it.
    Override,
}

/// A scalar. After interpolation it records which parts came from variables, so that secrets can be identified.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Text {
    pub parts: Vec<Part>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    Literal(String),
    /// `value` is absent if the variable is not set and has no default.
    Variable {
        name: String,
        value: Option<String>,
    },
}

impl Text {
    pub fn literal(text: impl Into<String>) -> Text {
        Text { parts: vec![Part::Literal(text.into())] }
    }

    /// The string with the values of its variables substituted.
    pub fn expanded(&self) -> String {
        self.parts.iter().map(Part::as_str).collect()
    }

    /// Splits the text at the first of these characters.
    pub fn split_once(&self, separator: &[char]) -> Option<(String, Text)> {
        let mut before = String::new();
        for (index, part) in self.parts.iter().enumerate() {
            match part {
                Part::Literal(text) => {
                    if let Some(position) = text.find(separator) {
                        before.push_str(&text[..position]);
                        let mut parts = vec![Part::Literal(text[position + 1..].to_owned())];
                        parts.extend(self.parts[index + 1..].iter().cloned());
                        return Some((before, Text { parts }));
                    }
                    before.push_str(text);
                }
                Part::Variable { value, .. } => before.push_str(value.as_deref().unwrap_or_default()),
            }
        }

        None
    }
}

impl Part {
    /// The text that the part expands to. An unset variable is empty.
    pub fn as_str(&self) -> &str {
        match self {
            Part::Literal(text) => text,
            Part::Variable { value, .. } => value.as_deref().unwrap_or_default(),
        }
    }
}

impl Node {
    pub fn new(span: SourceSpan, value: Value) -> Node {
        Node { span, value, tag: Tag::None, is_quoted: false }
    }

    pub fn text(&self) -> Option<&Text> {
        match &self.value {
            Value::Text(text) => Some(text),
            _ => None,
        }
    }

    pub fn map(&self) -> Option<&[Entry]> {
        match &self.value {
            Value::Map(entries) => Some(entries),
            _ => None,
        }
    }

    pub fn get(&self, key: &str) -> Option<&Node> {
        self.map()?.iter().find(|entry| entry.key == key).map(|entry| &entry.node)
    }

    /// The expanded string under this key, if the node is a mapping that has one.
    pub fn get_string(&self, key: &str) -> Option<String> {
        self.get(key)?.text().map(Text::expanded)
    }

    /// The expanded strings of a list, or the node's own string. Other values are skipped.
    pub fn strings(&self) -> Vec<String> {
        let items = match &self.value {
            Value::List(items) => items.as_slice(),
            Value::Null | Value::Text(_) | Value::Map(_) => std::slice::from_ref(self),
        };
        items.iter().filter_map(Node::text).map(Text::expanded).collect()
    }

    /// The approximate size of the subtree in memory.
    pub fn bytes(&self) -> usize {
        let content_bytes: usize = match &self.value {
            Value::Null => 0,
            Value::Text(text) => text.expanded().len(),
            Value::List(items) => items.iter().map(Node::bytes).sum(),
            Value::Map(entries) => entries.iter().map(|entry| entry.key.len() + entry.node.bytes()).sum(),
        };
        NODE_BYTES + content_bytes
    }

    /// The name of the value's type, for messages.
    pub fn kind(&self) -> &'static str {
        match &self.value {
            Value::Null => "nothing",
            Value::Text(_) => "a string",
            Value::List(_) => "a list",
            Value::Map(_) => "a mapping",
        }
    }
}

/// The documents of a file; most have one.
pub fn parse(text: &str, file: usize) -> Result<Vec<Node>, ImportError> {
    if text.len() > FILE_BYTES_MAX {
        let message = format!("the file has {} bytes; the limit is {FILE_BYTES_MAX}", text.len());
        return Err(ImportError::new(
            SourceSpan { file, start: 0, end: 0 },
            Kind::Size,
            message,
            Some("check that this is the right file"),
        ));
    }

    // The parser counts characters, whereas all other code counts bytes.
    let mut offsets: Vec<usize> = text.char_indices().map(|(offset, _)| offset).chain([text.len()]).collect();
    let mut repaired = text.to_owned();
    let mut repairs = 0;
    loop {
        let mut builder = TreeBuilder {
            open: Vec::new(),
            anchors: SortedMap::new(),
            bytes: 0,
            anchor_bytes: 0,
            documents: Vec::new(),
        };

        let Some(error) = builder.read(&repaired, &offsets, file)? else { return Ok(builder.documents) };
        let index = error.marker().index().min(offsets.len() - 1);
        let offset = offsets[index];

        // Compose accepts a closing bracket at the indentation of its key, which YAML 1.2 does not.
        if error.info() == "invalid indentation" && text[offset..].starts_with([']', '}']) && repairs < REPAIRS_MAX {
            let insert_at = repaired.char_indices().nth(index).map_or(repaired.len(), |(insert_at, _)| insert_at);
            repaired.insert(insert_at, ' ');
            offsets.insert(index, offset);
            repairs += 1;
            continue;
        }

        let error_span = SourceSpan { file, start: offset, end: offset };
        // The parser has its own nesting limit for brackets.
        if error.info().contains("recursion limit") {
            return Err(too_deep(error_span));
        }

        let (message, hint) = describe_syntax_error(error.info(), &text[offset..]);
        return Err(ImportError::new(error_span, Kind::Syntax, message, hint));
    }
}

/// The parser's message, with a hint for the most common mistakes.
fn describe_syntax_error(message: &str, rest: &str) -> (String, Option<&'static str>) {
    let hint = if rest.starts_with('\t') || message.contains("tab") {
        Some("indent with spaces: YAML does not allow tabs for indentation")
    } else if message.contains("mapping values are not allowed") {
        Some("check the indentation; a value that contains `: ` must be quoted")
    } else {
        None
    };
    (format!("invalid YAML: {message}"), hint)
}

/// A list or mapping that is not closed yet.
struct OpenCollection {
    span: SourceSpan,
    anchor: usize,
    tag: Tag,
    /// The size of the tree when this collection was opened.
    bytes_before: usize,
    /// The height of its subtree, including itself.
    height: usize,
    children: Children,
}

enum Children {
    List(Vec<Node>),
    Map {
        entries: Vec<Entry>,
        /// The keys of `entries`, which detect duplicates.
        names: SortedSet<String>,
        /// The values of merge keys (`<<`).
        merged: Vec<Node>,
        /// The key whose value comes next, and whether it was unquoted.
        key: Option<(String, SourceSpan, bool)>,
    },
}

/// The value of an anchor, and its size.
struct Anchored {
    node: Node,
    bytes: usize,
    height: usize,
}

struct TreeBuilder {
    open: Vec<OpenCollection>,
    anchors: SortedMap<usize, Anchored>,
    /// The size of the tree.
    bytes: usize,
    /// The size of the copies that are kept for anchors.
    anchor_bytes: usize,
    documents: Vec<Node>,
}

impl TreeBuilder {
    /// Reads the text up to its first syntax error, which it returns. `offsets` maps its characters to positions.
    fn read(&mut self, text: &str, offsets: &[usize], file: usize) -> Result<Option<ScanError>, ImportError> {
        let offset = |marker: &Marker| offsets[marker.index().min(offsets.len() - 1)];
        let mut parser = Parser::new_from_str(text).keep_tags(true);
        while let Some(event) = parser.next_event() {
            match event {
                Ok((event, event_span)) => self.handle(
                    event,
                    SourceSpan { file, start: offset(&event_span.start), end: offset(&event_span.end) },
                )?,
                Err(error) => return Ok(Some(error)),
            }
        }
        Ok(None)
    }

    fn handle(&mut self, event: Event<'_>, span: SourceSpan) -> Result<(), ImportError> {
        match event {
            Event::Scalar(text, style, anchor, yaml_tag) => {
                let is_plain = style == ScalarStyle::Plain;
                let is_null = is_plain && matches!(&*text, "" | "~" | "null" | "Null" | "NULL");
                self.grow(NODE_BYTES + text.len(), span)?;
                let bytes = NODE_BYTES + text.len();
                let value = if is_null { Value::Null } else { Value::Text(Text::literal(text.into_owned())) };
                let node = Node { span, value, tag: parse_tag(yaml_tag.as_deref()), is_quoted: !is_plain };
                self.add_node(node, anchor, bytes, 0, is_plain)
            }
            Event::Alias(id) => {
                let Some(Anchored { node, bytes, height }) = self.anchors.get(&id) else {
                    let message = "this alias refers to a node that contains it";
                    return Err(ImportError::new(span, Kind::Value, message, Some("refer to another anchor")));
                };
                let bytes = *bytes;
                let height = *height;
                let node = node.clone();
                self.grow(bytes, span)?;
                self.add_node(node, 0, bytes, height, false)
            }
            Event::SequenceStart(anchor, yaml_tag) => {
                self.open_collection(span, anchor, parse_tag(yaml_tag.as_deref()), Children::List(Vec::new()))
            }
            Event::MappingStart(anchor, yaml_tag) => {
                let children =
                    Children::Map { entries: Vec::new(), names: SortedSet::new(), merged: Vec::new(), key: None };
                self.open_collection(span, anchor, parse_tag(yaml_tag.as_deref()), children)
            }
            Event::SequenceEnd | Event::MappingEnd => {
                let Some(OpenCollection { span: start, anchor, tag, bytes_before, height, children }) = self.open.pop()
                else {
                    return Ok(());
                };
                let value = match children {
                    Children::List(items) => Value::List(items),
                    Children::Map { entries, names, merged, .. } => {
                        Value::Map(apply_merge_keys(entries, names, merged)?)
                    }
                };
                // Use the start, because messages show the first line and the parser ends a block after its last line.
                let node = Node { span: start, value, tag, is_quoted: false };
                self.add_node(node, anchor, self.bytes - bytes_before, height + 1, false)
            }
            Event::Nothing | Event::StreamStart | Event::StreamEnd | Event::DocumentStart(_) | Event::DocumentEnd => {
                Ok(())
            }
        }
    }

    /// Adds to the size of the tree, and fails if that exceeds the limit.
    fn grow(&mut self, bytes: usize, span: SourceSpan) -> Result<(), ImportError> {
        self.bytes += bytes;
        if self.bytes + self.anchor_bytes > EXPANDED_BYTES_MAX {
            let message = "this file is too large after expanding its aliases (`*name`)";
            return Err(ImportError::new(
                span,
                Kind::Size,
                message,
                Some("check that this is a Compose file; they rarely need many aliases"),
            ));
        }
        Ok(())
    }

    fn open_collection(
        &mut self,
        span: SourceSpan,
        anchor: usize,
        tag: Tag,
        children: Children,
    ) -> Result<(), ImportError> {
        let bytes_before = self.bytes;
        self.grow(NODE_BYTES, span)?;
        if self.open.len() >= NESTING_MAX {
            return Err(too_deep(span));
        }
        self.open.push(OpenCollection { span, anchor, tag, bytes_before, height: 0, children });
        Ok(())
    }

    /// Adds a complete node to the innermost open collection, or as a document. `anchor` is 0 if the node has none.
    fn add_node(
        &mut self,
        node: Node,
        anchor: usize,
        bytes: usize,
        height: usize,
        is_plain: bool,
    ) -> Result<(), ImportError> {
        if self.open.len() + height > NESTING_MAX {
            return Err(too_deep(node.span));
        }

        if anchor != 0 {
            self.anchor_bytes += bytes;
            self.grow(0, node.span)?;
            self.anchors.insert(anchor, Anchored { node: node.clone(), bytes, height });
        }

        let Some(open) = self.open.last_mut() else {
            self.documents.push(node);
            return Ok(());
        };
        open.height = open.height.max(height);

        let length = match &open.children {
            Children::List(items) => items.len(),
            Children::Map { entries, .. } => entries.len(),
        };

        if length >= ENTRIES_MAX {
            let message = format!("a list or a mapping can have at most {ENTRIES_MAX} entries");
            return Err(ImportError::new(node.span, Kind::Size, message, None));
        }

        match &mut open.children {
            Children::List(items) => items.push(node),
            Children::Map { entries, names, merged, key } => match key.take() {
                None => {
                    let text = match &node.value {
                        Value::Null => String::new(),
                        Value::Text(text) => text.expanded(),
                        Value::List(_) | Value::Map(_) => {
                            let message = format!("a key must be a string, not {}", node.kind());
                            return Err(ImportError::new(node.span, Kind::Type, message, None));
                        }
                    };
                    *key = Some((text, node.span, is_plain));
                }
                Some((name, _, true)) if name == "<<" => match node.value {
                    Value::Map(_) => merged.push(node),
                    Value::List(items) => merged.extend(items),
                    Value::Null => {}
                    Value::Text(_) => {
                        let hint = "write `<<: *name`, and put the anchor `&name` on the mapping";
                        return Err(ImportError::new(
                            node.span,
                            Kind::Type,
                            "only a mapping can be merged",
                            Some(hint),
                        ));
                    }
                },
                Some((name, key_span, _)) => {
                    if !names.insert(name.clone()) {
                        let message = format!("`{}` is given twice", crate::problem::printable(&name));
                        return Err(ImportError::new(key_span, Kind::Conflict, message, Some("keep one of them")));
                    }
                    entries.push(Entry { key: name, key_span, node });
                }
            },
        }

        Ok(())
    }
}

fn parse_tag(tag: Option<&saphyr_parser::Tag>) -> Tag {
    match tag.map(|tag| &*tag.suffix) {
        Some("reset") => Tag::Reset,
        Some("override") => Tag::Override,
        _ => Tag::None,
    }
}

fn too_deep(span: SourceSpan) -> ImportError {
    ImportError::new(
        span,
        Kind::Size,
        format!("nested more than {NESTING_MAX} levels deep"),
        Some("check the indentation"),
    )
}

/// Applies merge keys. The mapping's own keys take precedence, followed by the merged mappings in their order.
fn apply_merge_keys(
    mut entries: Vec<Entry>,
    mut names: SortedSet<String>,
    merged: Vec<Node>,
) -> Result<Vec<Entry>, ImportError> {
    for node in merged {
        let Value::Map(merged_entries) = node.value else {
            return Err(ImportError::new(node.span, Kind::Type, "only a mapping can be merged", None));
        };
        for entry in merged_entries {
            if names.insert(entry.key.clone()) {
                entries.push(entry);
            }
        }
    }
    Ok(entries)
}
