//! What the worker uses beyond the stable API. It may change in any release.

use job::unstable::FinalDigests;
pub use shards::unstable::{
    digests::{Request, TASK},
    policy,
};

use crate::{Engine, Error};

/// The digests for the final report. All ranks call it together.
pub fn final_digests(
    engine: &mut Engine,
    request: &Request,
    cx: &mut policy::Context,
) -> Result<FinalDigests, Error> {
    let (mesh, progress) = engine.settled(cx.comm)?;
    let (store, place) = (&engine.state.store, (mesh, progress.step));
    Ok(shards::unstable::digests::compute(store, place, None, request, cx)?)
}
