//! Advice for a command line that does not parse.

use clap::error::ErrorKind;
use settings::{Key, schema::KEYS, split_arguments};
use startup::{Resolved, applies_to_scripts, import};

use super::{command_line, join_line};
use crate::cli::torchrun::translate;

/// Advice for a flag of another launcher. clap would suggest the closest spelling, which for
/// `--resume` is its opposite, `--fresh`.
pub(super) fn foreign_flag(flag: &str) -> Option<String> {
    Some(format!("`elastic run` has no flag {flag}: {}", equivalent(flag, |_| true)?))
}

/// If the `typed` command line lacks `--` before the script's arguments, shows the corrected line.
pub(super) fn script_arguments(typed: &[String]) -> Option<String> {
    let command = typed.get(1).filter(|name| ["run", "chaos", "plan"].contains(&name.as_str()))?;
    let end = typed.iter().position(|word| word == "--").unwrap_or(typed.len());
    let script = typed[..end].iter().position(|word| names_script(word))?;
    let mut for_elastic = typed[..2].to_vec();
    let mut for_script = Vec::new();
    let mut is_for_script = false;
    for (index, word) in typed[..end].iter().enumerate().skip(2) {
        let is_script_value = is_for_script && !word.starts_with('-');
        is_for_script = index != script && (is_script_value || is_unknown(&for_elastic, word));
        if is_for_script { &mut for_script } else { &mut for_elastic }.push(word.clone());
    }
    let flag = for_script.first()?.split('=').next()?;
    let otherwise = if command == "run" { equivalent(flag, applies_to_scripts) } else { None };
    let otherwise = otherwise.or_else(|| correct_typo(command, flag));
    let otherwise = otherwise.map(|advice| format!("\nIf {flag} was meant for elastic: {advice}"));
    let words =
        [&for_elastic[..], &["--".into()], &for_script, typed.get(end + 1..).unwrap_or_default()];
    Some(format!(
        "`elastic {command}` does not take {flag}. Put the script's arguments after `--`:\n  {}{}",
        join_line::for_shell(&common::secrets::mask(&words.concat())),
        otherwise.unwrap_or_default()
    ))
}

fn names_script(word: &str) -> bool {
    let has_script = || Resolved::unchecked_file(word.as_ref()).is_ok_and(|job| job.is_script());
    word.ends_with(".py") || (word.ends_with(".toml") && has_script())
}

/// clap's own suggestion is too loose here: it offers `--max-nodes` for `--max_steps`.
fn correct_typo(command: &str, flag: &str) -> Option<String> {
    let typed = flag.trim_start_matches('-').replace('_', "-");
    let cli = command_line();
    let mut names = cli.find_subcommand(command)?.get_arguments().filter_map(|arg| arg.get_long());
    let name = names.find(|name| strsim::damerau_levenshtein(name, &typed) <= 1)?;
    Some(format!("use --{name}"))
}

/// Whether elastic's parser rejects `word` as unknown after the `accepted` words.
fn is_unknown(accepted: &[String], word: &str) -> bool {
    let (words, _keys) = split_arguments([accepted, &[word.to_owned()]].concat());
    let error =
        translate(words).ok().and_then(|it| command_line().try_get_matches_from(it.0).err());
    error.is_some_and(|error| error.kind() == ErrorKind::UnknownArgument)
}

/// What `elastic run` has in place of `flag`. It names only keys that are `usable`.
fn equivalent(flag: &str, usable: fn(&Key) -> bool) -> Option<String> {
    let advice = match flag.replace('_', "-").as_str() {
        "--resume" => "a job resumes automatically when it is started with the same output folder",
        "--data" => "use --training.dataset_path",
        "--out-dir" | "--output-dir" => "use --dump-folder",
        "--devices" | "--gpus" | "--gpus-per-node" | "--num-processes" => {
            "set the number of GPUs per node with --nproc-per-node"
        }
        "--num-nodes" | "--num-machines" => "use --nodes MIN:MAX",
        "--main-process-ip" | "--main-process-port" => "use --join HOST:PORT",
        "--module" => import::RECIPE_ADVICE,
        "-m" => {
            "in place of `-m torchtitan.train`, give only its arguments, such as \
                 --job.config_file FILE. For `-m litgpt`, use `elastic pretrain` or `elastic \
                 finetune`. `elastic torchrun -m MODULE` runs any module unchanged"
        }
        "--machine-rank" => "ranks are assigned automatically",
        _ => &format!("use --{}", key_for(flag, usable)?),
    };
    Some(advice.to_owned())
}

/// Finds the key that `--optimizer-lr` or `--lr` stands for. `None` if several keys match.
fn key_for(flag: &str, usable: fn(&Key) -> bool) -> Option<String> {
    let name = flag.trim_start_matches('-').replace('-', "_");
    let mut keys = KEYS.iter().filter(|key| usable(key)).map(Key::full_name).filter(|key| {
        key.replace('.', "_") == name || key.split_once('.').is_some_and(|(_, own)| own == name)
    });
    let key = keys.next()?;
    keys.next().is_none().then_some(key)
}
