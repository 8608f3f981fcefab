//! Makes the ranks agree on a script's validation callbacks, early stops and the code after `fit`.
//!
//! Ranks may have got differently far when a generation ended, so each decision is gathered again
//! in the generation that acts on it. `attempt` and `note` store the script's exception. `settle`
//! then fails if any rank has one. It may rerun the task, to blame the script or the machine.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use actors::worker::Monitor;
use job::{failure::FailureKind, report::SCRIPT_FAILED};
use job_types::{Step, codec, finish::FinalReport};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use shards::policy::{Context, report_of};
use transport::collective::Communicator;

use crate::{
    exceptions::Task,
    failure::{Failure, fatal},
    replica::{POLL, Raised, Replica},
    strategy::Strategy,
    trainer::{Result, ScriptTrainer},
};

/// How long a script that failed after `fit` waits for the last checkpoint's commit.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(120);
const MAX_BYTES: usize = 1 << 10;

/// How a callback ended training.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Stop {
    /// `elastic.stop()`: `fit` returns.
    Return,
    /// `sys.exit(0)`: `fit` raises it.
    Exit,
}

pub(crate) struct Control {
    /// Without callbacks, there is nothing to agree on before a step.
    has_callbacks: bool,
    /// All ranks of the generation know of the stop.
    pub(crate) stopping: bool,
    /// Set once this process has run the script to its end.
    pub(crate) ended: Option<FinalReport>,
    /// `None` under plain Python, where `fit` returns by itself.
    pub(crate) checkpoint_folder: Option<PathBuf>,
}

impl Control {
    pub(crate) fn new(replica: &Replica) -> Result<Self, Raised> {
        let has_callbacks = replica.has_callbacks()?;
        Ok(Self { has_callbacks, stopping: false, ended: None, checkpoint_folder: None })
    }
}

pub(crate) fn gather<T: Serialize + DeserializeOwned>(
    own: &T,
    max_bytes: usize,
    mesh: &mut dyn Communicator,
    deadline: Instant,
) -> Result<Vec<T>> {
    let all = mesh.all_gather_bytes(&codec::encode(own), max_bytes, deadline)?;
    all.iter().map(|bytes| codec::decode(bytes).map_err(fatal)).collect()
}

impl<S: Strategy> ScriptTrainer<S> {
    /// Whether `fit` computes a validation loss. A script's own loop only reports one.
    pub(crate) fn validates(&self) -> bool {
        self.config.validation.enable && !self.body.exists
    }

    /// Records a stop that a callback on this rank has just requested.
    pub(crate) fn note_stop(&mut self) {
        if !self.control.has_callbacks {
            return;
        }
        let exits: Option<bool> = self.replica.take_stop().unwrap_or_default();
        if let Some(progress) = &mut self.progress {
            let asked = exits.map(|exits| if exits { Stop::Exit } else { Stop::Return });
            progress.stop = progress.stop.max(asked);
        }
    }

    /// Before a step, completes any due validation on all ranks, and agrees on whether to stop.
    pub(crate) fn agree_on_callbacks(&mut self, cx: &mut Context) -> Result<()> {
        self.control.stopping = false;
        if !self.control.has_callbacks {
            return Ok(());
        }
        let own = if self.failed.is_none() { self.progress } else { None };
        let all =
            gather(&own.map(|own| (own.stop, own.validated)), MAX_BYTES, cx.comm, cx.deadline)?;
        let Some(all) = all.into_iter().collect::<Option<Vec<_>>>() else {
            // A rank's script has raised an exception, and the ranks now assign the blame for it.
            return self.settle(cx.comm, cx.deadline);
        };
        let (step, validation) = (self.progress().step.0, &self.config.validation);
        let is_due = self.validates() && step > 0 && step.is_multiple_of(validation.freq);
        if is_due && all.iter().any(|(_, validation_loss)| validation_loss.is_none()) {
            self.validate_and_settle(cx)?;
            return self.agree_on_callbacks(cx);
        }
        let stop = all.iter().filter_map(|(stop, _)| *stop).max();
        self.progress.iter_mut().for_each(|progress| progress.stop = stop);
        self.control.stopping = stop.is_some();
        Ok(())
    }

    /// Validates this step and calls the callbacks. If any rank already has the loss, it is reused.
    pub(crate) fn run_validation(&mut self, cx: &mut Context) -> Result<f64> {
        let known =
            gather(&self.progress.and_then(|own| own.validated), MAX_BYTES, cx.comm, cx.deadline)?;
        let loss = match known.into_iter().flatten().next() {
            Some(loss) => loss,
            None => self.validation_loss(cx)?,
        };
        let Some(own) = self.progress.filter(|own| own.validated.is_none()) else {
            return Ok(loss);
        };
        let step = own.step.0;
        // This callback may change the state, so a rank on which it raises has none left.
        let result = self.replica.after_validation(step, loss);
        self.progress = self.note(Task::Update { step }, result).map(|()| own);
        self.progress.iter_mut().for_each(|progress| progress.validated = Some(loss));
        if self.rank == 0 {
            self.attempt(Task::OnValidation { step, loss });
        }
        self.note_stop();
        Ok(loss)
    }

    pub(crate) fn validate_and_settle(&mut self, cx: &mut Context) -> Result<f64> {
        let loss = self.run_validation(cx)?;
        self.settle(cx.comm, cx.deadline)?;
        Ok(loss)
    }

    /// The last step, and whether the script asked to exit there.
    pub(crate) fn end(&self) -> (u64, bool) {
        let progress = self.progress();
        (progress.step.0, progress.stop == Some(Stop::Exit))
    }

    /// This rank's final report, if any rank ran the script to its end in an earlier generation.
    pub(crate) fn earlier_end(
        &self,
        mesh: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<Option<FinalReport>> {
        let all = gather(&self.control.ended, MAX_BYTES, mesh, deadline)?;
        Ok(all.into_iter().flatten().next().map(|report| report_of(self.rank, report)))
    }

    /// One rank runs `on_end` and the code after `fit`: rank 0, or the one that has seen most of
    /// the script's loop. The job is finished once rank 0 reports.
    pub(crate) fn end_script(
        &mut self,
        report: FinalReport,
        mesh: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<FinalReport> {
        let mut all = gather(&(self.body.runs(), report), MAX_BYTES, mesh, deadline)?;
        let bodies_run = |rank: &usize| all[*rank].0;
        let main = (0..all.len()).rev().max_by_key(bodies_run).unwrap_or(0); // Ties: lowest rank.
        let (_, report) = all.swap_remove(0);
        S::export(self, main, mesh, deadline)?;
        if self.rank == main {
            self.attempt(Task::OnEnd);
            // `on_end` may have changed the model, for example by merging adapters.
            (self.progress, self.modified) = (None, true);
        }
        self.settle(mesh, deadline)?;
        if self.rank == main && self.control.checkpoint_folder.is_some() {
            // This runs the code after `fit` to its end, with no timeout, as under plain Python.
            if let Some(why) = self.replica.hand_over(None).failure()? {
                self.await_commit(report.step);
                let why = format!("{SCRIPT_FAILED} after fit, on node {}: {why}", self.node);
                return Err(Failure::new(FailureKind::Script, why));
            }
            self.control.ended = Some(report.clone());
        }
        if main != 0 {
            // This barrier keeps rank 0 from reporting before the main rank has ended the script.
            gather(&true, MAX_BYTES, mesh, deadline)?;
        }
        Ok(report_of(self.rank, report)) // Only rank 0 keeps the digests and other results.
    }

    /// A failed job commits nothing more, and a typo after `fit` must not cost the last steps.
    fn await_commit(&self, step: Step) {
        let folder = self.control.checkpoint_folder.as_deref();
        let folder = folder.filter(|_| self.config.checkpoint.enable).map(dcp::Dir::at);
        let Some(Ok(folder)) = folder else { return };
        let (path, since) = (dcp::Folder::look(folder).step(step.0), Instant::now());
        let is_missing = || dcp::partial::open_part(&path, /* wanted */ &|_, _| false).is_err();
        while is_missing() && since.elapsed() < COMMIT_TIMEOUT {
            self.replica.monitor.iter().for_each(Monitor::progress);
            std::thread::sleep(POLL);
        }
    }
}
