//! Fine-tuning on examples of mixed lengths computes no padding, on every kind of mesh.

use std::{fs, path::Path, sync::Mutex};

use datasets::examples::{MASKED, STARTS, encode_header};
use engine::{
    Config,
    config::{PipelineSchedule, Recompute, Sharding},
    model::{Error, Family, Model, Outline, Shape, Unit, registry},
};
use job_types::{
    Step,
    tokens::{Header, TRAIN_FILE, VALIDATION_FILE, Width},
};
use layouts::model::{BaseFormat, Extensions, Float8Recipe};
use sha2::{Digest, Sha256};
use tch::Tensor;

use crate::{
    extensions::{self, cases, engines, is_close},
    loopback::mesh,
    resilience::{Layout, generation, train},
    support::{deadline, place, step, token},
};

const SEQ_LEN: usize = 128;
/// The examples of each sequence. The first half of each is its prompt.
const SEQUENCES: [&[usize]; 6] = [&[128], &[10], &[20, 6], &[12], &[40], &[8, 4, 4]];

/// A job whose steps have all sequences, in three micro-batches.
fn configure(folder: &Path, layout: Layout, extensions: &Extensions) -> Config {
    configure_with(folder, layout, extensions, STARTS | MASKED)
}

/// `first` has the flags of each sequence's first token. Without [`STARTS`], the examples mean the
/// same, but the engine keeps their padding.
fn configure_with(folder: &Path, layout: Layout, extensions: &Extensions, first: u32) -> Config {
    let mut config = extensions::configure(folder, layout, extensions);
    (config.training.seq_len, config.sdc_check_interval) = (SEQ_LEN, 1);
    let mut tokens = Vec::new();
    for (index, examples) in SEQUENCES.iter().enumerate() {
        for &length in *examples {
            let flags = |at| match at {
                0 => STARTS | MASKED,
                _ if at < length / 2 => MASKED,
                _ => 0,
            };
            tokens.extend((0..length).map(|at| ((at * at + length) % 256) as u32 | flags(at)));
        }
        tokens.push(STARTS | MASKED);
        tokens.resize((index + 1) * SEQ_LEN, MASKED);
    }
    tokens.push(STARTS | MASKED);
    tokens.iter_mut().step_by(SEQ_LEN).for_each(|token| *token = (*token & !STARTS) | first);
    let bytes: Vec<u8> = tokens.iter().flat_map(|token| token.to_le_bytes()).collect();
    let header = Header {
        width: Width::Four,
        vocab_size: 256,
        count: tokens.len() as u64,
        payload_sha256: Sha256::digest(&bytes).into(),
    };
    let file = [&encode_header(&header, SEQ_LEN as u32)[..], &bytes].concat();
    for name in [TRAIN_FILE, VALIDATION_FILE] {
        fs::write(folder.join(name), &file).unwrap();
    }
    config
}

/// The losses and gradient norms of two steps, and then the validation loss.
fn results(config: &Config) -> Vec<f64> {
    let mut all = mesh(token(1), config.parallelism.mesh.team() as usize, |comm| {
        let mut engine = engines(config, 1).remove(0);
        place(&mut engine, comm);
        engine.initialize();
        let reports = [(); 2].map(|()| step(&mut engine, comm));
        let mut results = reports.map(|it| [f64::from(it.loss), it.grad_norm]).concat();
        results.push(engine.evaluate(comm, None, &|| false, deadline()).unwrap());
        results
    });
    all.remove(0)
}

/// The tokens of each pass through the embedding, and through the head.
static COMPUTED: Mutex<[Vec<i64>; 2]> = Mutex::new([Vec::new(), Vec::new()]);

/// A Llama, and a change of what it declares.
#[derive(Debug)]
struct Counting(Box<dyn Model>, fn(&mut Outline));

impl Counting {
    fn build(shape: &Shape, change: fn(&mut Outline)) -> Result<Box<dyn Model>, registry::Error> {
        let llama = Shape { name: "llama3".into(), ..shape.clone() };
        Ok(Box::new(Self(registry::build(&llama)?, change)))
    }
}

impl Model for Counting {
    fn outline(&self) -> Outline {
        let mut outline = self.0.outline();
        self.1(&mut outline);
        outline
    }

    fn embed(&self, unit: &Unit, ids: &Tensor) -> Result<Tensor, Error> {
        COMPUTED.lock().unwrap()[0].push(ids.numel() as i64);
        self.0.embed(unit, ids)
    }

    fn block(&self, unit: &Unit, x: &Tensor) -> Result<Tensor, Error> {
        self.0.block(unit, x)
    }

    fn head(&self, unit: &Unit, x: &Tensor) -> Result<Tensor, Error> {
        COMPUTED.lock().unwrap()[1].push(x.size()[0] * x.size()[1]);
        self.0.head(unit, x)
    }
}

#[test]
fn blocks_compute_only_examples_and_the_head_only_labels_if_the_model_allows_it() {
    registry::register(Family {
        name: "counting",
        flavors: &[],
        build: |shape| Counting::build(shape, |_| ()),
    });
    registry::register(Family {
        name: "mixing",
        flavors: &[],
        build: |shape| Counting::build(shape, |outline| outline.facts.context_parallel = false),
    });
    let folder = tempfile::tempdir().unwrap();
    let mut config =
        configure(folder.path(), (Sharding::Replicated, [1, 1, 1, 0], 1), &Extensions::default());
    let mut run = |name: &str| {
        config.model.name = name.into();
        let results = results(&config);
        (results, std::mem::take(&mut *COMPUTED.lock().unwrap()))
    };
    let (padded, computed) = run("mixing");
    assert_eq!(computed, [[2 * SEQ_LEN as i64; 9]; 2]);

    let (compact, [blocks, head]) = run("counting");
    assert!(is_close(&padded, &compact, 1e-5), "{padded:?} {compact:?}");
    // Validation reads the sequences in order: 138, 38 and 56 tokens, of which half are labels.
    assert_eq!((&blocks[6..], &head[6..]), (&[144, 48, 64][..], &[80, 32, 32][..]));
    let tokens = SEQUENCES.concat().iter().sum::<usize>() as i64;
    for (computed, useful) in [(blocks, tokens), (head, tokens / 2)] {
        for step in computed.chunks(3) {
            assert!((useful..useful + 3 * 16).contains(&step.iter().sum()), "{step:?}");
        }
    }
}

#[test]
fn skipping_the_padding_changes_only_the_rounding() {
    let folder = tempfile::tempdir().unwrap();
    // Dropout masks and the experts' balance depend on the positions that are computed.
    let mut lora = cases::lora(Extensions::default(), BaseFormat::Plain);
    lora.lora.as_mut().unwrap().dropout = 0.0;
    let mut gpt_oss = cases::gpt_oss();
    gpt_oss.moe.as_mut().unwrap().aux_loss_coeff = 0.0;
    for (extensions, [context, tensor], tolerance) in [
        (Extensions::default(), [1, 1], 1e-5),
        (Extensions::default(), [2, 1], 1e-5),
        (lora, [1, 2], 1e-5),
        (gpt_oss, [1, 1], 1e-4),
        (cases::llama4(), [1, 2], 1e-4),
        (cases::float8(Float8Recipe::Tensorwise, true), [1, 1], 2e-2),
    ] {
        let [padded, compact] = [MASKED, STARTS | MASKED].map(|first| {
            let layout = (Sharding::Zero3, [1, context, tensor, 0], 0);
            results(&configure_with(folder.path(), layout, &extensions, first))
        });
        assert!(is_close(&padded, &compact, tolerance), "{padded:?} {compact:?} {extensions:?}");
    }
}

#[test]
fn traj_1_examples_of_mixed_lengths_give_the_same_bits_on_every_mesh() {
    let folder = tempfile::tempdir().unwrap();
    let lora = cases::lora(Extensions::default(), BaseFormat::Plain);
    let (plain, experts) = (Extensions::default(), cases::deepseek(true));
    for (extensions, layout, schedule) in [
        (&lora, (Sharding::Zero3, [1, 1, 1, 0], 2), PipelineSchedule::GPipe),
        (&plain, (Sharding::Zero1, [2, 1, 1, 0], 4), PipelineSchedule::ZeroBubble),
        (&plain, (Sharding::Zero2, [2, 2, 1, 0], 4), PipelineSchedule::OneForwardOneBackward),
        (&experts, (Sharding::Zero3, [2, 1, 2, 0], 4), PipelineSchedule::GPipe),
    ] {
        let [_, context, tensor, _] = layout.1;
        let team = (context * tensor) as usize;
        let smallest = configure(
            folder.path(),
            (Sharding::Replicated, [1, context, tensor, 0], team),
            extensions,
        );
        let mut config = configure(folder.path(), layout, extensions);
        config.parallelism.schedule = schedule;
        config.training.activation_checkpoint = Recompute::Every(2);
        let expected = Mutex::new(None);
        for (config, ranks) in [(&smallest, team), (&config, layout.2)] {
            generation(config, ranks, engines(config, ranks), |engine, comm| {
                train(engine, comm, Step(2));
                let loss = engine.evaluate(comm, None, &|| false, deadline()).unwrap();
                let found = (loss, engine.digests(comm, deadline()).unwrap());
                assert_eq!(found, *expected.lock().unwrap().get_or_insert(found), "{layout:?}");
            });
        }
    }
}
