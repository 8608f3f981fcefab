"""Prints how many GPUs the NVIDIA driver shows, or why none can be used.

The optional argument is the folder of the libtorch that will use them.
"""

import ctypes
import re
import sys
from pathlib import Path


def libtorch_cuda() -> int:
    """The major CUDA version of the given libtorch, or of the one that `make setup` fetches."""
    libraries = [Path(folder, "lib/libc10_cuda.so") for folder in sys.argv[1:]]
    source = next(filter(Path.exists, libraries), Path(__file__).with_name("libtorch.txt"))
    found = re.search(rb"(?:libcudart[-\w]*\.so\.|cuda-runtime==)(\d+)", source.read_bytes())
    return int(found[1]) if found else 0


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
    supported, needed = version.value // 1000, libtorch_cuda()
    if supported < needed:
        sys.exit(
            f"the NVIDIA driver supports CUDA {supported}, but libtorch needs CUDA {needed}: "
            "update the driver, or set LIBTORCH to a PyTorch 2.11.0 for an older CUDA"
        )
    print(count.value)


if __name__ == "__main__":
    main()
