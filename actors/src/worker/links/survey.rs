//! Chooses the pairs of nodes that a network probe tests, and finds the broken and slow links.

use std::collections::{BTreeMap, BTreeSet};

/// Two node indexes, the lower first. The same node twice stands for the links between its GPUs.
pub(super) type Pair = (usize, usize);

/// A link is slow below this fraction of a typical node's fastest link.
const SLOW_FRACTION: f64 = 0.25;

const MAX_RETEST_ROUNDS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Rate {
    /// Bytes per second of the slowest pair of ranks.
    pub(super) slowest: f64,
    /// The pairs of ranks that shared the link.
    pub(super) pairs: usize,
}

/// The results so far, which are the same on all ranks.
#[derive(Debug, Default)]
pub(super) struct Survey {
    pub(super) links: BTreeMap<Pair, Result<Rate, String>>,
}

/// Up to `count` rounds of a round-robin tournament, from round `first` on. A node has at most one
/// partner in a round, and all rounds together have each pair once.
pub(super) fn tournament(nodes: usize, first: usize, count: usize) -> Vec<Vec<Pair>> {
    // The circle method: node `rounds` is the hub, and is a dummy if the number of nodes is odd.
    let rounds = nodes.next_multiple_of(2).saturating_sub(1);
    let round = |round: usize| {
        let mirrored = |by| ((round + by) % rounds, (round + rounds - by) % rounds);
        let pairs = (1..=rounds / 2).map(mirrored).chain([(round, rounds)]);
        pairs.map(|(a, b)| (a.min(b), a.max(b))).filter(|(_, b)| *b < nodes).collect()
    };
    (0..count.min(rounds)).map(|at| round((first % rounds + at) % rounds)).collect()
}

/// Packs links into rounds in which each node has one partner at most. Drops links that do not fit.
pub(super) fn rounds_for(links: impl IntoIterator<Item = Pair>) -> Vec<Vec<Pair>> {
    let mut rounds = vec![(BTreeSet::new(), Vec::new()); MAX_RETEST_ROUNDS];
    for (a, b) in links {
        if let Some((busy, round)) =
            rounds.iter_mut().find(|(busy, _)| !busy.contains(&a) && !busy.contains(&b))
        {
            busy.extend([a, b]);
            round.push((a, b));
        }
    }
    rounds.into_iter().map(|(_, round)| round).filter(|round| !round.is_empty()).collect()
}

impl Survey {
    /// A link keeps its best result.
    pub(super) fn record(&mut self, link: Pair, result: Result<Rate, String>) {
        let speed = |of: &Result<Rate, String>| of.as_ref().map_or(0.0, |rate| rate.slowest);
        if self.links.get(&link).is_none_or(|known| speed(known) < speed(&result)) {
            self.links.insert(link, result);
        }
    }

    pub(super) fn failed(&self) -> impl Iterator<Item = Pair> {
        self.links.iter().filter(|(_, result)| result.is_err()).map(|(link, _)| *link)
    }

    /// Links to test again. One failure proves nothing, unless it involves a node that has
    /// failed with several partners and passed with none.
    pub(super) fn doubtful(&self, noise: f64) -> Vec<Pair> {
        let mut passes_and_failures = BTreeMap::<usize, [usize; 2]>::new();
        for ((a, b), result) in self.links.iter().filter(|((a, b), _)| a != b) {
            for node in [a, b] {
                passes_and_failures.entry(*node).or_default()[usize::from(result.is_err())] += 1;
            }
        }
        let is_dead =
            |node| matches!(passes_and_failures.get(node), Some(&[0, failures]) if failures > 1);
        let failed = Vec::from_iter(self.failed());
        let unproven = failed.iter().filter(|(a, b)| !is_dead(a) && !is_dead(b));
        let slow = self.slow(noise);
        unproven.copied().chain(self.cross_checks(&slow)).chain(slow).collect()
    }

    /// Pairs each node that has only `slow` links with one that has a fast link, which shows the
    /// end that is at fault.
    fn cross_checks(&self, slow: &[Pair]) -> Vec<Pair> {
        let is_fast = |(link, result): &(&Pair, &Result<_, _>)| {
            link.0 != link.1 && result.is_ok() && !slow.contains(link)
        };
        let fast =
            BTreeSet::from_iter(self.links.iter().filter(is_fast).flat_map(|((a, b), _)| [*a, *b]));
        let suspects = BTreeSet::from_iter(slow.iter().flat_map(|(a, b)| [*a, *b]));
        let mut partners = fast.iter().cycle();
        let check = |node: &usize| {
            let others = partners.by_ref().take(fast.len());
            let mut links = others.map(|other| (*node.min(other), *node.max(other)));
            links.find(|link| !self.links.contains_key(link))
        };
        suspects.difference(&fast).filter_map(check).collect()
    }

    /// The slow links. Only links with equally many pairs of ranks are compared, since ranks may
    /// share a network card. A link faster than `noise` bytes per second is never slow.
    pub(super) fn slow(&self, noise: f64) -> Vec<Pair> {
        let rates = || {
            let between = self.links.iter().filter(|((a, b), _)| a != b);
            between.filter_map(|(link, result)| Some((*link, *result.as_ref().ok()?)))
        };
        let mut fastest = BTreeMap::<usize, BTreeMap<usize, f64>>::new();
        for ((a, b), rate) in rates() {
            for node in [a, b] {
                let best = fastest.entry(rate.pairs).or_default().entry(node).or_default();
                *best = best.max(rate.slowest);
            }
        }
        let median = |(pairs, nodes): (usize, BTreeMap<usize, f64>)| {
            let mut rates = Vec::from_iter(nodes.into_values());
            rates.sort_by(f64::total_cmp);
            (pairs, rates[rates.len() / 2])
        };
        let typical: BTreeMap<_, _> = fastest.into_iter().map(median).collect();
        let slow = rates()
            .filter(|(_, rate)| rate.slowest < noise.min(SLOW_FRACTION * typical[&rate.pairs]));
        slow.map(|(link, _)| link).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A rate of 0 is a failure.
    fn survey(links: &[(Pair, f64)]) -> Survey {
        let mut survey = Survey::default();
        for &(link, slowest) in links {
            survey.record(
                link,
                (slowest > 0.0).then_some(Rate { slowest, pairs: 1 }).ok_or("".into()),
            );
        }
        survey
    }

    #[test]
    fn link_1_a_tournament_has_each_pair_once_and_each_node_once_in_a_round() {
        for nodes in 0..20 {
            let rounds = tournament(nodes, 7, usize::MAX);
            let pairs = BTreeSet::from_iter(rounds.iter().flatten());
            assert_eq!(pairs.len(), nodes * nodes.saturating_sub(1) / 2);
            assert_eq!(pairs.len(), rounds.iter().map(Vec::len).sum::<usize>());
            for round in rounds {
                let busy = BTreeSet::from_iter(round.iter().flat_map(|(a, b)| [a, b]));
                assert_eq!(busy.len(), nodes / 2 * 2);
            }
        }
        assert_eq!(tournament(64, 0, 3).len(), 3);
    }

    #[test]
    fn link_1_one_failure_is_tested_again_and_a_dead_node_is_not() {
        let dead = survey(&[((0, 1), 9.0), ((0, 2), 0.0), ((1, 2), 0.0)]);
        assert_eq!(dead.doubtful(f64::MAX), []);
        let mut once = survey(&[((0, 1), 9.0), ((0, 2), 0.0), ((1, 2), 9.0)]);
        assert_eq!(rounds_for(once.doubtful(f64::MAX)), [[(0, 2)]]);
        once.record((0, 2), Ok(Rate { slowest: 9.0, pairs: 1 }));
        assert_eq!(once.failed().count(), 0);
    }

    #[test]
    fn link_1_both_ends_of_a_slow_link_are_tested_with_other_nodes() {
        let round = survey(&[((0, 1), 100.0), ((2, 3), 1.0)]);
        assert_eq!(rounds_for(round.doubtful(f64::MAX)), [vec![(0, 2), (1, 3)], vec![(2, 3)]]);
    }

    #[test]
    fn link_1_a_slow_link_is_compared_with_its_like() {
        let mut three = survey(&[((0, 1), 100.0), ((0, 2), 20.0), ((1, 2), 30.0), ((0, 0), 900.0)]);
        assert_eq!(three.slow(f64::MAX), [(0, 2)]);
        assert_eq!(three.slow(10.0), []);
        // Eight pairs share the card that one pair has to itself.
        three.links.insert((0, 2), Ok(Rate { slowest: 12.5, pairs: 8 }));
        assert_eq!(three.slow(f64::MAX), []);
    }
}
