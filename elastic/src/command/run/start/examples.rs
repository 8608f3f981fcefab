//! `--print-examples`: prepares a fine-tuning job's data as a run does, and prints it.

use std::path::Path;

use anyhow::anyhow;
use common::{console, exit::Exit, print::print_line};
use datasets::mixture;
use startup::{Context, Resolved};

use super::stages;
use crate::{cli::RunArgs, command::ExitError};

pub(crate) fn print(args: &RunArgs, count: usize) -> Result<Exit, ExitError> {
    let (fresh, hardware) = (args.fresh, args.hardware());
    let context = Context { fresh, trains: true, is_dry_run: true, hardware, ..Context::default() };
    let mut resolved = Resolved::load_for(args.config.as_deref(), &args.keys(), context)
        .map_err(ExitError::usage)?;
    resolved.notes.iter().for_each(|note| console::err(&format!("elastic: note: {note}")));
    let show =
        |folder: &Path| prepare::examples::show(folder, count).map_err(|error| anyhow!("{error}"));
    if resolved.config.is_trainer_script() {
        show(Path::new(&resolved.config.training.dataset_path))?;
        return Ok(Exit::Finished);
    }
    if !resolved.config.sft.enable || resolved.config.is_script() {
        return Err(ExitError::usage(anyhow!(
            "--print-examples needs a fine-tuning job: use `elastic finetune`, or set sft.enable"
        )));
    }
    let entries = |path: &str| mixture::parse(Path::new(path)).map_err(ExitError::usage);
    let given = resolved.config.training.dataset_path.clone();
    stages::prepare_quietly(&mut resolved, args.standalone)?;
    let prepared = entries(&resolved.config.training.dataset_path)?;
    for ((_, path), (_, folder)) in entries(&given)?.iter().zip(&prepared) {
        if prepared.len() > 1 {
            print_line(&format!("== {}", path.display()));
        }
        show(folder)?;
    }
    Ok(Exit::Finished)
}
