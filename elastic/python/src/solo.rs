//! `python train.py`: the same trainer on a mesh of one rank, without an agent.

use std::time::Instant;

use actors::worker::{Applied, Trainer};
use job_types::{Era, Generation, JobId, Token, finish::FinalDigests};
use settings::Config;
use shards::policy::Context;
use transport::collective::Solo;

use crate::{
    strategy::Strategy,
    trainer::{Result, ScriptTrainer},
};

pub(crate) fn train<S: Strategy>(mut trainer: ScriptTrainer<S>) -> Result<()> {
    let token = Token { job: JobId(Default::default()), era: Era(0), generation: Generation(1) };
    // A mesh of one rank never waits, so the deadline does not matter.
    let (mesh, abort, deadline) = (&mut Solo::new(token), &|| false, Instant::now());
    let Config { training, validation, metrics, .. } = trainer.config.clone();
    let steps = training.steps;
    trainer.initialize()?;
    for step in 1..=steps {
        trainer.before_step(mesh, abort, deadline)?;
        if trainer.stops_early() {
            break;
        }
        let ballot = trainer.prepare(mesh, abort, deadline)?;
        let verdict = trainer.tally(&[ballot])?;
        let Applied { loss, grad_norm, .. } = trainer.apply(&verdict)?;
        if step == 1 || step.is_multiple_of(metrics.log_freq) || !grad_norm.is_finite() {
            let line =
                format!("step {step:>5}/{steps}  loss {loss:8.5}  grad_norm {grad_norm:7.4}");
            trainer.replica.log(line)?;
        }
        if trainer.validates() && step < steps && step.is_multiple_of(validation.freq) {
            let loss = trainer.run_validation(&mut Context { comm: mesh, abort, deadline })?;
            trainer.replica.log(format!("validate step {step}  loss {loss:.5}"))?;
        }
    }
    // A loss that explodes in the last step has stopped nothing.
    let exploded = trainer.loss_rise().filter(|rise| rise.exploded.is_some());
    let report = trainer.finish(mesh, abort, deadline)?;
    let text = FinalDigests::new(&report, trainer.final_checksums()).finished_lines(&report);
    let warning = exploded.map(|rise| format!("\n! {rise}")).unwrap_or_default();
    Ok(trainer.replica.log(text + &warning)?)
}
