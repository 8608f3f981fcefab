//! A scenario: read from a file, or drawn at random.

use std::{path::Path, time::Duration};

use serde::{Deserialize, Serialize};
use toml::Spanned;

use super::{MAX_NODES, Node, Time, fault::Fault, kind::Kind};
use crate::{Injected, Random};

/// A schedule of faults to inject into a job.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Scenario {
    /// Nodes at the start.
    pub nodes: usize,
    /// Chooses the node of faults that name none.
    pub seed: u64,
    /// When to end, counted from the first step. By default, after the last fault.
    pub duration: Option<Time>,
    /// Faults fire in order, and each waits until the job has made progress since the one before.
    pub paced: bool,
    /// The faults.
    #[serde(rename = "fault")]
    pub faults: Vec<Fault>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ScenarioFile {
    nodes: Option<Spanned<usize>>,
    #[serde(default)]
    seed: u32,
    duration: Option<Time>,
    #[serde(default)]
    paced: bool,
    #[serde(default)]
    fault: Vec<Spanned<Fault>>,
}

impl Scenario {
    /// Reads a scenario. `nodes` replaces its number of nodes. An error names the line and the
    /// cause.
    pub fn read(path: &Path, nodes: Option<usize>) -> Result<Self, String> {
        Self::parse(&crate::text::read(path)?, nodes)
            .map_err(|(line, why)| format!("{}, line {line}: {why}", path.display()))
    }

    fn parse(text: &str, nodes: Option<usize>) -> Result<Self, (usize, String)> {
        let at = |offset: usize, why: String| {
            (1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count(), why)
        };
        let file: ScenarioFile = toml::from_str(text)
            .map_err(|error| at(error.span().unwrap_or_default().start, error.message().into()))?;
        let nodes = nodes.map(|nodes| (nodes, 0));
        let (nodes, offset) = (nodes.or(file.nodes.map(|n| (*n.get_ref(), n.span().start))))
            .ok_or_else(|| {
                at(0, "the number of nodes is missing: set `nodes` or --nodes".into())
            })?;
        if !(1..=MAX_NODES).contains(&nodes) {
            return Err(at(offset, format!("nodes = {nodes} must be 1 to {MAX_NODES}")));
        }
        if file.fault.is_empty() && file.duration.is_none() {
            return Err(at(0, "the scenario is empty: add a [[fault]]".into()));
        }
        let faults = file.fault.iter().map(|fault| fault.get_ref().clone()).collect();
        let seed = file.seed.into();
        let scenario = Self { nodes, seed, duration: file.duration, paced: file.paced, faults };
        let capacity = scenario.capacity();
        for fault in &file.fault {
            fault.get_ref().check(capacity).map_err(|why| at(fault.span().start, why))?;
        }
        Ok(scenario)
    }

    /// A paced scenario with `count` faults, `every` apart. It goes through `kinds` in shuffled
    /// rounds. One extra node is added and removed in turns. A disk or bucket fault in a phase
    /// that does not recur in training, such as the final save, is not drawn: it is added once.
    #[must_use]
    pub fn random(nodes: usize, seed: u64, kinds: &[Fault], every: Duration, count: usize) -> Self {
        let (mut faults, kinds): (Vec<_>, Vec<_>) =
            kinds.iter().cloned().partition(Fault::is_one_off);
        let mut random = Random::from(seed);
        let mut round = Vec::new();
        let mut has_extra_node = false;
        let draw = |number: u32| {
            if round.is_empty() {
                round = kinds.clone();
                random.shuffle(&mut round);
            }
            let mut fault = Fault { at: Some(Time(every * number)), ..round.pop()? };
            if matches!(fault.kind, Kind::AddNode | Kind::RemoveNode) {
                has_extra_node = !has_extra_node;
                fault.kind = if has_extra_node { Kind::AddNode } else { Kind::RemoveNode };
                fault.node = Some(Node(nodes));
            }
            Some(fault)
        };
        faults.extend((1..=count as u32).filter_map(draw));
        Self { nodes, seed, duration: None, paced: true, faults }
    }

    /// The most nodes that may run at once.
    #[must_use]
    pub fn capacity(&self) -> usize {
        let added = self.faults.iter().filter(|fault| fault.kind == Kind::AddNode);
        let named = added.clone().filter_map(|fault| Some(fault.node?.0 + 1));
        named.fold(self.nodes, usize::max) + added.filter(|fault| fault.node.is_none()).count()
    }

    /// Writes the file that [`Self::read`] takes.
    pub fn write(&self, path: &Path) -> Result<(), String> {
        let text = toml::to_string(self).map_err(std::io::Error::other);
        text.and_then(|text| std::fs::write(path, text))
            .map_err(|error| format!("cannot write {}: {error}", path.display()))
    }

    /// Returns the scenario with each fault pinned to the node that it hit in `results`.
    #[must_use]
    pub fn replay(&self, results: &[Injected]) -> Self {
        let mut replay = self.clone();
        for (fault, result) in replay.faults.iter_mut().zip(results) {
            fault.node = result.node.filter(|_| fault.kind.has_node());
        }
        replay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_gives_one_scenario_which_survives_its_file() {
        let kinds = ["kill-node", "slow@saving", "add-node", "bucket-hang@final-saving:8s"];
        let kinds = kinds.map(|kind| kind.parse().unwrap());
        let draw = |seed| Scenario::random(3, seed, &kinds, Duration::from_millis(1500), 30);
        let scenario = draw(1);
        assert!(scenario == draw(1) && scenario.faults != draw(2).faults);
        assert_eq!(scenario.faults.iter().filter(|fault| fault.kind == Kind::Slow).count(), 10);
        assert_eq!(scenario.capacity(), 4);
        assert_eq!(scenario.faults.len(), 31);
        assert_eq!((&scenario.faults[0], kinds[3].lasts), (&kinds[3], "8".parse().ok()));
        assert_eq!(Scenario::parse(&toml::to_string(&scenario).unwrap(), None), Ok(scenario));
    }

    #[test]
    fn bad_scenarios_are_refused_with_line_and_cause() {
        for (fault, line, cause) in [
            ("kind = 'explode'", 6, "unknown variant `explode`"),
            ("kind = 'pause'\nat = 'soon'", 7, "\"soon\" must be a time"),
            ("kind = 'pause'\nat = -1", 7, "\"-1\" must be a time"),
            ("kind = 'pause'\nwhen = 1", 7, "unknown field `when`"),
            ("kind = 'pause'\nphase = 'lunch'", 7, "unknown variant `lunch`"),
            ("kind = 'pause'", 5, "no trigger"),
            ("kind = 'pause'\nphase = 'exporting'", 5, "is for disk and bucket faults"),
            ("kind = 'disk-full'\nphase = 'launching'\nat = 1", 5, "remove `at` and `step`"),
            ("kind = 1", 6, "expected a string"),
            ("at = 1", 5, "missing field `kind`"),
            ("kind = 'pause'\nat = 1\nnode = 'n4'", 5, "no node n4"),
            ("kind = 'kill-all'\nat = 1\nnode = 'n1'", 5, "kill-all takes no `node`"),
            ("kind = 'pause'\nat = 1\nsilent = true", 5, "pause takes no `silent`"),
            ("kind = 'slow'\nat = 1\nfactor = nan", 5, "factor = NaN"),
            ("kind = 'packet-loss'\nat = 1\nloss = 30", 5, "loss = 30 must be"),
            ("kind = 'network-down'\nat = 1\nnode = 'n1'", 5, "network-down takes no `node`"),
        ] {
            let text = format!("nodes = 3\n[[fault]]\nkind = 'slow'\nat = 0.5\n[[fault]]\n{fault}");
            let error = Scenario::parse(&text, None).unwrap_err();
            assert!(error.0 == line && error.1.contains(cause), "{fault}: {error:?}");
        }
    }
}
