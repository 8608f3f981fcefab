//! What goes wrong, and when: storms with quiet spells between them, out of the seed.

use job::state::JobState;
use world::{Cut, Micros, Random, World, nodes};

pub(crate) struct Faults {
    random: Random,
    next: Micros,
    until: Micros,
}

const MILLI: Micros = 1_000;
const SECOND: Micros = 1_000_000;

impl Faults {
    pub(crate) fn new(seed: u64, until: Micros) -> Self {
        Self { random: Random::new(seed ^ 0x5eed), next: 2 * SECOND, until }
    }

    /// Does what is due. Returns what that was.
    pub(crate) fn turn(&mut self, world: &mut World) -> Option<String> {
        if world.now() < self.next {
            return None;
        }
        if self.next >= self.until {
            self.next = Micros::MAX;
            world.heal();
            return Some("nothing goes wrong any more".into());
        }
        let pause = match self.random.percent(40) {
            true => self.random.range(10, 300),
            false => self.random.range(500, 3_000),
        };
        self.next = (world.now() + pause * MILLI).min(self.until);
        let running: Vec<usize> = (0..world.nodes()).filter(|node| world.runs(*node)).collect();
        let node = self.random.pick(&running)?;
        self.one(world, node)
    }

    fn one(&mut self, world: &mut World, node: usize) -> Option<String> {
        let name = world.name(node).clone();
        let until = world.now() + self.random.range(100, 3_000) * MILLI;
        let long = world.now() + self.random.range(50, 7_000) * MILLI;
        let span = |until: Micros| format!("until {} ms", until / MILLI);
        Some(match self.random.range(0, 99) {
            0..=15 => {
                world.kill_worker(node);
                format!("the worker of {name} is killed")
            }
            16..=27 => self.kill(world, node),
            28..=34 => {
                let leader = self.random.pick(&world.leaders())?;
                self.kill(world, leader)
            }
            35..=42 => {
                world.stop_agent(node, until);
                format!("{name} is stopped {}", span(until))
            }
            43..=50 => {
                world.stop_worker(node, until);
                format!("the worker of {name} is stopped {}", span(until))
            }
            51..=57 => {
                let other = self.random.range(0, world.nodes() as u64 - 1) as usize;
                let (from, to) = (nodes([node]), nodes([other]));
                world.cut(Cut { from, to, until: long, tensors_only: true });
                format!("no tensors from {name} to {} {}", world.name(other), span(long))
            }
            58..=66 => {
                let side = self.side(world);
                world.split(side, long);
                format!("{side:b} is cut off {}", span(long))
            }
            67..=71 => {
                let (from, to) = (self.side(world), self.side(world));
                world.cut(Cut { from, to, until: long, tensors_only: false });
                format!("nothing from {from:b} to {to:b} {}", span(long))
            }
            72..=75 if world.nodes() < 100 => {
                world.add_node();
                "a node is added".into()
            }
            76..=79 => {
                let staying = (0..world.nodes()).filter(|node| world.stays(*node)).count();
                let min_nodes = world.state().map_or(0, |state| state.spec.min_nodes as usize);
                (staying > min_nodes + 2).then(|| world.drain(node))?;
                format!("{name} is drained")
            }
            80..=82 => {
                let ahead = self.random.percent(50);
                world.jump_clock(node, if ahead { HOUR } else { -HOUR });
                format!("the clock of {name} jumps")
            }
            83..=87 => {
                // Not one that was just verified to be restored.
                let state = world.state().filter(|state| state.is_sealed())?;
                let step = *state.checkpoints.keys().next_back()?;
                (step < state.spec.total_steps).then_some(())?;
                world.damage_checkpoint(step.0).then(|| format!("checkpoint {step} is damaged"))?
            }
            88..=90 => {
                let members = members(world);
                members.iter().for_each(|node| world.kill_agent(*node, false));
                "every node of the generation is killed".into()
            }
            91..=94 => self.orphans(world)?,
            95 => {
                world.stop_job(node);
                format!("{name} is told to stop the job")
            }
            96..=97 => {
                world.slow_folder(long);
                format!("the checkpoint folder is slow {}", span(long))
            }
            98 => {
                world.fill_folder(long);
                format!("the checkpoint folder is full {}", span(long))
            }
            _ => {
                world.fill_disk(node, long);
                format!("the disk of {name} is full {}", span(long))
            }
        })
    }

    fn kill(&mut self, world: &mut World, node: usize) -> String {
        let loses_disk = self.random.percent(15) && may_lose_disks(world, &[node]);
        world.kill_agent(node, loses_disk);
        let how = if loses_disk { " with its disk" } else { "" };
        format!("{} is killed{how}", world.name(node))
    }

    /// Most nodes lose their disks at once, and the rest is cut into two halves.
    fn orphans(&mut self, world: &mut World) -> Option<String> {
        may_lose_disks(world, &[]).then_some(())?;
        let left = world.nodes().div_ceil(2).max(2);
        let mut gone: Vec<usize> = (0..world.nodes()).collect();
        for _ in 0..left {
            let one = self.random.range(0, gone.len() as u64 - 1) as usize;
            gone.remove(one);
        }
        may_lose_disks(world, &gone).then_some(())?;
        gone.iter().for_each(|node| world.kill_agent(*node, true));
        // Long enough for both halves to form a group, at the same time if they can.
        let until = world.now() + self.random.range(3, 9) * SECOND;
        let side = self.side(world);
        world.split(side, until);
        world.slow_folder(until);
        Some(format!("{gone:?} are destroyed, {side:b} is cut off, the folder is slow"))
    }

    fn side(&mut self, world: &World) -> world::Nodes {
        nodes((0..world.nodes()).filter(|_| self.random.percent(50)))
    }
}

const HOUR: i64 = 3_600 * SECOND as i64;

/// Before all nodes are known to share the folder, a person has to help (LG-3), and so
/// where those that know it are lost before the group is formed again.
fn may_lose_disks(world: &World, gone: &[usize]) -> bool {
    let automatic = world.state().is_some_and(|state| state.reforming.automatic);
    let knows =
        |(node, with): (usize, bool)| with && world.is_member(node) && !gone.contains(&node);
    automatic && world.with_quorum().into_iter().enumerate().any(knows)
}

fn members(world: &World) -> Vec<usize> {
    let plan = |state: &JobState| {
        let members = state.plan.iter().flat_map(|plan| &plan.members);
        members.map(|member| member.worker.node.clone()).collect::<Vec<_>>()
    };
    let names = world.state().map(plan).unwrap_or_default();
    (0..world.nodes()).filter(|node| names.contains(world.name(*node))).collect()
}
