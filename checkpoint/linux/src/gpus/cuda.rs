//! The checkpoint calls of NVIDIA's driver library, `libcuda.so.1`, which is loaded at run time. They exist from driver 570 on.
//!
//! The calls act on another process. Its copy of the library does the work, in a thread of its own, the *restore thread*.

use libloading::Library;
use serde::{Deserialize, Serialize};
use std::ffi::{CStr, c_char, c_int, c_uint};
use std::time::Duration;

/// The argument structures of all four calls have 64 bytes. Those that are not used must be zero (cuda.h).
type Arguments = [u64; 8];

/// The bytes of a GPU's UUID (`CUuuid`).
pub type Uuid = [u8; 16];

/// `CUDA_ERROR_NOT_READY`, by which a lock reports its time-out.
const NOT_READY: c_int = 600;

/// Why a call has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Error {
    #[error("NVIDIA's library libcuda.so.1 cannot be loaded")]
    NoLibrary,
    #[error("NVIDIA's driver is too old to save a GPU's state; that takes version 570 or later")]
    TooOld,
    #[error("its work on the GPU did not finish in time")]
    Busy,
    #[error("{call} failed: {text} ({code})")]
    Failed { call: String, code: c_int, text: String },
}

/// The state of a process (`CUprocessState`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProcessState {
    Running,
    /// Its CUDA calls wait, and the GPU has finished its work.
    Locked,
    /// Its GPU memory is in its own memory, and it has released the GPU.
    Checkpointed,
    /// A call has failed halfway. The process cannot use a GPU again.
    Failed,
}

/// The loaded library.
pub struct Cuda(Library);

impl Cuda {
    /// Loads and initializes the library. That starts threads, and keeps the GPUs' device files open until this process ends.
    pub fn open() -> Result<Cuda, Error> {
        // SAFETY: the driver's library is made to be loaded at run time.
        let cuda = Cuda(unsafe { Library::new("libcuda.so.1") }.map_err(|_| Error::NoLibrary)?);
        // SAFETY: this is the signature in cuda.h.
        unsafe { cuda.call("cuInit", |init: unsafe extern "C" fn(c_uint) -> c_int| init(0)) }?;
        Ok(cuda)
    }

    /// The GPUs that `$CUDA_VISIBLE_DEVICES` leaves to this process.
    pub fn visible_gpus(&self) -> Result<Vec<Uuid>, Error> {
        type Count = unsafe extern "C" fn(*mut c_int) -> c_int;
        type Get = unsafe extern "C" fn(*mut c_int, c_int) -> c_int;
        type GetUuid = unsafe extern "C" fn(*mut Uuid, c_int) -> c_int;
        let mut count = 0;
        // SAFETY: this is the signature in cuda.h, and the call writes one integer.
        unsafe { self.call("cuDeviceGetCount", |call: Count| call(&mut count)) }?;
        let uuid_of = |ordinal| {
            let (mut device, mut uuid) = (0, Uuid::default());
            // SAFETY: these are the signatures in cuda.h, and each call writes one value.
            unsafe {
                self.call("cuDeviceGet", |call: Get| call(&mut device, ordinal))?;
                self.call("cuDeviceGetUuid_v2", |call: GetUuid| call(&mut uuid, device))?;
            }
            Ok(uuid)
        };
        (0..count).map(uuid_of).collect()
    }

    /// Asks the process for its state. Its restore thread has to run.
    pub fn state(&self, pid: i32) -> Result<ProcessState, Error> {
        Ok(match self.query("cuCheckpointProcessGetState", pid)? {
            0 => ProcessState::Running,
            1 => ProcessState::Locked,
            2 => ProcessState::Checkpointed,
            _ => ProcessState::Failed,
        })
    }

    /// The TID of the process' restore thread. Fails for a process that has not initialized CUDA.
    pub fn restore_thread(&self, pid: i32) -> Result<i32, Error> {
        self.query("cuCheckpointProcessGetRestoreThreadId", pid)
    }

    /// Makes new CUDA calls of the process wait, and waits for the work that it has submitted. After a time-out, it runs on.
    pub fn lock(&self, pid: i32, timeout: Duration) -> Result<(), Error> {
        let millis = timeout.as_millis().clamp(1, c_uint::MAX.into()) as u64;
        match self.act("cuCheckpointProcessLock", pid, [millis, 0, 0, 0, 0, 0, 0, 0]) {
            Err(Error::Failed { code: NOT_READY, .. }) => Err(Error::Busy),
            other => other,
        }
    }

    /// Copies the GPU memory of a locked process into its own memory, and releases its GPUs.
    pub fn checkpoint(&self, pid: i32) -> Result<(), Error> {
        self.act("cuCheckpointProcessCheckpoint", pid, Arguments::default())
    }

    /// Reverses [`Cuda::checkpoint`]. `pairs` is empty, or has the old and the new UUID of each GPU that the process had open, which
    /// takes driver 580. After a failure, the call cannot be repeated for the same process.
    pub fn restore(&self, pid: i32, pairs: &[[Uuid; 2]]) -> Result<(), Error> {
        let list = if pairs.is_empty() { 0 } else { pairs.as_ptr().expose_provenance() as u64 };
        self.act("cuCheckpointProcessRestore", pid, [list, pairs.len() as u64, 0, 0, 0, 0, 0, 0])
    }

    /// Lets the CUDA calls of a locked process proceed.
    pub fn unlock(&self, pid: i32) -> Result<(), Error> {
        self.act("cuCheckpointProcessUnlock", pid, Arguments::default())
    }

    fn query(&self, name: &str, pid: i32) -> Result<c_int, Error> {
        let mut answer = 0;
        // SAFETY: both queries have this signature in cuda.h, and write one integer.
        unsafe {
            self.call(name, |call: unsafe extern "C" fn(c_int, *mut c_int) -> c_int| call(pid, &mut answer))
        }?;
        Ok(answer)
    }

    fn act(&self, name: &str, pid: i32, mut arguments: Arguments) -> Result<(), Error> {
        type Action = unsafe extern "C" fn(c_int, *mut Arguments) -> c_int;
        // SAFETY: all four actions have this signature in cuda.h. A pointer in `arguments` is valid during the call.
        unsafe { self.call(name, |call: Action| call(pid, &mut arguments)) }
    }

    /// Passes the function with this name to `invoke`, which returns a `CUresult`.
    ///
    /// # Safety
    /// `F` must be the type of that function.
    unsafe fn call<F: Copy>(&self, name: &str, invoke: impl FnOnce(F) -> c_int) -> Result<(), Error> {
        // SAFETY: the caller has stated the type.
        let function = unsafe { self.0.get::<F>(name) }.map_err(|_| Error::TooOld)?;
        match invoke(*function) {
            0 => Ok(()),
            code => {
                Err(Error::Failed { call: name.into(), code, text: self.describe(code).unwrap_or_default() })
            }
        }
    }

    fn describe(&self, code: c_int) -> Option<String> {
        let mut text: *const c_char = std::ptr::null();
        // SAFETY: this is the signature in cuda.h. The call sets the pointer to a static string, or to null.
        unsafe {
            self.0
                .get::<unsafe extern "C" fn(c_int, *mut *const c_char) -> c_int>("cuGetErrorString")
                .ok()?(code, &mut text);
            (!text.is_null()).then(|| CStr::from_ptr(text).to_string_lossy().into_owned())
        }
    }
}

/// Reads a UUID as NVML prints it: `GPU-8f4022ba-e0cb-1298-286e-225c953a7feb`.
pub fn parse_uuid(text: &str) -> Option<Uuid> {
    let digits = text.strip_prefix("GPU-")?.replace('-', "");
    let is_whole = digits.len() == 32 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    u128::from_str_radix(&digits, 16).ok().filter(|_| is_whole).map(u128::to_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_uuid_has_its_bytes_in_the_printed_order() {
        let bytes = parse_uuid("GPU-00010203-0405-0607-0809-0a0b0c0d0e0f");
        assert_eq!(bytes, Some(std::array::from_fn(|at| at as u8)));
        for wrong in
            ["", "GPU-12", "MIG-00010203-0405-0607-0809-0a0b0c0d0e0f", "GPU-+0010203040506070809000b0c0d0e0f"]
        {
            assert_eq!(parse_uuid(wrong), None, "{wrong}");
        }
    }
}
