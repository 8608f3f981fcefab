//! TRAJ-1 with the real engine: workers, agents, both, leaders and disks are lost,
//! fall silent or leave while a Llama trains, and its bits are those of an
//! undisturbed run. PyTorch finds them in the last checkpoint.

use std::collections::BTreeMap;

use chaos_tests::harness::{Digests, Fault, Random, Run, Setup, send};
use nix::sys::signal::Signal::SIGTERM;

use crate::{LIMIT, ONE_LAYER, pytorch, quietly, real, recovery::Frozen};

/// At the pace of the faults, these last for over a minute.
const STEPS: u64 = 300;

/// The smallest steps that still split unevenly over three nodes.
fn small(name: &'static str, nodes: u32, steps: u64) -> Setup {
    let arguments = ONE_LAYER.map(String::from).into();
    Setup { arguments, steps, micro_batches: 4, checkpoint_interval: 25, ..real(name, nodes) }
}

fn quiet() -> Digests {
    Run::reference(small("real-long-quiet", 1, STEPS), LIMIT)
}

#[test]
fn traj_1_another_seed_shows_in_the_engine() {
    let [one, other] = [42, 43].map(|seed| quietly(Setup { seed, ..small("real-seed", 1, 12) }));
    assert_ne!((&one.weights, &one.losses), (&other.weights, &other.losses));
}

#[test]
#[ignore = "trains for a minute"]
fn campaign_traj_1_a_dozen_kills_do_not_show_in_the_engine() {
    use Fault::{Agent, Both, Fresh, Leader, Pair, Worker};
    let mut faults =
        [Worker, Worker, Agent, Agent, Both, Both, Leader, Leader, Fresh, Fresh, Fresh, Pair];
    let mut random = Random::seeded();
    random.shuffle(&mut faults);
    let mut run = Run::start_paced(small("real-dozen", 4, STEPS));
    run.wait_step(1, LIMIT);
    let mut kills = BTreeMap::new();
    for fault in faults {
        // Two lost ranks of three leave a step to one alone.
        run.settle_mesh(if fault == Pair { 4 } else { 3 });
        if fault == Fresh {
            run.settle_voters();
        }
        run.inject(fault, &mut random);
        *kills.entry(format!("{fault:?}")).or_insert(0) += 1;
    }
    let at = run.step();
    let digests = run.finish(LIMIT);
    let history = run.history();
    eprintln!(
        "real-dozen: {kills:?} by step {at} of {STEPS}, {:.1} s, tiers {:?}, {} steps computed again",
        run.age(),
        history.tiers_counted(),
        history.redone()
    );
    assert!(at < STEPS, "the last kill came after the last step");
    history.check_shared();
    assert!(history.shares_seen(3).contains(&vec![2, 1, 1]), "uneven shares at three nodes");
    assert_eq!(digests, quiet());
    pytorch::check_digests(&run, &digests, &pytorch::READERS);
}

#[test]
#[ignore = "long: `make test-all` runs it"]
fn campaign_traj_1_neither_silence_nor_leaving_shows_in_the_engine() {
    let mut run = Run::start_paced(small("real-silence", 4, STEPS));
    run.wait_for_all_nodes();
    run.settle_voters();
    let silent = [Frozen::worker(&mut run, "n2"), Frozen::agent(&mut run, "n3")];
    silent.into_iter().for_each(Frozen::thaw);
    run.settle_mesh(4);
    assert!(send(run.agent("n4"), SIGTERM), "n4 runs");
    run.wait("plan without n4", LIMIT, |run| {
        let history = run.history();
        let last = history.of("planned").last()?;
        (last["failure"] == false && last["mesh"].as_array()?.len() == 3).then_some(())
    });
    assert!(run.step() < STEPS, "it left after the last step");
    assert_eq!(run.finish(LIMIT), quiet());
    run.check_accounting();
}
