//! GEN-2, LIVE-1: a network that is cut never forks a run. One side goes on, the
//! other stops within its lease and comes back when the cut is healed.

use std::{
    collections::BTreeSet,
    path::Path,
    thread::sleep,
    time::{Duration, Instant},
};

use chaos_tests::{
    harness::{Place, Run, Setup, wall_clock},
    proxy::{BOTH, Condition, Network, Plane, Way, Wires},
};

use crate::{LIMIT, fake, quiet};

const NODES: usize = 4;

/// How long a side that has to stop is watched after it should have.
const WATCHED: Duration = Duration::from_millis(1000);

/// Until a cut is noticed: a lease, a suspicion, an election, a broken collective
/// twice over, and as much for a busy machine.
const NOTICE: Duration = Duration::from_secs(30);

/// Who is cut off from the others.
#[derive(Clone, Copy, Debug)]
enum Who {
    /// The leader, alone.
    Leader,
    /// A node that does not lead, alone.
    Follower,
    /// The leader and a voter: with three voters, a majority.
    Majority,
    /// The leader and the node that does not vote: a minority.
    Minority,
}

impl Who {
    fn of(self, run: &Run) -> Option<Vec<usize>> {
        let status = run.status()?;
        let leader = index(status["status"]["leader"].as_str()?)?;
        let voters = status["status"]["voters"].as_array()?;
        let voters: Vec<usize> = voters.iter().filter_map(|name| index(name.as_str()?)).collect();
        let voter = voters.iter().copied().find(|node| *node != leader)?;
        let other = (0..NODES).find(|node| !voters.contains(node))?;
        Some(match self {
            Self::Leader => vec![leader],
            Self::Follower => vec![voter],
            Self::Majority => vec![leader, voter],
            Self::Minority => vec![leader, other],
        })
    }

    /// Whether the group goes on on this side.
    fn goes_on(self) -> bool {
        matches!(self, Self::Majority)
    }
}

fn index(name: &str) -> Option<usize> {
    name.strip_prefix('n')?.parse::<usize>().ok()?.checked_sub(1)
}

fn names(nodes: impl Iterator<Item = usize>) -> Vec<String> {
    nodes.map(|node| format!("n{}", node + 1)).collect()
}

/// A cut of a running group, and what it stops.
struct Cut(&'static str, Who, &'static [Plane], Way);

/// What is between the nodes.
enum Medium {
    Proxy(Network),
    Wires(Wires),
}

impl Medium {
    fn places(&self) -> Vec<Place> {
        match self {
            Self::Proxy(network) => network.places(),
            Self::Wires(wires) => wires.places(),
        }
    }

    fn cut(&self, nodes: &[usize], planes: &[Plane], way: Way) {
        match self {
            Self::Proxy(network) => network.between(planes, nodes, way, Condition::CUT),
            Self::Wires(wires) => wires.plug(nodes, false),
        }
    }

    fn heal(&self, nodes: &[usize]) {
        match self {
            Self::Proxy(network) => network.heal(),
            Self::Wires(wires) => wires.plug(nodes, true),
        }
    }
}

/// One run over a network that is cut again and again; the bits are those of a quiet
/// one.
#[track_caller]
fn check(name: &'static str, medium: impl FnOnce(&Path) -> Medium, cuts: &[Cut]) {
    let expected = quiet();
    let mut network = None;
    // A collective that hangs is given up after this time. Memory that the nodes of
    // one machine share cannot be cut.
    let arguments = ["--elastic.step_timeout_s=3", "--elastic.tensor_transport=tcp"];
    let arguments = arguments.map(str::to_owned).to_vec();
    let setup = Setup { arguments, ..fake(name, NODES as u32, 60) };
    let mut run = Run::start_each(setup, |folder| {
        let medium = medium(folder);
        let places = medium.places();
        network = Some(medium);
        places
    });
    let network = network.expect("it was started");
    for cut in cuts {
        check_cut(&mut run, &network, cut);
    }
    if cuts.iter().any(|cut| cut.2 == TENSORS) {
        let history = run.history();
        let mut stacks = history.of("stacks").filter(|line| line["cause"] == "timed_out");
        assert!(stacks.any(|line| line["native"].to_string().contains("transport::collective")));
    }
    run.hurry();
    let digests = run.finish(LIMIT);
    eprintln!("{name}: {} cuts in {:.1} s", cuts.len(), run.age());
    assert_eq!(&digests, expected, "{name}");
}

/// Cuts, watches who goes on and who stops, heals, and waits until all are back.
#[track_caller]
fn check_cut(run: &mut Run, network: &Medium, Cut(name, who, planes, way): &Cut) {
    run.settle();
    run.wait("a step of all nodes together", NOTICE, |run| {
        let history = run.history();
        let generation = history.generation();
        let steps = history.steps.iter().filter(|line| line.generation == generation);
        (steps.map(|line| &line.node).collect::<BTreeSet<_>>().len() == NODES).then_some(())
    });
    let cut = run.wait("leader and voters", NOTICE, |run| who.of(run));
    let rest = (0..NODES).filter(|node| !cut.contains(node));
    let (inner, outer) = (names(cut.iter().copied()), names(rest));
    let (going, stopping) = if who.goes_on() { (inner, outer) } else { (outer, inner) };

    let failures =
        |run: &Run| run.history().of("planned").filter(|line| line["failure"] == true).count();
    let (at, known, began, clock) = (run.step(), failures(run), Instant::now(), wall_clock());
    network.cut(&cut, planes, *way);
    let control = planes.contains(&Plane::Control);
    // Without the tensors' plane alone nobody is certain who is to blame.
    let alive = if control { going } else { names(0..NODES) };
    let generation = run.history().generation();
    run.wait("a step of those who go on", NOTICE, |run| {
        let history = run.history();
        let newer = history.steps_of(&alive, clock).any(|line| line.generation > generation);
        newer.then_some(())
    });
    let went_on = began.elapsed();
    if control {
        // GEN-2. The simulation checks that they stop within their lease.
        sleep(WATCHED);
        let history = run.history();
        let forked = history.steps_of(&stopping, clock).find(|line| line.generation > generation);
        assert!(forked.is_none(), "GEN-2: {stopping:?} went on: {forked:?}\n{}", run.report());
    }
    let healed = Instant::now();
    network.heal(&cut);
    run.settle();
    eprintln!(
        "{name}: {cut:?} cut off at step {at}, others went on after {:.0} ms, all back {:.0} ms \
         after the cut was healed",
        went_on.as_secs_f64() * 1e3,
        healed.elapsed().as_secs_f64() * 1e3,
    );
    assert!(failures(run) > known, "nobody noticed the cut");
}

fn proxy(folder: &Path) -> Medium {
    Medium::Proxy(Network::start(NODES, folder).expect("loopback addresses"))
}

const CONTROL: &[Plane] = &[Plane::Control];
const TENSORS: &[Plane] = &[Plane::Tensors];

#[test]
fn gen_2_three_go_on_without_one() {
    let cuts = [
        Cut("leader", Who::Leader, &BOTH, Way::Each),
        Cut("tensors", Who::Follower, TENSORS, Way::Each),
    ];
    check("alone", proxy, &cuts);
}

#[test]
#[ignore = "campaign: cuts of one plane or direction"]
fn campaign_gen_2_three_go_on_without_a_mute_or_deaf_one() {
    let cuts = [
        Cut("control", Who::Follower, CONTROL, Way::Each),
        Cut("mute leader", Who::Leader, CONTROL, Way::Outward),
        Cut("deaf follower", Who::Follower, CONTROL, Way::Inward),
        Cut("mute tensors", Who::Follower, TENSORS, Way::Outward),
    ];
    check("alone", proxy, &cuts);
}

#[test]
#[ignore = "campaign: the test with unplugged nodes cuts halves too"]
fn campaign_gen_2_of_two_and_two_the_majority_of_voters_goes_on() {
    let cuts = [
        Cut("halves", Who::Minority, &BOTH, Way::Each),
        Cut("halves of control", Who::Majority, CONTROL, Way::Each),
        Cut("halves of tensors", Who::Majority, TENSORS, Way::Each),
        Cut("mute half", Who::Minority, &BOTH, Way::Outward),
    ];
    check("halves", proxy, &cuts);
}

#[test]
#[ignore = "needs root and network namespaces; `make test` probes for that"]
fn gen_2_unplugged_nodes_come_back() {
    let wires = Wires::start(NODES).expect("network namespaces");
    let cuts = [
        Cut("unplugged leader", Who::Leader, &BOTH, Way::Each),
        Cut("unplugged half", Who::Minority, &BOTH, Way::Each),
    ];
    check("unplug", |_| Medium::Wires(wires), &cuts);
}
