//! Bootstraps (*founds*) a job, or a new era of one, with this node as its only member. Blocking.

use std::{net::SocketAddr, time::Duration};

use dcp::{
    Folder,
    folder::{Commit, Error as FolderError, Genesis, Record, next_seq},
};
use job::{
    admission::{FOUNDING, MEMBERS},
    reforming::Reforming,
    replicated::StateMachine,
    state::JobState,
};
use job_types::{Era, JobId, Step, StoreId};
use tokio::sync::mpsc;
use transport::control::{Authority, Identity, JoinToken};

use super::{
    admission::Admission,
    founder_lock::{FounderLock, WAITING, folder_error},
    policy::{Policy, Revision},
};
use crate::{
    agent::{
        core::notice::Notice,
        ending::Error,
        folder::{
            checkpoints, history,
            ledger::{self, Contest},
            restart::{self, Found},
            settings::Settings,
        },
        options::{Options, Proposal},
    },
    clock,
    control_group::Founding,
};

/// The right to create a job, and the checkpoint that it starts from.
pub(super) struct Prepared {
    pub(super) lock: FounderLock,
    pub(super) initial: Option<Commit>,
}

/// Takes the lock and stages the initial checkpoint. `None` if this node does not create the job.
pub(super) async fn prepare(
    options: &Options,
    folder: &dcp::Folder,
    notices: &mpsc::Sender<Notice>,
) -> Result<Option<Prepared>, Error> {
    if !options.founds {
        return Ok(None);
    }
    let mut next_notice = clock::now() + options.timeouts.reform;
    let on_wait = || {
        if clock::now() >= next_notice {
            next_notice += Duration::from_secs(60);
            let _ = notices.try_send(Notice::Warning(WAITING.into()));
        }
    };
    let Some(lock) = FounderLock::acquire(folder, Era(0), &options.timeouts, on_wait).await? else {
        return Ok(None);
    };
    // Adopt checkpoints that the ledger lacks. A lone `step-N` on a file system may be another
    // program's, so it is left to the stricter checks of `options.initial`.
    if options.proposal.checkpoints
        && folder.unrecorded().map_err(folder_error)?.len() > usize::from(!folder.is_bucket())
    {
        folder.salvage().map_err(folder_error)?;
    }
    let initial = (options.initial)(&options.proposal.config, folder).map_err(Error::Refused)?;
    Ok(Some(Prepared { lock, initial }))
}

pub(super) struct Founder<'a> {
    pub(super) options: &'a Options,
    pub(super) policy: &'a dyn Policy,
    pub(super) folder: &'a Folder,
    pub(super) store: StoreId,
    pub(super) address: SocketAddr,
}

impl Founder<'_> {
    /// Creates the job in a folder that has none, with the checkpoints that it may still hold.
    /// Returns `None` if another node was faster.
    pub(super) fn create(&self, initial: Option<Commit>) -> Result<Option<Admission>, Error> {
        let (proposal, folder) = (&self.options.proposal, self.folder);
        let records = folder.history().map_err(folder_error)?;
        if ledger::genesis(&records).is_some() {
            return Ok(None);
        }
        let job = JobId(uuid::Uuid::new_v4());
        let era = Era(folder.next_era().map_err(folder_error)?);
        let authority = Authority::generate(job).map_err(Error::control)?;
        let state = self.first_state(proposal, job, era, &authority)?;
        let revision = Revision { proposal: proposal.clone(), changes: Vec::new() };
        let mut commits = ledger::committed(&records);
        let step = Step(initial.as_ref().or(commits.last()).map_or(0, |commit| commit.step));
        let fresh = restart::fresh_note(folder);
        let settings = Settings { fresh, ..revision.settings(step, self.policy) };
        let genesis = Record::Genesis(Genesis {
            job: job.to_string(),
            config_digest: settings.config_digest.clone(),
            seed: proposal.seed,
            ca_pin: authority.fingerprint().to_string(),
            config: settings.config.clone(),
        });
        let first = next_seq(&records);
        // The record of a new era fences the nodes of whatever job was here before.
        let reform = (era.0 > 0).then(|| self.ledger_entry(&authority).record(folder, era, first));
        for (seq, record) in (first..).zip(reform.iter().chain([&genesis])) {
            match folder.append_with_note(seq, record, &settings) {
                Err(FolderError::Taken { .. }) => return Ok(None),
                appended => appended.map_err(folder_error)?,
            }
        }
        commits.extend(ledger::begin(folder, initial).map_err(Error::Checkpoints)?);
        self.admit_self(state, commits, &authority).map(Some)
    }

    /// Begins the next era of the job `found` in the folder. `None` if another node was faster.
    pub(super) fn restart(
        &self,
        found: &Found,
        revision: &Revision,
        stored: Option<&JobState>,
    ) -> Result<Option<Admission>, Error> {
        let Self { options, folder, .. } = *self;
        let job = ledger::owner(folder).map_err(Error::Checkpoints)?;
        let Some(job) = job else { return Ok(None) };
        let era = Era(found.era.0 + 1);
        let authority = Authority::generate(job).map_err(Error::control)?;
        let mut state = self.first_state(&revision.proposal, job, era, &authority)?;
        if let Some(stored) = stored {
            self.inherit_tokens(&mut state, stored);
        }
        let founder = self.ledger_entry(&authority);
        let initial = match found.job.checkpoint {
            None if found.job.divergence.is_none() => {
                (options.initial)(&revision.proposal.config, folder).map_err(Error::Refused)?
            }
            _ => None,
        };
        let step = found.job.checkpoint.unwrap_or_default();
        let settings = revision.settings(step, self.policy);
        let contest = ledger::reform(folder, era, &founder, Some(&settings));
        let Contest::Won { checkpoints } = contest.map_err(Error::Checkpoints)? else {
            return Ok(None);
        };
        let (mut commits, diverged): (Vec<_>, Vec<_>) =
            checkpoints.into_iter().partition(|commit| found.is_usable(commit));
        for commit in diverged {
            let moved = folder.set_aside(&commit, &format!("diverged-{}", commit.stage));
            moved.map_err(folder_error)?;
        }
        commits.extend(ledger::begin(folder, initial).map_err(Error::Checkpoints)?);
        state.checkpoints = checkpoints::recorded(commits.clone());
        let node_folder = options.node_folder();
        let at = state.founded;
        let shared = history::Shared::read(folder);
        history::inherit(&mut state, stored, (shared, &node_folder), history::LOST_ALL_NODES, at);
        state.note_revision(at, step, &revision.changes);
        self.admit_self(state, commits, &authority).map(Some)
    }

    fn ledger_entry(&self, authority: &Authority) -> ledger::Founder {
        ledger::Founder {
            nodes: vec![self.options.node.to_string()],
            address: self.address.to_string(),
            ca_pin: authority.fingerprint().to_string(),
        }
    }

    fn first_state(
        &self,
        proposal: &Proposal,
        job: JobId,
        era: Era,
        authority: &Authority,
    ) -> Result<JobState, Error> {
        let token = match &self.options.token {
            Some(token) => token.clone(),
            None => JoinToken::generate(None).map_err(Error::control)?.to_string(),
        };
        let spec = proposal.spec(job, authority.to_pem(), token);
        let mut state = JobState::found(spec, era, clock::timestamp());
        // Enable quorum recovery at once. Nodes admitted after a quorum loss know only this state.
        // If they could not begin an era, they would keep admitting others to a dead group.
        if self.folder.is_bucket() && proposal.checkpoints {
            state.reforming = Reforming::on();
        }
        Ok(state)
    }

    /// Keeps the stored job's join tokens and revocations. A new `--token` replaces the founding
    /// one. The `MEMBERS` token lets in the nodes of the previous era.
    fn inherit_tokens(&self, state: &mut JobState, stored: &JobState) {
        let given = state.tokens.remove(FOUNDING).filter(|token| {
            self.options.founds
                && self.options.token.is_some()
                && token.secret != stored.spec.join_secret
        });
        state.tokens.clone_from(&stored.tokens);
        state.tokens.insert(MEMBERS.into(), ledger::members_token(stored, state.founded));
        match given {
            Some(token) => drop(state.tokens.insert(FOUNDING.into(), token)),
            None => state.spec.join_secret.clone_from(&stored.spec.join_secret),
        }
    }

    fn admit_self(
        &self,
        state: JobState,
        commits: Vec<Commit>,
        authority: &Authority,
    ) -> Result<Admission, Error> {
        let mut state = state.going_on(checkpoints::recorded(commits));
        // The marks say which checkpoints were saved only to shorten a rollback.
        ledger::load_marks(self.folder, &mut state);
        let identity = Identity::found(authority, self.options.node.clone(), self.store);
        let (job, founder) = (state.spec.job, self.store.raft_id());
        let founding = Founding { job, founder, state: StateMachine::snapshot(&state) };
        Ok(Admission { identity: identity.map_err(Error::control)?, founding, voters: Vec::new() })
    }
}
