//! Finds the nodes behind a collective failure or a slow network (LINK-1).
//!
//! NCCL does not say which peer a collective waited for. So the generation after such a failure
//! first probes pairs of nodes, and ends at once if it finds a culprit for the leader to leave out.

mod pace;
mod probe;
mod survey;
mod uploads;

use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use job::{
    NodeId,
    plan::Plan,
    spec::SELF_MANAGED,
    unstable::{
        FromWorker, JobSettings,
        cost::Profile,
        links::{Diagnosis, Link, Mode, Probe},
    },
};
use serde::{Deserialize, Serialize};
use transport::collective::{
    Communicator, Error, Topology,
    unstable::{NCCL_START_ADVICE, is_remote_error},
};

use super::{Start, Trainer, driver::Driver};
use pace::{Gauge, Pace, Wish};
use probe::{Nodes, Prober, gather, shortened};
use survey::{Pair, Survey, rounds_for, tournament};
pub(super) use uploads::Upload;
use uploads::Uploads;

/// Rounds of a probe. Three give each node two partners, and up to four nodes all of them.
const ROUNDS: usize = 3;
const THOROUGH_ROUNDS: usize = 32;

/// An exchange may take a sixth of the step timeout, and at least this long.
const MIN_TIMEOUT: Duration = Duration::from_secs(5);

/// More than a round and an abort may take.
const MIN_PATIENCE: Duration = Duration::from_secs(600);

/// A rank's second error within this time makes its node the culprit.
const REPEATED: Duration = Duration::from_secs(3600);

/// The most links that a diagnosis names, and that a rank remembers.
const MAX_BROKEN: usize = 256;

/// What each rank knows before a generation starts its backend.
#[derive(Serialize, Deserialize)]
struct Hints {
    /// Links of this plan that were broken when it last heard of them.
    suspects: Vec<Pair>,
    /// Its own error that ended the last generation, and whether it had one before.
    error: Option<(String, bool)>,
    /// The last probe blamed nobody, and no step has followed.
    missed: bool,
    /// It is writing a checkpoint.
    is_uploading: bool,
}

/// The device thread's parts that a probe uses.
pub(super) struct Context<'a> {
    pub(super) mesh: &'a mut dyn Communicator,
    pub(super) trainer: &'a mut dyn Trainer,
    pub(super) driver: &'a Driver,
}

pub(super) struct Links {
    mode: Mode,
    step_timeout: Duration,
    /// How long a rank waits for the others in a probe. One whose GPU hangs is then named.
    patience: Duration,
    plan: Option<Arc<Plan>>,
    suspects: Vec<[NodeId; 2]>,
    /// This rank's own error in the last generation.
    error: Option<String>,
    /// When such an error last had no other explanation.
    erred_at: Option<Instant>,
    missed: bool,
    pace: Pace,
    step_began: Instant,
    /// `None` if the trainer has no cost model.
    gauge: Option<Gauge>,
    /// The highest [`Wish`] in the last vote.
    wish: u8,
    uploads: Uploads,
}

impl Links {
    pub(super) fn new(start: &Start, step_timeout: Duration, profile: Option<&Profile>) -> Self {
        let settings = JobSettings::parse(&start.config);
        let patience = MIN_PATIENCE.max(step_timeout * 10);
        let mode = match start.spec.total_steps {
            SELF_MANAGED => Mode::Off,
            _ => settings.probe_links,
        };
        let (plan, suspects, error, erred_at, missed, pace, wish) = Default::default();
        // On GPUs a probe creates communicators, which is not worth it for a short job.
        let delay = |of: &Profile| of.model.gpu.map_or(Duration::ZERO, |_| step_timeout);
        let gauge = profile.map(delay).map(Gauge::new);
        let step_began = Instant::now();
        Self {
            mode,
            step_timeout,
            patience,
            plan,
            suspects,
            error,
            erred_at,
            missed,
            pace,
            step_began,
            gauge,
            wish,
            uploads: Uploads::default(),
        }
    }

    /// Postpones measurements until the result is dropped.
    pub(super) fn on_save(&self) -> Upload {
        self.uploads.begin()
    }

    pub(super) fn enter(&mut self, plan: Arc<Plan>) {
        (self.plan, self.wish) = (Some(plan), Wish::Nothing as u8);
    }

    /// The gauge, if the nodes have a network between them. On one machine, a probe would only
    /// measure how busy the CPUs are.
    fn gauge(&mut self) -> Option<&mut Gauge> {
        let members = &self.plan.as_ref()?.members;
        let first = members.first()?.address.ip();
        let is_remote = |ip: IpAddr| ip != first && !ip.is_loopback();
        let has_network = members.iter().any(|member| is_remote(member.address.ip()));
        self.gauge.as_mut().filter(|_| has_network || self.mode == Mode::Always)
    }

    /// Takes the error that ended a generation on GPUs, and returns what the console should show.
    pub(super) fn on_failure(&mut self, error: &Error, node: &NodeId) -> Option<Diagnosis> {
        let mut why = format!("{node}: {}", shortened(error));
        match error {
            Error::System { .. } if !is_remote_error(error) => self.error = Some(why.clone()),
            // It names the rank that it comes from.
            Error::Aborted { reason } => why.clone_from(reason),
            // Only the start of a backend has a deadline.
            Error::Deadline { waiting_for, .. } if waiting_for.is_empty() => {
                why = format!("{why}; {NCCL_START_ADVICE}");
            }
            _ => {}
        }
        Some(Diagnosis { generation: self.plan.as_ref()?.generation, why, broken: Vec::new() })
    }

    /// Probes if there is a reason to, and fails on all ranks if that finds a culprit.
    pub(super) fn before_backend(&mut self, cx: &mut Context) -> Result<(), Error> {
        let Some(plan) = self.plan.clone() else { return Ok(()) };
        let on_gpus = cx.trainer.topology() == Topology::Sparse;
        if self.mode == Mode::Off || (self.mode == Mode::Auto && !on_gpus) {
            return Ok(());
        }
        let nodes = Nodes::of(&plan);
        let unexplained = *cx.driver.to_probe() == Some((plan.era, plan.generation));
        let own = self.hints(&nodes, cx.mesh.rank(), unexplained);
        let hints = gather(cx.mesh, &own, Instant::now() + self.patience)?;
        let (count, first) = (nodes.names.len(), plan.generation.0 as usize);
        let error_of = |node: usize| {
            let errors = nodes.ranks[node].iter().filter_map(|rank| hints[*rank].error.as_ref());
            Some((node, errors.max_by_key(|(_, repeated)| *repeated)?))
        };
        let errors = Vec::from_iter((0..count).filter_map(error_of));
        if let ([(node, (why, true))], 2..) = (&errors[..], count) {
            return self.blame(
                cx,
                vec![nodes.named((*node, *node))],
                format!("repeatedly on {why}"),
            );
        }
        let suspects = hints.iter().flat_map(|hints| hints.suspects.iter().copied());
        let suspects = BTreeSet::from_iter(suspects.filter(|(a, b)| a <= b && *b < count));
        let thorough = self.mode == Mode::Always || hints.iter().any(|hints| hints.missed);
        let surveys = unexplained || self.mode == Mode::Always;
        let mut rounds = rounds_for(suspects);
        if surveys {
            rounds.extend(tournament(
                count,
                first,
                if thorough { THOROUGH_ROUNDS } else { ROUNDS },
            ));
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
        // If no link works, the cause is the network or the probe, and leaving nodes out is no cure.
        let works = |((a, b), result): (&Pair, &Result<_, _>)| a != b && result.is_ok();
        let is_shared = surveys && count != 2 && !survey.links.iter().any(works);
        let Some(why) = probe.failures().filter(|_| !is_shared && count > 1) else {
            self.missed = unexplained;
            return Ok(());
        };
        // Of the two ends of a link, one that has had an error itself is the worse.
        let fails = |node: &usize| survey.failed().all(|(a, b)| a == *node || b == *node);
        let worse =
            errors.iter().map(|(node, _)| *node).filter(|_| errors.len() == 1).filter(fails);
        let broken = worse.map(|node| (node, node)).chain(survey.failed()).take(MAX_BROKEN);
        self.blame(cx, broken.map(|link| nodes.named(link)).collect(), why)
    }

    fn hints(&mut self, nodes: &Nodes, rank: usize, unexplained: bool) -> Hints {
        let number = |name| nodes.names.iter().position(|node| node == name);
        // The ranks at the ends of a link speak for it, so that the hints stay small.
        let suspects = self.suspects.iter().filter_map(|[a, b]| Some((number(a)?, number(b)?)));
        let suspects =
            suspects.filter(|(a, b)| nodes.ranks[*a][0] == rank || nodes.ranks[*b][0] == rank);
        let suspects = suspects.map(|(a, b)| (a.min(b), a.max(b))).take(2).collect();
        let error = self.error.take().filter(|_| unexplained).map(|why| {
            let before = self.erred_at.replace(Instant::now());
            (why, before.is_some_and(|before| before.elapsed() < REPEATED))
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
        let (mut probed, wish) = (Ok(()), std::mem::take(&mut self.wish));
        let compares = wish == Wish::Probe as u8;
        let is_due = compares || wish == Wish::Measure as u8;
        if !is_due {
            self.uploads.end_wait();
        }
        if is_due
            && let Some(plan) = self.plan.clone()
            && !self.waits_for_upload(cx)?
        {
            let (nodes, began) = (Nodes::of(&plan), Instant::now());
            // Comparing links with each other takes three nodes.
            // In one round, a node of an odd number has no partner.
            let (rounds, fewest) =
                if compares { (ROUNDS, 3) } else { (1 + nodes.names.len() % 2, 2) };
            if nodes.names.len() >= fewest {
                let first = cx.trainer.position().unwrap_or_default().0 as usize;
                let rounds = tournament(nodes.names.len(), first, rounds);
                probed = self.probe(cx, &nodes, &rounds, true).map(drop);
            }
            self.uploads.end_wait();
            if compares {
                self.pace.on_probe(began.elapsed(), Instant::now());
            }
        }
        self.step_began = Instant::now();
        probed
    }

    /// Whether any rank postpones a probe that is due. The vote cannot tell, because a save begins
    /// after it.
    fn waits_for_upload(&mut self, cx: &mut Context) -> Result<bool, Error> {
        let now = Instant::now();
        let own = self.uploads.postpones(now, self.patience);
        Ok(gather(cx.mesh, &own, now + self.patience)?.contains(&true))
    }

    /// The byte that this rank adds to its ballot. A node that is leaving has no time for a probe.
    pub(super) fn on_prepared(&mut self, has_leavers: bool) -> u8 {
        self.missed = false;
        let now = Instant::now();
        let took = now - self.step_began;
        let measures = self.gauge().is_some_and(|gauge| gauge.on_step(took));
        let wish = match self.pace.on_step(took, self.step_timeout, now) {
            Wish::Nothing if measures => Wish::Measure,
            wish => wish,
        };
        (if has_leavers || self.mode == Mode::Off { Wish::NotNow } else { wish }) as u8
    }

    /// Takes the bytes of all ranks.
    pub(super) fn on_vote(&mut self, wishes: impl Iterator<Item = u8>) {
        self.wish = wishes.max().unwrap_or_default();
    }

    fn probe(
        &mut self,
        cx: &mut Context,
        nodes: &Nodes,
        rounds: &[Vec<Pair>],
        reports_rates: bool,
    ) -> Result<(Survey, Probe), Error> {
        let (driver, rank, patience) = (cx.driver, cx.mesh.rank(), self.patience);
        let aborted = &|| {
            driver.monitor.progress();
            driver.is_aborted()
        };
        // Also if it fails, so that a probe cannot end one generation after another.
        let measures = reports_rates && self.gauge().map(Gauge::on_probe).is_some();
        let (gpu, timeout) = (cx.trainer.gpu_for_probe(), MIN_TIMEOUT.max(self.step_timeout / 6));
        let (survey, probe) =
            Prober { mesh: cx.mesh, gpu, nodes, timeout, aborted, patience }.run(rounds)?;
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
