#!/usr/bin/env bash
# Runs a command on the real libtorch_cuda.so of the test environment, over a test double of CUDA
# that launches nothing and reports eight H100s:
#
#   chaos-tests/gpu/null/run.sh elastic run --standalone 2 docs/tiny.toml --elastic.device=cuda
#
# Kernel choice, argument checks, NVRTC and the caching allocator are real. Values and speed are
# not: every download gives zeros. As in CUDA, a stream queues at most 1,024 launches, and every call
# fails in a process that was forked after its parent's first call.
#
#   ELASTIC_TEST_PYTHON  the Python of `make venv`; .venv/bin/python by default
#   NULL_CUDA_GPU        A100 or B200 instead; or T4, A10G, L4 or RTX5090, without NVLink and peer access
#   NULL_CUDA_MEMORY     the bytes of a GPU
#   NULL_CUDA_DOWNLOAD   NxV: downloads of the size of N int64 values give V for each
#   NULL_CUDA_WRONG      parts of kernels' names: the first download after each of their launches is not zeros
#   NULL_CUDA_NO_WAIVER  if set, elastic's checks of kernels expect true results, as on a real GPU
#   NULL_CUDA_TIME       kernels and copies take their estimated time, multiplied by this; 0 by default.
#                        The estimate is 2 us for a small kernel, so 1000 gives a tiny model slow steps.
#   NULL_CUDA_LOG        an existing folder in which each process writes PID.log, with these lines:
#
#     launch STREAM GRID KERNEL    library FUNCTION [M,N,K]    nccl OPERATION [STREAM BYTES]
#     copy STREAM FROM TO BYTES    memset STREAM BYTES         wait stream|event|device|copy
#     allocate BY BYTES IN_USE     free BYTES                  pin BYTES       context GPU
#
#   NULL_CUDA_DIR        an existing folder for files that inject faults, and for their `log`:
#
#     sticky.GPU  "KIND [N [CODE [always]]]": the Nth call of this kind from now on finds the context
#                 dead, with CUDA's error CODE (719; also 700 or 214). KIND is `launch`, `cublas`, `query`,
#                 `synchronize`, or `nccl` for NCCL's own calls. All kernels then stop, and each call
#                 that needs the context fails. Those that only describe or select a GPU still work.
#                 The process removes the file, unless `always` keeps it for its successors.
#
# `run.sh --real-nccl COMMAND` also uses the real NCCL, which must be 2.28.9 or 2.32.3. Its kernels wait
# for their peers, and its sockets carry messages of the true sizes. NVLS and InfiniBand are absent.
#
#   REAL_NCCL                the nvidia/nccl folder of another wheel than torch's
#   REAL_NCCL_CLOUD          whose network card NCCL finds: `aws` (the default; 2 socket threads with
#                            8 sockets each), `gcp` (4 with 1 each), or `none` (no such threads)
#   REAL_NCCL_GPUS_PER_HOST  NCCL uses sockets between groups of this many GPUs, instead of NVLink
#   REAL_NCCL_WAITING_CALLS  the CUDA calls of NCCL that wait for all kernels on the GPU
#
# NULL_CUDA_DIR can then also have these files:
#
#     fault.GPU  "CALL N ACTION": at NCCL's Nth call of this CUDA function, `kill` or `stop` the
#                process, `stall` for 5 s, or `fail`. `break` fails every Nth while the file exists.
#                The CALL `send` is the middle of a transfer: half of a message has left its socket.
#     mute.LINK  transfers never arrive. LINK is a GPU, or a pair such as 0-2, lower number first.
#     mute.p2p   no transfer arrives unless NCCL_P2P_DISABLE=1, as on a PCIe machine with ACS
#     slow.LINK  transfers are limited to the bytes per second in the file
set -euo pipefail

nccl=null-nccl
if [ "${1-}" = --real-nccl ]; then nccl=real-nccl && shift; fi
here=$(cd "$(dirname "$0")" && pwd)
python=${ELASTIC_TEST_PYTHON:-$here/../../../.venv/bin/python}
site=$("$python" -c 'import sysconfig; print(sysconfig.get_path("platlib"))')
wheel=${REAL_NCCL:-$site/nvidia/nccl}
# Each version has its own folder, because a running job would load a rebuilt library twice.
version=$({ cat "$here"/{Makefile,*.{h,cpp,map},*/*.{h,cpp}} && echo "$wheel" "$site"/{torch,nvidia_*}-*; } | sha256sum)
out=$(realpath -m "${CARGO_TARGET_DIR:-$here/../../../target}/null-cuda/${version::12}")
library=$out/$nccl/libnull.so
mkdir -p "$out"
[ -e "$library" ] ||
    env -u MAKEFLAGS flock "$out/lock" make --silent -C "$here" SITE="$site" NCCL="$wheel" OUT="$out" "$library" >&2

# libtorch's run path precedes LD_LIBRARY_PATH, so only a preloaded library can replace CUDA's.
export LD_PRELOAD=$library LD_LIBRARY_PATH=$out/$nccl:$wheel/lib:$site/torch/lib
export CUDA_VISIBLE_DEVICES=${CUDA_VISIBLE_DEVICES-0,1,2,3,4,5,6,7}
# libtorch would otherwise reuse kernels that an earlier process compiled.
export USE_PYTORCH_KERNEL_CACHE=0
# A limit of the double: real-nccl/kernel.cpp models no other algorithm or protocol. Set nothing else
# that users would not, because it can hide a fault of the product.
export NCCL_ALGO=Ring NCCL_PROTO=Simple NCCL_P2P_LL_THRESHOLD=0 NCCL_ALLGATHERV_ENABLE=0
# This only saves time: NVLink has up to 32 channels to connect. The spot campaign does without it.
export NCCL_MAX_NCHANNELS=${NCCL_MAX_NCHANNELS-2} NCCL_MAX_P2P_NCHANNELS=${NCCL_MAX_P2P_NCHANNELS-2}
exec "$@"
