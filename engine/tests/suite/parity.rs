//! The judge of the arithmetic is PyTorch: the same weights and tokens give the
//! same losses and logits. Needs a Python with torch 2.11, named by
//! `ELASTIC_TEST_PYTHON`, as `make venv` and `make test` arrange.

use std::{
    cell::{Cell, RefCell},
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use datasets::TokenFile;
use engine::{
    Config, Digests, Engine, StepReport,
    config::Parallel,
    data::batch::{Batches, Sizes},
    final_digests,
    model::{Boundary, Chain, MicroBatch, Recompute, Shape, registry},
    optimizer::Schedule,
};
use job_types::{Step, tokens::TRAIN_FILE, tree::Counter};
use layouts::model::Declaration;
use serde::Deserialize;
use settings::schema::Optimizer;
use shards::{
    checksum::StateChecksums,
    final_digests::{PartialHash, Request},
    optimizer::adamw::{AdamW, Update},
    policy::Context,
};
use tch::{Kind, Tensor};
use transport::collective::{Communicator, Solo};

use crate::{
    loopback,
    support::{self, dataset, deadline, enter, step, token},
};

const STEPS: u64 = 30;
/// Enough for the warmup, a step at the full learning rate, and the decay.
const FEW_STEPS: u64 = 12;

/// What `reference.py` writes down, a value for each step.
#[derive(Debug, Deserialize)]
struct Reference {
    loss: Vec<f64>,
    grad_norm: Vec<f64>,
    lr: Vec<f64>,
}

/// A byte-level model of four layers on 8 sequences of 32 tokens.
fn config(folder: &Path, local_batch_size: usize) -> Config {
    let mut config = support::config(folder);
    config.model = Shape { n_layers: 4, ..config.model };
    config.lr_scheduler.warmup_steps = 5;
    config.training.seq_len = 32;
    config.training.global_batch_size = 8;
    config.training.local_batch_size = local_batch_size;
    config.training.steps = STEPS;
    config
}

/// The files that an oracle is given, and the one that it writes.
struct Files {
    checkpoint: PathBuf,
    config: PathBuf,
    tokens: PathBuf,
    out: PathBuf,
}

impl Files {
    /// In the order of the oracles' arguments.
    fn all(&self) -> [&Path; 4] {
        [&self.checkpoint, &self.config, &self.tokens, &self.out]
    }
}

/// Saves the state of an engine, its configuration and some ids in `folder`.
fn files(folder: &Path, engine: &Engine, ids: &[i64]) -> Files {
    fs::create_dir_all(folder).unwrap();
    let at = |name: &str| folder.join(name);
    let files = Files {
        checkpoint: at(&format!("step-{}", engine.position().unwrap().0)),
        config: at("config.json"),
        tokens: at("tokens"),
        out: at("out"),
    };
    let shard = engine.snapshot(&mut None).unwrap().write(&files.checkpoint, 0).unwrap();
    dcp::write_metadata(&files.checkpoint, &[shard]).unwrap();
    let engine::Config { optimizer, lr_scheduler, .. } = engine.config().clone();
    let table =
        serde_json::json!(settings::Config { optimizer, lr_scheduler, ..Default::default() });
    let mut json = serde_json::json!(engine.config());
    for section in ["optimizer", "lr_scheduler"] {
        json[section] = table[section].clone();
    }
    fs::write(&files.config, json.to_string()).unwrap();
    let bytes: Vec<u8> = ids.iter().flat_map(|id| id.to_le_bytes()).collect();
    fs::write(&files.tokens, bytes).unwrap();
    files
}

/// The ids of every step, `[steps, global batch, seq_len + 1]`.
fn all_ids(config: &Config) -> Vec<i64> {
    let training = &config.training;
    let sizes = Sizes {
        seq_len: training.seq_len,
        local_batch: training.local_batch_size,
        global_batch: training.global_batch_size,
    };
    let tokens = TokenFile::open(&config.dataset.join(TRAIN_FILE)).unwrap();
    let batches = Batches::new(tokens, sizes, training.seed).unwrap();
    (0..training.steps)
        .flat_map(|step| (0..batches.micro_batches()).map(move |m| (Step(step), m)))
        .flat_map(|(step, m)| batches.micro_batch(step, m, None).unwrap().ids)
        .collect()
}

/// Runs an oracle; what it prints.
#[track_caller]
fn run<I: AsRef<OsStr>>(oracle: &str, arguments: impl IntoIterator<Item = I>) -> String {
    let python = std::env::var_os("ELASTIC_TEST_PYTHON").unwrap_or_else(|| {
        panic!(
            "ELASTIC_TEST_PYTHON names no Python with torch 2.11: run `make venv`, then `make test`"
        )
    });
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../chaos-tests/oracles").join(oracle);
    let output = Command::new(python)
        .arg(script)
        .args(arguments)
        // The wheel brings its own libtorch.
        .env_remove("LD_LIBRARY_PATH")
        .output()
        .unwrap();
    assert!(output.status.success(), "{oracle}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// The ids of every micro-batch, step after step.
fn micro_batches(config: &Config) -> Vec<Vec<i64>> {
    let samples = config.training.local_batch_size * (config.training.seq_len + 1);
    all_ids(config).chunks_exact(samples).map(<[i64]>::to_vec).collect()
}

/// The engine's model, tree and optimizer in float64, from the weights of a
/// checkpoint: what is left of the difference to PyTorch when rounding is out of
/// the way. The loss of every step.
fn train_in_float64(config: &Config, checkpoint: &Path) -> Vec<f64> {
    let checkpoint = dcp::Checkpoint::open(checkpoint).unwrap();
    let load = |param: Declaration| {
        let shape: Vec<u64> = param.shape.iter().map(|&size| size as u64).collect();
        let mut bytes = vec![0; 4 * param.shape.iter().product::<usize>()];
        checkpoint.read(&param.name, &dcp::Region::whole(&shape), &mut bytes).unwrap();
        let size: Vec<i64> = param.shape.iter().map(|&size| size as i64).collect();
        Tensor::from_data_size(&bytes, &size, Kind::Float).to_kind(Kind::Double)
    };
    let mut weights: Vec<Tensor> =
        config.model.outline().unwrap().parameters().into_iter().map(load).collect();
    let zeros = |w: &Tensor| vec![0.0; w.numel()];
    let mut moments: Vec<_> = weights.iter().map(|w| (zeros(w), zeros(w))).collect();
    let Optimizer { beta1, beta2, eps, weight_decay, .. } = config.optimizer;
    let optimizer = AdamW { beta1, beta2, eps, weight_decay, decoupled: true };
    let leaves = weights.iter().map(Tensor::shallow_clone).collect();
    let time = config.training.seq_len;
    let model = Chain::new(&config.model, leaves, time, Kind::Double, Recompute::Every(2)).unwrap();

    let (divisor, total) = ((8 * time) as f64, config.micro_batches());
    let all = micro_batches(config);
    let mut losses = Vec::new();
    for (step, batches) in all.chunks_exact(total as usize).enumerate() {
        let mut gradients: Vec<Counter<Tensor>> =
            weights.iter().map(|_| Counter::new(total)).collect();
        let mut loss = 0.0;
        for (index, ids) in (0..).zip(batches) {
            let batch = MicroBatch::new(ids, time, 256).unwrap();
            let mut take = |param: usize, gradient: &Tensor| {
                gradients[param].push(index..index + 1, gradient.copy(), |a, b| a + b);
                Ok(())
            };
            loss += model.forward_backward(batch, divisor, &|| false, &mut take).unwrap();
        }
        losses.push(loss);
        let gradients: Vec<Tensor> = gradients.iter_mut().map(|sum| sum.pop().unwrap().1).collect();
        let norm = gradients.iter().map(|g| g.square().sum(Kind::Double).double_value(&[]));
        let clip = (config.training.max_norm / (norm.sum::<f64>().sqrt() + 1e-6)).min(1.0);
        let (lr, number) = (learning_rate(config, step as u64), step as u64 + 1);
        let update = Update { lr, number, scale: 1.0, clip, decay: true };
        for ((w, (m, v)), g) in weights.iter_mut().zip(&mut moments).zip(&gradients) {
            let mut values = elements(w);
            optimizer.apply(update, &mut values, m, v, &elements(g));
            tch::no_grad(|| w.copy_(&Tensor::from_slice(&values).view_as(w)));
        }
    }
    losses
}

fn elements(tensor: &Tensor) -> Vec<f64> {
    Vec::try_from(tensor.flatten(0, -1)).unwrap()
}

fn learning_rate(config: &Config, step: u64) -> f64 {
    Schedule::new(config.optimizer.lr, &config.lr_scheduler, config.training.steps).lr(Step(step))
}

#[track_caller]
fn check_in_float64(local_batch_size: usize) {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 60_000);
    let config = config(folder.path(), local_batch_size);
    let mut engine = enter(&config, &Solo::new(token(1)));
    engine.initialize();
    let files = files(folder.path(), &engine, &all_ids(&config));
    let double = ["--dtype", "float64"].map(Path::new);
    run("reference.py", files.all().into_iter().chain(double));
    let expected: Reference = serde_json::from_slice(&fs::read(&files.out).unwrap()).unwrap();
    let losses = train_in_float64(&config, &files.checkpoint);
    let pairs = losses.iter().zip(&expected.loss);
    let largest = pairs.fold(0.0, |most: f64, (a, b)| most.max((a / b - 1.0).abs()));
    println!("float64: largest relative difference of {} losses {largest:.1e}", losses.len());
    assert!(losses.len() == 30 && largest <= 1e-9, "{losses:?} {expected:?}");
}

#[test]
#[ignore = "campaign: the same comparison runs in float32"]
fn campaign_float64_follows_pytorch_to_nine_digits() {
    check_in_float64(1);
}

/// Trains all steps here and there; the losses differ by at most `tolerance`,
/// relative.
#[track_caller]
fn check(change: impl FnOnce(&mut Config), tolerance: f64) {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 60_000);
    let mut config = config(folder.path(), 8);
    change(&mut config);
    let mut comm = Solo::new(token(1));
    let mut engine = enter(&config, &comm);
    engine.initialize();
    let files = files(folder.path(), &engine, &all_ids(&config));
    run("reference.py", files.all());
    let expected: Reference = serde_json::from_slice(&fs::read(&files.out).unwrap()).unwrap();
    let mut reports = vec![step(&mut engine, &mut comm)];
    let after = self::files(&folder.path().join("after"), &engine, &[]);
    check_gradients(&after.checkpoint, &folder.path().join("out.gradients"));
    reports.extend((1..config.training.steps).map(|_| step(&mut engine, &mut comm)));

    let largest = |difference: &dyn Fn(usize, &StepReport) -> f64| {
        reports.iter().enumerate().map(|(s, r)| difference(s, r)).fold(0.0, f64::max)
    };
    let loss = largest(&|s, r| (f64::from(r.loss) / expected.loss[s] - 1.0).abs());
    let norm = largest(&|s, r| (r.grad_norm / expected.grad_norm[s] - 1.0).abs());
    let lr = largest(&|s, r| (r.lr - expected.lr[s]).abs());
    println!(
        "{}, {} micro-batches: loss {} -> {}, largest relative difference {loss:.1e}, of norms \
         {norm:.1e}",
        config.model.name,
        config.micro_batches(),
        reports[0].loss,
        reports[reports.len() - 1].loss,
    );
    assert!(loss <= tolerance, "losses differ by {loss:e}: {reports:?} {expected:?}");
    assert!(norm <= 100.0 * tolerance, "norms differ by {norm:e}: {reports:?} {expected:?}");
    assert!(lr < 1e-15, "{reports:?} {expected:?}");
}

/// The first moments after one step, a tenth of the clipped gradient, are those that PyTorch
/// wrote down in the order of their names.
#[track_caller]
fn check_gradients(checkpoint: &Path, expected: &Path) {
    let checkpoint = dcp::Checkpoint::open(checkpoint).unwrap();
    let floats = |bytes: &[u8]| -> Vec<f64> {
        bytes.as_chunks::<4>().0.iter().map(|b| f32::from_le_bytes(*b).into()).collect()
    };
    let expected = floats(&fs::read(expected).unwrap());
    let norm = |values: &[f64]| values.iter().map(|value| value * value).sum::<f64>().sqrt();
    let (all, mut rest) = (norm(&expected), &expected[..]);
    let moments = checkpoint.tensors().filter(|tensor| tensor.fqn.ends_with(".exp_avg"));
    for tensor in moments {
        let own = checkpoint.read_vec(tensor.fqn, &dcp::Region::whole(tensor.shape)).unwrap();
        let own = floats(&own);
        let (expected, after) = rest.split_at(own.len());
        rest = after;
        let apart: Vec<f64> = own.iter().zip(expected).map(|(a, b)| a - b).collect();
        // The bias of keys has none but for rounding.
        let allowed = 1e-4 * norm(expected) + 1e-7 * all;
        assert!(norm(&apart) <= allowed, "{}: {:e}", tensor.fqn, norm(&apart) / norm(expected));
    }
    assert!(rest.is_empty() && all > 0.0);
}

#[test]
#[ignore = "a campaign: make test-all"]
fn campaign_one_micro_batch_follows_pytorch() {
    check(|config| config.model = Shape::default(), 1e-6);
}

#[test]
fn eight_micro_batches_follow_pytorch() {
    check_micro_batches(FEW_STEPS);
}

fn check_micro_batches(steps: u64) {
    check(|config| (config.training.local_batch_size, config.training.steps) = (1, steps), 1e-5);
}

#[test]
#[ignore = "a campaign: make test-all"]
fn campaign_other_architectures_follow_pytorch() {
    for name in ["qwen3", "gpt2"] {
        check(|config| config.model = registry::find(name, "byte-1M").unwrap(), 1e-5);
    }
}

#[test]
fn packed_documents_follow_pytorch() {
    check_packed_documents(FEW_STEPS);
}

#[test]
#[ignore = "campaign: more steps"]
fn campaign_micro_batches_and_packed_documents_follow_pytorch_for_30_steps() {
    check_micro_batches(STEPS);
    check_packed_documents(STEPS);
}

/// Against PyTorch on each document alone.
fn check_packed_documents(steps: u64) {
    let lines = |config: &mut Config| {
        config.training.steps = steps;
        config.training.documents = Some(Boundary::After(b'\n'.into()));
    };
    check(lines, 1e-5);
}

#[test]
#[ignore = "campaign: another architecture"]
fn campaign_packed_documents_with_learned_positions_follow_pytorch() {
    let learned = |config: &mut Config| {
        config.model = Shape { dim: 32, n_layers: 2, ..registry::find("gpt2", "byte-1M").unwrap() };
        config.training.documents = Some(Boundary::Before(b'\n'.into()));
        // Of positions that are rare, Adam would make noise as large as anything.
        config.optimizer.eps = 1e-4;
    };
    check(learned, 1e-5);
}

#[test]
fn pytorch_computes_our_logits_from_our_checkpoint() {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 60_000);
    let mut config = config(folder.path(), 4);
    config.training.seq_len = 34;
    let mut comm = Solo::new(token(1));
    let mut engine = enter(&config, &comm);
    engine.initialize();
    for _ in 0..5 {
        step(&mut engine, &mut comm);
    }
    let ids: Vec<i64> = b"O Romeo, Romeo! wherefore art thou".iter().map(|&b| b.into()).collect();
    let files = files(folder.path(), &engine, &ids);
    run("logits.py", files.all());
    let bytes = fs::read(&files.out).unwrap();
    let expected: Vec<f32> =
        bytes.as_chunks::<4>().0.iter().map(|b| f32::from_le_bytes(*b)).collect();
    let logits = engine.logits(&ids).unwrap();
    assert_eq!((logits.len(), expected.len()), (34 * 256, 34 * 256));
    let largest = expected.iter().fold(0.0f32, |most, x| most.max(x.abs()));
    let difference =
        logits.iter().zip(&expected).fold(0.0f32, |most, (a, b)| most.max((a - b).abs()));
    println!("logits up to {largest}, largest difference {difference:e}");
    assert!(difference <= 1e-5 * largest, "{difference} of {largest}");
}

/// Chunks that split rows and shards give the same digests, and each one reports progress.
fn check_streaming(
    engine: &mut Engine,
    comm: &mut dyn Communicator,
    digests: Digests,
    sums: StateChecksums,
) {
    let (rank, reports) = (comm.rank(), RefCell::new(vec![0]));
    let total = 12 * engine.layout().parameter_count() as u64;
    let progress = |done, of| {
        assert_eq!(of, total);
        reports.borrow_mut().push(done);
    };
    let request = Request { chunk: 1001, ..Request::new(true, true, &progress) };
    let cx = &mut Context { comm, abort: &|| false, deadline: deadline() };
    let found = final_digests(engine, &request, &mut PartialHash::default(), cx).unwrap();
    assert_eq!(found.checksums, Some([sums.weights, sums.state].map(|sum| format!("{sum:016x}"))));
    let reports = reports.into_inner();
    if rank > 0 {
        return assert_eq!(reports, [0]);
    }
    assert_eq!(found.sha256, Some([digests.weights_sha256, digests.state_sha256].map(hex::encode)));
    assert_eq!(reports.windows(2).map(|pair| pair[1] - pair[0]).max(), Some(4 * 1001));
    assert_eq!(reports.last(), Some(&total));
}

/// Two steps on the ranks of a mesh, whose checkpoint PyTorch reads.
#[track_caller]
fn check_digests(mesh: Parallel) {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 60_000);
    let mut config = config(folder.path(), 4);
    config.parallelism.mesh = mesh;
    let stage = folder.path().join("step-2");
    let saved = loopback::mesh(token(1), (mesh.stages() * mesh.team()) as usize, |comm| {
        let mut engine = enter(&config, comm);
        engine.initialize();
        for _ in 0..2 {
            step(&mut engine, comm);
        }
        let shard = engine.snapshot(&mut None).unwrap().write(&stage, comm.rank() as u32).unwrap();
        let sums = engine.checksums(comm, &|| false, deadline()).unwrap();
        let digests = engine.digests(comm, deadline()).unwrap();
        check_streaming(&mut engine, comm, digests, sums);
        (shard, (digests, sums))
    });
    let shards: Vec<_> = saved.iter().map(|(shard, _)| shard.clone()).collect();
    dcp::write_metadata(&stage, &shards).unwrap();
    let (Digests { weights_sha256, state_sha256, loss_sha256 }, sums) = saved[0].1;
    let [weights, state, loss] = [weights_sha256, state_sha256, loss_sha256].map(hex::encode);
    let checkpoint = stage.display().to_string();
    let options = [&checkpoint, "--weights", &weights, "--state", &state, "--loss", &loss];
    let [weights, state] = [sums.weights, sums.state].map(|sum| format!("{sum:016x}"));
    let sums = ["--weights-checksum", &weights, "--state-checksum", &state];
    println!("{}", run("digest.py", options.into_iter().chain(sums)));
}

#[test]
fn pytorch_finds_our_digests_in_our_checkpoints() {
    // TRAJ-1, CKPT-2
    check_digests(Parallel::default());
    check_digests(Parallel { stages: 2, context: 2, tensor: 2, layers: 4, ..Parallel::default() });
}

/// Only the last rank of each mesh survives, and the next mesh has another layout.
#[test]
fn st_4_a_new_mesh_continues_the_hash_of_the_same_state() {
    let folder = tempfile::tempdir().unwrap();
    dataset(folder.path(), 60_000);
    // Returns the survivor's hash and rank 0's reports. The mesh ends after so many `chunks`.
    let attempt = |mesh: Parallel, steps: u32, kept: &PartialHash, chunks: usize| {
        let mut config = config(folder.path(), 4);
        config.parallelism.mesh = mesh;
        let mut ranks = loopback::mesh(token(1), 2, |comm| {
            let mut engine = enter(&config, comm);
            engine.initialize();
            for _ in 0..steps {
                step(&mut engine, comm);
            }
            let expected = engine.digests(comm, deadline()).unwrap();
            let polls = Cell::new(0_usize);
            let count = || {
                polls.set(polls.get() + 1);
                false
            };
            engine.checksums(comm, &count, deadline()).unwrap();
            let limit = polls.take().saturating_add(chunks);
            let abort = || count() || polls.get() > limit;
            let mut partial = if comm.rank() == 1 { kept.clone() } else { PartialHash::default() };
            let reports = RefCell::new(Vec::new());
            let progress = |done, _| reports.borrow_mut().push(done);
            let request = Request { chunk: 10_001, ..Request::new(true, true, &progress) };
            let cx = &mut Context { comm, abort: &abort, deadline: deadline() };
            let found = final_digests(&mut engine, &request, &mut partial, cx).ok();
            let expected = [expected.weights_sha256, expected.state_sha256].map(hex::encode);
            let expected = (chunks == usize::MAX).then_some(expected);
            assert_eq!(found.and_then(|found| found.sha256), expected);
            (partial, reports.into_inner())
        });
        (ranks.remove(1).0, ranks.remove(0).1)
    };
    let replicas = Parallel::default();
    let columns = Parallel { tensor: 2, layers: 4, ..replicas };
    let stages = Parallel { stages: 2, layers: 4, ..replicas };
    let mut kept = PartialHash::default();
    let mut hashed = Vec::new();
    for (mesh, chunks) in [(replicas, 1), (columns, 11), (stages, 6), (replicas, usize::MAX)] {
        let (partial, reports) = attempt(mesh, 0, &kept, chunks);
        kept = partial;
        hashed.extend(reports);
    }
    let (_, all_chunks) = attempt(replicas, 1, &kept, usize::MAX);
    assert_eq!(hashed, all_chunks, "each chunk is hashed once, and another state starts over");
}
