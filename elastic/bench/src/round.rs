//! One kill and what follows it.

use std::{fmt, time::Duration};

use chaos::{Group, Target, Victim};

use super::{
    RecoveryArgs,
    figures::quiet_step,
    record::{Micros, Record},
};

/// A group that is not back at full strength by then never will be.
pub(super) const PATIENCE: Duration = Duration::from_secs(60);

/// What is killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A worker under a living agent.
    Worker,
    /// An agent that does not lead, with its worker.
    Node,
    /// The agent that leads, with its worker.
    Leader,
}

/// One recovery.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    pub(super) kind: Kind,
    pub(super) victim: String,
    /// Ranks of the generation that went on.
    pub(super) ranks: usize,
    pub(super) killed: Micros,
    /// The moments in between: the loss noticed, the plan committed, the seal
    /// committed; absent when a node's clock or record has a gap.
    pub(super) noticed: Micros,
    pub(super) planned: Micros,
    pub(super) sealed: Micros,
    /// As the slowest rank measured it.
    pub(super) restoring: Micros,
    pub(super) stepping: Micros,
    pub(super) stepped: Micros,
}

impl Kind {
    pub(super) const ALL: [Self; 3] = [Self::Worker, Self::Node, Self::Leader];

    /// The promised median, a step excluded.
    pub(super) fn target(self) -> Duration {
        Duration::from_millis(match self {
            Self::Worker => 250,
            Self::Node => 1000,
            Self::Leader => 2000,
        })
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Worker => "worker",
            Self::Node => "node",
            Self::Leader => "leader",
        })
    }
}

impl Sample {
    /// From the kill to the first step of the generation that went on.
    pub(super) fn gross(&self) -> Micros {
        self.stepped.saturating_sub(self.killed)
    }

    /// Where the time went; together they are the gross time.
    pub(super) fn phases(&self) -> [(&'static str, Micros); 6] {
        let after_seal = self.stepped.saturating_sub(self.sealed);
        let step = self.stepping.min(after_seal);
        let restore = self.restoring.min(after_seal - step);
        [
            ("detect", self.noticed.saturating_sub(self.killed)),
            ("agree", self.planned.saturating_sub(self.noticed)),
            ("stop+seal", self.sealed.saturating_sub(self.planned)),
            ("rebuild", after_seal - step - restore),
            ("restore", restore),
            ("step", step),
        ]
    }
}

/// Kills at a moment of a step that moves on from round to round, then waits
/// until all nodes train quietly again. `before` follows the generation in which they do.
pub(super) fn run(
    group: &Group,
    args: &RecoveryArgs,
    kind: Kind,
    round: u32,
    before: &mut u64,
) -> Result<Sample, String> {
    let (victim, target) = match kind {
        Kind::Worker => (Victim::Any, Target::Worker),
        Kind::Node => (Victim::Follower, Target::Node),
        Kind::Leader => (Victim::Leader, Target::Node),
    };
    let victim = group.choose(victim, round as usize, PATIENCE)?.swap_remove(0);
    let step = quiet_step(&Record::read(group), *before).unwrap_or_default();
    group.wait_step(group.cluster().step() + 1, PATIENCE)?;
    let offset = step * u64::from(2 * round + 1) / u64::from(2 * args.rounds);
    std::thread::sleep(Duration::from_micros(offset));
    let killed = group.kill(&victim, target)?;
    let after = group.settle(args.nodes as usize, *before, PATIENCE)?;
    let before = std::mem::replace(before, after);
    match sample(&Record::read(group), kind, victim, before, killed) {
        Some(sample) if sample.planned > killed => Ok(sample),
        Some(_) => Err("a node was lost before it was killed".into()),
        None => Err("the nodes' events do not record the recovery".into()),
    }
}

fn sample(
    record: &Record,
    kind: Kind,
    victim: String,
    before: u64,
    killed: Micros,
) -> Option<Sample> {
    let (generation, stepped) = record.first_step_after(before)?;
    let (_, first) = record.plans.range(before + 1..).next()?;
    let timing = record.resumed.get(&generation).copied().unwrap_or_default();
    Some(Sample {
        kind,
        victim,
        ranks: record.plans.get(&generation)?.ranks,
        killed,
        noticed: first.noticed.max(killed),
        planned: first.seen,
        sealed: *record.sealed.get(&generation)?,
        restoring: timing.restore_micros,
        stepping: timing.step_micros,
        stepped,
    })
}
