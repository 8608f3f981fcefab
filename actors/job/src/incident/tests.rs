//! Where the time goes (OBS-1).

use job_types::{Era, Incarnation, WorkerId, shares::Shares};
use proptest::prelude::*;

use super::{timeline::LIMIT, *};
use crate::{
    plan::{Member, Plan, Purpose, Restore, Seal, Stop, WorkerRef},
    replicated::StateMachine,
    spec::JobSpec,
    state::{JobState, Phase},
    vocabulary::Command,
};

fn job() -> JobState {
    let spec = JobSpec { micro_batches: Some(1), total_steps: Step(100), ..JobSpec::plain() };
    let mut state = JobState::found(spec, Era(1), Timestamp(0));
    state.execute(Command::Admit {
        node: NodeId::new("n1").expect("a good name"),
        store: job_types::StoreId(uuid::Uuid::nil()),
        boot: 1,
        address: ([127, 0, 0, 1], 1).into(),
        slots: 1,
        pid: 1,
        at: Timestamp(0),
    });
    state
}

/// The next plan; without members the job waits.
fn plan(state: &JobState, waits: bool, failure: bool, reached: u64, times: [u64; 3]) -> Command {
    let worker = WorkerRef {
        node: NodeId::new("n1").expect("a good name"),
        incarnation: Incarnation(1),
        worker: WorkerId(1),
    };
    let member = Member { worker, slot: 0, pid: 1, address: ([127, 0, 0, 1], 2).into() };
    let [last_step, noticed, at] = times.map(Timestamp);
    Command::Plan(Plan {
        era: Era(1),
        generation: state.generation().next(),
        members: if waits { Vec::new() } else { vec![member] },
        shares: (!waits).then(|| Shares::even(1, 1)),
        key: [0; 32],
        stop: Stop::Now,
        purpose: Purpose::Train,
        reason: "because".into(),
        cause: None,
        shards: None,
        is_excused: false,
        failure,
        reached: Step(reached),
        last_step,
        noticed,
        at,
    })
}

fn seal(state: &JobState, restore: u64, at: u64) -> Command {
    let restore = Restore::Live {
        step: Step(restore),
        sources: Vec::new(),
        receivers: Vec::new(),
        verdict: None,
    };
    let generation = state.generation();
    Command::Seal(Seal { generation, restore, reason: String::new(), at: Timestamp(at) })
}

fn resume(state: &JobState, step: u64, at: u64, micros: [u64; 4]) -> Command {
    let [stop_micros, rebuild_micros, restore_micros, step_micros] = micros;
    let generation = state.generation();
    let timing =
        ResumeTiming { generation, stop_micros, rebuild_micros, restore_micros, step_micros };
    Command::Resume { generation, step: Step(step), timing, at: Timestamp(at) }
}

/// The kinds that are not zero, after each of the commands.
#[track_caller]
fn check(state: &JobState, expected: &[(&str, u64)]) {
    let kinds = state.incidents.accounting().kinds();
    let spent: Vec<(&str, u64)> = kinds.into_iter().filter(|(_, micros)| *micros > 0).collect();
    assert_eq!(spent, expected);
}

fn pauses(state: &JobState) -> Vec<u64> {
    state.incidents.with_pauses().map(|(_, pause)| pause.micros()).collect()
}

#[test]
fn obs_1_each_part_of_an_incident_has_its_kind() {
    let mut state = job();
    state.execute(plan(&state, false, false, 0, [0, 100, 100]));
    state.execute(seal(&state, 0, 150));
    check(&state, &[("startup", 150)]);
    state.execute(resume(&state, 1, 1_000, [0; 4]));
    check(&state, &[("startup", 1_000)]);
    // Steps until 5000, the loss noticed at 5300, planned at 5310.
    state.execute(plan(&state, false, true, 40, [5_000, 5_300, 5_310]));
    state.execute(seal(&state, 38, 5_350));
    state.execute(resume(&state, 39, 5_650, [0, 20, 30, 100]));
    check(
        &state,
        &[
            ("startup", 1_000),
            ("productive", 3_900),
            ("detect", 300),
            ("agree", 160),
            ("abort", 40),
            ("rebuild", 20),
            ("restore", 30),
            ("redo", 200),
        ],
    );
    let incident = state.incidents().last().expect("one incident");
    assert_eq!((incident.steps_redone, incident.restore), (2, Some(Step(38))));
    assert_eq!((incident.from, incident.to), (Generation(1), Generation(2)));
    // Below `min_nodes` for a second.
    state.execute(plan(&state, true, true, 60, [6_000, 6_000, 6_000]));
    state.execute(plan(&state, false, false, 0, [6_000, 7_000, 7_000]));
    check(
        &state,
        &[
            ("startup", 1_000),
            ("productive", 4_250),
            ("detect", 300),
            ("agree", 160),
            ("abort", 40),
            ("rebuild", 20),
            ("restore", 30),
            ("redo", 200),
            ("wait_for_nodes", 1_000),
        ],
    );
    assert_eq!(state.incidents().len(), 2, "waiting and going on are one incident");
    // OBS-2: from the last step to the start of the next, or to now.
    assert_eq!(pauses(&state), [550, 1_000]);
}

#[test]
fn obs_1_the_step_that_a_join_waits_for_is_productive_unless_it_is_abandoned() {
    for (restore, kind) in [(2, "productive"), (1, "abort")] {
        let mut state = job();
        state.execute(plan(&state, false, false, 0, [0; 3]));
        state.execute(seal(&state, 0, 0));
        state.execute(resume(&state, 1, 100, [0; 4]));
        state.execute(plan(&state, false, false, 1, [100; 3]));
        state.execute(seal(&state, restore, 30_100));
        check(&state, &[("startup", 100), (kind, 30_000)]);
    }
}

#[test]
fn obs_1_a_job_that_fails_while_it_recovers_did_not_produce() {
    let mut state = job();
    state.execute(plan(&state, false, false, 0, [0; 3]));
    state.execute(seal(&state, 0, 0));
    state.execute(resume(&state, 1, 100, [0; 4]));
    state.execute(plan(&state, false, true, 1, [100, 100, 100]));
    state.execute(Command::Fail {
        why: "enough".into(),
        final_: true,
        at: Timestamp(250),
        kind: Default::default(),
    });
    check(&state, &[("startup", 100), ("abort", 150)]);
}

#[test]
fn a_leader_whose_clock_is_behind_takes_no_time_back() {
    let mut state = job();
    state.execute(plan(&state, false, false, 0, [0, 500, 500]));
    state.execute(seal(&state, 0, 400));
    state.execute(resume(&state, 1, 450, [u64::MAX; 4]));
    check(&state, &[("startup", 500)]);
}

/// A job that has trained from 100 on, and applied step 40 at 5,000.
fn trained() -> JobState {
    let mut state = job();
    state.execute(plan(&state, false, false, 0, [0; 3]));
    state.execute(seal(&state, 0, 0));
    state.execute(resume(&state, 1, 100, [0; 4]));
    state.incidents.observe(Some(LastStep::new(Timestamp(5_000), Step(40), Some(777))));
    state
}

/// The next era, through JSON and a snapshot. It restores step 30, and trains again at 9,100.
fn restarted(old: &JobState) -> JobState {
    let json = serde_json::to_string(&old.history()).expect("JSON");
    let mut new = JobState { founded: Timestamp(8_000), ..job() };
    new.continue_history(serde_json::from_str(&json).expect("JSON"), "lost all", Timestamp(8_000));
    let mut new = JobState::restore(&new.snapshot()).expect("a snapshot");
    new.execute(plan(&new, false, false, 0, [9_000; 3]));
    new.execute(seal(&new, 30, 9_000));
    new.execute(resume(&new, 31, 9_100, [0, 0, 0, 100]));
    new
}

#[test]
fn obs_1_a_new_era_continues_the_history_and_its_pause_is_an_incident() {
    let state = restarted(&JobState { era: Era(0), ..trained() });
    let kinds =
        [("startup", 100), ("productive", 4_000), ("redo", 1_000), ("wait_for_nodes", 4_000)];
    check(&state, &kinds);
    let [incident] = state.incidents() else { panic!("{:?}", state.incidents()) };
    assert_eq!((incident.cause.as_str(), incident.failure), ("lost all", true));
    assert_eq!((incident.noticed, incident.steps_redone), (Timestamp(5_000), 10));
    assert_eq!(pauses(&state), [4_000]);
    assert_eq!((state.founded, state.eras_of_incident(0)), (Timestamp(0), (Era(0), Era(1))));
}

#[test]
fn obs_1_a_restart_is_an_incident_after_a_failure_and_not_after_the_end() {
    let (mut stopped, mut failed, at) = (trained(), trained(), Timestamp(5_000));
    stopped.execute(Command::StopJob { at });
    stopped.execute(Command::Stopped { at });
    let stopped = restarted(&stopped);
    check(&stopped, &[("startup", 1_200), ("productive", 4_900), ("stopped", 3_000)]);
    assert_eq!(stopped.incidents.counts(), (0, 0));
    failed.execute(Command::Fail {
        why: "diverged".into(),
        final_: true,
        at,
        kind: Default::default(),
    });
    let failed = restarted(&failed);
    assert_eq!(
        (&*failed.incidents()[0].cause, failed.incidents.accounting().redo),
        ("diverged", 1_000)
    );
}

fn lower_bounds(state: &JobState) -> Vec<bool> {
    let pauses = state.incidents.with_pauses();
    pauses.map(|(_, pause)| pause.steps_redone_is_lower_bound).collect()
}

/// A seal of step 40 whose rank does not hold that state.
fn seal_without_holder(state: &JobState) -> Command {
    let restore =
        Restore::Live { step: Step(40), sources: Vec::new(), receivers: vec![0], verdict: None };
    let generation = state.generation();
    Command::Seal(Seal { generation, restore, reason: String::new(), at: Timestamp(6_000) })
}

#[test]
fn obs_3_only_a_rank_that_kept_its_state_knows_that_no_step_was_lost() {
    let mut state = trained();
    for has_holder in [true, false, true] {
        state.execute(plan(&state, false, true, 40, [6_000; 3]));
        state.execute(if has_holder {
            seal(&state, 40, 6_000)
        } else {
            seal_without_holder(&state)
        });
        // A second seal of the same incident learns nothing about the steps before the first.
        state.execute(plan(&state, false, true, 40, [6_000; 3]));
        state.execute(seal(&state, 40, 6_000));
        state.execute(resume(&state, 40, 6_000, [0; 4]));
    }
    assert_eq!(lower_bounds(&state), [false, true, false]);
}

#[test]
fn obs_3_a_restart_knows_the_last_step_only_after_a_recorded_stop() {
    assert_eq!(lower_bounds(&restarted(&trained())), [true]);
    let mut state = trained();
    let at = Timestamp(6_000);
    state.execute(Command::StopJob { at });
    let Command::Plan(save) = plan(&state, false, false, 30, [6_000; 3]) else { unreachable!() };
    state.execute(Command::Plan(Plan { purpose: Purpose::SaveAndStop, ..save }));
    state.execute(seal(&state, 30, 6_000));
    assert_eq!(lower_bounds(&restarted(&state)), [true]);
    state.execute(Command::Stopped { at });
    assert_eq!(lower_bounds(&restarted(&state)), [false]);
}

#[test]
fn obs_3_a_new_era_does_not_know_the_steps_of_ranks_that_it_misses() {
    for (misses_rank, is_behind) in [(false, false), (true, false), (false, true)] {
        let mut old = JobState { era: Era(0), ..trained() };
        let node = NodeId::new("n2").expect("a good name");
        let absent = WorkerRef { node, incarnation: Incarnation(0), worker: WorkerId(1) };
        old.sealed_members.extend(misses_rank.then_some(absent));
        old.origin = Some(crate::era::Origin { is_behind, ..Default::default() });
        let mut state = job();
        state.inherit_history(&old);
        state.execute(plan(&state, false, true, 40, [9_000; 3]));
        state.execute(seal(&state, 40, 9_000));
        state.execute(resume(&state, 41, 9_100, [0; 4]));
        assert_eq!(state.incidents()[0].steps_redone, 0);
        assert_eq!(lower_bounds(&state), [misses_rank || is_behind]);
    }
}

#[test]
fn obs_1_the_time_in_which_all_nodes_were_down_is_not_productive() {
    let mut state = trained();
    state.execute(plan(&state, false, true, 40, [6_000, 6_000, 9_000]));
    check(&state, &[("startup", 100), ("productive", 5_900), ("wait_for_nodes", 3_000)]);
}

#[test]
fn obs_1_forgotten_incidents_still_count() {
    let mut state = trained();
    for number in 0..1_500 {
        state.execute(plan(&state, false, number % 3 == 0, 0, [0; 3]));
        state.execute(seal(&state, 0, 0));
        state.execute(resume(&state, 1, 0, [0; 4]));
    }
    assert_eq!((state.incidents().len(), state.incidents.counts()), (LIMIT, (500, 1_000)));
    assert_eq!(restarted(&state).incidents.counts(), (501, 1_000));
}

#[derive(Clone, Debug)]
enum Next {
    Plan { waits: bool, failure: bool, ago: [u64; 2] },
    Seal { back: u64 },
    Resume { micros: [u64; 4] },
    Save { stall: u64 },
    Stop,
    Start,
}

fn next() -> impl Strategy<Value = Next> {
    let any_micros = prop_oneof![0..2_000_u64, Just(u64::MAX)];
    prop_oneof![
        3 => (any::<bool>(), any::<bool>(), [0..5_000_u64, 0..5_000_u64])
            .prop_map(|(waits, failure, ago)| Next::Plan { waits, failure, ago }),
        4 => (0..5_u64).prop_map(|back| Next::Seal { back }),
        4 => prop::array::uniform4(any_micros.clone()).prop_map(|micros| Next::Resume { micros }),
        2 => any_micros.prop_map(|stall| Next::Save { stall }),
        1 => Just(Next::Stop),
        1 => Just(Next::Start),
    ]
}

proptest! {
    /// OBS-1: whatever happens in whatever order, every microsecond between
    /// founding and the last fact belongs to exactly one kind.
    #[test]
    fn obs_1_the_kinds_sum_to_the_wall_time(
        steps in prop::collection::vec((next(), 0..3_000_u64, any::<bool>()), 1..60),
    ) {
        let mut state = job();
        let (mut now, mut newest) = (0, 0);
        for (next, passed, skewed) in steps {
            now += passed;
            // Another leader, another clock.
            let at = if skewed { now.saturating_sub(1_500) } else { now };
            let restored = |back: u64, state: &JobState| state.committed.0.saturating_sub(back);
            let save = |state: &JobState, step: u64, stall_micros| Command::CommitCheckpoint {
                era: Era(1),
                generation: state.generation(),
                step: Step(step),
                stage: String::new(),
                files: Vec::new(),
                stall_micros,
                recovery: false,
                at: Timestamp(at),
            };
            let command = match next {
                Next::Plan { waits, failure, ago } => {
                    newest += 3;
                    let [last, noticed] = ago.map(|ago| at.saturating_sub(ago));
                    plan(&state, waits, failure, newest, [last.min(noticed), noticed, at])
                }
                Next::Seal { back } => seal(&state, restored(back, &state), at),
                Next::Resume { micros } => resume(&state, state.committed.0 + 1, at, micros),
                Next::Save { stall } => save(&state, state.committed.0 + 1, stall),
                Next::Stop => Command::StopJob { at: Timestamp(at) },
                Next::Start => Command::Start { at: Timestamp(at) },
            };
            state.execute(command);
            if state.phase == Phase::Stopping {
                state.execute(Command::Stopped { at: Timestamp(at) });
            }
        }
        state.execute(Command::Start { at: Timestamp(now) });
        state.execute(Command::Fail { why: String::new(), final_: true, at: Timestamp(now), kind: Default::default() });
        prop_assert_eq!(state.incidents.accounting().total(), now);
    }
}
