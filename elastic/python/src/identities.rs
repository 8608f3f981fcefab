//! Finds the Python containers whose items have changed. A model with adapters has tens of
//! thousands of dicts, and a step compares them several times.

use std::ptr;

use pyo3::{
    ffi,
    prelude::*,
    types::{PyBytes, PyDict, PyList},
};

/// For each container, a 64-bit hash of the addresses of its items, or of its keys and values.
///
/// Addresses are reused, so the caller must keep the items alive for as long as it keeps the hash.
#[pyfunction]
pub(crate) fn identities<'py>(containers: &Bound<'py, PyList>) -> PyResult<Bound<'py, PyBytes>> {
    let mut hashes = Vec::with_capacity(8 * containers.len());
    for container in containers {
        hashes.extend(hash(&container)?.to_ne_bytes());
    }
    Ok(PyBytes::new(containers.py(), &hashes))
}

fn hash(container: &Bound<'_, PyAny>) -> PyResult<u64> {
    let mut hash = 0_u64;
    // Each round is a bijection, so replacing one item always changes the hash.
    let mut add = |item: *mut ffi::PyObject| {
        hash = (hash ^ item.addr() as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    };
    if container.is_exact_instance_of::<PyDict>() {
        let (mut position, mut key, mut value) = (0, ptr::null_mut(), ptr::null_mut());
        // SAFETY: It is a dict, this thread holds the GIL, and the loop runs no Python code. The
        // borrowed pointers are not dereferenced. pyo3's iterator would write to each item.
        while unsafe { ffi::PyDict_Next(container.as_ptr(), &mut position, &mut key, &mut value) }
            != 0
        {
            add(key);
            add(value);
        }
    } else if !container.is_empty()? {
        // An `OrderedDict` has its own order.
        let is_dict = container.is_instance_of::<PyDict>();
        for item in container.try_iter()? {
            let item = item?;
            add(item.as_ptr());
            if is_dict {
                add(container.get_item(&item)?.as_ptr());
            }
        }
    }
    Ok(hash)
}
