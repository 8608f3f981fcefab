//! How fast a job trains, measured between two of its log lines.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use job::{report::Progress, state::JobState, validations::Forecast};
use job_types::{Era, Generation, Step};
use layouts::mesh::Mesh;
use settings::Config;

use super::progress::clock;
use crate::command::run::start::lengths::Lengths;

/// Measures from one line to the next.
pub(crate) struct Pace {
    log_freq: u64,
    /// Only a multiple of so many steps has its share of rollouts.
    period: u64,
    steps: u64,
    rate_unit: &'static str,
    /// Of forward and backward, for each token that the job counts.
    flops_per_token: f64,
    since: Option<Since>,
    previous: u64,
    /// A generation's mesh. By its last step, the job's state already has the next one.
    mesh: Option<((Era, Generation), Mesh)>,
}

/// What came since the last line.
#[derive(Clone, Copy)]
struct Since {
    at: Instant,
    step: u64,
    tokens: u64,
    data_micros: u64,
    communication_micros: u64,
}

/// The figures of a line.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Measured {
    /// The newest step.
    pub(crate) progress: Progress,
    /// Steps of the job.
    pub(crate) steps: u64,
    /// How the ranks that train are arranged.
    pub(crate) mesh: Mesh,
    /// Of all ranks together.
    pub(crate) tokens_per_s: f64,
    /// What those tokens are.
    pub(crate) rate_unit: &'static str,
    /// Wall time of a step.
    pub(crate) step_s: f64,
    /// Of it, reading data on this rank.
    pub(crate) data_s: f64,
    /// Of it, in collectives, waiting for other ranks included.
    pub(crate) communication_s: f64,
    /// `step_s` without validation.
    training_s: f64,
    /// The time of the validations to come.
    validation_left_s: f64,
    /// Floating-point operations of a rank in a second.
    pub(crate) flops: f64,
}

impl Pace {
    pub(crate) fn new(config: &Config) -> Self {
        let flops_per_token = match Lengths::sample(config) {
            Some(lengths) => lengths.flops_per_target(config),
            None => config.flops_per_token(config.training.seq_len as usize, 1.0),
        };
        let (log_freq, steps) = (config.metrics.log_freq, config.training.steps);
        let rate_unit = crate::command::usage::rate_unit(config);
        let period = config.rollout_steps().max(1).into();
        Self {
            log_freq,
            period,
            steps,
            rate_unit,
            flops_per_token,
            since: None,
            previous: 0,
            mesh: None,
        }
    }

    /// The next generation may be planned even before this one's first step.
    pub(crate) fn on_sealed(&mut self, state: &JobState) {
        self.mesh = Some(((state.era, state.generation()), state.mesh()));
    }

    /// The figures, when a line is due.
    pub(crate) fn measure(
        &mut self,
        progress: &Progress,
        state: &Arc<JobState>,
        validation: &Forecast,
    ) -> Option<Measured> {
        let generation = (state.era, progress.generation);
        self.mesh.take_if(|(of, _)| *of != generation);
        let (_, mesh) = *self.mesh.get_or_insert_with(|| (generation, state.mesh()));
        let now = Instant::now();
        let step = progress.step.0;
        let fresh = Since { at: now, step, tokens: 0, data_micros: 0, communication_micros: 0 };
        // After a rollback, or while rank 0 was on another node, the sums do not fit the steps.
        let follows = std::mem::replace(&mut self.previous, step) + 1 == step;
        let since = self.since.filter(|_| follows).unwrap_or(fresh);
        let tokens = since.tokens + progress.tokens;
        let data_micros = since.data_micros + progress.usage.data_micros;
        let communication_micros = since.communication_micros + progress.communication_micros;
        if !(step == 1 || step.is_multiple_of(self.log_freq) || step == self.steps) {
            let sums = Since { tokens, data_micros, communication_micros, ..since };
            // The clock starts at the end of the first step, so that step is not in the sums.
            self.since = Some(if step > since.step { sums } else { fresh });
            return None;
        }
        self.since = Some(fresh);
        let mut validated = 0.0;
        let (tokens, spent, [data_micros, communication_micros], count) = if step > since.step
            && now > since.at
            && (step - since.step).is_multiple_of(self.period)
        {
            let count = (step - since.step) as f64;
            validated = validation.between(Step(since.step), progress.step) as f64 / 1e6;
            let micros = [data_micros, communication_micros];
            (tokens, (now - since.at).as_secs_f64(), micros, count)
        } else {
            let spent = progress.micros.max(1) as f64 / 1e6;
            let micros = [progress.usage.data_micros, progress.communication_micros];
            (progress.tokens, spent, micros, 1.0)
        };
        let tokens_per_s = tokens as f64 / spent;
        Some(Measured {
            progress: *progress,
            steps: self.steps,
            mesh,
            tokens_per_s,
            rate_unit: self.rate_unit,
            step_s: spent / count,
            training_s: (spent - validated).max(0.0) / count,
            validation_left_s: validation.left(progress.step, Step(self.steps)) as f64 / 1e6,
            data_s: data_micros as f64 / 1e6 / count,
            communication_s: communication_micros as f64 / 1e6 / count,
            flops: self.flops_per_token * tokens_per_s / f64::from(mesh.ranks()),
        })
    }
}

impl Measured {
    /// Model FLOPS utilization in percent (PaLM, arXiv 2204.02311, appendix B); none
    /// where nobody knows what the device can do.
    pub(crate) fn mfu(&self) -> Option<f64> {
        let peak = self.progress.usage.peak_flops;
        // The peak is measured once, and is too low if the machine was busy then.
        (peak > 0.0).then(|| 100.0 * self.flops / peak.max(self.flops))
    }

    /// Most memory of the rank in GiB, and in percent of its device's.
    pub(crate) fn memory(&self) -> Option<(f64, f64)> {
        let usage = &self.progress.usage;
        let (used, total) = (usage.memory as f64, usage.memory_total as f64);
        (total > 0.0).then(|| (used / f64::from(1 << 30), 100.0 * used / total))
    }

    /// The share of validation in the whole job's time, at this pace.
    pub(crate) fn validation_share(&self, validation: &Forecast) -> f64 {
        let all = Forecast { done: Step(u64::MAX), ..*validation }.left(Step(0), Step(self.steps));
        let validating = all as f64 / 1e6;
        validating / (validating + self.training_s * self.steps as f64)
    }

    /// The line for people.
    pub(crate) fn line(&self, epoch: Option<f64>) -> String {
        let Self { progress, steps, mesh, tokens_per_s, step_s, communication_s, .. } = self;
        let Generation(generation) = progress.generation;
        let step = progress.step.0;
        let decimals = if self.rate_unit.starts_with("tok") { 0 } else { 2 };
        let mut text = format!(
            "step {step:>5}/{steps}  loss {:8.5}  grad_norm {:7.4}  {tokens_per_s:>8.decimals$} {}",
            progress.loss, progress.grad_norm, self.rate_unit,
        );
        if let Some(mfu) = self.mfu() {
            text += &format!("  {:.3} tflops  mfu {mfu:.1}%", self.flops / 1e12);
        }
        if let Some((gib, percent)) = self.memory() {
            text += &format!("  memory {gib:.2}GiB({percent:.1}%)");
        }
        if mesh.ranks() > 1 {
            text += &format!("  comm {:.0}%", 100.0 * communication_s / step_s);
        }
        let left = self.training_s * steps.saturating_sub(step) as f64 + self.validation_left_s;
        let eta = Duration::try_from_secs_f64(left).unwrap_or_default();
        let mesh = mesh.brief();
        text += &format!("  mesh {mesh}  generation {generation}  eta {}", clock(eta));
        text.extend(epoch.map(|epoch| format!("  epoch {epoch:.2}")));
        text + &format!("  lr {:.2e}", progress.learning_rate)
    }
}
