//! The engine's Llama 3, initialized with zeros.

use engine::model::{Error, Family, Initial, Model, Outline, Shape, Unit, registry};
use gpu_tests::protocol::ZERO_LLAMA;
use tch::Tensor;

pub(crate) fn register() {
    registry::register(Family {
        name: ZERO_LLAMA,
        flavors: &[],
        build: |shape| {
            let llama = registry::build(&Shape { name: "llama3".into(), ..shape.clone() })?;
            Ok(Box::new(Zeroed(llama)))
        },
    });
}

#[derive(Debug)]
struct Zeroed(Box<dyn Model>);

impl Model for Zeroed {
    fn outline(&self) -> Outline {
        let mut outline = self.0.outline();
        let units = outline.blocks.iter_mut().chain([&mut outline.embedding, &mut outline.head]);
        units.flatten().for_each(|parameter| parameter.initial = Initial::Zeros);
        outline
    }

    fn embed(&self, unit: &Unit, ids: &Tensor) -> Result<Tensor, Error> {
        self.0.embed(unit, ids)
    }

    fn block(&self, unit: &Unit, x: &Tensor) -> Result<Tensor, Error> {
        self.0.block(unit, x)
    }

    fn head(&self, unit: &Unit, x: &Tensor) -> Result<Tensor, Error> {
        self.0.head(unit, x)
    }
}
