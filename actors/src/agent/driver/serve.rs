//! The agent's main loop: enters the job, serves one era, and repeats until the job or node ends.

use std::{ops::ControlFlow, sync::Arc, time::Duration};

use job_types::place as log_context;
use tokio::sync::mpsc;

use super::{command_queue::Client, host::Host};
use crate::{
    agent::{
        core::notice::Notice,
        ending::{Ended, Error, Outcome, Wish},
        folder::{ledger, restart},
        joining::{self, Entered, Occasion, policy::Policy},
        options::Options,
    },
    breakpoint, clock,
};

/// Runs an agent to its end. `wishes` carries stop requests. A slow receiver of `notices` misses
/// some. `commands` runs `checkpoint.command`, and may go on after this returns. Fails if the agent
/// cannot start.
pub async fn serve(
    options: Options,
    policy: &dyn Policy,
    wishes: mpsc::Receiver<Wish>,
    notices: mpsc::Sender<Notice>,
    commands: Option<Client>,
) -> Result<Ended, Error> {
    let mut agent = Host::new(commands);
    let ended = serve_eras(&mut agent, options, policy, wishes, notices).await?;
    agent.close(&ended);
    Ok(ended)
}

async fn serve_eras(
    agent: &mut Host,
    options: Options,
    policy: &dyn Policy,
    wishes: mpsc::Receiver<Wish>,
    notices: mpsc::Sender<Notice>,
) -> Result<Ended, Error> {
    log_context::change(|context| context.node = Some(options.node.clone()));
    crate::open_files::raise_limit();
    let wishes = Arc::new(tokio::sync::Mutex::new(wishes));
    let mut occasion = Occasion::Start;
    loop {
        let entered = tokio::select! {
            biased;
            entered = enter_with_retries(&options, policy, &occasion, &notices) => entered?,
            // Leave at once on a stop request, unless workers hold state between two eras (STOP-2).
            Some(_) = async {
                if occasion.is_new_era() {
                    tokio::time::sleep(options.timeouts.join).await;
                }
                wishes.lock().await.recv().await
            } => {
                ControlFlow::Break(Outcome::Left)
            }
        };
        let entered = match entered {
            ControlFlow::Continue(entered) => entered,
            ControlFlow::Break(outcome) => {
                let ended = Ended {
                    outcome,
                    state: None,
                    speaks: options.founds,
                    kind: Default::default(),
                };
                return Ok(ended);
            }
        };
        let folder = Arc::clone(&entered.checkpoints);
        let boot = entered.endpoint.control.boot();
        let served = agent.serve(options.clone(), entered, Arc::clone(&wishes), notices.clone());
        let Some(ended) = served.await? else {
            occasion = Occasion::NewEra(folder);
            continue;
        };
        // A node that was suspended may read its eviction after the others have finished.
        if matches!(ended.outcome, Outcome::Fenced(_))
            && is_finished(Arc::clone(&folder), options.timeouts.budget).await
        {
            _ = notices
                .try_send(Notice::Warning("the ledger says that the job is finished".into()));
            return Ok(Ended { outcome: Outcome::Finished, kind: Default::default(), ..ended });
        }
        let Some(state) = ended.state.clone() else { return Ok(ended) };
        let retries = matches!(ended.outcome, Outcome::Failed(..)) && policy.retries(&state);
        // One node, the one that prints the job's summary, records the end in the folder.
        if ended.speaks {
            breakpoint::Point::Ending.pass();
            let record = move || restart::record_end(&*folder, &state, boot);
            let recorded = tokio::task::spawn_blocking(record);
            let _ = tokio::time::timeout(options.timeouts.reform, recorded).await;
        }
        if !retries {
            return Ok(ended);
        }
        occasion = Occasion::Retry;
    }
}

/// GRAY-1: between two eras the workers hold state, so a failing disk is waited out.
async fn enter_with_retries(
    options: &Options,
    policy: &dyn Policy,
    occasion: &Occasion,
    notices: &mpsc::Sender<Notice>,
) -> Result<ControlFlow<Outcome, Entered>, Error> {
    let until = clock::now() + options.timeouts.long_phase();
    loop {
        let entered = joining::enter(options, policy, occasion, notices).await;
        let retries = occasion.is_new_era() && clock::now() < until;
        match entered {
            Err(error) if retries && !matches!(error, Error::Refused(_)) => {
                _ = notices.try_send(Notice::Warning(format!("{error}; retrying")))
            }
            entered => return entered,
        }
        tokio::time::sleep(options.timeouts.reform).await;
    }
}

/// Whether the ledger records the job's end, as far as it can be read within `limit`.
async fn is_finished(folder: Arc<dcp::Folder>, limit: Duration) -> bool {
    let read = tokio::task::spawn_blocking(move || ledger::look(&folder, 0));
    matches!(tokio::time::timeout(limit, read).await, Ok(Ok(Ok(read))) if read.finished)
}
