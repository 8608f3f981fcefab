//! What `--data` means if it is no local path: one of LitGPT's datasets, or a name on the hub.

use anyhow::{Result, bail};
use hub::datasets::{PREFIX, is_bare_name};
use settings::value::Value;

use super::Import;

/// LitGPT's name, the dataset on the hub, and whether LitGPT reads that very dataset.
const ON_HUB: [(&str, &str, bool); 7] = [
    ("Alpaca", "yahma/alpaca-cleaned", false),
    ("Alpaca2k", "mhenrichsen/alpaca_2k_test", true),
    ("AlpacaGPT4", "vicgalle/alpaca-gpt4", false),
    ("Deita", "HuggingFaceH4/deita-10k-v0-sft#/train_sft", true),
    ("LongForm", "akoksal/LongForm", false),
    ("OpenWebText", "Skylion007/openwebtext", true),
    ("TinyStories", "roneneldan/TinyStories", false),
];

/// Sets LitGPT's path setting `key` from the name of a dataset, unless it is set already. `example`
/// is the dataset that an error suggests.
pub(super) fn resolve(import: &mut Import, key: &str, example: &str) -> Result<()> {
    if import.peek(key).is_some() {
        return Ok(());
    }
    let advice = format!(
        "give local files with --data PATH, or a dataset on the hub, as in --data {example}"
    );
    let Some(class) = import.peek("data.class_path").or(import.peek("data")) else {
        bail!("the data is missing: {advice}");
    };
    let class = class.trim_start_matches("litgpt.data.");
    let Some((name, path, is_same)) = ON_HUB.iter().find(|it| it.0.eq_ignore_ascii_case(class))
    else {
        let names = ON_HUB.map(|(name, ..)| name).join(", ");
        bail!(
            "--data {class}: there is no such file, and of LitGPT's datasets only {names} are \
             downloaded by name: {advice}"
        );
    };
    if !is_same {
        let note =
            format!("{name} is read from {path} on the hub, which may differ from LitGPT's files");
        import.skipped.push(note);
    }
    import.theirs.retain(|key, _| key != "data" && key != "data.class_path");
    import.theirs.insert(key.into(), Value::Text(format!("{PREFIX}{path}")));
    Ok(())
}

/// Asks for the records that LitGPT makes of its dataset `class`, unless the user maps the columns.
pub(super) fn convert_records(import: &mut Import, class: &str, has_columns: bool) -> Result<()> {
    let records = match &*class.trim_start_matches("litgpt.data.").to_lowercase() {
        "deita" => {
            import.take_if("data.init_args.repo_id", "HuggingFaceH4/deita-10k-v0-sft");
            import.skipped.push(
                "LitGPT validates Deita on the split test_sft: a part of train_sft is held out \
                 instead"
                    .into(),
            );
            let is_multiturn = import.take("data.init_args.include_multiturn_conversations")?;
            if is_multiturn == Some(true) { "deita-multiturn" } else { "deita" }
        }
        "longform" => "longform",
        _ => return Ok(()),
    };
    if has_columns { Ok(()) } else { import.set("sft.litgpt_records", records) }
}

/// The path for a value of `--data`.
pub fn path(text: &str) -> String {
    if is_bare_name(text) { format!("{PREFIX}{text}") } else { text.to_owned() }
}
