//! What must hold in every world, whatever goes wrong: one promise a file.

mod alert_1;
mod ckpt_1;
mod cmd_1;
mod data_1;
mod excuses;
mod gen_1;
mod gen_2;
mod gn_4;
mod gray_1;
mod gray_3;
mod heal_1;
mod live_1;
mod live_3;
mod live_4;
mod newest;
mod obs_1;
mod obs_3;
mod res_1;
mod res_3;
mod routes;
mod save_1;
mod step_1;
mod stop_1;
mod stop_2;
mod stop_3;
mod stop_5;
mod store_1;
mod store_2;
mod store_3;
mod store_5;
mod trained;
mod uploads;
mod val_1;

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use world::{Micros, Nodes, Seen, World};

use crate::{chronicle::Chronicle, scripted::SECOND};
pub(crate) use excuses::{Excuse, too_frequent};
pub(crate) use gray_3::Loss;
pub(crate) use routes::Limits;

/// A promise, watched in a running world.
pub(crate) trait Invariant {
    /// Its label in docs/internals/protocol.md.
    fn label(&self) -> &'static str;

    /// Something happened; an error says how that breaks the promise.
    fn see(&mut self, world: &World, chronicle: &Chronicle, seen: &Seen) -> Result<(), String>;

    /// Time passes.
    fn watch(&mut self, _: &World) -> Result<(), String> {
        Ok(())
    }

    /// The job is finished.
    fn end(&mut self, _: &World, _: &Chronicle) -> Result<(), String> {
        Ok(())
    }

    /// Whether the world has shown all that it can, so that its job need not finish.
    fn is_settled(&self, _: &World) -> bool {
        false
    }

    /// Why it has let the job lose steps.
    fn excuses(&self) -> BTreeSet<Excuse> {
        BTreeSet::new()
    }
}

pub(crate) fn safety() -> Vec<Box<dyn Invariant>> {
    vec![
        Box::new(gen_1::OneGenerationCommits),
        Box::new(gn_4::PreviousGenerationIsOver),
        Box::<res_1::ErasContinueTheLedger>::default(),
        Box::new(step_1::OneStateForAll),
        Box::new(heal_1::OnlyCommittedStateIsGiven),
        Box::new(data_1::EachStepOnce),
        Box::<obs_1::OneHistory>::default(),
        Box::new(ckpt_1::CheckpointsAreWhatTheySay),
    ]
}

/// For any world that has yet to take its first step. Turns its alerts on.
pub(crate) fn alerts(world: &mut World) -> Box<dyn Invariant> {
    world.enable_alerts();
    Box::new(alert_1::StallsAreReported::new(&world.timeouts()))
}

/// For a world after [`World::enable_commands`].
pub(crate) fn commands() -> Box<dyn Invariant> {
    Box::<cmd_1::EveryCheckpointGetsItsCommand>::default()
}

/// For a world whose faults end at `quiet`.
pub(crate) fn of_storm(quiet: Micros) -> Vec<Box<dyn Invariant>> {
    let mut all = safety();
    all.push(Box::<gen_2::NoFork>::default());
    all.push(Box::new(live_1::StepsGoOn::new(quiet)));
    all
}

/// For a world with gray faults that end at `quiet`, with or without real kills.
pub(crate) fn of_gray_world(quiet: Micros, kills: bool, starves: bool) -> Vec<Box<dyn Invariant>> {
    let mut all: Vec<Box<dyn Invariant>> = vec![Box::<gray_1::OnlyDeathsLoseSteps>::default()];
    if !kills {
        all.push(Box::new(gray_1::NoProcessExits));
    }
    all.extend(safety());
    all.push(Box::new(if starves {
        gen_2::NoFork::ignoring_leases()
    } else {
        gen_2::NoFork::default()
    }));
    all.push(Box::new(store_1::EndsWithItsCheckpoint));
    all.push(Box::new(live_1::StepsGoOn::new(quiet)));
    all
}

/// For a world with long steps, whose only faults are short pauses.
pub(crate) fn of_short_pauses() -> Vec<Box<dyn Invariant>> {
    let mut all = safety();
    all.push(Box::new(gray_1::NoProcessExits));
    all.push(Box::new(gray_3::NoStepIsAbandoned));
    all
}

/// For a world with long steps and one loss, at the time that `lost_at` will hold.
pub(crate) fn of_one_loss(
    loss: Loss,
    lost_at: &Rc<Cell<Option<Micros>>>,
) -> Vec<Box<dyn Invariant>> {
    let mut all = safety();
    all.push(Box::<gray_1::OnlyDeathsLoseSteps>::default());
    all.push(Box::new(gray_3::OneMeshChange::new(loss, lost_at)));
    all
}

/// What was done to a spot fleet, as far as the invariants need to know.
#[derive(Default)]
pub(crate) struct Orders {
    /// The time of the latest fault, replacement or command.
    pub(crate) disturbed: Micros,
    /// The time of the latest death of a node.
    pub(crate) death: Micros,
    /// The same, counting nodes whose notice has run out.
    pub(crate) vanished: Micros,
    /// The node that has accepted `elastic stop`, until the job stops.
    pub(crate) stop: Option<usize>,
    /// The end of the latest partition.
    pub(crate) cut_until: Micros,
    /// The nodes that it has cut off, in a world with a single partition.
    pub(crate) cut_off: Nodes,
    /// When each warned node got its notice, and its deadline.
    pub(crate) notices: BTreeMap<usize, (Micros, Micros)>,
    /// The nodes whose storage hangs or is very slow.
    pub(crate) stalled_storage: BTreeSet<usize>,
    /// The world need not wait for any further fault or replacement.
    pub(crate) is_complete: bool,
    /// Nor need it wait for the next step, once the state is saved or lost.
    pub(crate) ends_early: bool,
}

pub(crate) fn of_spot_fleet(orders: &Rc<RefCell<Orders>>) -> Vec<Box<dyn Invariant>> {
    let mut all = safety();
    all.push(Box::<gen_2::NoFork>::default());
    all.push(Box::new(stop_2::StateIsSaved::new(orders)));
    all.push(Box::new(live_4::PausesAreBounded::new(orders)));
    all
}

/// For a fleet whose nodes have their own views of the storage. No request takes longer than
/// `latency`, but for a rare tail.
pub(crate) fn of_storage_views(
    orders: &Rc<RefCell<Orders>>,
    latency: Micros,
    save_every: u64,
) -> Vec<Box<dyn Invariant>> {
    let bound = 25 * SECOND + 40 * latency;
    let mut all = safety();
    all.push(Box::<gen_2::NoFork>::default());
    all.push(Box::new(store_2::WritersSave::new(orders, bound, latency > 0, save_every)));
    all.push(Box::new(store_3::NoOlderGroupTakesOver::new(4 * SECOND + 10 * latency)));
    all.push(Box::new(store_5::NoIdleGroupDisplacesState::new(orders, bound)));
    all.push(Box::new(res_3::NoWaitInVain::new(orders, bound)));
    all
}

/// For a fleet whose state has a size. `label` names the guarantee that a needless loss breaks.
pub(crate) fn of_sized_fleet(
    label: &'static str,
    orders: &Rc<RefCell<Orders>>,
    limits: Limits,
) -> Vec<Box<dyn Invariant>> {
    let bound = 10 * SECOND + 40 * limits.latency;
    let mut all = safety();
    all.push(Box::new(stop_3::NoStepIsLostInVain::new(label, orders, limits)));
    all.push(Box::new(stop_5::UploadsAreFinished::new(orders, limits)));
    all.push(Box::new(store_5::NoIdleGroupDisplacesState::new(orders, bound)));
    all.push(Box::<save_1::NoUploadIsInVain>::default());
    all.push(Box::<obs_3::LossesAreReported>::default());
    all
}

/// For a world in which only storage fails, and nodes leave or stop gracefully.
pub(crate) fn of_failing_storage() -> Vec<Box<dyn Invariant>> {
    let mut all = safety();
    all.push(Box::new(live_3::SlowIsNotDead::default()));
    all.push(Box::new(stop_1::NoStepIsLost::new(Micros::MAX)));
    all.push(Box::new(store_1::EndsWithItsCheckpoint));
    all
}

/// `notice` is the time that a node has to leave, in a world without failures.
pub(crate) fn of_long_world(notice: Option<Micros>) -> Vec<Box<dyn Invariant>> {
    let mut all = safety();
    all.push(Box::new(live_3::SlowIsNotDead::default()));
    all.push(Box::new(val_1::EveryValidationIsReported));
    if let Some(notice) = notice {
        all.push(Box::new(stop_1::NoStepIsLost::new(notice)));
    }
    all
}
