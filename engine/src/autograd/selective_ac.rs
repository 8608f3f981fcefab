//! What is cheap to compute and large to keep: the results of norms and gates, and of gathers
//! between ranks. Products of matrices keep them for their backward pass. Between the passes
//! of a block their memory is given up, and filled again with the same values, so that the
//! graph, and every bit that comes out of it, stays (TRAJ-1).

use std::{cell::RefCell, fmt};

use tch::Tensor;

use crate::{
    ffi::{empty, fill, is_shared},
    model::Error,
};

/// The cheap results of a block's forward pass, in order.
#[derive(Default)]
pub(crate) struct Cheap(RefCell<Vec<Kept>>);

struct Kept {
    result: Tensor,
    compute: Box<dyn Fn() -> Result<Tensor, Error>>,
}

impl Cheap {
    /// Remembers how a result came about.
    pub(crate) fn remember(
        &self,
        result: &Tensor,
        compute: impl Fn() -> Result<Tensor, Error> + 'static,
    ) {
        let kept = Kept { result: result.shallow_clone(), compute: Box::new(compute) };
        self.0.borrow_mut().push(kept);
    }

    /// Gives the memory of the results up, once the block has run forward to `output`.
    pub(crate) fn release(&mut self, output: &Tensor) -> Result<(), Error> {
        let all = self.0.get_mut();
        // From the last on: a result may be there for a later one alone.
        for index in (0..all.len()).rev() {
            let result = &all[index].result;
            if result.data_ptr() == output.data_ptr() || !is_shared(result) {
                // It goes on to the next block, or nobody needs it again.
                all.remove(index);
            } else {
                empty(result)?;
            }
        }
        Ok(())
    }

    /// Computes all again, before the block runs backward.
    pub(crate) fn restore(self) -> Result<(), Error> {
        for Kept { result, compute } in self.0.into_inner() {
            fill(&result, &crate::autograd::no_grad(compute)?);
        }
        Ok(())
    }
}

impl fmt::Debug for Cheap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Cheap({})", self.0.borrow().len())
    }
}
