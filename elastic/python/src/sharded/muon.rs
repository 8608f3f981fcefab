//! Muon orthogonalizes while a step is prepared, as [`shards::matrices`] describes.
//! Python's `_model.blocks` module does the arithmetic.

use std::collections::BTreeMap;

use actors::worker::Trainer;
use shards::{Cluster, policy::Context};
use trajectory::vote::Verdict;

use super::Shards;
use crate::{
    block::{self, Blocks},
    calls::Muon,
    failure::{failed, fatal},
    trainer::{Result, ScriptTrainer},
};

const BALLOT_LIMIT: usize = 1 << 20;

/// Python's `Muon` settings, by the index of the trained parameter.
pub(super) type Rules = BTreeMap<usize, Muon>;

pub(super) fn rule(rules: &Rules, parameter: usize) -> shards::Result<&Muon> {
    rules.get(&parameter).ok_or_else(|| shards::Error::device("a parameter has left Muon"))
}

impl ScriptTrainer<Shards> {
    /// Adds Muon's directions, if any, to the prepared gradient. All ranks call it together.
    pub(super) fn orthogonalize(&mut self, ballot: &[u8], cx: Context) -> Result<()> {
        if self.strategy.matrices.is_none() {
            return Ok(());
        }
        // Muon's input is the clipped gradient, so the ranks compute its norm ahead of the vote.
        let ballots = cx.comm.all_gather_bytes(ballot, BALLOT_LIMIT, cx.deadline)?;
        let verdict = Verdict::decode(&self.tally(&ballots)?).map_err(fatal)?;
        // The factors that `update` will derive from the vote.
        let Some(scale) = verdict.scale(self.scaling.divisor).filter(|_| verdict.updates()) else {
            return Ok(());
        };
        let clip = trajectory::clip_coefficient(verdict.grad_norm, self.config.training.max_norm);
        let rules: Rules = self.replica.plan_muon()?;
        let copy_partners =
            self.protection.cluster.as_ref().map(Cluster::rounds).unwrap_or_default().to_vec();
        let shards = &mut self.strategy;
        let (Some(plan), Some((gradient, directions))) = (&shards.matrices, &mut shards.gradient)
        else {
            return Err(fatal("internal error: no gradient is prepared"));
        };
        let found = plan.directions(
            (&mut shards.store, gradient),
            &copy_partners,
            |piece, state, gradient, to| {
                let momentum = state.slots[0].at(&piece.elements)?;
                let parts = vec![to.clone(), momentum, gradient];
                Blocks.muon_input(rule(&rules, piece.matrix.0)?, vec![scale, clip], parts)
            },
            |parts| {
                let rows = Vec::from_iter(parts.iter().map(|(_, part)| part.clone()));
                let first = parts[0].0;
                Blocks.muon_direction(rule(&rules, first.matrix.0)?, first.shape.into(), rows)
            },
            cx,
        );
        *directions = found.map_err(failed)?;
        block::synchronize(shards.store.device()).map_err(failed)
    }
}
