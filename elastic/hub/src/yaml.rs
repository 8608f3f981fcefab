//! Parses a YAML file, within limits on its size.

use std::{collections::BTreeMap, str::Chars};

use anyhow::{Result, anyhow, bail, ensure};
use yaml_rust2::{Event, Yaml, YamlLoader, parser::Parser};

/// The files of Accelerate and LitGPT have a few hundred values, three levels deep.
const LIMITS: Size = Size { bytes: 1 << 20, values: 10_000, depth: 32 };

/// The only document of a file.
pub fn load(text: &str) -> Result<Yaml> {
    // The loader copies aliases and recurses, so the limits are checked first.
    let mut events = Events::new(text, LIMITS)?;
    while events.next()? != Event::StreamEnd {}
    let mut documents = YamlLoader::load_from_str(text).map_err(|error| invalid(text, &error))?;
    documents.retain(|document| !matches!(document, Yaml::Null | Yaml::BadValue));
    ensure!(documents.len() == 1, "expected one YAML document, found {}", documents.len());
    Ok(documents.remove(0))
}

fn invalid(text: &str, error: &yaml_rust2::ScanError) -> anyhow::Error {
    // Text that is copied from a web page may have no-break spaces.
    let line = text.lines().take(error.marker().line()).position(|line| line.contains('\u{a0}'));
    let hint = line.map(|index| format!("; line {} has a no-break space (U+00A0)", index + 1));
    anyhow!("invalid YAML: {error}{}", hint.unwrap_or_default())
}

/// The size of some YAML, with its aliases expanded.
#[derive(Clone, Copy, Default)]
pub(crate) struct Size {
    pub(crate) bytes: usize,
    pub(crate) values: usize,
    pub(crate) depth: usize,
}

/// A parser that fails once the YAML exceeds a size.
pub(crate) struct Events<'a> {
    text: &'a str,
    parser: Parser<Chars<'a>>,
    limits: Size,
    total: Size,
    /// A stack of unfinished lists and maps: the anchor ID (0 for none) and the size so far.
    open: Vec<(usize, Size)>,
    anchors: BTreeMap<usize, Size>,
}

impl<'a> Events<'a> {
    pub(crate) fn new(text: &'a str, limits: Size) -> Result<Self> {
        ensure!(text.len() <= limits.bytes, "the YAML is larger than {} bytes", limits.bytes);
        Ok(Self {
            text,
            parser: Parser::new_from_str(text),
            limits,
            total: Size::default(),
            open: Vec::new(),
            anchors: BTreeMap::new(),
        })
    }

    pub(crate) fn next(&mut self) -> Result<Event> {
        let (event, place) =
            self.parser.next_token().map_err(|error| invalid(self.text, &error))?;
        let finished = match event {
            Event::Scalar(ref text, _, anchor, _) => {
                Some((anchor, Size { bytes: text.len(), values: 1, depth: 0 }))
            }
            Event::Alias(anchor) => {
                Some((0, self.anchors.get(&anchor).copied().unwrap_or_default()))
            }
            Event::SequenceStart(anchor, _) | Event::MappingStart(anchor, _) => {
                self.open.push((anchor, Size { bytes: 0, values: 1, depth: 1 }));
                None
            }
            Event::SequenceEnd | Event::MappingEnd => self.open.pop(),
            _ => None,
        };
        let (anchor, size) = finished.unwrap_or_default();
        self.anchors.insert(anchor, size);
        let depth = self.open.len() + size.depth;
        let parent = self.open.last_mut().map_or(&mut self.total, |(_, parent)| parent);
        parent.bytes += size.bytes;
        parent.values += size.values;
        parent.depth = parent.depth.max(size.depth + 1);
        let limits = [
            (parent.bytes, self.limits.bytes, "bytes"),
            (parent.values, self.limits.values, "values"),
            (depth, self.limits.depth, "levels of nesting"),
        ];
        if let Some((_, limit, what)) = limits.into_iter().find(|(found, limit, _)| found > limit) {
            bail!(
                "line {}: the YAML has more than {limit} {what}, counting what aliases repeat",
                place.line()
            );
        }
        Ok(event)
    }
}
