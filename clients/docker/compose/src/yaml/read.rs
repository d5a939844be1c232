//! Builds the first document of a YAML stream, with its aliases expanded.

use std::collections::BTreeMap;
use std::str::Chars;

use serde_json::{Map, Value};
use yaml_rust2::parser::{Event, Parser, Tag};
use yaml_rust2::scanner::{ScanError, TScalarStyle};

use super::{encoding, lenient, scalar};
use crate::error::{Error, Result, refuse};
use crate::tree::{entries, items, printed, text};

/// Bounds the memory of the copies that anchors and aliases make.
const MAX_COPIED_BYTES: usize = 64 << 20;
const BYTES_PER_NODE: usize = 128;
const MAX_DEPTH: usize = 100;
/// Bounds the work of parsing again after each repair.
const MAX_REPARSED_BYTES: usize = 32 << 20;

/// Parses YAML without treating it as a stack file.
pub fn parse(bytes: &[u8]) -> Result<Value> {
    let mut source = encoding::decode(bytes)?;
    let mut reparsed = 0;
    loop {
        let mut reader = Reader {
            parser: Parser::new_from_str(&source),
            line: 0,
            anchors: BTreeMap::new(),
            copied: 0,
            syntax_error: None,
        };
        let document = reader.document();
        reparsed += source.len();
        match reader.syntax_error.and_then(|error| lenient::mend(&source, &error)) {
            Some(mended) if reparsed < MAX_REPARSED_BYTES => source = mended,
            _ => return document.map_err(|e| e.within("yaml")),
        }
    }
}

struct Reader<'a> {
    parser: Parser<Chars<'a>>,
    /// The line of the last event.
    line: usize,
    anchors: BTreeMap<usize, Value>,
    copied: usize,
    syntax_error: Option<ScanError>,
}

impl Reader<'_> {
    fn event(&mut self) -> Result<Event> {
        let (event, marker) = self.parser.next_token().map_err(|error| {
            let error = self.syntax_error.insert(error);
            Error(format!("line {}: {}", error.marker().line(), error.info()))
        })?;
        self.line = marker.line();
        Ok(event)
    }

    fn document(&mut self) -> Result<Value> {
        loop {
            match self.event()? {
                Event::StreamStart | Event::DocumentStart => {}
                first => return self.node(first, 0),
            }
        }
    }

    fn node(&mut self, first: Event, depth: usize) -> Result<Value> {
        check_depth(depth)?;
        let (value, anchor) = match first {
            Event::Scalar(text, style, anchor, tag) => (typed(text, style, tag), anchor),
            Event::SequenceStart(anchor, _) => (self.sequence(depth + 1)?, anchor),
            Event::MappingStart(anchor, _) => (self.mapping(depth + 1)?, anchor),
            Event::Alias(anchor) => match self.anchors.get(&anchor) {
                Some(value) => return copy(value, depth, &mut self.copied),
                None => refuse!("line {}: anchor value contains itself", self.line),
            },
            _ => return Ok(Value::Null),
        };
        if anchor != 0 {
            self.anchors.insert(anchor, copy(&value, depth, &mut self.copied)?);
        }
        Ok(value)
    }

    fn sequence(&mut self, depth: usize) -> Result<Value> {
        let mut list = Vec::new();
        loop {
            match self.event()? {
                Event::SequenceEnd => return Ok(list.into()),
                first => list.push(self.node(first, depth)?),
            }
        }
    }

    fn mapping(&mut self, depth: usize) -> Result<Value> {
        let mut map = Map::new();
        let mut lines = BTreeMap::new();
        loop {
            let key = match self.event()? {
                Event::MappingEnd => return apply_merge_key(map),
                first => self.node(first, depth)?,
            };
            let line = self.line;
            if key.is_object() || key.is_array() {
                refuse!("line {line}: invalid map key: {key}; put a template in quotes");
            }
            let key = printed(&key);
            if let Some(first) = lines.insert(key.clone(), line) {
                refuse!("unmarshal errors:\n  line {line}: mapping key {key:?} already defined at line {first}");
            }
            let mut first = self.event()?;
            if let Event::Scalar(text, TScalarStyle::Plain, _, None) = &mut first
                && let Some(timestamp) = scalar::timestamp(text)
            {
                *text = timestamp;
            }
            map.insert(key, self.node(first, depth)?);
        }
    }
}

fn typed(text: String, style: TScalarStyle, tag: Option<Tag>) -> Value {
    match (tag.as_ref().map(|tag| tag.suffix.as_str()), style) {
        (None, TScalarStyle::Plain) | (Some("int" | "float" | "bool" | "null"), _) => scalar::resolve(&text),
        _ => text.into(),
    }
}

/// A mapping's own keys win over merged ones, and earlier sources over later ones.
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

fn copy(value: &Value, depth: usize, copied: &mut usize) -> Result<Value> {
    *copied += size(value, depth)?;
    if *copied > MAX_COPIED_BYTES {
        refuse!("document contains excessive aliasing");
    }
    Ok(value.clone())
}

fn size(value: &Value, depth: usize) -> Result<usize> {
    check_depth(depth)?;
    let listed = items(value).iter().map(|item| size(item, depth + 1));
    let mapped = entries(value).map(|(key, item)| Ok(key.len() + size(item, depth + 1)?));
    Ok(BYTES_PER_NODE + text(value).len() + listed.chain(mapped).sum::<Result<usize>>()?)
}

fn check_depth(depth: usize) -> Result<()> {
    if depth > MAX_DEPTH {
        refuse!("exceeded max depth of {MAX_DEPTH}");
    }
    Ok(())
}
