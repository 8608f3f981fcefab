//! What the model goes on with, token by token.

use job_types::shard::Shard;

use tch::{Kind, Tensor};

use super::build::{Built, build};
use crate::{Engine, Error, device::Flat, model::Chain, params::sharded::Sharded, random::Stream};

impl Engine {
    /// Logits after each of at most `training.seq_len` tokens,
    /// `[tokens, vocab_size]` in C order. A sharded rank needs all weights: from
    /// [`Self::gather`], or left by a forward pass since the last update.
    ///
    /// # Errors
    /// [`Error::Fresh`], [`Error::Shard`] when weights are missing, or [`Error::Model`] for tokens
    /// that the model cannot take.
    pub fn logits(&self, ids: &[i64]) -> Result<Vec<f32>, Error> {
        self.progress().ok_or(Error::Fresh)?;
        let logits = self.whole()?.logits(ids)?;
        let flat = logits.f_to_kind(Kind::Float).and_then(|logits| logits.f_flatten(0, -1));
        Ok(flat.and_then(Vec::try_from).map_err(crate::model::Error::from)?)
    }

    /// At most `count` tokens after those of `prompt`, of which there is at least one;
    /// fewer when `end` comes, which is left out. The model sees the last
    /// `training.seq_len` tokens. At `temperature` 0 each is the likeliest one, above it
    /// is drawn, and the same seed draws the same text.
    ///
    /// # Errors
    /// As [`Self::logits`], which needs the same weights.
    pub fn generate(
        &self,
        prompt: &[i64],
        count: usize,
        temperature: f64,
        seed: u64,
        end: Option<i64>,
    ) -> Result<Vec<i64>, Error> {
        let is_end = |ids: &[i64]| ids.last() == end.as_ref();
        let mut ids = self.generate_until(prompt, count, temperature, seed, &is_end)?;
        ids.pop_if(|last| Some(*last) == end);
        Ok(ids)
    }

    /// Like [`Self::generate`], but ends after the token with which the new tokens are complete.
    ///
    /// # Errors
    /// As [`Self::logits`].
    pub fn generate_until(
        &self,
        prompt: &[i64],
        count: usize,
        temperature: f64,
        seed: u64,
        is_complete: &dyn Fn(&[i64]) -> bool,
    ) -> Result<Vec<i64>, Error> {
        self.progress().ok_or(Error::Fresh)?;
        let model = self.whole()?;
        let draws = Stream::generate(seed);
        let mut ids = prompt.to_vec();
        for draw in 0..count as u64 {
            let seen = &ids[ids.len().saturating_sub(model.context())..];
            let last = model.logits(seen)?.f_get(-1).map_err(crate::model::Error::from)?;
            ids.push(choose(&last, temperature, draws.uniform(draw))?);
            if is_complete(&ids[prompt.len()..]) {
                break;
            }
        }
        Ok(ids.split_off(prompt.len()))
    }

    /// The model with all weights on this rank, and tensor-parallel shards joined.
    fn whole(&self) -> Result<Chain, Error> {
        let gathered;
        let weights = match (&self.state.unsharded, self.state.shard()) {
            (Some(unsharded), _) => unsharded,
            (None, Shard::WHOLE) => &self.state.store.tensors.weights,
            (None, held) => {
                gathered = self.state.compute.trained.whole()?;
                gathered.as_ref().ok_or(Error::Shard { held, needed: Shard::WHOLE })?
            }
        };
        let device = self.config.device.torch();
        let mut tensors = Vec::new();
        for (index, param) in self.layout.lane(0).iter().enumerate() {
            let mut runs = weights.select(&self.layout.whole(index).collect::<Vec<_>>())?;
            let joined = if runs.len() == 1 {
                runs.remove(0)
            } else {
                Flat::concat(&runs, Kind::Float, device)?
            };
            tensors.push(joined.to_device(device)?.shaped(&param.whole)?);
        }
        let mut config = self.config.clone();
        // Float8 kernels cannot take every number of tokens.
        (config.parallelism, config.extensions.float8) = Default::default();
        let Built { mut model, placement, base, .. } = build(&config)?;
        model.upcasts = self.state.compute.model().upcasts;
        if let Some(base) = base {
            let words = if self.state.shard() == Shard::WHOLE && self.layout.lanes() == 1 {
                self.state.store.tensors.base.to_device(device)?
            } else {
                let mut words = Sharded::zeros(&placement.portions(Shard::WHOLE)[1], device)?;
                base.fill(&mut words, &|| false)?;
                words
            };
            let views = base
                .packed
                .params()
                .iter()
                .enumerate()
                .map(|(index, param)| base.view(index, &words.at(&param.range())?));
            model.bind_frozen(views.collect::<Result<_, _>>()?);
        }
        Ok(model.with_weights(tensors)?)
    }
}

/// A token of the distribution softmax(logits / temperature), at the quantile
/// `draw` of it.
fn choose(logits: &Tensor, temperature: f64, draw: f64) -> Result<i64, crate::model::Error> {
    let logits = logits.f_to_kind(Kind::Double)?;
    if temperature <= 0.0 {
        return Ok(logits.f_argmax(0, false)?.f_int64_value(&[])?);
    }
    let scaled = logits.f_div_scalar(temperature)?.f_softmax(0, Kind::Double)?;
    let probabilities = Vec::<f64>::try_from(scaled)?;
    let mut left = draw;
    let past = |p: &f64| {
        left -= p;
        left < 0.0
    };
    let last = probabilities.len() - 1;
    Ok(probabilities.iter().position(past).unwrap_or(last) as i64)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;

    #[track_caller]
    fn check(temperature: f64, draw: f64, expected: i64) {
        let logits = Tensor::from_slice(&[0.0f32, (2.0f32).ln(), (5.0f32).ln()]);
        assert_eq!(choose(&logits, temperature, draw).unwrap(), expected);
    }

    #[test]
    fn a_draw_picks_by_probability_and_temperature() {
        check(1.0, 0.1, 0);
        check(1.0, 0.2, 1);
        check(1.0, 0.9, 2);
        check(1.0, 1.0, 2);
        check(0.01, 0.1, 2);
        check(0.0, 0.0, 2);
    }
}
