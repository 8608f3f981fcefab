//! Models at their real size, with shapes but without values. The peaks are those of the tensors:
//! kernel workspaces, NCCL's buffers and fragmentation are not simulated.

use std::process::Command;

use chaos_tests::harness::elastic;
use engine::{
    config::{Recompute, Sharding},
    model::{Shape, registry},
};
use gpu_tests::{
    Counter::*,
    Counters, Ranks,
    protocol::{Options, Request, ZERO_LLAMA},
};
use settings::schema::{ComputePrecision, Reshard};

use crate::support::{DEFAULTS, Mesh, config};

const SEQ_LEN: usize = 8192;

#[derive(Clone, Copy, Debug)]
struct Case {
    flavor: &'static str,
    mesh: Mesh,
    dtype: ComputePrecision,
    recompute: Recompute,
    /// Sequences that each data-parallel rank accumulates in a step.
    accumulation: u32,
    /// Those of them that run together. They must fit into an H100.
    round: u32,
    on_node: usize,
    fast: bool,
    bfloat16_sums: bool,
}

const LLAMA_8B: Case = Case {
    flavor: "8B",
    mesh: Mesh::fsdp(8),
    dtype: ComputePrecision::Bfloat16,
    recompute: Recompute::Never,
    accumulation: 1,
    round: 1,
    on_node: 8,
    fast: false,
    bfloat16_sums: false,
};

const CHECKPOINTED: Case = Case { recompute: Recompute::Every(1), ..LLAMA_8B };

/// Ranks whose memory never runs out.
fn spawn(count: usize) -> Ranks {
    let memory = (1_u64 << 40).to_string();
    Ranks::spawn_with(count, &[("NCCL_DOUBLE_DRY", "1"), ("NCCL_DOUBLE_MEMORY", &memory)])
}

impl Case {
    /// Trains a step, and checks that `elastic plan` is close to its peak memory.
    /// Returns that peak and each rank's counters of the step.
    fn check(self, ranks: &mut Ranks) -> (i64, Vec<Counters>) {
        let mut config = config();
        let llama = registry::find("llama3", self.flavor).expect("a known flavor");
        config.model = Shape { name: ZERO_LLAMA.into(), ..llama };
        config.parallelism.reshard_after_forward = Reshard::Default;
        let training = &mut config.training;
        training.global_batch_size = (self.accumulation * self.mesh.data) as usize;
        (training.seq_len, training.dtype) = (SEQ_LEN, self.dtype);
        training.activation_checkpoint = self.recompute;

        let (options, members) = (
            Options { fast: self.fast, bfloat16_sums: self.bfloat16_sums, ..DEFAULTS },
            self.mesh.ranks(),
        );
        ranks.begin(&self.mesh.apply(&config), options, members);
        if self.round > 1 || self.on_node < 8 {
            ranks.run(&Request::Arrange(self.on_node, self.round));
        }
        ranks.run(&Request::ResetPeak);
        let step = ranks.count(Ranks::step);
        step.iter().for_each(Counters::assert_no_misuse);
        let peak = ranks.counters()[..members].iter().map(|rank| rank[PeakAllocated]).max();
        let (peak, planned) = (peak.expect("a rank"), self.planned_bytes());
        eprintln!("{self:?}: peak {peak}, planned {planned:.0}, {:?}", step[0]);
        // Rounds fill the memory that the plan leaves, so there it must not be too low.
        let allowed = if self.round > 1 { 1.0..=1.15 } else { 0.95..=1.05 };
        assert!(allowed.contains(&(planned / peak as f64)));
        (peak, step)
    }

    fn planned_bytes(self) -> f64 {
        let Self { mesh, .. } = self;
        let sharding = match mesh.sharding {
            Sharding::Replicated => "NO_SHARD",
            Sharding::Zero1 => "zero1",
            Sharding::Zero2 => "SHARD_GRAD_OP",
            Sharding::Zero3 => "FULL_SHARD",
        };
        let recompute = match self.recompute {
            Recompute::Never => "none",
            Recompute::Cheap => "selective --activation_checkpoint.selective_ac_option=op",
            _ => "full",
        };
        let on_node = self.on_node.min(mesh.ranks());
        let arguments = [
            format!("plan --elastic.device=cuda --gpus-per-node={on_node}"),
            format!("--nodes={}", mesh.ranks() / on_node),
            format!("--parallelism.fsdp_max_micro_batches={}", self.round),
            format!("--elastic.reduction={}", if self.fast { "fast" } else { "ordered" }),
            format!("--model.flavor={} --activation_checkpoint.mode={recompute}", self.flavor),
            format!("--training.seq_len={SEQ_LEN} --training.local_batch_size=1"),
            format!("--training.global_batch_size={}", self.accumulation * mesh.data),
            format!("--training.mixed_precision_param={:?}", self.dtype).to_lowercase(),
            format!(
                "--training.mixed_precision_reduce={}",
                if self.bfloat16_sums { "bf16" } else { "fp32" }
            ),
            format!("--parallelism.sharding={sharding}"),
            format!("--parallelism.data_parallel_replicate_degree={}", mesh.replicas.max(1)),
            format!("--parallelism.tensor_parallel_degree={}", mesh.tensor),
            format!("--parallelism.context_parallel_degree={}", mesh.context),
            format!("--parallelism.pipeline_parallel_degree={}", mesh.stages()),
        ];
        let output = Command::new(elastic()).args(arguments.join(" ").split(' ')).output();
        let output = output.expect("elastic starts");
        let plan = String::from_utf8_lossy(&output.stdout);
        let line = plan.lines().find_map(|line| line.strip_prefix("GPU memory per rank"));
        let size = line.and_then(|line| line.trim().strip_suffix(" GB")?.parse::<f64>().ok());
        1e9 * size.unwrap_or_else(|| panic!("{output:?}"))
    }
}

#[test]
fn llama_8b_fits_eight_gpus_as_planned() {
    let (peak, step) = LLAMA_8B.check(&mut spawn(8));
    assert!(peak <= 72 << 30);
    for rank in step {
        assert!(rank[NcclSent] <= 43_000_000_000 && rank[Launches] <= 5000, "{rank:?}");
        assert!(rank[Uploaded] <= 16 * SEQ_LEN as i64 + 4096, "{rank:?}");
        assert!(rank[Downloaded] <= 64 << 10 && rank[Pageable] == 0, "{rank:?}");
        assert!(rank[HostWaits] <= 2, "{rank:?}");
    }
}

#[test]
#[ignore = "a long campaign: make test-all"]
fn campaign_the_plan_predicts_the_memory_of_other_layouts() {
    let mut ranks = spawn(8);
    for case in [
        CHECKPOINTED,
        Case { flavor: "70B", ..CHECKPOINTED },
        Case { mesh: Mesh::fsdp(2), accumulation: 4, ..CHECKPOINTED },
        Case { mesh: Mesh::fsdp(2), accumulation: 4, fast: true, ..CHECKPOINTED },
        Case { mesh: Mesh::fsdp(2), recompute: Recompute::Cheap, ..LLAMA_8B },
        Case { mesh: Mesh::fsdp(2), dtype: ComputePrecision::Float32, ..LLAMA_8B },
        Case { mesh: Mesh::HSDP, ..CHECKPOINTED },
        Case { mesh: Mesh::data(Sharding::Replicated, 2), accumulation: 3, ..CHECKPOINTED },
        Case { mesh: Mesh::data(Sharding::Zero1, 4), ..CHECKPOINTED },
        Case { mesh: Mesh::data(Sharding::Zero2, 4), ..CHECKPOINTED },
        Case { mesh: Mesh { data: 4, ..Mesh::TP }, ..CHECKPOINTED },
        Case { mesh: Mesh { data: 2, ..Mesh::TP }, ..LLAMA_8B },
        Case { mesh: Mesh { data: 2, ..Mesh::CP }, ..LLAMA_8B },
        Case { mesh: Mesh { data: 2, ..Mesh::PP }, accumulation: 4, ..LLAMA_8B },
    ] {
        case.check(&mut ranks);
    }
}

#[test]
#[ignore = "a long campaign: make test-all"]
fn campaign_the_plan_predicts_the_memory_of_rounds() {
    let (mut ranks, base) = (spawn(4), Case { mesh: Mesh::fsdp(4), ..CHECKPOINTED });
    for case in [
        Case { accumulation: 4, round: 4, ..base },
        Case { accumulation: 3, round: 3, on_node: 2, ..base },
        Case { accumulation: 4, round: 2, ..base },
        Case { accumulation: 2, round: 2, fast: true, ..base },
    ] {
        case.check(&mut ranks);
    }
}

#[test]
#[ignore = "a long campaign: make test-all"]
fn campaign_the_plan_predicts_the_memory_of_bfloat16_sums_and_of_sums_within_nodes() {
    let (mut ranks, base) =
        (spawn(4), Case { mesh: Mesh::fsdp(4), bfloat16_sums: true, ..CHECKPOINTED });
    let ddp = Case { mesh: Mesh::data(Sharding::Replicated, 4), on_node: 2, ..base };
    for case in [
        Case { accumulation: 3, round: 3, on_node: 2, ..base },
        Case { mesh: Mesh::fsdp(2), accumulation: 4, ..base },
        Case { accumulation: 3, ..ddp },
        Case { bfloat16_sums: false, ..ddp },
    ] {
        case.check(&mut ranks);
    }
}
