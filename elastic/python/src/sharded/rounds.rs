//! Chooses how many micro-batches share each all-gather and reduce-scatter.
//!
//! A round interleaves the script's code for several micro-batches, which changes the result if the
//! script has state that Python's `lanes` cannot switch. So a trial, which compares two
//! micro-batches alone and interleaved, precedes the first round and follows each integrity check.
//! A step that fails in larger rounds is repeated in smaller ones.
//!
//! A rank that has room to keep all units gathered needs no interleaving, and so no trial.

use std::time::Instant;

use job::{failure::FailureKind, report::SCRIPT_FAILED};
use job_types::Step;
use layouts::{
    cost::{Activations, Machine, Model, ScriptMemory},
    mesh::Mesh,
    stragglers::Workload,
};
use pyo3::FromPyObject;
use serde::{Deserialize, Serialize};
use shards::transfer::all_gather;
use transport::collective::{Communicator, GpuFault};

use super::Shards;
use crate::{
    exceptions::Task,
    failure::{Failure, failed},
    strategy::Strategy,
    trainer::{Result, ScriptTrainer},
};

/// Rounds are turned off if they raise an exception twice within so many steps.
const RECURRENCE: u64 = 16;
const KEEPS: &str = "each rank keeps the frozen weights";

/// The result of a trial, from Python. `kept` and `working` are the bytes of [`Activations`].
#[derive(Clone, FromPyObject, Serialize, Deserialize)]
pub(crate) struct RoundTrial {
    kept: u64,
    working: u64,
    is_out_of_memory: bool,
    /// Why the script cannot run in rounds.
    obstacle: Option<String>,
    /// The round has changed what later micro-batches compute.
    has_lasting_effect: bool,
}

/// What the job has learned about rounds. The ranks merge their findings before each step, so the
/// loss of a rank loses none.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Findings {
    /// The step after which the latest trial ran.
    tried: Option<Step>,
    /// The latest step that ran in rounds.
    used: Option<Step>,
    /// The latest step whose rounds raised an exception.
    raised: Option<Step>,
    is_off: bool,
    /// After running out of memory: the largest round, and the most shards that it applies to.
    limit: Option<(u32, u32)>,
    /// The most shards with which keeping the weights has run out of memory.
    too_few_shards: Option<u32>,
    activations: Activations,
}

#[derive(Default)]
pub(super) struct Sizing {
    findings: Findings,
    /// This generation's cost model. `None` if it can neither interleave nor keep weights gathered.
    costs: Option<(Model, Machine)>,
    /// If all weights fit gathered: a rank's peak bytes, and the configured limit of a round.
    kept: Option<(f64, u32)>,
    /// The size that this rank has last announced, and whether it kept the weights.
    shown: Option<(u32, bool)>,
}

struct Choice {
    /// The largest round that fits, and the largest that the job could use.
    size: u32,
    wanted: u32,
    /// A rank's estimated peak in rounds of `size`.
    bytes: f64,
    keeps: bool,
}

impl Findings {
    fn merge(self, other: Self) -> Self {
        Self {
            tried: self.tried.max(other.tried),
            used: self.used.max(other.used),
            raised: self.raised.max(other.raised),
            is_off: self.is_off || other.is_off,
            limit: self.limit.into_iter().chain(other.limit).min(),
            too_few_shards: self.too_few_shards.max(other.too_few_shards),
            activations: self.activations.max(other.activations),
        }
    }
}

impl Sizing {
    pub(super) fn enter(&mut self, mesh: Mesh) {
        self.costs = None;
        // Smaller shards leave more memory.
        self.findings.limit.take_if(|(_, shards)| mesh.shards > *shards);
        self.findings.too_few_shards.take_if(|shards| mesh.shards > *shards);
    }

    /// The script's `reported` sizes, updated with the measured activations and the round limit.
    pub(super) fn memory(&self, reported: ScriptMemory) -> ScriptMemory {
        let Findings { is_off, limit, activations, .. } = self.findings;
        let limit = if is_off { 1 } else { limit.map_or(u32::MAX, |(limit, _)| limit) };
        ScriptMemory { activations, max_round: reported.max_round.min(limit), ..reported }
    }

    /// `None` if this generation has no rounds.
    fn choose(&self, mesh: Mesh, workload: &Workload) -> Option<Choice> {
        let (model, machine) = self.costs.as_ref()?;
        let model =
            Model { script: model.script.map(|script| self.memory(script)), ..model.clone() };
        if let Some((bytes, limit)) = self.kept
            && self.findings.too_few_shards.is_none()
        {
            let limit = model.script.map_or(limit, |script| script.max_round.min(limit));
            let size = model.kept_round(mesh, workload, limit);
            return Some(Choice { size, wanted: size, bytes, keeps: true });
        }
        let bytes_without_rounds = model.memory(mesh, 1).total();
        let size = model.round_size(mesh, workload, machine.round_budget(bytes_without_rounds));
        let wanted = model.round_size(mesh, workload, u64::MAX);
        Some(Choice { size, wanted, bytes: model.memory(mesh, size).total(), keeps: false })
    }

    /// Records that keeping the weights gathered has run out of memory on this mesh.
    pub(super) fn stop_keeping(&mut self, mesh: Mesh) {
        self.findings.too_few_shards = Some(mesh.shards);
    }

    /// Halves the limit after a round of `size` has run out of memory, and returns it.
    pub(super) fn halve(&mut self, size: u32, mesh: Mesh) -> u32 {
        let limit = (size / 2).max(1);
        self.findings.limit = Some((limit, mesh.shards));
        limit
    }
}

impl ScriptTrainer<Shards> {
    /// At the start of a generation, works out whether it can interleave or keep weights gathered.
    pub(super) fn prepare_rounds(&mut self, mut model: Model, machine: Machine) {
        // All ranks must choose alike, also if their nodes have different sizes.
        model.run.node = machine.ranks;
        let limit = self.config.parallelism.fsdp_max_micro_batches.unwrap_or(u32::MAX);
        let kept = model.kept_memory(self.mesh, &machine).map(|memory| (memory.total(), limit));
        let has_rounds = model.script.is_some_and(|script| script.max_round > 1);
        let interleaves = has_rounds && model.max_round > 1 && self.mesh.shards > 1;
        let sizing = &mut self.strategy.sizing;
        sizing.costs = (interleaves || kept.is_some()).then_some((model, machine));
        sizing.kept = kept;
    }

    pub(super) fn set_keeping(&mut self, keeps: bool) -> Result<()> {
        if std::mem::replace(&mut self.strategy.keeps, keeps) != keeps {
            self.replica.keep_weights(keeps)?;
        }
        Ok(())
    }

    /// Divides the next step's micro-batches into the largest rounds that fit. Every rank calls it.
    pub(super) fn choose_round_size(
        &mut self,
        mesh: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<()> {
        if self.strategy.sizing.costs.is_none() {
            return Ok(());
        }
        let choose = |shards: &Shards| shards.sizing.choose(shards.mesh, &shards.workload);
        let findings = self.share_findings(mesh, deadline)?;
        let interleaves = |choice: Choice| choice.size > 1 && !choice.keeps;
        if findings.tried.is_none() && choose(&self.strategy).is_some_and(interleaves) {
            self.try_rounds(mesh, deadline)?;
        }
        let Some(Choice { size, wanted, bytes, keeps }) = choose(&self.strategy) else {
            return Ok(());
        };
        self.set_keeping(keeps)?;
        self.strategy.set_round_size(size);
        if size > 1 && !keeps {
            self.strategy.sizing.findings.used = Some(self.progress().step.next());
        }
        let is_notable = self.rank == 0 && (wanted > 1 || (keeps && self.mesh.shards > 1));
        if is_notable && self.strategy.sizing.shown.replace((size, keeps)) != Some((size, keeps)) {
            let mut text = match size {
                1 if keeps => KEEPS.to_owned(),
                _ if keeps => format!(
                    "{KEEPS}, and {size} micro-batches share each all-gather and reduce-scatter of \
                     the trained ones"
                ),
                1 => "each micro-batch has its own all-gathers".to_owned(),
                _ => format!("{size} micro-batches share each all-gather"),
            };
            if self.sizes.gpu.is_some() {
                text += &format!(", in an estimated {:.1} GB of each GPU", bytes / 1e9);
            }
            if size < wanted {
                text += ". More would not fit in memory";
            }
            self.replica.show(format!("elastic: note: {text}\n"))?;
        }
        Ok(())
    }

    /// Repeats the trial if a step has run in rounds since the last one. Every rank calls it.
    pub(super) fn retry_rounds(
        &mut self,
        mesh: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<()> {
        if self.strategy.sizing.costs.is_some() && self.mesh.shards > 1 {
            let findings = self.share_findings(mesh, deadline)?;
            if !findings.is_off && findings.used > findings.tried {
                self.try_rounds(mesh, deadline)?;
            }
        }
        Ok(())
    }

    fn share_findings(
        &mut self,
        mesh: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<Findings> {
        let step = self.progress().step;
        let own = &mut self.strategy.sizing.findings;
        // The job may have rolled back.
        own.tried = own.tried.map(|tried| tried.min(step));
        let all = all_gather(mesh, own, deadline).map_err(failed)?;
        *own = all.into_iter().fold(Findings::default(), Findings::merge);
        Ok(*own)
    }

    /// Each rank runs two micro-batches of its own, alone and as a round.
    fn try_rounds(&mut self, mesh: &mut dyn Communicator, deadline: Instant) -> Result<()> {
        let first = 2 * self.rank as u32;
        let own = Shards::run_together(self, deadline, |trainer| {
            let result = trainer.replica.try_round(first);
            trainer.note(Task::TryRound { first }, result)
        })?;
        self.settle(mesh, deadline)?;
        let all = all_gather(mesh, &own.flatten(), deadline).map_err(failed)?;
        if all.iter().flatten().any(|trial| trial.has_lasting_effect) {
            let why = format!(
                "{SCRIPT_FAILED}: a trial round has changed what it computes. It sets a global \
                 variable around a call of the model and restores it afterwards, which interleaved \
                 micro-batches mix up: set parallelism.fsdp_max_micro_batches = 1"
            );
            return Err(Failure::new(FailureKind::Script, why));
        }
        // If a rank could not run the trial now, the trial stays due.
        let Some(all) = all.into_iter().collect::<Option<Vec<_>>>() else { return Ok(()) };

        let step = self.progress().step;
        let sizing = &mut self.strategy.sizing;
        let before = sizing.findings.tried.replace(step);
        for RoundTrial { kept, working, .. } in all.iter().cloned() {
            sizing.findings.activations =
                sizing.findings.activations.max(Activations { kept, working });
        }
        let mut line = None;
        if let Some(obstacle) = all.iter().find_map(|trial| trial.obstacle.as_ref()) {
            sizing.findings.is_off = true;
            let affected = before.map_or(String::new(), |before| {
                format!(
                    ". The last trial, at step {before}, showed no difference, so steps {} to \
                     {step} may have other results than without rounds",
                    before.next()
                )
            });
            line = Some(turned_off(&format!("{obstacle}{affected}")));
        } else if all.iter().any(|trial| trial.is_out_of_memory) {
            sizing.halve(2, self.mesh);
            // Nothing was compared.
            sizing.findings.tried = before;
            line =
                Some("elastic: note: a round of 2 micro-batches does not fit in memory\n".into());
        }
        match line {
            Some(line) if self.rank == 0 => Ok(self.replica.show(line)?),
            _ => Ok(()),
        }
    }

    /// Returns whether the step must be repeated, in which case it has smaller rounds now, or no
    /// longer keeps its weights. Rounds of one then show whether an exception is the script's or a
    /// machine's. Every rank calls it.
    pub(super) fn shrink_failed_rounds(
        &mut self,
        mesh: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<bool> {
        let size = self.strategy.round_size;
        if size == 1 && !self.strategy.keeps {
            return Ok(false);
        }
        let raised = self.failed.as_ref().map(|failed| failed.raised.clone());
        // With a dead CUDA context, the worker may not survive the next collective.
        let has_dead_gpu = raised.is_some() && GpuFault::find().is_some();
        if let Some(raised) = raised.as_ref().filter(|raised| raised.check_gpu().is_err()) {
            self.show_exception()?;
            raised.check_gpu()?;
        }
        let all = all_gather(mesh, &(raised, has_dead_gpu), deadline).map_err(failed)?;
        let first =
            all.iter().enumerate().find_map(|(rank, (raised, _))| Some((rank, raised.as_ref()?)));
        let Some((rank, raised)) = first else { return Ok(false) };
        let is_out_of_memory = raised.is_out_of_memory;
        if all.iter().any(|(_, has_dead_gpu)| *has_dead_gpu) || (size == 1 && !is_out_of_memory) {
            return Ok(false);
        }

        let step = self.progress().step.next();
        let node = &self.node;
        let sizing = &mut self.strategy.sizing;
        let stops_keeping = is_out_of_memory && self.strategy.keeps;
        let (size, line) = if stops_keeping {
            sizing.stop_keeping(self.mesh);
            let text = format!(
                "node {node} ran out of memory in step {step}, so the ranks no longer keep the \
                 weights gathered"
            );
            (1, format!("elastic: note: {text}\n"))
        } else if is_out_of_memory {
            let half = sizing.halve(size, self.mesh);
            let text = format!(
                "a round of {size} micro-batches ran out of memory on node {node} in step {step}, \
                 so rounds now have at most {half}"
            );
            let choice = sizing.choose(self.mesh, &self.strategy.workload);
            (choice.map_or(1, |choice| choice.size), format!("elastic: note: {text}\n"))
        } else {
            let earlier = sizing.findings.raised.replace(step);
            sizing.findings.is_off |=
                earlier.is_some_and(|earlier| earlier < step && step.0 - earlier.0 <= RECURRENCE);
            let what = format!("a round raised {} on node {node} in step {step}", raised.summary);
            match sizing.findings.is_off {
                true => (1, turned_off(&format!("{what}, and an earlier one failed too"))),
                false => (1, format!("elastic: note: {what}, so that step runs without rounds\n")),
            }
        };
        if rank == self.rank {
            self.replica.show(line)?;
        }
        self.failed = None;
        self.replica.release()?;
        self.strategy.set_round_size(size);
        if stops_keeping {
            self.set_keeping(false)?;
            self.choose_round_size(mesh, deadline)?;
        }
        Ok(true)
    }
}

fn turned_off(why: &str) -> String {
    format!(
        "elastic: warning: from now on each micro-batch runs alone, without rounds, because {why}\n"
    )
}
