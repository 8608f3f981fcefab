//! Proposes assembled checkpoints in step order (LG-2).
//!
//! Assemblies run concurrently and may end in any order, but the job rejects a checkpoint that is
//! older than its newest one.

use std::{collections::BTreeMap, time::Duration};

use job::vocabulary::Command;
use job_types::Step;

use super::{Context, assembly::SaveId};

/// With more saves than this in the queue, the oldest no longer holds back the others.
const MAX_QUEUED: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Commits(BTreeMap<SaveId, Save>);

#[derive(Debug)]
enum Save {
    Assembling { since: Duration },
    Assembled { command: Box<Command>, propose_at: Duration },
}

impl Commits {
    pub(super) fn on_assembling(&mut self, cx: &Context, save: SaveId) {
        self.0.insert(save, Save::Assembling { since: cx.now() });
    }

    pub(super) fn on_assembled(
        &mut self,
        cx: &mut Context,
        save: SaveId,
        command: Option<Command>,
    ) {
        match command.map(Box::new) {
            Some(command) => self.0.insert(save, Save::Assembled { command, propose_at: cx.now() }),
            None => self.0.remove(&save),
        };
        self.poll(cx);
    }

    /// Drops the saves up to `step`: a repeated proposal could bring back a damaged checkpoint.
    pub(super) fn on_committed(&mut self, cx: &mut Context, step: Step) {
        self.0.retain(|(queued, _), _| *queued > step);
        self.poll(cx);
    }

    /// Proposes the oldest save, again and again, until the proposal no longer applies.
    pub(super) fn poll(&mut self, cx: &mut Context) {
        while self.0.len() > MAX_QUEUED {
            self.0.pop_first();
        }
        while let Some(mut oldest) = self.0.first_entry() {
            match oldest.get_mut() {
                Save::Assembling { since } if cx.since(*since) < cx.timeouts.step => return,
                Save::Assembled { propose_at, .. } if cx.now() < *propose_at => return,
                Save::Assembled { command, propose_at } if job_would_accept(cx, command) => {
                    *propose_at = cx.now() + cx.timeouts.budget;
                    return cx.propose(Command::clone(command));
                }
                _ => oldest.remove(),
            };
        }
    }
}

fn job_would_accept(cx: &Context, command: &Command) -> bool {
    (*cx.job).clone().execute(command.clone()).is_some()
}
