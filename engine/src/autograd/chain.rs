//! The units of a model, one behind the other, over weights of the caller.

use std::cell::OnceCell;

use layouts::{
    model::{Extensions, Footprint, Outline, expert_batches},
    recompute::Keeps,
};
use shards::layout::Layout;
use tch::{Kind, Tensor};

use crate::{
    Config, Device,
    config::{Reduction, kind_of},
    model::{
        Error, MicroBatch, Model, Part, Pass, Peers, Recompute, Shape, Unit,
        batch::Sequences,
        loss, registry,
        rope::{Rotations, local_theta},
        unit::Notes,
        weights::{Weight, Weights},
    },
};

/// A model with its weights, which are views into memory of the caller.
#[derive(Debug)]
pub struct Chain {
    model: Box<dyn Model>,
    /// Of each unit.
    weights: Vec<Weights>,
    device: Device,
    /// Why [`Self::on`] failed, for the first pass to report.
    failure: Option<String>,
    pub(super) dim: usize,
    vocab_size: usize,
    pub(super) compute: Kind,
    /// What each block keeps between its passes.
    pub(crate) keeps: Vec<Keeps>,
    /// All blocks keep everything of a lone micro-batch with at most so many tokens on this rank.
    pub(crate) short_tokens: usize,
    rotations: Rotations,
    /// For the layers with a RoPE base of their own.
    unscaled: Rotations,
    padding_idx: Option<i64>,
    extensions: Extensions,
    z_loss: f64,
    router_z_loss: f64,
    /// See [`crate::model::Facts::context_parallel`]. Any other model would mix joined sequences.
    pub(crate) skips_padding: bool,
    /// Whether the head computes only the tokens in the loss. With more than one matrix, it may
    /// attend to the others.
    skips_unlabelled: bool,
    /// See [`crate::model::matmul::prefers_upcast`].
    pub(crate) upcasts: bool,
    /// See [`Config::async_tensor_parallel`].
    overlaps: bool,
    /// TP groups that divide the sequences of a micro-batch, under expert parallelism.
    pub(super) expert_ranks: usize,
}

impl Chain {
    /// The model of a shape over `tensors`, one for each parameter that it declares, for
    /// sequences of at most `context` tokens. Forward and backward compute in
    /// `compute`; gradients have the kind of the parameters.
    ///
    /// # Errors
    /// When there is no such model, or the tensors do not fit it.
    pub fn new(
        shape: &Shape,
        tensors: Vec<Tensor>,
        context: usize,
        compute: Kind,
        recompute: Recompute,
    ) -> Result<Self, Error> {
        let model = registry::build(shape)?;
        let whole = Layout::new(model.outline().parameters());
        let whole = whole.map_err(|error| Error::torch(&error.to_string()))?;
        let keeps = recompute.blocks(&Footprint::of(&model.outline()), 1);
        let params = whole.params();
        if params.len() != tensors.len() {
            return Err(Error::Count { declared: params.len(), given: tensors.len() });
        }
        for (param, tensor) in params.iter().zip(&tensors) {
            let given: Vec<usize> = tensor.size().iter().map(|&d| d as usize).collect();
            if given != param.shape {
                let (name, declared) = (param.name.clone(), param.shape.clone());
                return Err(Error::ShapeMismatch { name, declared, given });
            }
        }
        Self::unbound(model, Device::Host, context, compute, keeps).with_weights(tensors)
    }

    /// The model of a configuration. A unit runs only after [`Self::bind`].
    /// With `adapters`, those are trained and the `whole` model is frozen.
    pub(crate) fn of(
        model: Box<dyn Model>,
        whole: &Outline,
        adapters: Option<&Outline>,
        config: &Config,
    ) -> Self {
        let (training, lanes, extensions) =
            (&config.training, config.parallelism.mesh.tensor.max(1), config.extensions.clone());
        let keeps = training.activation_checkpoint.blocks(&Footprint::of(whole), lanes);
        let mut chain =
            Self::unbound(model, config.device, training.seq_len, kind_of(training.dtype), keeps);
        chain.rotations = chain.unscaled.stretched(&extensions.attention);
        let mut frozen = whole.units().filter(|_| adapters.is_some());
        let weights = |(unit, trained)| {
            Weights::unbound(
                unit,
                trained,
                frozen.next().unwrap_or_default(),
                extensions.float8.as_ref(),
            )
        };
        Self {
            weights: adapters.unwrap_or(whole).units().enumerate().map(weights).collect(),
            padding_idx: config.padding_idx,
            z_loss: config.z_loss,
            router_z_loss: config.router_z_loss,
            overlaps: config.async_tensor_parallel && config.device.torch().is_cuda(),
            expert_ranks: expert_batches(&extensions, lanes as usize),
            extensions,
            ..chain
        }
    }

    fn unbound(
        model: Box<dyn Model>,
        device: Device,
        context: usize,
        compute: Kind,
        keeps: Vec<Keeps>,
    ) -> Self {
        let outline = model.outline();
        let units = (0..).zip(outline.units());
        let head_matrices = outline.head.iter().filter(|param| param.shape.len() > 1).count();
        Self {
            weights: units
                .map(|(unit, declared)| Weights::unbound(unit, declared, Vec::new(), None))
                .collect(),
            device,
            failure: None,
            padding_idx: None,
            z_loss: 0.0,
            router_z_loss: 0.0,
            skips_padding: outline.facts.context_parallel,
            skips_unlabelled: outline.facts.context_parallel && head_matrices == 1,
            extensions: Extensions::default(),
            expert_ranks: 1,
            upcasts: false,
            overlaps: false,
            dim: outline.facts.dim,
            vocab_size: outline.facts.vocab_size,
            compute,
            keeps,
            short_tokens: 0,
            rotations: Rotations::new(context, compute, device.torch()),
            unscaled: Rotations::new(context, compute, device.torch()),
            model,
        }
    }

    pub(crate) fn extensions(&self) -> &Extensions {
        &self.extensions
    }

    pub(crate) fn is_float8(&self, unit: usize, place: usize) -> bool {
        self.weights[unit].slots[place].is_float8
    }

    pub(crate) fn set_exact(&mut self, unit: usize, place: usize, values: Tensor) {
        self.weights[unit].slots[place].exact = Some(values);
    }

    /// Gives all units their frozen parameters.
    pub(crate) fn bind_frozen(&mut self, weights: Vec<Weight>) {
        let mut weights = weights.into_iter();
        self.weights.iter_mut().for_each(|unit| unit.bind_frozen(0, &mut weights));
    }

    /// Binds all units: one tensor for each parameter, in declared order.
    pub(crate) fn with_weights(mut self, tensors: Vec<Tensor>) -> Result<Self, Error> {
        let mut tensors = tensors.into_iter();
        for weights in &mut self.weights {
            weights.bind(tensors.by_ref().take(weights.count()).collect())?;
        }
        Ok(self)
    }

    /// Gives a unit its parameters from place `first` on, or their tensor-parallel shards.
    pub(crate) fn bind(
        &mut self,
        unit: usize,
        first: usize,
        tensors: Vec<Tensor>,
    ) -> Result<(), Error> {
        self.weights[unit].bind_from(first, tensors, self.compute)
    }

    /// [`Self::bind`] for frozen parameters.
    pub(crate) fn bind_frozen_from(&mut self, unit: usize, first: usize, weights: Vec<Weight>) {
        self.weights[unit].bind_frozen(first, &mut weights.into_iter());
    }

    pub(crate) fn unbind(&mut self) {
        self.weights.iter_mut().for_each(Weights::unbind);
    }

    /// The same model on `device`, with a copy of the weights that are elsewhere.
    #[must_use]
    pub fn on(mut self, device: Device) -> Self {
        let copy = |tensor: &Tensor| tensor.f_detach()?.f_to_device(device.torch());
        let copied = device.select(Reduction::Ordered).and_then(|()| {
            self.weights.iter_mut().try_for_each(|weights| {
                weights.bind(weights.all().into_iter().map(copy).collect::<Result<_, _>>()?)
            })
        });
        let unscaled = Rotations::new(self.context(), self.compute, device.torch());
        let rotations = unscaled.stretched(&self.extensions.attention);
        let failure = copied.err().map(|error| error.to_string());
        Self { device, failure, rotations, unscaled, ..self }
    }

    /// Forward and backward of one micro-batch. Returns the sum of the losses
    /// over its targets, divided by `divisor`; `take(p, gradient)` receives the
    /// gradient of that for each parameter `p` once, in declared order, contiguous, the
    /// last unit first.
    ///
    /// # Errors
    /// [`Error::Aborted`] as soon as `abort` says so at a block boundary.
    pub fn forward_backward(
        &self,
        batch: MicroBatch,
        divisor: f64,
        abort: &dyn Fn() -> bool,
        take: &mut dyn FnMut(usize, &Tensor) -> Result<(), Error>,
    ) -> Result<f64, Error> {
        let mut pass = Pass::new(batch.on(self.device.torch())?, divisor, Peers::default())?;
        for unit in 0..self.units() {
            Error::poll(abort)?;
            self.forward(unit, &mut pass)?;
        }
        for unit in (0..self.units()).rev() {
            Error::poll(abort)?;
            self.backward(unit, &mut pass, Part::Both, take)?;
        }
        Ok(pass.read_loss()?.unwrap_or_default())
    }

    /// The loss of [`Self::forward_backward`] alone, without a graph.
    ///
    /// # Errors
    /// [`Error::Aborted`] as soon as `abort` says so at a block boundary.
    pub fn loss(
        &self,
        batch: MicroBatch,
        divisor: f64,
        abort: &dyn Fn() -> bool,
    ) -> Result<f64, Error> {
        let mut pass = Pass::new(batch.on(self.device.torch())?, divisor, Peers::default())?;
        for unit in 0..self.units() {
            Error::poll(abort)?;
            self.evaluate(unit, &mut pass)?;
        }
        Ok(pass.read_loss()?.unwrap_or_default())
    }

    /// Logits after each of `ids`, `[time, vocab_size]`, without a graph.
    ///
    /// # Errors
    /// When the sequence exceeds the context, has an unknown token, or is empty in a model with
    /// attention.
    pub fn logits(&self, ids: &[i64]) -> Result<Tensor, Error> {
        let _no_graph = tch::no_grad_guard();
        let vocab_size = self.vocab_size;
        if let Some(&id) = ids.iter().find(|&&id| !(0..vocab_size as i64).contains(&id)) {
            return Err(Error::Token { id, vocab_size });
        }
        let device = self.device.torch();
        let (sequences, alone) = (Sequences::whole(ids.len() as i64).on(device), Peers::default());
        self.check_context(&sequences)?;
        let last = self.units() - 1;
        let unit = |index| self.unit(index, &sequences, &alone, Notes::default());
        let ids = Tensor::from_slice(ids).f_unsqueeze(0)?.f_to_device(device)?;
        let first = self.model.embed(&unit(0)?, &ids)?;
        let hidden = (1..last).try_fold(first, |x, block| self.model.block(&unit(block)?, &x))?;
        let logits = self.model.head(&unit(last)?, &hidden)?.f_squeeze_dim(0)?;
        Ok(logits.f_to_device(tch::Device::Cpu)?)
    }

    /// Longest sequence, in tokens.
    #[must_use]
    pub fn context(&self) -> usize {
        self.rotations.context()
    }

    /// Number of units.
    #[must_use]
    pub fn units(&self) -> usize {
        self.weights.len()
    }

    /// The parameters of a unit, by their numbers in declared order.
    #[must_use]
    pub fn unit_parameters(&self, unit: usize) -> std::ops::Range<usize> {
        let start = self.weights[..unit].iter().map(Weights::count).sum();
        start..start + self.weights[unit].count()
    }

    /// The weights of a unit, in declared order.
    pub(crate) fn unit_weights(&self, unit: usize) -> Result<Vec<&Tensor>, Error> {
        Ok(self.bound(unit)?.all())
    }

    fn bound(&self, unit: usize) -> Result<&Weights, Error> {
        match (&self.failure, &self.weights[unit]) {
            (Some(failure), _) => Err(Error::torch(failure)),
            (None, weights) if weights.is_bound() => Ok(weights),
            (None, _) => Err(Error::order(unit, "before its weights are gathered")),
        }
    }

    pub(crate) fn embed(&self, batch: &MicroBatch, peers: &Peers) -> Result<Tensor, Error> {
        self.check_context(&batch.sequences)?;
        let unit = self.unit(0, &batch.sequences, peers, Notes::default())?;
        self.model.embed(&unit, &batch.inputs)
    }

    /// Unit `unit`, which is a block.
    pub(crate) fn block(
        &self,
        unit: usize,
        x: &Tensor,
        batch: &MicroBatch,
        peers: &Peers,
        notes: Notes<'_>,
    ) -> Result<Tensor, Error> {
        self.model.block(&self.unit(unit, &batch.sequences, peers, notes)?, x)
    }

    /// The head, and the sum of the cross entropies over all targets that count, divided by
    /// `divisor`: a scalar of at least f32.
    pub(crate) fn head_loss(
        &self,
        x: &Tensor,
        batch: &MicroBatch,
        divisor: f64,
        peers: &Peers,
        notes: Notes<'_>,
    ) -> Result<Tensor, Error> {
        let unit = self.unit(self.units() - 1, &batch.sequences, peers, notes)?;
        // Tensor-parallel ranks would hold unequal numbers of labels.
        let skips = self.skips_unlabelled && peers.tensor.size() == 1;
        let labelled = if skips { batch.labelled(x)? } else { None };
        let (x, mut targets) =
            labelled.unwrap_or_else(|| (x.shallow_clone(), batch.targets.shallow_clone()));
        let mut logits = self.model.head(&unit, &x)?;
        let ranks = unit.peers.tensor.size();
        // A custom model may have padded its output projection itself.
        let is_unpadded = || unit.weights.slots.iter().any(|slot| slot.rows == self.vocab_size);
        if !self.vocab_size.is_multiple_of(ranks) && is_unpadded() {
            (logits, targets) = loss::pad(&logits, &targets, self.vocab_size, ranks)?;
        }
        let loss = loss::sum(&logits, &targets, (divisor, self.z_loss), &unit.peers)?;
        peers.tensor.factors(self.expert_ranks)[1].total(&loss)
    }

    fn unit<'a>(
        &'a self,
        index: usize,
        sequences: &'a Sequences,
        peers: &'a Peers,
        notes: Notes<'a>,
    ) -> Result<Unit<'a>, Error> {
        let (weights, kind) = (self.bound(index)?, self.compute);
        let own_base = local_theta(&self.extensions.attention, index.saturating_sub(1));
        let rotations = if own_base.is_some() { &self.unscaled } else { &self.rotations };
        let widened = weights.slots.iter().map(|_| OnceCell::new()).collect();
        let [tensor, _] = peers.tensor.factors(self.expert_ranks);
        Ok(Unit {
            weights,
            peers: Peers { tensor, ..peers.clone() },
            experts: &peers.tensor,
            extensions: &self.extensions,
            sequences,
            rotations,
            kind,
            padding_idx: self.padding_idx,
            router_z_loss: self.router_z_loss,
            notes,
            widened,
            peaks: Default::default(),
            upcasts: self.upcasts,
            overlaps: self.overlaps,
        })
    }

    fn check_context(&self, sequences: &Sequences) -> Result<(), Error> {
        let (given, context) = (sequences.longest() as usize, self.context());
        if given > context { Err(Error::Context { context, given }) } else { Ok(()) }
    }
}
