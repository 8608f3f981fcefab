//! How the command ends, for people, shell scripts and cluster schedulers.

use std::process::ExitCode;

/// The exit codes of `elastic`. They are an interface: a code never changes its
/// meaning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// The job, or the command, finished.
    Finished = 0,
    /// The job, or the command, failed; a restart may help.
    Failed = 1,
    /// The command line or the configuration was refused; nothing was started.
    Usage = 2,
    /// The same failure would come again (a crash loop, a diverged model, another
    /// job's checkpoint folder): a scheduler should not requeue.
    DoNotRequeue = 3,
    /// No job was found where the command looked, or it did not answer.
    NoJob = 4,
    /// The node left before the end, drained, interrupted or preempted; started again,
    /// it rejoins. The value is `EX_TEMPFAIL` of `sysexits.h`.
    Left = 75,
    /// The group went on without this node, which had been silent or could not
    /// work; started again, it rejoins. The value is `EX_PROTOCOL`.
    Fenced = 76,
    /// This node cannot take part, but the job can go on. The value is `EX_NOPERM`.
    NodeUnfit = 77,
    /// The job was stopped before its end, by SIGINT, SIGTERM or `elastic stop`;
    /// started again, it goes on.
    Interrupted = 130,
}

/// The table for `--help`.
pub const EXIT_CODES: &str = "\
Exit codes:
  0    finished
  1    failed; a restart may help
  2    invalid command line or configuration; nothing was started
  3    do not requeue: a restart would fail in the same way
  4    the job was not found, does not respond, or has ended
  75   the node left early (drained, interrupted, preempted); restart it to rejoin
  76   the node was replaced, or its worker, data or store failed; restart it to rejoin
  77   this node cannot take part, but the job can go on; replace or repair the machine
  130  the job was stopped (SIGINT, SIGTERM, elastic stop); restart it to resume";

impl Exit {
    /// What a node's exit `code` means. `None` if the node has crashed.
    #[must_use]
    pub fn of_node(code: i32) -> Option<Self> {
        use Exit::{DoNotRequeue, Failed, Fenced, Finished, Interrupted, Left, NodeUnfit, Usage};
        let exits = [Finished, Failed, Usage, DoNotRequeue, Left, Fenced, NodeUnfit, Interrupted];
        exits.into_iter().find(|exit| *exit as i32 == code)
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}
