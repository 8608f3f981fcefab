//! The engine's [`Optimizer`] trait, and the choice of an optimizer for each parameter.
//!
//! Element-wise optimizers come from the table in [`shards::optimizer::element_wise`]. Any other is a
//! file here that implements [`Optimizer`], and an arm in [`Optimizers::new`].

mod muon;

use std::fmt::Debug;

use dcp::Value;
use job_types::optimizer::ParamGroup;
use settings::{schema, value::Field};
use shards::{
    layout::{Layout, Param},
    optimizer::{
        adamw::Update,
        element_wise::{ElementWise, Hyperparameters, MOMENTS},
    },
};
use tch::Tensor;

use crate::{
    config,
    device::{Flat, threads},
    model::Error,
};

/// Matching slices of the weights (first) and of each optimizer state tensor.
pub(crate) type Buffers = [Flat];

/// The optimizer of one parameter.
pub(crate) trait Optimizer: Debug + Send + Sync {
    /// Its options in checkpoints, as PyTorch's `param_groups` have them, without learning rates.
    fn options(&self) -> Vec<(&'static str, Value)>;

    /// Updates some rows in place, and may overwrite their gradient. The bits must not depend on
    /// sharding or device (TRAJ-1). `direction` is the rows' part of [`MatrixRule::direction`].
    fn apply(
        &self,
        update: Update,
        buffers: &mut Buffers,
        gradient: Flat,
        direction: Option<Flat>,
    ) -> Result<(), Error>;

    /// The part of the update that needs whole matrices, if there is one.
    fn matrix_rule(&self) -> Option<&dyn MatrixRule> {
        None
    }
}

/// The part of an update that needs a whole matrix. It runs before the vote, and changes no state.
pub(crate) trait MatrixRule {
    /// Computes some rows of the input of [`Self::direction`], element-wise.
    fn input(&self, update: Update, buffers: &Buffers, gradient: &Flat) -> Result<Flat, Error>;

    /// The direction of the update. Both it and `matrix` travel in bfloat16.
    fn direction(&self, matrix: &Tensor) -> Result<Tensor, Error>;
}

/// The inputs for choosing one parameter's optimizer.
struct Settings<'a> {
    config: &'a schema::Optimizer,
    param: &'a Param,
    group: Option<&'a ParamGroup>,
    hyperparameters: Hyperparameters,
    /// The peak learning rate, before the group's factor. An optimizer may change it.
    lr: f64,
}

/// The optimizers of all parameters.
#[derive(Debug)]
pub(crate) struct Optimizers {
    /// The names of the state tensors in checkpoints. The engine shards, copies, saves and hashes
    /// them.
    pub(crate) state: &'static [&'static str],
    /// One entry for each parameter, in declared order.
    chosen: Vec<Chosen>,
}

#[derive(Debug)]
pub(crate) struct Chosen {
    pub(crate) optimizer: Box<dyn Optimizer>,
    /// The peak learning rate.
    pub(crate) lr: f64,
}

impl Optimizers {
    pub(crate) fn new(config: &schema::Optimizer, layout: &Layout) -> Result<Self, config::Error> {
        let invalid = |key, value, rule| config::Error::Invalid { key, value, rule };
        type Choose<'a> = &'a dyn Fn(&mut Settings) -> Box<dyn Optimizer>;
        let (state, choose): (_, Choose) =
            match shards::optimizer::element_wise::find(&config.name.text()) {
                Some(row @ &shards::optimizer::element_wise::Row { build: Some(build), .. }) => (
                    // SGD's checkpoints and digests have a second moment of zeros.
                    if row.name == "SGD" { MOMENTS } else { row.state },
                    &move |settings| Box::new(build(&settings.hyperparameters)),
                ),
                // A matrix's momentum is its first moment, and its second stays zero.
                Some(row) if row.name == "Muon" => (MOMENTS, &muon::choose),
                _ => {
                    let rule = "there is no such optimizer".into();
                    return Err(invalid("optimizer.name", config.name.text(), rule));
                }
            };
        let unfit = |why| invalid("optimizer.param_groups", config.param_groups.text(), why);
        let groups = config.groups().map_err(|why| unfit(why.to_string()))?;
        let params = layout.lane(0);
        let names: Vec<_> = params.iter().map(Param::key).collect();
        let groups = ParamGroup::assign(&groups, &names).map_err(unfit)?;
        let choose = |(param, group): (&Param, Option<&ParamGroup>)| {
            let usual = if param.decay { config.weight_decay } else { 0.0 };
            let weight_decay = group.and_then(|group| group.weight_decay).unwrap_or(usual);
            let schema::Optimizer { lr, beta1, beta2, eps, momentum, .. } = *config;
            let hyperparameters =
                Hyperparameters { betas: (beta1, beta2), eps, weight_decay, momentum };
            let mut settings = Settings { config, param, group, hyperparameters, lr };
            let optimizer = choose(&mut settings);
            Chosen { optimizer, lr: settings.lr * group.map_or(1.0, |group| group.lr_scale) }
        };
        Ok(Self { state, chosen: params.iter().zip(groups).map(choose).collect() })
    }

    /// The optimizer of the parameter with this index in [`Layout::params`], in any lane.
    pub(crate) fn of(&self, param: usize) -> &Chosen {
        &self.chosen[param % self.chosen.len()]
    }
}

impl Chosen {
    /// Multiplies `update.lr`, which is the schedule's factor, by this parameter's peak rate.
    pub(crate) fn scaled(&self, update: Update) -> Update {
        Update { lr: self.lr * update.lr, ..update }
    }
}

impl Optimizer for ElementWise {
    fn options(&self) -> Vec<(&'static str, Value)> {
        Self::options(self)
    }

    fn apply(
        &self,
        update: Update,
        buffers: &mut Buffers,
        gradient: Flat,
        _: Option<Flat>,
    ) -> Result<(), Error> {
        Ok(Self::apply(self, update, buffers, &gradient, threads::part_len(gradient.len(), 1))?)
    }
}
