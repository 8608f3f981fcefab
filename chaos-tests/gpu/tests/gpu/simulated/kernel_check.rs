//! The check of the GPU kernels at a worker's start, on mutants of their PTX.

use std::{collections::BTreeSet, fs, ops::Range};

use chaos_tests::harness::{Run, Setup};
use gpu_tests::{Ranks, protocol::Request};
use serde_json::Value;
use tempfile::TempDir;

use crate::support::{LIMIT, job, read};

const FUSED: &str = include_str!("../../../../../engine/src/device/fused.ptx");
const OPTIMIZERS: &str = include_str!("../../../../../engine/shards/src/kernels.ptx");
const REDUCTIONS: &str =
    include_str!("../../../../../transport/src/collective/nccl/ffi/kernels.ptx");

/// The start of an instruction, and what a mutant has in its place. None changes an address.
const MUTATIONS: [(&str, &str); 8] = [
    ("add.rn.f", "sub.rn.f"),
    ("sub.rn.f", "add.rn.f"),
    ("mul.rn.f", "add.rn.f"),
    ("div.rn.f", "mul.rn.f"),
    ("max.f32", "min.f32"),
    ("ex2.approx.ftz", "mov"),
    ("st.global", "// st.global"),
    ("atom.global", "// atom.global"),
];

struct Mutant {
    module: &'static str,
    kernel: &'static str,
    replaced: Range<usize>,
    by: &'static str,
}

impl Mutant {
    fn text(&self) -> String {
        let Range { start, end } = self.replaced;
        [&self.module[..start], self.by, &self.module[end..]].concat()
    }

    /// The original instruction.
    fn line(&self) -> &str {
        self.module[self.replaced.start..].lines().next().expect("a line")
    }

    /// Whether the check's `reply` names the kernel, and says what the worker does.
    fn is_named_in(&self, reply: &str) -> bool {
        if self.module != FUSED {
            return reply.contains(&format!("kernel {} gives other values", self.kernel))
                && reply.contains("elastic.check_kernels = false");
        }
        let family = ["_bf16", "_f16", "_f32"].iter().find_map(|end| self.kernel.strip_suffix(end));
        reply.contains(&format!(
            "failed its check on this GPU ({} gives",
            family.unwrap_or(self.kernel)
        ))
    }
}

/// The mutants of each kernel, in the order of their instructions.
fn mutants() -> Vec<Vec<Mutant>> {
    let mut kernels = Vec::new();
    for module in [FUSED, OPTIMIZERS, REDUCTIONS] {
        for (start, _) in module.match_indices(".entry ") {
            let body = module[start + ".entry ".len()..].split(".entry ").next().expect("a body");
            let (kernel, _) = body.split_once('(').expect("parameters");
            let mut all = Vec::new();
            for (from, by) in MUTATIONS {
                all.extend(body.match_indices(from).map(|(at, _)| {
                    let at = start + ".entry ".len() + at;
                    Mutant { module, kernel, replaced: at..at + from.len(), by }
                }));
            }
            all.sort_by_key(|mutant| mutant.replaced.start);
            kernels.push(all);
        }
    }
    kernels
}

/// The check's warning or error for each module, or `null`. Each gets a process of its own.
fn check(modules: impl IntoIterator<Item = String>) -> Vec<String> {
    let (folder, modules) = (TempDir::new().expect("a folder"), Vec::from_iter(modules));
    let mut replies = Vec::new();
    for batch in modules.chunks(8) {
        let mut ranks = Ranks::spawn(batch.len());
        for (rank, module) in batch.iter().enumerate() {
            let path = folder.path().join(rank.to_string());
            fs::write(&path, module).expect("a file");
            ranks.run_on(rank, &Request::Inject(format!("ptx={}", path.display())));
        }
        let texts = ranks.attempt(&Request::CheckKernels).into_iter();
        replies.extend(texts.map(|reply| reply.map_or_else(|error| error, |it| it.to_string())));
    }
    replies
}

#[test]
fn the_check_names_a_mutant_of_each_kernel() {
    let kernels = mutants();
    assert_eq!(kernels.len(), 34);
    let middle = Vec::from_iter(kernels.iter().map(|mutants| &mutants[mutants.len() / 2]));
    let replies = check(middle.iter().map(|mutant| mutant.text()));
    for (mutant, reply) in middle.iter().zip(replies) {
        assert!(mutant.is_named_in(&reply), "{} at {:?}: {reply}", mutant.kernel, mutant.replaced);
    }
}

#[test]
#[ignore = "campaign: every mutant"]
fn campaign_the_check_notices_every_mutant_that_changes_a_value() {
    // Adding zero changes nothing, and only bfloat16 has peaks.
    let matters = |mutant: &Mutant| {
        let line = mutant.line();
        let is_unused = line.starts_with("atom") && mutant.kernel.ends_with("_f16");
        !(is_unused || line.starts_with("add") && line.ends_with("0f00000000;"))
    };
    let all = Vec::from_iter(mutants().into_iter().flatten().filter(matters));
    let mut missed = Vec::new();
    for batch in all.chunks(64) {
        for (mutant, reply) in batch.iter().zip(check(batch.iter().map(Mutant::text))) {
            if !mutant.is_named_in(&reply) {
                let line = mutant.module[..mutant.replaced.start].lines().count();
                missed.push(format!("{}, line {line}: {} {reply}", mutant.kernel, mutant.line()));
            }
        }
    }
    assert!(missed.is_empty(), "{} of {}:\n{}", missed.len(), all.len(), missed.join("\n"));
}

/// The interpreter computes approximate instructions exactly. CUDA allows them 2 ulp, and a
/// logarithm near 1 an absolute error. This adds far more than either, in each direction.
#[test]
fn the_errors_of_approximate_instructions_cause_no_false_alarm() {
    let skewed = |ulps: [i32; 3]| {
        let skew = |line: &str| {
            let opcodes = ["ex2.approx", "rcp.approx", "lg2.approx"];
            let Some(at) = opcodes.iter().position(|opcode| line.contains(opcode)) else {
                return format!("{line}\n");
            };
            let to = line.split_whitespace().nth(1).expect("a result").trim_end_matches(',');
            // Zero has no neighbor below.
            format!("{line} add.s32 {to}, {to}, {}; max.s32 {to}, {to}, 0;\n", ulps[at])
        };
        FUSED.lines().map(skew).collect::<String>()
    };
    let modules = [[8, 8, 8], [-8, -8, -8], [8, -8, -8], [-8, 8, 8]].map(skewed);
    assert!(modules[0].matches("max.s32").count() > 50);
    assert_eq!(check(modules), ["null"; 4]);
}

/// A job of two workers on one node, whose driver loads `ptx` in place of that module.
fn job_with(folder: &TempDir, ptx: &str, arguments: &[&str]) -> Setup {
    let mut setup = job("kernel-check", 1, 4, folder.path());
    // The feed-forward layer must learn enough to show in the loss.
    setup.arguments.retain(|argument| !argument.starts_with("--model.hidden_dim"));
    let keys = ["--model.hidden_dim=1024", "--optimizer.lr=1e-2", "--lr_scheduler.warmup_steps=1"];
    setup.arguments.extend(keys.map(String::from));
    let file = folder.path().join("module.ptx");
    fs::write(&file, ptx).expect("a file");
    setup.environment.push(("NCCL_DOUBLE_FAULT", format!("ptx={}", file.display())));
    setup.arguments.extend(["--nproc-per-node=2"].iter().chain(arguments).map(|it| it.to_string()));
    setup
}

/// What a job that has finished has reported.
struct Finished {
    console: String,
    report: Value,
    canary: Value,
    /// Of the required and of the fused kernels.
    verdicts: BTreeSet<String>,
}

fn finished(setup: Setup) -> Finished {
    let mut run = Run::start(setup);
    run.finish(LIMIT);
    let history = run.history();
    let first = |kind| history.of(kind).next().expect(kind);
    let checks = history.of("kernels_checked");
    Finished {
        console: read(&run, "run.log"),
        report: first("job_finished")["report"].clone(),
        canary: first("digests_recorded")["arithmetic"].clone(),
        verdicts: checks.map(|it| format!("{} {}", it["required"], it["fused"])).collect(),
    }
}

#[test]
fn a_job_with_a_wrong_fused_kernel_warns_once_and_trains_on_libtorchs_operators() {
    // float8 takes its scales from SwiGLU's kernel.
    const FLOAT8: [&str; 2] =
        ["--model.converters=quantize.linear.float8", "--quantize.linear.float8.emulate=true"];
    let folder = TempDir::new().expect("a folder");
    let wrong_sign = FUSED.replace("0fBFB8AA3B", "0f3FB8AA3B");
    let wrong = finished(job_with(&folder, &wrong_sign, &FLOAT8));
    assert_eq!(wrong.console.matches("failed its check").count(), 1, "{}", wrong.console);
    assert_eq!(wrong.verdicts, [r#""passed" "failed""#.into()].into());

    let turned_off = [&FLOAT8[..], &["--elastic.fused_kernels=false"]].concat();
    let off = finished(job_with(&folder, &wrong_sign, &turned_off));
    assert!(!off.console.contains("failed its check"));
    assert_eq!(off.verdicts, [r#""passed" "off""#.into()].into());
    assert_eq!(off.report["weights_sha256"], wrong.report["weights_sha256"]);

    let fused = finished(job_with(&folder, FUSED, &FLOAT8));
    assert_eq!(fused.verdicts, [r#""passed" "passed""#.into()].into());
    let [with, without] = [&fused, &off].map(|run| run.report["loss"].as_f64().unwrap());
    assert!((with - without).abs() < 0.02, "{with} and {without}");
    assert_ne!(fused.canary, wrong.canary, "the nodes round differently");
}

#[test]
fn fused_kernels_that_do_not_load_are_replaced() {
    let [reply] = &check([FUSED.replace("prmt.b32", "unknown.b32")])[..] else { panic!() };
    assert!(reply.contains("failed its check on this GPU (cuModuleLoadData"), "{reply}");
}

#[test]
fn a_worker_with_a_wrong_optimizer_kernel_trains_only_if_the_check_is_waived() {
    let folder = TempDir::new().expect("a folder");
    // The job uses AdamW.
    let wrong = mutants().into_iter().flatten().find(|it| it.kernel == "sgd").unwrap().text();
    let mut run = Run::start(job_with(&folder, &wrong, &[]));
    assert!(!run.end(LIMIT).success());
    let console = read(&run, "run.log");
    assert!(console.contains("kernel sgd gives other values"), "{console}");
    assert!(console.contains("check_kernels") && run.step() == 0, "{console}");
    drop(run);

    let waived = finished(job_with(&folder, &wrong, &["--elastic.check_kernels=false"]));
    assert_eq!(waived.verdicts, [r#""off" "passed""#.into()].into());
}
