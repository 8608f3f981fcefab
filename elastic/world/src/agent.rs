//! A simulated agent: the real agent core and Raft member, without threads or I/O. The simulator
//! feeds it inputs, runs the member in single steps ("turns"), and performs each resulting [`Do`].

use std::{
    task::{Context, Poll, Waker},
    time::Duration,
};

use actors::{
    agent::core::{
        AgentCore, Identity, RaftCall, RaftFuture, RaftResult,
        io::{Effect, Input, Setup},
    },
    clock::thread_cpu_time,
    control_group::{
        Applied, AppliedReceiver, Error, Founding, Handle, Options, Outbound, Status, Stepped,
        VirtualDisk,
    },
};
use job::leader::Moment;
use job_types::Step;
use settings::timeouts::Timeouts;
use tokio::sync::watch;

use crate::replica::{Facts, Replica};

/// Capacity for the entries applied in one turn. A member's first turn applies its whole log.
const EVENT_BUFFER: usize = 1024;

/// What the simulator has to do for an agent.
pub(crate) enum Do {
    /// Any effect but a Raft call.
    Effect(Box<Effect>),
    Raft(Vec<Outbound>),
    /// Step the Raft member soon.
    Turn,
    /// The member applied the log entry with this index, which caused these events.
    Facts(u64, Vec<Facts>),
}

/// The leader's CPU time for the inputs that led to a planner decision or a layout search.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Planning {
    pub(crate) decisions: u32,
    pub(crate) spent: Duration,
    pub(crate) longest: Duration,
    /// The time in the layout searches themselves, which a real agent runs on another thread.
    pub(crate) searching: Duration,
}

pub(crate) struct Agent {
    pub(crate) core: AgentCore,
    pub(crate) group: Handle<Replica>,
    pub(crate) planning: Planning,
    fixed_members: bool,
    member: Stepped<Replica>,
    applied: AppliedReceiver<Replica>,
    status: watch::Receiver<Status>,
    calls: Vec<RaftFuture>,
    results: Vec<RaftResult>,
}

impl Agent {
    pub(crate) fn start(
        me: Identity,
        disk: &VirtualDisk,
        founding: Option<Founding>,
        timeouts: Timeouts,
        at: Moment,
    ) -> Result<Self, Error> {
        let options = Options {
            tick: timeouts.tick,
            election_ticks: timeouts.election_ticks.0 as usize,
            read_deadline: timeouts.lease,
            event_buffer: EVENT_BUFFER,
            ..Options::default()
        };
        let (member, group, applied) =
            Stepped::<Replica>::start(options, disk, founding, me.boot, at.now)?;
        let job = group.state().borrow().state.job();
        let raft = group.status().borrow().clone();
        let setup = Setup { me, timeouts, job, raft, recorded: Step(0), entropy: || [0; 32] };
        Ok(Self {
            core: AgentCore::new(setup, at),
            status: group.status(),
            group,
            planning: Planning::default(),
            fixed_members: false,
            member,
            applied,
            calls: Vec::new(),
            results: Vec::new(),
        })
    }

    /// Ignores Raft membership changes and measures [`Planning`]. This is for the scale benchmark,
    /// in which only the voters have Raft members.
    pub(crate) fn with_fixed_members(self) -> Self {
        Self { fixed_members: true, ..self }
    }

    pub(crate) fn handle(&mut self, input: Input, at: Moment, todo: &mut Vec<Do>) {
        let decisions = self.core.decisions();
        let began = self.fixed_members.then(thread_cpu_time);
        let effects = self.core.on_input(input, at);
        let searches = effects.iter().any(|effect| matches!(effect, Effect::Search(_)));
        if let Some(began) = began
            && (searches || self.core.decisions() > decisions)
        {
            let spent = thread_cpu_time() - began;
            self.planning.decisions += 1;
            self.planning.spent += spent;
            self.planning.longest = self.planning.longest.max(spent);
        }
        for effect in effects {
            match effect {
                Effect::Raft(RaftCall::Change(_)) if self.fixed_members => {}
                Effect::Raft(call) => {
                    self.calls.extend(call.start(&self.group));
                    self.poll_raft_calls();
                    todo.push(Do::Turn);
                }
                Effect::Notice(_) if self.fixed_members => {}
                Effect::Record(_) => {}
                Effect::Search(search) => {
                    let began = thread_cpu_time();
                    search.run();
                    self.planning.searching += thread_cpu_time() - began;
                    todo.push(Do::Effect(Box::new(Effect::Flush)));
                }
                effect => todo.push(Do::Effect(Box::new(effect))),
            }
        }
    }

    /// Steps the Raft member, and returns when it next needs a step.
    pub(crate) fn turn(&mut self, at: Moment, todo: &mut Vec<Do>) -> Result<Duration, String> {
        let next = self.member.turn(at.now)?;
        let outbound = self.member.outbound();
        if !outbound.is_empty() {
            todo.push(Do::Raft(outbound));
        }
        // The status includes the applied index, so it changes whenever entries were applied.
        if self.status.has_changed().unwrap_or(false) {
            self.deliver_applied(at, todo);
        }
        self.poll_raft_calls();
        for result in std::mem::take(&mut self.results) {
            self.handle(Input::Raft(result), at, todo);
        }
        Ok(next)
    }

    fn deliver_applied(&mut self, at: Moment, todo: &mut Vec<Do>) {
        let mut inputs = vec![Input::State(self.group.state().borrow().state.job())];
        while let Ok(entry) = self.applied.try_recv() {
            if let Applied::Events { index, events } = &*entry {
                todo.push(Do::Facts(*index, events.clone()));
                let events = events.iter().flat_map(|facts| facts.events.clone());
                inputs.push(Input::Applied(*index, events.collect()));
            }
        }
        inputs.push(Input::RaftStatus(self.status.borrow_and_update().clone()));
        inputs.into_iter().for_each(|input| self.handle(input, at, todo));
    }

    /// Delivers a Raft message. One that the member rejects is lost, as on a link.
    pub(crate) fn step(&self, bytes: &[u8]) {
        let _ = self.group.step(bytes);
    }

    fn poll_raft_calls(&mut self) {
        let mut context = Context::from_waker(Waker::noop());
        self.calls.retain_mut(|call| {
            let Poll::Ready(result) = call.as_mut().poll(&mut context) else { return true };
            self.results.push(result);
            false
        });
    }
}
