//! `elastic init`: writes a starter job, or the files of a spot fleet.

pub(super) mod spot;

use std::{fs, path::Path};

use anyhow::{Context, anyhow};
use clap::{ArgGroup, Args};
use serde_json::json;

use super::{ExitError, print};
use crate::exit::Exit;

/// The placeholders in the starters.
const EXAMPLES: &str = "data.jsonl";
const FINETUNE_MODEL: &str = "HuggingFaceTB/SmolLM2-135M-Instruct";
const TRAINER_MODEL: &str = "distilbert/distilgpt2";

const TRAINER_SCRIPT: &str = include_str!("../../../python/package/_elastic/scripts/finetune.py");

// Separate from the public `Command::Init`, which cannot gain fields. clap would take a doc comment
// here for the description of the command.
#[derive(Default, Args)]
#[command(group(ArgGroup::new("starter").args(["finetune", "trainer"])))]
pub(super) struct StarterArgs {
    /// Write a LoRA fine-tuning job for this hub model or folder.
    #[arg(long, value_name = "MODEL", num_args = 0..=1, default_missing_value = FINETUNE_MODEL)]
    finetune: Option<String>,
    /// Write a script that trains any model of transformers with elastic.hf.
    #[arg(long, value_name = "MODEL")]
    trainer: Option<String>,
    /// Your data, instead of a file of examples.
    #[arg(long, value_name = "PATH", requires = "starter")]
    data: Option<String>,
    /// Make the script start from random weights.
    #[arg(long, requires = "trainer")]
    from_scratch: bool,
    #[command(flatten)]
    pub(super) fleet: spot::SpotArgs,
}

impl StarterArgs {
    /// Warns of a model or data that the starter will not be able to load.
    fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Some(model) = &self.trainer
            && hub::peft::is_adapter(Path::new(model))
        {
            warnings.push(format!(
                "{model} is an adapter, but the script loads a whole model: merge it with `elastic \
                 ckpt to-hf {} DIR`, and give DIR",
                common::print::quoted(model)
            ));
        }
        // A URL, a pattern or a mixture cannot be checked here.
        if let Some(data) = self.data.as_deref().map(config::import::data_path)
            && !data.contains([':', '*', '?', '['])
            && !Path::new(&data).exists()
        {
            warnings.push(format!("{data} does not exist in the current folder"));
        }
        warnings
    }

    /// Replaces the placeholders in `text`: the model `ours` with the user's, and the data file.
    fn filled(&self, text: &str, [ours, theirs]: [&str; 2]) -> String {
        let data = self.data.as_deref().map(config::import::data_path);
        let pairs = [(ours, theirs)].into_iter().chain(data.as_deref().map(|it| (EXAMPLES, it)));
        let pairs = Vec::from_iter(pairs.map(|(ours, theirs)| (json!(ours).to_string(), theirs)));
        let fill =
            |line: &str| match pairs.iter().find(|(placeholder, _)| line.contains(placeholder)) {
                Some((placeholder, value)) => line.replacen(placeholder, &literal(value), 1),
                None if self.from_scratch => line.replace("SCRATCH = False", "SCRATCH = True"),
                None => line.to_owned(),
            };
        text.split_inclusive('\n').map(fill).collect()
    }
}

pub(super) fn run(folder: &Path, args: &StarterArgs) -> Result<Exit, ExitError> {
    if args.fleet.spot.is_some() {
        return spot::run(folder, &args.fleet);
    }
    // The hub also has models without an owner, such as gpt2.
    if let Some(model) = &args.finetune
        && folder == Path::new(".")
        && !model.contains('/')
        && !Path::new(model).join("config.json").exists()
    {
        let command = format!("elastic init {} --finetune", common::print::quoted(model));
        eprintln!(
            "elastic: warning: --finetune {model} names a model on the hub. If it is the folder to \
             write to, run `{command}` instead"
        );
    }
    args.warnings().iter().for_each(|warning| eprintln!("elastic: warning: {warning}"));
    let (mut files, commands) = match (&args.finetune, &args.trainer) {
        (Some(model), _) => (
            vec![(
                "finetune.toml",
                args.filled(include_str!("finetune.toml"), [FINETUNE_MODEL, model]),
            )],
            "run:\n  elastic run --standalone 1 finetune.toml",
        ),
        (_, Some(model)) => (
            vec![("train.py", args.filled(TRAINER_SCRIPT, [TRAINER_MODEL, model]))],
            "run:\n  elastic run --standalone 1 train.py    # needs the Python package, \
             transformers and accelerate\nit trains all weights; for LoRA, add `-- --lora_r 8`",
        ),
        (None, None) => (
            vec![
                ("job.toml", include_str!("job.toml").into()),
                ("train.py", include_str!("train.py").into()),
                ("text.txt", sums()),
            ],
            "run one of:\n  \
             elastic run --standalone 4 job.toml    # a Llama on the built-in engine\n  \
             elastic run --standalone 4 train.py    # a PyTorch module; needs the Python package",
        ),
    };
    if args.data.is_none() && (args.finetune.is_some() || args.trainer.is_some()) {
        files.push((EXAMPLES, examples()));
    }
    let names = write(folder, &files)?;
    print(&format!("wrote {names} to {}; in that folder, {commands}\n", folder.display()));
    Ok(Exit::Finished)
}

/// Writes `files`, unless one exists. Returns their names as "a, b and c", without hidden files.
fn write(folder: &Path, files: &[(&str, String)]) -> Result<String, ExitError> {
    let mut paths = files.iter().map(|(name, _)| folder.join(name));
    if let Some(path) = paths.find(|path| path.symlink_metadata().is_ok()) {
        return Err(ExitError::usage(anyhow!(
            "{} exists: name a new folder, as in `elastic init {}`",
            path.display(),
            unused_folder()
        )));
    }
    for (name, content) in files {
        let path = folder.join(name);
        fs::create_dir_all(folder)
            .and_then(|()| fs::write(&path, content))
            .with_context(|| format!("cannot write {}", path.display()))
            .map_err(ExitError::failed)?;
    }
    let names = files.iter().map(|(name, _)| *name).filter(|name| !name.starts_with('.'));
    let mut names = Vec::from_iter(names).join(", ");
    if let Some(last) = names.rfind(", ") {
        names.replace_range(last..last + 1, " and");
    }
    Ok(names)
}

fn unused_folder() -> String {
    let names = (2..100).map(|number| format!("demo{number}"));
    let mut names = std::iter::once("demo".to_owned()).chain(names);
    names.find(|name| !Path::new(name).exists()).unwrap_or_else(|| "FOLDER".into())
}

/// Quotes `value` for TOML or Python. A local path becomes absolute, to work from any folder.
fn literal(value: &str) -> String {
    let path = Path::new(value).exists().then(|| std::path::absolute(value).ok()).flatten();
    json!(path.as_deref().and_then(Path::to_str).unwrap_or(value)).to_string()
}

/// Every sum of two numbers below 100, shuffled by stepping through them with a prime stride.
pub(super) fn sums() -> String {
    let pairs = (0..10_000).map(|index| index * 7919 % 10_000).map(|pair| (pair / 100, pair % 100));
    pairs.map(|(a, b)| format!("{a} plus {b} is {}.\n", a + b)).collect()
}

/// Some of the sums, as conversations.
fn examples() -> String {
    let record = |line: &str| {
        let question = format!("What is {}?", line.split(" is ").next().unwrap_or_default());
        let turns = [("user", &*question), ("assistant", line)];
        let messages = turns.map(|(role, text)| json!({"role": role, "content": text}));
        format!("{}\n", json!({"messages": messages}))
    };
    sums().lines().take(100).map(record).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_new_script_names_the_reader_of_new_jobs() {
        let line = format!("\nREADER = {}\n", prepare::Reader::Current as u32);
        assert!(super::TRAINER_SCRIPT.contains(&line));
    }
}
