//! Measures the useful work of a run, from which `elastic chaos` computes its goodput.

use std::collections::{BTreeMap, BTreeSet};

use crate::local_job::Step;

/// The number of steps after `first` that were not rolled back, and the node-seconds of a median
/// step on the most nodes. Steps that overlap one of `faults` (start and end) or follow a save are
/// timed only if there are no others.
pub(crate) fn useful(
    steps: &[Step],
    first: u64,
    faults: &[(u64, u64)],
    saves: &BTreeSet<u64>,
) -> (u64, f64) {
    let mut lines: Vec<&Step> = steps.iter().collect();
    lines.sort_by_key(|line| line.seen);
    let last = lines.last().map_or(0, |line| line.step);
    // The last attempt at each step, by node.
    let mut kept: BTreeMap<u64, BTreeMap<usize, &Step>> = BTreeMap::new();
    for line in lines.into_iter().filter(|line| first < line.step && line.step <= last) {
        let attempt = kept.entry(line.step).or_default();
        attempt.retain(|_, other| other.generation == line.generation);
        attempt.insert(line.node, line);
    }
    // Step times by (undisturbed, number of nodes), so the last entry is the best sample.
    let mut times = BTreeMap::<(bool, usize), Vec<u64>>::new();
    for (nodes, line) in kept.values().flat_map(|all| all.values().map(|line| (all.len(), line))) {
        // A step ends at the time `seen`, and began `micros` earlier.
        let overlaps = |&(from, to): &(u64, u64)| from < line.seen && line.seen < to + line.micros;
        let is_disturbed = saves.contains(&(line.step - 1)) || faults.iter().any(overlaps);
        times.entry((!is_disturbed, nodes)).or_default().push(line.micros);
    }
    let Some(((_, nodes), mut times)) = times.pop_last() else { return (0, 0.0) };
    times.sort_unstable();
    (kept.len() as u64, nodes as f64 * times[times.len() / 2] as f64 / 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redone_stalled_and_idle_time_is_not_useful() {
        const S: u64 = 1_000_000;
        // Nodes, generation, step, end and length in seconds.
        let attempts = [
            (2, 1, 1, 1, 1),
            (2, 1, 2, 2, 1),
            (2, 1, 3, 7, 5),  // paused
            (2, 1, 4, 10, 3), // after a save
            (2, 1, 5, 11, 1), // rolled back
            (1, 2, 5, 20, 3),
        ];
        let lines = attempts.into_iter().flat_map(|(nodes, generation, step, end, length)| {
            (0..nodes).map(move |node| Step {
                node,
                seen: end * S,
                generation,
                step,
                loss: None,
                micros: length * S,
            })
        });
        let useful = useful(&lines.collect::<Vec<_>>(), 1, &[(3 * S, 6 * S)], &[3].into());
        assert_eq!(useful, (4, 2.0));
    }
}
