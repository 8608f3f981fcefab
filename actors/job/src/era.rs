//! The rule for starting an era (LG-3, LIVE-4).
//!
//! A job that has lost its quorum continues in a new era, which any node can start with a ledger
//! record. The ledger picks one winner, so safety does not depend on this module. It decides who
//! tries first: each node has a [`Claim`], and the more a claim may lose, the longer it waits.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use job_types::{Era, Generation, Incarnation, NodeId, Step, shard::Shard};
use serde::{Deserialize, Serialize};
use settings::timeouts::Timeouts;

use crate::{
    deadlines::Deadline,
    plan::{Plan, Purpose, Stop, Timestamp, WorkerRef},
    planner::{absence::time_to_redo, is_complete},
    reforming,
    report::WorkerReport,
    state::{JobState, suspicion::among},
};

/// A sealed generation. The default stands for none.
pub type SealId = (Era, Generation);

/// Why a node would start an era.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    /// Waiting would gain nothing: the survivors have the newest state, or its holders are dead.
    Continue,
    /// The survivors are too few to train, and have a state to save. A larger group goes first.
    Save,
    /// Silent nodes may hold a newer state than the survivors (GRAY-1).
    RollBack,
    /// A node outside the job has seen no heartbeat of a leader or of survivors.
    Restart {
        /// The first node of `--join` goes first, because its settings become the job's.
        is_first: bool,
    },
}

/// What a *survivor*, a node that has lost its quorum, tells its peers about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survivor {
    /// The other survivors that it hears.
    pub reaches: Vec<NodeId>,
    /// The newest seal in its log.
    pub seal: SealId,
    /// There is no sign that the job has trained in a later generation.
    pub is_up_to_date: bool,
    /// The shards that its workers may hold of the newest state. Only a seal checks them.
    pub shards: BTreeSet<Shard>,
    /// The node has a rank, which has made no step since the newest checkpoint.
    pub is_saved: bool,
    /// The time that the steps since the newest checkpoint have taken.
    pub unsaved: Duration,
    /// The node was told to leave.
    pub leaves: bool,
    /// The job was told to stop.
    pub stops: bool,
    /// It cannot write to the ledger, and so starts no era.
    pub cannot_write: bool,
}

impl Survivor {
    /// Describes `node`, whose `workers` report these shards. `newest` is the newest seal that the
    /// storage heartbeat or a peer has named.
    pub fn of<'a>(
        node: &NodeId,
        job: &JobState,
        newest: SealId,
        workers: impl Iterator<Item = (&'a WorkerReport, &'a [Shard])>,
    ) -> Self {
        let seal = newest_seal(job);
        let members = job.plan.as_ref().map_or(&[][..], |plan| &plan.members);
        let restored = job.chain.last().map_or(Step(0), |link| link.restore);
        let is_holder = among(job.holders());
        let is_rank = among(&job.sealed_members);
        let incarnation = job.nodes.get(node).map_or(Incarnation(0), |node| node.incarnation);
        let unsaved = job.origin.as_ref().map(|origin| origin.unsaved).unwrap_or_default();
        let (era, generation) = newest;
        // A leader may name a seal that a newer plan then prevents.
        let is_up_to_date = newest <= seal || (era == job.era && generation < job.generation());
        let mut me = Self { unsaved, seal, is_up_to_date, ..Self::default() };
        for (report, shards) in workers {
            let name = WorkerRef { node: node.clone(), incarnation, worker: report.worker };
            let rank = members.iter().position(|member| member.worker == name);
            // A generation makes no step before all of its ranks have seen its seal.
            me.is_up_to_date |= rank.is_some() && newest == (job.era, job.generation());
            if !is_holder(&name) {
                continue;
            }
            // A worker that has stopped for a plan answers with the state that it holds, if any.
            let answer = report.sealed.as_ref().filter(|answer| answer.position.step().is_some());
            let has_restored = report.resumed.is_some_and(|of| of.generation == job.generation());
            let own_shard = match rank {
                Some(rank) if has_restored => Some(job.mesh().shard(rank as u32)),
                _ => answer.map(|answer| answer.shard),
            };
            me.shards.extend(shards.iter().copied().chain(own_shard));
            let is_unsaved = |made_in: Option<SealId>, step: Option<Step>| {
                made_in == Some(seal) && step > Some(job.saved_step())
            };
            let has_unsaved_step = report
                .progress
                .is_some_and(|last| is_unsaved(Some((job.era, last.generation)), Some(last.step)))
                || answer.is_some_and(|answer| is_unsaved(answer.lineage, answer.position.step()));
            let redo = report.progress.map(|progress| time_to_redo(job, progress));
            // A rank that has only received an unsaved state knows no step time, and claims 1 s.
            let least = Duration::from_secs((restored > job.saved_step()).into());
            me.unsaved = me.unsaved.max(redo.unwrap_or_default()).max(least);
            // A new worker may have the name of one from the previous era, but then it has no state.
            let is_rank = if answer.is_some() {
                is_rank(&name)
            } else {
                incarnation.0 > 0 && job.sealed_members.contains(&name)
            };
            me.is_saved |= is_rank && restored <= job.saved_step() && !has_unsaved_step;
        }
        me
    }
}

/// What a node without a quorum knows.
pub struct Situation<'a> {
    pub me: &'a NodeId,
    /// Its copy of the replicated state.
    pub job: &'a JobState,
    /// The survivors that it hears, and itself.
    pub survivors: &'a BTreeMap<NodeId, Survivor>,
    /// Nodes that are known to be dead.
    pub dead: &'a BTreeSet<NodeId>,
    /// The checkpoint folder says that the job has ended, and that nobody has started it since.
    pub has_ended: bool,
}

/// Whether a survivor may start an era, with which nodes, and what it waits for first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// `None` if an era could neither train, save nor stop the job.
    pub claim: Option<Claim>,
    /// The survivors that all reach each other.
    pub members: BTreeSet<NodeId>,
    /// How many of the `members` try before this node.
    pub turn: u32,
    /// The `members` hold every shard of a state that no checkpoint has.
    pub holds_unsaved: bool,
    /// The work that a rollback would lose.
    pub unsaved: Duration,
    /// Silent nodes that may hold the newest state.
    pub awaited: BTreeSet<NodeId>,
    /// Nodes that are known to be dead.
    pub dead: BTreeSet<NodeId>,
    /// The job may have trained in a generation that this node has not seen.
    pub is_behind: bool,
}

impl Verdict {
    /// What the node waits for, for the user.
    #[must_use]
    pub fn describe(&self, job: &JobState, timeouts: &Timeouts) -> String {
        let names = |nodes| {
            job_types::first_of(&Vec::from_iter(nodes), ", ", |of: &&NodeId| of.to_string())
        };
        let members = names(&self.members);
        let seconds = Deadline::SilentHolder { unsaved: self.unsaved }.of(timeouts).as_secs();
        match self.claim {
            None => format!(
                "waiting for nodes: {} of at least {} are reachable",
                self.members.len(),
                job.spec.min_nodes
            ),
            Some(Claim::RollBack) if job.nodes.is_empty() && self.members.len() > 1 => format!(
                "this node is new, and does not know the job's state: `elastic status` on the \
                 oldest of {members} shows what they wait for"
            ),
            Some(Claim::RollBack) if self.awaited.is_empty() => {
                format!(
                    "waiting up to {seconds} s for nodes that may have gone on without this one"
                )
            }
            Some(Claim::RollBack) => format!(
                "waiting up to {seconds} s for {}, which may hold the newest state{EVICT_ADVICE}",
                names(&self.awaited)
            ),
            Some(_) => format!("forming a new group of {members}"),
        }
    }
}

/// Ends a line about a wait for silent nodes.
pub(crate) const EVICT_ADVICE: &str = " (`elastic evict NODE` declares a node dead)";

/// Decides whether and when a survivor starts an era.
#[must_use]
pub fn decide(&Situation { me, job, survivors, dead, has_ended }: &Situation<'_>) -> Verdict {
    let hears =
        survivors.iter().map(|(name, peer)| (name.clone(), peer.reaches.iter().cloned().collect()));
    let min_nodes = 0; // Even a group that is too small to train may have to save.
    let all_connected = reforming::muster(me, &hears.collect(), min_nodes);
    let members = all_connected.map(|group| group.members).unwrap_or_default();
    let group = || survivors.iter().filter(|(name, _)| members.contains(name));
    let current =
        || group().map(|(_, peer)| peer).filter(|peer| peer.is_up_to_date && job.is_going());
    let is_saved = current().any(|peer| peer.is_saved);
    let holds_unsaved = !is_saved && is_complete(current().flat_map(|of| &of.shards).copied());

    // A node that is behind does not know the holders, so it waits for every member.
    let knows_last_seal = survivors.get(me).is_some_and(|of| of.is_up_to_date);
    let is_up_to_date = job.is_going() && knows_last_seal;
    let holders =
        job.holders().filter(|worker| job.may_be_alive(worker)).map(|worker| &worker.node);
    let others = job.live_nodes().map(|(name, _)| name).filter(|_| !is_up_to_date);
    // RES-3: the processes of a job that has ended hold nothing.
    let is_idle = has_ended || (!job.is_going() && knows_last_seal);
    let is_silent = |name: &&NodeId| !is_idle && !members.contains(name) && !dead.contains(name);
    let awaited = BTreeSet::from_iter(holders.chain(others).filter(is_silent).cloned());
    let loses_nothing = match is_up_to_date {
        true => is_saved || holds_unsaved || awaited.is_empty(),
        false => is_idle || (awaited.is_empty() && !dead.is_empty()),
    };

    let staying = group().filter(|(_, of)| !of.leaves).count();
    let can_go_on = staying >= job.spec.min_nodes as usize || group().any(|(_, of)| of.stops);
    let can_save = is_up_to_date && holds_unsaved && job.spec.checkpoints;
    let claim = match (can_go_on, can_save) {
        (true, _) if loses_nothing => Some(Claim::Continue),
        (true, _) => Some(Claim::RollBack),
        // A member is leaving, so the save cannot wait for a larger group.
        (false, true) if staying < members.len() => Some(Claim::Continue),
        (false, true) => Some(Claim::Save),
        (false, false) => None,
    };
    // The era inherits the log of its first node, which should be the longest.
    let mut order = Vec::from_iter(group());
    order.sort_by_key(|(_, of)| (of.cannot_write, !of.is_up_to_date, Reverse(of.seal), of.leaves));
    let turn = order.iter().take_while(|(name, _)| *name != me).count() as u32;
    let unsaved = group().map(|(_, peer)| peer.unsaved).max().unwrap_or_default();
    let is_behind = !knows_last_seal;
    Verdict { unsaved, claim, members, turn, holds_unsaved, awaited, dead: dead.clone(), is_behind }
}

/// How an era was started, or has adopted a newer state, until its next seal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Origin {
    /// The survivors. The first plan gives them time to enter the era. An adoption has none.
    pub(crate) members: BTreeSet<NodeId>,
    /// How long the survivors have already waited for all other nodes.
    pub(crate) waited: Duration,
    /// See [`Verdict::unsaved`].
    pub(crate) unsaved: Duration,
    /// The latest step that the survivors know of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) step: Option<Step>,
    /// See [`Verdict::is_behind`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_behind: bool,
}

/// Generation 0 of an era whose workers come from the previous one. As after any failure that
/// leaves too few nodes, they hold their state and wait.
#[must_use]
pub fn empty_plan(era: Era, at: Timestamp) -> Plan {
    Plan {
        era,
        generation: Generation(0),
        members: Vec::new(),
        shares: None,
        key: [0; 32],
        stop: Stop::Now,
        purpose: Purpose::Train,
        reason: "the quorum was lost".into(),
        cause: None,
        shards: None,
        is_excused: false,
        failure: true,
        reached: Step(0),
        last_step: at,
        noticed: at,
        at,
    }
}

/// How [`JobState::sealed_members`] names a worker of the previous era. Each era counts
/// incarnations from 1, so this matches no current worker.
pub(crate) fn former(worker: &WorkerRef) -> WorkerRef {
    WorkerRef { incarnation: Incarnation(0), ..worker.clone() }
}

/// Prepares the state that a new era inherits, so that it repeats no wait.
pub fn prepare_inherited_state(
    job: &mut JobState,
    verdict: &Verdict,
    waited: Duration,
    step: Option<Step>,
) {
    job.sealed_members.retain(|worker| !verdict.dead.contains(&worker.node));
    job.left_out.retain(|worker| !verdict.dead.contains(&worker.node));
    let Verdict { unsaved, is_behind, .. } = *verdict;
    job.origin =
        Some(Origin { members: verdict.members.clone(), waited, unsaved, step, is_behind });
}

/// Whether a node is a member, or may hold state that the job would wait for.
#[must_use]
pub fn counts_on(job: &JobState, node: &NodeId) -> bool {
    job.nodes.get(node).is_some_and(|of| of.is_live()) || job.holders().any(|of| of.node == *node)
}

#[must_use]
pub fn newest_seal(job: &JobState) -> SealId {
    job.chain.last().map(|link| (link.era, link.generation)).unwrap_or_default()
}
