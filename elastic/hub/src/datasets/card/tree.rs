//! The YAML of a dataset card, as PyYAML reads it: a key may be repeated, and `<<` merges maps.
//!
//! Scalars stay text, because a configuration may be called `2024.10` or `no`.

use std::{collections::BTreeMap, rc::Rc};

use anyhow::{Context, Result, bail, ensure};
use yaml_rust2::{Event, parser::Parser, scanner::TScalarStyle};

/// A card with 10,000 configurations has about 200,000 values.
const MAX_VALUES: usize = 4_000_000;
const MAX_DEPTH: usize = 128;

#[derive(Clone)]
pub(super) enum Node {
    Null,
    Text(Rc<str>),
    List(Rc<[Node]>),
    Map(Rc<BTreeMap<Rc<str>, Node>>),
}

impl Node {
    /// The value of a key, unless it is null.
    pub(super) fn get(&self, key: &str) -> Option<&Self> {
        let Self::Map(map) = self else { return None };
        map.get(key).filter(|value| !matches!(value, Self::Null))
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = (&str, &Self)> {
        let map = if let Self::Map(map) = self { Some(&**map) } else { None };
        map.into_iter().flatten().map(|(key, value)| (&**key, value))
    }

    pub(super) fn items(&self) -> Option<&[Self]> {
        if let Self::List(items) = self { Some(items) } else { None }
    }

    pub(super) fn text(&self) -> Option<&str> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }

    /// A text, or a list of them.
    pub(super) fn texts(&self) -> Option<Vec<String>> {
        let items = self.items().unwrap_or(std::slice::from_ref(self));
        items.iter().map(|item| item.text().map(str::to_owned)).collect()
    }

    pub(super) fn is_true(&self) -> bool {
        self.text().is_some_and(|text| ["true", "yes", "on", "1"].contains(&&*text.to_lowercase()))
    }
}

/// A node with its number of values and its depth, both counted with aliases expanded.
#[derive(Clone)]
struct Measured {
    node: Node,
    values: usize,
    depth: usize,
}

/// The first document of a text, which is a map or empty.
pub(super) fn parse(text: &str) -> Result<Node> {
    let mut parser = Parser::new_from_str(text);
    let mut anchors = BTreeMap::<usize, Measured>::new();
    // A stack of unfinished lists and maps: the anchor ID (0 for none) and the children so far.
    let mut open = Vec::<(usize, Vec<Measured>)>::new();
    let mut root = Node::Null;
    let mut events = 0;
    loop {
        let (event, place) =
            parser.next_token().map_err(|error| crate::yaml::invalid(text, &error))?;
        let too_large = || format!("line {}: the YAML is too large or too deep", place.line());
        events += 1;
        ensure!(events <= MAX_VALUES, too_large());
        let (anchor, finished) = match event {
            Event::DocumentEnd | Event::StreamEnd => break,
            Event::Scalar(text, style, anchor, _) => (anchor, scalar(&text, style)),
            Event::Alias(anchor) => {
                (0, anchors.get(&anchor).cloned().context("an alias is inside its own anchor")?)
            }
            Event::SequenceStart(anchor, _) | Event::MappingStart(anchor, _) => {
                open.push((anchor, Vec::new()));
                continue;
            }
            Event::SequenceEnd | Event::MappingEnd => {
                let (anchor, children) = open.pop().unwrap_or_default();
                (anchor, collection(children, event == Event::MappingEnd))
            }
            _ => continue,
        };
        ensure!(finished.values <= MAX_VALUES && finished.depth <= MAX_DEPTH, too_large());
        anchors.insert(anchor, finished.clone());
        match open.last_mut() {
            Some((_, children)) => children.push(finished),
            None => root = finished.node,
        }
    }
    match root {
        Node::Null | Node::Map(_) => Ok(root),
        _ => bail!("invalid YAML: it has no keys; does a no-break space follow a colon?"),
    }
}

fn scalar(text: &str, style: TScalarStyle) -> Measured {
    let is_null = style == TScalarStyle::Plain && ["", "~", "null", "Null", "NULL"].contains(&text);
    let node = if is_null { Node::Null } else { Node::Text(text.into()) };
    // A long text counts as several values.
    Measured { node, values: 1 + text.len() / 64, depth: 0 }
}

fn collection(children: Vec<Measured>, is_map: bool) -> Measured {
    let values = 1 + children.iter().map(|child| child.values).sum::<usize>();
    let depth = 1 + children.iter().map(|child| child.depth).max().unwrap_or(0);
    let nodes = Vec::from_iter(children.into_iter().map(|child| child.node));
    let node = if is_map { map(&nodes) } else { Node::List(nodes.into()) };
    Measured { node, values, depth }
}

fn map(keys_and_values: &[Node]) -> Node {
    let mut map = BTreeMap::new();
    for [key, value] in keys_and_values.as_chunks().0 {
        match key.text() {
            Some("<<") => {
                let sources = value.items().unwrap_or(std::slice::from_ref(value));
                for (key, value) in sources.iter().flat_map(Node::entries) {
                    map.entry(key.into()).or_insert_with(|| value.clone());
                }
            }
            Some(key) => drop(map.insert(key.into(), value.clone())),
            None => {}
        }
    }
    Node::Map(Rc::new(map))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aliases_and_nesting_are_bounded() {
        let level = |n: usize| format!("a{}: &a{0} [*a{n}, *a{n}, *a{n}, *a{n}]\n", n + 1);
        let repeated = format!("a0: &a0 x\n{}", String::from_iter((0..20).map(level)));
        for text in [repeated, "- ".repeat(10_000)] {
            let error = common::error::describe(parse(&text).err().unwrap());
            assert!(error.contains("too large or too deep"));
        }
    }
}
