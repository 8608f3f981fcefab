//! The settings that have a few choices, with their spellings.

use layouts::{
    model::{BaseFormat, Float8Recipe, Scores},
    pipeline::Schedule,
};
use serde::{Deserialize, Serialize};

use crate::value::{Field, Kind, Value, choices};

/// Defines enums with the [`choices`] of their variants.
macro_rules! enums {
    ($($(#[$about:meta])* $type:ident {
        $($(#[$help:meta])* $variant:ident = $name:literal $(| $alias:literal)*,)+
    })+) => {$(
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $type {$($(#[$help])* $variant,)+}

        choices!($type {$($type::$variant = $name $(| $alias)*),+});
    )+};
}

enums! {
    /// How instructions and conversations become text.
    PromptStyle {
        /// The chat template if there is one, and otherwise Alpaca's prompt.
        Auto = "auto",
        /// The chat template.
        Chat = "chat",
        /// Alpaca's prompt.
        Alpaca = "alpaca",
        /// The response follows the prompt as it is.
        Plain = "plain",
    }

    /// How LitGPT makes Alpaca records of a dataset that has another form.
    #[derive(Serialize)]
    LitgptRecords {
        /// The first question and answer of each conversation.
        Deita = "deita",
        /// Each question with its answer.
        DeitaMultiturn = "deita-multiturn",
        /// The input is the instruction.
        LongForm = "longform",
    }

    /// Which tokens see which.
    MaskType {
        /// Those before them.
        Causal = "causal",
        /// Those before them in their document.
        BlockCausal = "block_causal",
    }

    /// The choices of `optimizer.name`. The engine finds each by its name.
    Algorithm {
        /// Adam with decoupled weight decay.
        AdamW = "AdamW",
        /// Adam with weight decay as a part of the gradient.
        Adam = "Adam",
        /// Stochastic gradient descent, with momentum or without.
        Sgd = "SGD",
        /// Orthogonalized momentum for matrices, and AdamW for the rest.
        Muon = "Muon",
    }

    /// The factor on Muon's learning rate for a matrix of A rows and B columns.
    AdjustLr {
        /// 0.2 √max(A, B).
        MatchRmsAdamW = "match_rms_adamw",
        /// √max(1, A/B).
        Original = "original",
    }

    /// Shapes of the decay.
    DecayType {
        /// A straight line.
        Linear = "linear",
        /// 1 − √t.
        Sqrt = "sqrt",
        /// Half a cosine.
        Cosine = "cosine",
    }

    /// Number formats of forward and backward.
    #[derive(Default, Serialize, Deserialize)]
    ComputePrecision {
        /// 32-bit floats.
        #[default]
        Float32 = "float32" | "fp32" | "32-true" | "no",
        /// bfloat16, with 32-bit master weights.
        Bfloat16 = "bfloat16" | "bf16" | "bf16-mixed",
        /// Half precision, the same way, with a dynamic scale of the loss.
        Float16 = "float16" | "fp16" | "16-mixed",
    }

    /// Number formats of gradient sums.
    ReducePrecision {
        /// 32-bit floats.
        Float32 = "float32" | "fp32",
        /// bfloat16.
        Bfloat16 = "bfloat16" | "bf16",
    }

    /// Number formats of training.
    Precision {
        /// 32-bit floats throughout.
        Float32 = "float32",
    }

    /// How training state is spread over data-parallel ranks.
    ShardingMode {
        /// Not at all.
        None = "none" | "NO_SHARD" | "replicated" | "ddp",
        /// The optimizer state.
        Zero1 = "zero1" | "zero-1" | "zero_1" | "distributed_optimizer",
        /// And gradients.
        Zero2 = "zero2" | "zero-2" | "zero_2" | "SHARD_GRAD_OP",
        /// And weights.
        Zero3 = "zero3" | "zero-3" | "zero_3" | "FULL_SHARD" | "fsdp" | "fsdp2",
        /// All three within groups, which are replicas of each other.
        Hybrid = "hybrid" | "HYBRID_SHARD" | "hsdp",
        /// ZeRO-3 within groups that the job chooses.
        Auto = "auto",
    }

    /// When ZeRO-3 gives weights up.
    #[derive(Default, Serialize, Deserialize)]
    Reshard {
        /// After the forward pass, unless there is a pipeline, which would gather them for each
        /// micro-batch. The latest 32 MB stay in any case.
        #[default]
        Default = "default",
        /// After the forward pass.
        Always = "always",
        /// After the backward pass.
        Never = "never",
    }

    /// How keys and values reach the ranks that share a sequence.
    RotateMethod {
        /// All at once.
        AllGather = "allgather",
        /// One after the other, round a ring.
        AllToAll = "alltoall",
    }

    /// Which blocks recompute their activations.
    RecomputeMode {
        /// None.
        None = "none",
        /// Every n-th.
        Selective = "selective",
        /// All.
        Full = "full",
        /// As many as it takes.
        Budget = "memory_budget",
        /// All, unless the mesh fits without that.
        Auto = "auto",
    }

    /// Types that models are exported in.
    ExportDtype {
        Float32 = "float32",
        Float16 = "float16",
        Bfloat16 = "bfloat16",
    }

    /// When the training step waits for a checkpoint.
    AsyncMode {
        /// Until the state is copied to memory.
        Async = "async",
        /// Like [`Self::Async`], with the staging buffers of a GPU in pinned memory.
        AsyncWithPinnedMem = "async_with_pinned_mem",
        /// Until it is on disk.
        Disabled = "disabled",
    }

    /// Orders in which gradients are summed.
    Reduction {
        /// A fixed tree over micro-batches.
        Ordered = "ordered" | "tree",
        /// NCCL's own order, which depends on the mesh.
        Fast = "fast",
    }

    /// Ways of tensors between ranks of one machine.
    TensorTransport {
        /// Through shared memory where there is some.
        Auto = "auto",
        /// Over TCP, as between machines.
        Tcp = "tcp",
    }

    /// Whether shards have a copy in another node's host memory.
    PeerCopies {
        /// Where memory allows.
        Auto = "auto",
        /// Always.
        On = "on",
        /// Never.
        Off = "off",
    }

    /// What is done about a slow rank. Each choice includes those before it.
    Stragglers {
        /// Nothing is measured.
        Off = "off",
        /// It is named.
        Report = "report",
        /// It gets fewer micro-batches.
        Rebalance = "rebalance",
        /// Its node is swapped for a standby or dropped, when that is faster.
        Replace = "replace",
    }

    /// When the links between nodes are tested.
    ProbeLinks {
        /// After a collective failure without a culprit, and when steps may be too slow.
        Auto = "auto",
        /// Also before each mesh trains.
        Always = "always",
        /// Never.
        Off = "off",
    }

    /// What identifies the final weights and state.
    FinalDigest {
        /// SHA-256 for small models, and both kinds for large ones.
        Auto = "auto",
        /// SHA-256, which one rank computes.
        Sha256 = "sha256",
        /// Checksums, to which each rank adds its shard.
        Checksum = "checksum",
        /// SHA-256 and checksums.
        Both = "both",
    }

    /// What workers compute with.
    Device {
        /// GPUs where there are some.
        Auto = "auto",
        /// The processor.
        Cpu = "cpu",
        /// NVIDIA GPUs.
        Cuda = "cuda",
    }
}

choices!(Scores { Scores::Softmax = "softmax", Scores::Sigmoid = "sigmoid" });

choices!(BaseFormat {
    BaseFormat::Plain = "none",
    BaseFormat::Nf4 = "nf4" | "bnb.nf4",
    BaseFormat::Nf4Double = "nf4-dq" | "bnb.nf4-dq",
});

choices!(Float8Recipe {
    Float8Recipe::Tensorwise = "tensorwise",
    Float8Recipe::Rowwise = "rowwise",
    Float8Recipe::RowwiseWithGwHp = "rowwise_with_gw_hp",
});

choices!(Schedule {
    Schedule::OneForwardOneBackward = "1F1B",
    Schedule::GPipe = "GPipe" | "afab",
    Schedule::Interleaved = "Interleaved1F1B",
    Schedule::ZeroBubble = "ZeroBubble" | "ZB-H1" | "ZBH1",
});

impl FinalDigest {
    /// Above this many trained parameters, `auto` adds checksums.
    const LARGE_MODEL: usize = 1_000_000_000;

    /// Whether a job with so many trained parameters ends with checksums.
    #[must_use]
    pub fn is_checksum(self, parameters: usize) -> bool {
        matches!(self, Self::Checksum | Self::Both)
            || self == Self::Auto && parameters > Self::LARGE_MODEL
    }

    /// Whether a job ends with SHA-256 digests.
    #[must_use]
    pub fn has_sha256(self) -> bool {
        self != Self::Checksum
    }
}

/// What selective recomputation computes again. torchtitan writes the count as text, `'2'`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Selective {
    /// Every n-th block.
    Every(u32),
    /// Cheap operations of every block.
    Op,
}

impl Field for Selective {
    const KIND: Kind = Kind::Integer;
    const CHOICES: &'static [&'static str] = &["op", "an integer, ≥ 1"];
    fn from_value(value: &Value) -> Option<Self> {
        let count = match value {
            Value::Text(text) if text == "op" => return Some(Self::Op),
            Value::Text(text) => text.parse().ok()?,
            value => u32::from_value(value)?,
        };
        (count > 0).then_some(Self::Every(count))
    }
    fn to_value(&self) -> Value {
        match self {
            Self::Every(count) => count.to_value(),
            Self::Op => Value::Text("op".into()),
        }
    }
}
