//! `elastic stop`, whose `--hold` keeps nodes from starting, and `elastic resume`, which ends that.
//! A job "wants nodes" while its record asks an autoscaler for machines (`capacity.wanted`).

use std::{
    path::Path,
    thread,
    time::{Duration, Instant},
};

use actors::agent::{Request, Response, folder::record::JobRecord};
use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use common::exit::Exit;
use job::overview::{Condition, Overview};
use job_types::Step;

use super::{
    ExitError, counted,
    hold::Hold,
    job::{Agents, Recorded},
    join_line, overview, print_line,
    remote::RemoteArgs,
};
use crate::cli::StopArgs;

const POLL: Duration = Duration::from_millis(500);
/// A job that still trains after this time has missed the stop, or a node has resumed it. Nodes find
/// a hold within a minute.
const STILL_TRAINING: Duration = Duration::from_secs(90);
/// The timeout of `--wait` for a job that is not training, as when it waits for a quorum.
const STILL_WAITING: Duration = Duration::from_secs(900);
/// The polls in a row that may find neither a node nor a record.
const MAX_MISSES: u32 = 5;
const STILL_WANTS_NODES: &str = "It still wants nodes: use `elastic stop --hold`";

// clap would take a doc comment here for the description of the command.
#[derive(Default, Args)]
#[command(next_help_heading = None)]
pub(super) struct StopFlags {
    /// Return when the job has stopped: with 0 if its state is saved, and with 1 if steps are lost.
    #[arg(long, conflicts_with = "join")]
    wait: bool,
    /// Make nodes that start exit with 130, until `elastic resume`. No node needs to be running.
    #[arg(long, conflicts_with = "join")]
    hold: bool,
}

pub(super) fn stop(
    args: &StopArgs,
    remote: &RemoteArgs,
    flags: &StopFlags,
) -> Result<Exit, ExitError> {
    let dump = &args.target.dump_folder;
    let mut job = Agents::new(dump, remote);
    if flags.hold || flags.wait {
        check_folder(&mut job, dump, remote)?;
    }
    // Set the hold first, so that a node that starts after the stop finds it.
    if flags.hold {
        let (hold, _) = hold_of(dump, remote)?;
        hold.set().context("cannot hold the job").map_err(ExitError::failed)?;
        print_line(&format!("the job is on hold until `{}`", hold.resume_command()));
    }
    match job.try_ask(&Request::Stop) {
        Ok(Response::Accepted(text)) => print_line(&text),
        Ok(Response::Refused(why)) => return Err(ExitError::msg(Exit::Failed, why)),
        Ok(_) => return Err(ExitError::failed(anyhow!("the agent sent an unexpected response"))),
        Err(unanswered) => {
            let Recorded { why, record, .. } = job.look_up(unanswered);
            match record.map(|record| record.overview) {
                Some(overview) if flags.wait && is_over(&overview) => {
                    return verdict(&overview, Step(0));
                }
                Some(overview) if flags.hold && is_over(&overview) => {}
                Some(_) if flags.hold => {
                    print_line(&format!(
                        "{why}. Its nodes find the hold within a minute, and stop"
                    ));
                }
                Some(overview) if is_over(&overview) && overview.capacity.wanted > 0 => {
                    return Err(ExitError::no_job(anyhow!("{why}. {STILL_WANTS_NODES}")));
                }
                _ => return Err(ExitError::msg(Exit::NoJob, why)),
            }
        }
    }
    if flags.wait { wait(&mut job) } else { Ok(Exit::Finished) }
}

/// The dump folder's `checkpoint` may be left over from another job than the one that runs here.
fn check_folder(job: &mut Agents<'_>, dump: &Path, remote: &RemoteArgs) -> Result<()> {
    if remote.names_job() {
        return Ok(());
    }
    let folder = remote.folder(dump)?;
    match (job.status(), JobRecord::read(&folder)) {
        (Ok(status), Ok(Some(record))) if record.job != status.job.spec.job => bail!(
            "{} belongs to another job than the one that is running: pass its checkpoint.folder \
             with --checkpoint-folder",
            folder.root().display()
        ),
        _ => Ok(()),
    }
}

/// The folder's hold, and the job's overview. That is `None` if only the hold is left of the job.
fn hold_of(dump: &Path, remote: &RemoteArgs) -> Result<(Hold, Option<Overview>), ExitError> {
    let folder = remote.folder(dump).map_err(ExitError::no_job)?;
    let hold = Hold::new(folder.root());
    let record = JobRecord::read(&folder).map_err(|why| ExitError::msg(Exit::NoJob, why))?;
    if record.is_some() || hold.is_set().map_err(ExitError::no_job)? {
        return Ok((hold, record.map(|record| record.overview)));
    }
    let root = folder.root().display();
    let advice = match remote.names_folder() {
        true => "compare that with the job's checkpoint.folder",
        false => "pass the job's checkpoint.folder with --checkpoint-folder",
    };
    Err(ExitError::no_job(anyhow!("no job in {root}: {advice}")))
}

/// Waits until no node answers any more, and the record says how the job has ended.
fn wait(job: &mut Agents<'_>) -> Result<Exit, ExitError> {
    let asked = Instant::now();
    let mut reached = Step(0);
    let mut misses = 0;
    loop {
        let overview = match job.status() {
            Ok(status) => Ok(Overview::of(&status.job)),
            Err(unanswered) => match job.look_up(unanswered) {
                Recorded { record: Some(record), .. } if is_over(&record.overview) => {
                    return verdict(&record.overview, reached);
                }
                Recorded { record, why, .. } => record.map(|record| record.overview).ok_or(why),
            },
        };
        match overview {
            Ok(now) if asked.elapsed() > timeout(now.condition) => {
                let state = now.condition.label();
                let reason = now.reason.map(|reason| format!(" ({reason})")).unwrap_or_default();
                let why = format!(
                    "the job has not stopped, and is {state}{reason}. If a node that started has \
                     resumed it, use `elastic stop --hold`"
                );
                return Err(ExitError::msg(Exit::Failed, why));
            }
            Ok(now) => {
                reached = reached.max(now.step);
                misses = 0;
            }
            Err(why) if misses == MAX_MISSES => return Err(ExitError::msg(Exit::NoJob, why)),
            Err(_) => misses += 1,
        }
        thread::sleep(POLL);
    }
}

/// How long `--wait` waits in this condition. A job that is saving has its own time limit.
fn timeout(condition: Condition) -> Duration {
    match condition {
        Condition::Training => STILL_TRAINING,
        Condition::Starting | Condition::Recovering | Condition::WaitingForNodes => STILL_WAITING,
        _ => Duration::MAX,
    }
}

/// A `Silent` job has lost its nodes without recording an end.
fn is_over(job: &Overview) -> bool {
    job.condition.has_ended() || job.condition == Condition::Silent
}

/// `reached` is the latest step that was seen while waiting.
fn verdict(job: &Overview, reached: Step) -> Result<Exit, ExitError> {
    print_line(&check_saved(job, reached).map_err(ExitError::failed)?);
    Ok(Exit::Finished)
}

/// Says how the job has ended. Fails if it has lost steps, or still wants nodes.
fn check_saved(job: &Overview, reached: Step) -> Result<String> {
    let reached = reached.max(job.step);
    let saved = job.checkpoint.unwrap_or_default();
    let kept = match job.checkpoint {
        Some(step) => format!("its latest checkpoint is step {step}"),
        None => "it has no checkpoint".into(),
    };
    match job.condition {
        Condition::Finished => Ok(overview::outcome(job)),
        Condition::Failed => {
            bail!("the job failed: {}; {kept}", job.reason.as_deref().unwrap_or_default())
        }
        Condition::Silent => bail!("the job's nodes ended without a stop; {kept}"),
        // It was preempted, its last node had a fault, or `elastic resume` has followed its stop.
        _ if job.capacity.wanted > 0 => {
            bail!("no node runs the job, and {kept}. {STILL_WANTS_NODES}")
        }
        _ if !job.counts_steps() => Ok("the job has stopped; saving is up to its script".into()),
        _ if reached == Step(0) => Ok("the job has stopped before its first step".into()),
        _ if saved >= reached => Ok(format!("the job has stopped, and step {saved} is saved")),
        _ => bail!("the job has stopped without saving step {reached}; {kept}"),
    }
}

pub(super) fn resume(dump: &Path, remote: &RemoteArgs) -> Result<Exit, ExitError> {
    let (hold, job) = hold_of(dump, remote)?;
    let folder = remote.folder(dump).map_err(ExitError::no_job)?;
    let is_running = || super::remote::is_running(&folder);
    if job.as_ref().is_some_and(|job| job.condition == Condition::Stopping) && is_running() {
        let why = "the job is still saving for its stop: run `elastic stop --wait` first";
        return Err(ExitError::msg(Exit::Failed, why));
    }
    let was_held =
        hold.lift(job.as_ref()).context("cannot lift the hold").map_err(ExitError::failed)?;
    let change = if was_held { "the hold is lifted" } else { "the job is not on hold" };
    let next = match job {
        Some(job) if job.condition == Condition::Finished => "; it has finished".into(),
        Some(job) if job.condition.has_ended() || !is_running() => {
            let nodes = counted(job.capacity.needed as usize, "node");
            // By default, the checkpoint folder is in the dump folder.
            let command = folder.root().parent().and_then(join_line::latest_resuming);
            let whose = if job.capacity.needed > 1 { ". One of them was started with" } else { "" };
            let command = command.map(|line| format!("{whose}:\n  {line}")).unwrap_or_default();
            format!(
                ". Nothing was started. Unless a script scales the job's machines, run its \
                 training command again on {nodes}{command}"
            )
        }
        _ => String::new(),
    };
    print_line(&format!("{change}{next}"));
    Ok(Exit::Finished)
}
