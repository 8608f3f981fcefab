//! `elastic bench collectives`.

use std::path::PathBuf;

use anyhow::{Result, anyhow, bail};
use clap::Args;
use serde::{Deserialize, Serialize};

/// An operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[value(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum Op {
    /// Every rank receives the sum over all ranks.
    AllReduce,
    /// Every rank receives one shard of the sum.
    ReduceScatter,
    /// Every rank receives all shards.
    AllGather,
    /// Every rank receives one rank's buffer.
    Broadcast,
    /// Every rank sends one shard to every rank.
    AllToAll,
    /// Point-to-point transfers around a ring.
    SendReceive,
    /// The all-reduce in fixed tree order that DDP and HSDP use for gradients.
    AllReduceTree,
}

/// Where the elements lie and how they travel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Backend {
    /// Shared memory.
    #[value(alias = "shm-copy")]
    Shm,
    /// TCP, over loopback.
    Tcp,
    /// TCP, encrypted.
    TcpEncrypted,
    /// NCCL, a GPU for each rank.
    Nccl,
    /// PyTorch's Gloo, with --python.
    Gloo,
}

/// Arguments of `elastic bench collectives`.
#[derive(Clone, Debug, Args)]
pub struct CollectivesArgs {
    /// Smallest buffer; K, M and G are powers of 1024.
    #[arg(short, long, value_name = "BYTES", default_value = "4", value_parser = size)]
    pub begin: usize,
    /// Largest buffer.
    #[arg(short, long, value_name = "BYTES", default_value = "128M", value_parser = size)]
    pub end: usize,
    /// Multiplication factor between buffer sizes.
    #[arg(short, long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(2..=1024))]
    pub factor: u32,
    /// World sizes to measure, with one process per rank.
    #[arg(short = 'n', visible_short_alias = 'g', long, value_name = "N,...", default_value = "2,4",
        value_delimiter = ',', value_parser = ranks)]
    pub ranks: Vec<usize>,
    /// Iterations per size (fewer for slow ones). The median is reported.
    #[arg(short, long, value_name = "N", default_value_t = 50)]
    pub iterations: usize,
    /// Backends to measure.
    #[arg(
        long,
        value_name = "NAME,...",
        default_value = "shm,tcp,nccl,gloo",
        value_delimiter = ',',
        value_enum
    )]
    pub backends: Vec<Backend>,
    /// Collectives to measure.
    #[arg(
        long,
        value_name = "NAME,...",
        default_value = "all_reduce,all_reduce_tree",
        value_delimiter = ',',
        value_enum
    )]
    pub ops: Vec<Op>,
    /// Python interpreter with torch, to measure Gloo in the same run.
    #[arg(long, value_name = "FILE")]
    pub python: Option<PathBuf>,
    /// Write the results to this JSON file.
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Which rank this process is; addresses come on its input.
    #[arg(long, hide = true)]
    pub rank: Option<usize>,
}

/// A number of bytes: `8`, `64K`, `128M`.
fn size(text: &str) -> Result<usize> {
    let (digits, unit) = match text.strip_suffix(['K', 'M', 'G', 'k', 'm', 'g']) {
        Some(digits) => (digits, text.bytes().last().unwrap_or_default().to_ascii_uppercase()),
        None => (text, b'B'),
    };
    let shift = match unit {
        b'K' => 10,
        b'M' => 20,
        b'G' => 30,
        _ => 0,
    };
    let number: usize = digits.parse().map_err(|_| anyhow!("{text} is not a size in bytes"))?;
    match number.checked_mul(1 << shift) {
        Some(bytes @ 4..) if bytes <= 1 << 34 => Ok(bytes),
        _ => bail!("{text} is not between 4 and 16G"),
    }
}

fn ranks(text: &str) -> Result<usize> {
    match text.parse() {
        Ok(ranks @ 1..=64) => Ok(ranks),
        _ => bail!("{text} is not a number of ranks from 1 to 64"),
    }
}
