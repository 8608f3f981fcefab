//! Decides whether, and with which settings, a node goes on with an existing job (RES-2).

use job::state::{JobState, hex};
use job_types::Step;

use crate::agent::{
    ending::Error,
    folder::{restart::Previous, settings::Settings},
    options::{Options, Proposal},
};

/// Decides what a node's settings mean for an existing job.
pub trait Policy: Send + Sync {
    /// The digest of this node's dataset, as its workers will report it for `config`.
    fn dataset(&self, config: &str) -> Option<String>;

    /// Whether this node asks for other settings than the job has.
    fn differs(&self, job: &Previous) -> bool;

    /// The settings with which the job continues. The error names those that cannot change.
    fn revise(&self, job: &Previous) -> Result<Revision, String>;

    /// Whether a job that has just ended like this restarts without a new command.
    fn retries(&self, job: &JobState) -> bool;

    /// Whether a job that finished before its configured last step was ended there by its trainer.
    fn stopped_early(&self, _job: &Previous) -> bool {
        false
    }

    /// Names the settings of this node that a finished job has not followed.
    fn ignored(&self, _job: &Previous) -> Option<String> {
        None
    }

    /// The error of a node whose configuration has this `difference` from the job's.
    fn mismatch(&self, difference: String) -> String {
        format!(
            "the job of this folder or address has another configuration: {difference}; use the \
             same one, another job.dump_folder, or --fresh"
        )
    }

    /// False for a member that a launcher has restarted: it must not undo `elastic stop`.
    fn may_resume(&self) -> bool {
        true
    }

    /// How many micro-batches of training take as long as a validation of the job with this
    /// `config`, by an estimate. 0 if that is unknown.
    fn validation_work(&self, _config: &str) -> f64 {
        0.0
    }

    /// Refuses a node whose settings are outdated by the time that it enters the job.
    fn check_entry(&self) -> Result<(), String> {
        Ok(())
    }
}

/// The settings of a restarted job.
#[derive(Clone, Debug)]
pub struct Revision {
    /// The job from now on.
    pub proposal: Proposal,
    /// One line for each change, for the user and the ledger.
    pub changes: Vec<String>,
}

impl Revision {
    /// The ledger's note of these settings, which apply to the steps after `step`.
    pub(super) fn settings(&self, step: Step, policy: &dyn Policy) -> Settings {
        let Self { proposal, changes } = self;
        Settings {
            step: step.0,
            changes: changes.clone(),
            config: serde_json::from_str(&proposal.config).unwrap_or_default(),
            config_digest: hex(&proposal.config_digest),
            dataset: policy.dataset(&proposal.config),
            fresh: None,
        }
    }
}

/// Refuses a node whose configuration differs from the job's.
pub(super) fn check_configuration(
    options: &Options,
    policy: &dyn Policy,
    state: &JobState,
) -> Result<(), Error> {
    if state.spec.config_digest == options.proposal.config_digest {
        return Ok(());
    }
    let difference = (options.difference)(&options.proposal.config, &state.spec.config);
    Err(Error::Refused(policy.mismatch(difference)))
}
