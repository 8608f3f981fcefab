//! Fixes the versions that a fleet's nodes install. The package's `_elastic.pins` chooses them.

use std::{fs, path::Path, process::Stdio};

use anyhow::{Context, Result};
use dcp::Dir;
use serde::Deserialize;
use serde_json::json;
use settings::schema::Device;
use startup::python_module;

use super::{Job, SpotArgs, render::fleet_name};
use crate::command::plan::Input;

/// A constraints file of pip, beside `run.sh`.
pub(super) const FILE: &str = "pins.txt";
/// What the engine's fleets installed before they had that file.
const ENGINE_PINS: &str = "torch==2.11.0\n";
const MAX_BYTES: u64 = 1 << 20;
const BLACKWELL: u32 = 100;
const BLACKWELL_ULTRA: u32 = 103;

/// The files that were written before for the same checkpoint folder.
struct Earlier {
    place: String,
    /// `None` for those of 0.5.0.
    pins: Option<String>,
}

#[derive(Deserialize)]
struct Chosen {
    pins: String,
    warnings: Vec<String>,
}

impl Job {
    /// Returns warnings. `imports` are a script's packages, and `folder` is the new fleet's.
    pub(super) fn choose_pins(
        &mut self,
        planned: &Input,
        args: &SpotArgs,
        imports: &[String],
        folder: &Path,
    ) -> Vec<String> {
        let checkpoints = self.config.checkpoint.folder.trim_end_matches('/');
        // A bucket that has not answered would be retried for long.
        let launched = (!planned.data.is_job_unread).then(|| launched(checkpoints)).flatten();
        let mut earlier = launched.or_else(|| written(checkpoints, folder));
        let mut warnings = Vec::new();
        match &mut earlier {
            Some(Earlier { place, pins: None }) if self.runs_python() => warnings.push(format!(
                "the fleet of {place} fixed no versions, so its nodes may have had others than \
                 {FILE} has, which may round differently. If you know them, name them in \
                 requirements.txt"
            )),
            Some(Earlier { pins: pins @ None, .. }) => *pins = Some(ENGINE_PINS.into()),
            // A custom worker links to the libtorch that it was built with.
            None if self.config.elastic.worker_bin.is_some() => {
                let pins = Some(ENGINE_PINS.into());
                earlier = Some(Earlier { place: "elastic.worker_bin".into(), pins });
            }
            None if planned.data.stored.is_some() => warnings.push(format!(
                "{checkpoints} has a job, but no earlier files of its fleet were found. If it began \
                 with other versions than {FILE} has, which may round differently, name them in \
                 requirements.txt. The engine of 0.5.0 had torch==2.11.0"
            )),
            _ => {}
        }
        let (place, earlier) = earlier.map_or((None, None), |it| (Some(it.place), it.pins));
        let on_gpu = self.config.elastic.device != Device::Cpu;
        let oldest_torch = match args.known_gpu() {
            _ if !self.runs_python() => ["2.11", "the engine"],
            _ if !on_gpu => ["2.6", "elastic"],
            // Older wheels have NVRTC 12.8, which cannot compile for it.
            Some(gpu) if gpu.sm == BLACKWELL_ULTRA => ["2.11", "this GPU"],
            Some(gpu) if gpu.sm >= BLACKWELL => ["2.8", "this GPU"],
            // PyPI's torch 2.6 has NCCL 2.21.
            _ => ["2.7", "NCCL 2.26"],
        };
        let request = json!({
            "requirements": self.requirements.as_ref().map(|[here, _]| here),
            "packages": Vec::from_iter(self.packages.iter().filter(|it| !it.starts_with('-'))),
            "imports": imports,
            "has_tilelang": !self.kernels.is_empty(),
            "oldest_torch": oldest_torch,
            "on_gpu": on_gpu,
            "earlier": earlier,
            "earlier_place": place,
            "copied": self.files,
            "secrets": args.secret,
            "release": env!("CARGO_PKG_VERSION"),
        });
        // The engine's fleet can be written without the Python package.
        let chosen = ask(&request).unwrap_or_else(|error| Chosen {
            pins: earlier.unwrap_or_else(|| ENGINE_PINS.into()),
            warnings: vec![format!(
                "this machine's packages and requirements.txt were not read, so check {FILE}: {}",
                common::error::describe(error)
            )],
        });
        self.pins = chosen.pins;
        [warnings, chosen.warnings].concat()
    }
}

fn ask(request: &serde_json::Value) -> Result<Chosen> {
    let mut command = python_module("_elastic.pins");
    let output = command.arg(request.to_string()).stdin(Stdio::null()).output();
    let output = output.context("cannot run Python")?;
    let said = String::from_utf8_lossy(&output.stderr);
    serde_json::from_slice(&output.stdout)
        .ok()
        .with_context(|| said.lines().last().unwrap_or("Python gave no answer").to_owned())
}

/// The latest complete upload of an AWS fleet's `up.sh`. Its name is its time.
fn launched(checkpoints: &str) -> Option<Earlier> {
    let launches = Dir::at(Path::new(&format!("{checkpoints}-fleet/launches"))).ok()?;
    let mut names = launches.list().ok()?;
    names.sort();
    let mut newest_first = names.iter().rev().map(|name| launches.join(name));
    let launch = newest_first.find(|it| it.exists("ready").unwrap_or(false))?;
    let pins = match launch.exists(FILE).ok()? {
        true => Some(String::from_utf8(launch.read(FILE, MAX_BYTES).ok()?).ok()?),
        false => None,
    };
    Some(Earlier { place: launch.path().display().to_string(), pins })
}

/// The newest files of this job in the current folder, in one below it, or in one beside `new`.
fn written(checkpoints: &str, new: &Path) -> Option<Earlier> {
    let name = fleet_name(checkpoints);
    let parents = [Path::new(".")].into_iter().chain(new.parent());
    let folders = parents.flat_map(|parent| fs::read_dir(parent).into_iter().flatten().flatten());
    let folder = (folders.map(|entry| entry.path()).chain([".".into()]))
        .filter(|it| fs::read_to_string(it.join("down.sh")).is_ok_and(|it| it.contains(&name)))
        .max_by_key(|it| fs::metadata(it.join("down.sh")).and_then(|it| it.modified()).ok())?;
    let pins = fs::read_to_string(folder.join(FILE)).ok();
    Some(Earlier { place: folder.display().to_string(), pins })
}
