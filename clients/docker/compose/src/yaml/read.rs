//! Builds the first document of a YAML stream, with its aliases expanded.
//!
//! It reads the parser's events itself, to type scalars as Docker's client does, and to bound the depth and
//! the memory that a file can demand.

use std::cell::Cell;
use std::collections::BTreeMap;

use serde_json::{Map, Value};
use yaml_rust2::parser::{Event, Parser, Tag};
use yaml_rust2::scanner::{ScanError, TScalarStyle};

use super::{encoding, lenient, scalar};
use crate::error::{Error, Result, refuse};
use crate::tree::{entries, items, scalar_to_string, text};

/// Bounds the memory of the copies that anchors and aliases make.
const MAX_COPIED_BYTES: usize = 64 << 20;
const BYTES_PER_NODE: usize = 128;
/// Bounds the memory of the document itself. Each key, value, list and mapping is a node.
const MAX_NODES: usize = 500_000;
const MAX_DEPTH: usize = 100;
/// Bounds the work of parsing again after each repair.
const MAX_REPARSED_BYTES: usize = 32 << 20;

/// Parses YAML without treating it as a stack file.
pub fn parse(bytes: &[u8]) -> Result<Value> {
    let mut source = encoding::decode(bytes, "yaml")?;
    let mut reparsed = 0;
    loop {
        // The parser reads a whole `[...]` or `{...}` before its first event, so its input ends at the limit too.
        let pending_items = Cell::new(0);
        let mut input = source.chars().take_while(|character| {
            pending_items.set(pending_items.get() + usize::from(matches!(character, ',' | ':' | '[' | '{')));
            pending_items.get() <= MAX_NODES
        });
        let mut reader = Reader {
            parser: Parser::new(&mut input),
            pending_items: &pending_items,
            line: 0,
            anchors: BTreeMap::new(),
            nodes: 0,
            copied_bytes: 0,
            syntax_error: None,
        };
        let document = reader.read_document();

        reparsed += source.len();
        match reader.syntax_error.and_then(|error| lenient::repair(&source, &error)) {
            Some(repaired) if reparsed < MAX_REPARSED_BYTES => source = repaired,
            _ => return document.map_err(|e| e.context("yaml")),
        }
    }
}

struct Reader<'a> {
    parser: Parser<&'a mut dyn Iterator<Item = char>>,
    /// The separators of items that the parser has read since its last event.
    pending_items: &'a Cell<usize>,
    /// The line of the last event.
    line: usize,
    anchors: BTreeMap<usize, Value>,
    nodes: usize,
    copied_bytes: usize,
    syntax_error: Option<ScanError>,
}

impl Reader<'_> {
    fn next_event(&mut self) -> Result<Event> {
        let next = self.parser.next_token();
        check_nodes(self.pending_items.take())?;
        let (event, marker) = next.map_err(|error| {
            let error = self.syntax_error.insert(error);
            Error::new(format!("line {}: {}", error.marker().line(), error.info()))
        })?;
        self.line = marker.line();
        Ok(event)
    }

    fn read_document(&mut self) -> Result<Value> {
        loop {
            match self.next_event()? {
                Event::StreamStart | Event::DocumentStart => {}
                first => return self.read_node(first, 0),
            }
        }
    }

    /// Reads the node that begins with the event `first`.
    fn read_node(&mut self, first: Event, depth: usize) -> Result<Value> {
        check_depth(depth)?;
        self.nodes += 1;
        check_nodes(self.nodes)?;

        let (value, anchor) = match first {
            Event::Scalar(text, style, anchor, tag) => (resolve_scalar(text, style, tag), anchor),
            Event::SequenceStart(anchor, _) => (self.read_sequence(depth + 1)?, anchor),
            Event::MappingStart(anchor, _) => (self.read_mapping(depth + 1)?, anchor),
            Event::Alias(anchor) => match self.anchors.get(&anchor) {
                Some(value) => return copy_within_budget(value, depth, &mut self.copied_bytes),
                None => refuse!("line {}: anchor value contains itself", self.line),
            },
            _ => return Ok(Value::Null),
        };

        // The parser gives a node without an anchor the id 0.
        if anchor != 0 {
            self.anchors
                .insert(anchor, copy_within_budget(&value, depth, &mut self.copied_bytes)?);
        }
        Ok(value)
    }

    fn read_sequence(&mut self, depth: usize) -> Result<Value> {
        let mut list = Vec::new();
        loop {
            match self.next_event()? {
                Event::SequenceEnd => return Ok(list.into()),
                first => list.push(self.read_node(first, depth)?),
            }
        }
    }

    fn read_mapping(&mut self, depth: usize) -> Result<Value> {
        let mut map = Map::new();
        let mut key_lines = BTreeMap::new();
        loop {
            let key = match self.next_event()? {
                Event::MappingEnd => return apply_merge_key(map),
                first => self.read_node(first, depth)?,
            };
            let line = self.line;
            if key.is_object() || key.is_array() {
                refuse!("line {line}: invalid map key: {key}; put a template in quotes");
            }
            let key = scalar_to_string(&key);
            if let Some(first) = key_lines.insert(key.clone(), line) {
                refuse!("unmarshal errors:\n  line {line}: mapping key {key:?} already defined at line {first}");
            }

            let mut first = self.next_event()?;
            if let Event::Scalar(text, TScalarStyle::Plain, _, None) = &mut first
                && let Some(timestamp) = scalar::timestamp(text)
            {
                *text = timestamp;
            }
            map.insert(key, self.read_node(first, depth)?);
        }
    }
}

fn resolve_scalar(text: String, style: TScalarStyle, tag: Option<Tag>) -> Value {
    match (tag.as_ref().map(|tag| tag.suffix.as_str()), style) {
        (None, TScalarStyle::Plain) | (Some("int" | "float" | "bool" | "null"), _) => scalar::resolve(&text),
        _ => text.into(),
    }
}

/// Applies the merge key `<<`. A mapping's own keys win over merged ones, and earlier sources over later
/// ones.
fn apply_merge_key(mut map: Map<String, Value>) -> Result<Value> {
    let sources = match map.remove("<<") {
        Some(Value::Array(sources)) => sources,
        source => source.into_iter().collect(),
    };
    for source in sources {
        let Value::Object(source) = source else {
            refuse!("map merge requires map or sequence of maps as the value");
        };
        for (key, value) in source {
            map.entry(key).or_insert(value);
        }
    }
    Ok(map.into())
}

fn copy_within_budget(value: &Value, depth: usize, copied_bytes: &mut usize) -> Result<Value> {
    *copied_bytes += estimate_size(value, depth)?;
    if *copied_bytes > MAX_COPIED_BYTES {
        refuse!("document contains excessive aliasing");
    }
    Ok(value.clone())
}

fn estimate_size(value: &Value, depth: usize) -> Result<usize> {
    check_depth(depth)?;
    let listed = items(value).iter().map(|item| estimate_size(item, depth + 1));
    let mapped = entries(value).map(|(key, item)| Ok(key.len() + estimate_size(item, depth + 1)?));
    Ok(BYTES_PER_NODE + text(value).len() + listed.chain(mapped).sum::<Result<usize>>()?)
}

fn check_nodes(count: usize) -> Result<()> {
    if count > MAX_NODES {
        refuse!("the document has more than {MAX_NODES} keys and values; split it into several stacks");
    }
    Ok(())
}

fn check_depth(depth: usize) -> Result<()> {
    if depth > MAX_DEPTH {
        refuse!("exceeded max depth of {MAX_DEPTH}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_values_are_refused_in_each_style() {
        // The second is never closed, so only the limit can end it without a syntax error.
        for document in ["- 1\n".repeat(MAX_NODES), format!("[[{}", "1,".repeat(MAX_NODES))] {
            let refusal = parse(document.as_bytes()).unwrap_err();
            assert!(
                refusal.message.contains("500000 keys and values"),
                "{}",
                refusal.message
            );
        }
    }
}
