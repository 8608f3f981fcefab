//! Segment autograd: a stretch of the model between two boundaries, with its
//! own graph. What flows over a boundary is a plain tensor, forward and back,
//! so that a collective, a pipeline stage or a recomputation can stand there.
//! Gradients have the bits of a whole-graph backward pass.

use tch::Tensor;

use super::deferred_wgrad::Products;
use crate::{ffi::backward, model::Error};

/// A segment that ran forward and waits for the gradient of its output.
#[derive(Debug)]
pub(super) struct Segment {
    /// Leaf that the segment started from; none when it starts from token ids.
    input: Option<Tensor>,
    output: Tensor,
    products: Products,
}

/// What a backward pass of a segment yields.
#[derive(Debug)]
pub(super) struct Gradients {
    /// For the segment before; none when this one starts from token ids.
    pub(super) input: Option<Tensor>,
    /// One for each parameter that was asked for.
    pub(super) parameters: Vec<Tensor>,
}

/// The gradients of a segment's parameters, some of which are still to be computed.
#[derive(Debug)]
pub(super) struct Rest {
    known: Vec<(usize, Tensor)>,
    later: Vec<Later>,
}

/// Parameters whose gradients follow from that of a result.
#[derive(Debug)]
struct Later {
    parameters: Vec<usize>,
    result: Tensor,
    gradient: Option<Tensor>,
}

impl Segment {
    /// Runs `forward` on a fresh leaf with the values of `input`.
    pub(super) fn run(
        input: &Tensor,
        forward: impl FnOnce(&Tensor, &Products) -> Result<Tensor, Error>,
    ) -> Result<Self, Error> {
        let leaf = input.f_detach()?.f_set_requires_grad(true)?;
        let products = Products::default();
        let output = forward(&leaf, &products)?;
        Ok(Self { input: Some(leaf), output, products })
    }

    /// A segment whose input has no gradient.
    pub(super) fn first(output: Tensor) -> Self {
        Self { input: None, output, products: Products::default() }
    }

    /// The values at the boundary after this segment.
    pub(super) fn output(&self) -> &Tensor {
        &self.output
    }

    /// Backward pass; `upstream` is the gradient of the output, and none means
    /// that the output is the scalar loss itself. Never touches `.grad`.
    pub(super) fn backward(
        self,
        upstream: Option<&Tensor>,
        parameters: &[&Tensor],
    ) -> Result<Gradients, Error> {
        let inputs: Vec<&Tensor> = self.input.iter().chain(parameters.iter().copied()).collect();
        let keep_graph = false;
        let mut all = backward(&self.output, upstream, &inputs, keep_graph)?;
        let parameters = all.split_off(usize::from(self.input.is_some()));
        Ok(Gradients { input: all.pop(), parameters })
    }

    /// The gradient of the input. Those of matrices wait in the rest, with what they follow from.
    pub(super) fn backward_input(
        self,
        upstream: Option<Tensor>,
        parameters: &[&Tensor],
    ) -> Result<(Option<Tensor>, Rest), Error> {
        let all = 0..parameters.len();
        let Self { input: Some(input), output: result, products } = self else {
            let all = Later { parameters: all.collect(), result: self.output, gradient: upstream };
            return Ok((None, Rest { known: Vec::new(), later: vec![all] }));
        };
        let products = products.into_only();
        let is_later = |parameter: &usize| products.iter().any(|(later, _)| later == parameter);
        let now: Vec<usize> = all.filter(|parameter| !is_later(parameter)).collect();
        let results = products.iter().map(|(_, result)| result);
        let wanted: Vec<&Tensor> = results
            .chain(now.iter().map(|parameter| parameters[*parameter]))
            .chain([&input])
            .collect();
        let keep_graph = true;
        let mut gradients = backward(&result, upstream.as_ref(), &wanted, keep_graph)?;
        let input = gradients.pop();
        let known = now.into_iter().zip(gradients.split_off(products.len())).collect();
        let later = products.into_iter().zip(gradients).map(|((parameter, result), gradient)| {
            Later { parameters: vec![parameter], result, gradient: Some(gradient) }
        });
        Ok((input, Rest { known, later: later.collect() }))
    }
}

impl Rest {
    /// One for each parameter, as [`Segment::backward`] gives them.
    pub(super) fn backward(self, parameters: &[&Tensor]) -> Result<Vec<Tensor>, Error> {
        let Self { known: mut all, later } = self;
        for Later { parameters: places, result, gradient } in later {
            let wanted: Vec<&Tensor> = places.iter().map(|place| parameters[*place]).collect();
            let keep_graph = false;
            let gradients = backward(&result, gradient.as_ref(), &wanted, keep_graph)?;
            all.extend(places.into_iter().zip(gradients));
        }
        all.sort_by_key(|(place, _)| *place);
        Ok(all.into_iter().map(|(_, gradient)| gradient).collect())
    }
}
