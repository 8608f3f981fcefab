//! Number formats below 16 bits.

pub(crate) mod float8;
pub(crate) mod nf4;
#[cfg(test)]
mod tests;
