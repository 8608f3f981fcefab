//! The tasks that fill the `NodeAgent`'s mailbox during an era. Each ends when the actor does.

use std::{sync::Arc, time::Duration};

use job::vocabulary::{Event, ReplicatedJob};
use ractor::ActorRef;
use tokio::{
    sync::{
        Mutex,
        broadcast::{self, error::RecvError},
        mpsc, watch,
    },
    task::JoinSet,
    time::{self, MissedTickBehavior},
};
use transport::control::{Lane, LinkEvent, LinkEvents};

use super::node_agent::{Message, Sources};
use crate::{
    agent::{admin, core::io::Input, ending::Wish},
    control_group::{Applied, Handle as Group, Status},
};

type Mailbox = ActorRef<Message>;

/// `stop_requests` is behind a mutex because it outlives the era, and the next era reads it too.
pub(super) fn spawn(
    agent: &Mailbox,
    sources: Sources,
    stop_requests: Arc<Mutex<mpsc::Receiver<Wish>>>,
) -> JoinSet<()> {
    let Sources { links, group, applied, beat: tick_interval, node_folder } = sources;
    let mut tasks = JoinSet::new();
    tasks.spawn(forward_links(agent.clone(), links, group.clone()));
    tasks.spawn(forward_applied(agent.clone(), applied));
    tasks.spawn(forward_status(agent.clone(), group.status()));
    tasks.spawn(tick(agent.clone(), tick_interval));
    tasks.spawn(forward_stop_requests(agent.clone(), stop_requests));
    let agent = agent.clone();
    tasks.spawn(admin::serve(node_folder, move |request, reply| {
        agent.send_message(Message::Admin(request, reply)).is_ok()
    }));
    tasks
}

async fn forward_links(agent: Mailbox, mut links: LinkEvents, group: Group<ReplicatedJob>) {
    while let Some(event) = links.recv().await {
        // Both of these lanes carry Raft's messages, which bypass the actor.
        if let LinkEvent::Frame { lane: Lane::Raft | Lane::Bulk, bytes, .. } = &event {
            if let Err(error) = group.step(bytes) {
                tracing::debug!(%error, "raft message dropped");
            }
        } else if agent.send_message(Message::Link(event)).is_err() {
            return;
        }
    }
}

async fn forward_applied(agent: Mailbox, mut applied: broadcast::Receiver<Arc<Applied<Event>>>) {
    loop {
        let entry = match applied.recv().await {
            Ok(entry) => entry,
            // The skipped entries' events are lost. The actor reads the job's state separately.
            Err(RecvError::Lagged(_)) => continue,
            Err(RecvError::Closed) => return,
        };
        if agent.send_message(Message::Applied(entry)).is_err() {
            return;
        }
    }
}

async fn forward_status(agent: Mailbox, mut status: watch::Receiver<Status>) {
    while agent.send_message(Message::Status).is_ok() && status.changed().await.is_ok() {}
}

async fn tick(agent: Mailbox, interval: Duration) {
    let mut ticks = time::interval(interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        if agent.send_message(Message::Tick).is_err() {
            return;
        }
    }
}

async fn forward_stop_requests(agent: Mailbox, stop_requests: Arc<Mutex<mpsc::Receiver<Wish>>>) {
    while let Some(wish) = stop_requests.lock().await.recv().await {
        if agent.send_message(Message::Core(Input::Wish(wish))).is_err() {
            return;
        }
    }
}
