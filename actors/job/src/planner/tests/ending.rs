//! Checkpoints and how a job ends (LG-2, ST-4).

use super::*;
use crate::{
    plan::{Plan, Seal},
    report::SaveFailed,
};

fn save(world: &mut World, number: u64, generation: u64, step: u64, ranks: u32) {
    world.worker(number).saved.push(ShardSaved {
        era: Era(1),
        generation: Generation(generation),
        step: Step(step),
        rank: number as u32 - 1,
        ranks,
        stall_micros: 0,
        index: Vec::new(),
    });
}

fn finish(world: &mut World, number: u64, step: u64) {
    world.worker(number).finished = Some(FinalReport {
        step: Step(step),
        loss: 1.0,
        validation_loss: None,
        weights_sha256: if number == 1 { "abc".into() } else { String::new() },
        state_sha256: String::new(),
        loss_sha256: String::new(),
        sample: String::new(),
    });
}

#[test]
fn steps_that_are_trained_again_forgive_no_failure() {
    let mut state = World::training(2, |_| ()).state;
    state.furthest = Step(0);
    let fail = |state: &mut JobState, reached: u64| {
        let plan = state.plan.clone().expect("it trained");
        let generation = plan.generation.next();
        let (reached, failure) = (Step(reached), true);
        state.execute(Command::Plan(Plan { generation, reached, failure, ..plan }));
        state.failures_in_a_row
    };
    let resume = |state: &mut JobState, restore: u64| {
        let (generation, at) = (state.generation(), Timestamp(0));
        let restore = Restore::Live {
            step: Step(restore),
            sources: Vec::new(),
            receivers: Vec::new(),
            verdict: None,
        };
        state.execute(Command::Seal(Seal { generation, restore, reason: String::new(), at }));
        let step = state.committed.next();
        let timing = ResumeTiming::default();
        state.execute(Command::Resume { generation, step, timing, at });
    };
    // It dies at step 300 whenever it comes there.
    for round in 1..=3 {
        assert_eq!(fail(&mut state, 299), round);
        resume(&mut state, 250);
    }
    // Losses on the way there that cost no step are forgiven, but nothing else is.
    for reached in 260..280 {
        assert_eq!(fail(&mut state, reached), 4);
        resume(&mut state, reached);
    }
    // Until one day it gets beyond.
    assert_eq!(fail(&mut state, 400), 1);
    resume(&mut state, 400);
    assert_eq!(state.failures_in_a_row, 0);
}

#[test]
fn ckpt_1_a_checkpoint_needs_every_shard() {
    let mut world = World::training(2, |_| ());
    save(&mut world, 1, 1, 10, 2);
    check(&mut world, &[]);
    save(&mut world, 2, 1, 11, 2);
    check(&mut world, &[]);
    save(&mut world, 2, 1, 10, 2);
    check(&mut world, &["assemble 10 of generation 1 from 2 shards"]);
    world.checkpoint(10);
    check(&mut world, &[]);
    // Something newer is committed: an older save is of no use.
    save(&mut world, 1, 1, 8, 2);
    save(&mut world, 2, 1, 8, 2);
    check(&mut world, &[]);
}

#[test]
fn lg_2_a_save_of_an_older_generation_counts_when_its_step_is_official() {
    let check = |step: u64, expected: &[&str]| {
        let mut world = World::training(2, |_| ());
        save(&mut world, 1, 1, step, 2);
        world.worker(1).saved[0].ranks = 1;
        world.kill_worker(2);
        world.follow();
        world.seal_members(|_| Position::Open(Step(12)));
        let decision = world.act();
        assert_eq!(lines(&decision)[1..], *expected);
    };
    check(12, &["assemble 12 of generation 1 from 1 shards"]);
    check(13, &[]);
    let mut state = World::training(2, |_| ()).state;
    let commit = |generation, step| Command::CommitCheckpoint {
        recovery: false,
        era: Era(1),
        generation: Generation(generation),
        step: Step(step),
        stage: String::new(),
        files: Vec::new(),
        stall_micros: 0,
        at: Timestamp(0),
    };
    assert!(state.execute(commit(2, 10)).is_none(), "generation 2 does not exist");
    assert!(state.execute(commit(1, 10)).is_some());
    assert!(state.execute(commit(1, 8)).is_none(), "its shards may be cleared away");
}

#[test]
fn ckpt_1_old_checkpoints_are_retired_once_the_newest_was_read_through() {
    let mut world = World::training(2, |_| ());
    [2, 4, 6, 8].iter().for_each(|step| world.checkpoint(*step));
    check(&mut world, &["verify 8"]);
    world.view.verified.insert(Step(8), Err("its file is torn".into()));
    check(&mut world, &["distrust 8: its file is torn"]);
    check(&mut world, &["verify 6"]);
    world.view.verified.insert(Step(6), Ok(()));
    check(&mut world, &["retire 2"]);
    let mut world = World::training(2, |spec| spec.keep_latest_k = 0);
    [2, 4, 6, 8].iter().for_each(|step| world.checkpoint(*step));
    check(&mut world, &[]);
}

#[test]
fn permanent_checkpoints_are_neither_retired_nor_counted() {
    let config = r#"{"checkpoint": {"permanent_interval": 4}}"#;
    let mut world = World::training(1, |spec| spec.config = config.into());
    // The save of step 8 was repeated at step 9.
    [2, 4, 6, 9].iter().for_each(|step| world.checkpoint(*step));
    check(&mut world, &[]);
    [10, 11].iter().for_each(|step| world.checkpoint(*step));
    world.step(12);
    world.view.verified.insert(Step(11), Ok(()));
    check(&mut world, &["retire 2", "retire 6"]);
    assert_eq!(
        Vec::from_iter(world.state.permanent(
            Config::of_job(&world.state.spec.config).checkpoint.permanent_interval.unwrap_or(0)
        )),
        [Step(4), Step(9)]
    );
}

#[test]
fn div_1_nothing_is_retired_until_a_finite_step_follows_a_kept_checkpoint() {
    let mut world = World::training(1, |spec| spec.keep_latest_k = 1);
    [8, 10].iter().for_each(|step| world.checkpoint(*step));
    world.view.verified.insert(Step(10), Ok(()));
    check(&mut world, &[]);
    world.step(11);
    world.worker(1).progress.as_mut().expect("a step").grad_norm = f32::NAN;
    check(&mut world, &[]);
    world.step(12);
    check(&mut world, &["retire 8"]);
}

#[test]
fn a_finished_job_keeps_either_kind_of_digest_or_both() {
    use job_types::finish::FinalDigests;

    let sha256 = ["a", "b"].map(|digit| digit.repeat(64));
    let sums = ["c", "d"].map(|digit| digit.repeat(16));
    for (has_sha256, has_sums) in [(true, false), (false, true), (true, true)] {
        let digests = FinalDigests {
            sha256: has_sha256.then(|| sha256.clone()),
            checksums: has_sums.then(|| sums.clone()),
        };
        let ([weights_sha256, state_sha256], beside) = digests.clone().into_fields();
        let tagged = format!("checksum:{}", sums[0]);
        assert_eq!(weights_sha256, *if has_sha256 { &sha256[0] } else { &tagged });
        let report = FinalReport {
            step: Step(LAST),
            loss: 1.0,
            validation_loss: None,
            weights_sha256,
            state_sha256,
            loss_sha256: String::new(),
            sample: String::new(),
        };
        let (mut state, at) = (World::training(2, |_| ()).state, Timestamp(0));
        for command in
            beside.map(Command::RecordChecksums).into_iter().chain([Command::Finish { report, at }])
        {
            assert!(state.execute(command).is_some());
        }
        let restored = JobState::from_snapshot(&state.to_snapshot()).expect("a snapshot");
        assert_eq!(restored.final_digests(), digests);
    }
}

#[test]
fn st_4_the_end_needs_every_rank_and_the_last_checkpoint() {
    let mut world = World::training(2, |_| ());
    world.step(LAST);
    finish(&mut world, 1, LAST);
    check(&mut world, &[]);
    finish(&mut world, 2, LAST);
    check(&mut world, &[]);
    world.checkpoint(LAST);
    check(&mut world, &["finish at 100"]);
    assert!(matches!(world.state.phase, Phase::Finished(_)));
    check(&mut world, &[]);
}

#[test]
fn st_4_an_early_stop_needs_every_rank_and_its_checkpoint_too() {
    let mut world = World::training(2, |_| ());
    world.step(7);
    finish(&mut world, 1, 7);
    check(&mut world, &[]);
    finish(&mut world, 2, 7);
    check(&mut world, &[]);
    world.checkpoint(7);
    check(&mut world, &["finish at 7"]);
}

#[test]
fn st_4_what_was_finished_before_a_restore_does_not_count() {
    let mut world = World::training(3, |spec| {
        spec.checkpoints = false;
        spec.sharding = Sharding::Zero1;
    });
    world.step(LAST);
    finish(&mut world, 1, LAST);
    finish(&mut world, 2, LAST);
    world.kill_worker(3);
    world.follow();
    world.seal_members(|_| Position::Fresh);
    world.follow();
    assert_eq!((world.state.committed, &world.state.phase), (Step(0), &Phase::Running));
    world.step(LAST);
    check(&mut world, &["finish at 100"]);
}

#[test]
fn a_crash_loop_ends_the_job() {
    let mut world = World::training(2, |spec| spec.max_failures = 2);
    for _ in 0..3 {
        world.kill_worker(2);
        world.follow();
        world.worker(2).state = WorkerState::Ready;
        world.view.quiet_since = world.view.now;
        world.seal_members(|_| Position::Open(Step(10)));
        world.follow();
        if world.members().len() == 1 {
            world.step(11);
            let resumed = world.decide();
            assert!(lines(&resumed)[0].starts_with("resume"), "{resumed:?}");
            world.worker(1).progress = None;
            world.kill_worker(1);
            world.follow();
        }
    }
    let Phase::Failed { why, final_: true } = &world.state.phase else {
        panic!("{:?}", world.state.phase);
    };
    let expected = "3 failures in a row without a committed step between them \
                    (elastic.max_failures = 2), the last one: lost worker";
    assert!(why.starts_with(expected), "{why}");
}

#[test]
fn div_1_a_failure_that_only_quotes_a_divergence_is_none() {
    let mut world = World::training(2, |spec| spec.max_failures = 0);
    let quote = job_types::divergence::Divergence { first: Step(3), last: Step(9) }.to_string();
    world.worker(2).state = WorkerState::Lost(format!("panic: {quote}"));
    world.follow();
    let phase = &world.state.phase;
    assert!(matches!(phase, Phase::Failed { why, .. } if why.contains(&quote)), "{phase:?}");
    assert_eq!(world.state.failure(), Some(crate::failure::FailureKind::Other));
}

#[test]
fn preemptions_count_apart_from_failures_and_a_committed_step_forgives_them() {
    let mut world = World::training(4, |spec| (spec.max_failures, spec.max_preemptions) = (1, 2));
    for node in [4, 3] {
        world.report(node).leaving = true;
        world.act();
    }
    assert_eq!((world.state.failures_in_a_row, world.state.preemptions_in_a_row), (0, 2));
    let mut stormy = world.clone();
    stormy.report(2).leaving = true;
    stormy.follow();
    // STOP-1: it saves first.
    for _ in 0..2 {
        stormy.seal_members(|_| Position::Open(Step(10)));
        stormy.follow();
    }
    assert_eq!(stormy.state.phase, Phase::Running);
    stormy.checkpoint(10);
    stormy.follow();
    let why = "3 nodes left without a committed step between them (elastic.max_preemptions = 2)";
    assert_eq!(stormy.state.phase, Phase::Failed { why: why.into(), final_: true });
    // One generation for each leaver.
    for _ in 0..2 {
        world.seal_members(|_| Position::Open(Step(10)));
        world.follow();
    }
    world.step(11);
    world.act();
    assert_eq!(world.state.preemptions_in_a_row, 0);
}

#[test]
fn a_wave_of_losses_is_one_failure() {
    let mut world = World::training(4, |spec| spec.max_failures = 1);
    for number in 2..=4 {
        world.kill_worker(number);
        world.follow();
    }
    assert_eq!((world.members(), world.state.failures_in_a_row), (vec![1], 1));
}

#[test]
fn a_committed_step_forgives_the_failures_before_it() {
    let mut world = World::training(2, |spec| spec.max_failures = 2);
    world.state.failures_in_a_row = 2;
    world.state.furthest = Step(10);
    world.kill_worker(2);
    let mut failed = world.clone();
    failed.follow();
    assert!(matches!(failed.state.phase, Phase::Failed { .. }));
    world.state.failures_in_a_row = 1;
    world.follow();
    world.seal_members(|_| Position::Open(Step(10)));
    world.follow();
    assert_eq!(world.state.failures_in_a_row, 2);
    world.step(11);
    check(&mut world, &["resume 2 at 11"]);
    assert_eq!(world.state.failures_in_a_row, 0);
}

#[test]
fn a_worker_that_cannot_run_fails_the_job_before_training_and_its_node_after() {
    let mut world = World::empty(|_| ());
    world.join(1);
    world.worker(1).state = WorkerState::Fatal("no data".into());
    check(&mut world, &["admit n1", "fail: worker on node n1: no data"]);
    let mut world = World::training(2, |_| ());
    world.worker(2).state = WorkerState::Fatal("no memory".into());
    check(
        &mut world,
        &[
            "error on n2 after 10",
            "evict n2: its worker cannot run: no memory",
            "plan 2 [n1] now (failure): lost node n2 (its worker cannot run: no memory)",
        ],
    );
}

#[test]
fn initial_weights_do_not_show_that_a_job_can_train() {
    let (fails, evicts) = ("fail: worker on node n1: bad key", "evict n1: its worker cannot run");
    for (step, generation, furthest, expected) in
        [(0, 0, 0, fails), (0, 1, 0, fails), (7, 0, 7, fails), (7, 0, 8, evicts), (7, 1, 0, evicts)]
    {
        let mut world = World::empty(|_| ());
        let (generation, (stage, files, micro_batches)) =
            (Generation(generation), Default::default());
        let record =
            crate::state::CheckpointRecord { era: Era(1), generation, stage, files, micro_batches };
        world.state.checkpoints.insert(Step(step), record);
        (world.state.committed, world.state.furthest) = (Step(step), Step(furthest));
        world.start(1);
        world.act();
        world.worker(1).state = WorkerState::Fatal("bad key".into());
        let decided = lines(&world.decide());
        let is_decided = decided.iter().any(|line| line.starts_with(expected));
        assert!(is_decided, "{step} {generation} {furthest}: {decided:?}");
    }
}

#[test]
fn a_worker_that_starts_on_another_node_is_not_the_fault_of_the_job() {
    let fatal = WorkerState::Fatal("no GPU".into());
    let outcomes = [
        (WorkerState::Ready, "refuse n2: its worker cannot run"),
        (fatal.clone(), "fail: worker on node n1 (workers on n2 failed too): no GPU"),
    ];
    for (other, expected) in outcomes {
        let mut world = World::empty(|spec| spec.min_nodes = 3);
        for (node, state) in [(1, WorkerState::Starting), (2, fatal.clone())] {
            world.join(node);
            (world.worker(node).state, world.worker(node).address) = (state, None);
        }
        let waiting = |ready| format!("... waiting for nodes: {ready} of at least 3 are ready");
        let undecided = "... waiting to see whether other nodes share the error of n2: no GPU";
        check(&mut world, &["admit n1", "admit n2", undecided]);
        let is_ready = other == WorkerState::Ready;
        world.worker(1).state = other;
        check(&mut world, &[expected, &waiting(0)][..1 + usize::from(is_ready)]);
    }
}

#[test]
fn a_stop_saves_and_stops_and_a_start_goes_on() {
    let mut world = World::training(2, |_| ());
    world.report(2).stop_job = true;
    check(&mut world, &["stop", "plan 2 [n1 n2] at the boundary to save: a stop was requested"]);
    world.seal_members(|_| Position::Open(Step(11)));
    world.act();
    check(&mut world, &[]);
    // A rank lost meanwhile does not keep the others from saving.
    world.kill_worker(2);
    check(&mut world, &["plan 3 [n1] now to save (failure): lost worker 1002 of node n2 (killed)"]);
    world.seal_members(|_| Position::Open(Step(11)));
    world.act();
    save(&mut world, 1, 3, 11, 1);
    check(&mut world, &["assemble 11 of generation 3 from 1 shards"]);
    world.checkpoint(11);
    check(&mut world, &["stopped"]);
    assert_eq!(world.state.phase, Phase::Stopped);
    check(&mut world, &[]);
    // Node 2, which asked for the stop, is not gone yet.
    world.start(1);
    check(&mut world, &[]);
    world.report(2).stop_job = false;
    let restarted = world.act();
    assert_eq!(lines(&restarted)[..2], ["admit n1", "start"]);
}

#[test]
fn a_stop_with_nothing_to_save_stops_at_once() {
    let mut world = World::empty(|spec| spec.min_nodes = 2);
    world.join(1);
    world.follow();
    world.report(1).stop_job = true;
    check(&mut world, &["stop", "stopped"]);
    let mut world = World::training(2, |spec| spec.checkpoints = false);
    world.report(1).stop_job = true;
    world.follow();
    world.seal_members(|_| Position::Open(Step(11)));
    world.act();
    check(&mut world, &["stopped"]);
}

#[test]
fn below_min_nodes_a_stop_saves_what_is_left() {
    let mut world = World::training(2, |spec| spec.min_nodes = 2);
    world.kill_worker(2);
    world.follow();
    assert!(world.members().is_empty(), "one of two waits");
    world.report(1).stop_job = true;
    world.worker(1).sealed = Some(Sealed {
        generation: world.state.generation(),
        position: Position::Open(Step(10)),
        lineage: Some((Era(1), Generation(1))),
        verdict: None,
        shard: Shard::WHOLE,
    });
    check(&mut world, &["stop", "plan 3 [n1] now to save: a stop was requested"]);
    world.seal_members(|_| Position::Open(Step(10)));
    world.follow();
    assert_eq!(world.state.seal.as_ref().map(|seal| seal.restore.step()), Some(Step(10)));
    save(&mut world, 1, 3, 10, 1);
    check(&mut world, &["assemble 10 of generation 3 from 1 shards"]);
    world.checkpoint(10);
    check(&mut world, &["stopped"]);
}

#[test]
fn below_min_nodes_a_stop_does_not_wait_for_what_nobody_holds() {
    let mut world = World::training(2, |spec| spec.min_nodes = 2);
    world.kill_worker(1);
    world.kill_worker(2);
    world.follow();
    for number in [1, 2] {
        world.worker(number).state = WorkerState::Ready;
    }
    world.report(1).stop_job = true;
    check(&mut world, &["stop", "stopped"]);
}

#[test]
fn the_last_nodes_that_leave_save_the_job() {
    let mut world = World::training(2, |_| ());
    world.report(1).leaving = true;
    world.report(2).leaving = true;
    check(
        &mut world,
        &[
            "leave n1",
            "leave n2",
            "stop",
            "plan 2 [n1 n2] at the boundary to save: a stop was requested",
        ],
    );
    world.seal_members(|_| Position::Open(Step(11)));
    world.act();
    save(&mut world, 1, 2, 11, 2);
    save(&mut world, 2, 2, 11, 2);
    check(&mut world, &["assemble 11 of generation 2 from 2 shards"]);
    world.checkpoint(11);
    check(&mut world, &["stopped"]);
}

#[test]
fn who_leaves_after_another_saves_what_it_took_over() {
    let mut world = World::training(2, |_| ());
    world.report(1).leaving = true;
    check(&mut world, &["leave n1", "plan 2 [n2] at the boundary: n1 leaves"]);
    world.seal_members(|_| Position::Open(Step(11)));
    world.follow();
    world.report(2).leaving = true;
    world.follow();
    assert_eq!(world.state.plan.as_ref().map(|plan| plan.purpose), Some(Purpose::SaveAndStop));
    let generation = world.state.generation().0;
    world.seal_members(|_| Position::Open(Step(12)));
    world.follow();
    let ranks = world.members();
    for number in &ranks {
        save(&mut world, *number, generation, 12, ranks.len() as u32);
    }
    world.follow();
    world.checkpoint(12);
    world.follow();
    assert_eq!(world.state.phase, Phase::Stopped);
}

#[test]
fn stop_1_a_leaver_that_is_not_sealed_out_yet_takes_part_in_the_save() {
    let mut world = World::training(2, |_| ());
    world.report(1).leaving = true;
    check(&mut world, &["leave n1", "plan 2 [n2] at the boundary: n1 leaves"]);
    world.report(2).leaving = true;
    let plan = "plan 3 [n1 n2] at the boundary to save: saving instead of resharding";
    check(&mut world, &["leave n2", "stop", plan]);
}

#[test]
fn a_node_that_arrives_keeps_the_job_going() {
    let mut world = World::training(1, |_| ());
    world.report(1).leaving = true;
    world.join(2);
    check(&mut world, &["admit n2", "leave n1", "plan 2 [n1 n2] at the boundary: n1 leaves"]);
    assert_eq!(world.state.phase, Phase::Running);
}

#[test]
fn lg_2_a_failed_save_is_discarded_when_nobody_writes_any_more() {
    let mut world = World::training(3, |_| ());
    let fail = |world: &mut World, number: u64, step: u64| {
        world.worker(number).save_failed = Some(SaveFailed {
            era: Era(1),
            generation: Generation(1),
            step: Step(step),
            rank: number as u32 - 1,
            ranks: 3,
            why: "disk full".into(),
        });
    };
    save(&mut world, 1, 1, 10, 3);
    fail(&mut world, 2, 10);
    check(&mut world, &[]);
    save(&mut world, 3, 1, 10, 3);
    check(&mut world, &["discard 10 of generation 1"]);
    // Of the last one all have to answer too before the job gives up.
    world.step(LAST);
    fail(&mut world, 1, LAST);
    fail(&mut world, 2, LAST);
    check(&mut world, &[]);
    save(&mut world, 3, 1, LAST, 3);
    check(
        &mut world,
        &[
            "fail: the last checkpoint, of step 100, was not saved: disk full",
            "discard 100 of generation 1",
        ],
    );
}

#[test]
fn st_4_a_last_checkpoint_that_turns_out_damaged_after_a_loss_is_saved_again() {
    let mut world = World::training(2, |spec| spec.keep_latest_k = 1);
    world.checkpoint(10);
    world.step(LAST);
    world.checkpoint(LAST);
    world.kill_worker(2);
    world.follow();
    world.seal_members(|_| Position::Open(Step(LAST)));
    world.follow();
    world.view.verified.insert(Step(LAST), Err("a flipped bit".into()));
    check(&mut world, &["distrust 100: a flipped bit"]);
    let plan = "plan 3 [n1] now: the checkpoint of step 100 is damaged, and is saved again";
    check(&mut world, &[plan]);
}

#[test]
fn stop_5_a_new_leader_keeps_a_warned_node_that_it_has_not_heard() {
    let mut world = World::training(2, |_| ());
    world.join(3);
    world.follow();
    let (node, at) = (id(3), world.view.clock);
    let incarnation = world.state.nodes[&node].incarnation;
    world.state.execute(Command::RecordPreemption { node: node.clone(), incarnation, at });
    world.state.execute(Command::Leave { node: node.clone(), incarnation, at });
    world.view.heard.remove(&node);
    world.view.voters = Some(Default::default());
    world.view.leader_since = world.view.now;
    let commands = world.decide().commands;
    assert!(!commands.iter().any(|it| matches!(it, Command::Evict { .. })), "{commands:?}");
}
