//! Wraps the agent core in the API of published releases. It converts between their frozen
//! (*released*) types and the current (*live*) types of the same names, which have the docs.

#![allow(missing_docs, reason = "only reachable through a hidden module")]

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

use job::{
    Era, Generation, Incarnation, NodeId, Step, StoreId, WorkerId,
    admission::TokenChange,
    command::Event,
    ext::{AnyAgentMessage, AnyToWorker, Envelope, FromWorkerExt},
    failure::FailureKind,
    incident::{History, LastStep},
    leader::Moment,
    map_variants,
    message::{AgentMessage, Broken, FromWorker, ToWorker},
    plan::Timestamp,
    reforming::{Begun, Pulse},
    report::Progress,
    state::{JobState, Node},
    storage::StorageError,
    timeouts::Timeouts,
};

use super::{
    agent::{live_state, released_state},
    storage::{Task, TaskResult, failed_assembly, live_result, released_task},
};
use crate::{
    agent::{
        Ended, Notice, Wish,
        core::{Identity, RaftCall, RaftResult},
        folder::{assembly::AssemblyErrorKind, storage::SharedFolder},
    },
    control_group::Status,
    observer::Recorder,
    unstable::agent::{
        AgentCore, Death, Effect as LiveEffect, Input as LiveInput, NewEra as LiveNewEra,
        Record as LiveRecord, Request as LiveRequest, Setup as LiveSetup,
        WorkerEvent as LiveWorkerEvent,
    },
};

pub enum Input {
    Tick,
    Flushed,
    State(Arc<JobState>),
    Applied(u64, Vec<Event>),
    RaftStatus(Status),
    Raft(RaftResult),
    Storage(TaskResult),
    LinkUp(StoreId, NodeId),
    LinkDown(StoreId),
    PeerDied(StoreId, u64),
    Peer(StoreId, AgentMessage),
    Worker(WorkerId, WorkerEvent),
    Wish(Wish),
    Request(u64, Request),
    EraChanged(Result<(), String>),
}

#[derive(Clone, Debug)]
pub enum Request {
    Drain(NodeId, Incarnation),
    Tokens(TokenChange),
}

#[derive(Debug)]
pub enum WorkerEvent {
    Spawned { pid: u32, log: String },
    NotSpawned(String),
    Message(FromWorker),
    Dying(String),
    Exited(String),
    NotLoaded(String),
}

pub enum Effect {
    Send(StoreId, AgentMessage),
    Flush,
    Raft(RaftCall),
    Storage(Task),
    Spawn { worker: WorkerId, slot: u32 },
    Tell(WorkerId, ToWorker),
    Kill(WorkerId),
    BeginEra(NewEra),
    EnterEra(Begun),
    Reply(u64, Result<(), &'static str>),
    Notice(Notice),
    Record(Record),
    Exit(Option<Ended>),
}

/// Later inputs. Adding them to the exhaustive [`Input`] would have broken its users.
#[non_exhaustive]
#[allow(clippy::large_enum_variant, reason = "the released variant has its message unboxed")]
pub enum InputExt {
    Peer(StoreId, AnyAgentMessage),
    Worker(WorkerId, FromWorkerExt),
    Store(Option<String>),
    Outage(String),
    AssemblyInterrupted(Step, Generation, String),
}

/// Later effects, likewise kept out of [`Effect`].
#[non_exhaustive]
pub enum EffectExt {
    Send(StoreId, AnyAgentMessage),
    Tell(WorkerId, AnyToWorker),
    Explosion(job::explosion::Rise, bool),
}

pub type AnyInput = Envelope<Input, InputExt>;
pub type AnyEffect = Envelope<Effect, EffectExt>;

impl From<InputExt> for AnyInput {
    fn from(input: InputExt) -> Self {
        Self::Ext(input)
    }
}

/// A line for the node's event and metrics files.
pub enum Record {
    Event(Era, u64, Event),
    Step(u32, Progress),
    Broke(Broken),
    Rejected([(&'static str, u64); 4]),
}

pub struct NewEra {
    pub era: Era,
    pub members: BTreeSet<NodeId>,
    pub last_pulse: Option<Pulse>,
    pub previous: Arc<JobState>,
}

impl NewEra {
    pub fn claim(
        &self,
        shared: &impl SharedFolder,
        address: SocketAddr,
        trust: (String, String),
        at: Timestamp,
    ) -> Result<JobState, String> {
        let live = LiveNewEra {
            era: self.era,
            members: self.members.clone(),
            last_pulse: self.last_pulse,
            previous: live_state(&self.previous),
        };
        live.claim(shared, address, trust, at).map(|state| state.to_released())
    }
}

pub struct Setup {
    pub me: Identity,
    pub timeouts: Timeouts,
    pub job: Arc<JobState>,
    pub raft: Status,
    pub recorded: Step,
    pub entropy: fn() -> [u8; 32],
}

pub struct Agent {
    core: AgentCore,
    /// The latest state that the driver has passed in.
    job: Arc<JobState>,
}

impl Agent {
    #[must_use]
    pub fn new(Setup { me, timeouts, job, raft, recorded, entropy }: Setup, at: Moment) -> Self {
        let setup = LiveSetup { me, timeouts, job: live_state(&job), raft, recorded, entropy };
        Self { core: AgentCore::new(setup, at), job }
    }

    pub fn inherit(&mut self, previous: Self) {
        self.core.inherit(previous.core);
    }

    pub fn recall(&mut self, last: Option<LastStep>) {
        self.core.recall(last);
    }

    #[must_use]
    pub fn me(&self) -> &Identity {
        self.core.me()
    }

    #[must_use]
    pub fn job(&self) -> &Arc<JobState> {
        &self.job
    }

    #[must_use]
    pub fn job_now(&self) -> JobState {
        self.core.job_now().to_released()
    }

    #[must_use]
    pub fn member(&self) -> Option<&Node> {
        self.core.member().and(self.job.nodes.get(&self.me().node))
    }

    #[must_use]
    pub fn raft(&self) -> &Status {
        self.core.raft()
    }

    #[must_use]
    pub fn leads(&self) -> bool {
        self.core.leads()
    }

    #[must_use]
    pub fn decisions(&self) -> u64 {
        self.core.decisions()
    }

    #[must_use]
    pub fn is_exiting(&self) -> bool {
        self.core.is_exiting()
    }

    #[must_use]
    pub fn failure_kind(&self) -> FailureKind {
        self.core.failure_kind()
    }

    #[must_use]
    pub fn storage_error(&self) -> Option<&StorageError> {
        self.core.storage_error()
    }

    #[must_use]
    pub fn soft_state(&self) -> String {
        self.core.soft_state()
    }

    #[must_use]
    pub fn last_step(&self) -> Option<LastStep> {
        self.core.last_step()
    }

    #[must_use]
    pub fn step_just_applied(&self, step: Step) -> LastStep {
        self.core.step_just_applied(step)
    }

    #[must_use]
    pub fn history(&self) -> History {
        self.core.history()
    }

    /// [`Self::handle_any`] for a driver that knows only [`Input`] and [`Effect`].
    pub fn handle(&mut self, input: Input, at: Moment) -> Vec<Effect> {
        let base = |effect| match effect {
            Envelope::Base(effect) => Some(effect),
            Envelope::Ext(EffectExt::Send(to, message)) => {
                Some(Effect::Send(to, AnyAgentMessage::into_base(message)?))
            }
            Envelope::Ext(EffectExt::Tell(to, Envelope::Base(message))) => {
                Some(Effect::Tell(to, message))
            }
            Envelope::Ext(_) => None,
        };
        self.handle_any(input.into(), at).into_iter().filter_map(base).collect()
    }

    pub fn handle_any(&mut self, input: AnyInput, at: Moment) -> Vec<AnyEffect> {
        if let Envelope::Base(Input::State(job)) = &input {
            self.job = Arc::clone(job);
        }
        let before = self.core.job().loss_explosion();
        let mut effects = self.core.on_input(live(input), at);
        // A driver of the released API cannot probe the storage, so report a success for it.
        if effects.iter().any(|effect| matches!(effect, LiveEffect::Probe { .. })) {
            effects.extend(self.core.on_input(LiveInput::Probed(Ok(())), at));
        }
        let effects = effects.into_iter().flat_map(|effect| match effect {
            LiveEffect::Tell(to, message) => {
                let tell = |frame| Envelope::Ext(EffectExt::Tell(to, frame));
                message.into_released().map(tell).collect()
            }
            effect => Vec::from_iter(released(effect)),
        });
        // The released `Event` has no loss explosion, so an effect reports its start and its end.
        let now = self.core.job().loss_explosion();
        let change = if now == before { None } else { now.or(before) };
        let explosion = change.map(|rise| Envelope::Ext(EffectExt::Explosion(rise, now.is_some())));
        explosion.into_iter().chain(effects).collect()
    }
}

impl Recorder {
    /// Records a committed event.
    pub fn event(&mut self, era: Era, index: u64, event: &Event) {
        self.committed(era, index, &event.clone().into(), None);
    }
}

/// `map_variants!` is a `match` in which the variants in brackets map to those of the same name.
fn live(input: AnyInput) -> LiveInput {
    match input {
        Envelope::Base(input) => map_variants!(input, Input => LiveInput,
            [
                Tick, Flushed, RaftStatus(status), Raft(result),
                LinkUp(store, node), LinkDown(store), PeerDied(store, boot), Wish(wish),
                EraChanged(result),
            ]
            Input::Storage(result) => LiveInput::Storage(live_result(result)),
            Input::Request(id, request) => LiveInput::Request(id, live_request(request)),
            Input::State(job) => LiveInput::State(live_state(&job)),
            Input::Applied(index, events) =>
                LiveInput::Applied(index, events.into_iter().map(Into::into).collect()),
            Input::Peer(from, message) => LiveInput::Peer(from, message.into()),
            Input::Worker(worker, event) => LiveInput::Worker(worker, map_variants!(
                event, WorkerEvent => LiveWorkerEvent,
                [Spawned { pid, log }, NotSpawned(why), NotLoaded(why)]
                WorkerEvent::Dying(status) => LiveWorkerEvent::Dying(death(status)),
                WorkerEvent::Exited(status) => LiveWorkerEvent::Exited(death(status)),
                WorkerEvent::Message(message) => LiveWorkerEvent::Message(message.into()),
            )),
        ),
        Envelope::Ext(input) => map_variants!(input, InputExt => LiveInput,
            [Store(error), Outage(why)]
            InputExt::AssemblyInterrupted(step, generation, why) => LiveInput::Storage(
                failed_assembly(step, generation, AssemblyErrorKind::Interrupted, why),
            ),
            InputExt::Peer(from, message) => LiveInput::Peer(from, message.into()),
            InputExt::Worker(worker, message) =>
                LiveInput::Worker(worker, LiveWorkerEvent::Message(message.into())),
        ),
    }
}

/// The released API encodes a readmission as a drain of the incarnation `u64::MAX`.
fn live_request(request: Request) -> LiveRequest {
    match request {
        Request::Drain(node, Incarnation(u64::MAX)) => LiveRequest::Readmit(node),
        Request::Drain(node, incarnation) => LiveRequest::Drain(node, incarnation),
        Request::Tokens(change) => LiveRequest::Tokens(change),
    }
}

/// The released API has only a text for a worker's exit. The literals are what its agents wrote.
fn death(status: String) -> Death {
    const BLAMELESS: [&str; 4] =
        ["out of host memory", "exited because its lease", "its supervising actor", "exit code 0"];
    let is_crash = !BLAMELESS.iter().any(|start| status.starts_with(start));
    Death { status, is_crash }
}

fn released(effect: LiveEffect) -> Option<AnyEffect> {
    Some(Envelope::Base(map_variants!(effect, LiveEffect => Effect,
        [Flush, Raft(call), Spawn { worker, slot }, Kill(worker), EnterEra(begun), Reply(id, result)]
        LiveEffect::Storage(task) => Effect::Storage(released_task(task)),
        LiveEffect::BeginEra(LiveNewEra { era, members, last_pulse, previous }) => {
            let previous = released_state(&previous);
            Effect::BeginEra(NewEra { era, members, last_pulse, previous })
        }
        // A released driver cannot search for layouts on another thread, so that happens here.
        LiveEffect::Search(search) => {
            search.run();
            Effect::Flush
        }
        LiveEffect::Exit(ended) => Effect::Exit(ended.map(Into::into)),
        LiveEffect::Send(to, message) =>
            return Some(Envelope::Ext(EffectExt::Send(to, message.try_into().ok()?))),
        LiveEffect::Notice(notice) => Effect::Notice(super::agent::released(notice)?),
        LiveEffect::Record(record) => Effect::Record(map_variants!(record, LiveRecord => Record,
            [Step(rank, progress), Broke(broken), Rejected(counts)]
            LiveRecord::Event(era, index, event) => Record::Event(era, index, event.try_into().ok()?),
            _ => return None,
        )),
        _ => return None,
    )))
}

#[cfg(test)]
mod tests;
