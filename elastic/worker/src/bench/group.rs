//! Processes that compute steps together when they are told to.
//!
//! Each greets with a line and is told all greetings; after that a line is a number of
//! steps, and the answer is what the rank saw.

use std::{
    io::{BufRead, BufReader, Lines, Write},
    process::{Child, ChildStdout, Command, Stdio},
    time::Instant,
};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use settings::Config;

/// They end with this.
pub(super) struct Group {
    pub(super) name: String,
    /// What the ranks said when they began.
    pub(super) greetings: Vec<String>,
    ranks: Vec<Rank>,
}

struct Rank {
    child: Child,
    answers: Lines<BufReader<ChildStdout>>,
}

/// What a rank saw of some steps.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Seen {
    /// Seconds of the optimizer in the last of them.
    pub(super) update: f64,
    /// Most bytes of memory, above what there was before the state; 0 unless asked for.
    pub(super) memory: u64,
}

impl Group {
    /// Starts the ranks.
    pub(super) fn start(
        name: impl Into<String>,
        commands: impl IntoIterator<Item = Command>,
    ) -> Result<Self> {
        let ranks = commands.into_iter().map(Rank::start).collect::<Result<Vec<_>, _>>()?;
        let mut group = Self { name: name.into(), greetings: Vec::new(), ranks };
        group.greetings = group.answers()?;
        group.tell(&serde_json::to_string(&group.greetings)?)?;
        Ok(group)
    }

    /// A group of ours, on a configuration.
    pub(super) fn ours(
        name: impl Into<String>,
        config: &Config,
        ranks: usize,
        flags: &[&str],
    ) -> Result<Self> {
        let program = std::env::current_exe()?;
        let config = serde_json::to_string(config)?;
        let command = |rank: usize| {
            let mut command = Command::new(&program);
            command.args(["bench", "rank", &config, &rank.to_string(), &ranks.to_string()]);
            command.args(flags);
            // As agents start their workers.
            command.env("OMP_NUM_THREADS", "1").env("OMP_WAIT_POLICY", "PASSIVE");
            command
        };
        Self::start(name, (0..ranks).map(command))
    }

    /// Seconds that all ranks need for some steps, and what each saw.
    pub(super) fn steps(&mut self, count: u64) -> Result<(f64, Vec<Seen>)> {
        self.run(&count.to_string())
    }

    /// The same for any command.
    pub(super) fn run(&mut self, command: &str) -> Result<(f64, Vec<Seen>)> {
        let started = Instant::now();
        self.tell(command)?;
        let seen = self.answers()?;
        Ok((started.elapsed().as_secs_f64(), seen))
    }

    /// The largest peak resident set of a rank, in bytes.
    pub(super) fn peak_memory(&self) -> u64 {
        let kib = |pid| -> Option<u64> {
            let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
            status.split_once("VmHWM:")?.1.split_whitespace().next()?.parse().ok()
        };
        self.processes().into_iter().filter_map(kib).max().unwrap_or(0) * 1024
    }

    /// The processes.
    pub(super) fn processes(&self) -> Vec<u32> {
        self.ranks.iter().map(|rank| rank.child.id()).collect()
    }

    fn tell(&mut self, line: &str) -> Result<()> {
        for rank in &mut self.ranks {
            let told = rank.child.stdin.as_mut().map(|commands| writeln!(commands, "{line}"));
            told.transpose().with_context(|| format!("a rank of {} ended", self.name))?;
        }
        Ok(())
    }

    fn answers<T: DeserializeOwned>(&mut self) -> Result<Vec<T>> {
        let name = &self.name;
        let answer = |rank: &mut Rank| {
            let line = rank.answers.next();
            let line = line.with_context(|| format!("a rank of {name} ended: see above"))??;
            serde_json::from_str(&line).with_context(|| format!("{name} said {line}"))
        };
        self.ranks.iter_mut().map(answer).collect()
    }
}

impl Rank {
    fn start(mut command: Command) -> Result<Self> {
        let program = command.get_program().to_owned();
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = child.with_context(|| format!("cannot run {}", program.display()))?;
        let answers = child.stdout.take().context("a child without a standard output")?;
        Ok(Self { child, answers: BufReader::new(answers).lines() })
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        // The end of its input is the end of a rank's work; of all, since they may wait for
        // each other.
        self.ranks.iter_mut().for_each(|rank| rank.child.stdin = None);
        for rank in &mut self.ranks {
            let _ = rank.child.wait();
        }
    }
}
