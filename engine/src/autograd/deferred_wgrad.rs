//! Products of matrices whose weights get their gradients after that of a part's input was
//! handed on: the gaps of a pipeline are filled with them (arXiv 2401.10241).

use std::cell::RefCell;

use tch::Tensor;

/// How the forward pass of a unit used its parameters, by their places in declared order:
/// each use with the product that it gave, if it was one.
#[derive(Debug, Default)]
pub(crate) struct Products(RefCell<Vec<(usize, Option<Tensor>)>>);

impl Products {
    /// Notes a product with a parameter.
    pub(crate) fn note(&self, parameter: usize, product: &Tensor) {
        self.0.borrow_mut().push((parameter, Some(product.shallow_clone())));
    }

    /// Notes any other use of it.
    pub(crate) fn note_other(&self, parameter: usize) {
        self.0.borrow_mut().push((parameter, None));
    }

    /// Those with parameters that were used for nothing else.
    pub(crate) fn into_only(self) -> Vec<(usize, Tensor)> {
        let all = self.0.into_inner();
        let uses = |parameter| all.iter().filter(|(other, _)| *other == parameter).count();
        let only = all.iter().filter(|(parameter, _)| uses(*parameter) == 1);
        only.filter_map(|(parameter, product)| {
            Some((*parameter, product.as_ref()?.shallow_clone()))
        })
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_that_are_used_for_more_do_not_wait() {
        let (products, result) = (Products::default(), Tensor::from(1.0_f32));
        [0, 1, 2, 2].into_iter().for_each(|parameter| products.note(parameter, &result));
        products.note_other(1);
        let only: Vec<usize> = products.into_only().into_iter().map(|(place, _)| place).collect();
        assert_eq!(only, [0]);
    }
}
