//! The models that the engine knows, by name and flavor: its own, and those that a program
//! brings along.

use layouts::model::Block;
pub use layouts::model::{Error, RopeScaling, Shape};
use parking_lot::RwLock;

use super::{Model, Pairs, gpt2::Gpt2, llama3::Llama3};

/// An architecture with its named shapes.
#[derive(Clone, Copy, Debug)]
pub struct Family {
    /// `model.name`.
    pub name: &'static str,
    /// Its named shapes.
    pub flavors: &'static [Flavor],
    /// The model of a shape. [`Error::Invalid`] names what it cannot be.
    pub build: fn(&Shape) -> Result<Box<dyn Model>, Error>,
}

/// A `model.flavor`, and its shape; name and flavor in that are filled in.
pub type Flavor = (&'static str, fn() -> Shape);

static BROUGHT: RwLock<Vec<Family>> = RwLock::new(Vec::new());

/// Makes a model known. One of a name that is known already takes its place.
pub fn register(family: Family) {
    // Nothing panics while it is held.
    let mut brought = BROUGHT.write();
    brought.retain(|known| known.name != family.name);
    brought.push(family);
}

fn brought(name: &str) -> Option<Family> {
    let brought = BROUGHT.read();
    brought.iter().find(|known| known.name == name).copied()
}

/// The shape of a named model.
///
/// # Errors
/// [`Error::Name`] and [`Error::Flavor`].
pub fn find(name: &str, flavor: &str) -> Result<Shape, Error> {
    let Some(family) = brought(name) else { return layouts::model::find(name, flavor) };
    let (name, flavor) = (name.to_owned(), flavor.to_owned());
    match family.flavors.iter().find(|(known, _)| *known == flavor) {
        Some((_, shape)) => Ok(Shape { name, flavor, ..shape() }),
        None => {
            let known = family.flavors.iter().map(|(flavor, _)| *flavor).collect();
            Err(Error::Flavor { name, flavor, known })
        }
    }
}

/// The model of a shape.
///
/// # Errors
/// [`Error`]: nothing has that shape.
pub fn build(shape: &Shape) -> Result<Box<dyn Model>, Error> {
    if let Some(family) = brought(&shape.name) {
        return (family.build)(shape);
    }
    let family = layouts::model::Family::named(&shape.name)?;
    Ok(match family.block {
        Block::Llama { interleaved_rope, qk_norm } => {
            let pairs = if interleaved_rope { Pairs::Neighbours } else { Pairs::Halves };
            Box::new(Llama3::new(shape, pairs, qk_norm, family.variant)?)
        }
        Block::Gpt2 => Box::new(Gpt2::new(shape)?),
    })
}
