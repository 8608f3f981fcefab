//! `elastic bench checkpoint`: saving, loading and resharding a state beside
//! PyTorch and beside what the folder itself can do, in one run. Within a round
//! they take turns, so that what changes on the machine changes for all; the
//! figures are medians over the rounds. Digests and checksums are included, and
//! so is waiting until the bytes are on the disk.

mod memory;
mod ours;
mod python;
mod raw;
mod table;

use std::path::Path;

use anyhow::{Context, Result};
use common::{exit::Exit, print::print};

use crate::{CheckpointArgs, write_file};
use ours::State;
use python::Python;
use table::{Figures, Place};

/// The threads of each of PyTorch's saves, whether it computes checksums, and its name.
const TORCH_SAVES: [(u32, bool, &str); 4] = [
    (1, false, "torch save, 1 thread, no CRC"),
    (2, false, "torch save, 2 threads, no CRC"),
    (1, true, "torch save, 1 thread"),
    (2, true, "torch save, 2 threads"),
];

/// Runs the benchmark.
pub fn checkpoint(args: &CheckpointArgs) -> Exit {
    crate::exit(measure(args))
}

fn measure(args: &CheckpointArgs) -> Result<()> {
    let state = State::new(args.size)?;
    let mut places = Vec::new();
    for dir in &args.dir {
        let figures = rounds(args, &state, dir)?;
        print(&table::text(&figures, args.size, args.rounds));
        places.push(figures);
    }
    if let Some(path) = &args.json {
        let json = serde_json::to_string_pretty(&places)? + "\n";
        write_file(path, json).map_err(anyhow::Error::msg)?;
    }
    Ok(())
}

/// All rounds in one folder.
fn rounds(args: &CheckpointArgs, state: &State, dir: &Path) -> Result<Place> {
    let folder = common::scratch::Scratch::within(dir).map_err(anyhow::Error::msg)?;
    let at = |name: &str| folder.path().join(name);
    let start = |world: u32| {
        let python = args.python.as_deref();
        python.map(|python| Python::start(python, folder.path(), world, state)).transpose()
    };
    let mut single = start(1)?;
    let background = ours::Background::start(state)?;
    let mut figures = Figures::default();
    let progress = |round: u32, what: &str| {
        eprintln!("elastic: {}: round {} of {}, {what}", dir.display(), round + 1, args.rounds);
    };
    for round in 0..args.rounds {
        progress(round, "save and load");
        figures.add("raw write", raw::write(&at("raw"), &state.bytes)?);
        figures.add("save", ours::save(state, &at("ours"))?);
        figures.add("raw read", raw::read(&at("ours"))?);
        figures.add("load", ours::reshard(state, &at("ours"), /* ranks */ 1)?.0);
        figures.add("async", background.save(state, &at("async"))?);
        remove(&at("async"))?;
        if let Some(python) = &mut single {
            for (threads, crc, name) in TORCH_SAVES {
                remove(&at("theirs"))?;
                figures.add(name, python.save(&at("theirs"), threads, crc)?);
            }
            figures.add("torch load", python.load(&at("theirs"))?);
            for (cached, name) in [(false, "torch async"), (true, "torch async, cached")] {
                figures.add(name, python.save_async(&at("async"), cached)?);
                remove(&at("async"))?;
            }
        }
        ["raw", "ours", "theirs"].iter().try_for_each(|name| remove(&at(name)))?;
    }
    drop((single, background));
    for (saved, wanted, name) in [(4, 2, "reshard 4 to 2"), (2, 3, "reshard 2 to 3")] {
        ours::save_ranks(state, &at("sharded"), saved)?;
        let mut group = start(wanted)?;
        for round in 0..args.rounds {
            progress(round, name);
            let (seconds, ratio) = ours::reshard(state, &at("sharded"), wanted)?;
            figures.add(name, seconds);
            figures.read_ratio = figures.read_ratio.max(ratio);
            figures.add(&format!("{name}, raw read"), raw::read(&at("sharded"))?);
            if let Some(group) = &mut group {
                figures.add(&format!("torch {name}"), group.load(&at("sharded"))?);
            }
        }
        remove(&at("sharded"))?;
    }
    figures.extra_memory = memory::extra(|| ours::save(state, &at("ours")).map(|_| ()))?;
    Ok(Place::new(dir, state.bytes.len() as u64, figures))
}

fn remove(path: &Path) -> Result<()> {
    match std::fs::remove_dir_all(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        result => result.with_context(|| format!("cannot remove {}", path.display())),
    }
}
