//! A rank's place in a generation: which micro-batches it computes with which
//! part of the model, and with whom it exchanges what.

use std::{collections::BTreeSet, ops::Range, sync::Arc, time::Instant};

use job_types::{Token, shares::Shares};
use layouts::{
    Sharding,
    mesh::{Mesh, Place},
    pipeline::{Schedule, Timeline},
    scatter::{self, Teams, Wave, teams::all_reduce_groups},
    stragglers::Workload,
};
use shards::{Contact, all_reduce::Routes};
use transport::collective::{self, Communicator, Overlapped, Partition, Reduction, groups};

use crate::{
    Device, Error,
    config::Parallelism,
    device::Flat,
    model::{Group, Peers},
    parallel::{
        fsdp::{Round, RoundLimit},
        sharding::Placement,
        tied_weights::Ties,
    },
};

/// Dimensions of [`Mesh::shape`], with the last one split into TP groups and their ranks.
const STAGE: usize = 0;
const REPLICA: usize = 1;
const SHARD: usize = 2;
const CONTEXT: usize = 3;
const BATCH: usize = 4;
const TENSOR: usize = 5;

pub(crate) struct ParallelContext {
    pub(crate) token: Token,
    pub(crate) rank: usize,
    pub(crate) mesh: Mesh,
    pub(crate) place: Place,
    /// Contiguous micro-batches of each data-parallel rank, or of each replica
    /// where a replica's ranks take turns.
    pub(crate) shares: Shares,
    /// The pipelines that compute nothing.
    idle: BTreeSet<u32>,
    pub(crate) rounds: Vec<Round>,
    /// If gradients are reduce-scattered. Until the nodes are known, each rank is one.
    pub(crate) teams: Option<Teams>,
    /// Of the ranks that reduce accumulated gradients, and their routes if there are several.
    replicas: Teams,
    pub(crate) routes: Option<Routes>,
    sharding: Sharding,
    /// See [`crate::keep_weights_gathered`].
    pub(crate) keeps_weights: bool,
    limit: Option<RoundLimit>,
    /// Whether all pipelines have equally many turns.
    pub(crate) uniform: bool,
    schedule: Schedule,
    /// Whether the ranks of a replica take turns.
    pub(crate) strided: bool,
    /// Whether ranks exchange weights and gradients while they compute.
    overlaps: bool,
    /// See [`Placement::with_dense_shards`].
    pub(crate) shards_dense: bool,
    /// See [`Group::factors`].
    batches: usize,
    /// Whether each rank sees the logits of the whole vocabulary.
    whole_logits: bool,
    /// Whether keys and values are handed round.
    rotates: bool,
    /// Units of each of this rank's chunks.
    pub(crate) chunks: Vec<Range<usize>>,
    pub(crate) timeline: Timeline,
    /// With whom it adds up the gradients of tied parameters.
    pub(crate) ties: Ties,
    /// Made by the first collective of the generation.
    groups: Option<Groups>,
}

/// The communicator of each group that is [`wanted`].
type Split = [Option<Box<dyn Communicator>>; 9];

/// The process groups. One that is `None` has the ranks of `data`, or else of the world.
struct Groups {
    /// The ranks over which a stage is sharded, or replicated if it is not sharded.
    data: Option<Box<dyn Communicator>>,
    /// The ranks of `data`, so that gradients and weights travel at the same time.
    reduce_scatter: Option<Box<dyn Communicator>>,
    /// The ranks whose accumulated gradients make up the tree.
    all_reduce: Option<Box<dyn Communicator>>,
    /// The stages of this rank's pipeline.
    pipeline: Option<Box<dyn Communicator>>,
    /// The ranks over which dense parameters are sharded under expert parallelism.
    dense: Option<Box<dyn Communicator>>,
    context: Group,
    tensor: Group,
}

/// A rank's connected process groups, during one call of the engine.
pub(crate) struct Comms<'a> {
    pub(crate) parallel: &'a mut ParallelContext,
    pub(crate) world: &'a mut dyn Communicator,
    pub(crate) deadline: Instant,
}

impl std::fmt::Debug for ParallelContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ParallelContext(rank {} of {}, {:?})", self.rank, self.mesh, self.place)
    }
}

impl ParallelContext {
    pub(crate) fn new(
        token: Token,
        rank: usize,
        mesh: Mesh,
        micro_batches: u32,
        placement: &Placement,
        sharding: Sharding,
        parallelism: &Parallelism,
    ) -> Self {
        let place = mesh.place(rank as u32);
        let strided = sharding.cuts_gradients();
        let workload = Workload::even(mesh, sharding, micro_batches);
        let chunks: Vec<_> = (0..placement.chunks(mesh.stages))
            .map(|chunk| placement.part(mesh.stages, place.stage, chunk))
            .collect();
        // A pipeline of one stage keeps the activations of one micro-batch.
        let schedule = match mesh.stages {
            1 => Schedule::OneForwardOneBackward,
            _ => parallelism.schedule,
        };
        let mut context = Self {
            token,
            rank,
            mesh,
            place,
            shares: workload.shares,
            idle: workload.idle,
            rounds: Vec::new(),
            teams: (strided && mesh.cuts() > 1).then(|| Teams::new(mesh, rank as u32, |rank| rank)),
            replicas: Teams::new(all_reduce_groups(mesh, sharding), rank as u32, |rank| rank),
            routes: None,
            sharding,
            keeps_weights: false,
            limit: None,
            uniform: true,
            schedule,
            strided,
            overlaps: overlaps(mesh, placement, strided),
            shards_dense: placement.shards_dense(),
            batches: placement.layout().batches(),
            whole_logits: parallelism.disable_loss_parallel,
            rotates: parallelism.rotates_context,
            chunks,
            timeline: schedule.timeline(1, 1, 0),
            ties: Ties::new(placement, &mesh, rank as u32),
            groups: None,
        };
        context.deal();
        context
    }

    /// Takes this rank's part of a workload, between two steps.
    pub(crate) fn assign(&mut self, workload: Workload) {
        if (&workload.shares, &workload.idle) != (&self.shares, &self.idle) {
            (self.shares, self.idle) = (workload.shares, workload.idle);
            self.deal();
        }
    }

    /// Takes the node of each rank.
    pub(crate) fn set_nodes<N: PartialEq>(&mut self, node: impl Fn(u32) -> N) {
        let (mesh, rank) = (self.mesh, self.rank as u32);
        self.teams = self.scatters().then(|| Teams::new(mesh, rank, &node));
        self.replicas = Teams::new(all_reduce_groups(mesh, self.sharding), rank, node);
        self.deal();
    }

    /// Makes the all-reduce treat all ranks as those of one node, and contacts its further peers.
    pub(crate) fn flatten_replicas(
        &mut self,
        world: &mut dyn Communicator,
        (device, reduction): (Device, Reduction),
        deadline: Instant,
    ) -> Result<(), Error> {
        let had_hops = self.replicas.hops() > 1;
        let groups = all_reduce_groups(self.mesh, self.sharding);
        let teams = Teams::new(groups, self.rank as u32, |_| ());
        self.replicas = teams.clone();
        self.deal();
        if had_hops && reduction == Reduction::Ordered && world.is_stream_ordered() {
            let mut contact = Contact::<Flat>::new(world.size(), device.torch(), deadline)?;
            contact.all_reduce(self.connect(world, deadline)?.all_reduce(), &teams)?;
            contact.finish(world)?;
        }
        Ok(())
    }

    pub(crate) fn set_limit(&mut self, limit: RoundLimit) {
        self.limit = Some(limit);
        self.deal();
    }

    /// Whether gradients are reduce-scattered during the backward pass.
    pub(crate) fn scatters(&self) -> bool {
        self.teams.is_some()
    }

    /// Deals the micro-batches into rounds.
    fn deal(&mut self) {
        let Self { shares, idle, mesh, .. } = &*self;
        let first = self.place.replica * mesh.shards;
        let active: Vec<_> =
            (0..mesh.shards).filter(|shard| !idle.contains(&(first + shard))).collect();
        let workload = Workload { shares: shares.clone(), idle: idle.clone() };
        let size = self.limit.as_ref().map_or(1, |limit| limit.size(*mesh, &workload));
        let round = |teams: &Teams, waves: &[Wave]| {
            let route = |wave| Arc::new(teams.route(wave, &active, shares.total()));
            let routes: Vec<_> = waves.iter().map(route).collect();
            let micro_batches = routes.iter().flat_map(|route| route.own.clone()).collect();
            Round { micro_batches, routes }
        };
        let single = |index| Round { micro_batches: vec![index], routes: Vec::new() };
        self.rounds = match &self.teams {
            Some(teams) => {
                let rounds = scatter::rounds(self.own(), shares.total(), active.len() as u32, size);
                rounds.iter().map(|waves| round(teams, waves)).collect()
            }
            None => self.own().map(single).collect(),
        };
        self.routes = (self.shares.ranks() > 1).then(|| Routes::new(&self.replicas, &self.shares));
        self.uniform = self.idle.is_empty()
            && (1..self.shares.ranks())
                .all(|at| self.shares.of(at).len() == self.shares.of(0).len());
        self.timeline = self.timeline_of(self.rounds.len() as u32);
    }

    pub(crate) fn timeline_of(&self, rounds: u32) -> Timeline {
        self.schedule.timeline(self.mesh.stages, self.chunks.len() as u32, rounds)
    }

    /// The micro-batches of this rank's pipeline in each round.
    pub(crate) fn turns(&self) -> Vec<Vec<u32>> {
        self.rounds.iter().map(|round| round.micro_batches.clone()).collect()
    }

    /// The contiguous micro-batches that end up in this rank's partial sums.
    pub(crate) fn own(&self) -> Range<u32> {
        let pipeline = self.mesh.pipeline_of(self.rank as u32);
        let index = if self.strided { self.place.replica } else { pipeline };
        self.shares.of(index as usize)
    }

    /// Whether this rank speaks for what all that share its matrices know.
    pub(crate) fn speaks(&self) -> bool {
        self.place.tensor == 0
    }

    /// Whether this rank answers for the data of its pipeline (DATA-1).
    pub(crate) fn answers(&self) -> bool {
        (self.place.stage, self.place.context, self.place.tensor) == (0, 0, 0)
    }

    /// Part of the model of a chunk, and the number of parts.
    pub(crate) fn part(&self, chunk: u32) -> (u32, u32) {
        let Mesh { stages, .. } = self.mesh;
        (chunk * stages + self.place.stage, stages * self.chunks.len() as u32)
    }

    /// Makes the groups, once in a generation: all ranks call it together.
    pub(crate) fn connect<'a>(
        &'a mut self,
        world: &'a mut dyn Communicator,
        deadline: Instant,
    ) -> Result<Comms<'a>, collective::Error> {
        if self.groups.is_none() {
            self.groups = Some(self.groups_of(self.split(world, deadline)?, deadline)?);
        }
        Ok(Comms { parallel: self, world, deadline })
    }

    /// [`Self::connect`], and makes first [`Contact`] with the peers that a step needs.
    pub(crate) fn connect_peers(
        &mut self,
        world: &mut dyn Communicator,
        (device, reduction): (Device, Reduction),
        deadline: Instant,
    ) -> Result<(), Error> {
        if self.groups.is_none() {
            let mut comms = self.split(world, deadline)?;
            if world.is_stream_ordered() {
                let mut contact = Contact::new(world.size(), device.torch(), deadline)?;
                self.contact(&mut contact, &mut comms, world, reduction)?;
                contact.finish(world)?;
            }
            self.groups = Some(self.groups_of(comms, deadline)?);
        }
        Ok(())
    }

    fn contact(
        &self,
        contact: &mut Contact<Flat>,
        comms: &mut Split,
        world: &mut dyn Communicator,
        reduction: Reduction,
    ) -> shards::Result<()> {
        let [data, reduce_scatter, all_reduce, pipeline, context, tensor, dense, inner, outer] =
            comms;
        let data = data.as_mut().map_or(world, |data| data.as_mut());
        if self.mesh.cuts() > 1 {
            contact.all_gather(data)?;
        }
        if let Some(teams) = &self.teams {
            let comm = reduce_scatter.as_mut().map_or(&mut *data, |own| own.as_mut());
            match reduction {
                Reduction::Ordered => contact.reduce_scatter(comm, teams)?,
                Reduction::Fast => contact.sum(comm)?,
            }
        }
        if self.routes.is_some() {
            let comm = all_reduce.as_mut().map_or(data, |own| own.as_mut());
            match reduction {
                Reduction::Ordered => contact.all_reduce(comm, &self.replicas)?,
                Reduction::Fast => contact.sum(comm)?,
            }
        }
        for comm in [context, tensor, inner, outer].into_iter().flatten() {
            contact.sum(comm.as_mut())?;
        }
        if let Some(pipeline) = pipeline {
            contact.neighbors(pipeline.as_mut(), self.chunks.len() > 1)?;
        }
        dense.iter_mut().try_for_each(|dense| contact.neighbors(dense.as_mut(), true))
    }

    fn split(
        &self,
        world: &mut dyn Communicator,
        deadline: Instant,
    ) -> Result<Split, collective::Error> {
        let wanted =
            wanted(self.mesh, self.strided, self.overlaps, self.shards_dense, self.batches);
        let partitions: Vec<_> = wanted.iter().flatten().cloned().collect();
        let made = match partitions.is_empty() {
            true => Vec::new(),
            false => world.split(&partitions, deadline)?,
        };
        let mut made = made.into_iter();
        Ok(wanted.map(|partition| partition.and_then(|_| made.next())))
    }

    fn groups_of(&self, comms: Split, deadline: Instant) -> Result<Groups, collective::Error> {
        let [data, reduce_scatter, all_reduce, pipeline, context, tensor, dense, inner, outer] =
            comms;
        let [context, tensor, inner, outer] =
            [context, tensor, inner, outer].map(|comm| comm.map(|comm| Group::new(comm, deadline)));
        Ok(Groups {
            data: overlapped(data, self.overlaps)?,
            reduce_scatter: overlapped(reduce_scatter, self.overlaps)?,
            all_reduce: overlapped(all_reduce, self.overlaps)?,
            pipeline: overlapped(pipeline, true)?,
            dense: overlapped(dense, true)?,
            context: context.unwrap_or_default(),
            tensor: tensor.unwrap_or_default().with_factors(inner.zip(outer).map(Into::into)),
        })
    }

    /// Leaves the groups.
    pub(crate) fn disconnect(&mut self) {
        self.groups = None;
    }
}

/// The partitions that the world of `mesh` is split into.
pub(crate) fn partitions(mesh: Mesh, placement: &Placement, sharding: Sharding) -> Vec<Partition> {
    let strided = sharding.cuts_gradients();
    let overlaps = overlaps(mesh, placement, strided);
    wanted(mesh, strided, overlaps, placement.shards_dense(), placement.layout().batches())
        .into_iter()
        .flatten()
        .collect()
}

fn overlaps(mesh: Mesh, placement: &Placement, strided: bool) -> bool {
    strided || placement.has_several(mesh.stages)
}

/// The partition of each group that is needed: data, reduce-scatter, all-reduce, pipeline,
/// context, tensor, dense, and the two [factors](Group::factors) of tensor.
fn wanted(
    mesh: Mesh,
    strided: bool,
    overlaps: bool,
    shards_dense: bool,
    batches: usize,
) -> [Option<Partition>; 9] {
    let [stages, replicas, shards, context, tensor] = mesh.shape();
    let shape = [stages, replicas, shards, context, batches, tensor / batches];
    let has_factors = 1 < batches && batches < tensor;
    let data = if mesh.sharded { [SHARD, CONTEXT] } else { [REPLICA, SHARD] };
    let (sums, others) = match (strided, mesh.sharded) {
        (true, _) => (REPLICA, replicas > 1),
        (false, sharded) => (SHARD, sharded && context > 1),
    };
    let data = groups(&shape, &data);
    let overlaps = overlaps && data[0].len() > 1;
    [
        (data.clone(), overlaps || data.len() > 1),
        (data, overlaps && strided),
        (groups(&shape, &[sums]), others),
        (groups(&shape, &[STAGE]), stages > 1),
        (groups(&shape, &[CONTEXT]), context > 1),
        (groups(&shape, &[BATCH, TENSOR]), tensor > 1),
        (groups(&shape, &[SHARD, CONTEXT, BATCH]), shards_dense),
        (groups(&shape, &[TENSOR]), has_factors),
        (groups(&shape, &[BATCH]), has_factors),
    ]
    .map(|(partition, needed)| needed.then_some(partition))
}

impl Comms<'_> {
    /// The tensor- and context-parallel groups.
    pub(crate) fn peers(&self) -> Peers {
        let ParallelContext { groups: Some(groups), rotates, whole_logits, .. } = &*self.parallel
        else {
            return Peers::default();
        };
        let [tensor, context] = [&groups.tensor, &groups.context].map(|g| g.until(self.deadline));
        Peers { tensor, context, rotates: *rotates, whole_logits: *whole_logits }
    }

    /// Whether buckets leave for the peer copies during the backward pass. NCCL needs one order of
    /// operations on all ranks, so each must reduce its buckets at the same points: pipeline stages
    /// do not, nor does a rank without micro-batches. Outside FSDP, context parallelism changes
    /// every bucket afterwards. With dense shards, a portion's ranges are not in bucket order.
    pub(crate) fn copies_overlap(&self) -> bool {
        let Self { parallel, world, .. } = self;
        let (mesh, shares) = (&parallel.mesh, &parallel.shares);
        world.is_stream_ordered()
            && mesh.stages == 1
            && !parallel.shards_dense
            && (parallel.strided || mesh.context == 1)
            && (0..shares.ranks()).all(|rank| !shares.of(rank).is_empty())
    }

    /// For FSDP's weights.
    pub(crate) fn all_gather(&mut self) -> &mut dyn Communicator {
        self.group(|groups| groups.data.as_mut())
    }

    /// For the dense weights under expert parallelism.
    pub(crate) fn all_gather_dense(&mut self) -> &mut dyn Communicator {
        self.group(|groups| groups.dense.as_mut())
    }

    /// For FSDP's gradients.
    pub(crate) fn reduce_scatter(&mut self) -> &mut dyn Communicator {
        self.group(|groups| groups.reduce_scatter.as_mut().or(groups.data.as_mut()))
    }

    /// For accumulated gradients.
    pub(crate) fn all_reduce(&mut self) -> &mut dyn Communicator {
        self.group(|groups| groups.all_reduce.as_mut().or(groups.data.as_mut()))
    }

    /// For activations; its ranks are the stages.
    pub(crate) fn pipeline(&mut self) -> &mut dyn Communicator {
        self.group(|groups| groups.pipeline.as_mut())
    }

    fn group(
        &mut self,
        choose: fn(&mut Groups) -> Option<&mut Box<dyn Communicator>>,
    ) -> &mut dyn Communicator {
        match self.parallel.groups.as_mut().and_then(choose) {
            Some(group) => group.as_mut(),
            None => self.world,
        }
    }
}

/// Gives a host communicator a thread for work that overlaps with compute. NCCL has a stream.
fn overlapped(
    comm: Option<Box<dyn Communicator>>,
    wanted: bool,
) -> Result<Option<Box<dyn Communicator>>, collective::Error> {
    match comm {
        Some(comm) if wanted && comm.size() > 1 && !comm.is_stream_ordered() => {
            Ok(Some(Box::new(Overlapped::new(comm)?)))
        }
        comm => Ok(comm),
    }
}
