//! Every call from Rust into Python, with its types.
//!
//! Each list matches the `Protocol` of its name in Python's `_calls.py`. A test compares the two,
//! and mypy checks the classes that implement them, whose methods say what the calls do.

use std::{collections::BTreeMap, path::PathBuf};

use pyo3::prelude::*;

use crate::{
    block::{Block, Blocks, Memory},
    body::{Pause, TurnFields},
    data::{Order, Position},
    exceptions::Wave,
    replica::{Entry, HandOver, Raised, Replica, Target},
    sharded::{Collectives, Outline, Plan, RoundTrial},
    step::Scaling,
    trainer::Sizes,
};

/// Python objects that Rust only passes on.
pub(crate) type BlockCalls = Py<PyAny>;
pub(crate) type Muon = Py<PyAny>;

/// A call's protocol, its name, the names and types of its arguments, and its result type.
type Signature = (&'static str, &'static str, Vec<(&'static str, &'static str)>, &'static str);

/// Turns each `fn` into a method of `$proxy` that calls the Python method of the same name.
macro_rules! calls {
    ($(
        $protocol:ident: impl $proxy:ty, on $target:expr, fails with $error:ty {
            $(fn $name:ident($($argument:ident: $type:ty),* $(,)?) $(-> $result:ty)?;)*
        }
    )*) => {
        $(impl $proxy {
            $(calls!(@method $target, $error, $name($($argument: $type),*) $($result)?);)*
        })*

        /// Lists all calls, for the test that compares them with Python's protocols.
        #[pyfunction]
        pub(crate) fn signatures() -> Vec<Signature> {
            vec![$($((
                stringify!($protocol),
                stringify!($name),
                vec![$((stringify!($argument), stringify!($type))),*],
                stringify!($($result)?),
            ),)*)*]
        }
    };
    (@method $target:expr, $error:ty, $name:ident($($argument:ident: $type:ty),*) $result:ty) => {
        pub(crate) fn $name(&self, $($argument: $type),*) -> Result<$result, $error> {
            self.call(($target, stringify!($name)), ($($argument,)*))
        }
    };
    (@method $target:expr, $error:ty, $name:ident($($argument:ident: $type:ty),*)) => {
        pub(crate) fn $name(&self, $($argument: $type),*) -> Result<(), $error> {
            self.call::<Option<bool>>(($target, stringify!($name)), ($($argument,)*)).map(drop)
        }
    };
}

calls! {
    ScriptCalls: impl Replica, on Target::Script, fails with Raised {
        fn sizes() -> Sizes;
        fn blocks() -> BlockCalls;
        fn outline() -> Option<Outline>;
        fn order() -> Order;
        fn has_loop() -> bool;
        fn has_callbacks() -> bool;
        fn accumulates() -> bool;
        fn steps_optimizer() -> bool;
        fn canary() -> String;
        fn canary_runs_model() -> bool;
        fn data_identity() -> u64;
        fn set_folder(folder: PathBuf);
        fn sum_in_bfloat16();
        fn initialize();
        fn release();

        fn sample(batch: u64, later: u64, index: u32) -> Vec<u64>;
        fn prefetch(upcoming: Vec<(u64, u32, Vec<u64>)>, epochs: (u64, u64));
        fn stream_positions(indices: Vec<u32>) -> Vec<Position>;
        fn stage_positions(positions: Vec<Position>);

        fn count(step: u64, index: u32, samples: Vec<u64>) -> (f64, u64);
        fn stage_counts(counts: Vec<(f64, u64)>) -> Scaling;
        fn backward(step: u64, index: u32, samples: Vec<u64>, merges: u32) -> (f64, u64);
        fn take_metrics() -> Vec<u8>;
        fn stage_metrics(parts: Vec<Vec<u8>>);
        fn before_update(
            step: u64,
            loss: f32,
            grad_norm: f64,
            scale: Option<f32>,
            applies: bool,
            max_norm: f64,
        ) -> Option<f32>;
        fn update(
            step: u64,
            scale: Option<f32>,
            micro_batches: u32,
        ) -> (f64, u64, Option<(u64, u64)>);
        fn evaluate(samples: Vec<u64>) -> (f64, u64);
        fn checksum() -> Option<(f64, u64)>;

        fn list_state() -> (Vec<u8>, Vec<Entry>);
        fn open_tensors(names: Vec<String>) -> Vec<Memory>;
        fn is_torn() -> bool;
        fn before_save();
        fn describe_save() -> (Vec<String>, Vec<String>, Option<String>);
        fn expect_frozen(skeleton: Vec<u8>, description: Option<String>) -> Vec<String>;
        fn begin_load(skeleton: Vec<u8>) -> Vec<Entry>;
        fn end_load(step: u64);

        fn on_step(step: u64, loss: f32, norm: f64, lr: f64, counts: (u64, Option<u64>, f64));
        fn after_validation(step: u64, loss: f64);
        fn on_validation(step: u64, loss: f64);
        fn set_finishing(is_finishing: bool);
        fn on_end(end: (u64, bool));
        fn take_stop() -> Option<bool>;
        fn log(line: String);
        fn show(text: String);
    }

    ScriptCalls: impl HandOver<'_>, on Target::Script, fails with Raised {
        fn failure() -> Option<String>;
    }

    ReplicatedCalls: impl Replica, on Target::Script, fails with Raised {
        fn gradient_length() -> usize;
        fn partial_sums() -> Vec<(bool, Vec<Memory>)>;
        fn keep_first_sum();
        fn squared_norms(start: u32, end: u32) -> Vec<f64>;
    }

    ShardedCalls: impl Replica, on Target::Script, fails with Raised {
        fn bind(collectives: Collectives, places: Vec<(Vec<usize>, Vec<usize>)>);
        fn write_initial(unit: usize, parts: Vec<(usize, usize, usize, Block)>);
        fn write_frozen(unit: usize, parts: Vec<(usize, usize, usize, Block)>);
        fn forget_sources();
        fn keep_weights(keeps: bool);
        fn backward_round(step: u64, waves: Vec<Wave>) -> Vec<(f64, u64)>;
        fn try_round(first: u32) -> Option<RoundTrial>;
        fn compute_seconds() -> f64;
        fn take_notes() -> (Vec<u8>, Vec<(u32, u32, Vec<u8>)>);
        fn stage_notes(used: Vec<u8>, changes: Vec<(u32, u32, Vec<u8>)>);
        fn plan_muon() -> BTreeMap<usize, Muon>;
        fn plan_update() -> Plan;
        fn begin_export();
        fn export(part: usize, index: usize, memory: Block);
    }

    LoopCalls: impl Replica, on Target::Loop, fails with Raised {
        fn resume(turn: TurnFields) -> bool;
        fn deliver(values: Vec<u8>);
        fn changes() -> Vec<u8>;
        fn inherit(changes: Vec<u8>);
        fn abandon() -> bool;
        fn has_kept_tensors() -> bool;
    }

    LoopCalls: impl HandOver<'_>, on Target::Loop, fails with Raised {
        fn pause() -> Pause;
    }

    BlockCalls: impl Blocks, on (), fails with shards::Error {
        fn empty(nbytes: usize, gpu: Option<u32>) -> Memory;
        fn zero(part: Block);
        fn copy(to: Block, source: Block);
        fn add(to: Block, source: Block);
        fn concat(to: Block, parts: Vec<Block>);
        fn pair_sums(part: Block) -> Memory;
        fn word_sums(parts: Vec<Block>) -> Vec<i64>;
        fn muon_input(muon: &Muon, factors: Vec<f32>, parts: Vec<Block>);
        fn muon_direction(muon: &Muon, shape: Vec<usize>, parts: Vec<Block>);
        fn muon_apply(muon: &Muon, factors: Vec<f32>, parts: Vec<Block>);
        fn synchronize(gpu: u32);
        fn release(gpu: Option<u32>);
    }
}

pub(crate) fn receiver<'py>(
    script: &Bound<'py, PyAny>,
    target: Target,
) -> PyResult<Bound<'py, PyAny>> {
    match target {
        Target::Script => Ok(script.clone()),
        Target::Loop => script.getattr("loop"),
    }
}

/// Describes an exception that a call has raised.
pub(crate) fn explain(script: &Bound<'_, PyAny>, error: PyErr) -> PyResult<Raised> {
    script.call_method1("explain", (error.into_value(script.py()),))?.extract()
}
