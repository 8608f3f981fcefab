//! `elastic bench overhead`: processor time of a job under agents, with votes, leases and
//! asynchronous checkpoints, and of the same steps without.
//!
//! On shared machines a processor becomes faster or slower by half within seconds, and no
//! number of turns evens that out. So the threads that compute run at the same time, each
//! beside its twin on one processor. A step takes twice as long then, in which agents beat
//! twice as often: what the threads need that the twins do not have is measured before, while
//! the job is alone.

use std::{
    fs::File,
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
    sync::mpsc,
};

use anyhow::{Context, Result, anyhow, bail};
use clap::Args;
use common::scratch::Scratch;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde::Serialize;
use settings::Config;
use startup::Resolved;

use super::{
    Failure, Job,
    group::Group,
    median,
    processes::{family, processor_time, share_processor, thread_time, threads},
};

/// Arguments of `elastic bench overhead`.
#[derive(Clone, Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    job: Job,
    /// Nodes, of one rank each.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=64))]
    nodes: u32,
    /// Pairs of a job and the same trainer without fault tolerance.
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pairs: u32,
}

#[derive(Debug, Serialize)]
struct Row {
    /// Seconds of processors for a step in the threads that compute, with fault tolerance and
    /// without, at the same time.
    with: f64,
    without: f64,
    /// What all other threads of the job needed meanwhile, as a part of those that compute.
    others: f64,
}

/// Steps before a measurement, and in it: one checkpoint is saved meanwhile.
const WARM_UP: u64 = 3;
const STEPS: u64 = 20;
/// All keys, but for those that the benchmark sets.
const USES: super::keys::Uses = &[
    "",
    "!training.steps !elastic.min_nodes !lr_scheduler.total_steps !metrics.log_freq \
     !checkpoint.interval checkpoint.interval_minutes !job.dump_folder",
];

impl Row {
    fn percent(&self) -> f64 {
        100.0 * (self.with / self.without * (1.0 + self.others) - 1.0)
    }
}

pub(super) fn run(arguments: &Arguments, overrides: &[String]) -> Result<(), Failure> {
    let Arguments { job, nodes, pairs } = arguments;
    let mut config = job.load(overrides, &[], USES)?;
    // The measurement ends it before that.
    config.training.steps = WARM_UP + 2 * STEPS + 10;
    config.elastic.min_nodes = *nodes;
    config.lr_scheduler.total_steps = None;
    config.checkpoint.interval = STEPS;
    config.metrics.log_freq = 1;
    let mut rows = Vec::new();
    for pair in 1..=*pairs {
        let row = measure(&config, *nodes)?;
        println!(
            "{pair:>3}: {:.4} s of CPU time to compute a step with fault tolerance, {:.4} s \
             without; other threads {:.2} %: {:+.1} % in all",
            row.with,
            row.without,
            100.0 * row.others,
            row.percent()
        );
        rows.push(row);
    }
    println!("median: {:+.1} %", median(rows.iter().map(Row::percent).collect()));
    job.write(&rows)
}

fn measure(config: &Config, nodes: u32) -> Result<Row> {
    let mut twins = Group::ours("elastic", config, nodes as usize, &[])?;
    twins.steps(WARM_UP)?;

    let mut job = Running::start(config, nodes)?;
    job.reach(WARM_UP)?;
    let processes = family(job.child.id());
    let computing = threads(&processes, "device");
    if computing.len() != nodes as usize {
        bail!("{} threads compute for {nodes} nodes", computing.len());
    }
    let now = || (processor_time(&processes), thread_time(&computing));
    let before = now();
    job.reach(WARM_UP + STEPS)?;
    let after = now();
    let (all, own) = (after.0 - before.0, after.1 - before.1);

    for (nth, (thread, twin)) in computing.iter().zip(twins.processes()).enumerate() {
        share_processor(nth, *thread, twin)?;
    }
    twins.steps(1)?;
    let first = job.next()?;
    let (before, twins_before) = (thread_time(&computing), processor_time(&twins.processes()));
    let mut steps = 0;
    while job.reached()? < first + STEPS {
        twins.steps(1)?;
        steps += 1;
    }
    let without = (processor_time(&twins.processes()) - twins_before) / f64::from(steps);
    let last = job.next()?;
    let with = (thread_time(&computing) - before) / (last - first) as f64;
    Ok(Row { with, without, others: all / own - 1.0 })
}

/// A job on this machine, until it is dropped.
struct Running {
    child: Child,
    /// Each step that it says it has done, and the newest that was taken from there.
    steps: mpsc::Receiver<u64>,
    newest: u64,
    folder: Scratch,
}

/// The file with what it says beside its progress.
const SAYS: &str = "stderr";

impl Running {
    fn start(config: &Config, nodes: u32) -> Result<Self> {
        let folder = Scratch::new().map_err(anyhow::Error::msg)?;
        let mut config = config.clone();
        config.job.dump_folder = folder.path().join("job").display().to_string();
        let file = folder.path().join("job.toml");
        std::fs::write(&file, Resolved::from(config).print())?;
        let program = std::env::current_exe()?.with_file_name("elastic");
        let mut command = Command::new(&program);
        command.arg("run").arg(&file).args(["--standalone", &nodes.to_string()]);
        let says = File::create(folder.path().join(SAYS))?;
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(says);
        let child = command.spawn();
        let mut child = child.with_context(|| format!("cannot run {}", program.display()))?;
        let lines = child.stdout.take().context("a child without a standard output")?;
        let (done, steps) = mpsc::channel();
        std::thread::spawn(move || {
            let lines = BufReader::new(lines).lines().map_while(Result::ok);
            lines.filter_map(|line| step_of(&line)).try_for_each(|step| done.send(step))
        });
        Ok(Self { child, steps, newest: 0, folder })
    }

    /// Waits for the end of a step; which it was.
    fn next(&mut self) -> Result<u64> {
        self.reached()?;
        self.newest = self.steps.recv().map_err(|_| self.ended())?;
        Ok(self.newest)
    }

    fn reach(&mut self, step: u64) -> Result<()> {
        while self.newest < step {
            self.next()?;
        }
        Ok(())
    }

    /// The newest step by now.
    fn reached(&mut self) -> Result<u64> {
        loop {
            match self.steps.try_recv() {
                Ok(step) => self.newest = step,
                Err(mpsc::TryRecvError::Empty) => return Ok(self.newest),
                Err(mpsc::TryRecvError::Disconnected) => return Err(self.ended()),
            }
        }
    }

    fn ended(&self) -> anyhow::Error {
        let says = std::fs::read_to_string(self.folder.path().join(SAYS)).unwrap_or_default();
        anyhow!("the job ended: {}", says.trim_end())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // It ends at the next step; what it saves then goes with the folder.
        let _ = kill(Pid::from_raw(self.child.id().cast_signed()), Signal::SIGINT);
        let _ = self.child.wait();
    }
}

/// The step of a line such as `step   90/604  loss …`.
fn step_of(line: &str) -> Option<u64> {
    line.strip_prefix("step")?.trim_start().split_once('/')?.0.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_read_from_progress() {
        assert_eq!(step_of("step    90/604  loss  2.89494  grad_norm  1.3776"), Some(90));
        assert_eq!(step_of("- checkpoint of step 20 committed"), None);
    }
}
