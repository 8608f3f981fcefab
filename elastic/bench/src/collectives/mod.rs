//! `elastic bench collectives`: how fast tensors are summed and moved, in the
//! columns of nccl-tests, beside what the machine could do at best.
//!
//! Every rank is a process. Bandwidths are decimal GB/s: *algbw* is bytes over
//! time, and *busbw* is that times what an ideal algorithm would move for each
//! byte, so that it can be compared with the hardware's limit at any number of
//! ranks (<https://github.com/NVIDIA/nccl-tests/blob/master/doc/PERFORMANCE.md>).

pub(crate) mod args;
mod gloo;
mod limits;
mod op;
mod rank;

use std::{
    io::{BufRead, BufReader, Write},
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result, bail, ensure};
use common::{error::describe, exit::Exit};
use serde::{Deserialize, Serialize};
use transport::collective::{Gpu, Libraries};

use super::{print, spelling};
use crate::{
    CollectivesArgs,
    collectives::args::{Backend, Op},
    figures::spread,
};

/// One measurement.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Row {
    op: Op,
    backend: String,
    ranks: usize,
    bytes: usize,
    median_us: f64,
    min_us: f64,
    max_us: f64,
    algbw_gbps: f64,
    busbw_gbps: f64,
    /// Elements that were not the expected ones.
    wrong: usize,
    /// What memory alone would take: the buffers read and written once, at the speed of
    /// copies. Small ones stay in caches, which are faster. None on GPUs.
    limit_us: Option<f64>,
    /// That as a part of the median.
    limit_share: Option<f64>,
}

/// Runs the benchmark, or one rank of it.
pub fn collectives(args: &CollectivesArgs) -> Exit {
    crate::exit(match args.rank {
        Some(rank) => rank::run(args, rank),
        None => measure(args),
    })
}

fn measure(args: &CollectivesArgs) -> Result<()> {
    let limits = limits::measure();
    print(&limits.text());
    let mut rows = Vec::new();
    for &ranks in &args.ranks {
        for &backend in &args.backends {
            let possible = if backend == Backend::Nccl { has_gpus(ranks) } else { Ok(()) };
            if let Err(why) = possible.map_err(describe) {
                print(&format!("# nccl over {ranks} ranks is not measured: {why}\n"));
                continue;
            }
            let mut measured = match (backend, &args.python) {
                (Backend::Gloo, Some(python)) => gloo::measure(python, args, ranks)?,
                (Backend::Gloo, None) => continue,
                _ => group(args, backend, ranks)?,
            };
            if backend != Backend::Nccl {
                for row in &mut measured {
                    let limit = limits.micros(row.op.touches(ranks) * row.bytes as f64);
                    (row.limit_us, row.limit_share) = (Some(limit), Some(limit / row.median_us));
                }
            }
            print(&table(backend, ranks, &measured));
            rows.extend(measured);
        }
    }
    if let Some(path) = &args.json {
        let text = serde_json::to_string_pretty(&rows)?;
        std::fs::write(path, text + "\n").with_context(|| path.display().to_string())?;
    }
    match rows.iter().map(|row| row.wrong).sum::<usize>() {
        0 => Ok(()),
        wrong => bail!("{wrong} elements were wrong"),
    }
}

fn has_gpus(ranks: usize) -> Result<()> {
    let gpus = Gpu::count(&Libraries::default())?;
    ensure!(gpus as usize >= ranks, "this machine has {gpus} of {ranks} GPUs");
    Ok(())
}

/// Sizes from the first to the last, in bytes.
fn sizes(args: &CollectivesArgs) -> impl Iterator<Item = usize> {
    let factor = args.factor as usize;
    let next = move |size: &usize| size.checked_mul(factor);
    let end = args.end;
    std::iter::successors(Some(args.begin), next).take_while(move |size| *size <= end)
}

/// Runs all ranks of one backend; rank 0 says what it measured.
fn group(args: &CollectivesArgs, backend: Backend, ranks: usize) -> Result<Vec<Row>> {
    let program = std::env::current_exe()?;
    let spawn = |rank: usize| {
        let mut command = Command::new(&program);
        command.args(["bench", "collectives", "--rank", &rank.to_string()]);
        command.args(["--ranks", &ranks.to_string(), "--backends", &spelling(backend)]);
        command.args(["--begin", &args.begin.to_string(), "--end", &args.end.to_string()]);
        command.args(["--factor", &args.factor.to_string()]);
        command.args(["--iterations", &args.iterations.to_string()]);
        for op in &args.ops {
            command.args(["--ops", &spelling(*op)]);
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        command.spawn().with_context(|| program.display().to_string())
    };
    let mut children = Children((0..ranks).map(spawn).collect::<Result<_, _>>()?);
    let mut lines = Vec::new();
    let mut addresses = String::new();
    for child in &mut children.0 {
        let out = child.stdout.take().context("a rank without output")?;
        let mut out = BufReader::new(out);
        let mut line = String::new();
        out.read_line(&mut line)?;
        addresses += &line;
        lines.push(out);
    }
    for child in &mut children.0 {
        let mut input = child.stdin.take().context("a rank without input")?;
        input.write_all(addresses.as_bytes()).context("a rank ended")?;
    }
    let mut rows = Vec::new();
    for line in lines.swap_remove(0).lines() {
        let line = line?;
        rows.push(serde_json::from_str(&line).context(line)?);
    }
    for child in &mut children.0 {
        let status = child.wait()?;
        ensure!(status.success(), "a rank of {} ended with {status}", spelling(backend));
    }
    Ok(rows)
}

/// Killed unless they ended.
struct Children(Vec<Child>);

impl Drop for Children {
    fn drop(&mut self) {
        for child in &mut self.0 {
            // Both fail for a process that has been waited for.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// `micros` has the time of each iteration.
fn row(op: Op, backend: Backend, ranks: usize, bytes: usize, micros: &[f64], wrong: usize) -> Row {
    let [median_us, min_us, max_us] = spread(micros);
    let algbw_gbps = bytes as f64 / median_us / 1e3;
    let busbw_gbps = algbw_gbps * op.bus_factor(ranks);
    let backend = spelling(backend);
    let (limit_us, limit_share) = (None, None);
    Row {
        op,
        backend,
        ranks,
        bytes,
        median_us,
        min_us,
        max_us,
        algbw_gbps,
        busbw_gbps,
        wrong,
        limit_us,
        limit_share,
    }
}

fn table(backend: Backend, ranks: usize, rows: &[Row]) -> String {
    let mut text = format!("# {} over {ranks} ranks\n", spelling(backend));
    text += "#       size         count    type              op      time     algbw     busbw  \
             #wrong     limit  reached       min       max\n";
    text += "#        (B)    (elements)                             (us)    (GB/s)    (GB/s)  \
             \x20           (us)               (us)      (us)\n";
    for row in rows {
        let Row { op, bytes, median_us, algbw_gbps, busbw_gbps, wrong, .. } = row;
        let (count, op) = (bytes / 4, spelling(*op));
        text += &format!(
            "{bytes:>12}  {count:>12}     f32  {op:>16}  {median_us:>8.1}  {algbw_gbps:>8.3}  \
             {busbw_gbps:>8.3}  {wrong:>6}"
        );
        if let (Some(limit), Some(share)) = (row.limit_us, row.limit_share) {
            text += &format!("  {limit:>8.1}  {share:>7.2}");
        } else {
            text += &format!("  {:>8}  {:>7}", "-", "-");
        }
        text += &format!("  {:>8.1}  {:>8.1}\n", row.min_us, row.max_us);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bandwidths_are_those_of_nccl_tests() {
        let row = row(Op::AllReduce, Backend::Tcp, 4, 1 << 20, &[3000.0, 900.0, 1000.0], 0);
        assert!((row.algbw_gbps - 1.048_576).abs() < 1e-9, "{row:?}");
        assert!((row.busbw_gbps - 1.572_864).abs() < 1e-9, "{row:?}");
        let table = table(Backend::Tcp, 4, &[row]);
        assert!(table.contains("all_reduce    1000.0     1.049     1.573"), "{table}");
        assert!(table.ends_with("     900.0    3000.0\n"), "{table}");
    }
}
