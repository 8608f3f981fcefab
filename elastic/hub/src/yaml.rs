//! Parses a YAML file, within limits on its size.

use std::collections::BTreeMap;

use anyhow::{Result, anyhow, bail, ensure};
use yaml_rust2::{Event, Yaml, YamlLoader, parser::Parser};

/// The files of Accelerate and LitGPT have a few hundred values, three levels deep.
const MAX_BYTES: usize = 1 << 20;
const MAX_VALUES: usize = 10_000;
const MAX_DEPTH: usize = 32;

/// The only document of a file.
pub fn load(text: &str) -> Result<Yaml> {
    check_size(text)?;
    let mut documents = YamlLoader::load_from_str(text).map_err(|error| invalid(text, &error))?;
    documents.retain(|document| !matches!(document, Yaml::Null | Yaml::BadValue));
    ensure!(documents.len() == 1, "expected one YAML document, found {}", documents.len());
    Ok(documents.remove(0))
}

pub(crate) fn invalid(text: &str, error: &yaml_rust2::ScanError) -> anyhow::Error {
    // Text that is copied from a web page may have no-break spaces.
    let line = text.lines().take(error.marker().line()).position(|line| line.contains('\u{a0}'));
    let hint = line.map(|index| format!("; line {} has a no-break space (U+00A0)", index + 1));
    anyhow!("invalid YAML: {error}{}", hint.unwrap_or_default())
}

#[derive(Clone, Copy, Default)]
struct Size {
    bytes: usize,
    values: usize,
    depth: usize,
}

/// Checks the limits with aliases expanded, because the loader copies aliases and recurses.
fn check_size(text: &str) -> Result<()> {
    ensure!(text.len() <= MAX_BYTES, "the YAML is larger than {MAX_BYTES} bytes");
    let mut parser = Parser::new_from_str(text);
    let mut total = Size::default();
    // A stack of unfinished lists and maps: the anchor ID (0 for none) and the size so far.
    let mut open = Vec::<(usize, Size)>::new();
    let mut anchors = BTreeMap::new();
    loop {
        let (event, place) = parser.next_token().map_err(|error| invalid(text, &error))?;
        let finished = match event {
            Event::StreamEnd => return Ok(()),
            Event::Scalar(text, _, anchor, _) => {
                Some((anchor, Size { bytes: text.len(), values: 1, depth: 0 }))
            }
            Event::Alias(anchor) => Some((0, anchors.get(&anchor).copied().unwrap_or_default())),
            Event::SequenceStart(anchor, _) | Event::MappingStart(anchor, _) => {
                open.push((anchor, Size { bytes: 0, values: 1, depth: 1 }));
                None
            }
            Event::SequenceEnd | Event::MappingEnd => open.pop(),
            _ => None,
        };
        let (anchor, size) = finished.unwrap_or_default();
        anchors.insert(anchor, size);
        let depth = open.len() + size.depth;
        let parent = open.last_mut().map_or(&mut total, |(_, parent)| parent);
        parent.bytes += size.bytes;
        parent.values += size.values;
        parent.depth = parent.depth.max(size.depth + 1);
        let limits = [
            (parent.bytes, MAX_BYTES, "bytes"),
            (parent.values, MAX_VALUES, "values"),
            (depth, MAX_DEPTH, "levels of nesting"),
        ];
        if let Some((_, limit, what)) = limits.into_iter().find(|(found, limit, _)| found > limit) {
            bail!(
                "line {}: the YAML has more than {limit} {what}, counting what aliases repeat",
                place.line()
            );
        }
    }
}
