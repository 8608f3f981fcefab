//! A part of a checkpoint.

use dcp::{
    Region, Value,
    convert::{Error, Object, Reader, Source, Tensor},
};

/// What of a source has certain keys.
pub(in crate::command) struct Selected<'a> {
    /// The source.
    pub(in crate::command) source: &'a dyn Source,
    /// Whether a key is taken.
    pub(in crate::command) keep: &'a dyn Fn(&str) -> bool,
}

impl Source for Selected<'_> {
    fn tensors(&self) -> Vec<Tensor> {
        let mut tensors = self.source.tensors();
        tensors.retain(|tensor| (self.keep)(&tensor.fqn));
        tensors
    }

    fn read(&self, tensor: &Tensor, region: &Region, into: &mut [u8]) -> Result<(), Error> {
        self.source.read(tensor, region, into)
    }

    fn reader(&self) -> Option<Reader<'_>> {
        self.source.reader()
    }

    fn objects(&self) -> Vec<Object> {
        let mut objects = self.source.objects();
        objects.retain(|object| (self.keep)(&object.fqn));
        objects
    }

    fn value(&self, object: &Object) -> Result<Value, Error> {
        self.source.value(object)
    }

    fn archive(&self, object: &Object) -> Result<Option<Vec<u8>>, Error> {
        self.source.archive(object)
    }
}
