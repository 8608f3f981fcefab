//! The command that follows a plan for a machine type.

use common::print::quoted;
use settings::{Config, Keys};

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
        let data = input::data_path(keys).map_or("FILE".into(), |path| quoted(&path));
        let mut others = keys.filter(|key| key != "training.dataset_path");
        // `elastic init` sizes the batch without the other settings.
        if !others.is_empty() {
            others = Keys(&others).filter(|key| !key.ends_with("_batch_size"));
            others
                .push(format!("--training.local_batch_size={}", config.training.local_batch_size));
            others.push(format!(
                "--training.global_batch_size={}",
                config.training.global_batch_size
            ));
        }
        let others = others.join(" ");
        let others =
            if others.is_empty() { others } else { format!(", in which you then set {others}") };
        let mut command = format!("elastic init --finetune {} --data {data}", quoted(model));
        command += &format!(" --instance-type {machine} --nodes {min}:{max}");
        if let Some(gpu) = cluster.gpu {
            command += &format!(" --gpu {}", quoted(gpu.name));
        }
        if !options.omitted[1] {
            command += &format!(" --gpus-per-node {}", args.gpus_per_node);
        }
        return format!("\nto write the job's file{others}:\n  {command}\n");
    }
    // Only AWS's types have a dot.
    let (launcher, bucket) = match machine.contains('.') {
        true => ("aws", "s3://BUCKET/RUN"),
        false => ("skypilot", "gs://BUCKET/RUN"),
    };
    let folder = &config.checkpoint.folder;
    let folder = if folder.contains("://") { folder } else { bucket };
    let own_max = config.elastic.max_nodes;
    let has_own_max = options.omitted[0] && own_max != Config::default().elastic.max_nodes;
    let max = if has_own_max { own_max } else { max };
    let number = |value: Option<f64>| value.map(|it| it.to_string());
    let is_default = options.omitted[1]
        && keys.get("elastic.nproc_per_node").is_none()
        && cluster.known_type().is_some();
    let flags = [
        ("job", Some(file.display().to_string())),
        ("instance-type", Some(machine.clone())),
        ("gpu", cluster.gpu.map(|gpu| gpu.name.into())),
        ("gbit", number(cluster.gbit)),
        ("price", number(options.prices.price)),
        ("on-demand-price", number(options.prices.on_demand_price)),
        ("nodes", Some(format!("{min}:{max}"))),
        ("nproc-per-node", (!is_default).then(|| args.gpus_per_node.to_string())),
        ("checkpoint.folder", Some(folder.into())),
    ];
    let flags = flags.into_iter().filter_map(|(flag, value)| Some([format!("--{flag}"), value?]));
    let words = flags.flatten().chain(keys.filter(|key| !REPLACED.contains(&key)));
    let words = Vec::from_iter(words.map(|word| quoted(&word))).join(" ");
    format!(
        "\nto write the files of such a spot fleet, with your zone and the wheel that you \
         installed:\n  elastic init fleet --spot {launcher} {words} --zone ZONE --wheel WHEEL\n"
    )
}
