//! `elastic plan`: what a mesh of so many nodes costs, before anything runs.

use clap::{ArgMatches, Args, FromArgMatches};
use config::{Config, Context, Field, Resolved, memory_parts};
use job::estimate::{Run, best_interval, goodput, tree_cost};
use serde_json::json;

use super::{
    bytes, fail, grouped,
    plan_network::{Network, NetworkArgs},
    preflight, print,
};
use crate::{cli::PlanArgs, exit::Exit};

// Not a part of `PlanArgs`, which programs build by literal. clap would take a doc comment here for
// the description of the command.
#[derive(Default, Args)]
pub(super) struct FormatArgs {
    /// Print the main figures as JSON, in bytes and seconds.
    #[arg(long, conflicts_with_all = ["svg", "step_seconds"])]
    json: bool,
    #[command(flatten)]
    network: NetworkArgs,
}

impl FormatArgs {
    pub(super) fn add_to(cli: clap::Command) -> clap::Command {
        cli.mut_subcommands(|command| match command.get_name() {
            "plan" => Self::augment_args(command),
            _ => command,
        })
    }

    pub(super) fn of(matches: &ArgMatches) -> Self {
        let plan = matches.subcommand_matches("plan");
        plan.and_then(|plan| Self::from_arg_matches(plan).ok()).unwrap_or_default()
    }
}

/// Runs the command.
pub(super) fn plan(args: &PlanArgs, format: &FormatArgs) -> Exit {
    match text(args, format) {
        Ok(text) => {
            print(&text);
            Exit::Finished
        }
        Err(why) => fail(Exit::Usage, &why),
    }
}

fn text(args: &PlanArgs, format: &FormatArgs) -> Result<String, String> {
    let context =
        Context { ranks: args.nodes.checked_mul(args.gpus_per_node), ..Context::default() };
    let loaded = Resolved::load_for(args.config.as_deref(), &args.overrides, context);
    let mut resolved = loaded.map_err(|error| error.to_string())?;
    resolved.config.elastic.nproc_per_node = args.gpus_per_node;
    resolved.notes.extend(resolved.config.resolve_device());
    resolved.notes.iter().for_each(|note| eprintln!("elastic: note: {note}"));
    let ranks = args.nodes.checked_mul(args.gpus_per_node).filter(|ranks| *ranks <= MOST);
    let Some(ranks) = ranks else {
        return Err(format!(
            "{} nodes of {} devices exceed the limit of {MOST} ranks",
            args.nodes, args.gpus_per_node
        ));
    };
    let config = preflight::dry_run(&resolved, args.nodes, false)?;
    for note in config.schedule_note().into_iter().chain(config.precision_note(ranks)) {
        eprintln!("elastic: note: {note}");
    }
    let whole = preflight::mesh(&config, ranks)?;
    let network = format.network.plan(args, &config, whole)?;
    if config.is_script() {
        return super::plan_script::text(args, &config, (&network, ranks), format.json);
    }
    let (run, mesh) = (config.trained_cost(whole)?, network.mesh);
    let has_spare = mesh.ranks() + args.gpus_per_node <= whole.ranks();
    let warning = config.node_loss_warning(args.nodes, ranks, run.micro_batches);
    if let Some(warning) = warning.filter(|_| !has_spare) {
        eprintln!("elastic: warning: {warning}");
    }
    let usable = (H100_BYTES - config.nccl_bytes(mesh)) as u64;
    if let Some(Err(why)) = config.uses_gpus().then(|| config.check_usable_gpu_memory(mesh, usable))
    {
        eprintln!("elastic: warning: on an H100, {why}");
    }
    if args.svg {
        let chunks = if mesh.stages == 1 { 1 } else { run.chunks };
        return Ok(run.schedule.timeline(mesh.stages, chunks, run.turns(mesh)).svg());
    }
    if format.json {
        return Ok(format!("{:#}\n", figures(&config, &run, &network)));
    }
    Ok(report(args, &config, &run, &network, ranks))
}

fn figures(config: &Config, run: &Run, network: &Network) -> serde_json::Value {
    let mesh = network.mesh;
    let round = config.planned_round_size(run, mesh);
    let (frozen, traffic) = (config.frozen_in_rounds(mesh, round), config.traffic(run, mesh));
    let step = config.step_time_at(run, mesh, &network.rates).map(|step| {
        let [zones, saved] = network.per_hour(config, run.checkpoint_bytes(), step.total());
        json!({
            "seconds": step.total(),
            "tokens_per_s_per_gpu": run.tokens_per_rank(mesh) / step.total(),
            "parts": step,
            "rates": network.rates,
            "bytes_between_zones_per_hour": zones as u64,
            "checkpoint_bytes_per_hour": saved as u64,
        })
    });
    let model = config.footprint().unwrap_or_else(|_| run.model.clone());
    json!({
        "parameters": model.parameters,
        "layers": model.layers,
        "mesh": mesh,
        "micro_batches": run.micro_batches,
        "micro_batches_per_round": round,
        "device_bytes_per_rank": config.planned_memory(run, mesh).total() as u64,
        "nccl_bytes_per_rank": config.uses_gpus().then(|| config.nccl_bytes(mesh) as u64),
        "sent_bytes_per_step": (traffic.total() + frozen.gathered) as u64,
        "bytes_between_zones_per_step": network.between_zones() as u64,
        "pipeline_bubble": run.bubble(mesh),
        "checkpoint_bytes": run.checkpoint_bytes() as u64,
        "estimated_step": step,
    })
}

/// The memory of an 80 GB H100, without a CUDA context.
const H100_BYTES: f64 = 84e9;

/// More than any cluster, and few enough to draw.
const MOST: u32 = 1 << 20;

fn report(args: &PlanArgs, config: &Config, run: &Run, network: &Network, ranks: u32) -> String {
    let mesh = network.mesh;
    let size = |bytes_: f64| bytes(bytes_ as u64);
    let mut out = String::new();
    let mut line = |name: &str, value: String| out += &format!("{name:<28}{value}\n");
    let round = config.planned_round_size(run, mesh);
    let (frozen, parameters) = (
        config.frozen_in_rounds(mesh, round),
        config.footprint().map_or(0, |model| model.parameters),
    );
    line("model", format!("{} parameters", grouped(parameters as u64)));
    if let Some(text) = config.describe_experts() {
        line("experts", text);
    }
    if config.uses_lora() {
        line("LoRA adapters", format!("{} parameters", grouped(run.model.parameters as u64)));
        line("frozen weights", format!("{}, {} per rank", size(frozen.total), size(frozen.shard)));
    }
    let hint = if config.uses_gpus() { "" } else { " (--elastic.device=cuda plans for GPUs)" };
    line("device", format!("{}, backend {}{hint}", config.elastic.device.text(), config.backend()));
    line("mesh", format!("{mesh} = {} ranks, {} stand by", mesh.ranks(), ranks - mesh.ranks()));
    network.reason.iter().for_each(|reason| line("  auto", reason.clone()));
    let global = u64::from(run.micro_batches) * u64::from(run.local_batch);
    line(
        "global batch",
        format!(
            "{global} sequences = {} micro-batches of {}, {} per pipeline",
            run.micro_batches,
            run.local_batch,
            run.turns(mesh)
        ),
    );
    if run.sharding.cuts_gradients() && mesh.cuts() > 1 && run.turns(mesh) > 1 {
        line("  run together", format!("up to {round} (parallelism.fsdp_max_micro_batches)"));
    }
    line(
        "training state",
        format!(
            "{} per rank: weights, gradients and optimizer state in float32",
            size(run.state_bytes(mesh))
        ),
    );
    let mut breakdown = |title: &str, parts: &[(&str, f64)]| {
        line(title, size(parts.iter().map(|(_, part)| part).sum()));
        parts.iter().for_each(|(name, part)| line(&format!("  {name}"), size(*part)));
    };
    let memory = config.planned_memory(run, mesh);
    if config.uses_gpus() {
        breakdown("GPU memory per rank", &memory_parts(memory));
        breakdown("host memory per rank", &config.host_parts(run, mesh));
        line("NCCL's GPU buffers", format!("about {} per rank", size(config.nccl_bytes(mesh))));
    } else {
        breakdown("host memory per rank", &memory_parts(memory));
    }
    let mut traffic = config.traffic(run, mesh);
    traffic.gather += frozen.gathered;
    traffic.to_other_nodes += frozen.to_other_nodes;
    line("communication per step", format!("{} sent by the busiest rank", size(traffic.total())));
    line("  intra-node", size(traffic.total() - traffic.to_other_nodes));
    line("  inter-node", size(traffic.to_other_nodes));
    line("  weight all-gather", size(traffic.gather));
    line("  gradient reduction (DP)", size(traffic.reduce));
    line("  replica all-reduce (HSDP)", size(traffic.replicas));
    line("  pipeline parallel (PP)", size(traffic.pipeline));
    if mesh.context > 1 {
        line("  context parallel (CP)", size(traffic.context));
    }
    if config.expert_batches() > 1 {
        line("  expert parallel (EP)", size(traffic.tensor));
    } else if mesh.tensor > 1 {
        line("  tensor parallel (TP)", size(traffic.tensor));
    }
    if !run.sharding.cuts_gradients() {
        let cost = tree_cost(run.micro_batches, mesh.degree());
        line("  ordered reduction", format!("{cost:.2} times the bytes of a ring all-reduce"));
    }
    if config.gpu_options().fast_reduction {
        line("  note", "these are the bytes of elastic.reduction = \"ordered\"".into());
    }
    let copy = config.copy_cost(run, mesh);
    if let Some(copy) = copy {
        line(
            "peer copies",
            format!(
                "{} per rank (elastic.peer_copies = {}), in addition to the above",
                copy.copies,
                config.elastic.peer_copies.text()
            ),
        );
        line(
            "  host memory per rank",
            format!("{}, {} while resharding", size(copy.memory), size(copy.peak)),
        );
        line("  inter-node per step", format!("{} sent by each rank", size(copy.traffic)));
    }
    let leaving = size(network.between_nodes());
    line("on a node's network link", format!("{leaving} per step, for DP and peer copies"));
    line("pipeline bubble", format!("{:.1} %", 100.0 * run.bubble(mesh)));
    line("checkpoint", size(run.checkpoint_bytes()));
    let step = config.step_time_at(run, mesh, &network.rates);
    let seconds = args.step_seconds.or(step.map(|step| step.total()));
    for (name, value) in network.lines(config, run.checkpoint_bytes(), seconds) {
        line(name, value);
    }
    if let Some(step) = step {
        let (seconds, rate) = (step.total(), run.tokens_per_rank(mesh) / step.total());
        let rate = grouped(rate as u64);
        line("estimated step time", format!("{seconds:.3} s on H100s, {rate} tokens/s per GPU"));
        for (name, seconds) in step.parts().into_iter().filter(|(_, seconds)| *seconds > 0.0) {
            line(&format!("  {name}"), format!("{seconds:.3} s"));
        }
    }
    if let Some(step) = args.step_seconds {
        let mtbf = 3600.0 / (args.failures_per_node_hour * f64::from(args.nodes)).max(1e-12);
        let recovery =
            args.recovery_seconds.unwrap_or(config.elastic.failure_budget_ms as f64 / 1e3);
        let interval = step * config.checkpoint.interval as f64;
        let live = run.survives_live(mesh) || copy.is_some();
        let redo = if live { step } else { interval };
        let share = goodput(mtbf, recovery, redo, args.save_seconds, interval);
        line(
            "goodput",
            format!(
                "{:.2} % with a failure every {:.0} s; a lost rank's state is {}",
                100.0 * share,
                mtbf,
                match (copy, live) {
                    (Some(_), _) => "restored from a peer copy",
                    (None, true) => "restored from a replica",
                    (None, false) => "read from a checkpoint",
                }
            ),
        );
        if !live && args.save_seconds > 0.0 {
            let best = best_interval(args.save_seconds, mtbf) / step;
            line(
                "best checkpoint.interval",
                format!("{:.0} steps (Young's formula)", best.max(1.0)),
            );
        }
    }
    if config.uses_gpus() {
        out += "\nGPU memory counts the live tensors on an H100 at the peak, which may come before any \
                gradient exists.\nLeave room for NCCL's buffers, the CUDA context and fragmentation.\n";
        out += "The step time is a roofline estimate that has not been checked on GPUs.\n";
    }
    if mesh.stages > 1 {
        let turns = run.turns(mesh).min(3 * mesh.stages);
        out += &format!("\nthe first {turns} micro-batches of the pipeline schedule:\n");
        out += &run.schedule.timeline(mesh.stages, run.chunks, turns).text();
    }
    out
}

#[cfg(test)]
mod tests {
    use job::estimate::Rates;

    use super::*;
    use crate::{
        cli::{Cli, Command},
        command::command_line,
    };
    use config::split_arguments;

    fn plan_of(arguments: &[&str]) -> Result<String, String> {
        let all = ["elastic", "plan"].iter().chain(arguments).map(|text| (*text).to_owned());
        let (rest, overrides) = split_arguments(all.collect());
        let matches = command_line().try_get_matches_from(rest).map_err(|why| why.to_string())?;
        match Cli::from_arg_matches(&matches).map_err(|error| error.to_string())?.command {
            Command::Plan(args) => text(&PlanArgs { overrides, ..args }, &FormatArgs::of(&matches)),
            other => Err(format!("{other:?} is no plan")),
        }
    }

    /// A plan says all of `expected`.
    #[track_caller]
    fn check(arguments: &[&str], expected: &[&str]) {
        let text = plan_of(arguments).expect("a plan");
        for expected in expected {
            assert!(text.contains(expected), "{expected}\n{text}");
        }
    }

    #[test]
    fn a_plan_says_what_a_mesh_costs() {
        check(
            &[
                "--nodes=2",
                "--gpus-per-node=4",
                "--parallelism.sharding=FULL_SHARD",
                "--parallelism.pipeline_parallel_degree=2",
                "--model.flavor=debugmodel",
                "--step-seconds=1",
            ],
            &[
                "6,163,712 parameters",
                "pp 2 × dp_replicate 1 × dp_shard 4 = 8 ranks, 0 stand by",
                "checkpoint                  74.0 MB",
                "restored from a peer copy",
                "1 per rank (elastic.peer_copies = auto)",
                "rank 1   ·  F0 B0",
            ],
        );
    }

    #[test]
    fn a_plan_counts_every_peer_copy() {
        let job = ["--nodes=4", "--parallelism.sharding=FULL_SHARD", "--model.flavor=debugmodel"];
        check(&job, &["2 per rank (", "49.3 MB, 74.0 MB while resharding"]);
        let capped = [&job[..], &["--elastic.max_peer_copies=1"]].concat();
        check(&capped, &["1 per rank (", "24.7 MB, 37.0 MB while resharding"]);
    }

    #[test]
    fn a_plan_chooses_the_layout_and_shows_the_billed_traffic() {
        let job = LLAMA_8B.replace("FULL_SHARD", "auto")
            + " --nodes=8 --gpus-per-node=8 --gbit=100 --zones=2 --step-seconds=10 \
               --training.global_batch_size=512 --checkpoint.interval=360 \
               --activation_checkpoint.mode=selective";
        let job = Vec::from_iter(job.split_whitespace());
        check(
            &job,
            &[
                "dp_replicate 8 × dp_shard 8",
                "sends an estimated 56.2 GB",
                "96.4 GB per hour",
                "80.9 TB per hour",
            ],
        );
        let fixed = [&job[..], &["--parallelism.data_parallel_shard_degree=8"]].concat();
        assert!(plan_of(&fixed).unwrap_err().contains("\"auto\" chooses it"));
    }

    const LLAMA_8B: &str = "--elastic.device=cuda --model.flavor=8B --training.seq_len=8192 \
        --training.local_batch_size=1 --parallelism.sharding=FULL_SHARD \
        --training.mixed_precision_param=bfloat16";

    /// The estimated step of Llama 8B with these arguments.
    fn step(arguments: &str) -> serde_json::Value {
        let arguments = format!("--json {LLAMA_8B} {arguments}");
        let text = plan_of(&arguments.split_whitespace().collect::<Vec<_>>()).expect("a plan");
        serde_json::from_str::<serde_json::Value>(&text).expect("JSON")["estimated_step"].take()
    }

    #[test]
    fn only_a_gpu_plan_estimates_the_step_time() {
        let seconds = step("--gpus-per-node=8")["seconds"].as_f64().expect("seconds");
        let arguments: Vec<_> = LLAMA_8B.split_whitespace().chain(["--gpus-per-node=8"]).collect();
        check(&arguments, &[&format!("estimated step time         {seconds:.3} s on H100s")]);
        assert!(!plan_of(&[]).expect("a plan").contains("step time"));
        assert!(plan_of(&["--json"]).expect("a plan").contains(r#""estimated_step": null"#));
    }

    /// The real NCCL 2.28.9 held 1,644 MiB on 2 ranks, and up to 4,332 MiB on 8.
    #[test]
    fn a_plan_counts_nccls_buffers() {
        for (ranks, size) in
            [("--gpus-per-node=2", "about 1.7 GB"), ("--gpus-per-node=8", "about 4.5 GB")]
        {
            check(&LLAMA_8B.split_whitespace().chain([ranks]).collect::<Vec<_>>(), &[size]);
        }
    }

    #[test]
    fn a_plan_counts_the_micro_batches_that_run_together() {
        let figures = |keys: &str| {
            let arguments = format!(
                "--json {LLAMA_8B} --nodes=128 --gpus-per-node=8 --training.global_batch_size=16384 \
                 --activation_checkpoint.mode=full --parallelism.fsdp_max_micro_batches={keys}"
            );
            let text = plan_of(&arguments.split_whitespace().collect::<Vec<_>>()).expect("a plan");
            let json: serde_json::Value = serde_json::from_str(&text).expect("JSON");
            ["micro_batches_per_round", "device_bytes_per_rank", "sent_bytes_per_step"]
                .map(|name| json[name].as_u64().expect("a count"))
        };
        let ([one, memory, sent], [four, more, fewer]) = (figures("1"), figures("4"));
        assert_eq!((one, four), (1, 4));
        assert!(more > memory && 3 * fewer < sent, "{memory} {more} {sent} {fewer}");
    }

    #[test]
    fn the_step_time_follows_the_settings() {
        let part = |name: &str, arguments: &str| {
            let step = step(&format!("--gpus-per-node=8 {arguments}"));
            step["parts"][name].as_f64().expect("seconds")
        };
        // A traced step has 369 TFLOP of matmuls.
        assert_eq!((part("matmuls", "") * Rates::H100.matmul / 1e12).round(), 369.0);
        for (name, arguments, ratio) in [
            ("matmuls", "--training.global_batch_size=32", 3.99..4.01),
            ("matmuls", "--activation_checkpoint.mode=full", 1.3..1.34),
            ("matmuls", "--model.converters=quantize.linear.float8", 0.55..0.6),
            ("matmuls", "--lora.r=8", 0.66..0.68),
            ("matmuls", "--parallelism.tensor_parallel_degree=2", 0.49..0.51),
            ("attention", "--parallelism.context_parallel_degree=2", 0.49..0.51),
            ("attention", "--elastic.reduction=fast", 0.4..0.7),
            ("communication", "--parallelism.tensor_parallel_degree=2", 1.3..2.0),
        ] {
            let found = part(name, arguments) / part(name, "");
            assert!(ratio.contains(&found), "{name} with {arguments}: {found}");
        }
        for (name, arguments) in [
            ("host_optimizer", "--nodes=2"),
            ("host_optimizer", "--training.enable_cpu_offload=true"),
            ("muon", "--optimizer.name=Muon"),
            ("bubble", "--parallelism.pipeline_parallel_degree=2"),
        ] {
            assert!(part(name, "") == 0.0 && part(name, arguments) > 0.0, "{arguments}");
        }
    }

    /// peft counts the same adapters. The blocks have 6.98 G weights, the rest 1.05 G.
    #[test]
    fn frozen_weights_have_no_training_state() {
        for (format, frozen) in
            [("none", "16.1 GB, 8.0 GB"), ("nf4", "6.0 GB, 3.0 GB"), ("nf4-dq", "5.7 GB, 2.9 GB")]
        {
            let keys = format!(
                "--model.flavor=8B --lora.r=8 --quantize.base={format} --nodes=2 \
                 --parallelism.sharding=zero3 --training.mixed_precision_param=bf16"
            );
            let expected = ["3,407,872 parameters", "checkpoint                  40.9 MB", frozen];
            check(&keys.split_whitespace().collect::<Vec<_>>(), &expected);
        }
    }

    /// The sums that guides to other tools print.
    #[test]
    fn batches_and_degrees_are_the_published_ones() {
        let batch = |local, global| {
            let local = format!("--training.local_batch_size={local}");
            [local, format!("--training.global_batch_size={global}")]
        };
        // 512 / (8 · 2) = 32 accumulation steps.
        let [local, global] = &batch(2, 512);
        check(
            &["--gpus-per-node=8", local, global],
            &["512 sequences = 256 micro-batches of 2, 32 per pipeline"],
        );
        // 16 micro-batches · 2 · 4 = 128 sequences, and 16 / (2 · 2) = 4 pipelines.
        let [local, global] = &batch(2, 128);
        let degrees =
            ["tensor", "pipeline"].map(|of| format!("--parallelism.{of}_parallel_degree=2"));
        check(
            &["--nodes=2", "--gpus-per-node=8", local, global, &degrees[0], &degrees[1]],
            &["128 sequences = 64 micro-batches of 2, 16 per pipeline", "dp_replicate 4"],
        );
    }

    /// GPT from 7 to 175 billion parameters on as many devices as is usual, nodes of eight with
    /// 80 GB each: data-parallel degree, training state and memory of a device.
    #[test]
    fn large_models_fit_where_they_are_trained() {
        for (dim, layers, heads, nodes, tensor, stages, expected) in [
            (4096, 32, 32, 1, 1, 1, ["dp_shard 8", "13.3 GB per rank", "per rank         16.0 GB"]),
            (5120, 40, 40, 1, 2, 1, ["dp_shard 4", "25.7 GB per rank", "per rank         27.8 GB"]),
            (6144, 44, 48, 2, 4, 1, ["dp_shard 4", "20.3 GB per rank", "per rank         22.2 GB"]),
            (8192, 48, 64, 4, 4, 2, ["dp_shard 4", "19.5 GB per rank", "per rank         32.1 GB"]),
            (8192, 80, 64, 8, 8, 2, ["dp_shard 4", "16.2 GB per rank", "per rank         25.4 GB"]),
            (
                12288,
                96,
                96,
                16,
                8,
                4,
                ["dp_shard 4", "21.8 GB per rank", "per rank         41.3 GB"],
            ),
        ] {
            let keys = format!(
                "--nodes={nodes} --gpus-per-node=8 --elastic.device=cuda --model.name=gpt2 --model.flavor=124M \
                 --model.dim={dim} --model.n_layers={layers} --model.n_heads={heads} \
                 --model.n_kv_heads={heads} --model.hidden_dim={} --model.vocab_size=50304 \
                 --model.max_seq_len=2048 --training.local_batch_size=1 \
                 --training.mixed_precision_param=bfloat16 --activation_checkpoint.mode=full \
                 --parallelism.sharding=FULL_SHARD --parallelism.tensor_parallel_degree={tensor} \
                 --parallelism.pipeline_parallel_degree={stages}",
                4 * dim
            );
            check(&keys.split_whitespace().collect::<Vec<_>>(), &expected);
        }
    }

    #[test]
    fn a_plan_knows_who_shares_matrices_and_sequences() {
        let degrees =
            ["--parallelism.tensor_parallel_degree=2", "--parallelism.context_parallel_degree=2"];
        let with = |ranks| plan_of(&[&[ranks][..], &degrees].concat());
        let text = with("--nodes=9").expect("a plan");
        for expected in [
            "pp 1 × dp_replicate 2 × dp_shard 1 × cp 2 × tp 2 = 8 ranks, 1 stand by",
            "context parallel (CP)",
            "tensor parallel (TP)",
        ] {
            assert!(text.contains(expected), "{expected}\n{text}");
        }
        let why = with("--nodes=3").expect_err("no group");
        assert!(
            why.starts_with("3 ranks are fewer than the 4 that one model replica needs"),
            "{why}"
        );
    }

    #[test]
    fn the_impossible_is_refused_with_numbers() {
        let why = plan_of(&["--nodes=1", "--parallelism.pipeline_parallel_degree=9"]);
        let why = why.expect_err("four blocks");
        assert!(why.contains("9 layers, but the model has 4: at most 4 stages"), "{why}");
        let why =
            plan_of(&["--parallelism.sharding=none", "--parallelism.data_parallel_shard_degree=2"]);
        assert!(why.expect_err("no sharding").contains("zero2 or zero3"));
    }
}
