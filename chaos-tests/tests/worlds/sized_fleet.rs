//! A fleet whose state takes time to move and to save, and an agenda of what happens to it.

use std::{cell::RefCell, rc::Rc, sync::Arc};

use job::activity::Phase;
use layouts::{
    cost::{Costs, Machine, Model, Speeds, USABLE_HOST},
    estimate::GpuOptions,
};
use world::{
    Access, Hardware, Inheritance, Latency, Micros, Nodes, Random, Settings, Volume, World,
};

use crate::{
    Scenario,
    invariants::{self, Limits, Orders},
    layout,
    layouts::llama_8b,
    scripted::{SECOND, endless},
    spot::default_timeouts,
};

/// A machine without a notice vanishes so long after the invariants have heard that it will.
const UNANNOUNCED: Micros = SECOND / 10;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Action {
    /// So many of the running nodes get a notice within `spread`, and are replaced after `absence`.
    /// With a notice of 0 they vanish at once. If `signals`, SIGTERM comes with the notice.
    Wave {
        count: usize,
        notice: Micros,
        spread: Micros,
        signals: bool,
        absence: Micros,
    },
    Warn {
        node: usize,
        notice: Micros,
        signals: bool,
    },
    Vanish(usize),
    Replace(usize),
    Join,
    /// The nodes that start from now on have so many workers.
    Resize(u32),
    /// A node's storage has a fault for so long.
    Break(usize, StorageFault, Micros),
    Repair(usize),
    /// These nodes are cut off from the others for so long.
    Partition(Nodes, Micros),
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum StorageFault {
    Refuses(Access),
    Hangs,
    /// Each request takes so long.
    Slow(Micros),
}

/// A job, its hardware and its agenda.
#[derive(Clone, Debug)]
pub(crate) struct Setup {
    pub(crate) settings: Settings,
    pub(crate) limits: Limits,
    pub(crate) is_bucket: bool,
    /// Whether the workers describe their model and their link, as the engine's do.
    pub(crate) reports_model: bool,
    /// The agenda begins when a rank has applied this step.
    pub(crate) first_step: u64,
    /// The world ends after the last machine is gone, as soon as the state is saved, is lost or
    /// trains on. Otherwise it waits for all replacements and repairs, and for one more step.
    pub(crate) ends_early: bool,
    /// Its times count from then.
    pub(crate) agenda: Vec<(Micros, Action)>,
}

pub(crate) fn one_of<T: Copy>(random: &mut Random, choices: &[T]) -> T {
    random.pick(choices).expect("a choice")
}

impl Setup {
    /// A job with any layout, short steps, a small state and ample memory, in which nothing happens.
    pub(crate) fn new(nodes: usize, random: &mut Random) -> Self {
        let (sharding, mut parallel) = layout(random);
        parallel.layers = 32;
        let is_bucket = random.percent(50);
        let latency = if is_bucket { one_of(random, &[20_000, 100_000, 300_000]) } else { 0 };
        let volume = Volume { transfer: SECOND, save: 4 * SECOND, room: 100 };
        Self {
            settings: Settings { parallel, step_micros: SECOND, ..endless(nodes, sharding) },
            limits: Limits { volume, connect: 0, latency },
            is_bucket,
            reports_model: random.percent(50),
            first_step: 2,
            ends_early: false,
            agenda: Vec::new(),
        }
    }

    pub(crate) fn world(&self, seed: u64) -> World {
        let mut world = World::new(seed, self.settings.clone(), default_timeouts());
        world.peer_copies = true;
        world.set_slots(self.settings.parallel.tensor.max(1));
        world.set_volume(self.limits.volume);
        world.set_exact_length(Phase::Computing, self.settings.step_micros);
        world.set_exact_length(Phase::Connecting, self.limits.connect);
        if self.is_bucket {
            world.use_bucket();
            world.set_latency(None, Latency { typical: self.limits.latency, tail: 0 });
        }
        if self.reports_model {
            world.set_hardware(self.hardware(4.0));
        }
        world
    }

    /// A model on machines whose link and host memory match the volume. A GPU has `gpu_share` times
    /// the size of the state.
    pub(crate) fn hardware(&self, gpu_share: f64) -> Arc<Hardware> {
        let Settings { sharding, parallel, .. } = self.settings;
        let ranks = parallel.tensor.max(1);
        let run = llama_8b(sharding, ranks);
        let state = run.checkpoint_bytes();
        let volume = self.limits.volume;
        // A resharding holds each copy twice, beside the rank's own shard and its staged checkpoint.
        let shares = f64::from(volume.room) / 100.0 + 1.0 / self.settings.nodes as f64;
        let host_bytes = 2.0 * shares * state / USABLE_HOST;
        let machine = Machine::new(ranks, Some((gpu_share * state) as u64), host_bytes as u64);
        let link = state * f64::from(ranks) / (volume.transfer as f64 / 1e6);
        let turns = 64.0 / self.settings.nodes as f64;
        let speeds = Speeds { turn: self.settings.step_micros as f64 / 1e6 / turns, link };
        let model =
            Model { gpu: Some(GpuOptions::default()), turn: Some(speeds.turn), ..Model::new(run) };
        Arc::new(Hardware { costs: Costs::new(model, machine, parallel, None), speeds })
    }

    /// `label` names the guarantee that a needless loss of steps breaks in this world.
    pub(crate) fn scenario(self, seed: u64, label: &'static str) -> Scenario {
        let world = self.world(seed);
        let about = format!("{self:?}");
        let orders =
            Rc::new(RefCell::new(Orders { ends_early: self.ends_early, ..Orders::default() }));
        let invariants = invariants::of_sized_fleet(label, &orders, self.limits);
        let mut fleet = Fleet {
            random: Random::new(seed ^ 0xf1ee7),
            setup: self,
            has_begun: false,
            warned: Vec::new(),
            chosen: Vec::new(),
            orders,
        };
        let faults = Box::new(move |world: &mut World| fleet.turn(world));
        Scenario { world, about, faults, invariants, end: 3_000 * SECOND }
    }
}

struct Fleet {
    random: Random,
    setup: Setup,
    has_begun: bool,
    /// The nodes that have a notice, and whose machines still run.
    warned: Vec<usize>,
    /// The nodes that a wave has hit.
    chosen: Vec<usize>,
    orders: Rc<RefCell<Orders>>,
}

impl Fleet {
    fn turn(&mut self, world: &mut World) -> Option<String> {
        let now = world.now();
        if !self.has_begun {
            self.has_begun = self.is_ready(world);
            if self.has_begun {
                self.setup.agenda.iter_mut().for_each(|(at, _)| *at += now);
            }
            return None;
        }
        // A machine is shut down when its node has exited under a notice.
        let action = match self.warned.iter().find(|node| world.agent(**node).is_none()) {
            Some(node) => Action::Vanish(*node),
            None => {
                let due = self.setup.agenda.iter().position(|(at, _)| *at <= now)?;
                self.setup.agenda.remove(due).1
            }
        };
        let done = self.act(world, action);
        let can_skip = |(_, action): &(Micros, Action)| {
            self.setup.ends_early && matches!(action, Action::Replace(_) | Action::Repair(_))
        };
        self.orders.borrow_mut().is_complete = self.setup.agenda.iter().all(can_skip);
        done
    }

    /// Until the nodes know that they share the folder, a lost quorum needs an operator (LG-3).
    fn is_ready(&self, world: &World) -> bool {
        let knows = |node| world.agent(node).is_some_and(|agent| agent.job().reforming.automatic);
        world.workers().iter().any(|worker| worker.step().0 >= self.setup.first_step)
            && (0..world.nodes()).all(knows)
    }

    fn act(&mut self, world: &mut World, action: Action) -> Option<String> {
        let now = world.now();
        let agenda = &mut self.setup.agenda;
        let mut orders = self.orders.borrow_mut();
        let node = match action {
            Action::Wave { count, notice, spread, signals, absence } => {
                for _ in 0..count {
                    let runs = |node: &usize| world.runs(*node) && !self.chosen.contains(node);
                    let node =
                        self.random.pick(&Vec::from_iter((0..world.nodes()).filter(runs)))?;
                    self.chosen.push(node);
                    let at = now + self.random.range(0, spread);
                    agenda.push((at, Action::Warn { node, notice, signals }));
                    let back = at + notice + absence + self.random.range(0, absence / 2);
                    agenda.push((back, Action::Replace(node)));
                }
                return None;
            }
            Action::Warn { node, notice, signals } => {
                if notice > 0 {
                    world.preempt(node, notice);
                    if signals {
                        world.drain(node);
                    }
                }
                let deadline = now + notice.max(UNANNOUNCED);
                orders.notices.insert(node, (now, deadline));
                agenda.push((deadline, Action::Vanish(node)));
                self.warned.push(node);
                node
            }
            Action::Vanish(node) => {
                self.warned.retain(|other| *other != node);
                agenda.retain(|(_, other)| !matches!(other, Action::Vanish(of) if *of == node));
                world.vanish(node);
                node
            }
            Action::Replace(node) => {
                let takes = Inheritance { name: self.random.percent(50), ..Inheritance::default() };
                world.replace(node, takes);
                world.nodes() - 1
            }
            Action::Resize(slots) => {
                world.set_slots(slots);
                return Some(format!("{action:?}"));
            }
            Action::Join => {
                world.add_node();
                world.nodes() - 1
            }
            Action::Break(node, fault, length) => {
                match fault {
                    StorageFault::Refuses(access) => world.set_access(node, access),
                    StorageFault::Hangs => world.hang_folder(node, now + length),
                    StorageFault::Slow(typical) => {
                        world.set_latency(Some(node), Latency { typical, tail: 0 });
                    }
                }
                // Its slow requests outlast the repair, so no route ever counts on it again.
                if !matches!(fault, StorageFault::Refuses(_)) {
                    orders.stalled_storage.insert(node);
                }
                agenda.push((now + length, Action::Repair(node)));
                node
            }
            Action::Repair(node) => {
                let typical = self.setup.limits.latency;
                world.set_access(node, Access::Works);
                world.set_latency(Some(node), Latency { typical, tail: 0 });
                node
            }
            Action::Partition(side, length) => {
                world.split(side, now + length);
                orders.cut_until = now + length;
                orders.cut_off = side;
                return Some(format!("{action:?}"));
            }
        };
        Some(format!("{action:?}: {}", world.name(node)))
    }
}
