#!/usr/bin/env python3
"""Recomputes the digests of a checkpoint with PyTorch (TRAJ-1, CKPT-2).

    digest.py CHECKPOINT [--weights HEX] [--state HEX] [--loss HEX] [--processes N]
              [--weights-checksum HEX] [--state-checksum HEX]

CHECKPOINT is a DCP folder; torch.distributed.checkpoint reads it, nothing of
ours does: in this process, or with --processes each of N reads its cut of every
tensor. Prints one JSON object: weights_sha256, state_sha256 (null for a
checkpoint of the model only), loss_sha256 (null where the checkpoint has none),
weights_checksum, state_checksum, step. With an expected digest the exit status is 1 when it differs.

weights_sha256 is SHA-256 over the parameters in byte order of their names, each
as name, shape (little-endian i64) and float32 little-endian values in C order.
state_sha256 has exp_avg and exp_avg_sq behind each parameter's values and the
step (little-endian i64) at the end.

A checksum is a sum modulo 2**64. Element i of a tensor adds mix((key + i * GAMMA) ^ bits),
with SplitMix64's mix and GAMMA. key is the first 8 bytes, little-endian, of SHA-256 over
name, shape and one byte: 0 for weights, 1 for exp_avg, 2 for exp_avg_sq. state_checksum
covers all three, and adds mix(step).
"""

import argparse
import hashlib
import json
import os
import struct
import sys
import tempfile

import numpy as np
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
import torch.multiprocessing as mp
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.distributed.checkpoint.metadata import TensorStorageMetadata
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard, distribute_tensor

# Top-level keys of a checkpoint that are not parameters.
OTHERS = ("optimizer", "lr_scheduler", "dataloader", "train_state")


def flatten(value, prefix=""):
    """A nested state dict as one of dotted keys."""
    flat = {}
    items = value.items() if isinstance(value, dict) else enumerate(value)
    for key, item in items:
        name = f"{prefix}{key}"
        if isinstance(item, (dict, list)):
            flat.update(flatten(item, f"{name}."))
        else:
            flat[name] = item
    return flat


def read_cut(rank, processes, folder, scratch):
    """One of several processes: reads its rows of every tensor, and the first one
    writes down what they have together."""
    store = f"file://{scratch}/store"
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=processes)
    mesh = init_device_mesh("cpu", (processes,))
    state = {}
    for name, entry in dcp.FileSystemReader(folder).read_metadata().state_dict_metadata.items():
        if not isinstance(entry, TensorStorageMetadata):
            state[name] = None
            continue
        whole = torch.zeros(entry.size, dtype=entry.properties.dtype)
        state[name] = distribute_tensor(whole, mesh, [Shard(0)]) if whole.dim() else whole
    dcp.load(state, checkpoint_id=folder)
    whole = {name: item.full_tensor() if isinstance(item, DTensor) else item
             for name, item in state.items()}
    if rank == 0:
        torch.save(whole, os.path.join(scratch, "all.pt"))
    dist.barrier()
    # Gloo's threads may outlive the group, and then end the process with an abort.
    os._exit(0)


def load(folder, processes):
    with tempfile.TemporaryDirectory() as scratch:
        path = os.path.join(scratch, "all.pt")
        if processes:
            mp.start_processes(read_cut, (processes, folder, scratch), processes, start_method="fork")
        else:
            dcp_to_torch_save(folder, path)
        return flatten(torch.load(path, map_location="cpu", weights_only=False))


def values(tensor):
    array = tensor.detach().to(torch.float32).contiguous().numpy()
    return array.astype("<f4", copy=False).tobytes()


def digest(state, names, moments, step):
    total = hashlib.sha256()
    for name in names:
        tensor = state[name]
        total.update(name.encode())
        total.update(struct.pack(f"<{tensor.dim()}q", *tensor.shape))
        total.update(values(tensor))
        for moment in moments:
            total.update(values(state[f"optimizer.state.{name}.{moment}"]))
    if step is not None:
        total.update(struct.pack("<q", step))
    return total.hexdigest()


def mix(words):
    words = (words ^ (words >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    words = (words ^ (words >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return words ^ (words >> np.uint64(31))


def checksum(state, names, moments, step):
    total = 0 if step is None else int(mix(np.array([step], np.uint64))[0])
    for name in names:
        header = name.encode() + struct.pack(f"<{state[name].dim()}q", *state[name].shape)
        keys = [name] + [f"optimizer.state.{name}.{moment}" for moment in moments]
        for number, key in enumerate(keys):
            seed = int.from_bytes(hashlib.sha256(header + bytes([number])).digest()[:8], "little")
            bits = np.frombuffer(values(state[key]), "<u4").astype(np.uint64)
            positions = np.arange(len(bits), dtype=np.uint64) * np.uint64(0x9E3779B97F4A7C15)
            total += int(mix((positions + np.uint64(seed)) ^ bits).sum(dtype=np.uint64))
    return f"{total % 2**64:016x}"


def main():
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("checkpoint")
    fields = {name: f"{name}_sha256" for name in ("weights", "state", "loss")}
    fields |= {f"{name}-checksum": f"{name}_checksum" for name in ("weights", "state")}
    for flag, field in fields.items():
        parser.add_argument(f"--{flag}", dest=field, metavar="HEX")
    parser.add_argument("--processes", type=int, metavar="N", help="dcp.load in N processes")
    options = parser.parse_args()

    state = load(options.checkpoint, options.processes)
    names = [name for name, value in state.items()
             if isinstance(value, torch.Tensor) and name.split(".")[0] not in OTHERS]
    names.sort(key=str.encode)
    step = state.get("train_state.step")
    whole = step is not None and all(f"optimizer.state.{name}.exp_avg" in state for name in names)
    loss = state.get("train_state.loss_chain")
    result = {
        "weights_sha256": digest(state, names, (), None),
        "state_sha256": digest(state, names, ("exp_avg", "exp_avg_sq"), int(step)) if whole else None,
        "loss_sha256": loss.hex() if isinstance(loss, bytes) else loss,
        "weights_checksum": checksum(state, names, (), None),
        "state_checksum": checksum(state, names, ("exp_avg", "exp_avg_sq"), int(step)) if whole else None,
        "step": None if step is None else int(step),
    }
    print(json.dumps(result))
    wrong = [field for field in fields.values()
             if getattr(options, field) and getattr(options, field).lower() != result[field]]
    for field in wrong:
        print(f"digest: {field} is {result[field]}, expected {getattr(options, field)}",
              file=sys.stderr)
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
