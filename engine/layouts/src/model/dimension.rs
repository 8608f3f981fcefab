//! Typed access to [`Facts::divides`], the sizes that tensor parallelism divides. That list is
//! stored with jobs, so its entries stay keyed by the labels that errors print.

use super::Facts;

/// An entry of [`Facts::divides`] that the estimates depend on.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Dimension {
    QueryHeads,
    Experts,
}

impl Dimension {
    /// Stored footprints and custom models have these literals, so they cannot be reworded.
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::QueryHeads => "query heads",
            Self::Experts => "experts",
        }
    }
}

impl Facts {
    /// The size of `dimension`, if tensor parallelism divides it.
    pub(crate) fn divided(&self, dimension: Dimension) -> Option<usize> {
        let entry = self.divides.iter().find(|(label, _)| label == dimension.label());
        entry.map(|(_, size)| *size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_labels_name_their_dimensions() {
        let divides = vec![("query heads".into(), 32), ("experts".into(), 8)];
        let facts = Facts { divides, ..Facts::default() };
        assert_eq!(facts.divided(Dimension::QueryHeads), Some(32));
        assert_eq!(facts.divided(Dimension::Experts), Some(8));
        assert_eq!(Facts::default().divided(Dimension::Experts), None);
    }
}
