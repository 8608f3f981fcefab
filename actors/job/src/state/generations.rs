//! Applies the commands of a generation to the state: its plan, its seal and its first step.

use job_types::{Generation, NodeId, Step, shares::Shares};
use layouts::mesh::Mesh;
use serde::{Deserialize, Serialize};

use super::{ChainLink, Phase, Standing};
use crate::{
    plan::{Plan, Purpose, Restore, Seal, Timestamp, WorkerRef},
    report::ResumeTiming,
    state::{JobState, PlanCause},
    vocabulary::Event,
};

/// The number of seals kept in `chain`: more than any message or save in flight can refer back to.
const CHAIN_LIMIT: usize = 4096;

/// The mesh that made the latest step, to which the job can go back (MEM-2).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastMesh {
    pub(crate) ranks: Vec<WorkerRef>,
    /// Its layout, if `sharding = "auto"` chose that.
    pub(crate) layout: Option<Mesh>,
}

impl JobState {
    pub(crate) fn accepts_plan(&self, plan: &Plan) -> bool {
        let fits_members = match &plan.shares {
            None => plan.members.is_empty(),
            Some(shares) => {
                !plan.members.is_empty()
                    && plan.members.len().is_multiple_of(shares.ranks())
                    && self.micro_batches.is_none_or(|frozen| frozen == shares.total())
            }
        };
        fits_members
            && self.is_going()
            && plan.era == self.era
            && plan.generation == self.generation().next()
            && plan.members.iter().all(|member| self.is_current(&member.worker))
    }

    pub(super) fn plan(&mut self, mut plan: Plan) -> Option<Vec<Event>> {
        let (shards, cause) = (plan.shards.take(), plan.cause);
        let is_excused = std::mem::take(&mut plan.is_excused);
        if !self.accepts_plan(&plan) {
            return None;
        }
        self.micro_batches = self.micro_batches.or(plan.shares.as_ref().map(Shares::total));
        self.committed = self.committed.max(plan.reached);
        self.count_failure(&plan);
        if cause == Some(PlanCause::LostMachine) {
            self.count_lost_machine(&plan);
        }
        self.incidents.plan(&plan, self.committed);
        if plan.members.is_empty() {
            self.record_wait();
        }
        self.reset_for_plan(&plan);
        let mut events = vec![planned(&plan)];
        let at = plan.at;
        self.plan = Some(plan);
        self.seal = None;
        events.extend(shards.and_then(|shards| self.choose_layout(shards)));
        if let Some(cause) = cause {
            self.record_cause(cause);
        }
        if is_excused {
            self.excuse(at);
        }
        Some(events)
    }

    /// The sizes of the last mesh and of a larger one that is to train, until that has made a step.
    #[must_use]
    pub fn growth(&self) -> Option<(u32, u32)> {
        let (last, next) = (self.last_mesh.as_ref()?.ranks.len(), self.sealed_members.len());
        (next > last && !self.sealed_to_save).then_some((last as u32, next as u32))
    }

    /// Whether the newest sealed generation only saves.
    #[must_use]
    pub fn is_sealed_to_save(&self) -> bool {
        self.sealed_to_save
    }

    /// The ranks of a new plan whose shards get a copy on the other ranks.
    fn ranks_handing_over(&self, plan: &Plan) -> Vec<u32> {
        let ranks_of = |selects: &dyn Fn(&NodeId) -> bool| {
            let ranks = (0..).zip(&plan.members);
            Vec::from_iter(ranks.filter(|(_, of)| selects(&of.worker.node)).map(|(rank, _)| rank))
        };
        let leaves = |name: &NodeId| {
            self.stays_out(name)
                || self.nodes.get(name).is_some_and(|node| node.standing == Standing::Leaving)
        };
        if plan.purpose == Purpose::SaveAndStop {
            let leavers = ranks_of(&leaves);
            return if leavers.len() == plan.members.len() { Vec::new() } else { leavers };
        }
        let non_writers = ranks_of(&|name| !self.is_writer(name));
        let leavers = ranks_of(&|name| leaves(name) || !self.is_writer(name));
        // STORE-2: if no rank stays, those that can save get the copies.
        if leavers.len() == plan.members.len() && !non_writers.is_empty() {
            non_writers
        } else {
            leavers
        }
    }

    /// Resets the fields that describe the newest plan, and stops holding back its members.
    fn reset_for_plan(&mut self, plan: &Plan) {
        for member in &plan.members {
            if let Some(node) = self.nodes.get_mut(&member.worker.node) {
                node.held_back = false;
            }
        }
        self.leavers = self.ranks_handing_over(plan);
        self.non_writers.on_plan(plan);
    }

    /// Sets the shard degree of the newest plan, if it divides the plan's data-parallel degree.
    pub(crate) fn choose_layout(&mut self, shards: u32) -> Option<Event> {
        if !self.mesh().degree().is_multiple_of(shards) {
            return None;
        }
        self.plan.as_mut()?.shards = Some(shards);
        Some(Event::LayoutChosen { generation: self.generation(), layout: self.mesh() })
    }

    fn accepts_seal(&self, seal: &Seal) -> bool {
        let has_source = match &seal.restore {
            Restore::Checkpoint { step } => self.checkpoints.contains_key(step),
            Restore::Initial | Restore::Live { .. } => true,
        };
        has_source
            // A checkpoint that was committed after the seal was decided would stay beside
            // a history that goes another way (GN-5).
            && self.saved_step() <= seal.restore.step()
            && self.is_going()
            && seal.generation == self.generation()
            && !self.is_sealed()
    }

    /// Whether the state has another layout than the newest plan. After an aborted resharding, it
    /// does even on the same ranks.
    fn reshards(&self, seal: &Seal) -> bool {
        let Restore::Live { sources, .. } = &seal.restore else { return false };
        sources.iter().any(|source| source.shard.layout() != self.mesh().shard(0).layout())
    }

    pub(super) fn seal(&mut self, seal: Seal) -> Option<Vec<Event>> {
        let plan = self.plan.as_ref()?;
        if plan.members.is_empty() || !self.accepts_seal(&seal) {
            return None;
        }
        let members: Vec<_> = plan.members.iter().map(|member| member.worker.clone()).collect();
        let saves = plan.purpose == Purpose::SaveAndStop;
        // STOP-3: the first snapshot waits for no transfer, unless shards have to move anyway.
        let is_last_mesh = self.last_mesh.as_ref().is_some_and(|last| last.ranks == members);
        let is_same = members == self.sealed_members || is_last_mesh;
        if saves && !self.sealed_to_save && is_same && !self.reshards(&seal) {
            self.leavers.clear();
        }
        self.sealed_to_save = saves;
        let restore = seal.restore.step();
        self.incidents.seal(&seal, self.committed);
        self.judge_redone_steps(&members, &seal.restore);
        self.committed = restore;
        // A step that ends after the next plan is never recorded by `resume`.
        let has_stepped = self.chain.last().is_some_and(|link| restore > link.restore);
        if (self.last_mesh.is_none() || has_stepped) && !self.sealed_members.is_empty() {
            let (ranks, layout) = (self.sealed_members.clone(), self.sealed_mesh);
            self.last_mesh = Some(LastMesh { ranks, layout });
        }
        self.idle_seals.retain(|link| link.restore == restore);
        self.chain.push(ChainLink { era: self.era, generation: seal.generation, restore });
        if self.chain.len() > CHAIN_LIMIT {
            self.chain.remove(0);
        }
        self.leave_out(&members, &seal.restore);
        self.sealed_members = members;
        self.origin = None;
        self.distrusted = None;
        self.sealed_mesh = self.chosen_shards().map(|_| self.mesh());
        let event = Event::Sealed {
            era: self.era,
            generation: seal.generation,
            restore,
            tier: seal.restore.tier().into(),
            reason: seal.reason.clone(),
            at: seal.at,
        };
        self.seal = Some(seal);
        Some(vec![event])
    }

    /// Records a generation's first step, which ends the recovery. Returns `None` if it is stale.
    pub(super) fn resume(
        &mut self,
        generation: Generation,
        step: Step,
        timing: ResumeTiming,
        at: Timestamp,
    ) -> Option<Vec<Event>> {
        if generation != self.generation() || !self.is_sealed() {
            return None;
        }
        if !self.incidents.resume(generation, at, timing) {
            return None;
        }
        // A first step may be reported after a stop has begun.
        if self.phase == Phase::Running {
            self.incidents.stop = None;
        }
        self.count_recovery(step);
        self.forget_broken_links();
        self.left_out.clear();
        self.last_mesh = None;
        self.worker_errors.on_step(step);
        self.preemptions_in_a_row = 0;
        self.committed = self.committed.max(step);
        let incident = self.incidents().last().filter(|last| last.resumed == Some(at)).cloned();
        let pause = incident.as_ref().and(self.incidents.last_pause());
        Some(vec![Event::Resumed { era: self.era, generation, step, timing, incident, pause, at }])
    }
}

fn planned(plan: &Plan) -> Event {
    Event::Planned {
        era: plan.era,
        generation: plan.generation,
        mesh: plan.members.iter().map(|member| member.worker.node.clone()).collect(),
        shares: plan.shares.as_ref().map_or_else(Vec::new, |shares| {
            (0..shares.ranks()).map(|rank| shares.of(rank).len() as u32).collect()
        }),
        reason: plan.reason.clone(),
        failure: plan.failure,
        noticed: plan.noticed,
        at: plan.at,
    }
}
