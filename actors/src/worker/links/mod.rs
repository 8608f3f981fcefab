//! Finds the nodes behind a collective failure or a slow network (LINK-1).
//!
//! NCCL does not say which peer a collective waited for. So the generation after such a failure
//! first probes pairs of nodes, and ends at once if it finds a culprit for the leader to leave out.

mod pace;
mod probe;
mod survey;

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use job::{
    NodeId,
    plan::Plan,
    spec::{JobSpec, SELF_MANAGED},
    unstable::{
        FromWorker, JobSettings,
        links::{Diagnosis, Mode, Probe, UNEXPLAINED},
    },
};
use serde::{Deserialize, Serialize};
use transport::collective::{Communicator, Error, Topology};

use super::{Trainer, driver::Driver};
use pace::Pace;
use probe::{Nodes, Prober, gather, shortened};
use survey::{Pair, Survey, rounds_for, tournament};

/// Rounds of a probe. Three give each node two partners, and up to four nodes all of them.
const ROUNDS: usize = 3;
const THOROUGH_ROUNDS: usize = 32;

/// An exchange may take a sixth of the step timeout, and at least this long.
const MIN_TIMEOUT: Duration = Duration::from_secs(5);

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
}

/// The device thread's parts that a probe uses.
pub(super) struct Context<'a> {
    pub(super) mesh: &'a mut dyn Communicator,
    pub(super) trainer: &'a mut dyn Trainer,
    pub(super) driver: &'a Driver,
    pub(super) deadline: Instant,
}

pub(super) struct Links {
    mode: Mode,
    step_timeout: Duration,
    plan: Option<Arc<Plan>>,
    suspects: Vec<[NodeId; 2]>,
    /// This rank's own error in the last generation.
    error: Option<String>,
    /// When such an error last had no other explanation.
    erred_at: Option<Instant>,
    missed: bool,
    pace: Pace,
    step_began: Instant,
    /// Some rank has asked for a probe in the last vote.
    pub(super) is_due: bool,
}

impl Links {
    pub(super) fn new(spec: &JobSpec, step_timeout: Duration) -> Self {
        let mode = match spec.total_steps {
            SELF_MANAGED => Mode::Off,
            _ => JobSettings::parse(&spec.config).probe_links,
        };
        let (plan, suspects, error, erred_at, missed, pace, is_due) = Default::default();
        let step_began = Instant::now();
        Self {
            mode,
            step_timeout,
            plan,
            suspects,
            error,
            erred_at,
            missed,
            pace,
            step_began,
            is_due,
        }
    }

    pub(super) fn enter(&mut self, plan: Arc<Plan>) {
        (self.plan, self.is_due) = (Some(plan), false);
    }

    /// Takes the error that ended a generation on GPUs, and returns what the console should show.
    pub(super) fn on_failure(&mut self, error: &Error, node: &NodeId) -> Option<Diagnosis> {
        let mut why = format!("{node}: {}", shortened(error));
        match error {
            Error::System { .. } if !error.is_remote() => self.error = Some(why.clone()),
            // It names the rank that it comes from.
            Error::Aborted { reason } => why.clone_from(reason),
            // Only the start of a backend has a deadline.
            Error::Deadline { waiting_for, .. } if waiting_for.is_empty() => {
                why += "; run with NCCL_DEBUG=INFO to see why, try NCCL_NVLS_ENABLE=0, or raise \
                        comm.init_timeout_seconds if NCCL is only slow";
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
        let (nodes, unexplained) = (Nodes::of(&plan), plan.reason.starts_with(UNEXPLAINED));
        let own = self.hints(&nodes, cx.mesh.rank(), unexplained);
        let hints = gather(cx.mesh, &own, cx.deadline)?;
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
        let (survey, probe) = self.probe(cx, &nodes, &rounds)?;
        self.suspects.retain(|link| !link.iter().all(|node| nodes.names.contains(node)));
        // If no link works, the cause is the network or the probe, and leaving nodes out is no cure.
        let works = |((a, b), result): (&Pair, &Result<_, _>)| a != b && result.is_ok();
        let is_shared = surveys && count != 2 && !survey.links.iter().any(works);
        let Some(why) = probe.failures().filter(|_| !is_shared && count > 1) else {
            self.missed = unexplained;
            return Ok(());
        };
        // Of the two ends of a link, one that has had an error itself is the worse.
        let fails = |node: &usize| survey.failed().any(|(a, b)| a == *node || b == *node);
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
        Hints { suspects, error, missed: self.missed }
    }

    fn blame(&mut self, cx: &Context, broken: Vec<[NodeId; 2]>, why: String) -> Result<(), Error> {
        self.suspects.retain(|link| !broken.contains(link));
        self.suspects.splice(..0, broken.iter().cloned());
        self.suspects.truncate(MAX_BROKEN);
        let generation = cx.mesh.token().generation;
        cx.driver.report(FromWorker::Diagnosed(Diagnosis { generation, why: why.clone(), broken }));
        Err(Error::Aborted { reason: why })
    }

    /// Probes if the last vote asked for it. Training works, so the results only inform the user.
    pub(super) fn before_step(&mut self, cx: &mut Context) -> Result<(), Error> {
        if let Some(plan) = self.plan.clone().filter(|_| std::mem::take(&mut self.is_due)) {
            let (nodes, began) = (Nodes::of(&plan), Instant::now());
            // Links are compared with each other, which takes three nodes.
            if nodes.names.len() > 2 {
                let first = cx.trainer.position().unwrap_or_default().0 as usize;
                self.probe(cx, &nodes, &tournament(nodes.names.len(), first, ROUNDS))?;
            }
            self.pace.on_probe(began.elapsed(), Instant::now());
        }
        self.step_began = Instant::now();
        Ok(())
    }

    /// Whether this rank's ballot asks for a probe.
    pub(super) fn on_prepared(&mut self) -> bool {
        self.missed = false;
        let now = Instant::now();
        self.mode != Mode::Off && self.pace.on_step(now - self.step_began, self.step_timeout, now)
    }

    fn probe(
        &self,
        cx: &mut Context,
        nodes: &Nodes,
        rounds: &[Vec<Pair>],
    ) -> Result<(Survey, Probe), Error> {
        let (driver, rank, deadline) = (cx.driver, cx.mesh.rank(), cx.deadline);
        let aborted = &|| {
            driver.monitor.progress();
            driver.is_aborted()
        };
        let (gpu, timeout) = (cx.trainer.gpu_for_probe(), MIN_TIMEOUT.max(self.step_timeout / 6));
        let (survey, probe) =
            Prober { mesh: cx.mesh, gpu, nodes, timeout, aborted, deadline }.run(rounds)?;
        if !probe.links.is_empty() && nodes.ranks.iter().any(|ranks| ranks[0] == rank) {
            driver.report(FromWorker::Probed(probe.clone()));
        }
        Ok((survey, probe))
    }
}
