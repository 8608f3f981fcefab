//! One micro-batch on its way through units of the model, forward and back.
//!
//! A *unit* is the embedding, a block or the head: the smallest part that is
//! gathered, released or placed on another stage. Between units nothing but a
//! tensor flows, so that whoever drives the pass may do anything there: gather
//! weights, send an activation to the next stage, reduce a gradient.

use layouts::recompute::Keeps;
use tch::{Kind, Tensor};

use super::{
    segment::{Rest, Segment},
    selective_ac::Cheap,
};
use crate::{
    device::Flat,
    model::{Chain, Error, MicroBatch, Peers, unit::Notes},
};

/// What a backward pass computes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The gradients of the input and of the weights.
    Both,
    /// That of the input; those of the weights come later, if the pass knew so from its
    /// beginning ([`Pass::in_parts`]) without anything being computed twice.
    Input,
    /// Those of the weights, after that of the input.
    Weights,
}

/// A micro-batch, what flows at the unit it has reached, and what its backward
/// pass needs of the units behind it.
#[derive(Debug)]
pub struct Pass {
    batch: MicroBatch,
    divisor: f64,
    peers: Peers,
    /// Whether its backward passes come in parts.
    in_parts: bool,
    /// Whether other micro-batches hold their activations at the same time.
    in_round: bool,
    /// Output of the last unit that ran forward.
    hidden: Option<Tensor>,
    /// Gradient of the input of the last unit that ran backward.
    gradient: Option<Tensor>,
    kept: Vec<Kept>,
    /// One element on the device.
    loss: Option<Flat>,
}

/// A unit between its passes.
#[derive(Debug)]
struct Kept {
    unit: usize,
    what: What,
}

#[derive(Debug)]
enum What {
    /// The graph of its forward pass, and what that has to be filled with again.
    Activations(Segment, Cheap),
    /// Its input alone.
    Input(Tensor),
    /// The gradients of its weights, after that of its input.
    Weights(Rest),
}

impl Pass {
    /// Before the first unit. The loss is divided by `divisor`; `peers` compute the same
    /// micro-batch in step with this rank.
    ///
    /// # Errors
    /// What libtorch refuses.
    pub fn new(batch: MicroBatch, divisor: f64, peers: Peers) -> Result<Self, Error> {
        let mut batch = batch.part_of(&peers.context)?;
        batch.sequences.loss_weight = batch.counted() as f64 / divisor;
        let (hidden, gradient, kept, loss) = (None, None, Vec::new(), None);
        Ok(Self {
            batch,
            divisor,
            peers,
            in_parts: false,
            in_round: false,
            hidden,
            gradient,
            kept,
            loss,
        })
    }

    /// The same, of whose units [`Part::Input`] runs backward before [`Part::Weights`].
    #[must_use]
    pub fn in_parts(self, in_parts: bool) -> Self {
        Self { in_parts, ..self }
    }

    /// The same, which runs through each unit together with other micro-batches.
    pub(crate) fn in_round(self, in_round: bool) -> Self {
        Self { in_round, ..self }
    }

    /// The micro-batch.
    #[must_use]
    pub fn batch(&self) -> &MicroBatch {
        &self.batch
    }

    /// The loss, once the head ran forward. Waits for the device, and is NaN if that fails.
    #[must_use]
    pub fn loss(&self) -> Option<f64> {
        self.read_loss().unwrap_or(Some(f64::NAN))
    }

    pub(super) fn read_loss(&self) -> Result<Option<f64>, Error> {
        Ok(self.loss.as_ref().map(|loss| loss.tensor().f_double_value(&[0])).transpose()?)
    }

    /// What the last unit has computed for the next one, forward or backward.
    pub(crate) fn output(&self) -> Option<&Tensor> {
        self.hidden.as_ref().or(self.gradient.as_ref()).or(self.loss.as_ref().map(Flat::tensor))
    }

    /// Takes the loss without waiting for the device.
    pub(crate) fn take_loss(&mut self) -> Option<Flat> {
        self.loss.take()
    }

    /// Takes out what the next unit continues from, for another stage.
    pub fn take_hidden(&mut self) -> Option<Tensor> {
        self.hidden.take()
    }

    /// Puts in what another stage computed.
    pub fn set_hidden(&mut self, hidden: Tensor) {
        self.hidden = Some(hidden);
    }

    /// Takes out the gradient that the unit before continues from.
    pub fn take_gradient(&mut self) -> Option<Tensor> {
        self.gradient.take()
    }

    /// Puts in the gradient that another stage computed.
    pub fn set_gradient(&mut self, gradient: Tensor) {
        self.gradient = Some(gradient);
    }

    fn take_kept(&mut self, unit: usize) -> Result<What, Error> {
        let at = self.kept.iter().rposition(|kept| kept.unit == unit);
        let at = at.ok_or_else(|| Error::order(unit, "backward before its forward pass"))?;
        Ok(self.kept.swap_remove(at).what)
    }
}

impl Chain {
    /// Runs a unit forward: from what the unit before left in the pass.
    ///
    /// # Errors
    /// [`Error::Order`] when that is not there, or what libtorch refuses.
    pub fn forward(&self, unit: usize, pass: &mut Pass) -> Result<(), Error> {
        if self.expert_ranks > 1 {
            pass.batch.keep_rows(&pass.peers.tensor.factors(self.expert_ranks)[1])?;
        }
        if unit == 0 {
            let segment = Segment::first(self.embed(&pass.batch, &pass.peers)?);
            pass.hidden = Some(segment.output().f_detach()?);
            pass.kept.push(Kept { unit, what: What::Activations(segment, Cheap::default()) });
            return Ok(());
        }
        let input = pass.hidden.take();
        let input = input.ok_or_else(|| Error::order(unit, "forward before the unit before it"))?;
        let Pass { batch, divisor, peers, in_parts, .. } = &*pass;
        if unit + 1 == self.units() {
            let segment = Segment::run(&input, |x, products| {
                let products = in_parts.then_some(products);
                self.head_loss(x, batch, *divisor, peers, Notes { products, cheap: None })
            })?;
            pass.loss = Some(Flat::of(segment.output())?);
            pass.kept.push(Kept { unit, what: What::Activations(segment, Cheap::default()) });
            return Ok(());
        }
        let is_short = !pass.in_round && batch.inputs.numel() <= self.short_tokens;
        let keeps = if is_short { Keeps::All } else { self.keeps[unit - 1] };
        let what = if keeps == Keeps::Input {
            let forward = || self.block(unit, &input, batch, peers, Notes::default());
            pass.hidden = Some(crate::autograd::no_grad(forward)?);
            What::Input(input)
        } else {
            let mut cheap = Cheap::default();
            let segment = Segment::run(&input, |x, products| {
                let products = in_parts.then_some(products);
                let cheap = Some(&cheap).filter(|_| keeps == Keeps::Expensive);
                self.block(unit, x, batch, peers, Notes { products, cheap })
            })?;
            cheap.release(segment.output())?;
            pass.hidden = Some(segment.output().f_detach()?);
            What::Activations(segment, cheap)
        };
        pass.kept.push(Kept { unit, what });
        Ok(())
    }

    /// Runs a unit backward: from the gradient that the unit behind left in the
    /// pass. `take(p, gradient)` receives the gradient of each of the unit's
    /// parameters once, contiguous, in declared order,
    /// by its number among all.
    ///
    /// # Errors
    /// [`Error::Order`], what libtorch refuses, or what `take` returns.
    pub fn backward(
        &self,
        unit: usize,
        pass: &mut Pass,
        part: Part,
        take: &mut dyn FnMut(usize, &Tensor) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let first = self.unit_parameters(unit).start;
        let mut take_all = |gradients: Vec<Tensor>| {
            let mut gradients = gradients.iter().enumerate();
            gradients.try_for_each(|(i, gradient)| take(first + i, &gradient.f_contiguous()?))
        };
        let weights = self.unit_weights(unit)?;
        if unit == 0 && weights.is_empty() {
            return Ok(());
        }
        let segment = match pass.take_kept(unit)? {
            What::Weights(rest) => return take_all(rest.backward(&weights)?),
            What::Activations(segment, cheap) => cheap.restore().map(|()| segment)?,
            What::Input(x) => Segment::run(&x, |x, products| {
                let products = pass.in_parts.then_some(products);
                let notes = Notes { products, cheap: None };
                self.block(unit, x, &pass.batch, &pass.peers, notes)
            })?,
        };
        let upstream = pass.gradient.take();
        if upstream.is_none() && unit + 1 < self.units() {
            return Err(Error::order(unit, "backward before the unit behind it"));
        }
        if part == Part::Input {
            let (input, rest) = segment.backward_input(upstream, &weights)?;
            pass.gradient = input;
            pass.kept.push(Kept { unit, what: What::Weights(rest) });
            return Ok(());
        }
        let gradients = segment.backward(upstream.as_ref(), &weights)?;
        pass.gradient = gradients.input;
        take_all(gradients.parameters)
    }

    /// The loss, or the next hidden values, of a unit without a graph.
    ///
    /// # Errors
    /// As [`Self::forward`].
    pub fn evaluate(&self, unit: usize, pass: &mut Pass) -> Result<(), Error> {
        let _no_graph = tch::no_grad_guard();
        if self.expert_ranks > 1 {
            pass.batch.keep_rows(&pass.peers.tensor.factors(self.expert_ranks)[1])?;
        }
        if unit == 0 {
            pass.hidden = Some(self.embed(&pass.batch, &pass.peers)?);
            return Ok(());
        }
        let input = pass.hidden.take();
        let input = input.ok_or_else(|| Error::order(unit, "forward before the unit before it"))?;
        let Pass { batch, divisor, peers, .. } = &*pass;
        if unit + 1 == self.units() {
            let loss = self.head_loss(&input, batch, *divisor, peers, Notes::default())?;
            pass.loss = Some(Flat::of(&loss)?);
        } else {
            pass.hidden = Some(self.block(unit, &input, batch, peers, Notes::default())?);
        }
        Ok(())
    }

    /// The shape of what flows between units for a batch of `samples` sequences
    /// of `time` tokens, and its element type.
    #[must_use]
    pub fn boundary(&self, samples: usize, time: usize) -> ([i64; 3], Kind) {
        let (samples, time) = (samples / self.expert_ranks, time * self.expert_ranks);
        ([samples as i64, time as i64, self.dim as i64], self.compute)
    }
}
