//! PyTorch's Gloo, measured the same way for comparison.

use std::{
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};

use super::{Backend, Op, Row, row, sizes};
use crate::CollectivesArgs;

const SCRIPT: &str = include_str!("gloo.py");

/// Runs the script, which starts the ranks; each line it prints is bytes and the
/// microseconds of each all-reduce.
pub(super) fn measure(python: &Path, args: &CollectivesArgs, ranks: usize) -> Result<Vec<Row>> {
    if !args.ops.contains(&Op::AllReduce) && !args.ops.contains(&Op::AllReduceTree) {
        return Ok(Vec::new());
    }
    let name = python.display();
    let sizes: Vec<String> = sizes(args).map(|size| size.to_string()).collect();
    let output = Command::new(python)
        .args(["-c", SCRIPT, &ranks.to_string(), &args.iterations.to_string()])
        .args(sizes)
        .env("OMP_NUM_THREADS", "1")
        .stderr(Stdio::inherit())
        .output()
        .with_context(|| name.to_string())?;
    ensure!(output.status.success(), "{name} exited with {}; is torch installed?", output.status);
    let text = String::from_utf8_lossy(&output.stdout);
    let parse = |line: &str| {
        let (bytes, micros) = line.split_once(' ')?;
        let micros: Vec<f64> =
            micros.split(' ').map(|word| word.parse().ok()).collect::<Option<_>>()?;
        Some(row(Op::AllReduce, Backend::Gloo, ranks, bytes.parse().ok()?, &micros, 0))
    };
    text.lines().map(|line| parse(line).with_context(|| format!("{name} printed {line}"))).collect()
}
