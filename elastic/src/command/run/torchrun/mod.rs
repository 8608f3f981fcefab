//! `elastic torchrun`: an ordinary agent whose one worker supervises the script's processes.
//! A `Wish` asks the agent to leave. A `Notice` is the agent's message for the console.

pub(crate) mod accelerate;
mod args;
mod failure;
mod node;
mod output;
mod processes;
mod rendezvous;
mod supervisor;
mod torch;

use std::{
    fs,
    path::Path,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use actors::agent::{
    Notice, Outcome, Proposal, UNKNOWN_DEADLINE, Wish,
    restart::{Policy, Previous, Revision},
};
use anyhow::{Context, Result};
use job::vocabulary::Event;
use nix::sys::signal::Signal;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::mpsc,
};

pub(crate) use args::TorchrunArgs;
pub(super) use supervisor::supervise;

use common::{console, exit::Exit};
use settings::Config;

use self::rendezvous::Rendezvous;
use super::machine::preemption::on_signal;
use crate::{
    command::{completions, fail},
    launch::stop_signals,
};

/// The supervisors regularly exchange their processes' states in a vote, and act on a signal only
/// then. So the script's grace period begins up to this much later.
const MAX_VOTE_DELAY: Duration = Duration::from_secs(5);

pub(crate) fn run(args: TorchrunArgs) -> Result<Exit> {
    if let Some(shell) = args.print_completion {
        return Ok(completions::run(shell));
    }
    Ok(match start(args)? {
        Outcome::Finished => Exit::Finished,
        Outcome::Stopped | Outcome::Interrupted => Exit::Interrupted,
        Outcome::Left => Exit::Left,
        Outcome::Failed(why, _) => fail(Exit::Failed, &why),
        Outcome::Refused(why) => fail(Exit::DoNotRequeue, &why),
        Outcome::Fenced(why) => {
            fail(Exit::Fenced, &format!("this node was evicted: {why}; start it again to rejoin"))
        }
    })
}

fn start(args: TorchrunArgs) -> Result<Outcome> {
    let (unused_flags, signals, grace) = (args.check()?, args.signals()?, args.grace()?);
    let rendezvous = Rendezvous::new(&args)?;
    let keys = rendezvous.ignored.iter().map(|key| format!("--rdzv-conf {key}"));
    let ignored: Vec<_> = unused_flags.into_iter().map(str::to_owned).chain(keys).collect();
    console::detach().context("cannot start a thread")?;
    if !ignored.is_empty() {
        console::err(&format!("elastic: note: these have no effect: {}", ignored.join(", ")));
    }
    let min_growth = args.min_growth;
    let mut node = node::Node::new(args, &rendezvous)?;
    super::machine::logs::start(&node.folder)?;
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(1).enable_all().build();
    let runtime = runtime.context("cannot start the runtime")?;
    let outcome = runtime.block_on(serve(&mut node, &rendezvous, &signals, grace, min_growth));
    runtime.shutdown_background();
    outcome
}

async fn serve(
    node: &mut node::Node,
    rendezvous: &Rendezvous,
    signals: &[Signal],
    grace: Duration,
    min_growth: u32,
) -> Result<Outcome> {
    let options = node.options.clone();
    let folder = &node.folder;
    let (wish, wishes) = mpsc::channel(4);
    for stale in [supervisor::SIGNAL, supervisor::RUNNING] {
        let _ = fs::remove_file(folder.join(stale));
    }
    let preempted = Arc::new(OnceLock::<()>::new()); // A flag, which the cloud's notice sets.
    for &kind in signals {
        // `nohup` keeps its effect.
        if kind == Signal::SIGHUP && !stop_signals().contains(&kind) {
            continue;
        }
        let mut received = signal(SignalKind::from_raw(kind as i32))
            .with_context(|| format!("--signals-to-handle {kind}"))?;
        let (wish, folder) = (wish.clone(), folder.to_owned());
        let source = node.preemption.clone();
        let preempted = Arc::clone(&preempted);
        tokio::spawn(async move {
            received.recv().await;
            let leave = wish.clone();
            tokio::spawn(async move {
                end_script(kind, &folder, grace).await;
                // The node always leaves. `on_signal` asks the cloud whether it has a deadline.
                let _ = leave.send(on_signal(source.as_ref(), &preempted).await).await;
            });
            // A second Ctrl-C does not wait for the script.
            if kind == Signal::SIGINT && received.recv().await.is_some() {
                let _ = wish.send(Wish::EndNow).await;
            }
        });
    }
    if let Some(source) = node.preemption.take() {
        let notice = source.watch(Arc::clone(&preempted));
        let folder = folder.clone();
        let wish = wish.clone();
        tokio::spawn(async move {
            notice.await;
            // The script may use all the time that the machine has left.
            end_script(Signal::SIGTERM, &folder, grace).await;
            let _ = wish.send(Wish::LeaveBy(UNKNOWN_DEADLINE)).await;
        });
    }
    let (notices, mut lines) = mpsc::channel(super::machine::runtime::NOTICES);
    let (formed, last_call) = (Arc::new(AtomicBool::new(false)), rendezvous.last_call);
    let set_formed = Arc::clone(&formed);
    tokio::task::spawn_blocking(move || {
        while let Some(notice) = lines.blocking_recv() {
            if let Notice::Event { state, .. } | Notice::Joined { state } = &notice {
                set_formed.fetch_or(state.is_sealed(), Ordering::Relaxed);
            }
            if let Some(line) = notice_line(notice, last_call, min_growth) {
                console::err(&format!("elastic: {line}"));
            }
        }
    });
    let policy = RunAgain(options.proposal.clone());
    let nodes = options.proposal.min_nodes;
    let timed_out = async {
        if let Some(limit) = rendezvous.join.filter(|_| rendezvous.endpoint.is_some()) {
            tokio::time::sleep(limit).await;
            if !formed.load(Ordering::Relaxed) {
                return format!("--rdzv-conf: {nodes} nodes did not meet within {limit:?}");
            }
        }
        std::future::pending().await
    };
    let save_command = None; // There is no `checkpoint.command` to run.
    tokio::select! {
        ending = actors::agent::serve(options, &policy, wishes, notices, save_command) => {
            Ok(match ending?.outcome {
                // Nobody asked for this stop, so the node should be replaced.
                Outcome::Stopped if preempted.get().is_some() => Outcome::Left,
                outcome => outcome,
            })
        }
        why = timed_out => Ok(Outcome::Failed(why, /* is_final */ false)),
    }
}

/// Has the supervisor signal the script, and waits: a node that leaves kills its worker.
async fn end_script(signal: Signal, folder: &Path, grace: Duration) {
    if fs::write(folder.join(supervisor::SIGNAL), signal.as_str()).is_ok() {
        let exited = async {
            while folder.join(supervisor::RUNNING).exists() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let _ = tokio::time::timeout(grace + MAX_VOTE_DELAY, exited).await;
    }
}

fn notice_line(notice: Notice, last_call: Duration, min_growth: u32) -> Option<String> {
    match notice {
        Notice::Joined { .. } if min_growth > 0 => Some(format!(
            "a running script takes further nodes once they add {min_growth}% (--min-growth), or \
             when it restarts"
        )),
        Notice::Event { event: Event::Planned { generation, reason, .. }, .. }
            if generation.0 > 1 =>
        {
            Some(format!("generation {generation}: {reason}"))
        }
        Notice::Founded { state, .. } => match (state.spec.min_nodes, state.spec.max_nodes) {
            (min, max) if min < max && !last_call.is_zero() => Some(format!(
                "waiting for {max} nodes, or for {last_call:?} with at least {min} (--rdzv-conf last_call_timeout)"
            )),
            (min, _) => (min > 1).then(|| format!("waiting for {min} nodes")),
        },
        Notice::Event { event: Event::ReformingSet(reforming), .. } if !reforming.automatic => {
            Some("the nodes do not share --dump-folder, so a majority of them must survive".into())
        }
        Notice::Warning(what) => Some(what),
        // This includes `Unsaved`: the agent's steps and checkpoints are not the script's.
        _ => None,
    }
}

/// Like torchrun, the same command runs the script again, so a finished job always `differs`.
struct RunAgain(Proposal);

impl Policy for RunAgain {
    fn mismatch(&self, difference: String) -> String {
        difference
    }

    fn dataset(&self, _: &str) -> Option<String> {
        None
    }

    fn differs(&self, job: &Previous) -> bool {
        let parse = |json: &str| serde_json::from_str::<Config>(json).ok();
        let configs = parse(&self.0.config).zip(parse(&job.config));
        job.finished.is_some() || configs.is_none_or(|(mine, job)| !mine.changes(&job).is_empty())
    }

    fn revise(&self, _: &Previous) -> Result<Revision, String> {
        Ok(Revision { proposal: self.0.clone(), changes: Vec::new() })
    }

    fn retries(&self, _: &job::state::JobState) -> bool {
        false
    }
}
