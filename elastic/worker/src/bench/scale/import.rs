//! What the middle rank reads from a bucket to import Hugging Face weights. Sparse files stand
//! in for the objects, and requests are counted as launches.

use std::{collections::BTreeMap, fs::File, io::Write, path::Path};

use anyhow::Result;
use dcp::{
    Checkpoint, Dtype, Region,
    convert::{self, Source, Tensor, reader::read_merged},
    storage::Metered,
};
use layouts::model::Moe;
use serde_json::json;
use startup::model::weights;

use super::{Cost, Scale};

/// The size at which Hugging Face's tools start a new safetensors file.
const FILE_BYTES: u64 = 5_000_000_000;

/// The cost includes reading the headers of all files.
pub(super) fn import(scale: &Scale) -> Result<Cost> {
    let folder = tempfile::tempdir()?;
    let reads =
        engine::bench::shard_reads(&scale.engine()?, scale.mesh.shard(scale.mesh.ranks() / 2));
    let bucket = Metered::new(folder.path());
    write_model(scale, folder.path())?;
    let files = Checkpoint::open_in(bucket.dir())?;
    files.versions()?; // This opens every file, and those requests count.
    let model = hub::weights::stacked(files)?; // A layer's experts appear as one tensor.
    weights::with_imported(&scale.config, &*model, |model| read(model, reads))??;
    Ok(traffic(&bucket))
}

/// The bytes and requests since the previous call.
pub(super) fn traffic(bucket: &Metered) -> Cost {
    let traffic = bucket.take();
    Cost { bytes: Some(traffic.bytes), launches: Some(traffic.requests), ..Cost::default() }
}

pub(super) fn read(source: &dyn Source, reads: Vec<(String, Region)>) -> Result<()> {
    let tensors: BTreeMap<_, _> =
        source.tensors().into_iter().map(|tensor| (tensor.fqn.clone(), tensor)).collect();
    let find = |(fqn, region): (String, Region)| match tensors.get(&fqn) {
        Some(tensor) => Ok((tensor, region)),
        None => Err(convert::Error::Missing(fqn)),
    };
    let pieces = reads.into_iter().map(find).collect::<Result<Vec<_>, _>>()?;
    Ok(read_merged(source, &pieces, |_, bytes| bytes.map(drop))?)
}

struct Zeros(Vec<Tensor>);

impl Source for Zeros {
    fn tensors(&self) -> Vec<Tensor> {
        self.0.clone()
    }

    fn read(&self, _: &Tensor, _: &Region, into: &mut [u8]) -> Result<(), convert::Error> {
        into.fill(0);
        Ok(())
    }
}

/// Writes the headers of the model's safetensors, in bfloat16.
fn write_model(scale: &Scale, folder: &Path) -> Result<()> {
    let names = weights::names(&scale.config)?;
    let stores_balance_biases = hub::weights::lost_bias_warning(names.family).is_none();
    let mut model = Zeros(Vec::new());
    for param in scale.config.outline()?.parameters() {
        let (fqn, shape) = (param.name.clone(), param.shape.iter().map(|n| *n as u64).collect());
        if stores_balance_biases || !Moe::is_balance_bias(&fqn) {
            model.0.push(Tensor { fqn, path: Vec::new(), dtype: Dtype::BF16, shape });
        }
    }
    let mut tensors = names.export(&model)?.tensors().into_iter().peekable();
    while let Some(name) = tensors.peek().map(|first| format!("{}.safetensors", first.fqn)) {
        let (mut header, mut end) = (BTreeMap::new(), 0);
        while let Some(tensor) = tensors.next_if(|it| end == 0 || end + it.bytes() <= FILE_BYTES) {
            let offsets = [end, end + tensor.bytes()];
            let entry = json!({"dtype": "BF16", "shape": tensor.shape, "data_offsets": offsets});
            header.insert(tensor.fqn, entry);
            end = offsets[1];
        }
        let (header, mut file) = (serde_json::to_vec(&header)?, File::create(folder.join(name))?);
        file.write_all(&(header.len() as u64).to_le_bytes())?;
        file.write_all(&header)?;
        file.set_len(8 + header.len() as u64 + end)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rank_of_llama_70b_reads_little_more_than_its_own_shard() {
        let scale = Scale::new(4096, &[]).unwrap();
        let own = scale.engine().unwrap().parameter_count() as u64 / 4096;
        // One shard of each of 82 units, and the headers of 30 files.
        let cost = import(&scale).unwrap();
        assert!((own * 18 / 10..own * 22 / 10).contains(&cost.bytes.unwrap()), "{cost:?}");
        assert!(cost.launches.unwrap() <= 82 + 4 * 32, "{cost:?}");
    }
}
