//! Checks LIVE-4: the next generation is sealed (started) within a bounded time of the last fault.
//!
//! The bound excludes worker start-up and the step, and grows when agents stretch their timeouts.
//! All three are measured in the run itself, so a loaded machine gets a higher limit.

use std::time::Duration;

use job::vocabulary::Event;

use crate::{Injected, Verdict, checks::Finding, local_job::Step, scenario::Kind};

/// The longest pauses, in multiples of the job's failure budget (`Timeouts::budget`).
const WITH_QUORUM: u32 = 5;
const WITHOUT_QUORUM: u32 = 15;
const BUCKET_DELAY: Duration = Duration::from_secs(5);
/// For delays that the run does not show, such as a slow fsync or the harness's own polling.
const TOLERANCE: Duration = Duration::from_secs(5);

/// What the harness observes besides events and steps. Times are microseconds since the Unix epoch.
#[derive(Debug, Default)]
pub(crate) struct Conditions {
    /// From the launch to the first step.
    pub(crate) startup: Duration,
    /// When nodes were added.
    pub(crate) arrivals: Vec<u64>,
    /// When the highest factor of any agent's timeouts changed, and to what (GRAY-2).
    pub(crate) timeout_factors: Vec<(u64, u32)>,
}

pub(crate) struct Run<'a> {
    pub(crate) steps: &'a [Step],
    pub(crate) faults: &'a [Injected],
    pub(crate) conditions: &'a Conditions,
    pub(crate) budget: Duration,
    pub(crate) has_bucket: bool,
}

/// The time between two seals.
#[derive(Default)]
struct Period {
    era: u32,
    began: u64,
    has_failure: bool,
    /// The time of each plan, and whether it lacked the nodes for a mesh.
    plans: Vec<(u64, bool)>,
}

/// The field `timeout_factor` of a line of `agent.log`, in text or JSON.
pub(crate) fn timeout_factor(line: &str) -> Option<u32> {
    let value = line.split_once("timeout_factor")?.1.trim_start_matches(['=', '"', ':']);
    value.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

impl Run<'_> {
    pub(crate) fn check<'a>(&self, events: impl Iterator<Item = &'a Event>) -> Finding {
        let (mut period, mut pauses) = (None::<Period>, Vec::new());
        for event in events {
            match (event, &mut period) {
                (Event::JobStopped { .. }, _) => period = None,
                (Event::Planned { mesh, failure, at, .. }, Some(period)) => {
                    period.has_failure |= failure;
                    period.plans.push((at.0, mesh.is_empty()));
                }
                (Event::Sealed { era, restore, tier, at, .. }, _) => {
                    let next = Period { era: era.0, began: at.0, ..Period::default() };
                    // Rollbacks are exempt: the job may first wait for silent nodes with the state.
                    let is_rollback = ["checkpoint", "initial"].contains(&tier.as_str());
                    let ended = period.replace(next).filter(|_| !is_rollback);
                    let pause = ended.and_then(|ended| self.pause(&ended, era.0, at.0));
                    pauses.extend(pause.map(|(length, limit)| (length, limit, *restore)));
                }
                _ => {}
            }
        }
        let worst = pauses.into_iter().max_by_key(|(length, limit, _)| (length > limit, *length));
        let Some((length, limit, step)) = worst else {
            return (Verdict::Skipped, "the bound applied to no pause".into());
        };
        let verdict = if length > limit { Verdict::Fail } else { Verdict::Pass };
        let [length, limit] = [length, limit].map(|time| time.as_secs_f64());
        let why =
            format!("the worst took {length:.1} s, at step {step}; its limit was {limit:.1} s");
        (verdict, why)
    }

    /// The length and the limit of the pause that a seal of `era` ended, if the bound applies.
    fn pause(&self, period: &Period, era: u32, sealed: u64) -> Option<(Duration, Duration)> {
        let faults = self.faults.iter().filter_map(|it| Some((it, disturbed_until(it, sealed)?)));
        // A generation can be sealed with a node whose silent death has not been noticed yet.
        let unnoticed = self.budget * self.highest_factor(period.began, period.began);
        let since = period.began.saturating_sub(unnoticed.as_micros() as u64);
        let faults: Vec<_> = faults.filter(|(_, until)| *until >= since).collect();
        let last_fault = faults.iter().map(|(_, until)| *until).max()?;
        let step = self.steps.iter().filter(|it| it.seen < sealed).max_by_key(|it| it.seen)?;
        // Storage retries are exempt. So are planned changes, which await saves and validation.
        let awaits_storage =
            faults.iter().any(|(it, until)| it.kind.is_storage() && *until >= step.seen);
        if awaits_storage || (!period.has_failure && era == period.era) {
            return None;
        }
        let arrivals = self.conditions.arrivals.iter().copied().filter(|at| *at < sealed);
        let began = arrivals.fold(last_fault.max(step.seen), u64::max);
        // The time from a plan that lacks nodes to the next plan does not count.
        let spans = period.plans.iter().zip(period.plans.iter().skip(1));
        let waits = spans.filter(|((_, lacks_nodes), _)| *lacks_nodes);
        let idle = waits.map(|((from, _), (to, _))| to.saturating_sub(began.max(*from))).sum();
        let length = Duration::from_micros((sealed - began).saturating_sub(idle));

        // The events do not show a quorum that was lost and came back, as after a partition.
        let has_quorum = era == period.era && faults.iter().all(|(fault, _)| is_kill(fault));
        let bound = self.budget * if has_quorum { WITH_QUORUM } else { WITHOUT_QUORUM };
        let work = self.conditions.startup + Duration::from_micros(step.micros);
        let storage = if self.has_bucket { BUCKET_DELAY } else { Duration::ZERO };
        Some((length, bound * self.highest_factor(began, sealed) + 2 * work + storage + TOLERANCE))
    }

    fn highest_factor(&self, from: u64, to: u64) -> u32 {
        let factors = &self.conditions.timeout_factors;
        let first = factors.iter().rposition(|(at, _)| *at <= from).unwrap_or(0);
        // The harness reads a line some time after the agent has logged it.
        let to = to + TOLERANCE.as_micros() as u64;
        factors[first..].iter().filter(|(at, _)| *at <= to).map(|it| it.1).fold(1, u32::max)
    }
}

fn is_kill(fault: &Injected) -> bool {
    matches!(fault.kind, Kind::KillWorker | Kind::KillNode | Kind::KillLeader | Kind::RemoveNode)
}

/// The last time up to `now` at which a fault acted on the job.
fn disturbed_until(fault: &Injected, now: u64) -> Option<u64> {
    let fired = fault.timestamp.filter(|fired| *fired <= now)?;
    match fault.kind {
        // This fault lasts until the node is admitted, so it would hide the pause.
        Kind::AddNode => None,
        _ if (1..=now).contains(&fault.ended) => Some(fault.ended),
        // The pause counts from the kill: the other nodes must not wait for the restart.
        Kind::KillNode | Kind::KillLeader => Some(fired),
        _ => Some(now),
    }
}

#[cfg(test)]
mod tests;
