//! NF4 against bitsandbytes, and float8 against torchao.

use std::{collections::BTreeMap, path::Path, process::Command};

use layouts::model::{BaseFormat, Float8Recipe, Split};
use tch::{Kind, Tensor};

use super::{
    float8::Linear,
    nf4::{self, Nf4},
};
use crate::model::Group;

fn oracle(format: &str) -> BTreeMap<String, Tensor> {
    let python = std::env::var_os("ELASTIC_TEST_PYTHON").expect("make sets ELASTIC_TEST_PYTHON");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../chaos-tests/oracles/quantize.py");
    let file = tempfile::NamedTempFile::new().unwrap();
    let output = Command::new(python)
        .arg(script)
        .arg(format)
        .arg(file.path())
        .env_remove("LD_LIBRARY_PATH")
        .env("TORCHDYNAMO_DISABLE", "1")
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Tensor::read_safetensors(file.path()).unwrap().into_iter().collect()
}

#[test]
fn nf4_has_the_bytes_of_bitsandbytes() {
    let expected = oracle("nf4");
    let weight = &expected["weight"];
    let values = weight.flatten(0, 1);
    let mean = nf4::scales(&values).unwrap().mean(Kind::Float);
    for (format, mean) in [(BaseFormat::Nf4, None), (BaseFormat::Nf4Double, Some(&mean))] {
        let records = nf4::quantize(&values, mean).unwrap();
        assert!(records.equal(&expected[&format!("{format:?}.records")]), "{format:?}");
        assert!(records.numel() * 10 <= weight.numel() * 6);
        let restored =
            Nf4::new(&records, format, weight.size()).unwrap().dequantize(Kind::Float).unwrap();
        assert!(
            restored.allclose(&expected[&format!("{format:?}.values")], 1e-6, 0.0, false),
            "{format:?}"
        );
    }
}

#[test]
fn float8_has_the_outputs_and_gradients_of_torchao() {
    let expected = oracle("float8");
    for (recipe, name) in [
        (Float8Recipe::Tensorwise, "tensorwise"),
        (Float8Recipe::Rowwise, "rowwise"),
        (Float8Recipe::RowwiseWithGwHp, "rowwise_with_gw_hp"),
    ] {
        for emulate in [true, false] {
            let [x, weight] =
                ["x", "weight"].map(|name| expected[name].copy().set_requires_grad(true));
            let linear = Linear {
                recipe,
                emulate,
                split: Split::Rows,
                group: Group::default(),
                gathered: None,
                peaks: None,
            };
            let out = linear.apply(&x, &weight, Default::default()).unwrap();
            (&out * &expected["gradient"]).sum(Kind::Float).backward();
            for (part, ours) in [("out", out), ("x", x.grad()), ("weight", weight.grad())] {
                let theirs = &expected[&format!("{name}.{part}")];
                let error = ((ours - theirs).norm() / theirs.norm()).double_value(&[]);
                assert!(error < 1e-6, "{name}.{part}, emulate {emulate}: {error}");
            }
        }
    }
}
