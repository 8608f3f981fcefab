//! Types of keys that are no plain values: choices with their spellings, and lists.

use layouts::model::{NAMES, flavors};

use super::value::{Field, Kind, Value, choices};

/// The name of a model or flavor: one of ours in its own spelling, or anybody else's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Name(pub String);

impl Field for Name {
    const KIND: Kind = Kind::Text;
    fn from_value(value: &Value) -> Option<Self> {
        let Value::Text(text) = value else { return None };
        let flavors = NAMES.iter().flat_map(|name| flavors(name));
        let known = NAMES.iter().chain(flavors).find(|known| known.eq_ignore_ascii_case(text));
        Some(Self(known.map_or_else(|| text.clone(), ToString::to_string)))
    }
    fn to_value(&self) -> Value {
        Value::Text(self.0.clone())
    }
}

/// Which tokens see which.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MaskType {
    /// Those before them.
    Causal,
    /// Those before them in their document.
    BlockCausal,
}
choices!(MaskType { MaskType::Causal = "causal", MaskType::BlockCausal = "block_causal" });

/// The choices of `optimizer.name`. The engine finds each by its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Algorithm {
    /// Adam with decoupled weight decay.
    AdamW,
    /// Adam with weight decay as a part of the gradient.
    Adam,
    /// Stochastic gradient descent, with momentum or without.
    Sgd,
    /// Orthogonalized momentum for matrices, and AdamW for the rest.
    Muon,
}
choices!(Algorithm {
    Algorithm::AdamW = "AdamW",
    Algorithm::Adam = "Adam",
    Algorithm::Sgd = "SGD",
    Algorithm::Muon = "Muon",
});

/// The factor on Muon's learning rate for a matrix of A rows and B columns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdjustLr {
    /// 0.2 √max(A, B).
    MatchRmsAdamW,
    /// √max(1, A/B).
    Original,
}
choices!(AdjustLr { AdjustLr::MatchRmsAdamW = "match_rms_adamw", AdjustLr::Original = "original" });

/// Shapes of the decay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DecayType {
    /// A straight line.
    Linear,
    /// 1 − √t.
    Sqrt,
    /// Half a cosine.
    Cosine,
}
choices!(DecayType {
    DecayType::Linear = "linear",
    DecayType::Sqrt = "sqrt",
    DecayType::Cosine = "cosine",
});

/// Number formats of forward and backward.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ComputePrecision {
    /// 32-bit floats.
    Float32,
    /// bfloat16, with 32-bit master weights.
    Bfloat16,
    /// Half precision, the same way, with a dynamic scale of the loss.
    Float16,
}
choices!(ComputePrecision {
    ComputePrecision::Float32 = "float32" | "fp32" | "32-true" | "no",
    ComputePrecision::Bfloat16 = "bfloat16" | "bf16" | "bf16-mixed",
    ComputePrecision::Float16 = "float16" | "fp16" | "16-mixed",
});

/// Number formats of gradient sums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReducePrecision {
    /// 32-bit floats.
    Float32,
    /// bfloat16.
    Bfloat16,
}
choices!(ReducePrecision {
    ReducePrecision::Float32 = "float32" | "fp32",
    ReducePrecision::Bfloat16 = "bfloat16" | "bf16",
});

/// Number formats of training.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precision {
    /// 32-bit floats throughout.
    Float32,
}
choices!(Precision { Precision::Float32 = "float32" });

/// How training state is spread over data-parallel ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Strategy {
    /// As the keys say.
    Fixed(ShardingMode),
    /// ZeRO-3 within groups that the job chooses.
    Auto,
}

impl Field for Strategy {
    const KIND: Kind = Kind::Text;
    const CHOICES: &'static [&'static str] = &["none", "zero1", "zero2", "zero3", "hybrid", "auto"];

    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Text(text) if text.eq_ignore_ascii_case("auto") => Some(Self::Auto),
            other => ShardingMode::from_value(other).map(Self::Fixed),
        }
    }

    fn to_value(&self) -> Value {
        match self {
            Self::Fixed(mode) => mode.to_value(),
            Self::Auto => Value::Text("auto".into()),
        }
    }
}

impl From<ShardingMode> for Strategy {
    fn from(mode: ShardingMode) -> Self {
        Self::Fixed(mode)
    }
}

impl From<Strategy> for ShardingMode {
    fn from(strategy: Strategy) -> Self {
        match strategy {
            Strategy::Fixed(mode) => mode,
            Strategy::Auto => Self::Zero3,
        }
    }
}

/// The fixed ways to spread training state over data-parallel ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardingMode {
    /// Not at all.
    None,
    /// The optimizer state.
    Zero1,
    /// And gradients.
    Zero2,
    /// And weights.
    Zero3,
    /// All three within groups, which are replicas of each other.
    Hybrid,
}
choices!(ShardingMode {
    ShardingMode::None = "none" | "NO_SHARD" | "replicated" | "ddp",
    ShardingMode::Zero1 = "zero1" | "zero-1" | "zero_1" | "distributed_optimizer",
    ShardingMode::Zero2 = "zero2" | "zero-2" | "zero_2" | "SHARD_GRAD_OP",
    ShardingMode::Zero3 = "zero3" | "zero-3" | "zero_3" | "FULL_SHARD" | "fsdp" | "fsdp2",
    ShardingMode::Hybrid = "hybrid" | "HYBRID_SHARD" | "hsdp",
});

/// When ZeRO-3 gives weights up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reshard {
    /// After the forward pass, unless there is a pipeline.
    Default,
    /// After the forward pass.
    Always,
    /// After the backward pass.
    Never,
}
choices!(Reshard {
    Reshard::Default = "default",
    Reshard::Always = "always",
    Reshard::Never = "never",
});

/// How keys and values reach the ranks that share a sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RotateMethod {
    /// All at once.
    AllGather,
    /// One after the other, round a ring.
    AllToAll,
}
choices!(RotateMethod {
    RotateMethod::AllGather = "allgather",
    RotateMethod::AllToAll = "alltoall",
});

/// Orders of a pipeline's passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PipelineSchedule {
    /// All forward, then all backward.
    GPipe,
    /// One forward, one backward.
    OneForwardOneBackward,
    /// The same over several chunks of the model on each rank.
    Interleaved,
    /// The gradients of weights fill the bubble.
    ZeroBubble,
}
choices!(PipelineSchedule {
    PipelineSchedule::OneForwardOneBackward = "1F1B",
    PipelineSchedule::GPipe = "GPipe" | "afab",
    PipelineSchedule::Interleaved = "Interleaved1F1B",
    PipelineSchedule::ZeroBubble = "ZeroBubble" | "ZB-H1" | "ZBH1",
});

/// Lists of modules by name, one for each part of the model.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Modules(pub Vec<Vec<String>>);

impl Field for Modules {
    const KIND: Kind = Kind::Text;
    const CHOICES: &'static [&'static str] = &["a list of lists of modules"];
    fn from_value(value: &Value) -> Option<Self> {
        let part = |value: &Value| match value {
            Value::List(names) => names.iter().map(String::from_value).collect::<Option<Vec<_>>>(),
            _ => None,
        };
        match value {
            Value::Unset => Some(Self::default()),
            Value::List(parts) => parts.iter().map(part).collect::<Option<_>>().map(Self),
            // An argument is written as in a file.
            Value::Text(text) if text.is_empty() => Some(Self::default()),
            Value::Text(text) => serde_json::from_str(text).ok().map(Self),
            _ => None,
        }
    }
    fn to_value(&self) -> Value {
        let part =
            |names: &Vec<String>| Value::List(names.iter().cloned().map(Value::Text).collect());
        Value::List(self.0.iter().map(part).collect())
    }
}

/// Who decides which blocks recompute their activations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recomputation {
    /// As the keys say.
    Fixed(RecomputeMode),
    /// All, unless the mesh fits without that.
    Auto,
}

impl Field for Recomputation {
    const KIND: Kind = Kind::Text;
    const CHOICES: &'static [&'static str] =
        &["none", "selective", "full", "memory_budget", "auto"];

    fn from_value(value: &Value) -> Option<Self> {
        match value {
            Value::Text(text) if text.eq_ignore_ascii_case("auto") => Some(Self::Auto),
            other => RecomputeMode::from_value(other).map(Self::Fixed),
        }
    }

    fn to_value(&self) -> Value {
        match self {
            Self::Fixed(mode) => mode.to_value(),
            Self::Auto => Value::Text("auto".into()),
        }
    }
}

impl From<RecomputeMode> for Recomputation {
    fn from(mode: RecomputeMode) -> Self {
        Self::Fixed(mode)
    }
}

impl From<Recomputation> for RecomputeMode {
    fn from(recomputation: Recomputation) -> Self {
        match recomputation {
            Recomputation::Fixed(mode) => mode,
            Recomputation::Auto => Self::Full,
        }
    }
}

/// Which blocks recompute their activations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecomputeMode {
    /// None.
    None,
    /// Every n-th.
    Selective,
    /// All.
    Full,
    /// As many as it takes.
    Budget,
}
choices!(RecomputeMode {
    RecomputeMode::None = "none",
    RecomputeMode::Selective = "selective",
    RecomputeMode::Full = "full",
    RecomputeMode::Budget = "memory_budget",
});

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

/// Parts of a checkpoint, by the names that torchtitan has for them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Parts(pub Vec<String>);

impl Field for Parts {
    const KIND: Kind = Kind::Text;
    const CHOICES: &'static [&'static str] =
        &["optimizer", "train_state", "lr_scheduler", "dataloader"];
    fn from_value(value: &Value) -> Option<Self> {
        let names: Vec<&str> = match value {
            Value::Text(text) => text.split(',').map(str::trim).filter(|n| !n.is_empty()).collect(),
            Value::List(items) => items
                .iter()
                .map(|item| if let Value::Text(text) = item { Some(text.as_str()) } else { None })
                .collect::<Option<_>>()?,
            _ => return None,
        };
        // Its documentation writes one of them in two ways.
        let name = |name: &str| if name == "data_loader" { "dataloader" } else { name }.to_owned();
        let names: Vec<String> = names.into_iter().map(name).collect();
        names.iter().all(|name| Self::CHOICES.contains(&name.as_str())).then_some(Self(names))
    }
    fn to_value(&self) -> Value {
        Value::List(self.0.iter().cloned().map(Value::Text).collect())
    }
}

/// Types that models are exported in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum ExportDtype {
    Float32,
    Float16,
    Bfloat16,
}

choices!(ExportDtype {
    ExportDtype::Float32 = "float32",
    ExportDtype::Float16 = "float16",
    ExportDtype::Bfloat16 = "bfloat16",
});

/// When the training step waits for a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AsyncMode {
    /// Until the state is copied to memory.
    Async,
    /// Until it is on disk.
    Disabled,
    /// Like [`Self::Async`], with the staging buffers of a GPU in pinned memory.
    AsyncWithPinnedMem,
}
choices!(AsyncMode {
    AsyncMode::Async = "async",
    AsyncMode::AsyncWithPinnedMem = "async_with_pinned_mem",
    AsyncMode::Disabled = "disabled",
});

/// Orders in which gradients are summed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reduction {
    /// A fixed tree over micro-batches.
    Ordered,
    /// NCCL's own order, which depends on the mesh.
    Fast,
}
choices!(Reduction { Reduction::Ordered = "ordered" | "tree", Reduction::Fast = "fast" });

/// Ways of tensors between ranks of one machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TensorTransport {
    /// Through shared memory where there is some.
    Auto,
    /// Over TCP, as between machines.
    Tcp,
}
choices!(TensorTransport { TensorTransport::Auto = "auto", TensorTransport::Tcp = "tcp" });

/// Whether shards have a copy in another node's host memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerCopies {
    /// Where memory allows.
    Auto,
    /// Always.
    On,
    /// Never.
    Off,
}
choices!(PeerCopies { PeerCopies::Auto = "auto", PeerCopies::On = "on", PeerCopies::Off = "off" });

/// What is done about a slow rank. Each choice includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stragglers {
    /// Nothing is measured.
    Off,
    /// It is named.
    Report,
    /// It gets fewer micro-batches.
    Rebalance,
    /// Its node is swapped for a standby or dropped, when that is faster.
    Replace,
}
choices!(Stragglers {
    Stragglers::Off = "off",
    Stragglers::Report = "report",
    Stragglers::Rebalance = "rebalance",
    Stragglers::Replace = "replace"
});

/// When the links between nodes are tested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeLinks {
    /// After a collective failure without a culprit, and when steps may be too slow.
    Auto,
    /// Also before each mesh trains.
    Always,
    /// Never.
    Off,
}
choices!(ProbeLinks {
    ProbeLinks::Auto = "auto",
    ProbeLinks::Always = "always",
    ProbeLinks::Off = "off"
});

/// What identifies the final weights and state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FinalDigest {
    /// SHA-256 for small models, and both kinds for large ones.
    Auto,
    /// SHA-256, which one rank computes.
    Sha256,
    /// Checksums, to which each rank adds its shard.
    Checksum,
    /// SHA-256 and checksums.
    Both,
}
choices!(FinalDigest {
    FinalDigest::Auto = "auto",
    FinalDigest::Sha256 = "sha256",
    FinalDigest::Checksum = "checksum",
    FinalDigest::Both = "both"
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

/// What workers compute with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Device {
    /// GPUs where there are some.
    Auto,
    /// The processor.
    Cpu,
    /// NVIDIA GPUs.
    Cuda,
}
choices!(Device { Device::Auto = "auto", Device::Cpu = "cpu", Device::Cuda = "cuda" });
