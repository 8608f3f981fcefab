//! `test_torchtitan.py` compares with torchtitan itself. These tests read parts of large models.

use std::cell::Cell;

use dcp::Dtype;
use layouts::model::Family;

use super::*;

/// Each element is its position, plus its tensor's number times `TENSOR`.
struct Numbered {
    tensors: Vec<Tensor>,
    /// Reads and their bytes.
    counts: Cell<(usize, usize)>,
}

const TENSOR: u64 = 1 << 40;

fn layer(shapes: &[(&str, &[u64])]) -> Numbered {
    let tensor = |fqn, shape| Tensor { fqn, path: Vec::new(), dtype: Dtype::I64, shape };
    let own = shapes.iter().map(|(name, shape)| tensor(format!("layers.0.{name}"), shape.to_vec()));
    let tensors = own.chain([tensor("tok_embeddings.weight".into(), vec![4, 4])]).collect();
    Numbered { tensors, counts: Cell::default() }
}

impl Source for Numbered {
    fn tensors(&self) -> Vec<Tensor> {
        self.tensors.clone()
    }

    fn read(&self, tensor: &Tensor, region: &Region, into: &mut [u8]) -> Result<(), Error> {
        assert!(region.fits(&tensor.shape) && region.elements() * 8 == into.len() as u64);
        self.counts.update(|(reads, bytes)| (reads + 1, bytes + into.len()));
        let number = self.tensors.iter().position(|it| it == tensor).expect("its own") as u64;
        for (mut at, into) in (0_u64..).zip(into.chunks_exact_mut(8)) {
            let (mut value, mut stride) = (number * TENSOR, 1);
            for d in (0..tensor.shape.len()).rev() {
                value += (region.offsets[d] + at % region.sizes[d]) * stride;
                (at, stride) = (at / region.sizes[d], stride * tensor.shape[d]);
            }
            into.copy_from_slice(&value.to_le_bytes());
        }
        Ok(())
    }
}

fn names(family: &str, heads: u64) -> Names {
    Names { family: Family::named(family).expect("a family"), heads, tied: false }
}

fn read(source: &dyn Source, name: &str, offsets: &[u64], sizes: &[u64]) -> Vec<u64> {
    let tensor = source.tensors().into_iter().find(|it| it.fqn.ends_with(name)).expect(name);
    let region = Region { offsets: offsets.into(), sizes: sizes.into() };
    let mut bytes = vec![0; region.elements() as usize * 8];
    source.read(&tensor, &region, &mut bytes).expect("its elements");
    bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect()
}

fn llama_70b() -> Numbered {
    layer(&[
        ("attention.wq.weight", &[8192, 8192]),
        ("attention.wk.weight", &[1024, 8192]),
        ("attention.wv.weight", &[1024, 8192]),
        ("attention.wo.weight", &[8192, 8192]),
        ("feed_forward.w1.weight", &[28672, 8192]),
        ("feed_forward.w3.weight", &[28672, 8192]),
    ])
}

#[test]
fn a_piece_of_a_70b_model_reads_only_its_own_bytes() {
    let (ours, names) = (llama_70b(), names("llama3", 64));
    let fused = fuse(&ours, &names).expect("a Llama");
    let rows = [(0, 2047..2048), (1, 128..256), (2, 128..256), (0, 2048..2049)].into_iter();
    let rows = rows.flat_map(|(it, rows)| rows.map(move |row| it * TENSOR + row * 8192 + 5));
    assert_eq!(read(&fused, "wqkv.weight", &[2303, 5], &[258, 1]), rows.collect::<Vec<_>>());
    assert_eq!(ours.counts.take(), (3, 258 * 8));
    let gate_and_up = [4, 5].map(|it| it * TENSOR + 8192);
    assert_eq!(read(&fused, "w13.weight", &[0, 1, 0], &[2, 1, 1]), gate_and_up);

    let again = split(&fused, &names).expect("a Llama");
    for name in ["wq.weight", "wk.weight", "wv.weight", "w1.weight", "w3.weight"] {
        ours.counts.take();
        let piece = read(&again, name, &[100, 7], &[900, 3]);
        assert_eq!(ours.counts.take().1, 900 * 3 * 8);
        assert_eq!(piece, read(&ours, name, &[100, 7], &[900, 3]));
    }
}

#[test]
fn alternating_rows_take_one_read_for_each_expert() {
    let ours = layer(&[
        ("moe.experts.mlp1_bias", &[128, 5760]),
        ("moe.experts.mlp1_weight", &[128, 5760, 2880]),
    ]);
    let names = names("gpt_oss", 64);
    let fused = fuse(&ours, &names).expect("experts");
    assert_eq!(read(&fused, "w13.bias", &[0, 1, 2], &[2, 1, 2]), [5, 7, 5765, 5767]);
    assert_eq!(ours.counts.take(), (2, 6 * 8));
    let piece = |source: &dyn Source| read(source, "mlp1_weight", &[126, 3, 9], &[2, 5757, 2]);
    assert_eq!(piece(&split(&fused, &names).expect("experts")), piece(&ours));
}

#[test]
fn another_model_is_refused() {
    #[track_caller]
    fn check(result: Result<Repacked<'_>>, part: &str) {
        let why = result.err().map(common::error::describe).unwrap_or_default();
        assert!(why.contains(part), "{why:?}");
    }
    let (mut ours, llama) = (llama_70b(), names("llama3", 64));
    check(fuse(&ours, &names("qwen2", 64)), "0.4.0 has no qwen2 model");
    check(fuse(&ours, &names("llama3", 4)), "with 4 attention heads");
    check(split(&fuse(&ours, &llama).expect("a Llama"), &names("llama3", 48)), "[10240, 8192]");
    check(split(&layer(&[("feed_forward.w13.weight", &[8, 2, 4])]), &llama), "[8, 2, 4]");
    let both = [("feed_forward.w13.weight", &[2, 8, 4][..]), ("feed_forward.w1.weight", &[8, 4])];
    check(split(&layer(&both), &llama), "it has both");
    ours.tensors[5].shape[0] = 8;
    check(fuse(&ours, &llama), "w1.weight of shape");
    ours.tensors.remove(0);
    check(fuse(&ours, &llama), "it has no layers.0.attention.wq.weight");
}
