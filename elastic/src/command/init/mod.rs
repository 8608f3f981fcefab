//! `elastic init`: writes a starter job, or the files of a spot fleet.

mod kind;
pub(super) mod spot;

use std::{
    fs,
    io::Read,
    path::{
        Component::{CurDir, Normal},
        Path,
    },
};

use anyhow::{Context, anyhow};
use clap::{ArgGroup, Args};
use common::{error::describe, exit::Exit};
use serde_json::json;
use settings::Config;
use startup::import;

use self::kind::Kind;
use super::{ExitError, print};

/// The placeholders in the starters.
const EXAMPLES: &str = "data.jsonl";
const FINETUNE_MODEL: &str = "HuggingFaceTB/SmolLM2-135M-Instruct";
const TRAINER_MODEL: &str = "distilbert/distilgpt2";

const REQUIREMENTS: &str = "requirements.txt";
const PACKAGES: &str = "\
# Nodes of a spot fleet install these when they boot, in the versions that this machine has.
transformers
accelerate
peft
# bitsandbytes  # for QLoRA
";

/// Records are short if those in the first `SAMPLE_BYTES` of a file have at most `SHORT_BYTES` on
/// average, and none has more than four times that.
const SAMPLE_BYTES: u64 = 8 << 20;
const SHORT_BYTES: usize = 1000;

const TRAINER_SCRIPT: &str = include_str!("../../../python/package/_elastic/scripts/finetune.py");

// clap would take a doc comment here for the description of the command.
#[derive(Default, Args)]
#[command(group(ArgGroup::new("starter").args(["finetune", "trainer"])))]
#[command(group(ArgGroup::new("sized").args(["finetune", "spot"])))]
#[command(group(ArgGroup::new("with_data").args(["finetune", "trainer", "spot"])))]
pub(super) struct StarterArgs {
    /// Write a LoRA fine-tuning job for this hub model or folder. Its batch suits --data and this
    /// machine's GPUs, or those of --instance-type or --gpu, --nodes and --nproc-per-node.
    #[arg(long, value_name = "MODEL", num_args = 0..=1, default_missing_value = FINETUNE_MODEL)]
    finetune: Option<String>,
    /// Write a script that trains any model of transformers with elastic.hf.
    #[arg(long, value_name = "MODEL")]
    trainer: Option<String>,
    /// Your data, instead of a file of examples.
    #[arg(long, value_name = "PATH", requires = "with_data")]
    data: Option<String>,
    /// Write a DPO job, even if the preference pairs could also be trained on as chats.
    #[arg(long, requires = "finetune", requires = "data")]
    dpo: bool,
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
        if let Some(data) = self.data.as_deref().map(import::data_path)
            && !data.contains([':', '*', '?', '['])
            && !Path::new(&data).exists()
        {
            warnings.push(format!("{data} does not exist in the current folder"));
        }
        warnings
    }

    /// The script, with the user's model and data. It is to be written to `folder`.
    fn script(&self, model: &str, data: Option<&str>, folder: &Path) -> String {
        let script =
            filled(TRAINER_SCRIPT, [TRAINER_MODEL, model], data, |it| from_script(it, folder));
        if self.from_scratch { script.replace("SCRATCH = False", "SCRATCH = True") } else { script }
    }
}

/// The starter job for this model. Without `data`, it names the file of examples. It has the batch
/// of the `sized` job, or else one that suits up to eight GPUs of any kind.
pub(super) fn finetune_file(model: &str, data: Option<&str>, sized: Option<&Config>) -> String {
    let (local, global) = match sized {
        Some(job) => (job.training.local_batch_size, job.training.global_batch_size),
        None => (1 + u32::from(data.is_some_and(has_short_records)), 16),
    };
    let validated = sized.map_or(50, |job| job.validation.steps);
    let file = include_str!("finetune.toml")
        .replace("\nsteps = 50", &format!("\nsteps = {validated}"))
        .replace("local_batch_size = 1", &format!("local_batch_size = {local}"))
        .replace("global_batch_size = 16", &format!("global_batch_size = {global}"));
    filled(&file, [FINETUNE_MODEL, model], data, literal)
}

/// Replaces the placeholders in `text`: the model `ours` with the user's, and the data file.
fn filled(
    text: &str,
    [ours, theirs]: [&str; 2],
    data: Option<&str>,
    quote: impl Fn(&str) -> String,
) -> String {
    let pairs = [(ours, theirs)].into_iter().chain(data.map(|it| (EXAMPLES, it)));
    let pairs = Vec::from_iter(pairs.map(|(ours, theirs)| (json!(ours).to_string(), theirs)));
    let fill = |line: &str| match pairs.iter().find(|(placeholder, _)| line.contains(placeholder)) {
        Some((placeholder, value)) => line.replacen(placeholder, &quote(value), 1),
        None => line.to_owned(),
    };
    text.split_inclusive('\n').map(fill).collect()
}

/// Whether a file has JSON Lines that are too short to keep a GPU busy one at a time.
fn has_short_records(path: &str) -> bool {
    let mut head = Vec::new();
    // Reading a pipe would consume it.
    let file = Path::new(path).is_file().then(|| fs::File::open(path).ok()).flatten();
    let _ = file.map(|file| file.take(SAMPLE_BYTES).read_to_end(&mut head));
    let lines = head.split(|byte| b"\r\n".contains(byte)).map(<[u8]>::trim_ascii);
    let lines = Vec::from_iter(lines.filter(|line| !line.is_empty()));
    !lines.is_empty()
        && head.len() <= lines.len() * SHORT_BYTES
        && lines.iter().all(|line| line.starts_with(b"{") && line.len() <= 4 * SHORT_BYTES)
}

/// Whether only transformers can train this model. In doubt, it warns and says no.
fn needs_transformers(model: &str) -> bool {
    match hub::locate(model, None, hub::Files::Assets) {
        Ok(folder) => folder.join(hub::CONFIG_FILE).exists() && hub::read(&folder).is_err(),
        Err(error) => {
            eprintln!("elastic: warning: cannot read the model {model}: {}", describe(error));
            false
        }
    }
}

pub(super) fn run(folder: &Path, mut args: StarterArgs) -> Result<Exit, ExitError> {
    let data = args.data.as_deref().map(import::data_path);
    if args.fleet.spot.is_some() {
        args.fleet.overrides.extend(data.map(|path| format!("--training.dataset_path={path}")));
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
    args.fleet.check_machines()?;
    args.warnings().iter().for_each(|warning| eprintln!("elastic: warning: {warning}"));
    let kind = args.finetune.as_deref();
    let kind = kind.map_or_else(Kind::default, |model| {
        Kind::of(model, data.as_deref().unwrap_or_default(), args.dpo)
    });
    let name = kind.file();
    // `write` refuses an existing job file, and must not wait for the hub.
    let is_new = !folder.join(name).exists();
    let is_foreign =
        |model: &String| is_new && model != FINETUNE_MODEL && needs_transformers(model);
    let is_foreign = kind.needs_trl() || args.finetune.as_ref().is_some_and(is_foreign);
    let sized = match args.finetune.as_deref().zip(data.as_deref()) {
        Some((model, data)) if is_new && !is_foreign => args.fleet.sized_starter(model, data),
        _ if is_new && args.fleet.names_machines() => {
            let why = if kind.needs_trl() {
                "TRL trains the job"
            } else if is_foreign {
                "the built-in engine lacks this model"
            } else {
                "there is no --data"
            };
            eprintln!("elastic: warning: the batch is not sized for these machines, because {why}");
            None
        }
        _ => None,
    };
    let finetune_commands = format!(
        "train on this machine's GPUs, or on its CPU if it has none:\n  \
         elastic run {name}\n\
         to estimate its time and cost on spot GPUs, with a machine's price for an hour:\n  \
         elastic plan {name} {} --price DOLLARS",
        args.fleet.plan_flags()
    );
    let (mut files, commands) = match (&args.finetune, &args.trainer) {
        (Some(model), _) => (
            vec![(name, kind.adapted(finetune_file(model, data.as_deref(), sized.as_ref())))],
            &*finetune_commands,
        ),
        (_, Some(model)) => (
            vec![("train.py", args.script(model, data.as_deref(), folder))],
            "train on this machine's GPUs, or on its CPU if it has none:\n  \
             elastic run train.py\n\
             it trains all weights; for LoRA, add `-- --lora_r 8`\n\
             to estimate its cost on spot GPUs, with a machine's price for an hour:\n  \
             elastic plan train.py --instance-type g6e.xlarge --price DOLLARS -- --precision bfloat16",
        ),
        (None, None) => (
            vec![
                ("job.toml", include_str!("job.toml").into()),
                ("train.py", include_str!("train.py").into()),
                ("text.txt", sums()),
            ],
            "run one of:\n  \
             elastic run --standalone 4 job.toml    # a Llama on the built-in engine\n  \
             elastic run --standalone 4 train.py    # a PyTorch module; needs the Python package\n\
             on a machine with one to three GPUs, add --elastic.device cpu",
        ),
    };
    if args.data.is_none() && (args.finetune.is_some() || args.trainer.is_some()) {
        files.push((EXAMPLES, examples()));
    }
    let mut install = String::new();
    if args.trainer.is_some() || is_foreign {
        let mut packages = ["transformers", "accelerate", "peft"]
            .iter()
            .chain(kind.packages())
            .copied()
            .collect::<Vec<_>>()
            .join(" ");
        if folder.join(REQUIREMENTS).symlink_metadata().is_err() {
            files.push((
                REQUIREMENTS,
                PACKAGES.to_owned()
                    + &String::from_iter(kind.packages().iter().map(|it| format!("{it}\n"))),
            ));
            packages = format!("-r {REQUIREMENTS}");
        }
        install =
            format!("add these to elastic's Python package:\n  pip install {packages}\nthen ");
    }
    let names = write(folder, &files)?;
    if let Some(job) = sized {
        let (batch, size) = (job.training.global_batch_size, job.training.local_batch_size);
        let gpus = common::print::counted(job.micro_batches().unwrap_or(1) as usize, "GPU");
        print(&format!(
            "a step has {batch} examples in micro-batches of {size}, so the job can use up to {gpus}\n"
        ));
    }
    print(&format!("wrote {names} to {}; in that folder, {install}{commands}\n", folder.display()));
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

/// [`literal`] for a script in `folder`. A path below the current folder is taken from the script's
/// own, so that both can be copied to other machines.
fn from_script(value: &str, folder: &Path) -> String {
    let is_below = |path: &Path| path.components().all(|it| matches!(it, Normal(_) | CurDir));
    let has_link = folder.ancestors().any(Path::is_symlink);
    if !Path::new(value).exists() || !is_below(value.as_ref()) || !is_below(folder) || has_link {
        return literal(value);
    }
    let up = "../".repeat(folder.components().filter(|it| *it != CurDir).count());
    format!("str((Path(__file__).parent / {}).resolve())", json!(up + value))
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
