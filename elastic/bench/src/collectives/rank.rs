//! One rank of the benchmark: its address out, all addresses in, then every
//! operation and size.

use std::{
    io::Write,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use job_types::{Era, Generation, JobId, Token};
use transport::collective::{
    AbortHandle, Buffer, Communicator, Dtype, Error, Gpu, Listener, MeshSpec, Reduction, View,
};
use uuid::Uuid;

use super::{Backend, Op, Row, row, sizes};
use crate::{CollectivesArgs, spelling};

/// Longer than any measurement.
const LIMIT: Duration = Duration::from_secs(120);

/// A size is measured for this long, or so many times as asked for.
const ENOUGH: Duration = Duration::from_secs(4);

pub(super) fn run(args: &CollectivesArgs, rank: usize) -> Result<()> {
    let backend = *args.backends.first().context("a rank without a backend")?;
    let (mut comm, gpu) = connect(backend, rank)?;
    for &op in &args.ops {
        for bytes in sizes(args) {
            let row = measure(&mut *comm, gpu.as_ref(), backend, op, bytes, args.iterations)
                .with_context(|| format!("{} of {bytes} bytes", spelling(op)))?;
            if rank == 0 {
                let line = serde_json::to_string(&row)?;
                println!("{line}");
            }
        }
    }
    Ok(())
}

fn connect(backend: Backend, rank: usize) -> Result<(Box<dyn Communicator>, Option<Gpu>), Error> {
    let listener = Listener::bind(([127, 0, 0, 1], 0).into())?;
    let listener = match backend {
        Backend::Tcp => listener.over_tcp_only(),
        Backend::TcpEncrypted => listener.over_tcp_only().encrypted(),
        _ => listener,
    };
    println!("{}", listener.local_addr());
    let _ = std::io::stdout().flush();
    let addresses = std::io::stdin().lines().map_while(Result::ok);
    let addresses: Vec<_> = addresses.filter_map(|line| line.parse().ok()).collect();
    let token = Token { job: JobId(Uuid::nil()), era: Era(0), generation: Generation(1) };
    // Everybody on this machine could join: it is a benchmark.
    let spec = MeshSpec { token, key: [7; 32], rank, addresses };
    let mesh = listener.connect(spec, Instant::now() + LIMIT, &AbortHandle::new()?)?;
    if backend == Backend::Nccl {
        let gpu = Gpu::open(rank as u32)?;
        let mesh = gpu.connect_with(mesh, Reduction::Fast, Instant::now() + LIMIT)?;
        return Ok((Box::new(mesh), Some(gpu)));
    }
    Ok((Box::new(mesh), None))
}

/// The median over rounds of the slowest rank's time, and the wrong elements of
/// all ranks after one round.
fn measure(
    comm: &mut dyn Communicator,
    gpu: Option<&Gpu>,
    backend: Backend,
    op: Op,
    bytes: usize,
    iterations: usize,
) -> Result<Row, Error> {
    let deadline = || Instant::now() + LIMIT;
    let elements = bytes / 4;
    let zeros = || match gpu {
        Some(gpu) => gpu.zeros(Dtype::F32, elements),
        None => Ok(Buffer::ordinary(Dtype::F32, elements)),
    };
    let (mut buffer, mut other) = (zeros()?, zeros()?);
    // The sums of these values are exact.
    let own = vec![(comm.rank() + 1) as f32; elements];
    buffer.write(&own)?;
    op.run(comm, &mut buffer, &mut other, deadline())?;
    comm.synchronize(deadline())?;
    let mut results = [(); 2].map(|()| vec![0.0_f32; elements]);
    buffer.read(&mut results[0])?;
    other.read(&mut results[1])?;
    let [one, two] = results.each_ref().map(View::from);
    let wrong = op.wrong(comm, one, two) as u64;
    drop(results);
    let began = Instant::now();
    let mut times = Vec::new();
    loop {
        // Sums of sums would overflow, and that is slow on some processors.
        buffer.write(&own)?;
        comm.barrier(deadline())?;
        let start = Instant::now();
        op.run(comm, &mut buffer, &mut other, deadline())?;
        comm.synchronize(deadline())?;
        let took = start.elapsed().as_nanos() as u64;
        // Rank 0 says when it is enough, for everybody.
        let last = times.len() + 1 >= iterations || (began.elapsed() > ENOUGH && times.len() > 3);
        let said = [took.to_le_bytes(), u64::from(last).to_le_bytes(), wrong.to_le_bytes()];
        let all = comm.all_gather_bytes(said.as_flattened(), 24, deadline())?;
        let number = |rank: usize, at: usize| {
            let word = all[rank].as_chunks::<8>().0.get(at).copied().unwrap_or_default();
            u64::from_le_bytes(word)
        };
        times.push((0..all.len()).map(|rank| number(rank, 0)).max().unwrap_or(took));
        if number(0, 1) == 1 {
            let micros: Vec<f64> = times.iter().map(|&nanos| nanos as f64 / 1e3).collect();
            let wrong = (0..all.len()).map(|rank| number(rank, 2)).sum::<u64>() as usize;
            return Ok(row(op, backend, comm.size(), bytes, &micros, wrong));
        }
    }
}
