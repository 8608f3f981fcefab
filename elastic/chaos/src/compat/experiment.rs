//! The stable API for running and shrinking scenarios. It converts to and from `live`, the internal
//! types that do the work.

use std::{collections::BTreeMap, fmt, path::Path};

use serde::{Serialize, Serializer};

use super::{
    scenario::{Kind, Phase, Scenario},
    scenario_ext::{KindExt, PhaseExt, ScenarioExt},
};
use crate::{Check, Error, Experiment, Verdict, scenario::Node, unstable as live};

/// The result of an experiment.
#[derive(Clone, Debug, Serialize)]
pub struct Outcome {
    /// `Fail` if any check failed, `Skipped` if the faults that were asked for did not take effect
    /// or a check lacks evidence, and otherwise `Pass`.
    pub verdict: Verdict,
    /// The guarantees.
    pub checks: Vec<Check>,
    /// The faults, in the order of the scenario.
    pub faults: Vec<Injected>,
    /// Useful over available node time, from the first step to the last recovery.
    pub goodput: f64,
    /// The length of that period in seconds.
    pub duration_s: f64,
    /// The last step.
    pub steps: u64,
    /// Restores in that period, counted by the source of the state, such as `checkpoint`.
    pub recoveries: BTreeMap<String, usize>,
    /// The scenario's seed.
    pub seed: u64,
    /// The scenario with the nodes that were hit. [`ScenarioExt::replay`] also has the faults that
    /// this type cannot express.
    #[serde(skip)]
    pub replay: Scenario,
}

impl Experiment {
    /// Runs the job in `run` and `reference` below `folder`, which must be absolute and have
    /// neither. Also writes `scenario.toml` there. No process is left behind.
    /// Fails if there is no verdict.
    pub fn run(&self, scenario: &Scenario, folder: &Path) -> Result<Outcome, Error> {
        self.run_ext(&scenario.into(), folder, None)
    }

    /// [`Self::run`] for a scenario with any faults. With the URL of an unused prefix as `bucket`,
    /// the checkpoints go to `run` and `reference` below it. Fails if there is no verdict.
    pub fn run_ext(
        &self,
        scenario: &ScenarioExt,
        folder: &Path,
        bucket: Option<&str>,
    ) -> Result<Outcome, Error> {
        let outcome = live::run(self, &scenario.to_live(), folder, bucket)?;
        let results = scenario.faults.iter().zip(outcome.faults);
        let faults: Vec<_> =
            results.map(|(fault, result)| Injected::new(fault.kind, fault.phase, result)).collect();
        Ok(Outcome {
            verdict: outcome.verdict,
            checks: outcome.checks,
            replay: scenario.replay(&faults).base(),
            faults,
            goodput: outcome.goodput,
            duration_s: outcome.duration_s,
            steps: outcome.steps,
            recoveries: outcome.recoveries,
            seed: outcome.seed,
        })
    }
}

/// The result of injecting one fault.
#[derive(Clone, Debug, Default)]
pub struct Injected {
    /// Its kind. Faults that [`Kind`] lacks have the closest one: see [`Self::kind_ext`].
    pub kind: Kind,
    /// The node that it hit.
    pub node: Option<Node>,
    /// The phase that it waited for, if [`Phase`] has it: see [`Self::phase_ext`].
    pub phase: Option<Phase>,
    /// When it fired, in seconds since the first step.
    pub at_s: Option<f64>,
    /// When it fired, in microseconds since the Unix epoch, as in the nodes' logs.
    pub timestamp: Option<u64>,
    /// Steps completed by then.
    pub step: Option<u64>,
    /// Whether there is evidence that it reached the job.
    pub took_effect: bool,
    /// That evidence, or why there is none.
    pub detail: String,
    /// The exact kind, if [`Kind`] has no variant for it. Likewise `added_phase` for [`Phase`].
    added_kind: Option<KindExt>,
    added_phase: Option<PhaseExt>,
}

impl Injected {
    fn new(kind: KindExt, phase: Option<PhaseExt>, result: live::Injected) -> Self {
        Self {
            kind: Kind::closest(result.kind),
            node: result.node,
            phase: result.phase.and_then(Phase::from_live),
            at_s: result.at_s,
            timestamp: result.timestamp,
            step: result.step,
            took_effect: result.took_effect,
            detail: result.detail,
            added_kind: Some(kind).filter(|kind| !matches!(kind, KindExt::Base(_))),
            added_phase: phase.filter(|phase| !matches!(phase, PhaseExt::Base(_))),
        }
    }

    /// Its exact kind.
    #[must_use]
    pub fn kind_ext(&self) -> KindExt {
        self.added_kind.unwrap_or(KindExt::Base(self.kind))
    }

    /// The phase that it waited for.
    #[must_use]
    pub fn phase_ext(&self) -> Option<PhaseExt> {
        self.added_phase.or(self.phase.map(PhaseExt::Base))
    }

    pub(super) fn to_live(&self) -> live::Injected {
        let phase = self.phase_ext().map(PhaseExt::to_live);
        live::Injected {
            node: self.node,
            at_s: self.at_s,
            timestamp: self.timestamp,
            step: self.step,
            took_effect: self.took_effect,
            detail: self.detail.clone(),
            ..live::Injected::new(&live::Fault::new(self.kind_ext().to_live(), phase))
        }
    }
}

impl Serialize for Injected {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.to_live().serialize(serializer)
    }
}

impl fmt::Display for Injected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_live().fmt(f)
    }
}

/// Removes ever smaller groups of faults for as long as the scenario `fails`.
/// Stops at the first error of `fails`.
pub fn shrink<E>(
    scenario: Scenario,
    mut fails: impl FnMut(&Scenario) -> Result<bool, E>,
) -> Result<Scenario, E> {
    Ok(shrink_ext((&scenario).into(), |smaller| fails(&smaller.base()))?.base())
}

/// [`shrink`] for a scenario with any faults. Stops at the first error of `fails`.
pub fn shrink_ext<E>(
    scenario: ScenarioExt,
    mut fails: impl FnMut(&ScenarioExt) -> Result<bool, E>,
) -> Result<ScenarioExt, E> {
    let smallest =
        live::shrink(scenario.to_live(), |smaller| fails(&ScenarioExt::from_derived(smaller)))?;
    Ok(ScenarioExt::from_derived(&smallest))
}
