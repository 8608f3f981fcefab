"""Prints how many GPUs the NVIDIA driver shows, or why none can be used."""

import ctypes
import sys

# The version of libtorch's CUDA libraries and of the committed PTX.
CUDA_VERSION = 13000


def main() -> None:
    try:
        driver = ctypes.CDLL("libcuda.so.1")
    except OSError:
        sys.exit("the NVIDIA driver (libcuda.so.1) is not installed")
    count, version, reason = ctypes.c_int(), ctypes.c_int(), ctypes.c_char_p()
    status = driver.cuInit(0) or driver.cuDeviceGetCount(ctypes.byref(count))
    if status != 0:
        driver.cuGetErrorString(status, ctypes.byref(reason))
        sys.exit(f"the NVIDIA driver says: {reason.value.decode() if reason.value else status}")
    driver.cuDriverGetVersion(ctypes.byref(version))
    if version.value < CUDA_VERSION:
        sys.exit(f"the NVIDIA driver supports CUDA {version.value // 1000}: install 580 or newer")
    print(count.value)


if __name__ == "__main__":
    main()
