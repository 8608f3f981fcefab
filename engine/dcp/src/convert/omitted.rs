//! The parts of a Hugging Face model that are no part of its language model.

use std::collections::BTreeSet;

use super::Source;

/// The prefixes of the tensors that [`stack`](super::experts::stack) leaves out.
pub fn omitted(source: &dyn Source) -> BTreeSet<String> {
    let prefix = |fqn: String| {
        let rest = fqn.strip_prefix("model.").unwrap_or(&fqn);
        let parts = ["vision_model.", "vision_tower.", "multi_modal_projector."];
        // Cutting off what follows the part leaves its prefix, with or without `model.`.
        let vision = parts.into_iter().find_map(|part| fqn.strip_suffix(rest.strip_prefix(part)?));
        // Only a multi-token prediction layer has this projection.
        vision.or(fqn.strip_suffix("eh_proj.weight")).map(str::to_owned)
    };
    source.tensors().into_iter().filter_map(|tensor| prefix(tensor.fqn)).collect()
}
