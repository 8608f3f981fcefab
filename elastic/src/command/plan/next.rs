//! The command that follows a plan for a machine type.

use common::print::quoted;
use config::{Keys, value::Value};

use super::{Input, Options, input};

/// The keys that a fleet sets itself, or that the command replaces.
const REPLACED: [&str; 5] = [
    "job.dump_folder",
    "checkpoint.folder",
    "elastic.min_nodes",
    "elastic.max_nodes",
    "elastic.nproc_per_node",
];

/// Says how to get a fleet of `min` to `max` nodes. Empty without a machine type or a job file.
pub(super) fn text(
    Input { args, config, .. }: &Input,
    options: &Options,
    [min, max]: [u32; 2],
) -> String {
    let cluster = &options.cluster;
    let Some((machine, file)) = cluster.instance_type.as_ref().zip(args.config.as_ref()) else {
        return String::new();
    };
    let keys = Keys(&args.overrides);
    if let Some(model) = input::model(args) {
        let data = match keys.get("training.dataset_path") {
            Some(Value::Text(path)) => quoted(&path),
            _ => "FILE".into(),
        };
        let model = quoted(model);
        return format!(
            "\nto write the job's file:\n  elastic init --finetune {model} --data {data}\n"
        );
    }
    let folder = &config.checkpoint.folder;
    let folder = if folder.contains("://") { folder } else { "s3://BUCKET/RUN" };
    let number = |value: Option<f64>| value.map(|it| it.to_string());
    let flags = [
        ("job", Some(file.display().to_string())),
        ("instance-type", Some(machine.clone())),
        ("gpu", cluster.gpu.map(|gpu| gpu.name.into())),
        ("gbit", number(cluster.gbit)),
        ("price", number(options.prices.price)),
        ("on-demand-price", number(options.prices.on_demand_price)),
        ("nodes", Some(format!("{min}:{max}"))),
        ("nproc-per-node", Some(args.gpus_per_node.to_string())),
        ("checkpoint.folder", Some(folder.into())),
    ];
    let flags = flags.into_iter().filter_map(|(flag, value)| Some([format!("--{flag}"), value?]));
    let words = flags.flatten().chain(keys.filter(|key| !REPLACED.contains(&key)));
    let words = Vec::from_iter(words.map(|word| quoted(&word))).join(" ");
    format!(
        "\nto write the files of such a spot fleet, with your zone and the wheel that you \
         installed:\n  elastic init fleet --spot aws {words} --zone ZONE --wheel WHEEL\n"
    )
}
