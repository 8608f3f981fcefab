//! Checks GRAY-1: a job loses steps only after a fault has killed a process or corrupted its state.
//! Each generation starts with a seal, which names the step to `restore` and its source (`tier`).

use job::vocabulary::Event;

use crate::{Injected, Verdict, checks::Finding, local_job::Step};

/// Microseconds by which the job's clock, which stamps its events, may differ from the harness's.
const CLOCK_TOLERANCE: u64 = 250_000;

pub(crate) fn check<'a>(
    events: impl Iterator<Item = &'a Event>,
    steps: &[Step],
    faults: &[Injected],
) -> Finding {
    // The previous seal's generation, step and time.
    let mut previous: Option<(u64, u64, u64)> = None;
    // When the last generation to complete a step was sealed. Earlier faults excuse no rollback.
    let mut recovered_at = 0_u64;
    let mut explained = 0;
    let mut has_stopped = false;
    let mut unsaved_stop = None;
    for event in events {
        match event {
            // The harness ends all processes of a stopped job.
            Event::JobStopped { .. } => has_stopped = true,
            Event::Sealed { generation, restore, tier, at, .. } => {
                let follows_stop = std::mem::take(&mut has_stopped);
                let seal = (generation.0, restore.0, at.0);
                let Some((generation, start, sealed)) = previous.replace(seal) else { continue };
                // Generation numbers restart in each era, so the time must match too.
                let in_generation = |line: &&Step| {
                    line.generation == generation && (sealed..at.0).contains(&line.seen)
                };
                let applied = steps.iter().filter(in_generation).map(|line| line.step).max();
                recovered_at = applied.map_or(recovered_at, |_| sealed);
                let reached = applied.unwrap_or(start);
                // In a restore from memory (`live`), a rank that is left out may be one step ahead.
                if reached <= restore.0 + u64::from(tier == "live") {
                    continue;
                }
                let from = recovered_at.saturating_sub(CLOCK_TOLERANCE);
                let to = at.0 + CLOCK_TOLERANCE;
                if !faults.iter().any(|fault| fault.destroyed_state(from, to)) {
                    let why = format!(
                        "the job went back from step {reached} to {restore} ({tier}), although no \
                         fault had killed a process"
                    );
                    if !follows_stop {
                        return (Verdict::Fail, why);
                    }
                    unsaved_stop =
                        Some(format!("a stop at step {reached} kept only step {restore}"));
                }
                explained += 1;
            }
            _ => {}
        }
    }
    // This check cannot tell whether the job was able to save when it was stopped.
    if let Some(why) = unsaved_stop {
        return (Verdict::Skipped, why);
    }
    match explained {
        _ if previous.is_none() || steps.is_empty() => {
            (Verdict::Skipped, "the job logged no step".into())
        }
        0 => (Verdict::Pass, "no step was rolled back".into()),
        _ => (Verdict::Pass, format!("rollbacks, each after a kill or corruption: {explained}")),
    }
}

#[cfg(test)]
mod tests {
    use job::plan::Timestamp;
    use job_types::{Era, Generation};

    use super::*;

    fn sealed(generation: u64, step: u64, tier: &str) -> Event {
        Event::Sealed {
            era: Era(0),
            generation: Generation(generation),
            restore: job_types::Step(step),
            tier: tier.into(),
            reason: String::new(),
            at: Timestamp(1_000_000 * generation),
        }
    }

    #[test]
    fn only_steps_that_were_compared_are_said_to_be_kept() {
        let stopped = Event::JobStopped { at: Timestamp(1_600_000) };
        let events = [sealed(1, 0, "initial"), stopped, sealed(2, 10, "checkpoint")];
        assert_eq!(check(events.iter(), &[], &[]).0, Verdict::Skipped);
        let steps = [Step { generation: 1, step: 20, seen: 1_500_000, ..Step::default() }];
        assert_eq!(check([].iter(), &steps, &[]).0, Verdict::Skipped);
        let unsaved = (Verdict::Skipped, "a stop at step 20 kept only step 10".into());
        assert_eq!(check(events.iter(), &steps, &[]), unsaved);
    }

    #[test]
    fn a_rollback_needs_a_death_that_the_job_has_not_overcome() {
        use Verdict::{Fail, Pass};
        let line = |generation, step, seen| Step { generation, step, seen, ..Step::default() };
        let steps = [line(1, 20, 1_500_000), line(2, 30, 2_500_000)];
        for (restore, tier, kind, at, expected) in [
            (30, "checkpoint", "pause-workers", 2_600_000, Pass),
            (29, "live", "pause-workers", 2_600_000, Pass),
            (28, "live", "pause-workers", 2_600_000, Fail),
            (29, "checkpoint", "network-down", 2_600_000, Fail),
            (0, "initial", "kill-node", 2_600_000, Pass),
            (0, "initial", "kill-node", 1_600_000, Fail),
            (0, "initial", "kill-node", 3_400_000, Fail),
        ] {
            let events = [sealed(1, 0, "initial"), sealed(2, 20, "live"), sealed(3, restore, tier)];
            let mut fault = Injected::new(&kind.parse().unwrap());
            (fault.took_effect, fault.timestamp, fault.ended) = (true, Some(at), at + 1);
            let (verdict, why) = check(events.iter(), &steps, &[fault]);
            assert_eq!(verdict, expected, "{kind} at {at}, {restore} ({tier}): {why}");
        }
    }
}
