//! Asks NVML about this node's GPUs.
//!
//! A missing library or function, or an unsupported query, does not count as a problem. An XID is
//! an error code of NVIDIA's driver. A recovery action is the driver's advice, such as a reset.

use std::{
    ffi::{CStr, c_char, c_int, c_uint},
    path::Path,
};

use libloading::Library;
use nvml_wrapper::{
    Device, EventSet, Nvml,
    bitmasks::event::EventTypes,
    enum_wrappers::device::{EccCounter, MemoryError},
    enums::{device::SampleValue, event::XidError},
    error::NvmlError,
    structs::device::FieldId,
    sys_exports::field_id::NVML_FI_DEV_GET_GPU_RECOVERY_ACTION,
};

use super::Problem;

/// An uncorrected memory error that affected only one process.
const XID_CONTAINED_ERROR: u64 = 94;
const MAX_EVENTS: usize = 4096;

/// Calls a function that returns a status. `None` if it fails, or if the library lacks it.
macro_rules! call {
    ($library:expr, $name:ident($($argument:expr => $type:ty),*)) => {
        // SAFETY: each call states the signature in NVIDIA's headers, and passes pointers to
        // live values.
        unsafe {
            let function = $library.get::<unsafe extern "C" fn($($type),*) -> c_int>(stringify!($name));
            function.ok().and_then(|function| (function($($argument),*) == 0).then_some(()))
        }
    };
}

pub(super) struct Gpus {
    gpus: Vec<Gpu>,
    /// The first hardware XID. It is kept, because the GPU cannot be reset while this process runs.
    xid: Option<Problem>,
}

struct Gpu {
    device: Device<'static>,
    /// Each GPU has its own set, because a failed registration frees the set.
    events: Option<EventSet<'static>>,
    bus_id: String,
    /// The count of uncorrected ECC errors at the previous check. Errors before the first check are
    /// ignored: they may be long contained, and the recovery action says if they are not.
    ecc_errors: Option<u64>,
}

impl Gpus {
    /// Opens the first `slots` CUDA devices. NVML numbers GPUs in another order, and also sees
    /// those of other jobs.
    pub(super) fn open(cuda: &Path, nvml: &Path, slots: u32) -> Option<Self> {
        // SAFETY: the driver may be loaded at any time, by any thread. It is never unloaded.
        let cuda = std::mem::ManuallyDrop::new(unsafe { Library::new(cuda) }.ok()?);
        call!(cuda, cuInit(0 => c_uint))?;
        let nvml = Nvml::builder().lib_path(nvml.as_os_str()).init().ok()?;
        let nvml: &'static Nvml = Box::leak(Box::new(nvml));
        let open = |slot: u32| {
            let (mut device, mut id) = (0, [0_u8; 32]);
            call!(cuda, cuDeviceGet(&mut device => *mut c_int, slot as c_int => c_int))?;
            let text = id.as_mut_ptr().cast();
            call!(cuda, cuDeviceGetPCIBusId(text => *mut c_char, 31 => c_int, device => c_int))?;
            let bus_id = CStr::from_bytes_until_nul(&id).ok()?.to_string_lossy().into_owned();
            let device = nvml.device_by_pci_bus_id(bus_id.as_str()).ok()?;
            let register = |set| device.register_events(EventTypes::CRITICAL_XID_ERROR, set).ok();
            let events = nvml.create_event_set().ok().and_then(register);
            Some(Gpu { device, events, bus_id, ecc_errors: None })
        };
        Some(Self { gpus: (0..slots).filter_map(open).collect(), xid: None })
    }

    /// Reports ECC errors once, and a recovery action for as long as it is due.
    pub(super) fn check(&mut self) -> Result<(), Problem> {
        for gpu in &mut self.gpus {
            self.xid = self.xid.take().or(gpu.next_xid());
        }
        let found: Vec<_> = self.gpus.iter_mut().filter_map(Gpu::check).collect();
        let worst = self.xid.clone().into_iter().chain(found).min_by_key(|problem| match problem {
            Problem::GpuFault(_) => 0,
            Problem::Unhealthy(_) => 1,
            Problem::Unchecked(_) | Problem::Misconfigured(_) => 2,
        });
        worst.map_or(Ok(()), Err)
    }

    pub(super) fn has_had_xid(&self) -> bool {
        self.xid.is_some()
    }
}

impl Gpu {
    /// Empties the event queue, and returns the first XID that indicates a hardware fault.
    fn next_xid(&mut self) -> Option<Problem> {
        let (events, mut first) = (self.events.as_ref()?, None);
        for event in (0..MAX_EVENTS).map_while(|_| events.wait(0).ok()) {
            let Some(XidError::Value(xid)) = event.event_data else { continue };
            if xid == XID_CONTAINED_ERROR {
                // Counting starts anew. The recovery action says if a reset is due all the same.
                self.ecc_errors = None;
            }
            first = first.or(hardware_xid(xid).map(|meaning| (xid, meaning)));
        }
        let ((xid, meaning), advice) = (first?, "Reset it, and restart this node");
        Some(Problem::GpuFault(format!("GPU {} had XID {xid}: {meaning}. {advice}", self.bus_id)))
    }

    fn recovery_action(&self) -> Result<u64, NvmlError> {
        let field = FieldId(NVML_FI_DEV_GET_GPU_RECOVERY_ACTION);
        match self.device.field_values_for(&[field])?.remove(0)?.value? {
            SampleValue::U32(action) => Ok(action.into()),
            SampleValue::U64(action) => Ok(action),
            SampleValue::I64(action) => Ok(action.unsigned_abs()),
            SampleValue::F64(_) => Err(NvmlError::NotSupported),
        }
    }

    fn check(&mut self) -> Option<Problem> {
        let ecc = self.device.total_ecc_errors(MemoryError::Uncorrected, EccCounter::Volatile);
        let growth = |now: &u64| Some(now.saturating_sub(self.ecc_errors.replace(*now)?));
        let new_errors = ecc.as_ref().ok().and_then(growth).unwrap_or(0);
        let action = self.recovery_action();
        let errors = || [&ecc, &action].into_iter().filter_map(|result| result.as_ref().err());
        let gpu = |what: &str| format!("GPU {} {what}", self.bus_id);
        Some(Problem::Unhealthy(match action.as_ref().copied().unwrap_or(0) {
            _ if errors().any(|error| matches!(error, NvmlError::GpuLost)) => gpu("is lost"),
            _ if errors().any(|it| matches!(it, NvmlError::ResetRequired)) => gpu("needs a reset"),
            1 | 4 | 6 => gpu("needs a reset"),
            2 | 7 => gpu("needs a reboot of its machine"),
            _ if new_errors > 0 => {
                let what = format!("has new uncorrected ECC errors: {new_errors}");
                return Some(Problem::GpuFault(gpu(&what)));
            }
            0 => return None,
            // Another `nvmlDeviceGpuRecoveryAction_t`, such as the temporary `DRAIN_P2P`.
            action => {
                return Some(Problem::Unchecked(gpu(&format!("has recovery action {action}"))));
            }
        }))
    }
}

/// XIDs that call for a reset or a reboot. Applications cause many of the others, such as 13, 31,
/// 43 and 45, and a fault at the other end of an NVLink causes 74.
fn hardware_xid(xid: u64) -> Option<&'static str> {
    Some(match xid {
        46 | 158 => "it has timed out",
        48 => "double-bit ECC error",
        62 => "its microcontroller has halted",
        64 => "row remapping failed",
        79 => "it has fallen off the bus",
        95 => "uncontained memory error",
        109 => "a context switch has timed out",
        110 => "security fault",
        119 | 120 => "its system processor failed",
        136 | 155 => "an NVLink has failed",
        140 => "unrecovered ECC error",
        143 => "its initialization has failed",
        156 => "it has retired a faulty part",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    const ERROR_GPU_IS_LOST: c_int = 15;

    #[test]
    fn only_hardware_faults_of_this_nodes_gpus_are_findings() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("double.so");
        let source =
            concat!(env!("CARGO_MANIFEST_DIR"), "/src/agent/processes/health/nvml_double.c");
        let built = Command::new("cc").args(["-shared", "-fPIC", source, "-o"]).arg(&path).status();
        assert!(built.unwrap().success());
        assert!(Gpus::open(&path, &folder.path().join("absent.so"), 2).is_none());
        assert!(Gpus::open(&path, Path::new("libm.so.6"), 2).is_none(), "it has no such functions");

        let mut gpus = Gpus::open(&path, &path, 2).unwrap();
        // SAFETY: the double has no initializers.
        let double = unsafe { Library::new(&path) }.unwrap();
        let mut after = |gpu: c_int, [xid, ecc, action, status]: [c_int; 4]| {
            call!(double, double_set(
                gpu => c_int, xid => c_int, ecc => c_int, action => c_int, status => c_int
            ))
            .unwrap();
            gpus.check()
        };
        let fault = |what: &str| Err(Problem::GpuFault(format!("GPU 0000:01:00.0 {what}")));
        let bad = |what: &str| Err(Problem::Unhealthy(format!("GPU 0000:01:00.0 {what}")));
        assert_eq!(after(1, [0, 2, 0, 0]), Ok(()), "errors from before the job");
        for xid in [13, 31, 43, 45, 63, 94] {
            assert_eq!(after(1, [xid, 2, 0, 0]), Ok(()), "{xid}");
        }
        assert_eq!(after(1, [94, 4, 0, 0]), Ok(()), "contained errors");
        assert_eq!(after(2, [79, 9, 1, 0]), Ok(()), "the GPU of another job");
        assert_eq!(after(1, [0, 5, 0, 0]), fault("has new uncorrected ECC errors: 1"));
        assert_eq!(after(1, [0, 5, 0, 0]), Ok(()), "they are reported once");
        assert_eq!(after(1, [0, 5, 1, 0]), bad("needs a reset"));
        assert_eq!(after(1, [0, 5, 2, 0]), bad("needs a reboot of its machine"));
        assert!(matches!(after(1, [0, 5, 3, 0]), Err(Problem::Unchecked(_))));
        assert_eq!(after(1, [0, 9, 1, 3]), Ok(()), "NVML_ERROR_NOT_SUPPORTED");
        assert_eq!(after(1, [0, 5, 0, ERROR_GPU_IS_LOST]), bad("is lost"));
        for xid in [79, 0] {
            let reason = "had XID 79: it has fallen off the bus. Reset it, and restart this node";
            assert_eq!(after(1, [xid, 5, 0, 0]), fault(reason));
        }
    }
}
