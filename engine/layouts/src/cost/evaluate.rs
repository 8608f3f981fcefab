//! Evaluates one layout on given nodes: its memory, traffic, step time and fault tolerance.

use job_types::shard::Tolerance;

use super::{
    Candidate, Costs, HEADROOM, HOST_COPY, Model, Node, Speeds, USABLE_HOST, machine_ranks, order,
    zone_numbers,
};
use crate::{
    Sharding,
    estimate::{
        Memory, Rates, StepTime, Traffic,
        links::Sites,
        time::Step,
        traffic::{Backend, Purpose, Resharding, Transfers},
        wire::Wire,
    },
    mesh::Mesh,
    peers::{Host, Partners, Policy},
    recompute::Recompute,
};

/// [`Costs::short_length`] is one of so many steps up to the sequence length.
const SHORT_STEPS: u64 = 256;

/// What a layout costs, and what it survives.
#[derive(Debug)]
pub struct Evaluation {
    pub mesh: Mesh,
    /// The given nodes in rank order, by their index.
    pub order: Vec<usize>,
    /// In that order, the peer copies that each node's machine has memory for.
    pub capacities: Vec<u32>,
    /// The most peer copies that a rank holds.
    pub copies: u32,
    pub tolerance: Tolerance,
    /// Whether ZeRO-3 frees a unit's weights after each pass. Under `auto` or LoRA it keeps them,
    /// as ZeRO-2 does, if they fit and that saves traffic.
    pub reshards: bool,
    /// Whether any block recomputes its activations.
    pub recomputes: bool,
    /// The micro-batches of a rank's round, and the extra bytes of memory that a round may take.
    pub round: u32,
    pub round_budget: u64,
    /// A rank's peak on its device: with one micro-batch at a time, and in rounds.
    pub memory: Memory,
    pub peak: Memory,
    /// A rank's bytes of weights and optimizer state, and of their float32 gradient.
    pub state: f64,
    pub gradient: f64,
    /// A rank's host memory while it reshards, without peer copies.
    pub host_memory: f64,
    /// What the busiest rank sends in a step, without peer copies.
    pub traffic: Traffic,
    /// The compute of a step, in multiples of one micro-batch's time ([`Speeds::turn`]).
    pub turns: f64,
    /// The ranks that share the link of the largest node.
    pub on_node: u32,
    step: Step,
    /// Muon's local seconds, and the bytes that it makes a rank send to other nodes.
    muon: [f64; 2],
}

/// One way to run the collectives of a mesh.
struct Schedule<'a> {
    model: Model,
    memory: Memory,
    peak: Memory,
    round: u32,
    round_budget: u64,
    transfers: Transfers<'a>,
}

impl Costs {
    /// Evaluates `mesh` on nodes that together have its ranks. The nodes are first put into the
    /// rank order that the planner gives a new job.
    #[must_use]
    pub fn evaluate(&self, mesh: Mesh, nodes: &[Node]) -> Evaluation {
        let candidates = nodes.iter().map(|of| Candidate {
            ranks: of.ranks,
            zone: of.zone.as_deref(),
            shard: None,
        });
        let order = order(mesh, self.machine.ranks, &Vec::from_iter(candidates));
        let ordered = Vec::from_iter(order.iter().map(|index| nodes[*index].clone()));
        Evaluation { order, ..self.evaluate_in_order(mesh, &ordered) }
    }

    /// [`Self::evaluate`] for nodes that already are in rank order.
    #[must_use]
    pub fn evaluate_in_order(&self, mesh: Mesh, nodes: &[Node]) -> Evaluation {
        let once_per_rank = |at: usize| std::iter::repeat_n(at, nodes[at].ranks as usize);
        let node_of_rank = (0..nodes.len()).flat_map(once_per_rank);
        let sites = Sites { nodes: node_of_rank.collect(), zones: zone_numbers(nodes) };
        let Schedule { model, memory, peak, round, round_budget, mut transfers } =
            self.best_schedule(mesh, &sites);
        let run = &model.run;
        let host_memory = model.host_memory(mesh, &memory);

        let capacity = |(node, ranks): (&Node, u32)| {
            let host_bytes = node.host_bytes / u64::from(ranks);
            model.copy_room(mesh, host_bytes, host_memory).saturating_mul(ranks)
        };
        let capacities = Vec::from_iter(nodes.iter().zip(machine_ranks(nodes)).map(capacity));
        let hosts = Vec::from_iter(sites.nodes.iter().map(|at| nodes[*at].host(capacities[*at])));
        let policy =
            Policy { required: model.requires_copies, ..Policy::new(model.max_copies, Vec::new()) };
        let partners = Partners::place(mesh, &hosts, &policy);
        let owners = |rank| partners.rounds(rank).iter().filter_map(|round| round.owner);
        let copies = (0..mesh.ranks()).map(|rank| owners(rank).count()).max().unwrap_or(0) as u32;
        let gradient = run.float32_shard_bytes(mesh);
        transfers.count(Purpose::Copies, |bytes| {
            for rank in 0..mesh.ranks() {
                owners(rank).for_each(|owner| bytes.send(owner as usize, rank as usize, gradient));
            }
        });

        let mut wire = Wire::new(&transfers, run, mesh, (round, backend(&model)));
        if model.is_script {
            let root_share = run.model.embedding.part(1) / run.model.parameters.max(1) as f64;
            wire.overlap_as_script(root_share);
        }
        let rates = if model.gpu.is_some() {
            self.machine.rates
        } else {
            Rates { nvlink: HOST_COPY, ..Rates::H100 }
        };
        // Turns are those of the configured recomputation, so that the chosen one has a price.
        let (kernels, turns) =
            match model.kernels.as_ref().zip(self.model.turn_at(&self.parallel, &rates)) {
                Some((kernels, turn)) => {
                    let kernels = run.kernel_time(mesh, kernels, &rates);
                    (kernels, kernels.total() / turn)
                }
                None => {
                    // A backward pass counts twice.
                    let [passes, usual] = [run, &self.model.run]
                        .map(|run| if run.recompute == Recompute::Never { 3.0 } else { 4.0 });
                    let turns = f64::from(run.turns(mesh)) * (passes / usual);
                    (StepTime { other_kernels: turns, ..StepTime::default() }, turns)
                }
            };
        let on_node = nodes.iter().map(|node| node.ranks).max().unwrap_or(1);
        let muon = model.muon.filter(|_| model.gpu.is_some());
        Evaluation {
            mesh,
            order: (0..nodes.len()).collect(),
            capacities,
            copies,
            tolerance: partners.tolerance(mesh, &hosts),
            reshards: run.reshards,
            recomputes: run.recompute != Recompute::Never,
            round,
            round_budget,
            memory,
            peak,
            state: model.state(mesh),
            gradient,
            host_memory,
            traffic: transfers.traffic(),
            turns,
            on_node,
            step: Step::new(run, mesh, (kernels, wire), (model.gpu, copies), &rates),
            muon: muon.map_or([0.0; 2], |muon| muon.cost(mesh, (on_node, copies), &rates)),
        }
    }

    /// Whether a rank's device has room for `memory` plus `besides` bytes. Running out of memory
    /// costs a step, so there must be room for one more gradient.
    pub(super) fn has_room(&self, mesh: Mesh, memory: &Memory, besides: f64) -> bool {
        let host = USABLE_HOST * self.machine.host_bytes as f64 - self.model.state(mesh);
        let needs = HEADROOM * memory.total() + self.model.run.float32_shard_bytes(mesh) + besides;
        needs <= self.machine.usable(self.machine.gpu_bytes, host)
    }

    /// Where `auto` recomputes activations, the mean length of sequences up to which a micro-batch
    /// has room to keep them all the same. Fine-tunes skip their padding, so few are full.
    ///
    /// It is 0 if a rank holds several micro-batches at once, or has run out of memory before.
    #[must_use]
    pub fn short_length(&self, layout: &Evaluation) -> u32 {
        let Evaluation { mesh, round, reshards, recomputes, gradient, .. } = *layout;
        let has_one_at_a_time = mesh.stages == 1 && (round <= 1 || mesh.cuts() == 1);
        let may_keep = self.model.auto_recompute && has_one_at_a_time && self.machine.cap.is_none();
        if !recomputes || !may_keep {
            return 0;
        }
        let fits = |length: &u32| {
            let mut model = self.model_on(mesh).with_seq_len(*length);
            for run in model.runs_mut() {
                run.recompute = Recompute::Never;
                run.reshards = reshards;
            }
            // Uneven shares take their further partial sums from the memory that seems spare.
            let uneven = if mesh.degree() > 1 { 2.0 * gradient } else { 0.0 };
            self.has_room(mesh, &model.memory(mesh, 1), uneven)
        };
        let lengths =
            Vec::from_iter((1..SHORT_STEPS).map(|step| {
                (u64::from(self.model.run.seq_len) * step / SHORT_STEPS).max(1) as u32
            }));
        lengths[..lengths.partition_point(fits)].last().copied().unwrap_or(0)
    }

    fn model_on(&self, mesh: Mesh) -> Model {
        let mut model = self.model.clone();
        let batch = (self.micro_batches_on(mesh), self.machine.ranks);
        model.runs_mut().for_each(|run| (run.micro_batches, run.node) = batch);
        model
    }

    /// Keeps the activations instead of recomputing them, if that is allowed and fits. Then keeps
    /// the weights gathered instead of resharding, if that is allowed, fits and sends less.
    fn best_schedule<'a>(&self, mesh: Mesh, sites: &'a Sites) -> Schedule<'a> {
        let mut model = self.model_on(mesh);
        if model.auto_recompute {
            model.runs_mut().for_each(|run| run.recompute = Recompute::Never);
            if !self.has_room(mesh, &model.memory(mesh, 1), 0.0) {
                model.runs_mut().for_each(|run| run.recompute = Recompute::Every(1));
            }
        }
        let may_keep = (model.auto || model.frozen.is_some()) && !model.is_script;
        let has_choice = may_keep && !model.always_reshards && mesh.cuts() > 1;
        let reshards = model.run.sharding == Sharding::Zero3 && model.run.reshards;
        let keeping = (has_choice && reshards).then(|| {
            let mut model = model.clone();
            model.runs_mut().for_each(|run| run.reshards = false);
            model
        });
        let keeping = keeping.filter(|model| self.has_room(mesh, &model.memory(mesh, 1), 0.0));
        let resharding = self.schedule(model, mesh, sites);
        let sent = |schedule: &Schedule| {
            let traffic = schedule.transfers.traffic();
            (traffic.to_other_nodes, traffic.total())
        };
        let keeping = keeping.map(|model| self.schedule(model, mesh, sites));
        keeping.filter(|keeping| sent(keeping) < sent(&resharding)).unwrap_or(resharding)
    }

    fn schedule<'a>(&self, mut model: Model, mesh: Mesh, sites: &'a Sites) -> Schedule<'a> {
        // This is `Some` if a script can keep its weights gathered between passes.
        let kept = model.kept_memory(mesh, &self.machine);
        if kept.is_some() && mesh.cuts() > 1 {
            model.runs_mut().for_each(|run| run.reshards = false);
        }
        let (run, memory, backend) = (&model.run, model.memory(mesh, 1), backend(&model));
        let round_budget = self.machine.round_budget(memory.total());
        let round = match model.max_round {
            // Scripts default to a limit of 1, but it applies only to rounds that interleave.
            ..=1 if kept.is_some() => model.kept_round(mesh, &run.sampled(mesh), u32::MAX),
            ..=1 => 1,
            limit if kept.is_some() => model.kept_round(mesh, &run.sampled(mesh), limit),
            _ => model.round_size(mesh, &run.sampled(mesh), round_budget),
        };
        let peak =
            kept.unwrap_or_else(|| if round > 1 { model.memory(mesh, round) } else { memory });
        let mut transfers = run.transfers(mesh, sites, round, backend);
        if let Some(frozen) = &model.frozen {
            let is_trained = false;
            frozen.run.count_gathers(&mut transfers, mesh, (round, backend), is_trained);
        }
        if let Some(experts) = &model.experts {
            let dense = transfers.traffic();
            let tensor = experts.traffic(run, mesh, dense.tensor);
            transfers.scale_to(&Traffic { tensor, ..dense });
        }
        Schedule { model, memory, peak, round, round_budget, transfers }
    }
}

fn backend(model: &Model) -> Backend {
    let mut backend = Backend::of(model.gpu);
    if model.is_script {
        (backend.fast, backend.resharding) = (false, Resharding::Blocks);
    } else if model.always_reshards {
        backend.resharding = Resharding::Always;
    }
    backend
}

impl Node {
    /// Merges a list with one entry per rank into one entry per node.
    #[must_use]
    pub fn merge(ranks: &[Self]) -> Vec<Self> {
        let node = |ranks: &[Self]| Self {
            ranks: ranks.len() as u32,
            gpu_bytes: ranks.iter().filter_map(|rank| rank.gpu_bytes).min(),
            ..ranks[0].clone()
        };
        ranks.chunk_by(|a, b| a.name == b.name).map(node).collect()
    }

    /// The [`Host`] of each of this node's ranks, if its machine can hold `capacity` peer copies.
    #[must_use]
    pub fn host(&self, capacity: u32) -> Host {
        Host {
            node: self.name.clone(),
            domain: self.zone.clone(),
            machine: self.machine.clone(),
            capacity,
        }
    }
}

impl Evaluation {
    /// The parts of a step's time, with the kernels scaled to take `turn` seconds per micro-batch.
    #[must_use]
    pub fn time(&self, Speeds { turn, link }: Speeds) -> StepTime {
        let factor = self.turns * turn / self.step.kernels.total().max(f64::MIN_POSITIVE);
        let [seconds, bytes] = self.muon;
        let muon = seconds + f64::from(self.on_node) * bytes / link;
        StepTime { muon, ..self.step.time(factor, link) }
    }

    /// The time of a step.
    #[must_use]
    pub fn seconds(&self, speeds: Speeds) -> f64 {
        self.time(speeds).total()
    }

    /// What the busiest node sends to the others in a step, with peer copies.
    #[must_use]
    pub fn bytes_between_nodes(&self) -> f64 {
        self.step.wire.between_nodes
    }

    /// What all nodes together send to other zones in a step.
    #[must_use]
    pub fn bytes_between_zones(&self) -> f64 {
        self.step.wire.between_zones
    }

    /// The host memory of a rank's peer copies: during training, and during a resharding.
    #[must_use]
    pub fn copy_memory(&self) -> [f64; 2] {
        [self.state + self.gradient, 2.0 * self.state].map(|one| one * f64::from(self.copies))
    }

    /// The time of an integrity check, which runs one micro-batch and reduces nothing.
    #[must_use]
    pub fn check_seconds(&self, Speeds { turn, link }: Speeds) -> f64 {
        turn.max(self.step.wire.gathered_per_round() / link)
    }

    /// The time in which each rank validates one micro-batch, of the `turns` that it trains on in a
    /// step. Training one takes as long as `passes` forward passes. Validation has no rounds, so it
    /// gathers the weights each time.
    #[must_use]
    pub fn validation_seconds(&self, speeds: Speeds, turns: u32, passes: f64) -> f64 {
        let (turns, step) = (f64::from(turns.max(1)), &self.step);
        let compute = self.turns * speeds.turn / turns / passes;
        step.wire.forward_alone(compute, turns, (&step.rates, speeds.link))
    }

    /// The share of a step's traffic between nodes that the same sends.
    #[must_use]
    pub fn validation_traffic(&self) -> f64 {
        self.step.wire.gathered_per_round() / 2.0 / self.bytes_between_nodes().max(1.0)
    }

    /// The time in which a node receives its shards and peer copies.
    #[must_use]
    pub fn transfer_seconds(&self, link: f64) -> f64 {
        f64::from(1 + self.copies) * self.state * (f64::from(self.on_node) / link + 1.0 / HOST_COPY)
    }
}
