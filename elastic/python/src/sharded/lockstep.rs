//! Schedules FSDP's collectives for a PyTorch module whose control flow is not known in advance.
//!
//! Ranks may skip units, repeat them, have no micro-batch or raise an exception, yet all must start
//! the same collectives in the same order. So they negotiate on the host: each names the
//! unit that it wants, and those whose gradient it has finished. All then gather the earliest
//! wanted unit, and reduce those that everyone has finished. Ranks that run alike negotiate once
//! for each unit, and a GPU works through its queue meanwhile.
//!
//! A unit is a part of the model that is gathered at once, such as a layer. A wave is the
//! micro-batches of a [`Round`] that share a reduce-scatter. Kept weights stay gathered after use.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Range,
    sync::Arc,
    time::Instant,
};

use actors::worker::Monitor;
use layouts::scatter::Route;
use parking_lot::{Mutex, MutexGuard};
use pyo3::prelude::*;
use serde::{Deserialize, Serialize};
use shards::{
    Buffer, Error, Result, Tensors,
    accumulator::{Accumulator, BufferSpec},
    reduce_scatter::{ReduceScatter, Splits},
    transfer::all_gather,
};
use transport::collective::{Dtype, Pending, Reduction};

use super::{TRAINED, groups::Groups};
use crate::{
    block::{Block, Device, Memory},
    replica::DeviceThread,
};

/// One value for a unit's trained parameters, and then one for its frozen parameters.
pub(super) type Both<T> = [T; 2];

/// A unit's range in the flat layout, and each rank's shard, relative to the start of that range.
pub(super) struct UnitShards {
    pub(super) range: Range<usize>,
    pub(super) splits: Splits,
}

/// A running all-gather of a unit's trained part, its frozen part, or both.
type Gathering = Pending<Vec<(Block, Splits)>>;

/// What becomes of a round's gradients.
#[derive(Clone)]
pub(super) enum Sink {
    /// The round has no gradients, or drops them.
    Nowhere,
    /// The rank is the only one of its replica, and accumulates the gradients itself.
    Local,
    /// The gradients are reduce-scattered, along one route for each wave.
    Scatter(Vec<Arc<Route>>),
}

/// One rank's side of a generation's negotiations.
pub(super) struct Lockstep {
    /// `None` if this rank holds a whole replica, and so has nobody to negotiate with.
    groups: Option<Groups>,
    units: Vec<Both<UnitShards>>,
    /// The dtype in which trained weights are gathered, and their gradients computed.
    kind: Dtype,
    sum_kind: Dtype,
    device: Device,
    pub(super) monitor: Option<Monitor>,
    /// For each unit, this rank's shard of the step's gradient.
    sums: Vec<Accumulator<Block>>,
    /// The running reduce-scatters with their units, oldest first.
    scattering: VecDeque<(usize, ReduceScatter<Block>)>,
    /// Set if the script's own loop runs the passes, since an exception would end that loop.
    pub(super) always_confirms: bool,
    /// The units that were gathered since the last negotiation: see [`Self::confirms`].
    unconfirmed: BTreeSet<usize>,
    round: Option<Round>,
}

/// The micro-batches that share each all-gather and reduce-scatter.
struct Round {
    /// This rank's shard of each unit.
    own: Vec<Both<Block>>,
    sink: Sink,
    deadline: Instant,
    /// The running all-gathers into the model's memory, by unit.
    gathering: BTreeMap<usize, Gathering>,
    /// The latest gather that only other ranks wanted.
    serving: Option<Gathering>,
    unreduced: BTreeSet<usize>,
    /// The units of `unreduced` whose gradient this rank has finished, with its sum for each wave.
    /// `None` stands for zeros.
    finished: BTreeMap<usize, Vec<Option<Memory>>>,
    gathers: usize,
    error: Option<Error>,
}

/// What a rank says in a negotiation.
#[derive(Serialize, Deserialize)]
struct Message {
    /// The unit that the rank needs next, as `(is_backward, unit)`.
    wanted: Option<(bool, usize)>,
    /// Which parts of that unit the rank lacks.
    parts: Both<bool>,
    /// The units whose gradient the rank has finished. `None` once its whole pass is over.
    finished: Option<Vec<usize>>,
}

/// Python's handle. A method returns false if the pass must stop. `end_round` returns the error.
#[pyclass(frozen)]
#[derive(Clone)]
pub(crate) struct Collectives {
    lockstep: Arc<Mutex<Option<Lockstep>>>,
    device_thread: DeviceThread,
}

#[pymethods]
impl Collectives {
    /// Starts to gather a unit's weights into this memory, which stays until `wait` has returned.
    /// The rank needs no part for which it passes `None`.
    fn fetch(
        &self,
        py: Python,
        unit: usize,
        backward: bool,
        trained: Option<Memory>,
        frozen: Option<Memory>,
    ) -> bool {
        self.communicate(py, move |lockstep, round| {
            let parts = [trained.is_some(), frozen.is_some()];
            let trained = trained.map(|memory| memory.block(lockstep.kind));
            let mut into = Some([trained, frozen.map(|memory| memory.block(Dtype::F32))]);
            while into.is_some() {
                let finished = Some(round.finished.keys().copied().collect());
                let message = Message { wanted: Some((backward, unit)), parts, finished };
                lockstep.negotiate(round, &message, &mut into)?;
            }
            Ok(())
        })
    }

    /// Waits for the unit's gather, if one is under way.
    fn wait(&self, py: Python, unit: usize) -> bool {
        // With kept weights, most calls have nothing to wait for, and need no other thread.
        let is_ready = |lockstep: &Lockstep| {
            let has_unit = |round: &Round| {
                let is_pending = round.gathering.contains_key(&unit);
                round.error.is_none() && !is_pending && !lockstep.must_confirm(round, unit)
            };
            lockstep.poll().is_ok() && lockstep.round.as_ref().is_some_and(has_unit)
        };
        py.detach(|| self.lock().as_ref().is_some_and(is_ready))
            || self.communicate(py, move |lockstep, round| {
                // Usually, the negotiation for the next unit has confirmed this all-gather.
                if lockstep.must_confirm(round, unit) {
                    let finished = Some(round.finished.keys().copied().collect());
                    let message = Message { wanted: None, parts: [false; 2], finished };
                    lockstep.negotiate(round, &message, &mut None)?;
                }
                round.gathering.remove(&unit).map(Pending::wait).transpose()?;
                lockstep.poll()
            })
    }

    /// A unit's frozen weights in this rank's own shard, if that has all of them. They stay there
    /// until the generation ends.
    fn whole_frozen(&self, py: Python, unit: usize) -> Option<Block> {
        py.detach(|| {
            let guard = self.lock();
            let lockstep = guard.as_ref().filter(|lockstep| lockstep.groups.is_none())?;
            let [_, frozen] = lockstep.round.as_ref()?.own.get(unit)?;
            Some(frozen.clone())
        })
    }

    /// Takes a unit's whole gradient: this rank's sum for each wave.
    fn finish(&self, py: Python, unit: usize, sums: Vec<Option<Memory>>) -> bool {
        py.detach(|| {
            self.with_round(|lockstep, round| {
                if round.unreduced.contains(&unit) {
                    round.finished.insert(unit, sums);
                    // With kept weights, no negotiation would follow before the pass ends.
                    if lockstep.groups.is_none() {
                        lockstep.reduce(round, unit)?;
                    }
                }
                Ok(())
            })
        })
    }
}

impl Collectives {
    pub(super) fn new(device_thread: DeviceThread) -> Self {
        Self { lockstep: Arc::default(), device_thread }
    }

    /// Whoever holds this lock may take the GIL, so nobody waits for it with the GIL.
    pub(super) fn lock(&self) -> MutexGuard<'_, Option<Lockstep>> {
        self.lockstep.lock()
    }

    /// Runs [`Self::with_round`] on the device thread, which launches all of NCCL's operations, and
    /// whose waits count as the step's communication time.
    fn communicate(
        &self,
        py: Python,
        work: impl FnOnce(&mut Lockstep, &mut Round) -> Result<()> + Send + 'static,
    ) -> bool {
        py.detach(|| {
            // Outside a round, the device thread may not be waiting for Python.
            let has_round = self.lock().as_ref().is_some_and(|lockstep| lockstep.round.is_some());
            let collectives = self.clone();
            has_round && self.device_thread.run(move || collectives.with_round(work)) == Some(true)
        })
    }

    /// Runs `work` if a round is under way and has not failed. Returns whether it succeeded.
    fn with_round(&self, work: impl FnOnce(&mut Lockstep, &mut Round) -> Result<()>) -> bool {
        let mut guard = self.lock();
        let Some(lockstep) = guard.as_mut() else { return false };
        let Some(mut round) = lockstep.round.take() else { return false };
        if round.error.is_none()
            && let Err(error) = work(lockstep, &mut round)
        {
            // Python frees the targets of the all-gathers next, so they must have ended.
            _ = round.drain();
            round.error = Some(error);
        }
        lockstep.round.insert(round).error.is_none()
    }
}

impl Round {
    /// Waits for every gather under way, even after one has failed (GN-2).
    fn drain(&mut self) -> Result<()> {
        let all = std::mem::take(&mut self.gathering).into_values().chain(self.serving.take());
        let outcomes: Vec<_> = all.map(|pending| pending.wait().map(drop)).collect();
        Ok(outcomes.into_iter().collect::<Result<(), _>>()?)
    }
}

impl Lockstep {
    pub(super) fn new(
        groups: Option<Groups>,
        units: Vec<Both<UnitShards>>,
        [kind, sum_kind]: [Dtype; 2],
        device: Device,
    ) -> Self {
        Self {
            groups,
            units,
            kind,
            sum_kind,
            device,
            monitor: None,
            sums: Vec::new(),
            scattering: VecDeque::new(),
            always_confirms: false,
            unconfirmed: BTreeSet::new(),
            round: None,
        }
    }

    /// Whether the script must never see the result of an aborted gather, because its pass cannot
    /// be dropped and repeated as a step's can. On a GPU, waiting for a gather only orders the
    /// streams, and one rank's abort lets the others' kernels end too. So each rank completes its
    /// gathers before it negotiates, and a negotiation proves that all of them have succeeded.
    fn confirms(&self, round: &Round) -> bool {
        self.always_confirms || matches!(round.sink, Sink::Nowhere)
    }

    fn must_confirm(&self, round: &Round, unit: usize) -> bool {
        self.confirms(round) && self.unconfirmed.contains(&unit)
    }

    /// Reports progress, and fails once the generation is over. With kept weights, no collective
    /// would show that before the round ends. A round without other ranks has one micro-batch.
    fn poll(&self) -> Result<()> {
        let Some(monitor) = &self.monitor else { return Ok(()) };
        monitor.progress();
        Error::poll(&|| self.groups.is_some() && monitor.is_aborted())
    }

    fn rank(&self) -> usize {
        self.groups.as_ref().map_or(0, |groups| groups.control.rank())
    }

    /// Begins the sums of the replica's `own` micro-batches, in a step of `total`.
    pub(super) fn begin_step(&mut self, own: Range<u32>, total: u32) {
        let sum = |[trained, _]: &Both<UnitShards>| {
            let length = trained.splits[self.rank()].len();
            let buffer = BufferSpec::new(length, self.device, /* padded */ false);
            Accumulator::new(own.clone(), total, buffer, Reduction::Ordered)
                .summing_in(self.sum_kind)
        };
        self.sums = self.units.iter().map(sum).collect();
    }

    /// This rank's shard of the replica's gradient of each unit that has trained parameters.
    pub(super) fn end_step(&mut self, deadline: Instant) -> Result<Vec<Accumulator<Block>>> {
        while !self.scattering.is_empty() {
            self.advance_scatters(deadline)?;
        }
        let sums = std::mem::take(&mut self.sums).into_iter().zip(&self.units);
        Ok(sums.filter(|(_, [trained, _])| !trained.range.is_empty()).map(|(sum, _)| sum).collect())
    }

    pub(super) fn begin_round(
        &mut self,
        tensors: &Tensors<Block>,
        sink: Sink,
        deadline: Instant,
    ) -> Result<()> {
        let part = |unit: &UnitShards, of: &shards::Sharded<Block>| match &unit.splits[self.rank()]
        {
            own if own.is_empty() => Block::empty(0, Dtype::F32, self.device),
            own => of.at(&(unit.range.start + own.start..unit.range.start + own.end)),
        };
        let own = |[trained, frozen]: &Both<UnitShards>| {
            Ok([part(trained, &tensors.weights)?, part(frozen, &tensors.base)?])
        };
        let has_sink = !matches!(sink, Sink::Nowhere);
        let is_reduced = |unit: &usize| has_sink && !self.units[*unit][TRAINED].range.is_empty();
        self.round = Some(Round {
            own: self.units.iter().map(own).collect::<Result<_>>()?,
            unreduced: (0..self.units.len()).filter(is_reduced).collect(),
            sink,
            deadline,
            gathering: BTreeMap::new(),
            serving: None,
            finished: BTreeMap::new(),
            gathers: 0,
            error: None,
        });
        Ok(())
    }

    /// Serves the other ranks until all have ended their micro-batch.
    pub(super) fn end_round(&mut self) -> Result<()> {
        let Some(mut round) = self.round.take() else { return Ok(()) };
        let mut is_over = round.error.take().map_or(Ok(false), Err);
        let done = Message { wanted: None, parts: [false; 2], finished: None };
        while let Ok(false) = is_over {
            is_over = self.negotiate(&mut round, &done, &mut None);
        }
        let drained = round.drain();
        is_over.and(drained)
    }

    /// Exchanges messages once, and starts the collectives that follow from them. Takes `into` if
    /// the unit that this rank wants is gathered. Returns whether the round is over.
    fn negotiate(
        &mut self,
        round: &mut Round,
        own: &Message,
        into: &mut Option<Both<Option<Block>>>,
    ) -> Result<bool> {
        self.monitor.iter().for_each(Monitor::progress);
        let confirms = self.confirms(round);
        let gathered;
        let all = match &mut self.groups {
            Some(groups) => {
                if confirms && !self.unconfirmed.is_empty() {
                    groups.gather.synchronize_own(round.deadline)?;
                }
                gathered = all_gather(&mut *groups.control, own, round.deadline)?;
                self.unconfirmed.clear();
                &gathered[..]
            }
            None => std::slice::from_ref(own),
        };
        let pass_order = |&(backward, unit): &(bool, usize)| {
            (backward, if backward { usize::MAX - unit } else { unit })
        };
        let earliest = all.iter().filter_map(|message| message.wanted).min_by_key(pass_order);
        if let Some((_, unit)) = earliest {
            let wants = |message: &Message| message.wanted.is_some_and(|(_, of)| of == unit);
            let lacked = [0, 1].map(|part| all.iter().any(|rank| wants(rank) && rank.parts[part]));
            self.gather(round, unit, lacked, into.take_if(|_| wants(own)))?;
            // The last round's final sums are large. Their hops end during this forward pass, so
            // that they are freed before the loss needs the most memory.
            round.gathers += 1;
            let period = (self.units.len() / 4).max(1);
            if round.gathers < self.units.len() && round.gathers.is_multiple_of(period) {
                self.advance_scatters(round.deadline)?;
            }
        }
        // A rank whose pass is over holds back no unit: what it has not finished counts as zeros.
        let running: Vec<_> = all.iter().filter_map(|message| message.finished.as_ref()).collect();
        let is_ready = |unit: &usize| running.iter().all(|finished| finished.contains(unit));
        for unit in round.unreduced.iter().copied().rev().filter(is_ready).collect::<Vec<_>>() {
            self.reduce(round, unit)?;
        }
        Ok(running.is_empty())
    }

    /// Gathers the `parts` that any rank lacks. This one may want only some of them, or none.
    fn gather(
        &mut self,
        round: &mut Round,
        unit: usize,
        parts: Both<bool>,
        into: Option<Both<Option<Block>>>,
    ) -> Result<()> {
        let is_wanted = into.is_some();
        if !is_wanted {
            round.serving.take().map(Pending::wait).transpose()?;
        }
        let mut wholes = Vec::new();
        let mut has_temporary = false;
        for (at, into) in into.unwrap_or_default().into_iter().enumerate() {
            let UnitShards { range, splits } = &self.units[unit][at];
            if parts[at] && !range.is_empty() {
                has_temporary |= into.is_none();
                let kind = [self.kind, Dtype::F32][at];
                let whole =
                    into.map_or_else(|| Block::empty(range.len(), kind, self.device), Ok)?;
                whole.slice(splits[self.rank()].clone())?.copy_from(&round.own[unit][at])?;
                wholes.push((whole, Arc::clone(splits)));
            }
        }
        let Some(groups) = &mut self.groups else { return Ok(()) };
        if groups.gather.is_stream_ordered() {
            self.unconfirmed.insert(unit);
        }
        let deadline = round.deadline;
        let pending = groups.gather.start(move |comm| {
            for (whole, splits) in &mut wholes {
                comm.all_gather(whole.view_mut()?, splits, deadline)?;
            }
            Ok(wholes)
        });
        if !is_wanted {
            round.serving = Some(pending);
        } else if has_temporary {
            // A rank that keeps its weights asks for all units at once. It has no room for a second
            // copy of the frozen ones, which only another rank lacks.
            pending.wait()?;
        } else {
            round.gathering.insert(unit, pending);
        }
        Ok(())
    }

    fn reduce(&mut self, round: &mut Round, unit: usize) -> Result<()> {
        self.advance_scatters(round.deadline)?;
        round.unreduced.remove(&unit);
        let mut sums = round.finished.remove(&unit).unwrap_or_default().into_iter();
        let Sink::Scatter(routes) = &round.sink else {
            let gradient = self.sum_or_zeros(unit, sums.next().flatten(), self.kind)?;
            return self.sums[unit].push_whole(gradient);
        };
        for (wave, route) in routes.iter().enumerate() {
            // The root, unit 0, is large and comes last: scatter one wave at a time to save memory.
            while unit == 0 && wave > 0 && !self.scattering.is_empty() {
                self.advance_scatters(round.deadline)?;
            }
            self.scatter(unit, Arc::clone(route), sums.next().flatten(), round.deadline)?;
        }
        Ok(())
    }

    fn sum_or_zeros(&self, unit: usize, sum: Option<Memory>, kind: Dtype) -> Result<Block> {
        let length = self.units[unit][TRAINED].range.len();
        match sum {
            Some(memory) => Ok(memory.block(kind)),
            None => Block::empty(length, kind, self.device)?.zeroed(),
        }
    }

    /// Starts to reduce-scatter a wave, of which this rank has a `sum`.
    fn scatter(
        &mut self,
        unit: usize,
        route: Arc<Route>,
        sum: Option<Memory>,
        deadline: Instant,
    ) -> Result<()> {
        let UnitShards { range, splits } = &self.units[unit][TRAINED];
        let given = if route.is_summed { self.sum_kind } else { self.kind };
        let sent = if self.sum_kind == Dtype::Bf16 { Dtype::Bf16 } else { given };
        // Python has added this rank's subtree, so it counts as one gradient.
        let count = u32::from(!route.own.is_empty());
        let buffer = BufferSpec::new(range.len(), self.device, /* padded */ false);
        let mut own = Accumulator::new(0..count, 1, buffer, Reduction::Ordered).in_kind(sent);
        if count > 0 {
            own.push_whole(self.sum_or_zeros(unit, sum, given)?)?;
        }
        let groups = self.groups.as_mut().ok_or_else(|| Error::device("the rank has no group"))?;
        let started =
            ReduceScatter::ordered(own, route, Arc::clone(splits), &mut *groups.reduce, deadline)?;
        self.scattering.push_back((unit, started));
        Ok(())
    }

    /// Moves each reduce-scatter on by one hop of its route. All have as many, and so end in order.
    fn advance_scatters(&mut self, deadline: Instant) -> Result<()> {
        let Some(groups) = &mut self.groups else { return Ok(()) };
        for _ in 0..self.scattering.len() {
            let Some((unit, scatter)) = self.scattering.pop_front() else { break };
            let next =
                scatter.advance(&mut self.sums[unit..=unit], &mut *groups.reduce, deadline)?;
            self.scattering.extend(next.map(|next| (unit, next)));
        }
        Ok(())
    }
}
