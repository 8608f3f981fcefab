//! A job that ends with an exploded loss is no success, but its weights are exported (DIV-2).

use actors::agent::{Ended, Outcome};
use dcp::{Dir, Folder};
use job_types::explosion::Rise;
use settings::Config;
use trajectory::spikes::{LossMonitor, Policy};

use crate::command::{checkpoint::newest, run::start::fresh::has_finished};

/// The error for a finished job whose loss has not recovered.
pub(crate) fn verdict(ended: &Ended, config: &Config) -> Option<String> {
    if ended.outcome != Outcome::Finished || config.training.max_high_loss_steps == 0 {
        return None;
    }
    let (rise, before) = match ended.state.as_deref() {
        Some(state) => (state.loss_explosion()?, state.checkpoint_before_rise()),
        None => (in_last_checkpoint(config)?, None),
    };
    let back = before.map(|step| format!(" --checkpoint.load_step {step}")).unwrap_or_default();
    Some(format!(
        "{rise}. Lower optimizer.lr and run again with --fresh{back}, or set \
         training.max_high_loss_steps = 0 if the rise is expected"
    ))
}

/// For a launcher, which sees only exit codes: whether the job ran to its end with such a loss.
pub(crate) fn has_finished_exploded(config: &Config) -> bool {
    let Ok(root) = Dir::at(&config.checkpoint_folder()) else { return false };
    let records = Folder::look(root).history().unwrap_or_default();
    has_finished(&records) && in_last_checkpoint(config).is_some()
}

/// Reads the explosion from the last checkpoint, which is all that a node on a new host finds.
fn in_last_checkpoint(config: &Config) -> Option<Rise> {
    let checkpoint = dcp::Checkpoint::open(&newest(&config.checkpoint_folder()).ok()?).ok()?;
    let saved = checkpoint.object(&format!("train_state.{}", LossMonitor::KEY)).ok()?;
    let spike_sigma = None;
    let spike_window = 0;
    let policy = Policy::new(spike_sigma, spike_window, config.training.max_high_loss_steps);
    LossMonitor::from_json(saved.as_str()?)?.rise(policy).filter(|rise| rise.exploded.is_some())
}
