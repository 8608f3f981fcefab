//! One rank of a group of ours: the engine over a mesh, without an agent.

use std::{
    io::Write,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use clap::Args;
use engine::{Device, Engine};
use job_types::{
    Era, Generation, JobId, NodeId, Token,
    shard::{Shard, Source},
    shares::Shares,
};
use layouts::peers::Host;
use settings::Config;
use startup::{cost, machine};
use transport::collective::{AbortHandle, Communicator, Listener, MeshSpec, Solo};
use uuid::Uuid;

use super::group::Seen;
use crate::engine_config::engine_config;

/// Arguments of a rank.
#[derive(Clone, Debug, Args)]
pub(crate) struct Arguments {
    /// The configuration, as JSON.
    config: String,
    rank: usize,
    ranks: u32,
    /// Watch its memory.
    #[arg(long)]
    watch: bool,
    /// Act as a node of its own, with peer copies, integrity checks and rebalancing as configured.
    #[arg(long)]
    resilient: bool,
    /// Send the whole shard to its partner in each step, instead of the gradient.
    #[arg(long)]
    snapshots: bool,
    /// The last rank has no state until it is told to join.
    #[arg(long)]
    joins: bool,
}

/// Longer than any step.
const LIMIT: Duration = Duration::from_secs(600);
/// Larger than any ballot.
const BALLOT: usize = 1 << 20;

pub(super) fn run(arguments: &Arguments) -> Result<()> {
    engine::keep_memory();
    let &Arguments { ref config, rank, ranks, watch, resilient, snapshots, joins } = arguments;
    let config: Config = serde_json::from_str(config)?;
    let (sharding, parallel) = (config.sharding(), config.parallel());
    let mesh = parallel.fit(sharding, ranks, config.micro_batches());
    let mesh = mesh.filter(|mesh| mesh.ranks() == ranks).with_context(|| {
        format!("no mesh of {ranks} ranks: training.global_batch_size is for fewer")
    })?;
    let micro_batches = config.cost(mesh)?.micro_batches;
    let token = Token { job: JobId(Uuid::nil()), era: Era(0), generation: Generation(1) };
    let mut comm = connect(token, rank)?;
    // libtorch is awake after this, and has what it needs without any state.
    engine::canary_digest(Device::Host, settings::schema::ComputePrecision::Float32)?;
    let mut engine = Engine::new(engine_config(&config, micro_batches, None)?)?;
    let shares = Shares::even(micro_batches, mesh.degree());
    let watch = watch.then(Watch::start);
    engine.enter(token, rank, mesh.width(), &shares)?;
    let node = NodeId::new(format!("n{rank}"))?;
    let host = startup::machine::host(&config, node, mesh)?;
    if config.recomputes_automatically() {
        let costs = cost::on_machine(&config, mesh, startup::machine::planned_machine(&config))?;
        let layout = costs.price(mesh);
        engine::recompute_activations(&mut engine, layout.recomputes, costs.short_length(&layout));
    }
    if resilient {
        let deadline = Instant::now() + LIMIT;
        engine.introduce_with(
            &mut *comm,
            &host,
            &startup::machine::peer_policy(&config),
            deadline,
        )?;
    }
    if !joins || rank + 1 < comm.size() {
        engine.try_initialize()?;
    }
    for line in std::io::stdin().lines() {
        let line = line?;
        let count: u64 = match line.trim() {
            "join" => {
                let sources = [Source { rank: 0, shard: Shard::WHOLE }];
                engine
                    .sync(&mut *comm, &sources, &[ranks - 1], Instant::now() + LIMIT)
                    .map(|()| 0)?
            }
            "transfer" => transfer(&mut *comm, 3 * engine.parameter_count()).map(|()| 0)?,
            count => count.parse().with_context(|| line.clone())?,
        };
        let mut update = Duration::ZERO;
        for _ in 0..count {
            let deadline = Instant::now() + LIMIT;
            if snapshots {
                // Makes the copies, which the next call drops again.
                engine.introduce(&mut *comm, &host, deadline)?;
                engine.before_step(&mut *comm, &|| false, deadline)?;
                engine.introduce(&mut *comm, &Host { capacity: 0, ..host.clone() }, deadline)?;
            }
            engine.before_step(&mut *comm, &|| false, deadline)?;
            let ballot = engine.prepare(&mut *comm, &|| false, deadline)?;
            let ballots = comm.all_gather_bytes(&ballot, BALLOT, deadline)?;
            let verdict = engine.tally(&ballots)?;
            let prepared = Instant::now();
            engine.apply(&verdict)?;
            update = prepared.elapsed();
        }
        // Background work must not run in the time of the next group.
        engine::bench::wait_for_peer_copy(&mut engine)?;
        let memory = watch.as_ref().map_or(0, Watch::most);
        say(&Seen { update: update.as_secs_f64(), memory })?;
    }
    Ok(())
}

/// The baseline of a join: the first rank sends one buffer repeatedly, into new memory of the last.
fn transfer(
    comm: &mut dyn Communicator,
    elements: usize,
) -> Result<(), transport::collective::Error> {
    const PIECE: usize = 1 << 20;
    let (last, deadline) = (comm.size() - 1, Instant::now() + LIMIT);
    if comm.rank() == 0 {
        let piece = vec![1.0_f32; PIECE];
        for start in (0..elements).step_by(PIECE) {
            comm.send(last, (&piece[..PIECE.min(elements - start)]).into(), deadline)?;
        }
    } else if comm.rank() == last {
        for piece in vec![0.0_f32; elements].chunks_mut(PIECE) {
            comm.receive(0, piece.into(), deadline)?;
        }
    }
    comm.barrier(deadline)
}

fn say(what: &impl serde::Serialize) -> Result<()> {
    println!("{}", serde_json::to_string(what)?);
    Ok(std::io::stdout().flush()?)
}

/// Says where this rank is, learns where all are, and meets them.
fn connect(token: Token, rank: usize) -> Result<Box<dyn Communicator>> {
    let listener = Listener::bind(([127, 0, 0, 1], 0).into())?;
    say(&listener.local_addr().to_string())?;
    let mut line = String::new();
    std::io::stdin().read_line(&mut line)?;
    let all: Vec<std::net::SocketAddr> =
        serde_json::from_str(&line).with_context(|| line.clone())?;
    if all.len() == 1 {
        return Ok(Box::new(Solo::new(token)));
    }
    // Everybody on this machine could join: it is a benchmark.
    let spec = MeshSpec { token, key: [7; 32], rank, addresses: all };
    let abort = AbortHandle::new()?;
    Ok(Box::new(listener.connect(spec, Instant::now() + LIMIT, &abort)?))
}

/// Looks at the memory of this process all the time.
struct Watch {
    before: u64,
    most: Arc<AtomicU64>,
}

impl Watch {
    fn start() -> Self {
        let most = Arc::new(AtomicU64::new(0));
        let seen = Arc::clone(&most);
        std::thread::spawn(move || {
            loop {
                seen.fetch_max(machine::private(), Ordering::Relaxed);
                std::thread::sleep(Duration::from_millis(1));
            }
        });
        Self { before: machine::private(), most }
    }

    /// Most bytes so far, above those at the start.
    fn most(&self) -> u64 {
        self.most.load(Ordering::Relaxed).saturating_sub(self.before)
    }
}
