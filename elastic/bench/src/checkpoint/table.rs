//! The figures of a folder, against the targets.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;

use serde::Serialize;

use super::TORCH_SAVES;
use crate::figures::spread;

/// Memory that a save may need beyond the state and the staging buffers.
const MEMORY_LIMIT: u64 = 64 << 20;
/// Seconds that the clock cannot tell apart.
const CLOCK: f64 = 1e-9;
/// Bytes read for a byte that was asked for.
const READ_LIMIT: f64 = 1.1;

/// Seconds of all rounds, by what was done.
#[derive(Default)]
pub(super) struct Figures {
    seconds: BTreeMap<String, Vec<f64>>,
    /// The most bytes read for a byte that was asked for.
    pub(super) read_ratio: f64,
    /// Bytes at the peak of a save.
    pub(super) extra_memory: u64,
}

impl Figures {
    pub(super) fn add(&mut self, name: &str, seconds: f64) {
        self.seconds.entry(name.to_owned()).or_default().push(seconds);
    }

    fn median(&self, name: &str) -> Option<f64> {
        let [median, ..] = spread(self.seconds.get(name)?);
        Some(median)
    }

    /// The smallest of these medians.
    fn best(&self, names: &[&str]) -> Option<f64> {
        names.iter().filter_map(|name| self.median(name)).min_by(f64::total_cmp)
    }
}

/// What was measured in a folder.
#[derive(Serialize)]
pub(super) struct Place {
    dir: String,
    bytes: u64,
    rows: Vec<Row>,
    read_ratio: f64,
    extra_memory: u64,
    /// Seconds of every round.
    seconds: BTreeMap<String, Vec<f64>>,
}

/// Medians, in seconds.
#[derive(Serialize)]
struct Row {
    name: &'static str,
    elastic: f64,
    torch: Option<f64>,
    /// With PyTorch's fastest settings, where it has any. The target does not depend on it.
    torch_tuned: Option<f64>,
    raw: Option<f64>,
    target: Option<f64>,
}

impl Place {
    pub(super) fn new(dir: &Path, bytes: u64, figures: Figures) -> Self {
        let best_save = figures.best(&["torch save, 1 thread", "torch save, 2 threads"]);
        let tuned = |name| match name {
            "save" => figures.best(&TORCH_SAVES.map(|(.., name)| name)),
            "async" => figures.best(&["torch async", "torch async, cached"]),
            _ => None,
        };
        let row = |name, torch: Option<f64>, raw: Option<&str>, times: f64, share: f64| {
            let raw = raw.and_then(|raw| figures.median(raw));
            // The easier of the two is the target, as far as there is one.
            let limits = [torch.map(|torch| torch / times), raw.map(|raw| raw / share)];
            Some(Row {
                name,
                elastic: figures.median(name)?,
                torch,
                torch_tuned: tuned(name),
                raw,
                target: limits.into_iter().flatten().max_by(f64::total_cmp),
            })
        };
        let torch = |name: &str| figures.median(name);
        let reshard = |name: &'static str| {
            let raw = format!("{name}, raw read");
            row(name, torch(&format!("torch {name}")), Some(&raw), 1.5, 0.8)
        };
        let rows = [
            row("save", best_save, Some("raw write"), 1.5, 0.9),
            row("load", torch("torch load"), Some("raw read"), 1.5, 0.8),
            reshard("reshard 4 to 2"),
            reshard("reshard 2 to 3"),
            row("async", torch("torch async"), None, 2.0, 1.0),
        ];
        Self {
            dir: dir.display().to_string(),
            bytes,
            rows: rows.into_iter().flatten().collect(),
            read_ratio: figures.read_ratio,
            extra_memory: figures.extra_memory,
            seconds: figures.seconds,
        }
    }
}

/// The table of a folder.
pub(super) fn text(place: &Place, mebibytes: u64, rounds: u32) -> String {
    let mut text = format!("{}: {mebibytes} MiB of fp32, medians of {rounds}\n", place.dir);
    let header = ["", "elastic", "", "PyTorch", "tuned", "raw", "target", ""];
    let mut line = |cells: [&str; 8]| {
        // Writing into a string does not fail.
        let _ = writeln!(
            text,
            "  {:<16}{:>10}{:>12}{:>10}{:>10}{:>10}{:>10}  {}",
            cells[0], cells[1], cells[2], cells[3], cells[4], cells[5], cells[6], cells[7]
        );
    };
    line(header);
    let seconds = |value: f64| format!("{value:.3} s");
    let optional = |value: Option<f64>| value.map_or_else(|| "-".to_owned(), seconds);
    for row in &place.rows {
        let name = if row.name == "async" { "async blocks" } else { row.name };
        let speed = format!("{:.2} GB/s", place.bytes as f64 / 1e9 / row.elastic);
        let met = match row.target {
            Some(target) if row.elastic <= target + CLOCK => "met",
            Some(_) => "missed",
            None => "",
        };
        let elastic = seconds(row.elastic);
        let (torch, raw, target) = (optional(row.torch), optional(row.raw), optional(row.target));
        line([name, &elastic, &speed, &torch, &optional(row.torch_tuned), &raw, &target, met]);
    }
    let met = |good: bool| if good { "met" } else { "missed" };
    let _ = writeln!(
        text,
        "  resharding read {:.3} times the bytes needed (at most {READ_LIMIT}: {})\n  \
           a save needed {:.1} MiB more memory at its peak (at most {}: {})",
        place.read_ratio,
        met(place.read_ratio <= READ_LIMIT),
        place.extra_memory as f64 / f64::from(1 << 20),
        MEMORY_LIMIT >> 20,
        met(place.extra_memory <= MEMORY_LIMIT),
    );
    let _ = writeln!(text, "  {:<32}{:>10}{:>10}{:>10}", "", "median", "min", "max");
    for (name, rounds) in &place.seconds {
        let [median, min, max] = spread(rounds).map(seconds);
        let _ = writeln!(text, "  {name:<32}{median:>10}{min:>10}{max:>10}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a row meets its target when the other two take so long.
    #[track_caller]
    fn check(save: f64, torch: f64, raw: f64, expected: &str) {
        let mut figures = Figures::default();
        for (name, seconds) in [
            ("save", save),
            ("torch save, 1 thread", 9.0),
            ("torch save, 2 threads", torch),
            ("raw write", raw),
        ] {
            [0.0, seconds, 100.0].iter().for_each(|&seconds| figures.add(name, seconds));
        }
        let text = text(&Place::new(Path::new("/x"), 1 << 30, figures), 1024, 3);
        let line = text.lines().find(|line| line.contains("save  ")).unwrap_or_default();
        assert!(line.ends_with(expected), "{text}");
    }

    #[test]
    fn the_easier_of_two_targets_counts() {
        check(0.4, 0.6, 0.3, "  met");
        check(0.5, 0.6, 0.46, "  met");
        check(0.5, 0.6, 0.3, "  missed");
    }

    #[test]
    fn the_table_has_the_fastest_settings_and_the_spread() {
        let mut figures = Figures::default();
        for (name, seconds) in [
            ("save", 1.0),
            ("torch save, 1 thread", 6.0),
            ("torch save, 2 threads, no CRC", 3.0),
            ("async", 1.0),
            ("torch async", 4.0),
            ("torch async, cached", 1.5),
        ] {
            [9.0, seconds, 0.5].iter().for_each(|&seconds| figures.add(name, seconds));
        }
        let text = text(&Place::new(Path::new("/x"), 1_000_000_000, figures), 1024, 3);
        let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
        for line in [
            "save 1.000 s 1.00 GB/s 6.000 s 3.000 s - 4.000 s met",
            "async blocks 1.000 s 1.00 GB/s 4.000 s 1.500 s - 2.000 s met",
            "torch async, cached 1.500 s 0.500 s 9.000 s",
        ] {
            assert!(words.contains(line), "{text}");
        }
    }
}
