//! Finds the nodes behind a collective failure or a slow network (LINK-1).
//!
//! NCCL does not say which peer a collective waited for. So the generation after such a failure
//! first *probes*: pairs of nodes exchange data. If that finds a culprit, the generation ends for
//! the leader to leave the node out. Probes between steps only measure the bandwidth. A *link* is a
//! pair of nodes, and `(node, node)` stands for that node itself or the links between its GPUs.

mod pace;
mod probe;
mod survey;
mod uploads;

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use job::{
    measurements::Profile,
    plan::Plan,
    probe::{Diagnosis, Link, Probe, is_one_machine},
    spec::SELF_MANAGED,
    vocabulary::FromWorker,
};
use job_types::NodeId;
use serde::{Deserialize, Serialize};
use settings::{Config, schema::ProbeLinks};
use transport::collective::{Communicator, Error, Topology, is_remote_error, nccl_start_advice};

use super::{Start, Trainer, driver::Driver};
use pace::{ProbeRequest, RateTimer, SlowdownDetector};
use probe::{Nodes, Prober, gather, shortened};
use survey::{Pair, Survey, rounds_for, tournament};
pub(super) use uploads::Upload;
use uploads::Uploads;

/// Rounds of a probe. In three, each node meets at least two others, or all in a job of up to four.
const ROUNDS: usize = 3;
const THOROUGH_ROUNDS: usize = 32;

/// An exchange may take a sixth of the step timeout, and at least this long.
const MIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The least time that a rank waits for the others, which is more than a round and an abort take.
const MIN_PEER_TIMEOUT: Duration = Duration::from_secs(600);

/// A rank's second error within this time makes its node the culprit.
const REPEAT_WINDOW: Duration = Duration::from_secs(3600);

/// The most links that a diagnosis names, and that a rank remembers.
const MAX_BROKEN: usize = 256;

/// What each rank tells all others before the backend starts, so that all choose the same probe.
#[derive(Serialize, Deserialize)]
struct Hints {
    /// Links of this plan that were broken when this rank last heard of them.
    suspects: Vec<Pair>,
    /// This rank's own error that ended the last generation, and whether it had another recently.
    error: Option<(String, bool)>,
    /// The last probe blamed nobody, and no step has followed.
    missed: bool,
    is_uploading: bool,
}

pub(super) struct Context<'a> {
    pub(super) mesh: &'a mut dyn Communicator,
    pub(super) trainer: &'a mut dyn Trainer,
    pub(super) driver: &'a Driver,
}

pub(super) struct Links {
    mode: ProbeLinks,
    step_timeout: Duration,
    /// How long a rank waits for the others in a probe, before it reports the one that hangs.
    peer_timeout: Duration,
    plan: Option<Arc<Plan>>,
    suspects: Vec<[NodeId; 2]>,
    /// This rank's own error in the last generation.
    error: Option<String>,
    /// When this rank last had an error of its own in an unexplained failure.
    erred_at: Option<Instant>,
    missed: bool,
    slowdown: SlowdownDetector,
    step_began: Instant,
    /// `None` if the trainer has no cost model.
    rate_timer: Option<RateTimer>,
    /// The highest [`ProbeRequest`] in the last vote.
    request: u8,
    uploads: Uploads,
}

impl Links {
    pub(super) fn new(start: &Start, step_timeout: Duration, profile: Option<&Profile>) -> Self {
        let settings = Config::of_job(&start.config);
        let peer_timeout = MIN_PEER_TIMEOUT.max(step_timeout * 10);
        let mode = match start.spec.total_steps {
            // This value marks a script under `elastic torchrun`, which runs its own loop.
            SELF_MANAGED => ProbeLinks::Off,
            _ => settings.elastic.probe_links,
        };
        // On GPUs a probe creates communicators, which is not worth it for a short job.
        let delay = |of: &Profile| of.model.gpu.map_or(Duration::ZERO, |_| step_timeout);
        Self {
            mode,
            step_timeout,
            peer_timeout,
            plan: None,
            suspects: Vec::new(),
            error: None,
            erred_at: None,
            missed: false,
            slowdown: SlowdownDetector::default(),
            step_began: Instant::now(),
            rate_timer: profile.map(delay).map(RateTimer::new),
            request: ProbeRequest::Nothing as u8,
            uploads: Uploads::default(),
        }
    }

    /// Postpones measurements until the returned guard is dropped.
    pub(super) fn on_save(&self) -> Upload {
        self.uploads.begin()
    }

    pub(super) fn enter(&mut self, plan: Arc<Plan>) {
        self.plan = Some(plan);
        self.request = ProbeRequest::Nothing as u8;
    }

    /// `None` if all nodes are on one machine, where a probe would only measure the CPUs' load.
    fn rate_timer(&mut self) -> Option<&mut RateTimer> {
        let has_network = !is_one_machine(self.plan.as_ref()?);
        self.rate_timer.as_mut().filter(|_| has_network || self.mode == ProbeLinks::Always)
    }

    /// Takes the error that ended a generation on GPUs, and returns what the console should show.
    pub(super) fn on_failure(&mut self, error: &Error, node: &NodeId) -> Option<Diagnosis> {
        let mut why = format!("{node}: {}", shortened(error));
        match error {
            Error::System { .. } if !is_remote_error(error) => self.error = Some(why.clone()),
            // The reason already names the rank that aborted.
            Error::Aborted { reason } => why.clone_from(reason),
            // Only the start of a backend has a deadline.
            Error::Deadline { waiting_for, .. } if waiting_for.is_empty() => {
                why = format!("{why}; {}", nccl_start_advice(is_one_machine(self.plan.as_ref()?)));
            }
            _ => {}
        }
        Some(Diagnosis { generation: self.plan.as_ref()?.generation, why, broken: Vec::new() })
    }

    /// Probes the links that were broken before, and every node after an unexplained failure or
    /// with `ProbeLinks::Always`. Fails on all ranks if that finds a culprit.
    pub(super) fn before_backend(&mut self, cx: &mut Context) -> Result<(), Error> {
        let Some(plan) = self.plan.clone() else { return Ok(()) };
        let on_gpus = cx.trainer.topology() == Topology::Sparse;
        if self.mode == ProbeLinks::Off || (self.mode == ProbeLinks::Auto && !on_gpus) {
            return Ok(());
        }
        let nodes = Nodes::of(&plan);
        let unexplained = *cx.driver.to_probe() == Some((plan.era, plan.generation));
        let own = self.hints(&nodes, cx.mesh.rank(), unexplained);
        let hints = gather(cx.mesh, &own, Instant::now() + self.peer_timeout)?;
        let count = nodes.names.len();
        let error_of = |node: usize| {
            let errors = nodes.ranks[node].iter().filter_map(|rank| hints[*rank].error.as_ref());
            Some((node, errors.max_by_key(|(_, repeated)| *repeated)?))
        };
        let errors = Vec::from_iter((0..count).filter_map(error_of));
        // Blame without a probe if only one of several nodes has had an error, and repeatedly.
        if let ([(node, (why, true))], 2..) = (&errors[..], count) {
            let broken = vec![nodes.named((*node, *node))];
            return self.blame(cx, broken, format!("repeatedly on {why}"));
        }
        let suspects = hints.iter().flat_map(|hints| hints.suspects.iter().copied());
        let suspects = BTreeSet::from_iter(suspects.filter(|(a, b)| a <= b && *b < count));
        let thorough = self.mode == ProbeLinks::Always || hints.iter().any(|hints| hints.missed);
        let tests_all_nodes = unexplained || self.mode == ProbeLinks::Always;
        let mut rounds = rounds_for(suspects);
        if tests_all_nodes {
            let max_rounds = if thorough { THOROUGH_ROUNDS } else { ROUNDS };
            let first_round = plan.generation.0 as usize;
            rounds.extend(tournament(count, first_round, max_rounds));
            rounds.extend((thorough && on_gpus).then(|| (0..count).map(|at| (at, at)).collect()));
        }
        if rounds.is_empty() {
            return Ok(());
        }
        // This probe cannot wait, so the cost model ignores rates that an upload has lowered.
        let is_quiet = !hints.iter().any(|hints| hints.is_uploading);
        let (survey, probe) = self.probe(cx, &nodes, &rounds, is_quiet)?;
        let is_tested = |[a, b]: &[NodeId; 2]| {
            probe.links.iter().any(|Link { nodes, .. }| nodes.contains(a) && nodes.contains(b))
        };
        self.suspects.retain(|link| !is_tested(link));
        // If no link works, the cause is the network or the probe, and no node is to blame.
        let works = |((a, b), result): (&Pair, &Result<_, _>)| a != b && result.is_ok();
        let all_fail = tests_all_nodes && count != 2 && !survey.links.iter().any(works);
        let Some(why) = probe.failures().filter(|_| !all_fail && count > 1) else {
            self.missed = unexplained;
            return Ok(());
        };
        // If only one node has had an error, and all failed links end there, blame that node first.
        let fails = |node: &usize| survey.failed().all(|(a, b)| a == *node || b == *node);
        let culprit =
            errors.iter().map(|(node, _)| *node).filter(|_| errors.len() == 1).filter(fails);
        let broken = culprit.map(|node| (node, node)).chain(survey.failed()).take(MAX_BROKEN);
        self.blame(cx, broken.map(|link| nodes.named(link)).collect(), why)
    }

    fn hints(&mut self, nodes: &Nodes, rank: usize, unexplained: bool) -> Hints {
        let number = |name| nodes.names.iter().position(|node| node == name);
        // Only the first rank of each of its two nodes reports a link, so the hints stay small.
        let suspects = self.suspects.iter().filter_map(|[a, b]| Some((number(a)?, number(b)?)));
        let suspects =
            suspects.filter(|(a, b)| nodes.ranks[*a][0] == rank || nodes.ranks[*b][0] == rank);
        let suspects = suspects.map(|(a, b)| (a.min(b), a.max(b))).take(2).collect();
        let error = self.error.take().filter(|_| unexplained).map(|why| {
            let before = self.erred_at.replace(Instant::now());
            (why, before.is_some_and(|before| before.elapsed() < REPEAT_WINDOW))
        });
        Hints { suspects, error, missed: self.missed, is_uploading: self.uploads.is_active() }
    }

    fn blame(&mut self, cx: &Context, broken: Vec<[NodeId; 2]>, why: String) -> Result<(), Error> {
        self.suspects.retain(|link| !broken.contains(link));
        self.suspects.splice(..0, broken.iter().cloned());
        self.suspects.truncate(MAX_BROKEN);
        let generation = cx.mesh.token().generation;
        cx.driver.report(FromWorker::Diagnosed(Diagnosis { generation, why: why.clone(), broken }));
        Err(Error::Aborted { reason: why })
    }

    /// Probes if the last vote asked for it. Training works, so no node is blamed.
    pub(super) fn before_step(&mut self, cx: &mut Context) -> Result<(), Error> {
        let mut probed = Ok(());
        let request = std::mem::take(&mut self.request);
        let compares = request == ProbeRequest::Probe as u8;
        let is_due = compares || request == ProbeRequest::Measure as u8;
        if !is_due {
            self.uploads.end_wait();
        }
        if is_due
            && let Some(plan) = self.plan.clone()
            && !self.waits_for_upload(cx)?
        {
            let (nodes, began) = (Nodes::of(&plan), Instant::now());
            // Comparing links takes three nodes. Measuring an odd number of nodes takes two rounds.
            let (rounds, min_nodes) =
                if compares { (ROUNDS, 3) } else { (1 + nodes.names.len() % 2, 2) };
            if nodes.names.len() >= min_nodes {
                let first_round = cx.trainer.position().unwrap_or_default().0 as usize;
                let rounds = tournament(nodes.names.len(), first_round, rounds);
                probed = self.probe(cx, &nodes, &rounds, /* reports_rates */ true).map(drop);
            }
            self.uploads.end_wait();
            if compares {
                self.slowdown.on_probe(began.elapsed(), Instant::now());
            }
        }
        self.step_began = Instant::now();
        probed
    }

    /// Whether any rank postpones a due probe. The vote cannot tell, because saves begin after it.
    fn waits_for_upload(&mut self, cx: &mut Context) -> Result<bool, Error> {
        let now = Instant::now();
        let own = self.uploads.postpones(now, self.peer_timeout);
        Ok(gather(cx.mesh, &own, now + self.peer_timeout)?.contains(&true))
    }

    /// This rank's [`ProbeRequest`] for the step's vote. A leaving node has no time for a probe.
    pub(super) fn on_prepared(&mut self, has_leavers: bool) -> u8 {
        self.missed = false;
        let now = Instant::now();
        let took = now - self.step_began;
        let measures = self.rate_timer().is_some_and(|rate_timer| rate_timer.on_step(took));
        let request = match self.slowdown.on_step(took, self.step_timeout, now) {
            ProbeRequest::Nothing if measures => ProbeRequest::Measure,
            request => request,
        };
        (if has_leavers || self.mode == ProbeLinks::Off { ProbeRequest::NotNow } else { request })
            as u8
    }

    pub(super) fn on_vote(&mut self, requests: impl Iterator<Item = u8>) {
        self.request = requests.max().unwrap_or_default();
    }

    fn probe(
        &mut self,
        cx: &mut Context,
        nodes: &Nodes,
        rounds: &[Vec<Pair>],
        reports_rates: bool,
    ) -> Result<(Survey, Probe), Error> {
        let (driver, rank, peer_timeout) = (cx.driver, cx.mesh.rank(), self.peer_timeout);
        let aborted = &|| {
            driver.monitor.progress();
            driver.is_aborted()
        };
        // Reset the timer first, so that a failing probe cannot end one generation after another.
        let measures = reports_rates && self.rate_timer().map(RateTimer::on_probe).is_some();
        let gpu = cx.trainer.gpu_for_probe();
        let timeout = MIN_TIMEOUT.max(self.step_timeout / 6);
        let (survey, probe) =
            Prober { mesh: cx.mesh, gpu, nodes, timeout, aborted, peer_timeout }.run(rounds)?;
        let node = nodes.ranks.iter().position(|ranks| ranks[0] == rank);
        if let Some(node) = node.filter(|_| !probe.links.is_empty()) {
            driver.report(FromWorker::Probed(probe.clone()));
            if let Some(rate) = probe.typical_rate().filter(|_| measures) {
                driver.report(FromWorker::LinkRate(rate));
                if let Some(own) = probe.slow_rate_of(&nodes.names[node]) {
                    driver.report(FromWorker::SlowLink(own));
                }
            }
        }
        Ok((survey, probe))
    }
}
