use layouts::model::Declaration;
use tch::Kind;

use super::{unit::Notes, *};
use crate::ffi::prepare_libtorch;

/// Weights that depend on nothing but their position: enough to tell bits apart.
fn tensors(shape: &Shape, kind: Kind) -> Vec<Tensor> {
    prepare_libtorch();
    let value = |p: usize, i: usize| ((p * 7919 + i * 104_729) % 2003) as f32 / 2003.0 - 0.5;
    let make = |(p, declared): (usize, Declaration)| {
        let elements: usize = declared.shape.iter().product();
        let scale = if declared.shape.len() == 1 { 1.0 } else { 0.1 };
        let values: Vec<f32> = (0..elements).map(|i| scale * value(p, i)).collect();
        let size: Vec<i64> = declared.shape.iter().map(|&d| d as i64).collect();
        Tensor::from_slice(&values).view(size.as_slice()).to_kind(kind)
    };
    shape.outline().unwrap().parameters().into_iter().enumerate().map(make).collect()
}

fn small() -> Shape {
    Shape { dim: 32, n_layers: 3, multiple_of: 32, ..registry::find("llama3", "byte-1M").unwrap() }
}

fn batch() -> MicroBatch {
    let ids: Vec<i64> = (0..2 * 17).map(|i| (i * i * 31 + 7) % 256).collect();
    MicroBatch::new(&ids, 16, 256).unwrap()
}

fn run(model: &Chain) -> (f64, Vec<Vec<f32>>) {
    let last = model.units() - 1;
    let mut gradients = vec![Vec::new(); model.unit_parameters(last).end];
    let mut take = |p: usize, g: &Tensor| {
        assert!(gradients[p].is_empty(), "parameter {p} twice");
        gradients[p] = Vec::<f32>::try_from(g.flatten(0, -1)).unwrap();
        Ok(())
    };
    let loss = model.forward_backward(batch(), 32.0, &|| false, &mut take).unwrap();
    (loss, gradients)
}

fn model(compute: Kind, recompute: Recompute) -> Chain {
    let shape = small();
    let tensors = tensors(&shape, Kind::Float);
    Chain::new(&shape, tensors, 16, compute, recompute).unwrap()
}

#[test]
fn segments_and_recomputation_have_the_bits_of_one_graph() {
    // TRAJ-1
    let model = model(Kind::Float, Recompute::Never);
    let (alone, batch) = (Peers::default(), batch());
    let mut x = model.embed(&batch, &alone).unwrap();
    for unit in 1..model.units() - 1 {
        x = model.block(unit, &x, &batch, &alone, Notes::default()).unwrap();
    }
    let loss = model.head_loss(&x, &batch, 32.0, &alone, Notes::default()).unwrap();
    let weights: Vec<&Tensor> =
        (0..model.units()).flat_map(|unit| model.unit_weights(unit).unwrap()).collect();
    let whole: Vec<Vec<f32>> = Tensor::run_backward(&[&loss], &weights, false, false)
        .iter()
        .map(|g| Vec::<f32>::try_from(g.flatten(0, -1)).unwrap())
        .collect();

    assert_eq!(run(&model), (loss.double_value(&[]), whole.clone()));
    for recompute in [Recompute::Every(1), Recompute::Every(2), Recompute::Cheap] {
        let other = self::model(Kind::Float, recompute);
        assert_eq!(run(&other), (loss.double_value(&[]), whole.clone()), "{recompute:?}");
    }
}

/// TRAJ-1: it does not show when the gradients of weights are computed.
#[test]
fn gradients_of_weights_may_come_later() {
    for recompute in [Recompute::Never, Recompute::Every(1), Recompute::Cheap] {
        let model = model(Kind::Float, recompute);
        let (_, expected) = run(&model);
        let mut pass = Pass::new(batch(), 32.0, Peers::default()).unwrap().in_parts(true);
        (0..model.units()).for_each(|unit| model.forward(unit, &mut pass).unwrap());
        let mut backward = |part| {
            let mut found = vec![Vec::new(); expected.len()];
            let mut take = |p: usize, g: &Tensor| {
                found[p] = Vec::<f32>::try_from(g.flatten(0, -1)).unwrap();
                Ok(())
            };
            let units = (0..model.units()).rev();
            units.for_each(|unit| model.backward(unit, &mut pass, part, &mut take).unwrap());
            found
        };
        assert!(backward(Part::Input).iter().all(Vec::is_empty));
        assert_eq!(backward(Part::Weights), expected, "{recompute:?}");
    }
}

#[test]
fn half_precision_computes_with_f32_gradients() {
    let (exact, _) = run(&model(Kind::Float, Recompute::Never));
    let (half, gradients) = run(&model(Kind::BFloat16, Recompute::Never));
    assert!((half / exact - 1.0).abs() < 0.02, "{half} {exact}");
    assert!(half != exact && gradients.iter().all(|g| g.iter().all(|x| x.is_finite())));
}

#[test]
fn an_abort_stops_at_the_next_boundary() {
    let polls = std::cell::Cell::new(0);
    let abort = || {
        polls.set(polls.get() + 1);
        polls.get() == 5
    };
    let model = model(Kind::Float, Recompute::Never);
    let result = model.forward_backward(batch(), 32.0, &abort, &mut |_, _| Ok(()));
    assert!(matches!(result, Err(Error::Aborted)), "{result:?}");
    assert_eq!(polls.get(), 5);
}

#[test]
fn logits_see_only_the_past() {
    let model = model(Kind::Float, Recompute::Never);
    let long: Vec<i64> = (0..16).map(|i| i * 5 % 256).collect();
    let whole = model.logits(&long).unwrap();
    let start = model.logits(&long[..9]).unwrap();
    let difference = (whole.narrow(0, 0, 9) - start).abs().max().double_value(&[]);
    assert!(difference < 1e-5, "{difference}");
}

#[test]
fn an_ignored_target_counts_neither_in_the_loss_nor_in_the_count() {
    let model = model(Kind::Float, Recompute::Never);
    let ids: Vec<i64> = (0..17).collect();
    let loss = |ids: &[i64]| {
        let batch = MicroBatch::new(ids, 16, 256).unwrap();
        {
            let counted = batch.counted();
            (model.loss(batch, 1.0, &|| false).unwrap(), counted)
        }
    };
    let (all, counted) = loss(&ids);
    let mut ignoring = ids.clone();
    ignoring[16] = IGNORED;
    let (fewer, fewer_counted) = loss(&ignoring);
    assert_eq!((counted, fewer_counted), (16, 15));
    assert!(fewer < all);
}

#[test]
fn bad_input_is_named() {
    let token = MicroBatch::new(&[1, 2, 256], 2, 256).unwrap_err().to_string();
    assert_eq!(token, "token id 256 is outside the vocabulary of 256");
    let model = model(Kind::Float, Recompute::Never);
    let long = model.logits(&[0; 17]).unwrap_err().to_string();
    assert_eq!(long, "a sequence of 17 tokens exceeds the context of 16");
    let mut few = tensors(&small(), Kind::Float);
    few.pop();
    let count = Chain::new(&small(), few, 16, Kind::Float, Recompute::Never).unwrap_err();
    assert_eq!(count.to_string(), "the model declares 30 parameters, 29 tensors were given");
}

/// The sum of the losses of documents, each computed alone, and of their gradients.
#[test]
fn packed_documents_are_computed_as_if_each_were_alone() {
    for name in ["llama3", "qwen3", "gpt2"] {
        let flavor = registry::find(name, "byte-1M").unwrap();
        let shape = Shape { dim: 32, n_layers: 2, hidden_dim: Some(64), ..flavor };
        let model = || {
            let tensors = tensors(&shape, Kind::Double);
            Chain::new(&shape, tensors, 16, Kind::Double, Recompute::Every(2)).unwrap()
        };
        let gradients = |batch: MicroBatch| {
            let (model, mut all) = (model(), Vec::new());
            let mut take = |_: usize, gradient: &Tensor| {
                all.push(gradient.copy());
                Ok(())
            };
            (model.forward_backward(batch, 1.0, &|| false, &mut take).unwrap(), all)
        };
        let mut ids: Vec<i64> = (0..2 * 17).map(|i| 1 + (i * i * 31 + 7) % 250).collect();
        let ends = [4, 5, 12, 17 + 8];
        ends.iter().for_each(|end| ids[*end] = 0);
        let packed = MicroBatch::new(&ids, 16, 256).unwrap();
        let (loss, packed) = gradients(packed.within_documents(Boundary::After(0)).unwrap());
        let mut alone: Option<(f64, Vec<Tensor>)> = None;
        for document in [0..5, 5..6, 6..13, 13..16, 17..26, 26..33] {
            // With the target of its last token.
            let (start, time) = (document.start, document.len());
            let batch = MicroBatch::new(&ids[start..=start + time], time, 256).unwrap();
            let (loss, gradients) = gradients(batch);
            alone = Some(match alone {
                None => (loss, gradients),
                Some((sum, all)) => {
                    (sum + loss, all.iter().zip(&gradients).map(|(a, b)| a + b).collect())
                }
            });
        }
        let (sum, alone) = alone.unwrap();
        assert!((loss / sum - 1.0).abs() < 1e-12, "{name}: {loss}, not {sum}");
        for (packed, alone) in packed.iter().zip(&alone) {
            let apart = (packed - alone).abs().max().double_value(&[]);
            assert!(apart < 1e-10, "{name}: {apart}");
        }
    }
}

#[test]
fn an_error_of_libtorch_keeps_its_cause() {
    let cause = |text: &str| super::Error::from(tch::TchError::Torch(text.into())).to_string();
    assert!(cause("\nbad shape\nframe #0").ends_with("error: bad shape"));
    let compiler = "nvrtc: error: failed to open libnvrtc-builtins.so.13.0.";
    assert!(cause(&format!("\n#define POS_INFINITY\n{compiler}\nframe #0")).ends_with(compiler));
}
