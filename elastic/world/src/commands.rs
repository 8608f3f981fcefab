//! Simulates `checkpoint.command`: a process that takes a while, and may fail or get a signal. The
//! agent's real [`Backlog`] decides when to scan for checkpoints and when to run the command.

use std::collections::BTreeMap;

use actors::agent::{
    Ended, Outcome,
    core::{
        AgentCore,
        backlog::{Backlog, Exit, Task, TaskResult},
        io::Input,
    },
    folder::command_position::Position,
};

use crate::{
    queue::Micros,
    world::{Event, Seen, World},
};

const POLL: Micros = 50_000;
/// How long an exiting node waits for commands. After a finished job, there is no limit.
const DRAIN_TIMEOUT: Micros = 10_000_000;

/// What happens to the commands of one node.
#[derive(Clone, Copy, Debug)]
pub enum CommandEvent {
    /// A command has started.
    Started(Position),
    /// The command has succeeded or failed by itself.
    Completed(Position),
    /// A signal or the death of its node has ended the command.
    Interrupted(Position),
    /// The node exits from a finished job with nothing left to run.
    Drained,
}

#[derive(Default)]
pub(crate) struct Commands {
    /// The longest run and the percentage of failures, if nodes have a command.
    behavior: Option<(Micros, u64)>,
    runners: BTreeMap<usize, Runner>,
}

/// The command thread of a node's process.
#[derive(Default)]
struct Runner {
    /// `None` while the node's agent owns the backlog.
    backlog: Option<Backlog>,
    /// The task in flight, and when it ends.
    task: Option<(Task, Micros)>,
    /// How the running command reacts to the signal that it got.
    signalled: Option<Exit>,
    /// The process's exit deadline, set when its agent ends. `Micros::MAX` if the job has finished.
    exits_at: Option<Micros>,
}

/// Runs and disturbs `checkpoint.command`.
impl World {
    /// Gives every node a `checkpoint.command`. Call it before the first [`World::step`].
    pub fn enable_commands(&mut self, longest: Micros, failure_percent: u64) {
        self.commands.behavior = Some((longest, failure_percent));
        self.later(POLL, Event::PollCommands);
    }

    /// Sends SIGTERM to a node's command, if one runs. With a handler, it exits with its own code.
    pub fn terminate_command(&mut self, node: usize, has_handler: bool) -> bool {
        let runner = self.commands.runners.get_mut(&node);
        let Some(Runner { task: Some((Task::Run(_), ends)), signalled, .. }) = runner else {
            return false;
        };
        *ends = self.now;
        *signalled = Some(if has_handler { Exit::Failed } else { Exit::Terminated });
        true
    }

    /// Whether a leader, or a node whose agent has ended, may still run commands.
    #[must_use]
    pub fn awaits_commands(&self) -> bool {
        self.commands.runners.keys().any(|node| {
            let agent = self.nodes[*node].agent.as_ref();
            agent.is_none_or(|agent| agent.core.leads() || agent.core.is_exiting())
        })
    }

    /// Whether the folder holds a published checkpoint.
    #[must_use]
    pub fn has_checkpoint(&self, step: u64) -> bool {
        self.memory.open().dir().exists(&format!("step-{step}")).unwrap_or(false)
    }
}

impl World {
    /// Whether a node's process outlives its agent to run commands.
    pub(crate) fn drains_commands(&self, node: usize) -> bool {
        self.commands.runners.get(&node).is_some_and(|runner| runner.exits_at.is_some())
    }

    /// Hands the backlog to a node's new agent. The process keeps it from one era to the next.
    pub(crate) fn lend_backlog(&mut self, node: usize) {
        if let (Some(_), Some(agent)) = (self.commands.behavior, &mut self.nodes[node].agent) {
            let runner = self.commands.runners.entry(node).or_default();
            *agent.core.backlog_mut() = Some(runner.backlog.take().unwrap_or_default());
        }
    }

    /// Takes the backlog back from an agent that exits, for the next era or, if `ended`, to drain.
    pub(crate) fn reclaim_backlog(&mut self, node: usize, ended: Option<&Ended>) {
        let Some(runner) = self.commands.runners.get_mut(&node) else { return };
        let agent = self.nodes[node].agent.as_mut().map(|agent| &mut agent.core);
        runner.backlog = agent.map(AgentCore::backlog_mut).and_then(Option::take);
        if let Some((backlog, ended)) = runner.backlog.as_mut().zip(ended) {
            backlog.close(ended);
            let is_finished = ended.outcome == Outcome::Finished;
            runner.exits_at =
                Some(if is_finished { Micros::MAX } else { self.now + DRAIN_TIMEOUT });
        }
    }

    pub(crate) fn start_command_task(&mut self, node: usize, task: Task) {
        let Some((longest, _)) = self.commands.behavior else { return };
        let time = match &task {
            Task::Scan(_) if self.now < self.slow_until => self.random.range(50_000, 700_000),
            Task::Scan(_) => 0,
            Task::Run(checkpoint) => {
                self.seen.push(Seen::Command(node, CommandEvent::Started(checkpoint.position)));
                self.random.range(longest / 4, longest)
            }
        };
        self.commands.runners.entry(node).or_default().task = Some((task, self.now + time));
    }

    /// A command dies with its node's process.
    pub(crate) fn kill_commands(&mut self, node: usize) {
        let task = self.commands.runners.remove(&node).and_then(|runner| runner.task);
        if let Some((Task::Run(checkpoint), _)) = task {
            self.seen.push(Seen::Command(node, CommandEvent::Interrupted(checkpoint.position)));
        }
    }

    pub(crate) fn poll_commands(&mut self) {
        self.later(POLL, Event::PollCommands);
        for node in Vec::from_iter(self.commands.runners.keys().copied()) {
            if self.drains_commands(node) {
                self.drain_commands(node);
            } else if self.runs(node)
                && let Some(result) = self.command_result(node)
            {
                self.input(node, Input::Command(result));
            }
        }
    }

    fn drain_commands(&mut self, node: usize) {
        let (result, now) = (self.command_result(node), self.clock(node));
        let runner = self.commands.runners.get_mut(&node);
        let Some(Runner { backlog: Some(backlog), exits_at: Some(exits_at), .. }) = runner else {
            return;
        };
        result.into_iter().for_each(|result| backlog.on_result(result, now));
        if backlog.is_drained() || self.now >= *exits_at {
            if *exits_at == Micros::MAX {
                self.seen.push(Seen::Command(node, CommandEvent::Drained));
            }
            self.kill_commands(node);
        } else if let Some(task) = backlog.poll(now) {
            self.start_command_task(node, task);
        }
    }

    /// Completes a node's task if its time has come.
    fn command_result(&mut self, node: usize) -> Option<TaskResult> {
        let (_, failure_percent) = self.commands.behavior?;
        let runner = self.commands.runners.get_mut(&node)?;
        let hangs_until = self.nodes[node].folder_hangs_until;
        match runner.task.take_if(|(_, ends)| self.now >= hangs_until.max(*ends))?.0 {
            Task::Scan(scan) => {
                self.memory.set_full(self.now < self.full_until);
                let result = scan.run(&*self.nodes[node].mount);
                self.memory.set_full(false);
                Some(result)
            }
            Task::Run(checkpoint) => {
                let completed = CommandEvent::Completed(checkpoint.position);
                let (exit, event) = match runner.signalled.take() {
                    Some(exit) => (exit, CommandEvent::Interrupted(checkpoint.position)),
                    None if self.random.percent(failure_percent) => (Exit::Failed, completed),
                    None => (Exit::Succeeded, completed),
                };
                self.seen.push(Seen::Command(node, event));
                Some(TaskResult::Exited(exit))
            }
        }
    }
}
