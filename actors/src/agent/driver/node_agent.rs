//! The actor that drives the agent core: it feeds it inputs and performs its effects.
//!
//! The actor and its workers outlive an era. Everything that belongs to one era is in `EraState`.

use std::{path::PathBuf, sync::Arc, time::Duration};

use job::{
    deadlines::Deadline,
    failure::FailureKind,
    state::{JobState, PlanCause},
    vocabulary::{Event, FromWorker, ReplicatedJob},
};
use job_types::{codec, place};
use ractor::{Actor, ActorProcessingErr, ActorRef, SupervisionEvent};
use serde_json::json;
use settings::Config;
use tokio::{
    sync::{broadcast, mpsc, oneshot, watch},
    task::{JoinHandle, JoinSet},
};
use transport::control::{Control, Lane, LinkEvent, LinkEvents, TurnedAway};

use super::{
    command_queue::Client, history_writer::HistoryWriter, links::Links, sampler::Sampler,
    storage_queue::StorageQueue,
};
use crate::{
    agent::{
        admin::{self, tokens::Gatekeeper, voice::Replies},
        core::{
            AgentCore, Identity,
            io::{Effect, Input, Record, Setup, WorkerEvent},
            notice::Notice,
        },
        ending::{Ended, Error},
        folder::{job_status, probe, storage::TaskResult, survivors},
        joining::{
            Entered,
            endpoint::Endpoint,
            member::{Contact, Member},
            reforming,
        },
        options::Options,
        processes::{
            self, Processes, health,
            supervisor::{Report, Supervisor},
            worker_process::Handle as WorkerHandle,
        },
    },
    clock,
    control_group::{Applied, Handle as Group, Snapshot},
    observer::Recorder,
};

pub(super) struct NodeAgent;

pub(super) enum Message {
    /// Begins an era. Its state is returned when its core exits.
    Begin(Box<EraState>, oneshot::Sender<Box<EraState>>),
    Core(Input),
    Link(LinkEvent),
    Applied(Arc<Applied<Event>>),
    /// The Raft member's status changed.
    Status,
    Tick,
    Process(Report),
    Admin(admin::Request, oneshot::Sender<admin::Response>),
    Discovered(Result<Vec<String>, String>),
    /// A background task panicked, so its result will never come.
    Panicked(String),
}

impl From<Report> for Message {
    fn from(report: Report) -> Self {
        Self::Process(report)
    }
}

/// Where an era's messages come from.
pub(super) struct Sources {
    pub(super) links: LinkEvents,
    pub(super) group: Group<ReplicatedJob>,
    pub(super) applied: broadcast::Receiver<Arc<Applied<Event>>>,
    /// The time between two ticks.
    pub(super) beat: Duration,
    /// Holds the admin socket.
    pub(super) node_folder: PathBuf,
}

#[derive(Default)]
pub(super) struct State {
    era: Option<(Box<EraState>, oneshot::Sender<Box<EraState>>)>,
    processes: Processes,
    /// Inputs for the next era. Workers are suspended until then, so they send few.
    backlog: Vec<Input>,
}

pub(super) struct EraState {
    pub(super) core: AgentCore,
    options: Options,
    control: Control,
    group: Group<ReplicatedJob>,
    committed: watch::Receiver<Arc<Snapshot<ReplicatedJob>>>,
    checkpoints: Arc<dcp::Folder>,
    storage: StorageQueue,
    links: Links,
    /// They forward the results of background work.
    tasks: JoinSet<()>,
    gate: Gatekeeper,
    contact: watch::Sender<Contact>,
    replies: Replies,
    recorder: Recorder,
    pub(super) history: HistoryWriter,
    sampler: Sampler,
    pub(super) commands: Option<Client>,
    /// The counts of rejected peers that were recorded last, and when.
    rejected: (TurnedAway, Duration),
    notices: mpsc::Sender<Notice>,
    /// The argument of [`Effect::Exit`], once the core has exited.
    exit: Option<Option<Ended>>,
}

impl Actor for NodeAgent {
    type Msg = Message;
    type State = State;
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Message>, (): ()) -> Result<State, ActorProcessingErr> {
        Ok(State::default())
    }

    async fn handle(
        &self,
        myself: ActorRef<Message>,
        message: Message,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        let State { era, processes, backlog } = state;
        match (message, era.as_mut()) {
            (Message::Begin(mut next, ended), _) => {
                backlog.drain(..).for_each(|input| next.feed(&myself, processes, input));
                *era = Some((next, ended));
            }
            (Message::Process(Report::Spawned(worker, handle)), _) => {
                processes.insert(worker, handle)
            }
            (Message::Process(Report::ActorEnded(actor, failure)), _) => {
                processes.on_actor_ended(actor, failure, &Supervisor::new(&myself))
            }
            (Message::Panicked(why), _) => return Err(why.into()),
            (message, Some((era, _))) => era.handle(&myself, processes, message),
            (
                Message::Process(Report::Worker(
                    _,
                    WorkerEvent::Message(FromWorker::Activity(_) | FromWorker::TurnedAway { .. }),
                )),
                None,
            ) => {}
            (Message::Process(Report::Worker(worker, event)), None) => {
                backlog.push(Input::Worker(worker, event))
            }
            (Message::Core(wish @ Input::Wish(_)), None) => backlog.push(wish),
            (_, None) => {}
        }
        if let Some((era, ended)) = era.take_if(|(era, _)| era.exit.is_some()) {
            let _ = ended.send(era);
        }
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<Message>,
        event: SupervisionEvent,
        _: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        Supervisor::new(&myself).queue(event);
        Ok(())
    }
}

impl EraState {
    /// Also returns the sources of the era's messages.
    pub(super) fn new(
        options: Options,
        entered: Entered,
        notices: mpsc::Sender<Notice>,
    ) -> Result<(Self, Sources), Error> {
        let Entered { member, endpoint, checkpoints, seeds, voters, may_resume, validation_work } =
            entered;
        let Member { store, group, applied, gate, contact } = member;
        let Endpoint { control, events, address } = endpoint;
        let node_folder = options.node_folder();
        let config = Config::of_job(&options.proposal.config);
        let rotate_mib = config.metrics.rotate_mib.map(u64::from);
        let recorder = Recorder::configured(&node_folder, options.node.clone(), rotate_mib)
            .map_err(Error::file("cannot open the records in", &node_folder))?;

        let mut committed = group.state();
        let setup = Setup {
            me: Identity {
                node: options.node.clone(),
                store,
                boot: control.boot(),
                address,
                slots: options.slots,
                pid: std::process::id(),
            },
            timeouts: options.timeouts,
            job: Arc::clone(&committed.borrow_and_update().state.0),
            raft: group.status().borrow().clone(),
            recorded: recorder.newest(),
            entropy,
        };
        let mut core = AgentCore::new(setup, clock::moment()).on_machine(health::machine::id());
        core.set_failure_domain(config.elastic.failure_domain);
        core.set_may_resume(may_resume);
        core.expect_validation(validation_work);

        let sources = Sources {
            links: events,
            group: group.clone(),
            applied,
            beat: options.timeouts.beat,
            node_folder: node_folder.clone(),
        };
        let era = Self {
            core,
            options,
            control,
            group,
            committed,
            history: HistoryWriter::new(Arc::clone(&checkpoints), node_folder),
            storage: StorageQueue::new(Arc::clone(&checkpoints)),
            checkpoints,
            links: Links::new(seeds, voters),
            tasks: JoinSet::new(),
            gate,
            contact,
            replies: Replies::default(),
            recorder,
            sampler: Sampler::default(),
            commands: None,
            rejected: (TurnedAway::default(), Duration::ZERO),
            notices,
            exit: None,
        };
        Ok((era, sources))
    }

    /// Tells the core what this node's records hold from earlier runs.
    pub(super) fn recall(&mut self) {
        self.core.recall(self.recorder.recalled());
    }

    /// How the core has exited: `None` if a newer era follows. Cancels the background work, so that
    /// no result of this era reaches the next.
    pub(super) async fn take_ending(&mut self) -> Option<Ended> {
        self.tasks.shutdown().await;
        self.exit.take().flatten()
    }

    fn handle(&mut self, myself: &ActorRef<Message>, processes: &Processes, message: Message) {
        self.catch_up(myself, processes);
        let maintains = matches!(message, Message::Tick | Message::Applied(_));
        if matches!(message, Message::Tick) {
            self.feed(myself, processes, Input::Store(self.group.store_error()));
            if let Some(why) = dcp::storage::take_outage() {
                self.feed(myself, processes, Input::Outage(why));
            }
        }
        if let Some(input) = self.input(message) {
            self.feed(myself, processes, input);
        }
        if self.exit.is_none()
            && let Some(result) = self.commands.as_mut().and_then(Client::result)
        {
            self.feed(myself, processes, Input::Command(result));
        }
        self.sampler.record_outage(&self.core, &mut self.recorder);
        if maintains {
            self.history.poll(&mut self.core);
        }
        if maintains && !self.core.is_exiting() {
            self.maintain(myself);
        }
    }

    fn catch_up(&mut self, myself: &ActorRef<Message>, processes: &Processes) {
        if self.committed.has_changed().unwrap_or(false) {
            let job = Arc::clone(&self.committed.borrow_and_update().state.0);
            let generation = job.plan.as_ref().map(|plan| plan.generation);
            place::change(|place| place.generation = generation);
            // Before the core answers a request for a token.
            self.gate.keep(&self.control, &job, clock::timestamp());
            self.feed(myself, processes, Input::State(job));
        }
    }

    fn input(&mut self, message: Message) -> Option<Input> {
        match message {
            Message::Core(input) => {
                if let Input::Storage(TaskResult::Looked { peers, .. }) = &input {
                    self.links.hints.clone_from(peers);
                }
                Some(input)
            }
            Message::Link(event) => self.links.on_event(event, &self.notices),
            Message::Applied(entry) => Some(match &*entry {
                Applied::Events { index, events } => Input::Applied(*index, events.clone()),
                Applied::Restored { index } => Input::Applied(*index, Vec::new()),
            }),
            Message::Status => Some(Input::RaftStatus(self.group.status().borrow().clone())),
            Message::Tick => Some(Input::Tick),
            Message::Process(Report::Worker(worker, event)) => Some(Input::Worker(worker, event)),
            Message::Admin(request, reply) => {
                self.replies.on_request(&self.core, &self.gate, request, reply)
            }
            Message::Discovered(hosts) => {
                self.links.on_discovered(hosts);
                None
            }
            Message::Process(Report::Stacks(stacks)) => {
                if let Some(line) = stacks.headline() {
                    let _ = self.notices.try_send(Notice::Warning(line));
                }
                self.recorder.stacks(*stacks);
                None
            }
            Message::Begin(..)
            | Message::Process(Report::Spawned(..) | Report::ActorEnded(..))
            | Message::Panicked(_) => None,
        }
    }

    fn feed(&mut self, myself: &ActorRef<Message>, processes: &Processes, input: Input) {
        for effect in self.core.on_input(input, clock::moment()) {
            self.perform(myself, processes, effect);
        }
        while let Some(work) = self.storage.pop(&self.core) {
            self.offload(myself, move || Message::Core(work()));
        }
    }

    /// Never blocks. A full lane or notice queue drops the message.
    fn perform(&mut self, myself: &ActorRef<Message>, processes: &Processes, effect: Effect) {
        match effect {
            Effect::Send(peer, message) => {
                _ = self.control.send(peer, Lane::Control, codec::encode(&message).into())
            }
            Effect::Tell(worker, message) => {
                if let Some(process) = processes.get(worker) {
                    process.send(message);
                }
            }
            Effect::Flush => _ = myself.send_message(Message::Core(Input::Flushed)),
            Effect::Raft(call) => {
                if let Some(pending) = call.start(&self.group) {
                    self.forward(
                        myself,
                        tokio::spawn(async { Message::Core(Input::Raft(pending.await)) }),
                    );
                }
            }
            Effect::Storage(task) => self.storage.push(task),
            Effect::Command(task) => {
                if let Some(commands) = &self.commands {
                    commands.start(task);
                }
            }
            Effect::Spawn { worker, slot } => {
                processes::spawn(&self.options, &self.core, worker, slot, Supervisor::new(myself))
            }
            Effect::Kill(worker) => processes.get(worker).into_iter().for_each(WorkerHandle::kill),
            Effect::BeginEra(era) => {
                let (folder, options) = (Arc::clone(&self.checkpoints), self.options.clone());
                let address = self.core.me().address;
                self.offload(myself, move || {
                    Message::Core(match reforming::begin(&era, &folder, &options, address) {
                        Ok(begun) => Input::EraClaimed(begun),
                        Err(why) => Input::EraChanged(Err(why)),
                    })
                });
            }
            Effect::EnterEra(begun) => {
                let ask = reforming::Ask::new(
                    begun,
                    self.links.hints.clone(),
                    &self.options,
                    self.core.job(),
                );
                let control = self.control.clone();
                let enter = async move { Message::Core(ask.enter(&control).await) };
                self.forward(myself, tokio::spawn(enter));
            }
            Effect::FindEra(address) => {
                let control = self.control.clone();
                let me = self.core.me().clone();
                let job = Arc::clone(self.core.job());
                let limit = self.options.timeouts.seal;
                let myself = myself.clone();
                tokio::spawn(async move {
                    if let Some(begun) = reforming::find(&control, address, &me, &job, limit).await
                    {
                        let _ = myself.send_message(Message::Core(Input::EraFound(begun)));
                    }
                });
            }
            Effect::LookUpFate => {
                let folder = Arc::clone(&self.checkpoints);
                let job = Arc::clone(self.core.job());
                let boot = self.core.me().boot;
                self.offload(myself, move || {
                    Message::Core(Input::Fate(job_status::look_up(&*folder, &job, boot)))
                });
            }
            Effect::Probe { checks_owner } => {
                let folder = Arc::clone(&self.checkpoints);
                let job = Arc::clone(self.core.job());
                self.offload(myself, move || {
                    Message::Core(Input::Probed(probe::probe(&folder, &job, checks_owner)))
                });
            }
            Effect::AnnounceSurvivors => {
                let (folder, address) = (Arc::clone(&self.checkpoints), self.core.me().address);
                self.offload(myself, move || {
                    if let Err(error) = survivors::write(&folder, address) {
                        tracing::debug!(%error, "cannot write the survivors' heartbeat");
                    }
                    Message::Core(Input::Announced)
                });
            }
            Effect::Search(search) => self.offload(myself, move || {
                search.run();
                Message::Core(Input::Flushed)
            }),
            Effect::Reply(id, result) => self.replies.answer(id, result),
            Effect::Notice(notice) => {
                if let Notice::Validated { step, loss } = notice {
                    let record = json!({"step": step, "loss": loss, "at": self.core.time()});
                    self.recorder.observed("validated", &record);
                }
                // Only console lines may be dropped. These two come once in an era.
                if let Err(mpsc::error::TrySendError::Full(
                    notice @ (Notice::Admitted | Notice::Drained),
                )) = self.notices.try_send(notice)
                {
                    let notices = self.notices.clone();
                    tokio::spawn(async move { notices.send(notice).await.is_ok() });
                }
            }
            Effect::Record(Record::Event(era, index, event)) => {
                self.recorder.committed(era, index, &event, recorded_kind(&event, self.core.job()))
            }
            Effect::Record(Record::Step(rank, progress)) => {
                let applied = self.core.step_just_applied(progress.step);
                self.recorder.step_in(self.core.job().era, rank, &progress, applied)
            }
            Effect::Record(Record::Broke(broken)) => self.recorder.broke(&broken),
            Effect::Record(Record::Observed(kind, what)) => self.recorder.observed(kind, &what),
            Effect::Record(Record::Rejected(counts)) => {
                self.recorder.turned_away("tensors", &counts)
            }
            Effect::Record(Record::SampleStacks(worker)) => {
                processes.get(worker).into_iter().for_each(WorkerHandle::sample_stacks)
            }
            Effect::Record(Record::Stacks(worker, cause)) => {
                processes.get(worker).into_iter().for_each(|process| process.record_stacks(cause))
            }
            Effect::Exit(ended) => self.exit = Some(ended),
        }
    }

    /// Upkeep of the control endpoint.
    fn maintain(&mut self, myself: &ActorRef<Message>) {
        self.gate.keep(&self.control, self.core.job(), clock::timestamp());
        self.contact.send_replace(Contact {
            has_lost_quorum: self.core.has_lost_quorum(),
            is_stranded: self.core.is_stranded(),
        });
        if let Some(vitals) = self.sampler.sample(&self.core) {
            let _ = self.notices.try_send(Notice::Vitals(vitals.into()));
        }
        let idle = Deadline::QuorumLost.of(&self.options.timeouts);
        self.links.close_unneeded(&self.core, &self.control, idle);
        self.links.dial(&self.core, &self.control, Deadline::Redial.of(&self.options.timeouts));
        if let Some(script) =
            self.options.discovery.clone().filter(|_| self.links.begin_discovery())
        {
            self.offload(myself, move || Message::Discovered(script.addresses()));
        }
        // At most once a second, so that a flood of connections is no flood of records.
        let ((recorded, at), now) = (self.rejected, clock::now());
        let rejected = self.control.turned_away();
        if rejected != recorded && now.saturating_sub(at) >= Duration::from_secs(1) {
            self.rejected = (rejected, now);
            self.recorder.turned_away("control", &rejected.kinds());
        }
    }

    fn offload(
        &mut self,
        agent: &ActorRef<Message>,
        work: impl FnOnce() -> Message + Send + 'static,
    ) {
        self.forward(agent, tokio::task::spawn_blocking(work));
    }

    /// Sends a task's result, or its panic, to the actor.
    fn forward(&mut self, agent: &ActorRef<Message>, task: JoinHandle<Message>) {
        let agent = agent.clone();
        while self.tasks.try_join_next().is_some() {}
        self.tasks.spawn(async move {
            let message = task.await.unwrap_or_else(|error| Message::Panicked(error.to_string()));
            let _ = agent.send_message(message);
        });
    }
}

/// The `failure_kind` of an event's record, which `elastic doctor` reads.
fn recorded_kind(event: &Event, job: &JobState) -> Option<FailureKind> {
    match event {
        Event::Planned { generation, .. } => (job.plan_cause(*generation)?
            == PlanCause::BrokenCollective)
            .then_some(FailureKind::BrokenLinks),
        Event::NodeEvicted { .. } => event.failure_kind(job),
        _ => None,
    }
}

/// A fresh secret from the operating system.
fn entropy() -> [u8; 32] {
    let (a, b) = (uuid::Uuid::new_v4(), uuid::Uuid::new_v4());
    let mut key = [0; 32];
    key[..16].copy_from_slice(a.as_bytes());
    key[16..].copy_from_slice(b.as_bytes());
    key
}

#[cfg(test)]
mod tests;
