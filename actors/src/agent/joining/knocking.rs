//! A node that waits to be let in says so once that has lasted: at whom it asks, what
//! they answer, and for how long it goes on.

use std::time::Duration;

use job::deadlines::Deadline;
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time,
};

use crate::agent::{core::notice::Notice, options::Options};

/// Being let in by then needs no line. A first answer is waited for as long again.
const SOON: Duration = Duration::from_millis(900);

/// Asking to be let in. The telling ends with it.
pub(super) struct Knocking {
    answer: watch::Sender<Option<String>>,
    _telling: JoinSet<()>,
}

impl Knocking {
    pub(super) fn new(
        options: &Options,
        patience: Duration,
        notices: mpsc::Sender<Notice>,
    ) -> Self {
        let (answer, mut newest) = watch::channel(None);
        let addresses = match options.join.is_empty() {
            true => options.checkpoint_folder.display().to_string(),
            false => options.join.join(", "),
        };
        let seconds = patience.saturating_sub(SOON * 2).as_secs();
        let mut telling = JoinSet::new();
        let is_bucket = dcp::storage::is_url(&options.checkpoint_folder);
        let restart = Deadline::FirstNodeRestart { is_bucket }.of(&options.timeouts);
        let quiet = restart * u32::from(options.founds);
        telling.spawn(async move {
            time::sleep(quiet + SOON).await;
            let _ = time::timeout(SOON, newest.wait_for(Option::is_some)).await;
            let answer = text(&newest.borrow());
            let line = format!(
                "trying to join through {addresses} ({answer}): retrying for {seconds} s before \
                 giving up"
            );
            let _ = notices.try_send(Notice::Warning(line));
        });
        Self { answer, _telling: telling }
    }

    /// Takes note of an answer that lets this node in not yet.
    pub(super) fn not_yet(&self, why: String) {
        self.answer.send_replace(Some(why));
    }

    pub(super) fn has_answer(&self) -> bool {
        self.answer.borrow().is_some()
    }

    /// The newest answer.
    pub(super) fn answer(&self) -> String {
        text(&self.answer.borrow())
    }
}

fn text(answer: &Option<String>) -> String {
    answer.clone().unwrap_or_else(|| "no answer yet".into())
}
