//! Tells the user about the tensors of a model that are not loaded.

use std::collections::BTreeSet;

use common::console;
use dcp::{
    Dtype, Region,
    convert::{Error, Source, Tensor, cast, omitted::omitted},
};
use parking_lot::Mutex;

const ROWS_PER_READ: u64 = 1024;

/// Prints a note if the files have a vision encoder or multi-token prediction layers.
pub fn note_other_parts(files: &dyn Source) {
    let parts = Vec::from_iter(omitted(files).into_iter().map(|it| format!("{it}*")));
    if !parts.is_empty() {
        say_once(format!("note: only the language model is loaded, without {}", parts.join(", ")));
    }
}

/// For a model that is loaded with tied embeddings: warns if it stores another output projection.
pub fn check_tied_head(model: &dyn Source) -> Result<(), Error> {
    if let Some([head, embedding]) = other_head(model)? {
        say_once(format!(
            "warning: {head} is not loaded, although it differs from {embedding}, because the \
             model ties the two. To keep it, add --model.enable_weight_tying=false, or set \
             tie_word_embeddings to false in config.json"
        ));
    }
    Ok(())
}

/// The names of the output projection and the embedding, if the model stores both and they differ.
pub fn other_head(model: &dyn Source) -> Result<Option<[String; 2]>, Error> {
    let all = model.tensors();
    let find = |names: &[&str]| all.iter().find(|it| names.contains(&it.fqn.as_str()));
    let embeddings = [
        "model.embed_tokens.weight",
        "transformer.wte.weight",
        "wte.weight",
        "tok_embeddings.weight",
    ];
    if let Some((head, embedding)) =
        find(&["lm_head.weight", "output.weight"]).zip(find(&embeddings))
        && differ(model, head, embedding)?
    {
        return Ok(Some([head, embedding].map(|it| it.fqn.clone())));
    }
    Ok(None)
}

fn differ(model: &dyn Source, first: &Tensor, second: &Tensor) -> Result<bool, Error> {
    let (&[rows, columns], true) = (&first.shape[..], first.shape == second.shape) else {
        return Ok(true);
    };
    let as_f32 = cast(model, Some(Dtype::F32));
    for row in (0..rows).step_by(ROWS_PER_READ as usize) {
        let region =
            Region { offsets: vec![row, 0], sizes: vec![ROWS_PER_READ.min(rows - row), columns] };
        let read = |tensor: &Tensor| {
            let mut bytes = vec![0; 4 * region.elements() as usize];
            let tensor = Tensor { dtype: Dtype::F32, ..tensor.clone() };
            as_f32.read(&tensor, &region, &mut bytes).map(|()| bytes)
        };
        if read(first)? != read(second)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Prints a line once per process, because a command may open the same model several times.
pub(crate) fn say_once(line: String) {
    static SAID: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if SAID.lock().insert(line.clone()) {
        console::err(&format!("elastic: {line}"));
    }
}
