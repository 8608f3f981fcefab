//! Communicators that are created while the previous generation still trains (GN-6).
//!
//! An attempt is only a shortcut. The ranks stop, seal and connect their host mesh as always, and
//! then agree whether every attempt has succeeded. If not, all ranks create new communicators.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use job::{
    plan::{Plan, Purpose, Stop},
    vocabulary::FromWorker,
};
use job_types::{Era, Generation};

use super::{Operation, Protocol, State, io::Effect, restore::Question};

#[derive(Debug, Default)]
pub(super) struct Background {
    /// `elastic.background_connect`, if the driver supports it. The same on all ranks.
    pub(super) enabled: bool,
    /// A step has hung during an attempt, so this worker makes no more attempts.
    has_hung: bool,
    attempt: Option<Attempt>,
}

#[derive(Debug)]
struct Attempt {
    plan: Arc<Plan>,
    began: Duration,
    took: Duration,
    /// `None` while the attempt runs.
    succeeded: Option<bool>,
}

impl Background {
    /// After a failure no step runs to overlap with, and a save may need no communicators.
    fn applies_to(&self, plan: &Plan) -> bool {
        self.enabled && (plan.stop, plan.purpose) == (Stop::AtStepBoundary, Purpose::Train)
    }

    pub(super) fn on_end(&mut self, attempt_id: (Era, Generation), succeeded: bool, now: Duration) {
        if let Some(attempt) = &mut self.attempt
            && (attempt.plan.era, attempt.plan.generation) == attempt_id
        {
            attempt.succeeded = Some(succeeded);
            attempt.took = now.saturating_sub(attempt.began);
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.attempt.as_ref().is_some_and(|attempt| attempt.succeeded.is_none())
    }
}

impl Protocol {
    /// Cancels the attempt for the previous plan, and starts one for `plan` if that is safe.
    pub(super) fn connect_in_background(&mut self, plan: &Plan, rank: Option<u32>) {
        self.cancel_background();
        let (Some(rank), Some(settings)) = (rank, self.settings) else { return };
        // Memory that looks free may be what a transfer or the first step is about to allocate.
        let may_allocate =
            |member: &super::Membership| member.restore.is_some() && !member.has_prepared;
        if !self.background.applies_to(plan)
            || self.background.has_hung
            || self.member.as_ref().is_some_and(may_allocate)
            || matches!(self.state, State::Halted)
        {
            return;
        }
        let plan = Arc::new(plan.clone());
        let (began, took) = (self.now, Duration::ZERO);
        self.background.attempt =
            Some(Attempt { plan: Arc::clone(&plan), began, took, succeeded: None });
        let timeout = settings.connect;
        self.effects.push(Effect::Connect { plan, rank, timeout });
    }

    pub(super) fn cancel_background(&mut self) {
        if self.background.attempt.take().is_some() {
            self.effects.push(Effect::CancelConnect);
        }
    }

    /// NCCL's initialization may synchronize the GPU, which can deadlock with running collectives
    /// (NVIDIA/nccl#1082).
    pub(super) fn on_timeout_beside_background(&mut self) {
        // If the lease has expired, the agent has suspended the worker, and nothing hung (LG-3).
        if self.background.is_running() && self.now < self.lease_until {
            tracing::warn!(
                "a step hung while communicators were created in the background: this worker now \
                 creates them between steps (elastic.background_connect)"
            );
            self.background.has_hung = true;
        }
        self.cancel_background();
    }

    /// Whether to take another step while the attempt for a newer plan runs. That plan must keep
    /// all current ranks, and add ranks or follow the failure of added ones. Then no node is
    /// waiting to leave, and every rank learns when the attempt ends.
    pub(super) fn trains_until_connected(&self) -> bool {
        let Some(member) = &self.member else { return false };
        let Some(Attempt { plan, succeeded: None, .. }) = &self.background.attempt else {
            return false;
        };
        let keeps_all =
            BTreeSet::from_iter(&member.plan.members).is_subset(&plan.members.iter().collect());
        let adds_ranks = member.plan.members.len() < plan.members.len();
        keeps_all && (adds_ranks || plan.failure) && !member.aborted && !member.hurried
    }

    pub(super) fn start_backend(&mut self) {
        let Some(member) = &self.member else { return };
        if !self.background.applies_to(&member.plan) {
            return self.run_or_leave(Operation::StartBackend);
        }
        if self.background.is_running() {
            self.state = State::AwaitingBackground;
        } else {
            let succeeded = self.background.attempt.as_ref().and_then(|attempt| attempt.succeeded);
            self.ask(Question::UseBackgroundCommunicators, succeeded == Some(true));
        }
    }

    pub(super) fn on_backend_agreed(&mut self, all_succeeded: bool) {
        if self.is_over() {
            return self.leave();
        }
        match self.background.attempt.take_if(|_| all_succeeded) {
            Some(Attempt { took, .. }) => self.report(FromWorker::ConnectedInBackground(took)),
            None => self.cancel_background(),
        }
        self.run(Operation::StartBackend);
    }
}

#[cfg(test)]
mod tests {
    use job::{
        plan::{Member, Restore, Seal, Timestamp, WorkerRef},
        report::Digests,
        spec::JobSpec,
        vocabulary::ToWorker,
    };
    use job_types::{Incarnation, JobId, NodeId, Step, WorkerId, shard::Shard, shares::Shares};
    use layouts::Sharding;

    use super::*;
    use crate::worker::{
        Settings,
        protocol::{Output, io::Input},
    };

    const SECOND: Duration = Duration::from_secs(1);

    fn plan(generation: u64, stop: Stop) -> Input {
        let node = NodeId::new("n1").expect("a valid name");
        let worker = WorkerRef { node, incarnation: Incarnation(1), worker: WorkerId(1) };
        let plan = Plan {
            generation: Generation(generation),
            members: vec![Member { worker, slot: 0, pid: 1, address: ([127, 0, 0, 1], 1).into() }],
            shares: Some(Shares::even(1, 1)),
            stop,
            failure: false,
            ..job::era::empty_plan(Era(0), Timestamp(0))
        };
        Input::Agent(ToWorker::Plan { plan: Box::new(plan), rank: Some(0) })
    }

    /// A worker in its first step, with a lease until the second 10.
    fn computing(config: &str) -> Protocol {
        let mut protocol = Protocol::new(JobSpec {
            job: JobId(Default::default()),
            config: config.into(),
            config_digest: [0; 32],
            min_nodes: 1,
            max_nodes: 1,
            micro_batches: Some(1),
            total_steps: Step(9),
            sharding: Sharding::Replicated,
            parallel: Default::default(),
            max_failures: 1,
            max_preemptions: 1,
            exact: true,
            checkpoints: false,
            keep_latest_k: 0,
            encrypt_tensors: false,
            authority: String::new(),
            join_secret: String::new(),
        });
        protocol.on_input(Input::ConnectsInBackground, SECOND);
        let settings = Settings {
            digests: Digests { dataset: [0; 32], arithmetic: [0; 32] },
            checkpoint_interval: 0,
            checkpoint_first: false,
            checkpoint_async: false,
            validation_freq: 0,
            step: SECOND,
            connect: SECOND,
            fence: 100 * SECOND,
        };
        let (generation, restore, at) = (Generation(1), Restore::Initial, Timestamp(0));
        let seal = Box::new(Seal { generation, restore, reason: String::new(), at });
        let done = || Input::Done(Ok(Output::Done));
        for input in [
            Input::Built(settings, ([127, 0, 0, 1], 1).into()),
            Input::Agent(ToWorker::Lease { until_micros: 10_000_000 }),
            plan(1, Stop::Now),
            Input::Done(Ok(Output::Holding(None, Shard::WHOLE))),
            Input::Agent(ToWorker::Seal { seal, leavers: Vec::new() }),
            done(),
            done(),
            done(),
            Input::Done(Ok(Output::Restored(Some(Step(0))))),
        ] {
            protocol.on_input(input, SECOND);
        }
        assert!(matches!(protocol.state, State::Running(Operation::Prepare)), "{protocol:?}");
        protocol
    }

    fn voting(config: &str) -> Protocol {
        let mut protocol = computing(config);
        protocol.on_input(Input::Done(Ok(Output::Ballot(Vec::new()))), SECOND);
        protocol
    }

    fn connects(protocol: &mut Protocol, plan: Input) -> bool {
        let effects = protocol.on_input(plan, SECOND);
        effects.iter().any(|effect| matches!(effect, Effect::Connect { .. }))
    }

    #[test]
    fn gn_6_an_attempt_needs_an_announced_plan_the_key_and_the_peak_of_memory() {
        let announced = || plan(2, Stop::AtStepBoundary);
        assert!(connects(&mut voting("{}"), announced()));
        assert!(!connects(&mut voting("{}"), plan(2, Stop::Now)));
        assert!(!connects(&mut computing("{}"), announced()));
        let off = r#"{"elastic": {"background_connect": false}}"#;
        assert!(!connects(&mut voting(off), announced()));
    }

    #[test]
    fn a_step_is_aborted_once_a_peer_has_stopped_before_it() {
        let aborts = |mut protocol: Protocol, is_replanned: bool| {
            if is_replanned {
                protocol.on_input(plan(2, Stop::AtStepBoundary), SECOND);
            }
            matches!(protocol.on_input(Input::PeerLeft, SECOND)[..], [Effect::Abort(_)])
        };
        assert!(aborts(computing("{}"), true));
        assert!(!aborts(computing("{}"), false));
        // The peer may have applied this step.
        assert!(!aborts(voting("{}"), true));
    }

    #[test]
    fn gn_6_a_step_that_hangs_beside_an_attempt_ends_them_but_a_lost_quorum_does_not() {
        for (now, tries_again) in [(5 * SECOND, false), (20 * SECOND, true)] {
            let mut protocol = voting("{}");
            assert!(connects(&mut protocol, plan(2, Stop::AtStepBoundary)));
            protocol.on_input(Input::Agent(ToWorker::TimedOut(Generation(1))), now);
            assert!(!protocol.background.is_running());
            assert_eq!(connects(&mut protocol, plan(3, Stop::AtStepBoundary)), tries_again);
        }
    }
}
