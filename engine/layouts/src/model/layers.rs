//! Sets of layers, written as indexes and Python slices: `3:`, `1::2` or `0,4`.

use std::collections::BTreeSet;

pub(super) const ALL: &str = "0:";

/// Parses a set of layers for a model with `count` layers. `None` if `text` is invalid.
pub(super) fn parse(text: &str, count: usize) -> Option<BTreeSet<usize>> {
    let mut layers = BTreeSet::new();
    for item in text.split(',').filter(|item| !item.trim().is_empty()) {
        let fields: Vec<_> = item.splitn(3, ':').map(str::trim).collect();
        let field = |at: usize, default: usize| match fields.get(at) {
            None | Some(&"") => Some(default),
            Some(number) => number.parse().ok(),
        };
        if fields.len() == 1 {
            layers.insert(field(0, 0).filter(|layer| *layer < count)?);
        } else {
            let step = field(2, 1).filter(|step| *step > 0)?;
            layers.extend((field(0, 0)?..field(1, count)?.min(count)).step_by(step));
        }
    }
    Some(layers)
}

/// The canonical text of the layers that are `chosen`.
pub(super) fn text(count: usize, chosen: impl Fn(usize) -> bool) -> String {
    let layers: Vec<_> = (0..count).filter(|layer| chosen(*layer)).collect();
    match layers[..] {
        [first, ..] if first + layers.len() == count => format!("{first}:"),
        [first, next, ..] if (first..count).step_by(next - first).eq(layers.iter().copied()) => {
            format!("{first}::{}", next - first)
        }
        _ => layers.iter().map(usize::to_string).collect::<Vec<_>>().join(","),
    }
}

/// The text of all layers but every `period`th.
pub(super) fn all_but_every(count: usize, period: usize) -> String {
    text(count, |layer| !(layer + 1).is_multiple_of(period))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_set_has_a_text_that_means_it() {
        for bits in 0..64 {
            let chosen = |layer: usize| (bits >> layer) & 1 == 1;
            let layers = (0..6).filter(|layer| chosen(*layer)).collect();
            assert_eq!(parse(&text(6, chosen), 6), Some(layers));
        }
        assert_eq!(parse(":2, 3:99:2", 6), Some([0, 1, 3, 5].into()));
        for invalid in ["6", "-1", "::0", "1:2:3:4", "all"] {
            assert_eq!(parse(invalid, 6), None, "{invalid}");
        }
    }
}
