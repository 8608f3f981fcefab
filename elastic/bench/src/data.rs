//! `elastic bench data`: times `elastic data prepare` against Python's `Tokenizer.encode_batch`.
//!
//! elastic is timed as a whole process, with its writes. Python's time leaves out its start-up, and
//! it writes nothing. Both must produce the same tokens.

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, BufWriter, Read, Write},
    path::{Path, PathBuf},
    process::Command,
    time::Instant,
};

use anyhow::{Context, Result, bail, ensure};
use common::{
    exit::Exit,
    print::{bytes, fail, grouped, print_line},
};
use datasets::{Split, TokenFile};
use nix::sys::resource::{UsageWho, getrusage};
use prepare::MAX_RECORD_BYTES;

use crate::{BenchDataArgs, figures::spread};

const SCRIPT: &str = include_str!("data.py");
const DOCUMENT_BYTES: usize = 4000;

/// Runs the benchmark.
pub fn data(args: &BenchDataArgs) -> Exit {
    if args.tokenizer == Path::new("byte") {
        return fail(
            Exit::Usage,
            &"--tokenizer byte has no Python counterpart: pass a tokenizer.json",
        );
    }
    crate::exit(measure(args))
}

fn measure(args: &BenchDataArgs) -> Result<()> {
    let scratch = common::scratch::Scratch::new().map_err(anyhow::Error::msg)?;
    let [corpus, large, out] = ["a.jsonl", "b.jsonl", "out"].map(|name| scratch.path().join(name));
    let command = |input: &Path| -> Result<Command> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["data", "prepare", "--validation-fraction=0", "--tokenizer"]);
        command.arg(&args.tokenizer).arg("--out").arg(&out).arg(input);
        // With one shard, the header holds the digest of all tokens.
        command.env("ELASTIC_SHARD_TOKENS", u64::MAX.to_string());
        Ok(command)
    };
    let prepare = |input: &Path| -> Result<f64> {
        let mut command = command(input)?;
        let started = Instant::now();
        run(&mut command)?;
        Ok(started.elapsed().as_secs_f64())
    };

    // `getrusage` gives the peak over all child processes so far, so Python must run later.
    for (path, copies) in [(&corpus, 1), (&large, 10)] {
        write_corpus(path, &args.texts, copies)?;
        prepare(path)?;
        let peak = bytes(getrusage(UsageWho::RUSAGE_CHILDREN)?.max_rss() as u64 * 1024);
        print_line(&format!("peak memory {peak} for {} of input", bytes(path.metadata()?.len())));
    }

    // Time the refusal of a record that is valid JSON, but too large.
    let text = io::repeat(b'a').take(2 * MAX_RECORD_BYTES as u64);
    let mut record = b"{\"text\": \"".chain(text).chain(&b"\"}\n"[..]);
    let size = bytes(io::copy(&mut record, &mut File::create(&large)?)?);
    let started = Instant::now();
    let code = command(&large)?.output()?.status.code();
    ensure!(code == Some(Exit::Usage as i32), "an oversized record was not refused for its size");
    print_line(&format!("a record of {size} is refused in {:.2?}", started.elapsed()));

    let (mut ours, mut theirs, mut tokens) = (Vec::new(), Vec::new(), 0);
    for _ in 0..args.rounds {
        ours.push(prepare(&corpus)?);
        let header = *TokenFile::open_split(&out, Split::Train)?.header();
        let printed = run(Command::new(&args.python).args(["-c", SCRIPT]).args([&corpus, &out]))?;
        let seconds = printed.trim().strip_suffix(&hex::encode(header.payload_sha256));
        theirs.push(seconds.context("Python produced different tokens")?.trim().parse()?);
        tokens = header.count;
    }
    let threads = rayon::current_num_threads();
    print_line(&format!("{} identical tokens, on {threads} threads", grouped(tokens)));
    let megabytes = fs::metadata(&corpus)?.len() as f64 / 1e6;
    let [ours, theirs] = [("elastic", ours), ("Python", theirs)].map(|(name, seconds)| {
        let [median, ..] = spread(&seconds);
        print_line(&format!("{name:8}{median:8.2} s{:8.1} MB/s", megabytes / median));
        median
    });
    print_line(&format!("elastic is {:.2} times as fast", theirs / ours));
    Ok(())
}

fn write_corpus(path: &Path, texts: &[PathBuf], copies: usize) -> Result<()> {
    let mut corpus = BufWriter::new(File::create(path)?);
    for text in std::iter::repeat_n(texts, copies).flatten() {
        let context = || format!("cannot read {}", text.display());
        let mut lines = BufReader::new(File::open(text).with_context(context)?);
        while !lines.fill_buf().with_context(context)?.is_empty() {
            let mut document = Vec::new();
            while document.len() < DOCUMENT_BYTES && lines.read_until(b'\n', &mut document)? > 0 {}
            let record = serde_json::json!({"text": String::from_utf8_lossy(&document)});
            writeln!(corpus, "{record}")?;
        }
    }
    Ok(corpus.flush()?)
}

/// The standard output of a command that succeeds.
fn run(command: &mut Command) -> Result<String> {
    let name = command.get_program().display().to_string();
    let output = command.output().with_context(|| name.clone())?;
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        bail!("{name} failed: {}", errors.lines().last().unwrap_or_default());
    }
    Ok(String::from_utf8(output.stdout)?)
}
