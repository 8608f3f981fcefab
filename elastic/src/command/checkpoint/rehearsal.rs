//! Runs the conversions of a job's final export on a model without data, before the job trains.

use anyhow::{Context, Result};
use dcp::{
    Dtype, Region,
    convert::{self, Source, Tensor, litgpt::to_litgpt},
};
use layouts::model::{Declaration, Moe, Outline};
use settings::Config;
use startup::model::weights;

use super::{Error, export::Format, hugging_face::with_hf_names, lora::with_peft_names};

/// Fails if the export that `config` asks for could not be written. Loading has checked that the
/// format can describe the model.
pub(in crate::command) fn rehearse_export(config: &Config) -> Result<()> {
    let Some(format) = Format::of(config) else { return Ok(()) };
    rehearse(config, format)
        .context("the export that checkpoint.last_save_* asks for would fail after training")
}

fn rehearse(config: &Config, format: Format) -> Result<()> {
    if config.uses_lora() && format != Format::Dcp {
        startup::model::check_lora_export(config, /* merged */ format != Format::Peft)?;
    }
    let converted = match format {
        Format::Dcp | Format::MergedDcp => return Ok(()),
        Format::Peft => {
            let adapters = Zeros::of(&startup::model::trained_outline(config)?);
            with_peft_names(config, &adapters, "".as_ref(), |_, _, _| Ok(()))
        }
        Format::HuggingFace | Format::Litgpt => {
            let (names, model) = (weights::names(config)?, Zeros::of(&config.outline()?));
            with_hf_names(&names, &model, None, |weights| match format {
                Format::Litgpt => Ok(to_litgpt(weights).map(drop)?),
                _ => Ok(()),
            })
        }
    };
    converted.map_err(|error| match error {
        Error::Config { detail, .. } => detail,
        error => error.into(),
    })
}

/// The tensors that a checkpoint of a model has, with zeros in them.
struct Zeros(Vec<Tensor>);

impl Zeros {
    fn of(model: &Outline) -> Self {
        let tensor = |Declaration { name, shape, .. }| {
            let mut shape: Vec<u64> = shape.into_iter().map(|size| size as u64).collect();
            // An export has tensors for each expert. Two experts are enough to test that.
            if Moe::is_expert(&name) {
                shape[0] = shape[0].min(2);
            }
            Tensor { path: vec![name.as_str().into()], fqn: name, dtype: Dtype::F32, shape }
        };
        let saved = model.units().flatten().filter(|param| param.tied.is_none());
        let mut tensors: Vec<_> = saved.map(tensor).collect();
        tensors.sort_by(|a, b| a.fqn.cmp(&b.fqn));
        Self(tensors)
    }
}

impl Source for Zeros {
    fn tensors(&self) -> Vec<Tensor> {
        self.0.clone()
    }

    fn read(&self, _: &Tensor, _: &Region, into: &mut [u8]) -> Result<(), convert::Error> {
        into.fill(0);
        Ok(())
    }
}
