//! `fit(shard=True)`: the parameters and their optimizer state are a [`Store`], and Python's hooks
//! ask for a unit's weights when the model reaches it.

mod groups;
mod lockstep;
mod muon;
mod rounds;
mod state;
mod step;
mod strategy;
mod update;

use std::{collections::BTreeSet, ops::Range, sync::Arc, time::Instant};

use actors::worker::Monitor;
use job_types::Step;
use layouts::{
    Sharding,
    mesh::{Deal, Mesh},
    model::{Declaration, Initial, Split},
    scatter::{self, Teams, Wave},
    stragglers::Workload,
};
use pyo3::FromPyObject;
use shards::{
    Cluster, Sharded, Store,
    all_reduce::Routes,
    layout::Layout,
    matrices::Directions,
    placement::{Placement, cuts_within},
};
use transport::collective::{Communicator, Dtype};

use self::{
    groups::Groups,
    lockstep::{Both, Lockstep, Sink, UnitShards},
    rounds::Sizing,
};
pub(crate) use self::{lockstep::Collectives, rounds::RoundTrial, update::Plan};
use crate::{
    block::{Block, Device},
    checkpoint::stored_dtype,
    failure::fatal,
    replica::Replica,
    trainer::Result,
};

/// The indexes into a [`Both`], and into [`state::parts_of`].
const TRAINED: usize = 0;
const FROZEN: usize = 1;

/// Python's `Declared`: a parameter, in the dtype in which the model computes with it.
#[derive(FromPyObject)]
struct Declared {
    name: String,
    unit: usize,
    shape: Vec<usize>,
    dtype: String,
    itemsize: usize,
}

/// Python's `Outline`. The parameters are in the order of their units.
#[derive(FromPyObject)]
pub(crate) struct Outline {
    trained: Vec<Declared>,
    frozen: Vec<Declared>,
    units: usize,
    /// The names of the optimizer's state tensors.
    slots: Vec<String>,
}

pub(crate) struct Shards {
    store: Store<Block, Step>,
    frozen: Vec<Declared>,
    /// Each unit's range of elements in `layouts`.
    units: Both<Vec<Range<usize>>>,
    layouts: Both<Arc<Layout>>,
    /// The dtype in which the trained weights are gathered.
    kind: Dtype,
    sum_kind: Dtype,
    collectives: Collectives,
    mesh: Mesh,
    rank: usize,
    /// Holds [`Groups::control`] from `Trainer::connect` until [`Self::connect_groups`].
    control: Option<Box<dyn Communicator>>,
    teams: Option<Teams>,
    replicas: Option<Replicas>,
    workload: Workload,
    /// The rounds of each step. This rank has at most `round_size` micro-batches in each.
    rounds: Vec<Round>,
    round_size: u32,
    sizing: Sizing,
    /// Python keeps the units gathered, and runs a round's micro-batches one after the other.
    keeps: bool,
    /// This rank's shard of the prepared gradient.
    gradient: Option<(Sharded<Block>, Directions<Block>)>,
    /// The trained parameters that Muon updates, and how this generation gathers them.
    muon: BTreeSet<usize>,
    matrices: Option<shards::matrices::Plan<Block>>,
    copy_threads: usize,
}

/// Micro-batches that share each all-gather and reduce-scatter.
#[derive(Clone)]
struct Round {
    /// For each wave, whether it is sent in the dtype of sums, and this rank's micro-batches.
    waves: Vec<(bool, Range<u32>)>,
    sink: Sink,
}

impl Round {
    fn micro_batches(&self) -> impl Iterator<Item = u32> {
        self.waves.iter().flat_map(|(_, own)| own.clone())
    }
}

/// The ranks that hold the same shard.
struct Replicas {
    comm: Box<dyn Communicator>,
    teams: Teams,
    /// The all-reduce's routes for the current workload.
    routes: Routes,
}

impl Declared {
    fn nbytes(&self) -> usize {
        self.shape.iter().product::<usize>() * self.itemsize
    }

    /// Whether each row is whole 32-bit words. Only then can a frozen parameter be sharded by row.
    fn has_word_rows(&self) -> bool {
        matches!(self.shape[..], [_, .., last] if (last * self.itemsize).is_multiple_of(4))
    }

    /// The shape in 32-bit words, which is how frozen parameters of any dtype are stored.
    fn packed(&self) -> Vec<usize> {
        match &self.shape[..] {
            [outer @ .., last] if self.has_word_rows() => {
                [outer, &[last * self.itemsize / 4]].concat()
            }
            _ => vec![1, self.nbytes().div_ceil(4)],
        }
    }
}

/// A layout of parameters with these shapes, and the elements of each unit in it.
fn lay_out(
    all: &[Declared],
    units: usize,
    shape: fn(&Declared) -> Vec<usize>,
) -> Result<(Arc<Layout>, Vec<Range<usize>>)> {
    let declare =
        |of: &Declared| Declaration::new(&of.name, &shape(of), Split::Rows, Initial::Zeros);
    let layout = Layout::stacked(all.iter().map(declare)).map_err(fatal)?;
    let start = |unit| {
        let first = layout.params().get(all.partition_point(|of| of.unit < unit));
        first.map_or(layout.elements(), |param| param.offset)
    };
    let units = (0..units).map(|unit| start(unit)..start(unit + 1)).collect();
    Ok((Arc::new(layout), units))
}

impl Shards {
    /// Creates the state for a mesh of one rank, until the trainer enters a generation.
    pub(crate) fn new(
        replica: &Replica,
        Outline { trained, frozen, units, slots }: Outline,
        micro_batches: u32,
        (sum_kind, device): (Dtype, Device),
    ) -> Result<Self> {
        frozen.iter().try_for_each(|of| stored_dtype(&of.name, &of.dtype).map(drop))?;
        let both = [
            lay_out(&trained, units, |of| of.shape.clone())?,
            lay_out(&frozen, units, Declared::packed)?,
        ];
        // With a minimum bucket size of 0 and one pipeline chunk, each unit is sharded on its own.
        let [placement, base] = both
            .clone()
            .map(|(layout, units)| Placement::new(layout, units, 0, (1, Deal::default())));
        // Python needs each parameter's offset within its unit, and each unit's length.
        let places = [(&trained, &both[0]), (&frozen, &both[1])].map(|(all, (layout, units))| {
            let params = all.iter().zip(layout.params());
            let offsets = params.map(|(of, param)| param.offset - units[of.unit].start);
            (offsets.collect::<Vec<_>>(), units.iter().map(Range::len).collect::<Vec<_>>())
        });
        let collectives = Collectives::new(replica.device_thread.clone());
        replica.bind(collectives.clone(), places.into())?;
        let slots: Vec<_> = slots.iter().map(String::as_str).collect();
        let is_bfloat16 = trained.iter().all(|of| of.dtype == "bfloat16");
        let mut shards = Self {
            store: Store::fresh(placement.with_base(Some(base)), &slots, [device; 2]),
            kind: if is_bfloat16 { Dtype::Bf16 } else { Dtype::F32 },
            sum_kind,
            frozen,
            layouts: both.clone().map(|(layout, _)| layout),
            units: both.map(|(_, units)| units),
            collectives,
            mesh: Mesh::SOLO,
            rank: 0,
            control: None,
            teams: None,
            replicas: None,
            workload: Workload::even(Mesh::SOLO, Sharding::Zero3, micro_batches),
            rounds: Vec::new(),
            round_size: 1,
            sizing: Sizing::default(),
            keeps: false,
            gradient: None,
            muon: replica.plan_muon()?.into_keys().collect(),
            matrices: None,
            copy_threads: 1,
        };
        shards.start(None, None);
        Ok(shards)
    }

    /// Makes the communicators for weights and gradients. All ranks call it together.
    fn connect_groups(
        &mut self,
        world: &mut dyn Communicator,
        cluster: &Cluster,
        monitor: Option<Monitor>,
        deadline: Instant,
    ) -> shards::Result<()> {
        let node = |rank: u32| &cluster.hosts()[rank as usize].node;
        self.teams = (self.mesh.shards > 1).then(|| Teams::new(self.mesh, self.rank as u32, node));
        let place = (self.mesh, self.store.device());
        let own = (self.control.take(), self.teams.as_ref());
        let across_replicas =
            layouts::scatter::teams::all_reduce_groups(self.mesh, Sharding::Zero3);
        let teams = Teams::new(across_replicas, self.rank as u32, node);
        let (groups, replicas) = groups::connect(world, place, own, &teams, deadline)?;
        self.copy_threads = cluster.copy_threads();
        self.replicas = replicas.map(|comm| {
            let even = Workload::even(self.mesh, Sharding::Zero3, self.workload.shares.total());
            Replicas { comm, routes: Routes::new(&teams, &even.shares), teams }
        });
        self.start(groups, monitor);
        let plan = self.matrices.as_ref().filter(|_| world.is_stream_ordered() && world.size() > 1);
        plan.map_or(Ok(()), |plan| plan.connect_peers(world, deadline))
    }

    /// Sets up the [`Lockstep`], Muon's exchanges and an even workload for the current mesh.
    fn start(&mut self, groups: Option<Groups>, monitor: Option<Monitor>) {
        let shards = |part: usize, unit: usize| {
            let range = self.units[part][unit].clone();
            let splits = cuts_within(&self.layouts[part], &range, self.mesh.shards as usize);
            UnitShards { range, splits: splits.into() }
        };
        let both_parts = |unit| [shards(TRAINED, unit), shards(FROZEN, unit)];
        let units = (0..self.units[TRAINED].len()).map(both_parts).collect();
        let mut lockstep =
            Lockstep::new(groups, units, [self.kind, self.sum_kind], self.store.device());
        lockstep.monitor = monitor;
        *self.collectives.lock() = Some(lockstep);
        let (place, memory) = ((self.mesh, self.rank), (Dtype::Bf16, self.store.device()));
        let has_muon = |param| self.muon.contains(&param);
        self.matrices =
            shards::matrices::Plan::new(has_muon, self.store.placement(), place, memory);
        self.workload = Workload::even(self.mesh, Sharding::Zero3, self.workload.shares.total());
        self.plan_rounds();
    }

    fn replica_share(&self) -> Range<u32> {
        self.workload.shares.of(self.mesh.place(self.rank as u32).replica as usize)
    }

    fn set_round_size(&mut self, size: u32) {
        if std::mem::replace(&mut self.round_size, size) != size {
            self.plan_rounds();
        }
    }

    fn plan_rounds(&mut self) {
        let (total, size) = (self.workload.shares.total(), self.mesh.shards);
        let Some(teams) = &self.teams else {
            let alone = |index| Round { waves: vec![(false, index..index + 1)], sink: Sink::Local };
            self.rounds = self.replica_share().map(alone).collect();
            return;
        };
        let first_rank = self.rank as u32 / size * size;
        let active: Vec<_> =
            (0..size).filter(|at| !self.workload.idle.contains(&(first_rank + at))).collect();
        let round = |waves: &Vec<Wave>| {
            let routes: Vec<_> =
                waves.iter().map(|wave| Arc::new(teams.route(wave, &active, total))).collect();
            let waves = routes.iter().map(|route| (route.is_summed, route.own.clone())).collect();
            Round { waves, sink: Sink::Scatter(routes) }
        };
        let rounds =
            scatter::rounds(self.replica_share(), total, active.len() as u32, self.round_size);
        self.rounds = rounds.iter().map(round).collect();
    }
}
