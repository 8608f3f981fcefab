//! The YAML of a dataset card, as PyYAML reads it: a key may be repeated, and `<<` merges maps.
//!
//! Scalars stay text, because a configuration may be called `2024.10` or `no`.

use std::{collections::BTreeMap, rc::Rc};

use anyhow::{Context, Result, bail};
use yaml_rust2::{Event, scanner::TScalarStyle};

use crate::yaml::{Events, Size};

/// A card with 10,000 configurations has about 200,000 values.
const LIMITS: Size = Size { bytes: 256 << 20, values: 4_000_000, depth: 128 };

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

/// The first document of a text, which is a map or empty.
pub(super) fn parse(text: &str) -> Result<Node> {
    let mut events = Events::new(text, LIMITS)?;
    let mut anchors = BTreeMap::<usize, Node>::new();
    // A stack of unfinished lists and maps: the anchor ID (0 for none) and the children so far.
    let mut open = Vec::<(usize, Vec<Node>)>::new();
    let mut root = Node::Null;
    loop {
        let event = events.next()?;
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
                let (anchor, nodes) = open.pop().unwrap_or_default();
                let is_map = event == Event::MappingEnd;
                (anchor, if is_map { map(&nodes) } else { Node::List(nodes.into()) })
            }
            _ => continue,
        };
        anchors.insert(anchor, finished.clone());
        match open.last_mut() {
            Some((_, children)) => children.push(finished),
            None => root = finished,
        }
    }
    match root {
        Node::Null | Node::Map(_) => Ok(root),
        _ => bail!("invalid YAML: it has no keys; does a no-break space follow a colon?"),
    }
}

fn scalar(text: &str, style: TScalarStyle) -> Node {
    let is_null = style == TScalarStyle::Plain && ["", "~", "null", "Null", "NULL"].contains(&text);
    if is_null { Node::Null } else { Node::Text(text.into()) }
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
        for (text, limit) in [(repeated, "4000000 values"), ("- ".repeat(10_000), "128 levels")] {
            let error = common::error::describe(parse(&text).err().unwrap());
            assert!(error.contains(limit), "{error}");
        }
    }
}
