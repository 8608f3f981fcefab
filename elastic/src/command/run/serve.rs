//! Runs this node's agent beside its console and its metrics, and reports how it ended.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use actors::{
    agent::{Ended, Error as AgentError, Options, Outcome},
    control_group::{self, StoreError},
};
use common::exit::Exit;
use job::{failure::FailureKind, state::Phase};

use super::{
    ending,
    machine::{
        preemption,
        runtime::NOTICES,
        signals::{self, Received},
        summary, unfit,
    },
    messages::{closing, join_line, progress::Printer},
    node_folder,
    start::{dataset, restart::Restart},
    usage_error,
    watch::{Watch, metrics},
};
use crate::{
    cli::RunArgs,
    command::fail,
    launch::supervisor::{self, Report},
};

/// How long an exiting node waits for the queued messages to be printed.
const PRINT_TIMEOUT: Duration = Duration::from_secs(5);

/// An error is the status of a node whose agent did not start.
pub(super) async fn serve(
    args: &RunArgs,
    policy: &Restart,
    options: Options,
    watch: &Watch,
    received: &Received,
) -> Result<Exit, Exit> {
    let config = &policy.resolved.config;
    let hold = &policy.hold;
    let preemption = preemption::Source::new(config).map_err(usage_error)?;
    let stops = signals::wishes(preemption, hold, received)
        .map_err(|error| fail(Exit::Failed, &format!("cannot listen for signals: {error}")))?;
    let folder = node_folder(config, &options.node);
    let started = Instant::now();
    let node = options.node.clone();
    let (notices, lines) = tokio::sync::mpsc::channel(NOTICES);
    let printer = Printer::spawn(lines, args, policy, &options, watch, received);
    let listener = metrics::listen(config).map_err(usage_error)?;
    let metrics_server =
        listener.map(|listener| tokio::spawn(metrics::serve(listener, folder.clone())));

    let served = actors::agent::serve(options, policy, stops, notices, watch.take_commands()).await;
    let kind = served.as_ref().map_or(FailureKind::Other, |ending| ending.kind);
    let error_status = served.as_ref().err().map(|error| match error {
        // This node has another commit of a dataset than the job, which a restart mends.
        AgentError::Refused(_) if dataset::other_commit(&policy.resolved).is_some() => Exit::Left,
        error => unfit::exit_of(config, error),
    });
    let mut ended = served.map_err(|error| explain(&error, &folder));
    if let Some(metrics_server) = metrics_server {
        metrics_server.abort();
    }
    let was_admitted = tokio::time::timeout(PRINT_TIMEOUT, printer).await;
    ended.iter().for_each(|ended| watch.on_end(ended));
    if let Ok(Ended { outcome: Outcome::Finished, state, speaks, .. }) = &mut ended {
        // A finished job admits no node. Only the node that `speaks` reports for the job.
        if *speaks && matches!(was_admitted, Ok(Ok(false))) {
            closing::already_finished(config);
        }
        // A node that learned of the end from the ledger holds an outdated state.
        state.take_if(|state| !matches!(state.phase, Phase::Finished(_)));
        if let Some(state) = state.as_mut().filter(|_| matches!(was_admitted, Ok(Ok(false)))) {
            closing::recall_validations(Arc::make_mut(state), config);
        }
    }
    if ending::stays_out(ended.as_ref().ok(), kind, received) {
        supervisor::report(Report::StaysOut);
    }
    let summarize = |path: &PathBuf| summary::write(path, &node, &ended, config, started.elapsed());
    // A missing summary spoils a success, but must not change whether the node is requeued.
    let success = match args.summary.as_ref().map(summarize) {
        Some(Err(why)) => fail(Exit::Failed, &why),
        _ => Exit::Finished,
    };
    match ended {
        Ok(ended) => Ok(ending::conclude(&ended, kind, &node, config, hold, received, success)),
        Err(_) if hold.was_seen() => Err(hold.refuse()),
        Err(why) => Err(fail(error_status.unwrap_or(Exit::Usage), &why)),
    }
}

/// Formats `error`. A locked node store means that the job is running, so add its join line.
fn explain(error: &AgentError, folder: &Path) -> String {
    match (error, join_line::printable(folder)) {
        (AgentError::Group(control_group::Error::Store(StoreError::InUse { .. })), Some(line)) => {
            format!("{error}; the job is running, to add a node:\n  {}", line.trim())
        }
        _ => error.to_string(),
    }
}
