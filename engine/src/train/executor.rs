//! Runs a step's micro-batches through this rank's part of the model, in schedule order.
//!
//! Each [`Slot`] of the schedule runs one round (`turn`) through one virtual stage (`chunk`). Under
//! FSDP a round may have several micro-batches, which all pass a unit before any passes the next. A
//! [`Pass`] holds one micro-batch's activations. A schedule may split the backward pass into the
//! gradient of the `Input` and, later, that of each `Weight`.
//!
//! The host never waits for a GPU here: losses stay on the device until the step's end.

use std::{collections::VecDeque, ops::Range};

use job_types::Step;
use layouts::{
    Sharding,
    pipeline::{Action, Pass as Kind, Slot, Timeline},
};
use shards::{ComputeTimer, exchange::Exchange, layout::Layout};
use trajectory::ledger::Ledger;

use super::grad_reduce::Reducer;
use crate::{
    Error,
    config::Config,
    data::batch::Batches,
    device::Flat,
    model::{self, Part, Pass},
    parallel::{
        groups::Comms,
        pipeline::{Boundary, Transfers},
        sharding::Placement,
    },
    params::sharded::Sharded,
    random::Stream,
    resilience::{
        balance::{Sample, timed},
        integrity::{Checksums, flip_bit},
    },
    state::{State, Store},
};

pub(super) struct Executor<'a> {
    pub(super) step: Step,
    /// What losses are divided by.
    pub(super) divisor: f64,
    pub(super) config: &'a Config,
    pub(super) layout: &'a Layout,
    pub(super) placement: &'a Placement,
    pub(super) state: &'a mut State,
    pub(super) batches: &'a Batches,
    pub(super) ledger: Option<&'a mut Ledger>,
    pub(super) comms: Comms<'a>,
    pub(super) abort: &'a dyn Fn() -> bool,
    pub(super) on_action: &'a dyn Fn(Action),
    pub(super) reducer: Reducer<'a>,
    /// Exchanges gradients for the peer copies, during [`Self::run`].
    pub(super) exchange: Option<Exchange<Flat>>,
    /// In an integrity check, results go here and nothing is reduced.
    pub(super) checksums: Option<Checksums>,
    pub(super) timer: Option<&'a mut ComputeTimer>,
    pub(super) flips_bits: bool,
    /// The units whose weights are still needed, in order.
    pub(super) upcoming: VecDeque<usize>,
}

/// What the passes yield besides gradients.
#[derive(Default)]
pub(super) struct Outputs {
    /// One float32 element on the device for each micro-batch that this rank reports.
    pub(super) losses: Vec<Flat>,
    /// For each loss, its micro-batch and its number of target tokens.
    pub(super) targets: Vec<(u32, i64)>,
    /// The index and the SHA-256 of each micro-batch that this rank records.
    pub(super) consumed: Vec<(u32, [u8; 32])>,
    pub(super) tokens: u64,
}

impl Executor<'_> {
    /// Computes this rank's micro-batches and returns its shard of the step's gradient.
    /// `partners` are the holders of this rank's peer copies and the owners of the copies here.
    pub(super) fn run(
        mut self,
        partners: &[layouts::peers::Round],
    ) -> Result<(Sharded, Outputs), Error> {
        let Store { tensors, spares, .. } = &mut self.state.store;
        let place = (self.comms.parallel.mesh, self.config.device.torch());
        let (overlaps, deadline) = (self.comms.copies_overlap(), self.comms.deadline);
        let held = (self.layout, tensors.weights.portion());
        self.exchange = Some(Exchange::new(partners, held, spares, place, overlaps, deadline)?);
        let (turns, timeline) = (self.comms.parallel.turns(), self.comms.parallel.timeline.clone());
        self.execute(&turns, &timeline, |this| {
            let gradient = this.reducer.finish(&mut this.comms)?;
            if let Some(exchange) = this.exchange.take() {
                exchange.finish(&gradient, &mut this.state.store.spares, this.comms.world)?;
            }
            Ok(gradient)
        })
    }

    /// Computes one micro-batch, the same in every pipeline, and returns checksums of its results.
    pub(super) fn recompute(mut self, index: u32) -> Result<Checksums, Error> {
        (self.checksums, self.ledger, self.timer) = (Some(Checksums::default()), None, None);
        let timeline = self.comms.parallel.timeline_of(1);
        let checksums = |this: &mut Self| Ok(this.checksums.take().unwrap_or_default());
        Ok(self.execute(&[vec![index]], &timeline, checksums)?.0)
    }

    fn execute<T>(
        mut self,
        turns: &[Vec<u32>],
        timeline: &Timeline,
        finish: impl FnOnce(&mut Self) -> Result<T, Error>,
    ) -> Result<(T, Outputs), Error> {
        let stage = self.comms.parallel.place.stage;
        let mut transfers = Transfers::new(timeline, stage, turns);
        let computed = crate::error::catch_out_of_memory::<_, Error>(|| {
            let outputs = self.compute(turns, &timeline.ranks[stage as usize], &mut transfers)?;
            Ok((finish(&mut self)?, outputs))
        });
        // GN-2: no collective may outlive the step, even after an error.
        let drained = transfers.drain().and(self.state.compute.drain());
        self.reducer.abandon();
        computed.and_then(|computed| drained.map(|()| computed))
    }

    fn compute(
        &mut self,
        turns: &[Vec<u32>],
        slots: &[Slot],
        transfers: &mut Transfers,
    ) -> Result<Outputs, Error> {
        self.state.compute.prepare(&self.state.store.tensors.weights, &mut self.comms)?;
        if self.config.sharding == Sharding::Zero1 {
            // The ranks may have different schedules, or none, so they agree only on this order.
            for unit in self.comms.parallel.chunks.clone().into_iter().flatten() {
                self.state.prefetch(unit, &mut self.comms)?;
            }
        }
        let splits_backward = slots.iter().any(|slot| slot.action.pass == Kind::Input);
        self.upcoming = slots.iter().flat_map(|slot| self.weights_used(slot)).collect();
        let mut rounds: Vec<Vec<Pass>> = turns.iter().map(|_| Vec::new()).collect();
        let mut outputs = Outputs::default();
        for slot in slots {
            (self.on_action)(slot.action);
            let Action { pass: kind, chunk, micro_batch: turn } = slot.action;
            let (passes, indices) = (&mut rounds[turn as usize], &turns[turn as usize]);
            if kind == Kind::Forward && chunk == 0 {
                for &index in indices {
                    let pass = self.read(index, &mut outputs)?;
                    passes.push(pass.in_parts(splits_backward).in_round(indices.len() > 1));
                }
            }
            // In a pipeline, a turn has one micro-batch.
            let boundary = |turn: u32| {
                let batch = self.batches.micro_batch(self.step, turns[turn as usize][0], None)?;
                Ok(Boundary::new(&batch.ids, self.config, self.state.compute.model()))
            };
            let input = transfers.before(slot, boundary, &mut self.comms)?;
            match (passes.first_mut().zip(input), kind) {
                (Some((pass, hidden)), Kind::Forward) => pass.set_hidden(hidden),
                (Some((pass, gradient)), _) => pass.set_gradient(gradient),
                (None, _) => {}
            }
            match kind {
                Kind::Forward => self.forward(chunk, turn, passes),
                Kind::Backward => self.backward(chunk, turn, passes, Part::Both),
                Kind::Input => self.backward(chunk, turn, passes, Part::Input),
                Kind::Weight => self.backward(chunk, turn, passes, Part::Weights),
            }?;
            for (pass, &index) in passes.iter_mut().zip(indices) {
                if let Some((checksums, output)) = self.checksums.as_mut().zip(pass.output()) {
                    let (part, _) = self.comms.parallel.part(chunk);
                    match kind {
                        Kind::Forward => checksums.forward(part, output)?,
                        _ => checksums.backward(part, output)?,
                    }
                }
                transfers.after(slot, pass, &mut self.comms)?;
                let reports_loss = self.comms.parallel.speaks();
                if let Some(loss) = pass.take_loss()
                    && reports_loss
                {
                    outputs.losses.push(loss);
                    outputs.targets.push((index, pass.batch().counted_here()?));
                }
            }
            if chunk == 0 && matches!(kind, Kind::Backward | Kind::Weight) {
                passes.clear();
            }
        }
        Ok(outputs)
    }

    /// Reads a micro-batch. One rank of the first stage records it (DATA-1).
    fn read(&mut self, index: u32, outputs: &mut Outputs) -> Result<Pass, Error> {
        let records_samples = self.comms.parallel.answers();
        let ledger = if records_samples { self.ledger.as_deref_mut() } else { None };
        let batch = self.batches.micro_batch(self.step, index, ledger)?;
        let mut ids = self.config.tokens(&batch.ids, self.state.compute.model())?;
        ids.sequences.random =
            Some(Stream::micro_batch(self.config.training.seed, self.step.0, index));
        if records_samples {
            outputs.tokens += ids.counted();
            outputs.consumed.push((index, batch.sha256));
        }
        Ok(Pass::new(ids, self.divisor, self.comms.peers())?)
    }

    /// Without `passes` the rank only takes part in the collectives.
    fn forward(&mut self, chunk: u32, turn: u32, passes: &mut [Pass]) -> Result<(), Error> {
        for unit in self.units(chunk) {
            model::Error::poll(self.abort)?;
            self.unshard(unit)?;
            let count = if self.is_deferred(unit, passes) { 0 } else { passes.len() };
            for (at, pass) in passes[..count].iter_mut().enumerate() {
                self.poll_abort_after_first(at)?;
                self.forward_unit(unit, (turn, at), pass)?;
            }
            self.reshard(unit)?;
        }
        Ok(())
    }

    /// Runs the `at`-th pass of a round through a unit.
    fn forward_unit(
        &mut self,
        unit: usize,
        (turn, at): (u32, usize),
        pass: &mut Pass,
    ) -> Result<(), Error> {
        let span = tracing::trace_span!(target: "profile", "compute", name = "forward", unit, turn);
        let model = self.state.compute.model();
        let sampled = (unit == self.last_block()).then(|| Sample {
            is_first: (turn, at) == (0, 0),
            work: pass.batch().sequences.work(self.config.model.dim),
        });
        let forward = || span.in_scope(|| model.forward(unit, pass));
        timed(self.timer.as_deref_mut(), self.config.device, sampled, &mut self.comms, forward)
    }

    fn backward(
        &mut self,
        chunk: u32,
        turn: u32,
        passes: &mut [Pass],
        part: Part,
    ) -> Result<(), Error> {
        // Weight gradients do not depend on the weights.
        let uses_weights = part != Part::Weights;
        for unit in self.units(chunk).rev() {
            model::Error::poll(self.abort)?;
            let buckets = self.buckets(unit);
            let reduces = part != Part::Input && self.checksums.is_none() && !buckets.is_empty();
            let (elements, is_deferred) = (self.elements(unit), self.is_deferred(unit, passes));
            if uses_weights {
                self.unshard(unit)?;
            }
            if reduces {
                self.reducer.begin_unit(buckets.clone(), turn, self.comms.parallel);
            }
            for (at, pass) in passes.iter_mut().enumerate() {
                self.poll_abort_after_first(at)?;
                if is_deferred {
                    self.forward_unit(unit, (turn, at), pass)?;
                }
                self.backward_unit(unit, (chunk, turn), pass, part)?;
                if reduces {
                    self.reducer.end_micro_batch(buckets.clone(), &elements)?;
                }
            }
            if uses_weights {
                self.reshard(unit)?;
            }
            if reduces {
                self.reducer.end_unit(buckets, turn, &mut self.comms)?;
                if let Some(exchange) = &mut self.exchange {
                    let Store { tensors, spares, .. } = &mut self.state.store;
                    let (reduced, held) = (self.reducer.reduced(), tensors.weights.portion());
                    exchange.send_buckets(reduced, held, spares, self.comms.world)?;
                }
            }
        }
        Ok(())
    }

    fn backward_unit(
        &mut self,
        unit: usize,
        (chunk, turn): (u32, u32),
        pass: &mut Pass,
        part: Part,
    ) -> Result<(), Error> {
        let span =
            tracing::trace_span!(target: "profile", "compute", name = "backward", unit, turn);
        let params = self.layout.lane(self.comms.parallel.place.tensor as usize);
        let (buckets, stage) = (self.buckets(unit), self.comms.parallel.part(chunk).0);
        let mut flips = self.flips_bits && unit == self.last_block();
        let mut on_gradient = |param: usize, gradient: &_| {
            let flipped = std::mem::take(&mut flips).then(|| flip_bit(gradient)).transpose()?;
            let gradient = flipped.as_ref().unwrap_or(gradient);
            match &mut self.checksums {
                Some(checksums) => checksums.backward(stage, gradient),
                None => self.reducer.put(buckets.clone(), &params[param], gradient),
            }
        };
        let model = self.state.compute.model();
        let backward = || span.in_scope(|| model.backward(unit, pass, part, &mut on_gradient));
        timed(self.timer.as_deref_mut(), self.config.device, None, &mut self.comms, backward)
    }

    /// Whether the forward pass of `unit` is put off until just before its backward pass. That is
    /// so for the head in a round of several micro-batches, so that only one has logits at a time.
    fn is_deferred(&self, unit: usize, passes: &[Pass]) -> bool {
        passes.len() > 1 && unit + 1 == self.state.compute.model().units()
    }

    fn poll_abort_after_first(&self, at: usize) -> Result<(), model::Error> {
        if at == 0 { Ok(()) } else { model::Error::poll(self.abort) }
    }

    /// Makes a unit's weights ready, and prefetches the next unit's.
    fn unshard(&mut self, unit: usize) -> Result<(), Error> {
        self.state.gather(unit, &mut self.comms)?;
        self.upcoming.pop_front();
        let Some(&next) = self.upcoming.front() else { return Ok(()) };
        self.state.prefetch(next, &mut self.comms)
    }

    /// Under FULL_SHARD, releases a unit's weights unless they are needed next.
    fn reshard(&mut self, unit: usize) -> Result<(), Error> {
        let reshards = self.config.sharding == Sharding::Zero3
            && !self.comms.parallel.keeps_weights
            && self.config.reshards_after_forward(self.comms.parallel.mesh.stages);
        if !reshards || self.upcoming.front() == Some(&unit) {
            return Ok(());
        }
        self.state.compute.release(unit, self.config.idle_weights())
    }

    fn weights_used(&self, slot: &Slot) -> Vec<usize> {
        let units = self.units(slot.action.chunk);
        match slot.action.pass {
            Kind::Forward => units.collect(),
            Kind::Backward | Kind::Input => units.rev().collect(),
            Kind::Weight => Vec::new(),
        }
    }

    fn units(&self, chunk: u32) -> Range<usize> {
        self.comms.parallel.chunks[chunk as usize].clone()
    }

    fn buckets(&self, unit: usize) -> Range<usize> {
        self.state.compute.trained.of_unit(unit)
    }

    fn elements(&self, unit: usize) -> Range<usize> {
        self.placement.unit(unit, self.comms.parallel.place.tensor as usize)
    }

    /// The last transformer block of the first chunk.
    fn last_block(&self) -> usize {
        (self.units(0).end - 1).min(self.state.compute.model().units() - 2) // The head is last.
    }
}
