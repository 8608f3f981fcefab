//! The weight files of a model folder, and the names of their tensors.

use std::{collections::BTreeSet, fs::File, os::unix::fs::FileExt, path::Path};

use anyhow::{Context, Result, anyhow};
use dcp::{
    Checkpoint,
    convert::{
        Error, Source, Views, WeightFiles, experts,
        hugging_face::{Family as Layout, Renamed, from_hf_with, to_hf_with},
        litgpt::from_litgpt,
    },
};
use layouts::model::{Block, Family, Moe};
use sha2::{Digest, Sha256};

use super::{CONFIG_FILE, Files, download, left_out, litgpt, peft, read_json};

/// An *entry* file holds or lists the weights. These are in transformers' order of preference.
const ENTRIES: [&str; 4] = [
    "model.safetensors",
    "model.safetensors.index.json",
    "pytorch_model.bin",
    "pytorch_model.bin.index.json",
];

/// The prefix of a local model's revision.
pub(super) const LOCAL: &str = "local-";

/// A local model's revision hashes this many bytes from the end of each weight file.
const TAIL_BYTES: u64 = 1 << 20;

/// Translates between our tensor names and those of transformers. Each row of the family's
/// `layer_tensors` has transformers' name, our tensors that it joins, and whether it is transposed.
pub struct Names {
    /// The architecture.
    pub family: &'static Family,
    /// The number of attention heads.
    pub heads: u64,
    /// Whether the output projection is the embedding.
    pub tied: bool,
}

impl Names {
    /// A Hugging Face model under our names.
    pub fn import<'a>(&self, source: &'a dyn Source) -> Result<Renamed<'a>, Error> {
        from_hf_with(source, self.layout(), self.family.hugging_face.layer_tensors, self.tied)
    }

    /// Warns if [`Self::import`] leaves out an output projection that is not the embedding.
    pub fn check_head(&self, source: &dyn Source) -> Result<()> {
        if self.tied { Ok(left_out::check_tied_head(source)?) } else { Ok(()) }
    }

    /// The parameters that form one tensor with `weight` in transformers, in their order there.
    pub fn fused_with(&self, weight: &str) -> Vec<String> {
        let rows = self.family.hugging_face.layer_tensors.iter();
        let parts = rows.map(|(_, our_names, _)| *our_names).find_map(|parts| {
            let layer = parts.iter().find_map(|part| weight.strip_suffix(part))?;
            Some(parts.iter().map(|part| format!("{layer}{part}")).collect())
        });
        parts.unwrap_or_else(|| vec![weight.to_owned()])
    }

    /// The names that transformers and its files have for one of our parameters, the newest last.
    pub fn in_transformers(&self, name: &str) -> Vec<String> {
        let rows = self.family.hugging_face.layer_tensors;
        // A lookup uses the first matching table row, so skip rows to find the other names.
        let names = (0..rows.len().max(1)).map_while(|first| {
            let rows = &rows[first..];
            let is_listed = rows.iter().any(|row| row.1.iter().any(|own| name.ends_with(own)));
            (first == 0 || is_listed)
                .then(|| dcp::convert::hugging_face::hugging_face_name(self.layout(), name, rows))?
        });
        let mut names = Vec::from_iter(names);
        names.dedup();
        names
    }

    /// Our model under the names of transformers.
    pub fn export<'a>(&self, source: &'a dyn Source) -> Result<Views<'a>, Error> {
        experts::unstack(to_hf_with(source, self.layout(), self.family.hugging_face.layer_tensors)?)
    }

    fn layout(&self) -> Layout {
        match self.family.block {
            Block::Llama { interleaved_rope: true, .. }
                if !self.family.interleaved_in_hugging_face =>
            {
                Layout::Llama3 { heads: self.heads }
            }
            Block::Llama { .. } => Layout::Qwen3,
            Block::Gpt2 => Layout::Gpt2,
        }
    }
}

/// Whether an export leaves a tensor in its dtype: rounding the expert bias would change the routing.
#[must_use]
pub fn keeps_its_dtype(name: &str) -> bool {
    name.ends_with(".e_score_correction_bias")
}

/// The warning for an export of load-balancing biases, if the family's format has none.
pub fn lost_bias_warning(family: &Family) -> Option<String> {
    let mut names = family.hugging_face.layer_tensors.iter().flat_map(|row| row.1);
    (!names.any(|name| Moe::is_balance_bias(name))).then(|| {
        format!(
            "transformers' {} has no expert bias (model.load_balance_coeff), so the exported model \
             may choose other experts",
            family.name
        )
    })
}

/// The language model in a model's files: dequantized, and with stacked experts.
pub fn stacked(source: impl Source + 'static) -> Result<Box<dyn Source>> {
    Ok(Box::new(experts::stack(source)?))
}

/// Whether a local folder has a Hugging Face model, a LitGPT model or a PEFT adapter.
pub fn is_model(folder: &Path) -> bool {
    let is_plain = folder.join(CONFIG_FILE).exists() && local_entry(folder).is_ok();
    is_plain || litgpt::is_model(folder) || peft::is_adapter(folder)
}

/// Whether the model in a folder is read from the file of this name.
pub(super) fn is_part(folder: &Path, name: &str) -> bool {
    let own: Vec<String> = if litgpt::is_model(folder) {
        [litgpt::WEIGHTS_FILE, litgpt::CONFIG_FILE].map(String::from).into()
    } else if peft::is_adapter(folder) {
        [peft::weights_file(folder), peft::CONFIG_FILE].map(String::from).into()
    } else {
        let Ok(entry) = local_entry(folder) else { return false };
        [shards(folder, entry).unwrap_or_default(), vec![entry.into()]].concat()
    };
    name == CONFIG_FILE || own.iter().any(|own| own == name)
}

/// Whether all weights of a model are on this machine, including those of an adapter's base model.
pub fn are_local(folder: &Path) -> bool {
    match peft::is_adapter(folder) {
        true => peft::base(folder).is_some_and(|base| are_local(&base)),
        false => folder.is_file() || are_complete(folder) || litgpt::is_model(folder),
    }
}

/// Opens the language model in a folder, as [`stacked`]. Formats with checksums are verified.
pub fn open(folder: &Path) -> Result<Box<dyn Source>> {
    if litgpt::is_model(folder) {
        let kv_heads = super::read(folder)?.shape.n_kv_heads as u64;
        let file = WeightFiles::open(&[folder.join(litgpt::WEIGHTS_FILE)])?;
        return stacked(from_litgpt(file, kv_heads)?);
    }
    if peft::is_adapter(folder) {
        return peft::Adapter::read(folder, Files::All)?.merge();
    }
    if local_entry(folder).is_ok() {
        let files = files(folder)?;
        left_out::note_other_parts(&files);
        return stacked(files);
    }
    let weights = open_files(folder)?;
    left_out::note_other_parts(&weights);
    if !are_safetensors(&weights) {
        weights.verify()?;
    }
    stacked(weights)
}

/// All tensors of a local Hugging Face model, as they are stored.
pub fn files(folder: &Path) -> Result<WeightFiles> {
    let names = shards(folder, local_entry(folder)?)?;
    Ok(WeightFiles::open(&Vec::from_iter(names.iter().map(|name| folder.join(name))))?)
}

/// Reads the headers at a URL, of a single file, or of the output of PyTorch's sharded writer.
pub fn open_files(folder: &Path) -> Result<Checkpoint> {
    Checkpoint::open(folder).map_err(|error| match (error, local_entry(folder)) {
        (dcp::Error::NoIndex(_), Err(missing)) if folder.exists() => missing,
        (dcp::Error::NoIndex(_), _) => anyhow!("there is no such folder"),
        (error, _) => error.into(),
    })
}

/// Whether all files are safetensors. They have no checksums, so reading them through would find
/// no more than opening them has.
pub fn are_safetensors(weights: &Checkpoint) -> bool {
    weights.files().all(|name| name.ends_with(".safetensors"))
}

pub(super) fn entry(exists: impl Fn(&str) -> bool) -> Result<&'static str> {
    let entry = ENTRIES.into_iter().find(|name| exists(name));
    entry.with_context(|| format!("it has no weights: expected one of {}", ENTRIES.join(", ")))
}

fn local_entry(folder: &Path) -> Result<&'static str> {
    entry(|name| folder.join(name).symlink_metadata().is_ok())
}

/// Whether a folder has all weight files of a Hugging Face model.
pub(super) fn are_complete(folder: &Path) -> bool {
    let names = local_entry(folder).and_then(|entry| shards(folder, entry));
    names.is_ok_and(|names| names.iter().all(|name| folder.join(name).exists()))
}

/// The files that an index lists, or `entry` itself if it is no index.
pub(super) fn shards(folder: &Path, entry: &str) -> Result<Vec<String>> {
    if !entry.ends_with(".json") {
        return Ok(vec![entry.to_owned()]);
    }
    let index = read_json(&folder.join(entry))?;
    let names = index["weight_map"].as_object().and_then(|map| {
        let names =
            map.values().map(|name| name.as_str().filter(|name| download::is_relative(name)));
        names.collect::<Option<BTreeSet<_>>>()
    });
    let names =
        names.with_context(|| format!("{entry}: weight_map must name files in the folder"))?;
    Ok(names.into_iter().map(str::to_owned).collect())
}

/// Whether `folder` holds a whole model, and another one than the local model of `earlier`, which
/// is a [`revision`].
pub fn were_replaced(folder: &Path, earlier: &str) -> bool {
    let is_whole =
        if local_entry(folder).is_ok() { are_complete(folder) } else { is_model(folder) };
    earlier.starts_with(LOCAL) && is_whole && revision(folder) != earlier
}

/// Identifies a model wherever it is stored: by the commit of a cache snapshot, or else by a hash
/// of samples of its weights.
pub fn revision(folder: &Path) -> String {
    let folder = folder.canonicalize().unwrap_or_else(|_| folder.to_owned());
    let name = folder.file_name().unwrap_or_default().to_string_lossy();
    if download::is_commit(&name) {
        return name.into_owned();
    }
    let sample = |name: &String| {
        let file = File::open(folder.join(name)).ok()?;
        let length = file.metadata().ok()?.len();
        let mut bytes = vec![0; length.min(TAIL_BYTES) as usize];
        file.read_exact_at(&mut bytes, length.saturating_sub(TAIL_BYTES)).ok().map(|()| bytes)
    };
    // Ignore missing files: only the node that creates the job needs them, and `open` checks.
    let names = match litgpt::is_model(&folder) {
        true => vec![litgpt::WEIGHTS_FILE.into()],
        false if peft::is_adapter(&folder) => vec![peft::weights_file(&folder).into()],
        false => local_entry(&folder).and_then(|entry| shards(&folder, entry)).unwrap_or_default(),
    };
    let hash = names.iter().filter_map(sample).fold(Sha256::new(), Sha256::chain_update);
    format!("{LOCAL}{:.16}", hex::encode(hash.finalize()))
}
