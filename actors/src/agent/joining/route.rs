//! Chooses how a node enters its job: from its Raft store, by joining, or in a new era (RES-1).

use std::{fs, path::Path, time::Duration};

use dcp::Folder;
use job::{
    deadlines::Deadline,
    era::Claim,
    state::{JobState, Phase},
};
use job_types::{Era, StoreId};
use settings::schema::DEFAULT_MAX_NODES;
use tokio::{sync::mpsc, time};
use transport::control::JoinToken;

use super::{
    admission::Admission,
    endpoint::Endpoint,
    found::{Founder, Prepared},
    founder_lock::{FounderLock, WAITING},
    home,
    join::Joiner,
    knocking::Knocking,
    policy::Policy,
};
use crate::{
    agent::{
        core::notice::Notice,
        ending::{Error, Outcome},
        folder::{
            checkpoints,
            job_status::{self, Fate, STOPPED_MEANWHILE},
            ledger,
            preparing::Preparations,
            probe, pulse,
            restart::{self, Found},
            storage::{self, WriteError},
            survivors,
        },
        options::{Options, Proposal},
    },
    control_group::Store,
};

pub(super) enum Route {
    /// The node continues as the member that its Raft store records.
    Stored,
    /// A member has admitted the node.
    Joined(Admission),
    /// The node has created or restarted the job, and is the first member of an era.
    Founded(Admission),
    /// The node does not enter, and exits with this outcome.
    Ended(Outcome),
}

pub(super) struct Arrival<'a> {
    pub(super) options: &'a Options,
    pub(super) policy: &'a dyn Policy,
    pub(super) notices: &'a mpsc::Sender<Notice>,
    pub(super) endpoint: &'a Endpoint,
    pub(super) folder: &'a Folder,
    /// The job in this node's store.
    pub(super) stored: Option<&'a JobState>,
}

impl Arrival<'_> {
    /// The route of a former member. If the node joins or begins an era, `store` is replaced.
    pub(super) async fn of_member(
        &self,
        stored: &JobState,
        node_folder: &Path,
        store: &mut Store,
    ) -> Result<Route, Error> {
        if let Err(error) = ledger::restore(self.folder, stored) {
            tracing::warn!(%error, "cannot restore the ledger");
        }
        // Unlike a mount point, a bucket never looks empty by mistake.
        let needs_folder =
            self.folder.is_bucket() || !stored.is_going() && !stored.checkpoints.is_empty();
        let found = match self.find() {
            Ok(Some(found)) => found,
            Ok(None) if needs_folder && self.options.founds => {
                return Err(Error::Refused(format!(
                    "{} belongs to job {}, whose ledger is not in {}: correct checkpoint.folder, \
                     or remove the job's node folders to start from what that folder holds",
                    node_folder.display(),
                    stored.spec.job,
                    self.folder.root().display()
                )));
            }
            // A running group can do without the folder for a while.
            _ => return Ok(Route::Stored),
        };
        if let Some(route) = self.respect_stop(&found) {
            return Ok(route);
        }
        let same_settings = json(&found.job.config) == json(&stored.spec.config);
        let keeps_era = match stored.phase {
            Phase::Finished(_) => found.era == stored.era,
            _ if found.era > stored.era && found.has_ended => false,
            // RES-1: if no node outlived the stop, the old group would only complete it and exit,
            // so begin a new era. Two exceptions: a restart after a crash must not undo a stop, and
            // survivors without quorum recovery write no heartbeat, so they would look dead.
            Phase::Stopping if stored.reforming.automatic && self.policy.may_resume() => false,
            _ => is_resumable(stored) && same_settings && found.job.divergence.is_none(),
        };
        // Publishing is the leader's task, but a finished job's nodes exit before they elect one.
        if keeps_era && matches!(stored.phase, Phase::Finished(_)) {
            match storage::publish(self.folder, stored) {
                Ok(()) => {}
                Err(WriteError::Other(why)) => self.tell(why),
                Err(WriteError::Unrecorded(why)) => {
                    return Ok(Route::Ended(Outcome::Failed(why, /* is_final */ false)));
                }
            }
        }
        if keeps_era && !self.policy.differs(&found.job) {
            if matches!(stored.phase, Phase::Stopped) && found.has_ended {
                restart::check_not_purged(self.folder).map_err(Error::Refused)?;
            }
            return Ok(Route::Stored);
        }
        let next_folder = home::of_era(node_folder, Era(stored.era.0 + 1));
        // An interrupted start may have left this folder behind.
        let _ = fs::remove_dir_all(&next_folder);
        let next = home::open_store(&next_folder)?;
        let route = self.join_or_restart(next.id()).await;
        match route {
            Ok(Route::Joined(_) | Route::Founded(_)) => *store = next,
            _ => drop(fs::remove_dir_all(&next_folder)),
        }
        route
    }

    /// The route of a node with an empty store.
    pub(super) async fn of_newcomer(
        &self,
        store: StoreId,
        prepared: Option<Prepared>,
    ) -> Result<Route, Error> {
        if self.tokens()?.is_empty() && !self.options.founds {
            return Err(Error::Refused(
                "joining needs the join token that the first node printed: pass --token or set \
                 ELASTIC_TOKEN"
                    .into(),
            ));
        }
        if let Some(Prepared { lock: _lock, initial }) = prepared
            && let Some(admission) = self.founder(store).create(initial)?
        {
            return Ok(Route::Founded(admission));
        }
        self.join_or_restart(store).await
    }

    /// Asks to join, and meanwhile watches whether anybody runs the job at all.
    async fn join_or_restart(&self, store: StoreId) -> Result<Route, Error> {
        let Self { options, endpoint, folder, .. } = *self;
        let timeout = Deadline::Join.of(&options.timeouts);
        let knocking = Knocking::new(options, timeout, self.notices.clone());
        let (tokens, only_survivors) = (self.tokens()?, !self.may_join());
        let joiner = Joiner {
            options,
            endpoint: &endpoint.control,
            folder,
            knocking: &knocking,
            store,
            tokens: &tokens,
            only_survivors,
        };
        tokio::select! {
            route = self.join(&joiner) => route,
            route = self.restart_when_idle(store) => route,
            () = self.give_up_after(timeout) => {
                self.tell(format!("cannot join the job: {}", knocking.answer()));
                Ok(Route::Ended(Outcome::Left))
            }
        }
    }

    /// Sleeps for `timeout`, not counting time in which another node prepares the job.
    async fn give_up_after(&self, timeout: Duration) {
        let has_job = || restart::has_job(self.folder);
        loop {
            let had_job = has_job();
            self.sleep_while_none_prepares(timeout).await;
            if had_job || pulse::read(self.folder).is_none() {
                return;
            }
            if !has_job() {
                if !pulse::changes(self.folder, &self.options.timeouts).await {
                    return;
                }
                self.tell(WAITING.into());
            }
        }
    }

    /// Sleeps until no other node has been downloading or preparing data for `timeout`.
    async fn sleep_while_none_prepares(&self, timeout: Duration) {
        let mut other = Preparations::new(self.folder);
        let mut told = None;
        let mut left = timeout;
        while !left.is_zero() {
            let pause = left.min(self.options.timeouts.join);
            time::sleep(pause).await;
            left -= pause;
            if let Some(doing) = other.progress() {
                left = timeout;
                if told.replace(doing.clone()).as_ref() != Some(&doing) {
                    self.tell(format!("waiting for another node, which is {doing}"));
                }
            }
        }
    }

    /// On a file system, a command without `--join` never adds a node to a running job.
    fn may_join(&self) -> bool {
        let finds_nodes = self.folder.is_bucket() || !self.options.join.is_empty();
        self.stored.is_some() || finds_nodes && self.options.token.is_some()
    }

    /// Whether survivors of a lost quorum are waiting. A node joins them even without `--join`.
    async fn joins_survivors(&self) -> bool {
        let Self { options, folder, .. } = *self;
        let first = survivors::read(folder);
        let has_changed = || (survivors::read(folder) != first).then_some(true);
        options.token.is_some()
            && first.is_some()
            && pulse::watch(folder, &options.timeouts, has_changed).await
    }

    async fn join(&self, joiner: &Joiner<'_>) -> Result<Route, Error> {
        loop {
            let admission = joiner.join().await?;
            let job = admission.job()?;
            let same_job = ledger::owner(self.folder) == Ok(Some(job.spec.job));
            let latest = self.find().ok().flatten().filter(|_| same_job);
            match self.stored {
                // The admitting node is about to leave its era, so ask again.
                _ if latest.is_some_and(|latest| latest.era > job.era) => {}
                Some(stored) if stored.era == job.era && is_resumable(stored) => {
                    return Ok(Route::Stored);
                }
                Some(stored) if stored.era >= job.era => {}
                _ => return Ok(Route::Joined(admission)),
            }
            time::sleep(self.options.timeouts.lease).await;
        }
    }

    /// Begins the next era once the job's heartbeat (`pulse`) has been missing for long enough.
    /// Starts over whenever another node was faster, or the storage may explain the silence.
    async fn restart_when_idle(&self, store: StoreId) -> Result<Route, Error> {
        let Self { options, folder, .. } = *self;
        let timeouts = &options.timeouts;
        let delay = Claim::Restart { is_first: options.founds }.delay(timeouts);
        let mut restart_at = time::Instant::now() + delay;
        loop {
            let Some(Found { era, .. }) = self.find()? else {
                time::sleep(pulse::paced(folder, timeouts.lease)).await;
                continue;
            };
            let was_unwritable = !folder.is_bucket() && probe::write(folder).is_err();
            let running = restart::is_running(folder, timeouts).await;
            // STORE-3: a live leader could not write its heartbeat either, so look again.
            if was_unwritable && probe::write(folder).is_ok() {
                continue;
            }
            if self.find()?.is_none_or(|found| found.era != era) {
                continue;
            }
            let current = self.stored.filter(|stored| stored.era == era);
            if running && current.is_some_and(is_resumable) {
                return Ok(Route::Stored);
            }
            if running && !self.may_join() && !self.joins_survivors().await {
                return Err(Error::Refused(format!(
                    "checkpoint folder {} belongs to a job that is running (one of its nodes has just \
                     written a heartbeat there): join it with {}",
                    folder.root().display(),
                    if folder.is_bucket() { "--token" } else { "--join and --token" }
                )));
            }
            if running {
                restart_at = time::Instant::now() + delay;
            }
            if running || time::Instant::now() < restart_at {
                time::sleep(pulse::paced(folder, timeouts.beat)).await;
                continue;
            }
            let mut lock = None;
            if folder.is_bucket() {
                if pulse::writes_were_stalled(folder) {
                    continue;
                }
                lock = FounderLock::acquire(folder, Era(era.0 + 1), timeouts, || ()).await?;
                if lock.is_none() {
                    continue;
                }
            }
            if let Some(current) = current {
                self.publish_latest(current);
            }
            let Some(found) = self.find()?.filter(|found| found.era == era) else { continue };
            let restarted = self.restart(store, &found);
            drop(lock);
            match restarted {
                Ok(Some(route)) => return Ok(route),
                Ok(None) => {}
                // The first node may still come, and replace or change that job.
                Err(Error::Refused(why)) if !options.founds && self.stored.is_none() => {
                    time::sleep_until(restart_at + Deadline::RefusalIsFinal.of(timeouts)).await;
                    return Err(Error::Refused(why));
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// The group may have committed a checkpoint that its leader did not live to publish.
    fn publish_latest(&self, job: &JobState) {
        if let Some(record) = job.checkpoints.values().next_back()
            && self.folder.stage_dir(&record.stage).exists("").unwrap_or(false)
            && let Err(why) = checkpoints::roll_job_forward(self.folder, job)
        {
            self.tell(why);
        }
    }

    fn restart(&self, store: StoreId, found: &Found) -> Result<Option<Route>, Error> {
        if let Some(route) = self.respect_stop(found) {
            return Ok(Some(route));
        }
        let root = self.folder.root().display();
        if let Some(step) = found.job.finished.filter(|_| !self.policy.differs(&found.job))
            && (step >= self.options.proposal.total_steps || self.policy.stopped_early(&found.job))
        {
            self.tell(format!("the job in {root} finished at step {step}"));
            self.policy.ignored(&found.job).into_iter().for_each(|line| self.tell(line));
            return Ok(Some(Route::Ended(Outcome::Finished)));
        }
        restart::check_not_purged(self.folder).map_err(Error::Refused)?;
        let revision = self.policy.revise(&found.job);
        let revision = revision
            .map_err(|why| Error::Refused(format!("cannot resume the job in {root}: {why}")))?;
        let Some(admission) = self.founder(store).restart(found, &revision, self.stored)? else {
            return Ok(None);
        };
        let which = if found.job.divergence.is_some() { "last healthy" } else { "latest" };
        match found.job.checkpoint {
            Some(step) => self.tell(format!("resuming from step {step}, the {which} checkpoint")),
            None => self.tell_as(
                Notice::Unsaved,
                "starting from the beginning: the job has no checkpoint to resume from".into(),
            ),
        }
        revision.changes.into_iter().for_each(|change| self.tell(change));
        // The other nodes of a fleet find this one in the bucket, with the token that they have.
        let Proposal { min_nodes, max_nodes, .. } = revision.proposal;
        let is_fleet = min_nodes > 1 || (max_nodes > 1 && max_nodes != DEFAULT_MAX_NODES);
        if is_fleet && self.folder.is_bucket() && self.tokens()?.is_empty() {
            self.tell(
                "warning: this node has no token, so the job now has a new one, and nodes with the \
                 earlier one cannot join. If there are such nodes, restart this one with their \
                 ELASTIC_TOKEN and an empty output folder"
                    .into(),
            );
        }
        Ok(Some(Route::Founded(admission)))
    }

    /// RES-1: keeps a restarted member out of a job that `elastic stop` has ended. If the folder does
    /// not show that yet, the agent finds out later.
    fn respect_stop(&self, found: &Found) -> Option<Route> {
        if self.policy.may_resume() || !found.has_ended {
            return None;
        }
        let status = job_status::look_up(self.folder, self.stored?, self.endpoint.control.boot());
        if !matches!(status, Fate::Stopped(_) | Fate::StoppedEarlier) {
            return None;
        }
        self.tell(STOPPED_MEANWHILE.into());
        Some(Route::Ended(Outcome::Stopped))
    }

    fn find(&self) -> Result<Option<Found>, Error> {
        restart::find(self.folder, self.stored).map_err(Error::Checkpoints)
    }

    fn founder(&self, store: StoreId) -> Founder<'_> {
        let Self { options, policy, folder, endpoint, .. } = *self;
        Founder { options, policy, folder, store, address: endpoint.address }
    }

    fn tokens(&self) -> Result<Vec<JoinToken>, Error> {
        let known = self.stored.into_iter().flat_map(ledger::secrets);
        let texts = self.options.token.clone().into_iter().chain(known);
        texts.map(|text| text.parse().map_err(Error::control)).collect()
    }

    fn tell(&self, line: String) {
        self.tell_as(Notice::Warning, line);
    }

    fn tell_as(&self, kind: fn(String) -> Notice, line: String) {
        tracing::info!("{line}");
        let _ = self.notices.try_send(kind(line));
    }
}

/// Whether the job runs, is stopping, has stopped, or has failed in a way that allows a restart.
fn is_resumable(job: &JobState) -> bool {
    job.is_going() || job.can_start()
}

fn json(text: &str) -> serde_json::Value {
    serde_json::from_str(text).unwrap_or_default()
}
