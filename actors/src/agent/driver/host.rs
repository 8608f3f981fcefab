//! Runs the `NodeAgent` actor through one era after another.

use std::{sync::Arc, time::Duration};

use ractor::{Actor, ActorRef};
use tokio::sync::{Mutex, mpsc, oneshot};

use super::{
    command_queue::Client,
    feeders,
    node_agent::{EraState, Message, NodeAgent},
};
use crate::agent::{
    core::{AgentCore, notice::Notice},
    ending::{Ended, Error, Outcome, Wish},
    joining::Entered,
    options::Options,
};

const CLOSE_TIMEOUT: Duration = Duration::from_millis(300);

/// Keeps what outlives an era: the actor with its workers, and the `checkpoint.command` queue.
pub(super) struct Host {
    /// The actor, and the core of the previous era.
    previous: Option<(ActorGuard, AgentCore)>,
    commands: Option<Client>,
}

impl Host {
    pub(super) fn new(commands: Option<Client>) -> Self {
        Self { previous: None, commands }
    }

    /// Serves one era. Returns `None` to continue in a newer one (LG-3).
    pub(super) async fn serve(
        &mut self,
        options: Options,
        entered: Entered,
        stop_requests: Arc<Mutex<mpsc::Receiver<Wish>>>,
        notices: mpsc::Sender<Notice>,
    ) -> Result<Option<Ended>, Error> {
        let group = entered.member.group.clone();
        let control = entered.endpoint.control.clone();
        let (mut era, sources) = EraState::new(options, entered, notices)?;
        era.commands = self.commands.take().map(|commands| commands.swap_backlog(&mut era.core));
        era.recall();
        let actor = match self.previous.take() {
            Some((actor, core)) => {
                era.core.inherit(core);
                actor
            }
            None => ActorGuard::spawn().await?,
        };

        let (reply, exited) = oneshot::channel();
        let _ = actor.0.send_message(Message::Begin(Box::new(era), reply));
        let mut feeders = feeders::spawn(&actor.0, sources, stop_requests);
        let ended = match exited.await {
            Ok(mut era) => {
                let ended = era.take_ending().await;
                if let Some(ended) = &ended {
                    era.history.close(&era.core, ended.speaks).await;
                }
                self.commands = era.commands.map(|commands| commands.swap_backlog(&mut era.core));
                self.previous = ended.is_none().then_some((actor, era.core));
                ended
            }
            // The actor failed, which killed its workers. The job treats that as a lost node.
            Err(_) => {
                let outcome = Outcome::Fenced("its agent panicked".into());
                Some(Ended { outcome, state: None, speaks: false, kind: Default::default() })
            }
        };

        feeders.shutdown().await;
        group.stop().await;
        control.close(CLOSE_TIMEOUT).await;
        Ok(ended)
    }

    /// Hands the remaining checkpoint commands to their thread, after the last era.
    pub(super) fn close(self, ended: &Ended) {
        if let Some(commands) = self.commands {
            commands.close(ended);
        }
    }
}

/// Stops the actor when dropped, which kills its workers.
struct ActorGuard(ActorRef<Message>);

impl ActorGuard {
    async fn spawn() -> Result<Self, Error> {
        match Actor::spawn(None, NodeAgent, ()).await {
            Ok((actor, _)) => Ok(Self(actor)),
            Err(error) => Err(Error::Control(format!("cannot start the agent: {error}"))),
        }
    }
}

impl Drop for ActorGuard {
    fn drop(&mut self) {
        self.0.stop(None);
    }
}
