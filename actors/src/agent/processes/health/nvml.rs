//! Asks NVML about this node's GPUs. Names, values and layouts are those of `nvml.h`.
//!
//! A missing library or function, or an unsupported query, does not count as a problem. An XID is
//! an error code of NVIDIA's driver. A recovery action is the driver's advice, such as a reset.

use std::{
    ffi::{c_char, c_int, c_uint},
    path::Path,
};

use libloading::Library;

use super::Problem;

const SUCCESS: c_int = 0;
const ERROR_GPU_IS_LOST: c_int = 15;
const ERROR_RESET_REQUIRED: c_int = 16;
const EVENT_TYPE_XID_CRITICAL_ERROR: u64 = 8;
const MEMORY_ERROR_TYPE_UNCORRECTED: c_int = 1;
const VOLATILE_ECC: c_int = 0;
const FI_DEV_GET_GPU_RECOVERY_ACTION: c_uint = 230;
/// An uncorrected memory error that affected only one process.
const XID_CONTAINED_ERROR: u64 = 94;
const MAX_EVENTS: usize = 4096;

/// An opaque pointer: `nvmlDevice_t` or `nvmlEventSet_t`.
type Handle = usize;

#[derive(Default)]
#[repr(C)]
struct EventData {
    device: Handle,
    event_type: u64,
    event_data: u64,
    instance_ids: [c_uint; 2],
}

#[derive(Default)]
#[repr(C)]
struct FieldValue {
    field_id: c_uint,
    scope_id: c_uint,
    timestamp: i64,
    latency_usec: i64,
    value_type: c_int,
    nvml_return: c_int,
    /// A union of 8 bytes. The recovery action is an `unsigned int`.
    value: [c_uint; 2],
}

/// Calls a function that returns a status, or is `None` if the library lacks it.
macro_rules! call {
    ($library:expr, $name:ident($($argument:expr => $type:ty),*)) => {
        // SAFETY: each call states the signature in NVIDIA's headers, and passes handles that the
        // library returned and pointers to live values.
        unsafe {
            let function = $library.get::<unsafe extern "C" fn($($type),*) -> c_int>(stringify!($name));
            function.ok().map(|function| function($($argument),*))
        }
    };
}

pub(super) struct Gpus {
    nvml: Library,
    events: Option<Handle>,
    gpus: Vec<Gpu>,
    /// The first hardware XID. It is kept, because the GPU cannot be reset while this process runs.
    xid: Option<Problem>,
}

struct Gpu {
    handle: Handle,
    bus_id: String,
    /// The count of uncorrected ECC errors at the previous check. Errors before the first check are
    /// ignored: they may be long contained, and the recovery action says if they are not.
    ecc_errors: Option<u64>,
}

impl Gpus {
    /// Opens the first `slots` CUDA devices. NVML numbers GPUs in another order, and also sees
    /// those of other jobs.
    pub(super) fn open(cuda: &Path, nvml: &Path, slots: u32) -> Option<Self> {
        // SAFETY: both libraries may be loaded at any time, by any thread.
        let (cuda, nvml) = unsafe { (Library::new(cuda).ok()?, Library::new(nvml).ok()?) };
        // The driver is never unloaded.
        let cuda = std::mem::ManuallyDrop::new(cuda);
        let ok = |status| (status == Some(SUCCESS)).then_some(());
        ok(call!(cuda, cuInit(0 => c_uint)))?;
        ok(call!(nvml, nvmlInit_v2()))?;
        let mut set = 0;
        let events = ok(call!(nvml, nvmlEventSetCreate(&mut set => *mut Handle))).map(|()| set);
        let open = |slot: u32| {
            let (mut device, mut id, mut handle) = (0, [0_u8; 32], 0);
            ok(call!(cuda, cuDeviceGet(&mut device => *mut c_int, slot as c_int => c_int)))?;
            let text = id.as_mut_ptr().cast();
            ok(
                call!(cuda, cuDeviceGetPCIBusId(text => *mut c_char, 31 => c_int, device => c_int)),
            )?;
            ok(call!(nvml, nvmlDeviceGetHandleByPciBusId_v2(
                text => *const c_char, &mut handle => *mut Handle
            )))?;
            if let Some(set) = events {
                call!(nvml, nvmlDeviceRegisterEvents(
                    handle => Handle, EVENT_TYPE_XID_CRITICAL_ERROR => u64, set => Handle
                ));
            }
            let bus_id = String::from_utf8_lossy(&id).trim_end_matches('\0').to_owned();
            Some(Gpu { handle, bus_id, ecc_errors: None })
        };
        let gpus = (0..slots).filter_map(open).collect();
        Some(Self { nvml, events, gpus, xid: None })
    }

    /// Reports ECC errors once, and a recovery action for as long as it is due.
    pub(super) fn check(&mut self) -> Result<(), Problem> {
        let next = self.next_xid();
        self.xid = self.xid.take().or(next);
        let found: Vec<_> = self.gpus.iter_mut().filter_map(|gpu| gpu.check(&self.nvml)).collect();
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

    /// Empties the event queue, and returns the first XID that indicates a hardware fault.
    fn next_xid(&mut self) -> Option<Problem> {
        let (set, mut first) = (self.events?, None);
        for _ in 0..MAX_EVENTS {
            let mut event = EventData::default();
            let status = call!(self.nvml, nvmlEventSetWait_v2(
                set => Handle, &mut event => *mut EventData, 0 => c_uint
            ));
            if status != Some(SUCCESS) {
                break;
            }
            let Some(gpu) = self.gpus.iter_mut().find(|gpu| gpu.handle == event.device) else {
                continue;
            };
            if event.event_data == XID_CONTAINED_ERROR {
                // Counting starts anew. The recovery action says if a reset is due all the same.
                gpu.ecc_errors = None;
            }
            first = first.or_else(|| {
                let (xid, meaning) = (event.event_data, hardware_xid(event.event_data)?);
                let advice = "Reset it, and restart this node";
                Some(Problem::GpuFault(format!(
                    "GPU {} had XID {xid}: {meaning}. {advice}",
                    gpu.bus_id
                )))
            });
        }
        first
    }
}

impl Gpu {
    fn check(&mut self, nvml: &Library) -> Option<Problem> {
        let mut errors = 0;
        let ecc = call!(nvml, nvmlDeviceGetTotalEccErrors(
            self.handle => Handle, MEMORY_ERROR_TYPE_UNCORRECTED => c_int, VOLATILE_ECC => c_int,
            &mut errors => *mut u64
        ));
        let before = if ecc == Some(SUCCESS) { self.ecc_errors.replace(errors) } else { None };
        let new_errors = before.map_or(0, |before| errors.saturating_sub(before));
        let mut field =
            FieldValue { field_id: FI_DEV_GET_GPU_RECOVERY_ACTION, ..Default::default() };
        let status = call!(nvml, nvmlDeviceGetFieldValues(
            self.handle => Handle, 1 => c_int, &mut field => *mut FieldValue
        ));
        let is_known = status == Some(SUCCESS) && field.nvml_return == SUCCESS;
        let returned = |code| [ecc, status, Some(field.nvml_return)].contains(&Some(code));
        let gpu = |what: &str| format!("GPU {} {what}", self.bus_id);
        let recovery_action = if is_known { field.value[0] } else { 0 };
        Some(Problem::Unhealthy(match recovery_action {
            _ if returned(ERROR_GPU_IS_LOST) => gpu("is lost"),
            _ if returned(ERROR_RESET_REQUIRED) => gpu("needs a reset"),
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
        let mut after = |gpu: c_int, [xid, ecc, action, status]: [c_int; 4]| {
            call!(gpus.nvml, double_set(
                gpu => c_int, xid => c_int, ecc => c_int, action => c_int, status => c_int
            ));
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
