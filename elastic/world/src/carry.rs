//! What agents want done, done: messages on links, work on the checkpoint folder,
//! processes.

use std::{sync::Arc, time::Duration};

use actors::{
    agent::{
        Notice,
        core::{
            Identity,
            io::{Effect, Input},
        },
        folder::storage::{SharedFolder, Task as StorageTask},
    },
    control_group::Outbound,
};
use job::{
    activity::Phase,
    plan::WorkerRef,
    state::JobState,
    vocabulary::{AgentMessage, ToWorker},
};
use job_types::{StoreId, WorkerId};
use parking_lot::Mutex;

use crate::{
    agent::Do,
    gray::Process,
    queue::Micros,
    worker::{Happening, PIPE, Worker},
    world::{Event, Mail, Seen, Task, World},
};

/// Work on the checkpoint folder, which another thread does. It also returns the number of its
/// requests after the first.
pub(crate) type Work = Box<dyn FnOnce() -> (Done, u64) + Send>;

pub(crate) enum Done {
    Task(Box<Input>),
    /// The first state of a new era.
    Claimed(Result<Box<JobState>, String>),
}

impl World {
    pub(crate) fn carry_out(&mut self, node: usize, what: Do) {
        let Some(agent) = &self.nodes[node].agent else { return };
        match what {
            Do::Effect(effect) => self.perform(node, *effect),
            Do::Raft(messages) => messages.into_iter().for_each(|m| self.carry(node, m)),
            Do::Turn => self.ask_turn(node),
            Do::Facts(index, facts) => self.note(agent.core.job().era, index, facts),
        }
    }

    fn perform(&mut self, node: usize, effect: Effect) {
        let Some(agent) = &self.nodes[node].agent else { return };
        let (&Identity { boot, address, .. }, job) =
            (agent.core.me(), Arc::clone(agent.core.job()));
        let mount = Arc::clone(&self.nodes[node].mount);
        match effect {
            Effect::Flush => {
                let after = self.random.range(200, 8_000);
                self.input_later(after, (node, boot), Input::Flushed);
            }
            Effect::Storage(task) => {
                let reading = match &task {
                    StorageTask::CheckFiles(..) | StorageTask::Examine(..) => {
                        let hangs = self.nodes[node].reads_hang_until.saturating_sub(self.now);
                        hangs + self.length(Phase::Loading)
                    }
                    StorageTask::EnsurePublished(..) => self.ledger_read_hangs((node, boot)),
                    _ => 0,
                };
                self.offload((node, boot), reading, move || {
                    Done::Task(Box::new(Input::Storage(task.run(&*mount))))
                });
            }
            Effect::BeginEra(era) => {
                let at = self.moment(node).clock;
                let claim = move || {
                    Done::Claimed(era.claim(&*mount, address, Default::default(), at).map(Box::new))
                };
                self.offload((node, boot), 0, claim);
            }
            Effect::EnterEra(begun) => {
                let entered = self.enter_era(node, begun.era, &begun.address);
                let result = if entered { Ok(()) } else { Err("nobody answers".into()) };
                let after = self.random.range(5_000, 60_000);
                self.input_later(after, (node, boot), Input::EraChanged(result));
            }
            Effect::FindEra(address) => {
                if let Some(begun) = self.find_era(node, address, &job) {
                    self.input_later(20_000, (node, boot), Input::EraFound(begun));
                }
            }
            Effect::LookUpFate => {
                self.query((node, boot), move || {
                    Input::Fate(actors::agent::folder::job_status::look_up(&*mount, &job, boot))
                });
            }
            Effect::Probe { checks_owner } => {
                if checks_owner && self.ledger_read_hangs((node, boot)) > 0 {
                    return;
                }
                self.query((node, boot), move || {
                    Input::Probed(actors::agent::folder::probe::probe(
                        mount.folder(),
                        &job,
                        checks_owner,
                    ))
                });
            }
            Effect::AnnounceSurvivors => {
                self.announcements += u64::from(self.can_write(node));
                self.input_later(10_000, (node, boot), Input::Announced);
            }
            Effect::Spawn { worker, .. } => {
                let Some(incarnation) = agent.core.member().map(|me| me.incarnation) else {
                    return;
                };
                self.spawn(
                    WorkerRef { node: self.name(node).clone(), incarnation, worker },
                    node,
                    boot,
                    &job,
                );
            }
            Effect::Kill(id) => {
                if let Some(worker) = self.worker_of(boot, id) {
                    self.exit(worker, "is killed by its agent");
                }
            }
            Effect::Command(task) => self.start_command_task(node, task),
            Effect::Exit(ended) => {
                self.reclaim_backlog(node, ended.as_ref());
                self.write_record(node);
                if let Some(state) = ended
                    .as_ref()
                    .filter(|ended| ended.speaks)
                    .and_then(|ended| ended.state.as_ref())
                {
                    self.memory.set_full(self.now < self.full_until);
                    actors::agent::folder::restart::record_end(&*mount, state, boot);
                    self.memory.set_full(false);
                }
                self.ended(node, ended.map(|ended| ended.outcome));
            }
            Effect::Send(_, AgentMessage::Alerted(_)) if !self.alerts => {}
            Effect::Send(to, message) => {
                if let AgentMessage::Heartbeat(beat) = &message {
                    let shards = beat.workers.iter().flat_map(|worker| &worker.saved);
                    self.nodes[node].costs.indexes_sent +=
                        shards.filter(|shard| !shard.index.is_empty()).count() as u64;
                }
                if let Some(peer) = self.member(job.era, to.raft_id()) {
                    self.send(node, (peer, to), Mail::Agent(Box::new(message)));
                }
            }
            Effect::Tell(id, order) => {
                if let Some(worker) = self.worker_of(boot, id) {
                    if let ToWorker::Lease { until_micros } = order {
                        self.leases.insert(worker, Duration::from_micros(until_micros));
                    }
                    self.later(PIPE, Event::Worker(worker, Happening::Order(order)));
                }
            }
            Effect::Notice(Notice::Stall(alert)) if self.alerts => {
                self.seen.push(Seen::Alert(node, alert))
            }
            Effect::Notice(Notice::Alert { event, message }) => {
                self.seen.push(Seen::Announced { event, message })
            }
            Effect::Notice(Notice::Warning(line)) => self.seen.push(Seen::Warning(node, line)),
            Effect::Notice(notice) => self.trace(Process::Agent(node), "->", &notice),
            Effect::Raft(_) | Effect::Search(_) | Effect::Reply(..) | Effect::Record(_) => {}
        }
    }

    /// How long a read of the ledger hangs, which a bucket's client reports. A file system has cached it.
    fn ledger_read_hangs(&mut self, (node, boot): (usize, u64)) -> Micros {
        let hangs = self.nodes[node].reads_hang_until.saturating_sub(self.now);
        if hangs == 0 || !self.memory.is_bucket() {
            return 0;
        }
        // The times at which its attempts are given up, during the first minute.
        for after in (14_000_000..hangs.min(60_000_000)).step_by(10_000_000) {
            self.input_later(after, (node, boot), Input::Outage("no response".into()));
        }
        hangs
    }

    fn offload(
        &mut self,
        (node, boot): (usize, u64),
        at_least: Micros,
        work: impl FnOnce() -> Done + Send + 'static,
    ) {
        self.numbers += 1;
        let number = self.numbers;
        let storage = self.nodes[node].storage.clone();
        let counted = move || {
            let before = storage.view().requests();
            let done = work();
            (done, storage.view().requests().saturating_sub(before + 1))
        };
        self.tasks.insert(number, (boot, Task::Open(Box::new(counted))));
        let at_least = at_least + self.request_time(node, 1);
        let after = match self.now < self.slow_until || self.random.percent(10) {
            true => self.random.range(50_000, 700_000),
            false => self.random.range(500, 20_000),
        };
        self.later(at_least + after, Event::Work { node, boot, number });
    }

    /// Work on the checkpoint folder that races with no other.
    fn query(&mut self, (node, boot): (usize, u64), work: impl FnOnce() -> Input + Send + 'static) {
        let after = 1_000 + self.request_time(node, 1);
        self.later(after, Event::Query { node, boot, work: Box::new(work) });
    }

    pub(crate) fn answer_query(
        &mut self,
        (node, boot): (usize, u64),
        work: impl FnOnce() -> Input,
    ) {
        let before = self.nodes[node].storage.view().requests();
        self.memory.set_full(self.now < self.full_until);
        let input = work();
        self.memory.set_full(false);
        let requests = self.nodes[node].storage.view().requests().saturating_sub(before + 1);
        let after = self.request_time(node, requests);
        self.input_later(after, (node, boot), input);
    }

    fn worker_of(&self, boot: u64, id: WorkerId) -> Option<usize> {
        let of = |worker: &Worker| worker.boot == boot && worker.id.worker == id;
        self.workers.iter().rposition(of)
    }

    /// The running node of a Raft member, in an era.
    fn member(&self, era: job_types::Era, raft_id: u64) -> Option<usize> {
        self.nodes.iter().position(|node| {
            node.agent.as_ref().is_some_and(|agent| {
                agent.core.me().store.raft_id() == raft_id && agent.core.job().era == era
            })
        })
    }

    /// Raft's messages, as `actors::agent::enter` carries them.
    fn carry(&mut self, node: usize, Outbound { to, bytes, snapshot }: Outbound) {
        let Some(agent) = &self.nodes[node].agent else { return };
        let peer = self.member(agent.core.job().era, to);
        let store =
            peer.and_then(|peer| self.nodes[peer].agent.as_ref()).map(|a| a.core.me().store);
        if let Some(peer) = peer.zip(store) {
            self.send(node, peer, Mail::Raft(bytes.into()));
        }
        let Some(agent) = &self.nodes[node].agent else { return };
        if snapshot {
            agent.group.snapshot_sent(to, peer.is_some());
            self.ask_turn(node);
        } else if peer.is_none() {
            agent.group.peer_unreachable(to);
            self.ask_turn(node);
        }
    }

    fn send(&mut self, from: usize, (peer, to): (usize, StoreId), mail: Mail) {
        let Some(agent) = &self.nodes[from].agent else { return };
        let sender = agent.core.me().store;
        let sent = self.links.send((from, peer), self.now, &mut self.random);
        let Some((at, again)) = sent else { return };
        if let Some(again) = again {
            let mail = mail.clone();
            self.later(again - self.now, Event::Mail { to, from, sender, mail });
        }
        self.later(at - self.now, Event::Mail { to, from, sender, mail });
    }

    pub(crate) fn deliver(&mut self, to: StoreId, (from, sender): (usize, StoreId), mail: Mail) {
        let here = self
            .nodes
            .iter()
            .position(|node| node.agent.as_ref().is_some_and(|agent| agent.core.me().store == to));
        let Some(node) = here else { return };
        if let Some(until) = self.nodes[node].stopped(self.now) {
            return self.later(until - self.now, Event::Mail { to, from, sender, mail });
        }
        match mail {
            Mail::Raft(bytes) => {
                if let Some(agent) = &self.nodes[node].agent {
                    agent.step(&bytes);
                }
                self.ask_turn(node);
            }
            Mail::Agent(message) => self.input(node, Input::Peer(sender, *message)),
        }
    }

    /// Work on the checkpoint folder. What others do there at the same time may come
    /// between its look at the ledger and its claim of a record.
    pub(crate) fn work(&mut self, node: usize, number: u64) {
        let (boot, (done, requests)) = match self.tasks.remove(&number) {
            Some((boot, Task::Open(work))) => (boot, self.beside_others(work)),
            Some((boot, Task::Done(done, requests))) => (boot, (done, requests)),
            None => return,
        };
        let remaining = self.request_time(node, requests);
        if remaining > 0 {
            self.tasks.insert(number, (boot, Task::Done(done, 0)));
            return self.later(remaining, Event::Work { node, boot, number });
        }
        let input = match done {
            Done::Task(input) => *input,
            Done::Claimed(Ok(state)) => Input::EraClaimed(self.begin(node, &state)),
            Done::Claimed(Err(why)) => Input::EraChanged(Err(why)),
        };
        self.input(node, input);
    }

    fn beside_others(&mut self, work: Work) -> (Done, u64) {
        let open = self.tasks.iter().filter(|(_, (_, task))| matches!(task, Task::Open(_)));
        let open: Vec<u64> = open.map(|(number, _)| *number).collect();
        let mut others = Vec::new();
        for number in open {
            if self.random.percent(50)
                && let Some((boot, Task::Open(work))) = self.tasks.remove(&number)
            {
                others.push((number, boot, work));
            }
        }
        let outcomes = Arc::new(Mutex::new(Vec::new()));
        let told = Arc::clone(&outcomes);
        self.memory.meanwhile(move || {
            for (number, boot, work) in others {
                let (done, requests) = work();
                let done = (boot, Task::Done(done, requests));
                told.lock().push((number, done));
            }
        });
        self.memory.set_full(self.now < self.full_until);
        let done = work();
        self.memory.after();
        self.memory.set_full(false);
        self.tasks.extend(outcomes.lock().drain(..));
        done
    }

    /// A process ended. What it had begun to do on the folder may be done.
    pub(crate) fn abandon(&mut self, boot: u64) {
        let of = |(number, (owner, _)): (&u64, &(u64, Task))| (*owner == boot).then_some(*number);
        let numbers: Vec<u64> = self.tasks.iter().filter_map(of).collect();
        for number in numbers {
            if let Some((_, Task::Open(work))) = self.tasks.remove(&number)
                && self.random.percent(30)
            {
                drop(work());
            }
        }
    }
}
